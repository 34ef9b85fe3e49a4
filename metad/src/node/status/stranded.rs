//! The finding about stranded changes: changes that a former writer has and that the volume may lack.

use crate::state::stranded::StrandedReport;
use qsfs_proto::api::Volume;
use qsfs_proto::status::{Finding, FindingKind, SharedMountStatus, StatusVerdict};
use qsfs_proto::units;
use qsfs_zstor::id::Epoch;

/// `mounts` are the running shared mounts of the volume.
pub(super) fn find(
    volume: &Volume,
    mounts: &[SharedMountStatus],
    report: &StrandedReport,
    now_ms: u64,
) -> Option<Finding> {
    let name = &volume.name;
    let data = &report.data;
    // A writer that has started again pushes its earlier changes, or reports that it has kept them aside.
    let writer = volume.lease.as_ref().map(|lease| lease.client);
    // The queue of write-behind belongs to no epoch, and its report names the process that sends it.
    let is_queue = data.epoch == Epoch::default() && !data.kept_aside;
    let is_sent = match is_queue {
        true => mounts.iter().any(|mount| mount.holder == data.host),
        false => writer == Some(report.client) && !data.kept_aside,
    };
    if is_sent {
        return None;
    }
    let age = units::seconds(now_ms.saturating_sub(report.reported_ms) / 1_000);
    let way_out = match data.kept_aside || data.epoch != volume.epoch {
        _ if is_queue => "mount the volume there again with --shared to send them",
        true => "`qsfs cache export` there gets them back",
        false => "mount the volume there again to push them",
    };
    let text = format!(
        "{name} may lack changes that are only on {}, in {} (client {}, reported {age} ago): {way_out}",
        data.host.escape_debug(),
        data.state_dir.escape_debug(),
        report.client
    );
    let found = Finding::new(
        FindingKind::DataStranded,
        name,
        StatusVerdict::Warning,
        text,
    );
    report.is_stranded(volume).then_some(found)
}
