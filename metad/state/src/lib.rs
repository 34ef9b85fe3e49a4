//! The replicated state of metad and the planner that reads it. Everything here is pure: no clock, no I/O, no tasks.
//!
//! - [`state`]: what the cluster agrees on, and `apply`, the only function that changes it
//! - [`plan`]: which backends are down or lost, which backend gets which rebuilt shard, what is deleted
//! - [`placement`]: which backends a stripe may use, and which losses it survives
//! - [`testing`]: sample state for tests of this crate and of the crates that use it

mod compat;
mod fake_metad;
#[doc(hidden)]
pub mod internal;
pub mod placement;
pub mod plan;
pub mod state;
pub mod testing;

#[doc(hidden)]
pub use crate::compat::root::*;
