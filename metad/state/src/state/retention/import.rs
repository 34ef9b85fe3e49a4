//! Retention across `qsfs recover`: what is known of the history of a volume after metad is lost, and how the states
//! that were found on the backends enter the new metadata.
//!
//! ```text
//! backup: states with their records --+
//!                                     +-> KnownHistory -> search of the journals -> RecoveredVolume::import
//! label:  the newest heads and times -+
//! ```
//!
//! The import continues the history of the backup with the functions that a running metad uses, so the sums and the
//! lifetimes agree as they do there.

#[cfg(test)]
mod tests;

use super::renumbering::Renumbering;
use super::{STATES_PER_RETENTION, VolumeRetention, delete, key, lifetime, note, prefix, rollback};
use crate::state::kv::{Kv, KvError, MemoryKv, Pair, RowKey, prefix_end};
use crate::state::row::{PAGE_ROWS, RecoverySource, Table, encode};
use crate::state::settings::single;
use crate::state::{State, accepted_losses, required_disks, volumes};
use qsfs_types::api::{Head, RetainedState, Volume};
use qsfs_types::internal::BreakKind;
use qsfs_zstor::id::{DatafileId, Epoch, Salt, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of states of a volume, and of its rollbacks, that the label lists. The label is written often, and
/// older states are in the backups.
const OUTLINE_STATES_MAX: usize = 100;

/// The key and the value of a row, as the label stores them.
pub type LabelRow = (Vec<u8>, Vec<u8>);

/// What the label says of the retention of a volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct HistoryOutline {
    row: VolumeRetention,
    /// The newest states, followed by the present if it differs from them.
    newest: Vec<RetainedState>,
    rollbacks: Vec<RetainedState>,
}

/// The outlines are one row of their own, so that an older `qsfs recover` restores no states without their lifetimes.
fn outlines_key() -> RowKey {
    single("history-outlines")
}

impl<K: Kv> State<K> {
    /// The row that the label of the cluster carries for retention, or `None` if no volume ever had retention.
    pub fn history_outline_row(&self) -> Result<Option<LabelRow>, KvError> {
        let mut outlines = BTreeMap::new();
        for (id, row) in self.retention_rows()? {
            let mut newest = self.retained_states(id, 0, usize::MAX)?;
            newest.extend(self.unnoted_state(id, &row)?);
            let mut rollbacks = newest.clone();
            rollbacks.retain(|state| state.rolled_back_to_ms.is_some());
            for states in [&mut newest, &mut rollbacks] {
                states.drain(..states.len().saturating_sub(OUTLINE_STATES_MAX));
            }
            outlines.insert(
                id,
                HistoryOutline {
                    row,
                    newest,
                    rollbacks,
                },
            );
        }
        Ok((!outlines.is_empty()).then(|| (outlines_key().to_vec(), encode(&outlines))))
    }

    /// Gives the state of a label the retention settings that its outlines have, without any retained state.
    #[doc(hidden)]
    pub fn use_outlined_retention(&mut self) -> Result<(), KvError> {
        let outlines: Option<BTreeMap<VolumeId, HistoryOutline>> = self.row(&outlines_key())?;
        for (id, outline) in outlines.into_iter().flatten() {
            self.put_row(key(id), &outline.row);
        }
        Ok(())
    }

    /// The present as the state that it will become, without its sizes.
    fn unnoted_state(
        &self,
        id: VolumeId,
        row: &VolumeRetention,
    ) -> Result<Option<RetainedState>, KvError> {
        let (changed_ms, rolled_back_to_ms) = match &row.rollback {
            Some(rollback) => (
                Some(self.log_time_ms()? + 1),
                self.retained_state(id, rollback.to)?
                    .map(|target| target.time_ms),
            ),
            None => (row.changed_ms, None),
        };
        let volume = self
            .kept_volume(id)?
            .filter(|volume| volume.head.datafile != DatafileId(0));
        Ok(volume
            .zip(changed_ms)
            .map(|(volume, time_ms)| RetainedState {
                number: row.next,
                rolled_back_to_ms,
                ..state_of(&volume, time_ms)
            }))
    }

