//! Durable file storage on the local disk, shared by the 0-db, the metadata service and mounts.
//!
//! - [`media`]: the filesystem as a trait, with a real implementation ([`media::DiskMedia`]) and a
//!   simulation with faults ([`media::SimMedia`]).
//! - [`datafile`]: append-only files of checksummed frames.
//! - [`atomic_file`]: files that are replaced as a whole.

pub mod atomic_file;
mod compat;
pub mod datafile;
mod device;
#[doc(hidden)]
pub mod internal;
pub mod media;
#[doc(hidden)]
pub mod memory_errors;
mod ownership;
#[doc(hidden)]
pub mod page_parity;
#[doc(hidden)]
pub mod repair_notes;
#[doc(hidden)]
pub mod spare;
