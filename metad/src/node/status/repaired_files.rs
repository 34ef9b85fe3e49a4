//! Names the machines whose own disk has damaged a file of a metadata node, an agent or a mount.

use qsfs_proto::api::ProcessReport;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use std::collections::BTreeMap;

/// An older report is that of a process that has ended.
const REPORT_AGE_MAX_MS: u64 = 30_000;
/// Reports add no findings beyond this number.
const MACHINES_MAX: usize = 16;

/// Leaves out the reports of agents and mounts that have ended.
pub(super) fn current<'a>(
    reports: impl Iterator<Item = &'a ProcessReport>,
    wall_ms: u64,
) -> impl Iterator<Item = &'a ProcessReport> {
    reports.filter(move |report| report.received_ms + REPORT_AGE_MAX_MS > wall_ms)
}

/// Reports each machine once, however many of its processes have repaired a file.
pub(super) fn find<'a>(reports: impl Iterator<Item = &'a ProcessReport>) -> Vec<Finding> {
    let files: BTreeMap<_, _> = reports
        .filter_map(|report| Some((&report.host, report.repaired_file.as_ref()?)))
        .collect();
    let finding = |(host, file): (&String, &String)| {
        let text = format!(
            "a disk of {host} has damaged {}; that was repaired, but the disk may be failing",
            file.escape_debug()
        );
        Finding::new(
            FindingKind::SystemDiskDamaged,
            host.as_str(),
            StatusVerdict::Warning,
            text,
        )
    };
    files.into_iter().take(MACHINES_MAX).map(finding).collect()
}
