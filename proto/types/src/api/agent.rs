//! Orders of metad to agents, and reports of agents to metad.

use super::{AddressCheck, Backend, BackendFacts, ClusterSettings};
use qsfs_zstor::id::{BackendId, DatafileId, Salt, ShardHash, VolumeId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use serde::{Deserialize, Serialize};

/// A shard that was found bad.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReport {
    /// The volume of the datafile.
    pub volume: VolumeId,
    /// The datafile that the shard encodes.
    pub datafile: DatafileId,
    /// Index of the shard in the record.
    pub shard: u32,
    /// The backend from which the shard was read. A report is ignored if the shard has moved since.
    pub backend: BackendId,
    /// `Missing` or `Corrupt`.
    pub state: ShardState,
    /// True if a scrub found the problem, false if a read did.
    pub by_scrub: bool,
}

/// A rebuild of one shard, with everything that the agent needs for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildJob {
    /// The record as it was when the job was planned.
    pub record: EncodingRecord,
    /// Index of the shard to make.
    pub shard: u32,
    /// Backend that gets the shard; the agent that gets the job hosts or attached it.
    pub to: BackendId,
}

/// Order to an agent, sent on its session stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentOrder {
    /// Rebuild a shard. The agent commits [`Mutation::SwapShard`](super::Mutation::SwapShard), then reports
    /// [`AgentReport::RebuildDone`].
    Rebuild(RebuildJob),
    /// Delete all pieces of a shard from `backend`, because its datafile was released or the shard was moved.
    DeleteShard {
        /// Backend that has the pieces.
        backend: BackendId,
        /// Encoding record of the shard.
        record: EncodingRecord,
        /// Index of the shard.
        shard: u32,
    },
    /// Start a scrub now.
    Scrub {
        /// Backend to scrub.
        backend: BackendId,
    },
    /// Settings of the cluster: sent first on every session, and when they change.
    Settings(ClusterSettings),
    /// All backends of the cluster, from which the agent fetches surviving shards: sent first on every session, and
    /// when they change.
    Backends(Vec<Backend>),
    /// Encode an object in another geometry, and store the shards that belong on the agent's backends. The answer is
    /// [`AgentReport::Reencoded`].
    Reencode {
        /// The present record.
        from: Box<EncodingRecord>,
        /// The new record. Its hashes are not known yet.
        to: Box<EncodingRecord>,
    },
    /// Give a disk a newer position. It is sent only to an agent that has reported [`BackendFacts::witness`].
    #[doc(hidden)]
    Position(crate::internal::PositionOrder),
}

/// Report of an agent, sent on its session stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentReport {
    /// Shows that the agent runs, and carries the facts of all its backends.
    Heartbeat {
        /// One entry per backend of this agent.
        facts: Vec<BackendFacts>,
        /// One entry per address of others that this agent checks; older programs check none.
        checks: Vec<AddressCheck>,
    },
    /// A rebuild ended.
    RebuildDone {
        /// The volume of the datafile.
        volume: VolumeId,
        /// The datafile that the shard encodes.
        datafile: DatafileId,
        /// Index of the shard in the record.
        shard: u32,
        /// Number of stored bytes.
        bytes: u64,
        /// Why the rebuild failed; `None` when it succeeded.
        error: Option<String>,
    },
    /// All pieces of a shard were deleted.
    ShardDeleted {
        /// The backend that had the pieces.
        backend: BackendId,
        /// The volume of the datafile.
        volume: VolumeId,
        /// The datafile that the shard encoded.
        datafile: DatafileId,
        /// Salt of the encoding attempt.
        salt: Salt,
        /// Index of the shard in the record.
        shard: u32,
    },
    /// Re-encoding ended.
    Reencoded {
        /// Salt of the new stripe.
        salt: Salt,
        /// Hashes of all new shards, also those of other agents.
        hashes: Vec<ShardHash>,
        /// Why it failed; `None` when it succeeded.
        error: Option<String>,
    },
}
