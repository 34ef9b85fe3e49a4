//! Requests to the members of a segment. Messages are postcard, so variants are only added at the end.

use bytes::Bytes;
use qsfs_types::api::SegmentId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Largest entry.
pub const ENTRY_BYTES_MAX: usize = 4 << 20;
/// An answer takes no further entries when it has so many bytes.
pub const READ_BYTES: usize = 1 << 20;

/// A request about a segment of the caller's volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRequest {
    /// The segment.
    pub segment: SegmentId,
    /// What to do.
    pub action: ReplicaAction,
}

/// What a member does. Everything but `Trim` is durable when it is answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaAction {
    /// Say whether there is room for a new segment.
    Probe,
    /// Create the segment.
    Create,
    /// Store the entry with this number, which must be the next one.
    Append(u64, Bytes),
    /// Say which entries there are.
    Inspect,
    /// Refuse all further entries.
    Fence,
    /// Return entries from this number on, or from the first one that is left.
    Read(u64),
    /// The entries before this number may be deleted.
    Trim(u64),
}

impl ReplicaAction {
    /// How long a member may be silent during this request.
    pub(crate) const fn silence_max(&self) -> Duration {
        Duration::from_secs(match self {
            Self::Probe | Self::Inspect => 2,
            Self::Create | Self::Append(..) => 3,
            Self::Fence | Self::Read(_) | Self::Trim(_) => 10,
        })
    }
}

/// The state of a segment on one member after a request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplicaAnswer {
    /// Number of the first entry that is not deleted.
    pub first: u64,
    /// Number after that of the last entry.
    pub next: u64,
    /// The entries that were read.
    pub entries: Vec<Bytes>,
}

/// Why a member did not carry out a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReplicaError {
    /// See [`ReplicaAction::Fence`].
    #[error("another writer took over")]
    Fenced,
    /// The segment does not exist there.
    #[error("it has no copy of the tail")]
    Unknown,
    /// Tails have all the space that they may take.
    #[error("it has no space for tails")]
    Full,
    /// The disk or the connection failed, or the request is invalid.
    #[error("{0}")]
    Failed(String),
}

impl ReplicaError {
    /// Any other error.
    pub fn failed(error: impl ToString) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Encodes a request or its result.
pub fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_stdvec(message)
        .expect("plain data always encodes")
        .into()
}

/// Decodes a request or its result.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ReplicaError> {
    postcard::from_bytes(bytes)
        .map_err(|error| ReplicaError::Failed(format!("invalid message: {error}")))
}
