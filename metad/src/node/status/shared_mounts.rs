//! The shared mounts of volumes, and the findings about them.

use super::tails::SILENCE_MAX_MS;
use qsfs_proto::api::{ProcessReport, Volume, is_shared_holder};
use qsfs_proto::status::{Finding, FindingKind, SharedMountStatus, StatusVerdict, VolumeStatus};

/// Time without a report after which a leading mount counts as gone. While it is idle, it reports less often than the
/// other mounts.
const LEADER_SILENCE_MAX_MS: u64 = 10_000;

/// The reports of the shared mounts of all volumes.
#[derive(Default)]
pub(super) struct SharedMounts {
    reports: Vec<ProcessReport>,
    now_ms: u64,
}

impl SharedMounts {
    pub(super) fn new<'a>(processes: impl Iterator<Item = &'a ProcessReport>, now_ms: u64) -> Self {
        let shared = processes.filter(|process| process.shared.is_some());
        Self {
            reports: shared.cloned().collect(),
            now_ms,
        }
    }

    /// Returns the shared mounts of a volume that still report, beginning with the leading mount. The lease decides
    /// which mount leads, because the reports of a former leader and its successor can contradict each other.
    pub(super) fn of(&self, volume: &Volume) -> Vec<SharedMountStatus> {
        let of_volume = |process: &&ProcessReport| process.volume == volume.name.as_str();
        let mounts = self.reports.iter().filter(of_volume).filter_map(|process| {
            let mut report = process.shared.clone()?;
            report.leads = holds_lease(process, volume);
            let silence_max_ms = if report.leads {
                report.round_trip_ms = 0;
                LEADER_SILENCE_MAX_MS
            } else {
                report.lock_waits.clear();
                SILENCE_MAX_MS
            };
            (process.received_ms + silence_max_ms > self.now_ms)
                .then(|| SharedMountStatus::new(holder(process), report))
        });
        let mut mounts: Vec<_> = mounts.collect();
        mounts.sort_by_cached_key(|mount| (!mount.report.leads, mount.holder.clone()));
        mounts
    }
}

/// Returns `host:pid` of a mount.
fn holder(process: &ProcessReport) -> String {
    match &process.follower {
        Some(follower) => follower.holder.clone(),
        None => format!("{}:{}", process.host, process.pid),
    }
}

/// Whether the process holds the lease of the volume as a shared mount.
pub(in crate::node) fn holds_lease(process: &ProcessReport, volume: &Volume) -> bool {
    let lease = volume.lease.as_ref();
    lease.is_some_and(|lease| is_shared_holder(lease.client) && lease.holder == holder(process))
}

/// Reports the shared mounts that do not work, and those that work but could not become the leading mount. A shared
/// mount never counts as behind: it blocks its programs instead of showing an old state.
pub(super) fn find(volume: &VolumeStatus, found: &mut Vec<Finding>) {
    let name = &volume.name;
    for mount in &volume.shared_mounts {
        let holder = &mount.holder;
        let mut followers = volume.followers.iter();
        let standby = followers.find(|follower| follower.holder == *holder);
        let (kind, text) = if let Some(problem) = mount.report.problem() {
            let text = format!(
                "programs on the shared mount {holder} of volume {name} wait or fail: {problem}"
            );
            (FindingKind::SharedMountBlocked, text)
        } else if let Some(problem) = standby.and_then(|standby| standby.problem()) {
            let text = format!("shared mount {holder} cannot take over volume {name}: {problem}");
            (FindingKind::StandbyNotReady, text)
        } else {
            continue;
        };
        found.push(Finding::new(kind, name, StatusVerdict::Warning, text));
    }
}
