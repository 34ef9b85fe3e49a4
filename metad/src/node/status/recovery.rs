//! Findings about drills and about the backups on the backends.

use super::findings::{StatusInputs, finding};
use crate::stored_backup::writer::StoredBackupState;
use qsfs_proto::status::{Finding, StatusVerdict};
use qsfs_proto::units;
use std::time::Duration;

/// Time for which backups may fail before it is reported.
const FAILING_MAX: Duration = Duration::from_secs(600);
/// A drill is overdue when it is late by its interval, or by this time.
const LATE_MAX_MS: u64 = 24 * 3_600_000;

pub(super) fn find(
    inputs: &StatusInputs<'_>,
    backups: &StoredBackupState,
    found: &mut Vec<Finding>,
) {
    let mut warn = |name, subject: &str, text| {
        found.push(finding(name, subject, StatusVerdict::Warning, text))
    };
    if let Some((since, why)) = &backups.failing
        && since.elapsed() > FAILING_MAX
    {
        warn(
            "BACKUP_NOT_STORED",
            "metad",
            format!("no backup of the metadata can be stored on the backends: {why}"),
        );
    }
    for volume in inputs.volumes {
        let (name, Some(drills)) = (&volume.status.name, &volume.status.drills) else {
            continue;
        };
        if let Some(last) = drills.last.as_ref().filter(|last| !last.problem.is_empty()) {
            warn(
                "DRILL_FAILED",
                name,
                format!("the last recovery drill of {name} failed: {}", last.problem),
            );
        }
        let late_ms = drills
            .due_ms()
            .map_or(0, |due_ms| inputs.now_ms.saturating_sub(due_ms));
        if late_ms > drills.every_ms.min(LATE_MAX_MS) {
            warn(
                "DRILL_OVERDUE",
                name,
                format!(
                    "the recovery drill of {name} is {} late; mount the volume, or run `qsfs drill {name}`",
                    units::seconds(late_ms / 1_000)
                ),
            );
        }
    }
}
