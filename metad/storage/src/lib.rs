//! What a metad stores on disk for Raft: the log, the state machine and its snapshots.
//!
//! - [`log`]: the Raft log in segments, with the vote and other small files
//! - [`state_machine`]: the replicated state in a database, and its snapshots
//! - [`environment`]: disk, database, clock and threads as traits, so that a simulation can replace them
//! - [`durable`]: small files that are replaced atomically
//! - [`raft`]: openraft's types and settings for metad

mod compat;
pub mod durable;
pub mod environment;
#[doc(hidden)]
pub mod internal;
pub mod log;
pub mod raft;
pub mod state_machine;

#[doc(hidden)]
pub use crate::compat::root::*;
