//! The replicated tail: a small log per volume with what was written after the head.
//!
//! ```text
//! writer --entries--> the members of the newest segment: backends at two locations <--reads-- follower
//!    '---list of segments--> metad <--reads it under a new epoch-- next writer --fences, reads--> members
//! ```
//!
//! The protocol is that of the ledgers of Apache BookKeeper, with every member in the quorum. Invariants:
//! - An entry is acknowledged when it is durable on all members of a segment that metad lists. So one member is enough
//!   to read all acknowledged entries, and fencing one member stops all further acknowledgements.
//! - A segment is created on its members before metad lists it. A member that does not know it has lost it, and does
//!   not count.
//! - Only the writer with the volume's epoch changes the list.
//! - The segments of each epoch begin at the head. Items may therefore be read more than once.
//! - A follower sees only entries that all members have, which no takeover can undo.

mod ensemble;
pub mod entry;
#[doc(hidden)]
pub mod internal;
pub mod protocol;
pub mod reader;
pub mod replica;
pub mod writer;

use async_trait::async_trait;
use protocol::{ReplicaAction, ReplicaAnswer, ReplicaError, ReplicaRequest};
use qsfs_types::api::{MetadError, SegmentId, TailLog};
use qsfs_zstor::id::{BackendId, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::placement::Site;
use std::time::Duration;

/// The cluster, as the client of one volume sees it.
#[async_trait]
pub trait TailCluster: Send + Sync + 'static {
    /// Id of the volume.
    fn volume(&self) -> VolumeId;
    /// Returns the current key of the volume.
    fn key(&self) -> VolumeKey;
    /// The backends that may become members, the preferred ones first.
    fn candidates(&self) -> Vec<Site>;
    /// Whether the backend is outside of the client's home.
    #[doc(hidden)]
    fn is_remote(&self, _backend: BackendId) -> bool {
        false
    }
    /// Sends a request to a backend. The caller sets the deadline.
    async fn call(
        &self,
        backend: BackendId,
        request: ReplicaRequest,
    ) -> Result<ReplicaAnswer, ReplicaError>;
    /// Like [`Self::call`], but fails if the backend is silent for this long. By default, this time limits the whole
    /// call. A cluster that can see bytes move allows a slow request more time.
    async fn call_within(
        &self,
        silence: Duration,
        backend: BackendId,
        request: ReplicaRequest,
    ) -> Result<ReplicaAnswer, ReplicaError> {
        let answer = tokio::time::timeout(silence, self.call(backend, request)).await;
        answer.map_err(|_| ReplicaError::Failed(format!("no answer within {silence:?}")))?
    }
    /// Stores the list of segments in metad.
    async fn set_log(&self, log: TailLog) -> Result<(), MetadError>;
}

/// Why the tail cannot be written or read now.
#[derive(Debug, thiserror::Error)]
pub enum TailError {
    /// A backend failed or refused.
    #[error("backend {0}: {1}")]
    Member(BackendId, ReplicaError),
    /// metad refused or did not answer.
    #[error("tell metad where the tail is: {0}")]
    Metad(#[from] MetadError),
    /// No backend is available as a member, or no segment is open.
    #[error("no agent is available for the tail")]
    NoMembers,
    /// The tail has reached its limit of bytes or segments.
    #[error("the tail has reached its limit and waits for the next push")]
    Limit,
    /// An item does not continue the items before it.
    #[error("the operations before number {0} are missing")]
    Gap(u64),
    /// The client itself failed.
    #[error("{0}")]
    Local(String),
}

impl TailError {
    /// Wraps an error of the client itself, as opposed to an error of a member or of metad.
    pub fn local(error: impl ToString) -> Self {
        Self::Local(error.to_string())
    }

    /// Whether the volume has a newer epoch than this writer.
    pub const fn is_fenced(&self) -> bool {
        matches!(
            self,
            Self::Member(_, ReplicaError::Fenced) | Self::Metad(MetadError::Fenced { .. })
        )
    }
}

/// Sends a request with the time limit of its kind.
async fn ask(
    cluster: &dyn TailCluster,
    backend: BackendId,
    segment: SegmentId,
    action: ReplicaAction,
) -> Result<ReplicaAnswer, TailError> {
    let silence = action.silence_max();
    let answer = cluster.call_within(silence, backend, ReplicaRequest { segment, action });
    answer
        .await
        .map_err(|error| TailError::Member(backend, error))
}
