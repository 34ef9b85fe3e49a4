//! How an admin holds back repairs and scrubs.

use super::Backend;
use qsfs_zstor::id::{LocationName, NodeName};
use serde::{Deserialize, Serialize};

/// The [operation](super::OperationTotal) under which an agent reports the bytes that it has read for rebuilds and
/// re-encoding.
pub const REPAIR_FETCH: &str = "repair-fetch";
/// The [operation](super::OperationTotal) under which an agent reports the bytes of the pieces that it has rebuilt.
pub const REPAIR_STORE: &str = "repair-store";

/// The pauses and limits in force. metad stores them in one row, whose encoding is positional.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairControls {
    /// Since when rebuilds, moves and re-encoding are paused, in ms since the epoch; null if they are not.
    pub heal_paused_ms: Option<u64>,
    /// Since when scrubs are paused, in ms since the epoch; null if they are not.
    pub scrub_paused_ms: Option<u64>,
    /// The locations that have a limit, by name.
    pub limits: Vec<RepairLimit>,
}

/// The rate at which a location receives repair traffic from other locations, and at which it sends such traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairLimit {
    /// The location to which the limit applies.
    pub location: LocationName,
    /// A rate, or rates by time of day, such as `08:00=1MB,23:00=off`.
    pub limit: String,
}

/// A change of the [`RepairControls`]. Variants are logged by position: append new ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairChange {
    /// Pauses (true) or resumes rebuilds, moves and re-encoding.
    PauseHeal(bool),
    /// Pauses (true) or resumes scrubs.
    PauseScrub(bool),
    /// Sets the limit of a location.
    SetLimit(RepairLimit),
    /// Removes the limit of a location.
    RemoveLimit(LocationName),
    /// Changes nothing, but records that all metadata nodes know these changes. Later changes are then accepted even
    /// while a node is down.
    Enable,
    /// Announces an [`Absence`], or replaces the one of the same place.
    SetAbsence {
        /// The location that is away, or that has the node.
        location: LocationName,
        /// The node that is away. `None` means the whole location.
        node: Option<NodeName>,
        /// How long the absence lasts from now on. 0 ends it.
        for_ms: u64,
    },
}

/// A time for which a location or a node may be down without a rebuild of its shards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    /// The location that is away, or that has the node.
    pub location: LocationName,
    /// The node that is away; null for the whole location.
    pub node: Option<NodeName>,
    /// When the absence was announced, in ms since the epoch.
    pub since_ms: u64,
    /// When it ends, in ms since the epoch.
    pub until_ms: u64,
}

impl Absence {
    /// Whether the backend is at the place that is away.
    pub fn covers(&self, backend: &Backend) -> bool {
        self.location == backend.location && self.node.iter().all(|node| *node == backend.node)
    }

    /// Names a place as commands do: `LOCATION` or `LOCATION/NODE`.
    pub fn place(location: &LocationName, node: Option<&NodeName>) -> String {
        node.map_or_else(|| location.to_string(), |node| format!("{location}/{node}"))
    }
}
