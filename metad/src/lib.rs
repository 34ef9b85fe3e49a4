//! metad: the Raft-replicated metadata service. It stores the encoding records, decides which shards are rebuilt, and
//! holds no user data.
//!
//! ```text
//! clients, agents --gRPC--> node --proposals--> raft --> log (disk)
//!                             ^                   |
//!                             |                   v
//!                           plan <------------- state --> state machine (disk)
//! ```
//!
//! - [`state`]: the replicated state and `apply`, pure
//! - [`plan`]: verdicts on backends, rebuilds and deletions, pure
//! - [`log`], [`state_machine`]: what Raft stores on disk
//! - [`environment`]: disk, clock and threads of a node, which a simulation replaces
//! - [`node`]: the running service; [`bootstrap`], [`join`] and [`serve`] are the entry points
//! - [`mod@backup`], [`restore`], [`recover`], [`mod@inspect`]: disaster recovery

pub mod backup;
pub mod inspect;
#[doc(hidden)]
pub mod internal;
pub mod label;
pub mod node;
pub mod options;
pub mod stored_backup;

mod compat;
mod create;
mod disaster_recovery;

pub use qsfs_metad_state::{placement, plan, state};
pub use qsfs_metad_storage::{durable, environment, log, raft, state_machine};

pub use create::{bootstrap, join, serve, serve_on};
pub use disaster_recovery::history::{add_history, read_history};
pub use disaster_recovery::{look_at_backup, recover, restore};
pub use node::NodeError;
pub use options::{
    BootstrapOptions, Bootstrapped, JoinOptions, Joined, RecoverOptions, Recovery, RestoreOptions,
    Restored, ServeOptions,
};
#[doc(inline)]
pub use qsfs_metad_storage::internal::certificate::{
    authority, configured_life, renew_certificate, renew_certificate_for,
};

#[doc(hidden)]
pub use crate::compat::root::*;
