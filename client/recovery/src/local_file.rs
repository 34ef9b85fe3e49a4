//! Gives a file of a volume its form on a local filesystem. Exports and extractions both use this.

use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::internal::Xattrs;
use qsfs_fs::namespace::{Attributes, Time};
use rustix::fs::{AtFlags, CWD, FileType, Mode, RenameFlags, Stat};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::os::fd::BorrowedFd;
use std::path::Path;

/// Returns the extended attributes that a mount lists. The settings and access keys of S3 gateways are not among them.
pub(crate) fn xattrs_of(filesystem: &FileSystem, file: &Attributes) -> Result<Xattrs, FsError> {
    let list = filesystem.listxattr(file.ino)?;
    let names = list.split(|byte| *byte == 0);
    let with_value = |name: &[u8]| {
        let value = filesystem.namespace().xattr(file.ino, name)?;
        Ok((name.to_vec(), value.unwrap_or_default()))
    };
    names
        .filter(|name| !name.is_empty())
        .map(with_value)
        .collect()
}

/// Creates a device, a pipe or a socket.
pub(crate) fn make_special(path: &Path, file: &Attributes) -> Result<(), Errno> {
    let kind = FileType::from_raw_mode(file.kind());
    rustix::fs::mknodat(CWD, path, kind, Mode::RUSR, u64::from(file.rdev))
}

/// Gives a finished file its name in a directory. Fails with `EEXIST` if the name is taken.
pub fn publish(finished: &Path, dir: BorrowedFd<'_>, name: &OsStr) -> Result<(), Errno> {
    match rustix::fs::renameat_with(CWD, finished, dir, name, RenameFlags::NOREPLACE) {
        // Not every filesystem supports `NOREPLACE`, and many of those have no hard links either.
        Err(Errno::INVAL | Errno::NOSYS) => {
            match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(_) => Err(Errno::EXIST),
                Err(Errno::NOENT) => rustix::fs::renameat(CWD, finished, dir, name),
                Err(errno) => Err(errno),
            }
        }
        renamed => renamed,
    }
}

/// Returns by how many ns the time of the last change of a local file differs from `time`.
pub(crate) fn mtime_error_ns(found: &Stat, time: Time) -> u128 {
    let in_ns = |seconds: i128, nanos: i128| seconds * 1_000_000_000 + nanos;
    let found = in_ns(found.st_mtime.into(), found.st_mtime_nsec.into());
    found.abs_diff(in_ns(time.seconds.into(), time.nanos.into()))
}

/// Whether a local file has the type, the size and the time of this file.
/// `rounding_ns` is the most by which the filesystem rounds times.
pub(crate) fn is_same(found: &Stat, file: &Attributes, rounding_ns: u128) -> bool {
    found.st_mode & libc::S_IFMT == file.kind()
        && (file.kind() != libc::S_IFREG || u64::try_from(found.st_size) == Ok(file.size))
        && mtime_error_ns(found, file.mtime) <= rounding_ns
}