    fn history_outline(&self, id: VolumeId) -> Result<Option<HistoryOutline>, KvError> {
        let outlines: Option<BTreeMap<VolumeId, HistoryOutline>> = self.row(&outlines_key())?;
        Ok(outlines.and_then(|mut outlines| outlines.remove(&id)))
    }

    fn table_rows(&self, prefix: &[u8]) -> Result<Vec<Pair>, KvError> {
        self.range(prefix, &prefix_end(prefix), usize::MAX)
    }
}

/// Describes the present of a volume as a state. The import gives it its number and its sizes.
pub fn state_of(volume: &Volume, time_ms: u64) -> RetainedState {
    RetainedState {
        number: 0,
        time_ms,
        head: volume.head,
        key_id: volume.key_id,
        epoch: volume.epoch,
        bytes: 0,
        added_bytes: 0,
        removed_bytes: 0,
        frees_bytes: 0,
        rolled_back_to_ms: None,
    }
}

/// Whether [`KnownHistory::read`] or the import of a [`RecoveredVolume`] needs this row of a backup.
pub fn needs_row(key: &[u8]) -> bool {
    Table::recovered_from(RecoverySource::History)
        .chain(Table::recovered_from(RecoverySource::Backup))
        .chain([Table::Single, Table::Volume, Table::RemovedVolume])
        .any(|table| key.first() == Some(&(table as u8)))
}

/// A volume with retention as a backup has it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct BackedUpVolume {
    /// The volume at the time of the backup.
    pub volume: Volume,
    /// The time of the backup, in ms since the epoch.
    pub time_ms: u64,
    /// The number of its retained states.
    pub states: usize,
    /// The epoch of its last rollback, or 0.
    pub rollback_epoch: Epoch,
    /// The datafiles of its present.
    pub present: BTreeSet<DatafileId>,
    /// The datafiles of its retained states, each with the salt of its stripe.
    pub retained: BTreeMap<DatafileId, Salt>,
}

/// What the label and the newest backup say of the history of a volume.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct KnownHistory {
    /// The usual time between two states, in ms.
    pub interval_ms: u64,
    /// The volume in the backup, if it had retention then.
    pub backup: Option<BackedUpVolume>,
    /// The states that are newer than the backup, oldest first. Their records are not known.
    pub newer: Vec<RetainedState>,
    /// The newest states of stranded branches. They are no part of the history: the search finds such a branch again.
    #[doc(hidden)]
    pub stranded: Vec<RetainedState>,
    /// Whether there were states between the backup and the first of the newer ones.
    pub has_gap: bool,
    /// The epoch that each rollback began, with the journal to which it went back.
    pub rollbacks: BTreeMap<Epoch, DatafileId>,
    /// The epoch of the last rollback, or 0. Its state may have expired.
    pub rollback_epoch: Epoch,
}

