//! The answers that take more than a line.

use super::kind::Listing;
use crate::fuse::convert::{answer, file_type};
use fuser::{Errno, INodeNo, ReplyDirectory, ReplyStatfs, ReplyXattr};
use qsfs_fs::filesystem::FsError;
use qsfs_fs::namespace::Ino;
use qsfs_fs::store_api::Capacity;
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;

/// Block size that `statfs` reports.
const STATFS_BLOCK_BYTES: u32 = 4096;

/// Lets the entries of an incomplete directory reach the program. The error comes with the next request.
pub(super) fn defer_incomplete(
    listed: Result<(), FsError>,
    has_entries: bool,
) -> Result<(), FsError> {
    match listed {
        Err(FsError::Owned(_)) if has_entries => Ok(()),
        listed => listed,
    }
}

/// Answers `readdir` with as many entries after this position as fit.
pub(super) fn reply_listing(
    (filesystem, handle): &Listing,
    directory: Ino,
    offset: u64,
    mut reply: ReplyDirectory,
) {
    let mut has_entries = false;
    let listed = filesystem.readdir(directory, *handle, offset, false, &mut |line| {
        has_entries = true;
        let entry = line.entry;
        let name = OsStr::from_bytes(&entry.name);
        match reply.add(
            INodeNo(entry.ino.0),
            entry.cookie,
            file_type(entry.kind),
            name,
        ) {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    });
    match defer_incomplete(listed, has_entries) {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(answer("readdir", &error)),
    }
}

/// Answers `getxattr` and `listxattr`. A request with size 0 asks for the size of the value.
pub(super) fn reply_xattr(value: &[u8], size: u32, reply: ReplyXattr) {
    match u32::try_from(value.len()) {
        Ok(bytes) if size == 0 => reply.size(bytes),
        Ok(bytes) if bytes <= size => reply.data(value),
        _ => reply.error(Errno::ERANGE),
    }
}

/// Answers `statfs` with the capacity, the used inodes and the free inodes.
pub(super) fn reply_statfs(
    (capacity, inodes, free_inodes): (Capacity, u64, u64),
    reply: ReplyStatfs,
) {
    let block = u64::from(STATFS_BLOCK_BYTES);
    let free = capacity.free_bytes / block;
    reply.statfs(
        capacity.total_bytes / block,
        free,
        free,
        inodes.saturating_add(free_inodes),
        free_inodes,
        STATFS_BLOCK_BYTES,
        255,
        STATFS_BLOCK_BYTES,
    );
}
