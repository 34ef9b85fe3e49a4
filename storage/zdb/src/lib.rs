//! An implementation of 0-db, an append-only key-value store: engine, server and client.
//!
//! ```text
//! client ── TCP / TLS / unix ──> server ──> engine ──> datafile ──> media ──> disk
//! (works with any 0-db)                     group commit,  append-only,  the only layer
//!                                           index,         checksummed   that accesses
//!                                           compaction     frames        files
//! ```
//!
//! - [`engine`]: namespaces with durable SET, verified GET, quotas and background compaction. Start
//!   with [`engine::Engine`].
//! - [`server`]: the 0-db protocol over TCP, TLS and unix sockets. Start with [`server::serve`].
//! - [`client`]: [`client::ZdbClient`], a client of this server and of the original 0-db.
//! - [`relay`]: connects two shared mounts through the server of an agent.
//! - [`data_dir`]: the directory of a standalone server, and the state of an import into it.
//! - [`import`]: copies the namespaces of another 0-db.
//!
//! The layers `datafile` and `media` are in the crate `qsfs_disk`.
//!
//! The protocol follows the original 0-db 2.0.8, whose behaviour was determined by testing. "The
//! original" in comments refers to that program.

pub mod client;
mod compat;
mod crc32c;
pub mod data_dir;
pub mod engine;
mod hex;
pub mod import;
#[doc(hidden)]
pub mod internal;
mod keepalive;
pub mod relay;
pub mod server;

#[doc(hidden)]
pub use compat::*;

/// Size of the buffer below TLS. Without it, rustls reads at most one record of 16 KiB with each system call.
const TLS_READ_BYTES: usize = 64 << 10;

/// Returns the bytes of a value that lie in `part`. The result is shorter than `part` if the value ends before.
pub fn part_of(value: &bytes::Bytes, part: &std::ops::Range<usize>) -> bytes::Bytes {
    let end = part.end.min(value.len());
    value.slice(part.start.min(end)..end)
}

/// The answer of an agent to a piece that does not have its hash.
const DAMAGED_IN_MEMORY: &str = "The piece was damaged in memory, and does not count as stored";
