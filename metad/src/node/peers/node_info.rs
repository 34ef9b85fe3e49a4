//! What every metad reports about itself to the leader, every few seconds, with its request for the commit index
//! ([`super::staleness`]). It is encoded as JSON, so that unknown fields are ignored and missing ones have defaults.

use crate::backup::BackupState;
use crate::environment::CommandSet;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::node_info::*;

/// Report of a node about itself. Times are in ms since the epoch; 0 means unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    /// Version of the program.
    pub program: String,
    /// Highest level of commands that the program can apply ([`FEATURE_LEVEL`](crate::state::command::FEATURE_LEVEL)).
    pub feature_level: u32,
    /// Start of the process.
    pub started_ms: u64,
    /// State of the node's backups of the metadata.
    pub backup: BackupState,
    /// Free bytes on the disk of the data directory.
    pub disk_free_bytes: u64,
    /// Size of that disk in bytes.
    pub disk_bytes: u64,
    /// The disks below the data directory, named like those of backends.
    pub disks: Vec<String>,
    /// End of the node's certificate.
    pub certificate_expires_ms: u64,
    /// Lifetime of that certificate.
    pub certificate_life_ms: u64,
    /// Wall clock of the node when it reported.
    pub clock_ms: u64,
    /// Host and addresses of the process.
    pub process: qsfs_proto::api::ProcessReport,
    /// The sums of its newest states that the nodes compare, the newest first.
    pub state_sums: Vec<qsfs_metad_storage::internal::StateSum>,
    /// How far the node's clock was ahead of the leader's clock when the report arrived.
    #[serde(skip)]
    pub clock_ahead_ms: i64,
}

impl NodeInfo {
    /// A report with the version and feature level of a program.
    pub fn of(program: CommandSet, started_ms: u64) -> Self {
        Self {
            program: qsfs_proto::process::version().to_owned(),
            feature_level: program.level,
            started_ms,
            ..Self::default()
        }
    }

    /// The JSON of the report, without the fields that have their default value.
    pub(super) fn to_json(&self) -> serde_json::Result<String> {
        let mut report = serde_json::to_value(self)?;
        remove_defaults(&mut report, &serde_json::to_value(Self::default())?);
        Ok(report.to_string())
    }

    /// The report without the figures that change all the time. When this part changes, the leader is told at once.
    pub(super) fn steady_part(self) -> Self {
        Self {
            clock_ms: 0,
            disk_free_bytes: 0,
            ..self
        }
    }

    /// Sets [`Self::clock_ahead_ms`] of a report that arrived at `now_ms` on the leader's wall clock.
    pub fn heard_at(mut self, now_ms: u64) -> Self {
        if self.clock_ms > 0 {
            self.clock_ahead_ms = self
                .clock_ms
                .cast_signed()
                .wrapping_sub(now_ms.cast_signed());
        }
        self
    }
}

fn remove_defaults(value: &mut serde_json::Value, default: &serde_json::Value) {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, field| {
            let differs = *field != default[name];
            remove_defaults(field, &default[name]);
            differs
        });
    }
}

/// The feature level that all members support. A member without a report (an older program, or not heard yet) counts as
/// level 1.
pub fn cluster_level(members: impl IntoIterator<Item = Option<u32>>) -> u32 {
    let levels = members.into_iter().map(|level| level.unwrap_or(1).max(1));
    levels.min().unwrap_or(1)
}

/// A command cannot be proposed, because some metadata nodes would not know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this needs feature level {command}, but the metad nodes together have only reached {cluster}: upgrade all of \
     them first, one at a time"
)]
pub(crate) struct LevelTooLow {
    command: u32,
    cluster: u32,
}

/// Checks that a command of the feature level `command` may be proposed in a cluster of the level `cluster`.
pub(crate) fn require_level(command: u32, cluster: u32) -> Result<(), LevelTooLow> {
    if command <= cluster {
        return Ok(());
    }
    Err(LevelTooLow { command, cluster })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn the_oldest_member_decides_and_a_silent_one_counts_as_oldest() {
        assert_eq!(cluster_level([Some(3), Some(2), Some(3)]), 2);
        assert_eq!(cluster_level([Some(3), None, Some(3)]), 1);
        assert_eq!(cluster_level([]), 1);
        assert_eq!(require_level(2, 2), Ok(()));
        assert!(
            require_level(3, 2)
                .unwrap_err()
                .to_string()
                .contains("upgrade all of them first")
        );
    }

    #[test]
    fn a_report_is_the_same_without_its_default_fields() {
        let mut info = NodeInfo::of(CommandSet::default(), 5);
        (info.backup.shrunk, info.process.pid) = (Some((9, 0)), 77);
        let json = info.to_json().unwrap();
        assert!(!json.contains("warnings"), "{json}");
        assert_eq!(serde_json::from_str::<NodeInfo>(&json).unwrap(), info);
    }

    #[test]
    fn older_and_newer_programs_are_understood() {
        let newer =
            r#"{"program":"9.0.0","feature_level":7,"mood":"good","backup":{"newest_ms":5}}"#;
        let info: NodeInfo = serde_json::from_str(newer).unwrap();
        assert_eq!((info.feature_level, info.backup.newest_ms), (7, 5));
        assert_eq!(
            serde_json::from_str::<NodeInfo>("{}").unwrap(),
            NodeInfo::default()
        );
    }
}
