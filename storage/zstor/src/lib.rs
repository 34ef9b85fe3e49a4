//! Domain types and the storage codec of QSFS. Everything here is pure: no clock, no I/O, no tasks.
//!
//! ```text
//! datafile -> chunks (compress -> encrypt) -> object -> k data shards + m parity shards -> pieces
//! ```
//!
//! - [`id`]: newtypes for every id, index and epoch
//! - [`policy`]: which losses a volume must survive, and its numbers of data and parity shards
//! - [`record`]: the encoding record that metad keeps of each datafile
//! - [`key`]: the volume key, which never leaves the client
//! - [`codec`]: encodes, decodes and reconstructs chunks, objects and stripes
//! - [`piece`]: the value stored under one 0-db key; it can be verified without the volume key
//! - [`placement`]: which backend gets which shard, and which losses a stripe survives

pub mod codec;
mod compat;
pub mod id;
#[doc(hidden)]
pub mod internal;
pub mod key;
pub mod piece;
pub mod placement;
pub mod policy;
#[doc(hidden)]
pub mod random;
pub mod record;