impl KnownHistory {
    /// Returns `None` for a volume that never had retention. `records` are the records of the volume in the backup.
    pub fn read(
        label: &State<MemoryKv>,
        backup: &MemoryKv,
        id: VolumeId,
        records: &[EncodingRecord],
    ) -> Result<Option<Self>, KvError> {
        let backup = State::new(backup);
        let outline = label.history_outline(id)?;
        let backup_row = backup.retention_row(id)?;
        let Some(row) = outline
            .as_ref()
            .map(|outline| &outline.row)
            .or(backup_row.as_ref())
        else {
            return Ok(None);
        };
        let mut known = Self {
            interval_ms: (row.retain_ms / STATES_PER_RETENTION).clamp(1_000, 3_600_000),
            backup: None,
            newer: Vec::new(),
            stranded: Vec::new(),
            has_gap: true,
            rollbacks: BTreeMap::new(),
            rollback_epoch: row.rollback_epoch,
        };
        let mut first_unknown = row.oldest;
        let mut states = backup.retained_states(id, 0, usize::MAX)?;
        if let (Some(row), Some(volume)) = (&backup_row, backup.kept_volume(id)?) {
            states.extend(backup.unnoted_state(id, row)?);
            first_unknown = first_unknown.max(row.next);
            known.rollback_epoch = known.rollback_epoch.max(row.rollback_epoch);
            known.backup = Some(BackedUpVolume::read(
                &backup,
                (volume, row),
                states.len(),
                records,
            )?);
        }
        if let Some(mut outline) = outline {
            known.has_gap = outline
                .newest
                .first()
                .is_some_and(|first| first.number > first_unknown);
            if let Some(BackedUpVolume { volume, .. }) = &known.backup {
                let position = (volume.epoch, volume.head.datafile);
                outline
                    .newest
                    .retain(|state| (state.epoch, state.head.datafile) > position);
            }
            let breaks = label.recorded_breaks(id)?.breaks;
            let is_left = |state: &RetainedState| {
                let mut breaks = breaks.iter();
                breaks.any(|one| one.left_state == state.number && !one.kind.is_rollback())
            };
            known.stranded = outline
                .newest
                .extract_if(.., |state| is_left(state))
                .collect();
            known.newer = outline.newest;
            states.append(&mut outline.rollbacks);
        }
        let rollbacks = states
            .iter()
            .filter(|state| state.rolled_back_to_ms.is_some());
        known.rollbacks = rollbacks
            .map(|state| (state.epoch, state.head.datafile))
            .collect();
        // The disks keep the journals that a rollback has undone for longer than its states last.
        let mut breaks = label.recorded_breaks(id)?.breaks;
        breaks.retain(|one| matches!(one.kind, BreakKind::Rollback | BreakKind::FallBack));
        breaks.retain(|one| one.head != Head::default());
        let heads = breaks.iter().map(|one| (one.epoch, one.head.datafile));
        known.rollbacks.extend(heads);
        Ok(Some(known))
    }
}

impl BackedUpVolume {
    fn read(
        backup: &State<&MemoryKv>,
        (volume, row): (Volume, &VolumeRetention),
        states: usize,
        records: &[EncodingRecord],
    ) -> Result<Self, KvError> {
        let mut read = Self {
            volume,
            time_ms: backup.log_time_ms()?,
            states,
            rollback_epoch: row.rollback_epoch,
            present: BTreeSet::new(),
            retained: BTreeMap::new(),
        };
        for record in records {
            let lifetime = lifetime::Lifetime::of(backup, record)?;
            let rollback = row.rollback.as_ref();
            if rollback.map_or(lifetime.is_present(), |rollback| {
                lifetime.includes(rollback.to)
            }) {
                read.present.insert(record.datafile);
            }
            if lifetime.is_retained(row) {
                read.retained.insert(record.datafile, record.salt);
            }
        }
        Ok(read)
    }
}

/// A state that was found in the journals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundState {
    /// Its head, key, epoch and time.
    pub state: RetainedState,
    /// The datafiles that it has, and the state before it does not have.
    pub added: Vec<DatafileId>,
    /// The datafiles that the state before it has, and this state does not have.
    pub removed: Vec<DatafileId>,
}

/// A volume as `qsfs recover` restores it with its history. It need not be in the label.
#[derive(Debug, Clone)]
pub struct RecoveredVolume {
    /// The volume with the head of its present.
    pub volume: Volume,
    /// The records of the present and of all states.
    pub records: BTreeMap<DatafileId, EncodingRecord>,
    /// The datafiles of the backup, if the history continues that of the backup.
    pub backed_up: Vec<DatafileId>,
    /// The states after the backup, oldest first. The last one is the present.
    pub states: Vec<FoundState>,
}

