//! Conversions between the types of fuser and those of the filesystem.

use fuser::{
    Errno, FileAttr, FileType, INodeNo, Mode, Owner, RenameFlags, Request, TimeOrNow, Whence,
};
use qsfs_fs::filesystem::{Caller, FsError, NewMode, Seek, TimeChange};
use qsfs_fs::namespace::{Attributes, Ino, RenameMode, Time, XattrMode};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Preferred size of reads and writes, which stdio uses as its buffer size.
const BLOCK_BYTES: u32 = 64 << 10;
/// User and group id for a caller whose identity the kernel does not send. Nobody has this id, so the caller is not
/// mistaken for root.
const UNKNOWN_ID: u32 = u32::MAX;

pub(super) fn time_change(time: TimeOrNow) -> TimeChange {
    match time {
        TimeOrNow::Now => TimeChange::Now,
        TimeOrNow::SpecificTime(time) => TimeChange::At(Time::from(time)),
    }
}

/// Returns the mode of a rename and whether it leaves a whiteout, or `None` if the flags contradict each other.
pub(super) fn rename_mode(flags: RenameFlags) -> Option<(RenameMode, bool)> {
    let mode = match flags - RenameFlags::RENAME_WHITEOUT {
        flags if flags.is_empty() => RenameMode::Replace,
        RenameFlags::RENAME_NOREPLACE => RenameMode::NoReplace,
        RenameFlags::RENAME_EXCHANGE => RenameMode::Exchange,
        _ => return None,
    };
    Some((mode, flags.contains(RenameFlags::RENAME_WHITEOUT)))
}

pub(super) const fn xattr_mode(flags: i32) -> XattrMode {
    match flags {
        libc::XATTR_CREATE => XattrMode::Create,
        libc::XATTR_REPLACE => XattrMode::Replace,
        _ => XattrMode::Any,
    }
}

/// Returns what an `lseek` searches for.
pub(super) const fn seek_target(whence: Whence) -> Seek {
    match whence {
        Whence::Data => Seek::Data,
        Whence::Hole => Seek::Hole,
    }
}

pub(super) fn new_mode(mode: Mode, umask: Mode) -> NewMode {
    NewMode {
        mode: mode.bits().into(),
        umask: umask.bits().into(),
    }
}

/// Returns the mode for `mknod`, which includes the type of the file.
pub(super) fn node_mode(kind: FileType, mode: Mode, umask: Mode) -> NewMode {
    let mut new = new_mode(mode, umask);
    new.mode |= match kind {
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::Socket => libc::S_IFSOCK,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
        FileType::RegularFile => libc::S_IFREG,
    };
    new
}

fn system_time(time: Time) -> SystemTime {
    let whole = Duration::from_secs(time.seconds.unsigned_abs());
    let start = if time.seconds < 0 {
        UNIX_EPOCH.checked_sub(whole)
    } else {
        UNIX_EPOCH.checked_add(whole)
    };
    start
        .and_then(|start| start.checked_add(Duration::from_nanos(u64::from(time.nanos))))
        .unwrap_or(UNIX_EPOCH)
}

pub(super) fn caller(request: &Request, now: Time) -> Caller {
    Caller {
        uid: request.uid().unwrap_or(UNKNOWN_ID),
        gid: request.gid().unwrap_or(UNKNOWN_ID),
        now,
    }
}

/// The caller of a request that creates an inode, with the owner that the kernel has chosen for the inode.
pub(super) fn creator(Owner { uid, gid, .. }: Owner, now: Time) -> Caller {
    Caller { uid, gid, now }
}

pub(super) fn ino(ino: INodeNo) -> Ino {
    Ino(ino.0)
}

pub(super) fn file_type(kind: u32) -> FileType {
    match kind {
        libc::S_IFDIR => FileType::Directory,
        libc::S_IFLNK => FileType::Symlink,
        libc::S_IFIFO => FileType::NamedPipe,
        libc::S_IFSOCK => FileType::Socket,
        libc::S_IFCHR => FileType::CharDevice,
        libc::S_IFBLK => FileType::BlockDevice,
        _ => FileType::RegularFile,
    }
}

pub(super) fn file_attr(attributes: &Attributes) -> FileAttr {
    FileAttr {
        ino: INodeNo(attributes.ino.0),
        size: attributes.size,
        blocks: attributes.allocated.div_ceil(512),
        atime: system_time(attributes.atime),
        mtime: system_time(attributes.mtime),
        ctime: system_time(attributes.ctime),
        crtime: system_time(attributes.btime),
        kind: file_type(attributes.kind()),
        perm: u16::try_from(attributes.mode & 0o7777).expect("twelve bits fit"),
        nlink: attributes.nlink,
        uid: attributes.uid,
        gid: attributes.gid,
        // The kernel opens a device file without sending a request, so we cannot refuse that. A device in a snapshot
        // therefore gets the number 0, which no driver has.
        rdev: if attributes.ino.snapshot() == 0 {
            attributes.rdev
        } else {
            0
        },
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

/// Shows a size of 1 for an empty file that is incomplete. Otherwise nothing could refuse it: `tar` does not open an
/// empty file, and with `noopen` the kernel reads it without a request.
pub(super) fn refusable_attr(file: &Attributes, is_incomplete: impl FnOnce() -> bool) -> FileAttr {
    let mut attr = file_attr(file);
    if file.size == 0 && file.kind() == libc::S_IFREG && is_incomplete() {
        attr.size = 1;
    }
    attr
}

/// The time at which a file was created, if it is known.
pub(super) fn birth_time(attributes: &Attributes) -> Option<SystemTime> {
    (attributes.btime != Time::default()).then(|| system_time(attributes.btime))
}

/// Returns attributes with inode number 0. As the answer to a lookup, they make the kernel cache that the name does not
/// exist.
pub(super) fn nothing() -> FileAttr {
    FileAttr {
        ino: INodeNo(0),
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::RegularFile,
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 0,
        flags: 0,
    }
}

/// Returns the errno for an error, and logs errors whose errno does not tell the user enough.
pub(super) fn answer(op: &'static str, error: &FsError) -> Errno {
    logged(op, error.kind().errno(), error)
}

/// As [`answer`], for an error that has this errno.
pub(super) fn logged(op: &'static str, errno: i32, error: &dyn std::fmt::Display) -> Errno {
    match errno {
        libc::EIO | libc::ENOSPC => tracing::warn!(op, %error, "request failed"),
        _ => tracing::trace!(op, %error, "request refused"),
    }
    Errno::from_i32(errno)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_keep_their_nanoseconds() {
        let time = Time {
            seconds: -2,
            nanos: 800_000_000,
        };
        assert_eq!(Time::from(system_time(time)), time);
    }
}
