//! What prepares for the loss of all metadata nodes or of a client: the label of the cluster, and drills.

use serde::{Deserialize, Serialize};

/// The file with the label of the cluster, in the directory of each hosted backend.
pub const LABEL_FILE: &str = "qsfs-label";

/// The outcome of a recovery drill.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DrillResult {
    /// When it ended, in ms since the epoch. metad sets it by its own clock.
    pub ended_ms: u64,
    /// Time from its start to the first byte of a file.
    pub first_byte_ms: u64,
    /// Time that it took.
    pub total_ms: u64,
    /// Number of files and directories that it saw.
    pub entries: u64,
    /// Whether they were compared with a mount of the live volume.
    pub compared: bool,
    /// Why it failed; empty if it passed.
    pub problem: String,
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
    /// When the next drill is due.
    pub fn due_ms(&self) -> Option<u64> {
        let next = |last: &DrillResult| last.ended_ms.saturating_add(self.every_ms);
        (self.every_ms > 0).then(|| self.last.as_ref().map_or(0, next).max(self.scheduled_ms))
    }
}