/// Makes a change and commits it. Small changes keep the memory of a view small.
fn change(
    kv: &mut MemoryKv,
    change: impl FnOnce(&mut State<&MemoryKv>) -> Result<(), KvError>,
) -> Result<(), KvError> {
    let mut state = State::new(&*kv);
    change(&mut state)?;
    let (changes, _) = state.into_changes();
    kv.commit(changes);
    Ok(())
}

/// Changes the retention row of a volume, if it has one.
fn with_row<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    change: impl FnOnce(&mut State<K>, &mut VolumeRetention) -> Result<(), KvError>,
) -> Result<(), KvError> {
    if let Some(mut row) = state.retention_row(id)? {
        change(state, &mut row)?;
        state.put_row(key(id), &row);
    }
    Ok(())
}

fn copy_rows(kv: &mut MemoryKv, from: &State<&MemoryKv>, prefix: &[u8]) -> Result<(), KvError> {
    let rows = from.table_rows(prefix)?.into_iter();
    kv.commit(rows.map(|(key, value)| (key, Some(value))));
    Ok(())
}

/// Adds the volumes, and the audit log of the backup, to the rows of a label.
pub fn import(
    kv: &mut MemoryKv,
    backup: &MemoryKv,
    volumes: &[RecoveredVolume],
) -> Result<(), KvError> {
    let backup = State::new(backup);
    for volume in volumes {
        volume.import(kv, &backup)?;
    }
    kv.commit([(outlines_key(), None)]);
    Table::recovered_from(RecoverySource::Backup)
        .try_for_each(|table| copy_rows(kv, &backup, &[table as u8]))
}

impl RecoveredVolume {
    fn import(&self, kv: &mut MemoryKv, backup: &State<&MemoryKv>) -> Result<(), KvError> {
        let id = self.volume.id;
        for page in self.backed_up.chunks(PAGE_ROWS) {
            change(kv, |state| {
                page.iter()
                    .try_for_each(|datafile| self.add(state, *datafile))
            })?;
        }
        // Accepted losses change the loads of the backends, and need the lifetimes.
        let tables = Table::recovered_from(RecoverySource::History);
        for table in tables.filter(|table| *table != Table::AcceptedLoss) {
            copy_rows(kv, backup, &prefix(table, id).done())?;
        }
        for page in self.backed_up.chunks(PAGE_ROWS) {
            change(kv, |state| {
                page.iter().try_for_each(|datafile| {
                    accepted_losses::import(state, backup, (id, *datafile))
                })
            })?;
        }
        // The label lacks this row if the volume was deleted after the backup.
        let disks_key = required_disks::key(id);
        if !State::new(&*kv).has(&disks_key)? {
            copy_rows(kv, backup, &disks_key)?;
        }
        let first_unknown = backup.retention_row(id)?.map_or(0, |row| row.next);
        if let Some(volume) = backup.kept_volume(id)? {
            retain_backup(kv, &volume, backup.log_time_ms()?)?;
        }
        change(kv, |state| {
            self.put_volume(state)?;
            apply_outline(state, id)
        })?;
        let newest = |kv: &MemoryKv| {
            let row = State::new(kv).retention_row(id)?;
            Ok::<_, KvError>(row.map_or(0, |row| row.next - 1))
        };
        let mut numbers = Renumbering::new(first_unknown, newest(kv)?);
        for found in &self.states {
            self.import_state(kv, found)?;
            numbers.note(found.state.number, newest(kv)?);
        }
        match self.states.is_empty() {
            true => Ok(()),
            false => change(kv, |state| numbers.apply(state, id)),
        }
    }

    fn put_volume(&self, state: &mut State<&MemoryKv>) -> Result<(), KvError> {
        match state.removed_volume(self.volume.id)? {
            Some(mut removed) => {
                removed.volume = self.volume.clone();
                state.put_removed_volume(&removed);
            }
            None => volumes::add(state, &self.volume),
        }
        Ok(())
    }

