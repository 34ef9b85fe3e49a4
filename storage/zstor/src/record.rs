//! The encoding record, which metad keeps for every committed datafile.

use crate::id::{BackendId, DatafileId, Epoch, Salt, ShardHash, Stream, VolumeId};
use crate::policy::Geometry;
use serde::{Deserialize, Serialize};

/// Condition of a stored shard, as far as it was reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardState {
    /// Stored, and not reported as missing or corrupt.
    Stored,
    /// The backend answered that pieces of the shard are missing.
    Missing,
    /// A piece of the shard failed verification.
    Corrupt,
}

impl ShardHash {
    /// Stands for a hash that a recovery could not compute, because too little of the stripe was left.
    #[doc(hidden)]
    pub const UNKNOWN: Self = Self::from_bytes(*b"QSFS: this shard hash is unknown");

    /// Whether a shard with the hash `found` fits this hash of a record.
    #[doc(hidden)]
    pub fn admits(self, found: Self) -> bool {
        self == found || self == Self::UNKNOWN
    }
}

/// One shard of a stripe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The backend that stores the shard.
    pub backend: BackendId,
    /// Hash of the whole shard.
    pub hash: ShardHash,
    /// The condition of the shard, as last reported.
    pub state: ShardState,
}

/// Everything that is needed, besides the volume key, to read a datafile back from its shards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodingRecord {
    /// The volume that the datafile belongs to.
    pub volume: VolumeId,
    /// The datafile that this record describes.
    pub datafile: DatafileId,
    /// Stream of the datafile.
    pub stream: Stream,
    /// The epoch of the writer that encoded the datafile.
    pub epoch: Epoch,
    /// Salt of the encoding attempt.
    pub salt: Salt,
    /// Geometry of this stripe; the volume's policy may have changed since.
    pub geometry: Geometry,
    /// Plaintext bytes per chunk.
    pub chunk_bytes: u32,
    /// Plaintext bytes of the datafile.
    pub plain_bytes: u64,
    /// Bytes of the object (header and chunks) before padding.
    pub object_bytes: u64,
    /// Bytes of each shard.
    pub shard_bytes: u64,
    /// Shard bytes under one 0-db key; the last piece of a shard may be shorter.
    pub piece_bytes: u32,
    /// `k + m` shards, data shards first.
    pub shards: Vec<Shard>,
    /// Rises by one with every change; used for compare-and-swap.
    pub version: u64,
}
