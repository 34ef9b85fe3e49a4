//! Finds the *safe state* of a volume: the newest state that survives the losses that its policy names.
//!
//! The search begins with the exposed records of the present, and undoes the push log until none of them is left. So it
//! costs what was pushed since that state, and nothing while the volume is at its policy.

use super::exposure::{NamedLoss, StripeCopies, answers};
use super::facts::{Facts, RecordName};
use super::index::Index;
use crate::state::State;
use crate::state::command::Command;
use crate::state::kv::{Kv, KvError};
use crate::state::record_set::RecordSet;
use qsfs_types::api::Volume;
use qsfs_types::internal::{SafeState, SurvivingState};
use qsfs_zstor::id::{DatafileId, VolumeId};

/// The entries that a push log keeps while the present is safe. They cover the commits that the index has not seen yet.
const ENTRIES_KEPT: u64 = 64;
/// Maximum number of steps of the index before a search.
const ASSESSED_PAGES_MAX: usize = 8;
/// A result is reused for a second for every so many entries that its search has read.
const ENTRIES_PER_SECOND: u64 = 2_000;

/// The result of a search.
#[derive(Debug, Clone, Default)]
pub(super) struct FoundStates {
    summary: SafeState,
    /// The time of the first push after the safe state, or of the oldest known push if no state is safe.
    pub(super) newer_since_ms: Option<u64>,
    /// Whether the search has reached the time before the first push of the volume.
    pub(super) has_reached_creation: bool,
    /// The released datafiles that belong to a state that was found.
    pub(super) needed: RecordSet,
    pub(super) valid_until_ms: u64,
    /// If the disks that answer have the safe state: the count of changes of the index then, and all datafiles that
    /// were released since that state.
    released_since: Option<(u64, RecordSet)>,
}

impl FoundStates {
    /// Whether a datafile was certainly released before the safe state, so that no loss needs it any more.
    pub(super) fn has_passed(&self, name: RecordName, index: &Index) -> bool {
        let since = self.released_since.as_ref();
        since.is_some_and(|(changes, released)| {
            *changes == index.changes && !released.contains(name)
        })
    }
}

/// Returns the safe state of a volume, or `None` if no datafile is below the policy and all homes know its rollbacks.
pub fn safe_state<K: Kv>(
    state: &State<K>,
    index: &mut Index,
    id: VolumeId,
    now_ms: u64,
) -> Result<Option<SafeState>, KvError> {
    // The leader may not have passed the latest commits on to the index yet.
    for position in state.push_positions(id)?.rev() {
        let added = state.push_entry(id, position)?.added;
        if added
            .iter()
            .any(|(datafile, _)| index.assessment((id, *datafile)).is_some())
            || index.is_counting()
        {
            break;
        }
        added
            .iter()
            .try_for_each(|(datafile, _)| index.assess_record(state, (id, *datafile)))?;
    }
    // A backend that returns must not hide the safe state for a moment. A scan of all records is too long to wait for.
    for _ in 0..ASSESSED_PAGES_MAX {
        if !index.advance(state)? {
            break;
        }
    }
    if index.health(id).below_policy == 0 && state.unconfirmed_rollback(id)?.is_none() {
        index.found_states.remove(&id);
        return Ok(None);
    }
    Ok(Some(SafeState {
        held_datafiles: index.held_below_policy.get(&id).map_or(0, RecordSet::len) as u64,
        ..found_states(state, index, id, now_ms)?.summary.clone()
    }))
}

pub(super) fn found_states<'a, K: Kv>(
    state: &State<K>,
    index: &'a mut Index,
    id: VolumeId,
    now_ms: u64,
) -> Result<&'a FoundStates, KvError> {
    if index
        .found_states
        .get(&id)
        .is_none_or(|found| found.valid_until_ms <= now_ms)
        && let Some(volume) = state.kept_volume(id)?
    {
        let found = search(state, index, &volume, now_ms)?;
        index.found_states.insert(id, found);
    }
    Ok(index.found_states.entry(id).or_default())
}

