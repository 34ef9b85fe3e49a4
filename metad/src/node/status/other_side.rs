//! The findings about the other side of a takeover: that it still works, and what it had changed.

use crate::node::planning::leader_memory::LeaderTerm;
use qsfs_metad_state::internal::LostChanges;
use qsfs_proto::identity::{PeerIdentity, VolumeScope};
use qsfs_proto::internal::two_clusters;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_proto::units::counted;

/// An older report is that of a process that has ended.
const REPORT_AGE_MAX_MS: u64 = 10_000;
/// An agent without a session calls more often than this.
const AGENT_CALL_AGE_MAX_MS: u64 = 60_000;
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

/// Reports an agent that is newer than the metadata. That is the only witness if a whole machine was restored from an
/// image from before the agent has joined. It has no session, so nothing on its disks is deleted.
pub(super) fn find_later_agent(term: &LeaderTerm, now_ms: u64) -> Option<Finding> {
    let (agent, called_ms) = term.later_agent.as_ref()?;
    let text = format!(
        "the agent {agent} has joined later than the metadata knows, as after the restore of a whole machine, and its \
         disks may have newer files. To bring them back, switch the restored machine off, run `qsfs takeover --state \
         newest --apply` as root at the home of that agent, and reinstall the restored machine. To keep the older \
         state, stop that agent"
    );
    (called_ms + AGENT_CALL_AGE_MAX_MS > now_ms).then(|| {
        let kind = FindingKind::MetadWentBack;
        Finding::new(kind, agent, StatusVerdict::Critical, text)
    })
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
