//! Refused and unanswered calls.

use crate::ErrorKind;
use qsfs_zstor::id::Epoch;
use serde::{Deserialize, Serialize};

/// Why a call failed. Texts are for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MetadError {
    /// The cluster has no volume of this name or id.
    #[error("no such volume: {0}")]
    NoSuchVolume(String),
    /// Another client holds the lease of the volume.
    #[error(
        "volume is held by {holder} (epoch {epoch}); stop it, wait for its lease to end, or take over with --takeover"
    )]
    Held {
        /// The client that holds the lease, as `host:pid`.
        holder: String,
        /// Epoch of the holder.
        epoch: Epoch,
    },
    /// The caller was the writer, but another client has taken over.
    #[error("fenced: another writer took over at epoch {current}")]
    Fenced {
        /// Epoch of the volume now.
        current: Epoch,
    },
    /// The backends that are up cannot hold the shards as the policy demands.
    #[error("policy cannot be met: {0}")]
    PolicyUnmet(String),
    /// The record changed meanwhile.
    #[error("record changed meanwhile: version is {current}")]
    VersionConflict {
        /// The version that the record has now.
        current: u64,
    },
    /// A named object does not exist.
    #[error("not found: {0}")]
    NotFound(String),
    /// An object of this name exists.
    #[error("already exists: {0}")]
    Exists(String),
    /// The role of the certificate does not permit the call.
    #[error("permission denied: {0}")]
    Denied(String),
    /// The token is unknown, used, expired, revoked or of another role, as the text says.
    #[error("token refused: {0}")]
    Token(String),
    /// The request is invalid.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// No majority of the metadata nodes answers. The request was not applied.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// The answer was lost, so that it is unknown whether the request was applied.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// No connection: the node did not answer, refused TLS, or belongs to another cluster.
    #[error("metad unreachable: {0}")]
    Unreachable(String),
    /// Changes after the requested index are not available any more: list again, then watch from there.
    #[error(
        "too old: changes are remembered only from index {oldest} on; list again and watch from there"
    )]
    TooOld {
        /// Oldest index from which a watch can go on.
        oldest: u64,
    },
    /// A limit is reached, as the text says. The request was not applied.
    #[error("busy: {0}")]
    Busy(String),
}

impl MetadError {
    /// Returns the kind of this error.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::NoSuchVolume(_) => ErrorKind::NoSuchVolume,
            Self::Held { .. } | Self::Fenced { .. } => ErrorKind::Held,
            Self::NoQuorum(_) | Self::Unreachable(_) => ErrorKind::NoQuorum,
            Self::PolicyUnmet(_) => ErrorKind::PolicyUnmet,
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::Exists(_) => ErrorKind::Exists,
            Self::Denied(_) | Self::Token(_) => ErrorKind::AccessDenied,
            Self::Invalid(_) => ErrorKind::InvalidInput,
            Self::Busy(_) => ErrorKind::Busy,
            // An unknown outcome is not `NoQuorum`, because a script may take that kind for "was not applied".
            Self::Unknown(_) | Self::VersionConflict { .. } | Self::TooOld { .. } => {
                ErrorKind::Other
            }
        }
    }

    /// Returns the exit code of a command that ends with this error.
    pub const fn exit_code(&self) -> u8 {
        self.kind().exit_code()
    }
}
