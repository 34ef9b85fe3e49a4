//! The driver for the Container Storage Interface, and what the pods of the Helm chart ask of Kubernetes.
//!
//! Calls keep nothing in memory, so every call can be repeated after a crash. The controller's state is in metad and in
//! Kubernetes secrets, and the state of a node is in its mount table and its state directory.

mod calls;
mod compat;
mod controller;
mod create;
mod driver;
mod events;
#[doc(hidden)]
pub mod internal;
mod kit_files;
mod kits;
pub mod kubernetes;
mod mount_metrics;
mod mounts;
mod node;
mod problems;
mod requests;
mod services;
mod snapshots;
mod succession;
mod upkeep;
pub mod v1;
mod volume_dir;

#[doc(hidden)]
pub use compat::*;
pub use driver::{DriverOptions, serve};
pub use requests::{ClassParameters, ParseParameters};
