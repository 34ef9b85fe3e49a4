//! The error of the FUSE front end. It is defined in this crate because [`super::MountError`] contains it.

use std::path::PathBuf;

/// Why mounting or unmounting failed.
#[derive(Debug, thiserror::Error)]
pub enum FuseError {
    /// The mount point cannot be used.
    #[error("cannot mount at {path}: {reason}")]
    MountPoint {
        /// Path of the mount point.
        path: PathBuf,
        /// What is wrong with it, and what to do.
        reason: String,
    },
    /// Something that FUSE needs is missing on this machine.
    #[error("cannot mount at {path}: {missing} is missing; {advice}")]
    Missing {
        /// Path of the mount point.
        path: PathBuf,
        /// What is missing.
        missing: &'static str,
        /// How to get it.
        advice: &'static str,
    },
    /// The kernel or `fusermount3` refused.
    #[error("{step} {path}: {source}")]
    Io {
        /// What was attempted, as a verb phrase.
        step: &'static str,
        /// Path of the mount point.
        path: PathBuf,
        /// Error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// A process uses the mount.
    #[error(
        "{0} is in use: close the files that are open there (`fuser -vm {0}` or `lsof {0}` lists them) or unmount \
         lazily"
    )]
    Busy(PathBuf),
}
