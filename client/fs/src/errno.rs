//! Maps errors to errnos. No other module does.

use crate::filesystem::FsError;
use crate::namespace::{ApplyError, NamespaceError, TableError};
use crate::store_api::StoreError;
use nix::errno::Errno;

/// Returns the errno with which the system call fails.
pub fn errno(error: &FsError) -> Errno {
    match error {
        FsError::NotFound => Errno::ENOENT,
        FsError::Stale => Errno::ESTALE,
        FsError::NotDirectory => Errno::ENOTDIR,
        FsError::IsDirectory => Errno::EISDIR,
        FsError::NameTooLong => Errno::ENAMETOOLONG,
        FsError::Invalid(_) | FsError::NotRegular => Errno::EINVAL,
        FsError::TooBig => Errno::EFBIG,
        FsError::NoDataThere => Errno::ENXIO,
        FsError::NoXattr => Errno::ENODATA,
        FsError::NotSupported(_) => Errno::EOPNOTSUPP,
        FsError::NotPermitted(_) => Errno::EPERM,
        FsError::NoAccess(_) => Errno::EACCES,
        FsError::ReadOnly(_) => Errno::EROFS,
        FsError::Apply(error) => apply(error),
        FsError::Store(error) => store(error),
        FsError::Namespace(NamespaceError::Table(TableError::SnapshotRemoved)) => Errno::ESTALE,
        FsError::Namespace(_) => Errno::EIO,
    }
}

fn apply(error: &ApplyError) -> Errno {
    match error {
        ApplyError::NotFound => Errno::ENOENT,
        ApplyError::Exists => Errno::EEXIST,
        ApplyError::NotDirectory => Errno::ENOTDIR,
        ApplyError::IsDirectory => Errno::EISDIR,
        ApplyError::NotEmpty => Errno::ENOTEMPTY,
        ApplyError::TooManyLinks => Errno::EMLINK,
        ApplyError::Loop | ApplyError::NotRegular | ApplyError::Overlap => Errno::EINVAL,
        ApplyError::TooBig => Errno::EFBIG,
        ApplyError::LinkToDirectory => Errno::EPERM,
        ApplyError::NoXattr => Errno::ENODATA,
        ApplyError::TooManyXattrs
        | ApplyError::TooManyFiles
        | ApplyError::TooManySnapshots
        | ApplyError::Table(TableError::Full(_)) => Errno::ENOSPC,
        ApplyError::SnapshotHeld => Errno::EBUSY,
        ApplyError::Table(TableError::SnapshotRemoved) => Errno::ESTALE,
        ApplyError::InSnapshot => Errno::EROFS,
        ApplyError::OverQuota => Errno::EDQUOT,
        ApplyError::OtherQuota => Errno::EXDEV,
        ApplyError::NestedQuota => Errno::EINVAL,
        ApplyError::Inconsistent(_) | ApplyError::Table(_) => Errno::EIO,
    }
}

fn store(error: &StoreError) -> Errno {
    match error {
        StoreError::NoSpace(_) | StoreError::VolumeFull(_) | StoreError::SpaceReturns(_) => {
            Errno::ENOSPC
        }
        StoreError::OverQuota(_) | StoreError::OverDirectoryQuota(_) => Errno::EDQUOT,
        StoreError::Fenced(_) | StoreError::ReadOnly => Errno::EROFS,
        StoreError::Unavailable { .. }
        | StoreError::Released(_)
        | StoreError::Damaged { .. }
        | StoreError::Io { .. } => Errno::EIO,
    }
}
