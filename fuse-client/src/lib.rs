//! The client of a volume: FUSE adapter, filesystem, namespace, local store, push, fetch and recovery.
//!
//! [`run::run`] mounts a volume and serves it until it is unmounted. `docs/architecture.md` shows how a write and a
//! read pass through the modules.

pub mod backends;
pub mod backlog;
pub mod cache;
mod certificate;
pub mod cluster;
pub mod compaction;
pub mod control;
pub mod errno;
pub mod error;
pub mod fetch;
pub mod filesystem;
mod former_names;
pub mod fsck;
pub mod fuse;
pub mod kit;
pub mod lease;
pub mod namespace;
pub mod push;
pub mod recover;
pub mod run;
pub mod salvage;
pub mod session;
pub mod space_check;
pub mod state;
pub mod store;
pub mod store_api;
pub mod stranded;
pub mod tail;
#[cfg(test)]
pub(crate) mod testing;
pub mod tree_copy;
pub mod unpushed;
pub mod volume_store;

/// Former name of [`store_api`].
pub use store_api as ports;

/// Former names of the items of [`space_check`].
pub mod admission {
    pub use crate::space_check::{
        SpaceCheck as Admission, VolumeSpace as Room, volume_space as room,
    };
}
