//! The error of waiting for the push.

use qsfs_proto::ErrorKind;
use qsfs_zstor::id::Epoch;

/// Why waiting for the queue ended early.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettleError {
    /// Another writer took over.
    #[error("fenced: another writer took over at epoch {0}; what was not pushed is kept aside")]
    Fenced(Epoch),
    /// The deadline passed.
    #[error("not everything is committed yet: {waiting} datafiles wait; {why}")]
    Deadline {
        /// Number of datafiles that are not committed.
        waiting: usize,
        /// Why the datafiles are not committed, as far as is known.
        why: String,
    },
    /// The push task has ended.
    #[error("the push task has ended")]
    Ended,
}

impl SettleError {
    /// Returns the kind, from which a front end derives its errno or exit code.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Fenced(_) => ErrorKind::Held,
            Self::Deadline { .. } | Self::Ended => ErrorKind::Other,
        }
    }
}
