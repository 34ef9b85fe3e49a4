//! What the status says about paused repairs and scrubs.

use qsfs_proto::api::RepairControls;
use qsfs_proto::status::{Finding, FindingKind, ResilverStatus, StatusVerdict};
use qsfs_proto::units;

/// Adds the pauses and limits of repairs to the status of re-silvering.
pub(super) fn with_controls(
    mut resilver: ResilverStatus,
    controls: &RepairControls,
) -> ResilverStatus {
    if controls.heal_paused_ms.is_some() && resilver.pending_shards > 0 {
        resilver.waiting_for = Some("`qsfs heal resume`".to_owned());
        resilver.bytes_per_s = 0;
        resilver.eta_s = None;
    }
    resilver.controls = Some(controls.clone()).filter(|set| *set != RepairControls::default());
    resilver
}

pub(super) fn find(controls: &RepairControls, now_ms: u64, found: &mut Vec<Finding>) {
    let age = |since_ms: u64| units::seconds(now_ms.saturating_sub(since_ms) / 1_000);
    if let Some(since_ms) = controls.heal_paused_ms {
        let text = format!(
            "repairs have been paused for {}: no lost shard is repaired until `qsfs heal resume`",
            age(since_ms)
        );
        found.push(Finding::new(
            FindingKind::HealPaused,
            "resilver",
            StatusVerdict::Warning,
            text,
        ));
    }
    if let Some(since_ms) = controls.scrub_paused_ms {
        let text = format!(
            "scrubs have been paused for {}: only reads find damage until `qsfs scrub resume`",
            age(since_ms)
        );
        found.push(Finding::new(
            FindingKind::ScrubPaused,
            "scrub",
            StatusVerdict::Warning,
            text,
        ));
    }
}
