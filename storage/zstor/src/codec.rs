//! The storage codec: pure transformations between a sealed datafile and the pieces of its stripe.
//!
//! ```text
//! client  plaintext --ChunkSealer--> chunks --+--> object --StripeEncoder--> pieces      (push)
//!                                    header --+
//! client  pieces --StripeCoder--> object range --ObjectHeader, ChunkOpener--> plaintext  (fetch)
//! agent   pieces of k shards --ShardRebuilder--> pieces of one shard, no key needed      (rebuild)
//! anyone  piece headers --record_from_pieces--> encoding record                          (recovery)
//! ```
//!
//! A row is piece `p` of every shard. Rows are independent of each other, so a row in flight needs
//! `(k + m) * piece_bytes` of memory, and several threads can encode rows at once.

mod chunk;
mod galois;
mod layout;
mod message;
mod object;
pub(crate) mod parity_check;
pub(crate) mod proof;
mod read_plan;
mod recover;
mod reed_solomon;
pub(crate) mod remains;
pub(crate) mod spare_buffers;
mod stripe;

pub use chunk::{
    CHUNK_BYTES, CHUNK_BYTES_MAX, ChunkEntry, ChunkError, ChunkOpener, ChunkSealer, TAG_BYTES,
};
pub use layout::{
    Layout, LayoutError, OBJECT_BYTES_MAX, PIECE_BYTES, PieceSlice, SHARD_ALIGN_BYTES,
};
pub use message::MessagePlace;
pub use object::{CHUNKS_MAX, OBJECT_VERSION, ObjectError, ObjectHeader};
#[doc(hidden)]
pub use proof::MemoryError;
pub use read_plan::{PieceRef, ReadPlan, TooFewShards};
pub use recover::{RecoverError, RecoveredStripe, record_from_pieces};
pub use reed_solomon::{CoderError, StripeCoder};
pub use stripe::{
    EncodedPiece, RebuildError, ShardHashes, ShardRebuilder, Stripe, StripeEncoder, StripeError,
};

pub use crate::key::ObjectIds;

#[doc(hidden)]
pub use crate::compat::codec::*;