/// Returns the copies of a released datafile that count for each [`SearchGoal`].
fn copies_of<'a, K: Kv>(
    state: &State<K>,
    index: &'a Index,
    (id, datafile): (VolumeId, DatafileId),
) -> Result<Option<[StripeCopies<'a>; 2]>, KvError> {
    let sites = index.sites();
    Ok(match state.record(id, datafile)? {
        Some(held) => {
            let intact = StripeCopies::of_record(&held, sites)
                .with(state.tombstone_of(&held)?.as_ref(), sites);
            Some([intact.clone(), intact.with_damaged(&held, sites)])
        }
        None => state.last_stripe(id, datafile)?.map(|tombstone| {
            [
                StripeCopies::of_tombstone(&tombstone, sites),
                StripeCopies::of_tombstone_with_damaged(&tombstone, sites),
            ]
        }),
    })
}

/// What a state is searched for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchGoal {
    /// The status promises it, so all of it must survive.
    Promise,
    /// A takeover continues from it, even if some of its files are damaged.
    Takeover,
}

/// Returns each loss with the datafiles of the present that do not survive it. `also` is included even if all do.
fn open_losses<'a>(
    index: &'a Index,
    id: VolumeId,
    also: Option<&'a NamedLoss>,
) -> Vec<(&'a NamedLoss, SearchGoal, RecordSet)> {
    let mut open =
        Vec::from_iter(also.map(|loss| (loss, SearchGoal::Promise, RecordSet::default())));
    for (loss, exposed) in index.exposure.of(id) {
        open.push((loss, SearchGoal::Promise, exposed.certainly.clone()));
        open.push((
            loss,
            SearchGoal::Takeover,
            exposed.regardless_of_damage.clone(),
        ));
    }
    open
}

fn search<K: Kv>(
    state: &State<K>,
    index: &Index,
    volume: &Volume,
    now_ms: u64,
) -> Result<FoundStates, KvError> {
    let id = volume.id;
    let is_intact = |backend: &_| index.exposure.is_presumed_intact(backend);
    let policy = index.policy_of(volume);
    let mut found = FoundStates::default();
    found.summary.counts_absent_disks = index
        .backends()
        .any(|backend| is_intact(backend) && !answers(backend));
    found.summary.newer_bytes = state.volume_totals(id)?.bytes - state.retention(id)?.held_bytes;
    if !index.is_complete() {
        return Ok(found);
    }
    let unconfirmed = state.unconfirmed_rollback(id)?;
    let main_home = unconfirmed
        .and(state.main_location()?)
        .filter(|_| volume.policy.survive_locations > 0)
        .map(NamedLoss::Location);
    let mut open = open_losses(index, id, main_home.as_ref());
    let mut released = RecordSet::default();
    let mut all_released = RecordSet::default();
    let mut newer_bytes = 0;
    for (read, position) in (0..).zip(state.push_positions(id)?.rev()) {
        found.valid_until_ms = now_ms + read / ENTRIES_PER_SECOND * 1_000;
        let entry = state.push_entry(id, position)?;
        let is_searching = found.summary.time_ms.is_none();
        // A long copy pushes its data many minutes before its journal.
        if is_searching && entry.bytes_after_head > 0 {
            found.newer_since_ms = Some(entry.since_ms);
        }
        if entry.head.datafile == DatafileId(0) {
            found.has_reached_creation = true;
            break;
        }
        let may_promise = main_home.is_none() || Some(position) < unconfirmed;
        for (loss, goal, _) in open.extract_if(.., |(_, goal, lacking)| {
            lacking.is_empty()
                && !entry.is_partial
                && (may_promise || *goal == SearchGoal::Takeover)
        }) {
            found.needed.extend(released.clone());
            let left = SurvivingState {
                location: String::new(),
                time_ms: entry.head_ms,
                newer_bytes: newer_bytes + entry.bytes_after_head,
                position,
            };
            match loss {
                _ if entry.head == volume.head || goal == SearchGoal::Promise => {}
                NamedLoss::Location(lost) => found.summary.after_loss.push(SurvivingState {
                    location: lost.to_string(),
                    ..left
                }),
                NamedLoss::Present => found.summary.readable = Some(left),
                NamedLoss::Node(_) | NamedLoss::Disk(_) => {}
            }
        }
        if is_searching && open.iter().all(|(loss, ..)| **loss == NamedLoss::Present) {
            found.summary.time_ms = Some(entry.head_ms);
            found.summary.newer_bytes = newer_bytes + entry.bytes_after_head;
        } else if is_searching {
            found.newer_since_ms = Some(entry.since_ms);
        }
        if open.is_empty() {
            found.released_since =
                (!found.summary.counts_absent_disks).then_some((index.changes, all_released));
            break;
        }
        for datafile in entry.released {
            released.insert((id, datafile));
            all_released.insert((id, datafile));
            let copies = copies_of(state, index, (id, datafile))?;
            for (loss, goal, lacking) in &mut open {
                if !copies
                    .as_ref()
                    .is_some_and(|copies| copies[*goal as usize].survive(loss, &policy, is_intact))
                {
                    lacking.insert((id, datafile));
                }
            }
        }
        for (datafile, bytes) in entry.added {
            if !released.remove((id, datafile)) {
                newer_bytes += bytes;
            }
            for (.., lacking) in &mut open {
                lacking.remove((id, datafile));
            }
        }
    }
    Ok(found)
}

