//! Measures what is only at home. It is all that came after the safe state, because a later state is of no use without
//! the earlier data.

use super::index::Index;
use super::safe_state::safe_state;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_types::internal::OffsiteStatus;
use qsfs_zstor::id::VolumeId;

/// Returns what waits of a volume. `repair_bytes_per_s` is the recent rate of all repairs.
pub fn offsite_status<K: Kv>(
    state: &State<K>,
    index: &mut Index,
    id: VolumeId,
    repair_bytes_per_s: u64,
    now_ms: u64,
) -> Result<OffsiteStatus, KvError> {
    let mut status = OffsiteStatus {
        within_ms: state.offsite_within_ms(id)?,
        ..OffsiteStatus::default()
    };
    let mut volumes = Vec::from_iter(
        index
            .volumes()
            .filter(|volume| volume.policy.survive_locations > 0)
            .map(|volume| volume.id),
    );
    volumes.retain(|volume| *volume == id || index.health(*volume).misplaced > 0);
    for volume in volumes {
        let safe = safe_state(state, index, volume, now_ms)?;
        let Some(safe) = safe.filter(|_| index.health(volume).misplaced > 0 && index.is_complete())
        else {
            continue;
        };
        status.all_waiting_bytes += safe.newer_bytes;
        if volume == id {
            let found = index.found_states.get(&id);
            // The push log keeps only its newest entries while the policy is met. Without a safe state, everything
            // before them waits too.
            status.has_old_data =
                safe.time_ms.is_none() && !found.is_some_and(|found| found.has_reached_creation);
            let since_ms = match status.has_old_data {
                true => index.volume(id).map(|volume| volume.created_ms),
                false => found.and_then(|found| found.newer_since_ms),
            };
            status.waiting_bytes = safe.newer_bytes;
            status.age_ms = since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
            status.is_by_choice = safe.newer_bytes > 0
                && since_ms.unwrap_or(now_ms) < state.offsite_extended_until_ms(id)?;
        }
    }
    Ok(OffsiteStatus {
        // A rebuild within a home is much faster than the link.
        bytes_per_s: (index.pending_shards().0 == 0).then_some(repair_bytes_per_s),
        is_held_up: state.repair_controls()?.heal_paused_ms.is_some()
            || index.has_blocked_moves(id),
        is_by_choice: status.is_by_choice
            || (!index.is_complete() && state.offsite_extended_until_ms(id)? > 0),
        is_counting: !index.is_complete(),
        ..status
    })
}
