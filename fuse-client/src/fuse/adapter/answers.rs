//! Answers to requests, and what they tell the kernel about its caches.

use super::{Adapter, GENERATION};
use crate::fuse::caller_identity::resolve_caller;
use crate::fuse::convert::{answer, caller, file_attr, ino};
use crate::fuse::signals::WaitKind;
use crate::fuse::waits::{SharedReply, Wait};
use fuser::{
    Errno, FileAttr, FileHandle, INodeNo, Notifier, OpenFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyEmpty, ReplyEntry, ReplyStatfs, ReplyXattr, Request,
};
use qsfs_fs::filesystem::{Caller, ContentsRead, DirectoryEntry, FsError};
use qsfs_fs::namespace::{Attributes, Ino, Time};
use qsfs_fs::store_api::Capacity;
use qsfs_metrics::HistogramTimer;
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tracing::Instrument;

/// Block size that `statfs` reports.
const STATFS_BLOCK_BYTES: u32 = 4096;

impl Adapter {
    /// Converts attributes for the kernel. A file that may be written through a mapping or with `writeback` can have
    /// data that only the kernel knows, so it is shown with at least one block. Otherwise programs such as
    /// `tar --sparse` would take the whole file for a hole and not read it.
    pub(super) fn attr(&self, attributes: &Attributes) -> FileAttr {
        self.filesystem.note_shown(attributes);
        let mut attr = file_attr(attributes);
        let may_have_data =
            || self.more_flags.writeback || (attr.size > 0 && self.may_be_mapped(attributes.ino));
        if attr.blocks == 0 && attributes.kind() == libc::S_IFREG && may_have_data() {
            attr.blocks = 1;
        }
        attr
    }

    /// Whether a program may have a writable shared mapping of the file.
    pub(super) fn may_be_mapped(&self, file: Ino) -> bool {
        self.more_flags.noopen || self.mappable.contains(file.0)
    }

    /// Records that the kernel is about to learn of an inode of this kind.
    pub(super) fn count_lookup(&self, file: Ino, kind: u32) -> Result<(), FsError> {
        if self.more_flags.noopen && kind == libc::S_IFREG {
            self.known.looked_up(&self.filesystem, file)?;
            self.opened.insert(file.0);
        }
        Ok(())
    }

    /// Passes the entries of a directory after `offset` to `visit`.
    pub(super) fn list(
        &self,
        directory: INodeNo,
        handle: FileHandle,
        offset: u64,
        with_attributes: bool,
        visit: &mut dyn FnMut(DirectoryEntry) -> ControlFlow<()>,
    ) -> Result<(), FsError> {
        let handle = match self.more_flags.noopen {
            true => self.known.listing(&self.filesystem, ino(directory))?,
            false => handle.0,
        };
        self.filesystem
            .readdir(ino(directory), handle, offset, with_attributes, visit)
    }

    /// Updates the access time when a file is opened for reading. Opening counts as reading, because the kernel reads
    /// cached pages without a request.
    pub(super) fn note_access(&self, file: INodeNo, flags: OpenFlags) {
        let reads = flags.0 & libc::O_ACCMODE != libc::O_WRONLY && flags.0 & libc::O_NOATIME == 0;
        if !(self.flags.relatime && self.filesystem.write_period().is_some() && reads) {
            return;
        }
        let strict = self.more_flags.strictatime;
        match self
            .filesystem
            .update_access_time(ino(file), Time::now(), strict)
        {
            Ok(true) => forget_attributes(&self.notifier, file),
            Ok(false) => {}
            // The file is opened even if its access time cannot be updated.
            Err(error) => tracing::debug!(%error, "cannot update an access time"),
        }
    }

    /// Makes the kernel request the attributes again if the number of blocks shown by [`Self::attr`] may have changed.
    pub(super) fn forget_blocks(&self, file: INodeNo) {
        let hole = |file: Attributes| file.size > 0 && file.allocated == 0;
        if self.filesystem.getattr(ino(file)).is_ok_and(hole) {
            forget_attributes(&self.notifier, file);
        }
    }

    pub(super) fn reply_entry(
        &self,
        op: &'static str,
        made: Result<Attributes, FsError>,
        reply: ReplyEntry,
    ) {
        match made.and_then(|made| self.count_lookup(made.ino, made.kind()).map(|()| made)) {
            Ok(attributes) => reply.entry(&self.ttl, &self.attr(&attributes), GENERATION),
            Err(error) => reply.error(answer(op, &error)),
        }
    }

    /// Answers the lookup of a name that does not exist, without letting the kernel cache the answer. A follower may
    /// still return a file whose name was just removed.
    pub(super) fn reply_removed(&self, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.filesystem.lookup_removed(ino(parent), name.as_bytes()) {
            Some(found) => reply.entry(&Duration::ZERO, &file_attr(&found), GENERATION),
            None => reply.error(Errno::ENOENT),
        }
    }