/// Returns the commands that store what the safe state relies on, and what a new leader could not learn again. They
/// come before the decisions of the same plan.
pub fn safe_state_updates<K: Kv>(
    state: &State<K>,
    index: &mut Index,
    facts: &Facts,
) -> Result<Vec<Command>, KvError> {
    let mut commands = Vec::new();
    let mut failed = index.exposure.failed.clone();
    for backend in index
        .backends()
        .filter(|backend| facts.connected(backend.agent))
    {
        match facts.backends.get(&backend.id) {
            Some(reported) if reported.healthy && answers(backend) => failed.remove(&backend.id),
            Some(reported) if !reported.healthy && !reported.is_starting => {
                failed.insert(backend.id)
            }
            _ => false,
        };
    }
    if failed != index.exposure.failed {
        commands.push(Command::SetFailedBackends(failed));
    }
    commands.extend(super::shared_disks::update(index.sites(), facts));
    for volume in index.volumes() {
        if state.lacks_locations(volume, index.sites())? {
            commands.push(Command::NoteLocations(volume.id));
        }
    }
    let is_complete = index.is_complete();
    index
        .copies_deleted_on
        .retain(|id, _| !is_complete || index.exposure.has(*id));
    for volume in index.volumes().map(|volume| volume.id) {
        let is_safe = is_complete
            && !index.exposure.has(volume)
            && state.unconfirmed_rollback(volume)?.is_none();
        let positions = state.push_positions(volume)?;
        let stored = state.copies_deleted_on(volume)?;
        let copies_deleted_on = stored
            .filter(|_| !is_safe)
            .or(index.copies_deleted_on.get(&volume).copied());
        let keep_from = if is_safe {
            positions.end.saturating_sub(ENTRIES_KEPT)
        } else {
            0
        };
        if positions.is_empty()
            || keep_from > positions.start + ENTRIES_KEPT
            || copies_deleted_on != stored
        {
            commands.push(Command::UpdatePushLog {
                volume,
                keep_from,
                copies_deleted_on,
            });
        }
    }
    commands.retain(|command| facts.can_all_apply(command));
    Ok(commands)
}

/// Returns the commands that confirm rollbacks. They may be proposed once the second home has all of this state.
pub fn rollback_confirmations<K: Kv>(
    state: &State<K>,
    index: &Index,
) -> Result<Vec<Command>, KvError> {
    let mut commands = Vec::new();
    for id in index.volumes().map(|volume| volume.id) {
        if state.unconfirmed_rollback(id)?.is_some() {
            commands.push(Command::ConfirmRollback(
                id,
                state.retention(id)?.rollback_epoch,
            ));
        }
    }
    Ok(commands)
}
