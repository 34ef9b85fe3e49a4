//! A volume on a client: session, local store, push, fetch, compaction and tail. It has no FUSE.
//!
//! [`Volume::open`] is the entry point, and `examples/files.rs` shows how to use it.
//! `docs/internals/architecture.md` shows how a write and a read pass through the modules.

mod access_grants;
pub mod access_keys;
pub mod backends;
pub mod backlog;
pub mod cache;
pub mod certificate;
pub mod cluster;
pub mod compaction;
mod compat;
pub mod control;
mod data_ranges;
pub mod error;
pub mod fetch;
mod gather;
#[doc(hidden)]
pub mod internal;
pub mod kit;
pub mod lease;
mod link_probe;
mod pins;
pub mod push;
pub mod recover;
pub mod session;
pub mod space_check;
pub mod state;
pub mod store;
pub mod stranded;
pub mod tail;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
pub mod unpushed_epochs;
mod volume;
pub mod volume_store;

pub use volume::{
    CloseOptions, DetachError, Frontend, InheritedVolume, SHUTDOWN_TIMEOUT, SharedVolume, Volume,
    VolumeOptions, WriteRetry,
};

/// Makes `cargo test --doc` compile the program in the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/guide/library.md")]
struct LibraryGuide;
