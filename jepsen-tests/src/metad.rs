//! Records what clients of a metad cluster observe under faults, and checks whether it is consistent.
//!
//! ```text
//!   clients ──▶ Recorder ──▶ history (JSON lines) ──┐
//!   the healed cluster ──▶ FinalState ──────────────┼──▶ checkers ──▶ Summary, or Violation with its events
//!   stopped nodes ──▶ NodeHash ─────────────────────┘
//! ```
//!
//! - [`history`]: events, and files of events
//! - [`final_state`]: state of the cluster after all faults
//! - [`checkers`]: one module per property
//!
//! Runs with real processes and real faults:
//!
//! ```text
//!   plan (pure: seed -> steps) ──▶ run ──▶ testbed: namespaces, processes, disks
//!                                   └────▶ workload: what clients do ──▶ Recorder
//! ```

pub mod checkers;
pub mod final_state;
pub mod history;
pub mod plan;
pub mod report;
pub mod run;
pub mod sandbox;
pub mod testbed;
pub mod workload;

#[doc(hidden)]
pub use crate::compat::metad::*;
