//! A volume that several machines mount for writing, without FUSE and without a network of its own.
//!
//! ```text
//! program -> SharedMount --change--> Leader -> FileSystem -> journal -> tail
//!                ^                     |
//!                '-- records, settled -'
//! ```
//!
//! The mount that holds the lease of the volume is the *leader*. It carries out the changes of all mounts, its own
//! among them, and keeps the locks. Every mount has a replica of the namespace, from which it answers reads.
//!
//! An operation is *settled* when it is in the tail, and every mount with a *read lease* has received its record. A
//! change is answered only then. A mount answers reads only while it has a read lease, and a lookup waits while its
//! name has an operation that is not settled. So lookups need no round trip, and are linearizable all the same.
//!
//! [`SharedMount`] is the entry point. It reaches the cluster through a [`SharedHost`].
//! `docs/internals/shared-mounts.md` explains the protocol.

mod change;
mod connection;
mod error;
mod host;
#[doc(hidden)]
pub mod internal;
mod late_work;
mod leader;
mod locks;
mod mount;
mod protocol;
mod recent_records;
mod seeded_bugs;
mod space;
mod volume_calls;

pub use change::{Change, NewFile};
pub use error::SharedError;
pub use host::{ByteStream, DatafileState, Lane, Leadership, SharedHost, StagedData};
pub use locks::{FileLock, LockFamily};
pub use mount::{
    FileHandle, MountIdentity, SharedMount, SharedOptions, WRITE_BYTES_MAX, WriteMode,
};
#[cfg(feature = "seeded-bugs")]
pub use seeded_bugs::SeededBug;

/// The greatest number of shared mounts of one volume.
pub const MOUNTS_MAX: usize = 32;

/// Runs work that may wait for the local disk, without holding up the other tasks of a multi-threaded runtime.
fn blocking<T>(work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => tokio::task::block_in_place(work),
    }
}