    /// Answers a request that has created a file and opened it with these flags.
    pub(super) fn reply_created(
        &self,
        op: &'static str,
        made: Result<Attributes, FsError>,
        flags: i32,
        reply: ReplyCreate,
    ) {
        match made {
            Ok(made) => {
                self.opened.insert(made.ino.0);
                if self.more_flags.noopen {
                    self.known.created(made.ino);
                } else {
                    self.mappable.opened(made.ino.0, flags);
                }
                let handle = self.new_handle(flags);
                reply.created(
                    &self.ttl,
                    &self.attr(&made),
                    GENERATION,
                    handle,
                    self.open_flags(&made, flags),
                );
            }
            Err(error) => reply.error(answer(op, &error)),
        }
    }

    /// Wraps the reply to a request that waits for a sync or for the writeback of mappings, so that an interruption
    /// answers it with EINTR.
    pub(super) fn interruptible<R: Send + 'static>(
        &self,
        request: &Request,
        reply: R,
        fail: fn(R, Errno),
    ) -> SharedReply<R> {
        SharedReply::new(&self.waits, request, WaitKind::Sync, reply, move |reply| {
            fail(reply, Errno::EINTR)
        })
    }

    pub(super) fn reply_attr(
        &self,
        op: &'static str,
        found: Result<Attributes, FsError>,
        reply: ReplyAttr,
    ) {
        match found {
            Ok(attributes) => reply.attr(&self.ttl, &self.attr(&attributes)),
            Err(error) => reply.error(answer(op, &error)),
        }
    }

    /// Completes a read in the background with data from the backends.
    pub(super) fn read_remote(
        &self,
        (file, offset): (INodeNo, u64),
        buffer: Vec<u8>,
        read: ContentsRead,
        wait: Wait,
        (reply, timer): (ReplyData, HistogramTimer),
    ) {
        let filesystem = Arc::clone(&self.filesystem);
        let listed =
            (!self.exclusive).then(|| self.remote_reads.begin(ino(file), offset, read.bytes));
        let completion = filesystem.complete_read(ino(file), offset, buffer, read);
        let begun = Instant::now();
        let unfinished = self.workers.gate.answer_later();
        let answering = async move {
            let _until_answered = (timer, listed, unfinished);
            match wait.unless_interrupted(completion).await {
                Some(Ok(buffer)) => {
                    reply.data(&buffer);
                    tracing::debug!(elapsed = ?begun.elapsed(), "read completed with data from the backends");
                }
                Some(Err(error)) => reply.error(answer("read", &error)),
                None => reply.error(Errno::EINTR),
            }
        };
        self.runtime.spawn(answering.in_current_span());
    }

    /// Whether the file has the set-user-id or set-group-id bit.
    pub(super) fn sets_id(&self, file: INodeNo) -> bool {
        let set_id = |file: Attributes| file.mode & (libc::S_ISUID | libc::S_ISGID) != 0;
        self.filesystem.getattr(ino(file)).is_ok_and(set_id)
    }

    /// Returns the caller of a request that changes a file's size. Such a change clears the set-user-id and
    /// set-group-id bits unless the caller is root. So if the file has one of these bits, a caller whom the kernel did
    /// not identify is looked up in `/proc`.
    pub(super) fn resizer(&self, request: &Request, file: INodeNo) -> Caller {
        if self.sets_id(file) {
            resolve_caller(request, self.caller_ids)
        } else {
            caller(request)
        }
    }
}

pub(super) fn reply_empty(op: &'static str, outcome: Result<(), FsError>, reply: ReplyEmpty) {
    match outcome {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(answer(op, &error)),
    }
}

/// Answers `getxattr` and `listxattr`. A request with size 0 asks for the size of the value.
pub(super) fn reply_xattr(
    op: &'static str,
    value: Result<Vec<u8>, FsError>,
    size: u32,
    reply: ReplyXattr,
) {
    match value {
        Ok(value) => reply_xattr_value(&value, size, reply),
        Err(error) => reply.error(answer(op, &error)),
    }
}

pub(super) fn reply_xattr_value(value: &[u8], size: u32, reply: ReplyXattr) {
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

/// Makes the kernel request the attributes again.
pub(super) fn forget_attributes(notifier: &OnceLock<Notifier>, file: INodeNo) {
    // A negative offset invalidates only the attributes.
    if let Some(Err(error)) = notifier.get().map(|kernel| kernel.inval_inode(file, -1, 0)) {
        tracing::debug!(%error, "cannot invalidate attributes in the kernel's cache");
    }
}
