//! The pauses of repairs and scrubs, and the limits of repair traffic.

use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use super::{ApplyCommandError, State};
use qsfs_types::api::{Applied, MetadError, RepairChange, RepairControls};

fn key() -> RowKey {
    single("repair-controls")
}

pub(super) fn change<K: Kv>(
    state: &mut State<K>,
    change: &RepairChange,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let before = state.repair_controls()?;
    let mut controls = before.clone();
    // A repeated pause keeps the time of the first.
    let since = |paused: bool, since_ms: Option<u64>| paused.then(|| since_ms.unwrap_or(now_ms));
    match change {
        RepairChange::PauseHeal(paused) => {
            controls.heal_paused_ms = since(*paused, controls.heal_paused_ms);
        }
        RepairChange::PauseScrub(paused) => {
            controls.scrub_paused_ms = since(*paused, controls.scrub_paused_ms);
        }
        RepairChange::SetLimit(new) => {
            let agents = state.agents()?;
            if !agents.iter().any(|agent| agent.location == new.location) {
                return Err(MetadError::NotFound(format!("location {}", new.location)).into());
            }
            controls.limits.retain(|old| old.location != new.location);
            controls.limits.push(new.clone());
            controls.limits.sort_by(|a, b| a.location.cmp(&b.location));
        }
        RepairChange::RemoveLimit(location) => {
            controls.limits.retain(|old| old.location != *location);
        }
        RepairChange::Enable => {}
    }
    state.put_row(key(), &controls);
    // Agents ask for the controls whenever they are sent the settings.
    state.changed_keys().settings |= controls != before;
    Ok(Applied::Done)
}

impl<K: Kv> State<K> {
    /// The pauses and limits in force.
    pub fn repair_controls(&self) -> Result<RepairControls, KvError> {
        Ok(self.row(&key())?.unwrap_or_default())
    }

    /// Whether the log has had any [`RepairChange`].
    pub fn has_repair_controls(&self) -> Result<bool, KvError> {
        self.has(&key())
    }
}
