//! The errors of the engine.

use qsfs_disk::atomic_file::ReplaceError;
use qsfs_disk::datafile::DatafileError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why an operation of the engine failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// The quota is reached or the disk is full.
    #[error("no space left on this namespace")]
    NoSpace,
    /// The key does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// In a sequential namespace, clients can only update keys that the server assigned.
    #[error("only keys that were given out can be updated in a sequential namespace")]
    UpdateOnly,
    /// The key is empty or longer than [`super::KEY_BYTES_MAX`].
    #[error("invalid key length: {bytes} bytes (allowed: 1 to 255)")]
    KeySize {
        /// Length of the key.
        bytes: usize,
    },
    /// The value is longer than [`super::VALUE_BYTES_MAX`].
    #[error("the value has {bytes} bytes; at most 8 MiB are allowed")]
    ValueSize {
        /// Length of the value.
        bytes: usize,
    },
    /// The namespace is write-once and the key exists.
    #[error("the namespace is write-once: this key exists")]
    Worm,
    /// The namespace is locked: it rejects writes.
    #[error("the namespace is locked for writing")]
    Locked,
    /// The namespace is frozen: it rejects reads and writes.
    #[error("the namespace is frozen")]
    Frozen,
    /// The stored value fails its checksum.
    #[error("the value under this key is corrupt: {0}")]
    Corrupt(Arc<DatafileError>),
    /// The directory of the namespace was removed or replaced after it was opened.
    #[error("the namespace directory {dir} is gone or was replaced", dir = dir.display())]
    Gone {
        /// The path at which the directory was opened.
        dir: PathBuf,
    },
    /// A sync failed. It is unknown which of the last writes are on disk, so the namespace rejects
    /// all further writes.
    #[error("the namespace stopped writing: {reason}; check the disk, then restart")]
    Stopped {
        /// The first failure.
        reason: String,
    },
    /// Another process has locked the directory.
    #[error("directory {dir} is in use by another process", dir = dir.display())]
    InUse {
        /// Path of the locked directory.
        dir: PathBuf,
    },
    /// The mode of a namespace is fixed by its first write.
    #[error("the mode cannot change after the first write to the namespace")]
    InUseMode,
    /// The directory has datafiles, but the settings needed to read them are missing.
    #[error(
        "directory {dir} has datafiles but no settings (file `namespace`): restore that file from a backup, or move \
         the datafiles away to start with an empty namespace",
        dir = dir.display()
    )]
    SettingsLost {
        /// Path of the directory without settings.
        dir: PathBuf,
    },
    /// The key has no such version, or the version is no longer kept.
    #[error("the key has no version {version}, or the version is no longer kept")]
    UnknownVersion {
        /// The requested version.
        version: u64,
    },
    /// The namespace was closed.
    #[error("the namespace is closed")]
    Closed,
    /// A namespace with this name exists.
    #[error("namespace {0} already exists")]
    Exists(String),
    /// No namespace has this name.
    #[error("namespace {0} does not exist")]
    UnknownNamespace(String),
    /// The name is empty, too long, or not usable as a directory name.
    #[error("invalid namespace name {0:?}")]
    Name(String),
    /// The engine has no root directory, so clients cannot create namespaces.
    #[error("this server does not let clients create namespaces")]
    NotOffered,
    /// The engine has the maximum number of namespaces.
    #[error("the limit of {limit} namespaces is reached: remove one first")]
    TooManyNamespaces {
        /// The number of namespaces that an engine may have.
        limit: usize,
    },
    /// An operation on a file or directory failed.
    #[error("cannot {step} {path}: {source}", path = path.display())]
    Io {
        /// What was attempted.
        step: &'static str,
        /// The file or directory on which the step failed.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: Arc<io::Error>,
    },
    /// An operation on a datafile failed.
    #[error(transparent)]
    Datafile(Arc<DatafileError>),
}

impl From<DatafileError> for EngineError {
    fn from(error: DatafileError) -> Self {
        match error {
            full if full.is_disk_full() => Self::NoSpace,
            other => Self::Datafile(Arc::new(other)),
        }
    }
}

impl From<ReplaceError> for EngineError {
    fn from(error: ReplaceError) -> Self {
        Self::io(error.step, &error.path)(error.source)
    }
}

impl EngineError {
    /// True if the disk or the stored data is at fault, false if the request was rejected.
    pub(crate) fn is_fault(&self) -> bool {
        matches!(
            self,
            Self::Corrupt(_)
                | Self::Gone { .. }
                | Self::Stopped { .. }
                | Self::Io { .. }
                | Self::Datafile(_)
        )
    }

    pub(crate) fn io<'a>(step: &'static str, path: &'a Path) -> impl Fn(io::Error) -> Self + 'a {
        move |source| {
            if qsfs_disk::media::is_disk_full(&source) {
                return Self::NoSpace;
            }
            Self::Io {
                step,
                path: path.to_owned(),
                source: Arc::new(source),
            }
        }
    }
}
