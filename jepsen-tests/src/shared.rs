//! Histories of shared mounts: programs on several machines race for the same names, locks and files while machines are
//! killed, paused and cut off. A checker then decides whether the answers keep every [`SharedRule`].
//!
//! [`run_on_mounts`] does this with real mounts, and [`simulate_mounts`] in a simulation.

mod checker;
mod history;
mod mounts;
mod partition;
pub(crate) mod programs;
mod simulation;
mod syscalls;
mod workload;

pub use checker::{SharedRule, SharedViolation};
pub use mounts::{SharedMountFault, run_on_mounts};
pub use simulation::{
    SimulatedMountFault, simulate_finished_tree, simulate_full_volume, simulate_mounts,
    simulate_recalls, simulate_write_behind,
};

use history::MountRecorder;
use std::fmt;

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SharedRun {
    /// What the checker has found.
    pub violations: Vec<SharedViolation>,
    /// Every call with its times and its answer.
    pub calls: Vec<String>,
    /// The faults and recoveries, with their times.
    pub notes: Vec<String>,
    /// Number of calls with an unknown outcome.
    pub unknown_outcomes: usize,
}

impl SharedRun {
    /// Checks a history. `stall` says why the run could not be finished.
    fn check(recorder: &MountRecorder, stall: Option<String>) -> Self {
        let history = recorder.history();
        let mut violations = checker::check(&history);
        if let Some(stall) = stall {
            let what = format!("{stall}; these calls wait:{}", recorder.unanswered());
            violations.push(SharedViolation::new(SharedRule::Availability, &what, &[]));
        }
        Self {
            violations,
            calls: history.calls.iter().map(ToString::to_string).collect(),
            unknown_outcomes: history
                .calls
                .iter()
                .filter(|call| call.known().is_none())
                .count(),
            notes: history.notes,
        }
    }
}

impl fmt::Display for SharedRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A summary of a failed test keeps only the first and the last lines.
        for violation in &self.violations {
            writeln!(f, "{violation}")?;
        }
        writeln!(
            f,
            "{} calls, {} with an unknown outcome",
            self.calls.len(),
            self.unknown_outcomes
        )?;
        self.notes.iter().try_for_each(|note| writeln!(f, "{note}"))
    }
}
