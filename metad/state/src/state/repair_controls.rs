//! The pauses of repairs and scrubs, the limits of repair traffic, and announced absences.

use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use super::time_correction::Correction;
use super::{ApplyCommandError, State};
use qsfs_types::api::{Absence, Applied, MetadError, RepairChange, RepairControls};
use qsfs_zstor::id::{LocationName, NodeName};

/// The longest absence. It ends by itself, so that a forgotten one cannot hold repairs back for ever.
const ABSENCE_DAYS_MAX: u64 = 90;

fn key() -> RowKey {
    single("repair-controls")
}

fn absences_key() -> RowKey {
    single("absences")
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
        RepairChange::SetAbsence {
            location,
            node,
            for_ms,
        } => set_absence(state, (location, node), *for_ms, now_ms)?,
    }
    state.put_row(key(), &controls);
    // Agents ask for the controls whenever they are sent the settings.
    state.changed_keys().settings |= controls != before;
    Ok(Applied::Done)
}

/// Announces the absence of every location, unless a longer one is announced already.
pub(super) fn await_all_locations<K: Kv>(
    state: &mut State<K>,
    for_ms: u64,
    now_ms: u64,
) -> Result<(), KvError> {
    let until_ms = now_ms.saturating_add(for_ms);
    let mut absences = state.absences()?;
    absences.retain(|old| old.node.is_some() || old.until_ms > until_ms);
    for backend in state.backends()? {
        let is_announced = |old: &Absence| old.node.is_none() && old.covers(&backend);
        if !absences.iter().any(is_announced) {
            absences.push(Absence {
                location: backend.location,
                node: None,
                since_ms: now_ms,
                until_ms,
            });
        }
    }
    state.put_row(absences_key(), &absences);
    Ok(())
}

fn set_absence<K: Kv>(
    state: &mut State<K>,
    (location, node): (&LocationName, &Option<NodeName>),
    for_ms: u64,
    now_ms: u64,
) -> Result<(), ApplyCommandError> {
    if for_ms > ABSENCE_DAYS_MAX * 24 * 3_600_000 {
        let text = format!(
            "an absence lasts at most {ABSENCE_DAYS_MAX} days; announce it again before it ends"
        );
        return Err(MetadError::Invalid(text).into());
    }
    let new = Absence {
        location: location.clone(),
        node: node.clone(),
        since_ms: now_ms,
        until_ms: now_ms.saturating_add(for_ms),
    };
    if !state.backends()?.iter().any(|backend| new.covers(backend)) {
        let place = Absence::place(location, node.as_ref());
        let text =
            format!("backends at {place}; `qsfs backend list` shows all locations and nodes");
        return Err(MetadError::NotFound(text).into());
    }
    let mut absences = state.absences()?;
    absences.retain(|old| (&old.location, &old.node) != (location, node));
    absences.push(new);
    absences.retain(|absence| absence.until_ms > now_ms);
    state.put_row(absences_key(), &absences);
    state.changed_keys().settings = true;
    Ok(())
}

pub(super) fn correct<K: Kv>(state: &mut State<K>, correction: Correction) -> Result<(), KvError> {
    let mut absences = state.absences()?;
    for absence in &mut absences {
        let length_ms = absence.until_ms.saturating_sub(absence.since_ms);
        absence.since_ms = correction.shifted(absence.since_ms);
        absence.until_ms = absence.since_ms.saturating_add(length_ms);
    }
    state.put_row(absences_key(), &absences);
    state.changed_keys().settings = true;
    Ok(())
}

impl<K: Kv> State<K> {
    /// The announced absences. Some may have ended since the last announcement.
    #[doc(hidden)]
    pub fn absences(&self) -> Result<Vec<Absence>, KvError> {
        Ok(self.row(&absences_key())?.unwrap_or_default())
    }

    /// The pauses and limits in force.
    pub fn repair_controls(&self) -> Result<RepairControls, KvError> {
        Ok(self.row(&key())?.unwrap_or_default())
    }

    /// Whether the log has had any [`RepairChange`].
    pub fn has_repair_controls(&self) -> Result<bool, KvError> {
        self.has(&key())
    }
}