    fn import_state(&self, kv: &mut MemoryKv, found: &FoundState) -> Result<(), KvError> {
        let id = self.volume.id;
        let RetainedState {
            time_ms,
            head,
            key_id,
            epoch,
            rolled_back_to_ms,
            ..
        } = found.state;
        for page in found.added.chunks(PAGE_ROWS) {
            change(kv, |state| {
                page.iter()
                    .try_for_each(|datafile| self.add(state, *datafile))
            })?;
        }
        for page in found.removed.chunks(PAGE_ROWS) {
            change(kv, |state| {
                page.iter()
                    .try_for_each(|datafile| remove(state, (id, *datafile), time_ms))
            })?;
        }
        let volume = Volume {
            head,
            key_id,
            epoch,
            ..self.volume.clone()
        };
        change(kv, |state| {
            with_row(state, id, |state, row| {
                let newest = state.retained_state(id, row.next - 1)?;
                let is_repeated = newest
                    .as_ref()
                    .is_some_and(|newest| (newest.head, newest.key_id) == (head, key_id));
                // A state that is set aside also has a tail.
                let is_set_aside = state.set_aside_numbers(id)?.contains(&found.state.number);
                if is_repeated && rolled_back_to_ms.is_none() && !is_set_aside {
                    return Ok(());
                }
                row.changed_ms =
                    Some(newest.map_or(time_ms, |newest| time_ms.max(newest.time_ms + 1)));
                note(state, &volume, row, rolled_back_to_ms, time_ms)
            })
        })
    }

    /// Brings a datafile into the present.
    fn add(&self, state: &mut State<&MemoryKv>, datafile: DatafileId) -> Result<(), KvError> {
        let id = self.volume.id;
        match state.record(id, datafile)? {
            Some(known) if state.is_present(&known)? => Ok(()),
            Some(held) => with_row(state, id, |state, row| lifetime::resume(state, row, &held)),
            None => self
                .records
                .get(&datafile)
                .map_or(Ok(()), |record| state.add(record)),
        }
    }
}

/// Takes a datafile out of the present. File contents that no state holds stay, because a later journal may use them.
/// The next writer releases them if it does not.
fn remove(
    state: &mut State<&MemoryKv>,
    (id, datafile): (VolumeId, DatafileId),
    now_ms: u64,
) -> Result<(), KvError> {
    let Some(record) = state.record(id, datafile)? else {
        return Ok(());
    };
    if !state.is_present(&record)?
        || (record.stream == Stream::Data && !state.is_retained(&record)?)
    {
        return Ok(());
    }
    with_row(state, id, |state, row| {
        match lifetime::end(state, row, &record)? {
            true => Ok(()),
            false => delete(state, &record, now_ms),
        }
    })
}

/// Retains the present of a backup. It may be the last state before an attack.
fn retain_backup(kv: &mut MemoryKv, volume: &Volume, now_ms: u64) -> Result<(), KvError> {
    let mut is_rolling_back = true;
    while std::mem::take(&mut is_rolling_back) {
        change(kv, |state| {
            with_row(state, volume.id, |state, row| match row.rollback.clone() {
                Some(rollback) => {
                    is_rolling_back = true;
                    rollback::step(state, volume, row, rollback, now_ms)
                }
                None => note(state, volume, row, None, now_ms),
            })
        })?;
    }
    Ok(())
}

/// Takes the settings and the alarms from the label, which is newer than the backup.
fn apply_outline(state: &mut State<&MemoryKv>, id: VolumeId) -> Result<(), KvError> {
    let Some(HistoryOutline { row: newer, .. }) = state.history_outline(id)? else {
        return Ok(());
    };
    let row = state.retention_row(id)?.unwrap_or(VolumeRetention {
        oldest: newer.oldest,
        next: newer.oldest,
        ..VolumeRetention::default()
    });
    let row = VolumeRetention {
        retain_ms: newer.retain_ms,
        shortening: newer.shortening,
        rollback_epoch: newer.rollback_epoch.max(row.rollback_epoch),
        alarms: newer.alarms,
        ..row
    };
    state.put_row(key(id), &row);
    Ok(())
}
