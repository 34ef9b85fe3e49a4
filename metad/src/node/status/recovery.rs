//! Findings about drills, the backups on the backends, and recoveries from mirrors.

use super::findings::StatusInputs;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use crate::stored_backup::writer::StoredBackupState;
use qsfs_proto::api::DrillResult;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_proto::units;
use std::time::Duration;

/// Time for which backups may fail before the failure is reported.
const FAILING_MAX: Duration = Duration::from_secs(600);
/// A drill is overdue when it is late by more than its interval or this time, whichever is shorter.
const LATE_MAX_MS: u64 = 24 * 3_600_000;

pub(super) fn find_unfinished<K: Kv>(state: &State<K>) -> Result<Vec<Finding>, KvError> {
    let mut found = Vec::new();
    for volume in state.volumes()? {
        if state.is_recovering(volume.id)? {
            let name = volume.name.as_str();
            let text = format!(
                "volume {name} has got {} from its mirror, and shows no files until it has all. If `qsfs recover \
                 mirror` does not run, repeat that command",
                units::bytes(state.volume_totals(volume.id)?.bytes)
            );
            found.push(Finding::new(
                FindingKind::RecoveryUnfinished,
                name,
                StatusVerdict::Warning,
                text,
            ));
        }
    }
    Ok(found)
}

pub(super) fn find(
    inputs: &StatusInputs<'_>,
    backups: &StoredBackupState,
    found: &mut Vec<Finding>,
) {
    let mut warn = |kind, subject: &str, text| {
        found.push(Finding::new(kind, subject, StatusVerdict::Warning, text))
    };
    if let Some((since, why)) = &backups.failing
        && since.elapsed() > FAILING_MAX
    {
        warn(
            FindingKind::BackupNotStored,
            "metad",
            format!("no backup of the metadata can be stored on the data disks: {why}"),
        );
    }
    for volume in inputs.volumes {
        let (name, Some(drills)) = (&volume.status.name, &volume.status.drills) else {
            continue;
        };
        if let Some(problem) = drills.last.as_ref().and_then(DrillResult::problem) {
            warn(
                FindingKind::DrillFailed,
                name,
                format!("the last recovery drill of {name} failed: {problem}"),
            );
        }
        let late_ms = drills
            .due_ms()
            .map_or(0, |due_ms| inputs.now_ms.saturating_sub(due_ms));
        if late_ms > drills.every_ms.min(LATE_MAX_MS) {
            warn(
                FindingKind::DrillOverdue,
                name,
                format!(
                    "the recovery drill of {name} is {} late; mount the volume, or run `qsfs drill {name}`",
                    units::seconds(late_ms / 1_000)
                ),
            );
        }
    }
}
