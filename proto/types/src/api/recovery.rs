//! The label of the cluster and recovery drills, which prepare for the loss of all metadata nodes or of a client.

use crate::non_empty;
use serde::{Deserialize, Serialize};

/// The file with the label of the cluster, in the directory of each hosted backend.
pub const LABEL_FILE: &str = "qsfs-label";

/// The outcome of a recovery drill.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DrillResult {
    /// When the drill ended, in ms since the epoch. metad sets it by its own clock.
    pub ended_ms: u64,
    /// Time from the start of the drill to the first byte of a file.
    pub first_byte_ms: u64,
    /// Duration of the whole drill.
    pub total_ms: u64,
    /// Number of files and directories that the drill saw.
    pub entries: u64,
    /// Whether the entries were compared with a mount of the live volume.
    pub compared: bool,
    /// Why the drill failed; empty if it passed.
    pub problem: String,
}

impl DrillResult {
    /// Returns why the drill failed, or `None` if it passed.
    pub fn problem(&self) -> Option<&str> {
        non_empty(&self.problem)
    }
}

/// The drills of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Drills {
    /// Time between two drills; 0 if there is no schedule.
    pub every_ms: u64,
    /// When the schedule was set.
    pub scheduled_ms: u64,
    /// The newest drill.
    pub last: Option<DrillResult>,
}

impl Drills {
    /// Returns when the next drill is due, or `None` if there is no schedule.
    pub fn due_ms(&self) -> Option<u64> {
        let next = |last: &DrillResult| last.ended_ms.saturating_add(self.every_ms);
        (self.every_ms > 0).then(|| self.last.as_ref().map_or(0, next).max(self.scheduled_ms))
    }
}
