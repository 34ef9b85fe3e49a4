//! The error of a call on a shared mount.

use qsfs_fs::filesystem::FsError;

/// Why a call on a shared mount failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SharedError {
    /// The replica on this machine has refused the call.
    #[error(transparent)]
    Local(#[from] FsError),
    /// The call was refused with this errno, usually by the leader.
    #[error("{}", std::io::Error::from_raw_os_error(*.0))]
    Refused(i32),
    /// The mount has given up waiting for the leader. A change may have taken effect or not.
    #[error("{0}")]
    Unavailable(String),
    /// This machine has lost its locks on the file, or a lock of the program, so another machine may have made changes.
    #[error(
        "this mount was cut off and has lost its locks; close the locked files and open them again"
    )]
    LocksLost,
}

impl SharedError {
    /// Returns the errno with which the system call fails.
    pub const fn errno(&self) -> i32 {
        match self {
            Self::Local(error) => error.kind().errno(),
            Self::Refused(errno) => *errno,
            Self::Unavailable(_) | Self::LocksLost => libc::EIO,
        }
    }
}
