//! Reads, checks and stores stripes directly on the backends, for work that cannot rely on metad: backups of the
//! metadata, their recovery, and `fsck`. Unlike a mount, it has no cache and reports nothing.

mod chunk_check;
mod ciphertext;
mod clients;
mod health;
#[doc(hidden)]
pub mod internal;
mod known;
mod object;
mod progress;
mod remains;
pub mod scan;
mod source;
pub mod stripes;

pub use clients::{PieceFault, ShardClients, agent_client};
pub use health::StripeHealth;
pub use object::{NewObject, StoredObject};

use qsfs_zstor::codec::{
    ChunkError, CoderError, MemoryError, ObjectError, StripeError, TooFewShards,
};

/// Why a stripe cannot be read or stored.
#[derive(Debug, thiserror::Error)]
pub enum ShardsError {
    /// Too many pieces are missing, damaged or out of reach.
    #[error(transparent)]
    TooFewShards(#[from] TooFewShards),
    /// The record is invalid.
    #[error("record: {0}")]
    Stripe(#[from] StripeError),
    /// The header does not authenticate.
    #[error("object header: {0}")]
    Header(#[from] ObjectError),
    /// A chunk does not authenticate.
    #[error(transparent)]
    Chunk(#[from] ChunkError),
    /// A row cannot be reconstructed.
    #[error(transparent)]
    Coder(#[from] CoderError),
    /// A backend failed.
    #[error(transparent)]
    Backend(#[from] qsfs_zdb::client::ClientError),
    /// The progress cannot be saved or read.
    #[error(transparent)]
    Progress(#[from] qsfs_disk::datafile::DatafileError),
    /// Bytes have changed in memory. Another attempt may succeed.
    #[error("{0}; test the memory of this machine")]
    Memory(#[from] MemoryError),
}
