//! The findings about the other side of a takeover: that it still works, and what it had changed.

use crate::node::planning::leader_memory::LeaderTerm;
use qsfs_metad_state::internal::LostChanges;
use qsfs_proto::identity::{PeerIdentity, VolumeScope};
use qsfs_proto::internal::two_clusters;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_proto::units::counted;

/// An older report is that of a process that has ended.
const REPORT_AGE_MAX_MS: u64 = 10_000;
/// Reports add no findings beyond this number.
const OTHER_CLUSTERS_MAX: usize = 8;

/// Reports each node of a second cluster once, whether the leader, an agent or a mount has seen it.
pub(super) fn find_clusters(term: &LeaderTerm, wall_ms: u64) -> Vec<Finding> {
    let mut found = term.other_clusters.clone();
    for report in term.processes.values() {
        if let Some(address) = &report.other_cluster
            && report.received_ms + REPORT_AGE_MAX_MS > wall_ms
            && crate::node::membership::join::check_address(address).is_ok()
            && found.len() < OTHER_CLUSTERS_MAX
            && found.iter().all(|known| known.subject != *address)
        {
            found.push(two_clusters(
                address,
                &format!("the {} {}", report.role, report.name),
            ));
        }
    }
    found
}

/// The changes may name any volume, so the client of one volume learns only their number.
pub(super) fn find_changes(mut lost: LostChanges, caller: &PeerIdentity) -> Vec<Finding> {
    if matches!(caller.volume_scope(), Some(VolumeScope::One(_))) {
        lost.omitted += std::mem::take(&mut lost.listed).len() as u64;
    }
    // Notifications tell findings apart by their subject.
    let numbered = lost
        .listed
        .into_iter()
        .zip(1_u32..)
        .map(|(change, number)| {
            let severity = match change.is_protection {
                true => StatusVerdict::Critical,
                false => StatusVerdict::Warning,
            };
            Finding::new(FindingKind::ChangeLost, number, severity, change.text)
        });
    let rest = (lost.omitted > 0).then(|| {
        let text = format!(
            "a takeover has lost {} that this status does not show",
            counted(lost.omitted, "change")
        );
        Finding::new(
            FindingKind::ChangeLost,
            "cluster",
            StatusVerdict::Warning,
            text,
        )
    });
    numbered.chain(rest).collect()
}
