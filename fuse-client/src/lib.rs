//! The FUSE front end of a volume: the adapter for the kernel's requests, and the start and shutdown of a mount.
//!
//! [`run::run`] mounts a volume and serves it until it is unmounted. The filesystem is in the crate `qsfs-fs`, and
//! everything that stores it is in the crate `qsfs-volume`.

mod compat;
pub mod fuse;
#[doc(hidden)]
pub mod internal;
mod linux_version;
pub mod replace;
mod roles;
pub mod run;

#[doc(hidden)]
pub use compat::root::*;
