//! The finding about stranded changes: changes that a former writer has and that the volume may lack.

use crate::state::stranded::StrandedReport;
use qsfs_proto::api::Volume;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_proto::units;

pub(super) fn find(volume: &Volume, report: &StrandedReport, now_ms: u64) -> Option<Finding> {
    let name = &volume.name;
    let data = &report.data;
    // A writer that has started again pushes its earlier changes, or reports that it has kept them aside.
    let writer = volume.lease.as_ref().map(|lease| lease.client);
    if writer == Some(report.client) && !data.kept_aside {
        return None;
    }
    let age = units::seconds(now_ms.saturating_sub(report.reported_ms) / 1_000);
    let way_out = match data.kept_aside || data.epoch != volume.epoch {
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
