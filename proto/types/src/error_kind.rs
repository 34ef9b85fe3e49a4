//! The kind of an error, which decides how each front end reports it.
//!
//! An error type says in `kind()` what happened. The exit code and the errno follow from the kind here, and the gRPC
//! code follows from it in the CSI driver.

/// What went wrong, as far as a program or a script needs to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A failure that has no more specific kind, such as a failed disk or damaged data.
    Other,
    /// The arguments of a command contradict each other.
    Usage,
    /// The command has done its work, and has found problems that remain.
    FindingsRemain,
    /// The volume does not exist.
    NoSuchVolume,
    /// Another client writes the volume, or has taken it over.
    Held,
    /// The key or the recovery kit does not belong to the volume.
    WrongKey,
    /// No majority of the metadata nodes answers. The request was not applied.
    NoQuorum,
    /// Too few shards of the data can be read.
    DataUnavailable,
    /// The backends cannot meet the policy of the volume.
    PolicyUnmet,
    /// The file, directory or other named object does not exist.
    NotFound,
    /// An object of this name exists already.
    Exists,
    /// The request makes no sense for the object that it refers to.
    InvalidInput,
    /// The permissions of a file or the role of a certificate forbid the request.
    AccessDenied,
    /// The request is forbidden whatever the permissions are, such as a change of an immutable file.
    NotPermitted,
    /// The object is in use, or a limit of concurrent requests is reached.
    Busy,
    /// QSFS does not offer the operation.
    Unsupported,
    /// The mount or the snapshot cannot be changed.
    ReadOnly,
    /// The local disk or the backends are full, or a limit of the volume is reached.
    NoSpace,
    /// The quota of the volume or of a directory is used up.
    OverQuota,
    /// A file cannot be moved or linked to a directory with another quota.
    CrossesQuota,
    /// The file was removed by another machine, or was part of a snapshot that was removed.
    Stale,
    /// The operation needs a directory.
    NotDirectory,
    /// The operation does not work on a directory.
    IsDirectory,
    /// The directory still has entries.
    NotEmpty,
    /// A name or a path is longer than the limit.
    NameTooLong,
    /// The file would grow beyond the largest size.
    FileTooLarge,
    /// The file has the largest number of hard links already.
    TooManyLinks,
    /// The file has no extended attribute of this name.
    NoXattr,
    /// A search for data or for a hole has reached the end of the file.
    NoDataAfterOffset,
    /// The data is not on this machine, and the cluster is known to be away.
    Offline,
}

impl ErrorKind {
    /// Returns the exit code of a command that fails with this kind. Scripts rely on these numbers.
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Usage => 2,
            Self::FindingsRemain => 3,
            Self::NoSuchVolume => 10,
            Self::Held => 11,
            Self::WrongKey => 12,
            Self::NoQuorum | Self::Offline => 13,
            Self::DataUnavailable => 14,
            Self::PolicyUnmet => 15,
            Self::Other
            | Self::NotFound
            | Self::Exists
            | Self::InvalidInput
            | Self::AccessDenied
            | Self::NotPermitted
            | Self::Busy
            | Self::Unsupported
            | Self::ReadOnly
            | Self::NoSpace
            | Self::OverQuota
            | Self::CrossesQuota
            | Self::Stale
            | Self::NotDirectory
            | Self::IsDirectory
            | Self::NotEmpty
            | Self::NameTooLong
            | Self::FileTooLarge
            | Self::TooManyLinks
            | Self::NoXattr
            | Self::NoDataAfterOffset => 1,
        }
    }

    /// Returns the kind that another `qsfs` process has reported with its exit code.
    pub const fn from_exit_code(code: u8) -> Self {
        match code {
            2 => Self::Usage,
            3 => Self::FindingsRemain,
            10 => Self::NoSuchVolume,
            11 => Self::Held,
            12 => Self::WrongKey,
            13 => Self::NoQuorum,
            14 => Self::DataUnavailable,
            15 => Self::PolicyUnmet,
            _ => Self::Other,
        }
    }

    /// Returns the errno of a system call on a mount that fails with this kind.
    pub const fn errno(self) -> i32 {
        match self {
            Self::Other
            | Self::FindingsRemain
            | Self::NoSuchVolume
            | Self::WrongKey
            | Self::NoQuorum
            | Self::DataUnavailable => libc::EIO,
            Self::Usage | Self::InvalidInput => libc::EINVAL,
            Self::Held | Self::ReadOnly => libc::EROFS,
            Self::PolicyUnmet | Self::NoSpace => libc::ENOSPC,
            Self::NotFound => libc::ENOENT,
            Self::Exists => libc::EEXIST,
            Self::AccessDenied => libc::EACCES,
            Self::NotPermitted => libc::EPERM,
            Self::Busy => libc::EBUSY,
            Self::Unsupported => libc::EOPNOTSUPP,
            Self::OverQuota => libc::EDQUOT,
            Self::CrossesQuota => libc::EXDEV,
            Self::Stale => libc::ESTALE,
            Self::NotDirectory => libc::ENOTDIR,
            Self::IsDirectory => libc::EISDIR,
            Self::NotEmpty => libc::ENOTEMPTY,
            Self::NameTooLong => libc::ENAMETOOLONG,
            Self::FileTooLarge => libc::EFBIG,
            Self::TooManyLinks => libc::EMLINK,
            Self::NoXattr => libc::ENODATA,
            Self::NoDataAfterOffset => libc::ENXIO,
            Self::Offline => libc::ENETUNREACH,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_specific_exit_code_leads_back_to_its_kind() {
        let specific: Vec<u8> = (0..=u8::MAX)
            .filter(|code| ErrorKind::from_exit_code(*code).exit_code() == *code)
            .collect();
        assert_eq!(specific, [1, 2, 3, 10, 11, 12, 13, 14, 15]);
    }
}
