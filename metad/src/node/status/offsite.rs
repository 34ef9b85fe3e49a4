//! Data that may be only at home for a while: it is no finding until that time is over.

use crate::node::planning::leader_memory::LeaderTerm;
use crate::plan::index::VolumeHealth;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_metad_state::internal::offsite_status;
use qsfs_proto::internal::OffsiteStatus;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_zstor::id::VolumeId;
use std::collections::BTreeMap;

/// Returns what waits of the volumes with a policy that names locations, if they have the setting or data from it.
pub(super) fn of_all<K: Kv>(
    state: &State<K>,
    term: &mut LeaderTerm,
    now_ms: u64,
) -> Result<BTreeMap<VolumeId, OffsiteStatus>, KvError> {
    let (rate, _) = term.rate(now_ms);
    let volumes = term
        .index
        .volumes()
        .filter(|volume| volume.policy.survive_locations > 0);
    let mut all = BTreeMap::new();
    for id in Vec::from_iter(volumes.map(|volume| volume.id)) {
        if state.offsite_extended_until_ms(id)? > 0 {
            let mut status = offsite_status(state, &mut term.index, id, rate, now_ms)?;
            // The home that has the data may be off, and the rate takes minutes to fade.
            status.is_held_up |= term.index.health(id).unreadable > 0;
            all.extend((status.is_extended() || status.is_by_choice).then_some((id, status)));
        }
    }
    Ok(all)
}

/// Warns of data that is late, and withdraws the warning about data that is on its way as the owner has allowed.
pub(super) fn judge(
    name: &str,
    offsite: &OffsiteStatus,
    health: &VolumeHealth,
    found: &mut Vec<Finding>,
) {
    if offsite.is_late() {
        let text = format!("data of {name} has been only at home for too long: {offsite}");
        found.push(Finding::new(
            FindingKind::OffsiteLate,
            name,
            StatusVerdict::Warning,
            text,
        ));
    } else if health.only_awaits_moves() && !offsite.is_held_up && !offsite.is_counting {
        found.retain(|finding| !(finding.is(FindingKind::PolicyBelow) && finding.subject == name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_data_is_a_finding_only_if_it_is_late_or_held_up() {
        for (age_ms, is_held_up, expected) in [
            (3_600_000, false, &[][..]),
            (1, true, &["POLICY_BELOW"]),
            (3_600_001, false, &["POLICY_BELOW", "OFFSITE_LATE"]),
        ] {
            let offsite = OffsiteStatus {
                within_ms: 3_600_000,
                waiting_bytes: 1,
                age_ms,
                is_held_up,
                ..OffsiteStatus::default()
            };
            let mut found = vec![Finding::new(
                FindingKind::PolicyBelow,
                "photos",
                StatusVerdict::Warning,
                "",
            )];
            judge("photos", &offsite, &VolumeHealth::default(), &mut found);
            assert_eq!(
                Vec::from_iter(found.iter().map(|finding| finding.name.as_str())),
                expected
            );
        }
    }
}
