//! Shards that no record needs any longer: those of released datafiles and abandoned pushes, and the old copies of
//! shards that moved.
//!
//! ```text
//! waiting (grace period) -> ordered (the leader sends the deletion) -> removed (the agent has deleted the shard)
//! ```
//!
//! A deletion is ordered when it is due, or earlier if its backend is short of space. The planner keeps it waiting
//! for as long as the shard is needed.
//!
//! While a deletion waits, a swap may cancel it, because the shard moves back. Once it is ordered it may run at any
//! moment and can no longer be cancelled. There is one tombstone per encoding attempt, which holds the record once. Its
//! places are indexed by backend and due time.

use super::command::Reply;
use super::kv::{self, Kv, KvError, RowKey, prefix_end};
use super::row::{Key, PAGE_ROWS, Table, array_at, decode, number_at};
use super::{ApplyCommandError, State};
use crate::placement::stored_shard_bytes;
use qsfs_types::api::{Applied, Intent, MetadError};
use qsfs_zstor::id::{BackendId, DatafileId, Salt, VolumeId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of deletions in one `OrderDeletes` or `OrderEarlyDeletes`.
pub const ORDER_PLACES_MAX: usize = 1_024;

/// Maximum number of deletions whose due time one log entry corrects.
const CORRECTED_MAX: usize = 32_768;

/// A shard of one encoding attempt on a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    /// The backend that stores the shard.
    pub backend: BackendId,
    /// The volume of the datafile.
    pub volume: VolumeId,
    /// The datafile that the shard encodes.
    pub datafile: DatafileId,
    /// The salt, which identifies the encoding attempt.
    pub salt: Salt,
    /// The index of the shard.
    pub shard: u32,
}

/// When a shard may be deleted, and whether this was ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Due {
    /// The log time from which the shard may be deleted.
    pub due_ms: u64,
    /// The deletion was ordered and may run at any moment.
    pub ordered: bool,
}

/// What is left to delete of one encoding attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// The last version of the record.
    pub record: EncodingRecord,
    /// By backend and shard: when it may be deleted.
    pub places: BTreeMap<(BackendId, u32), Due>,
}

impl Tombstone {
    /// The backend and the index of each shard that is not known to be damaged, and whose deletion is not ordered.
    pub(crate) fn kept_copies(&self) -> impl Iterator<Item = (BackendId, u32)> {
        let kept = self.places.iter().filter(|((backend, index), due)| {
            let last = self.record.shards.get(*index as usize);
            !due.ordered
                && last.is_some_and(|last| {
                    last.backend != *backend || last.state == ShardState::Stored
                })
        });
        kept.map(|(place, _)| *place)
    }

    /// Whether enough shards are kept to read the datafile.
    fn is_readable(&self) -> bool {
        let kept = (0u32..).zip(&self.record.shards).filter(|(index, shard)| {
            let due = self.places.get(&(shard.backend, *index));
            shard.state == ShardState::Stored && due.is_some_and(|due| !due.ordered)
        });
        kept.count() >= self.record.geometry.data()
    }
}

fn key(volume: VolumeId, datafile: DatafileId, salt: Salt) -> RowKey {
    Key::of(Table::Tombstone)
        .bytes(volume.as_bytes())
        .number(datafile.0)
        .bytes(salt.as_bytes())
        .done()
}

fn due_key(place: &Place, due_ms: u64) -> RowKey {
    Key::of(Table::TombstoneDue)
        .number(place.backend.0)
        .number(due_ms)
        .bytes(place.volume.as_bytes())
        .number(place.datafile.0)
        .bytes(place.salt.as_bytes())
        .shard(place.shard)
        .done()
}

fn place_of(key: &[u8]) -> Result<(Place, u64), KvError> {
    let place = Place {
        backend: BackendId(number_at(key, 1)?),
        volume: VolumeId::from_bytes(array_at(key, 17)?),
        datafile: DatafileId(number_at(key, 33)?),
        salt: Salt::from_bytes(array_at(key, 41)?),
        shard: u32::from(array_at::<1>(key, 57)?[0]),
    };
    Ok((place, number_at(key, 9)?))
}

pub(super) fn place(record: &EncodingRecord, backend: BackendId, shard: u32) -> Place {
    Place {
        backend,
        volume: record.volume,
        datafile: record.datafile,
        salt: record.salt,
        shard,
    }
}

/// The size of one shard on its backend.
fn stored_bytes(record: &EncodingRecord) -> i64 {
    i64::try_from(stored_shard_bytes(record)).unwrap_or(i64::MAX)
}

/// Schedules shards of a record for deletion.
pub(super) fn add_tombstone<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    places: impl IntoIterator<Item = (BackendId, u32)>,
    due_ms: u64,
) -> Result<(), KvError> {
    let key = key(record.volume, record.datafile, record.salt);
    let mut tombstone = state.row(&key)?.unwrap_or_else(|| Tombstone {
        record: record.clone(),
        places: BTreeMap::new(),
    });
    tombstone.record = record.clone();
    let bytes = stored_bytes(record);
    let due_ms = super::storage_limits::due_ms(state, record.volume, due_ms)?;
    for (backend, shard) in places {
        // After an accepted loss, a record may name a retired backend, which would never confirm the deletion.
        // Nodes without push logs know no such loss, and all nodes must apply an entry alike.
        if state
            .backend(backend)?
            .is_some_and(|known| known.intent == Intent::Retire)
            && state.has_push_logs()?
        {
            continue;
        }
        let due = Due {
            due_ms,
            ordered: false,
        };
        tombstone.places.entry((backend, shard)).or_insert_with(|| {
            state.put(due_key(&place(record, backend, shard), due_ms), Vec::new());
            state.count_deleting(backend, bytes);
            due
        });
    }
    if !tombstone.places.is_empty() {
        state.put_row(key, &tombstone);
    }
    state.changed_keys().tombstones = true;
    Ok(())
}

/// Cancels a waiting deletion, so that the shard may be stored there again. Returns false if the deletion was already
/// ordered.
pub(super) fn cancel_deletion<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    backend: BackendId,
    shard: u32,
) -> Result<bool, KvError> {
    let place = place(record, backend, shard);
    match state
        .tombstone(&place)?
        .map(|t| t.places.get(&(backend, shard)).copied())
    {
        Some(Some(due)) if due.ordered => Ok(false),
        Some(Some(_)) => remove(state, &place).map(|_| true),
        _ => Ok(true),
    }
}

/// Cancels the deletion of a released datafile, and returns its record, in which the deleted shards are missing.
pub(super) fn revive<K: Kv>(
    state: &mut State<K>,
    volume: VolumeId,
    datafile: DatafileId,
) -> Result<Option<EncodingRecord>, KvError> {
    let Some(tombstone) = state.last_stripe(volume, datafile)? else {
        return Ok(None);
    };
    let mut record = tombstone.record.clone();
    record.version += 1;
    for (index, shard) in (0..).zip(&mut record.shards) {
        if shard.state == ShardState::Stored
            && !tombstone
                .kept_copies()
                .any(|kept| kept == (shard.backend, index))
        {
            shard.state = ShardState::Missing;
        }
        remove(state, &place(&tombstone.record, shard.backend, index))?;
    }
    Ok(Some(record))
}

fn remove<K: Kv>(state: &mut State<K>, place: &Place) -> Result<bool, KvError> {
    let key = key(place.volume, place.datafile, place.salt);
    let Some(mut tombstone) = state.row::<Tombstone>(&key)? else {
        return Ok(false);
    };
    let Some(due) = tombstone.places.remove(&(place.backend, place.shard)) else {
        return Ok(false);
    };
    state.delete(due_key(place, due.due_ms));
    state.count_deleting(place.backend, -stored_bytes(&tombstone.record));
    if tombstone.places.is_empty() {
        state.delete(key);
    } else {
        state.put_row(key, &tombstone);
    }
    state.changed_keys().tombstones = true;
    Ok(true)
}

/// Marks the given deletions as ordered, if they are due no later than `due_until_ms`.
pub(super) fn order<K: Kv>(
    state: &mut State<K>,
    places: &[Place],
    due_until_ms: u64,
) -> Result<Reply, ApplyCommandError> {
    if places.len() > ORDER_PLACES_MAX {
        return Err(MetadError::Invalid(format!("{} deletions at once", places.len())).into());
    }
    for place in places {
        let key = key(place.volume, place.datafile, place.salt);
        if let Some(mut tombstone) = state.row::<Tombstone>(&key)?
            && let Some(due) = tombstone.places.get_mut(&(place.backend, place.shard))
            && due.due_ms <= due_until_ms
            && !due.ordered
        {
            due.ordered = true;
            state.put_row(key, &tombstone);
            // The planner counts the former copies of a record.
            state
                .changed_keys()
                .records
                .insert((place.volume, place.datafile));
        }
    }
    Ok(Reply::Applied(Applied::Done))
}

/// Removes a deleted shard from its tombstone. Does nothing if it was removed before or if its deletion was never
/// ordered.
pub(super) fn deleted<K: Kv>(
    state: &mut State<K>,
    place: &Place,
) -> Result<Reply, ApplyCommandError> {
    let due = state
        .tombstone(place)?
        .and_then(|t| t.places.get(&(place.backend, place.shard)).copied());
    if due.is_some_and(|due| due.ordered) {
        remove(state, place)?;
    }
    Ok(Reply::Applied(Applied::Done))
}

/// The first page of a volume's tombstones. The others follow when these are deleted.
fn first_of<K: Kv>(
    state: &State<K>,
    volume: VolumeId,
) -> Result<Vec<(RowKey, Tombstone)>, KvError> {
    let prefix = Key::of(Table::Tombstone).bytes(volume.as_bytes()).done();
    let page = state
        .range(&prefix, &prefix_end(&prefix), PAGE_ROWS)?
        .into_iter();
    page.map(|(key, value)| decode(&key, &value).map(|tombstone| (key, tombstone)))
        .collect()
}

/// Returns how many bytes of a volume, at least, wait for their deletion on some backends.
pub(super) fn bytes_of<K: Kv>(
    state: &State<K>,
    volume: VolumeId,
    counts: impl Fn(&BackendId) -> bool,
) -> Result<u64, KvError> {
    let bytes = first_of(state, volume)?.into_iter().map(|(_, tombstone)| {
        let places = tombstone
            .places
            .keys()
            .filter(|(backend, _)| counts(backend));
        stored_shard_bytes(&tombstone.record) * places.count() as u64
    });
    Ok(bytes.sum())
}

/// Makes the first deletions of a volume due at `due_ms` at the latest.
pub(super) fn hasten<K: Kv>(
    state: &mut State<K>,
    volume: VolumeId,
    due_ms: u64,
) -> Result<(), KvError> {
    for (key, mut tombstone) in first_of(state, volume)? {
        if tombstone.places.values().all(|due| due.due_ms <= due_ms) {
            continue;
        }
        for ((backend, shard), due) in &mut tombstone.places {
            let place = place(&tombstone.record, *backend, *shard);
            state.delete(due_key(&place, due.due_ms));
            due.due_ms = due.due_ms.min(due_ms);
            state.put(due_key(&place, due.due_ms), Vec::new());
        }
        state.put_row(key, &tombstone);
        state.changed_keys().tombstones = true;
    }
    Ok(())
}

/// Drops all deletions on a retired backend.
pub(super) fn forget_backend<K: Kv>(
    state: &mut State<K>,
    backend: BackendId,
) -> Result<(), KvError> {
    let prefix = Key::of(Table::TombstoneDue).number(backend.0).done();
    loop {
        let page = state.range(&prefix, &prefix_end(&prefix), PAGE_ROWS)?;
        for (key, _) in &page {
            remove(state, &place_of(key)?.0)?;
        }
        if page.len() < PAGE_ROWS {
            return Ok(());
        }
    }
}

/// Makes deletions due no later than at this time. Those beyond [`CORRECTED_MAX`] wait until their space is needed.
pub(super) fn correct<K: Kv>(state: &mut State<K>, due_ms: u64) -> Result<(), KvError> {
    let mut left = CORRECTED_MAX;
    for backend in state.backends()? {
        let prefix = Key::of(Table::TombstoneDue).number(backend.id.0);
        let from = prefix.clone().number(due_ms.saturating_add(1)).done();
        for (late_key, _) in state.range(&from, &prefix_end(&prefix.done()), left.max(1))? {
            let (place, _) = place_of(&late_key)?;
            if let Some(mut tombstone) = state.tombstone(&place)?
                && let Some(due) = tombstone.places.get_mut(&(place.backend, place.shard))
            {
                due.due_ms = due_ms;
                state.delete(late_key);
                state.put(due_key(&place, due_ms), Vec::new());
                state.put_row(key(place.volume, place.datafile, place.salt), &tombstone);
            }
            left = left.saturating_sub(1);
        }
    }
    state.changed_keys().tombstones = true;
    Ok(())
}

impl<K: Kv> State<K> {
    /// The tombstone that a place belongs to.
    pub fn tombstone(&self, place: &Place) -> Result<Option<Tombstone>, KvError> {
        self.row(&key(place.volume, place.datafile, place.salt))
    }

    /// The tombstone of an encoding attempt.
    pub fn tombstone_of(&self, record: &EncodingRecord) -> Result<Option<Tombstone>, KvError> {
        self.row(&key(record.volume, record.datafile, record.salt))
    }

    /// The tombstones of all encoding attempts of a datafile.
    #[doc(hidden)]
    pub fn tombstones_of_datafile(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Vec<Tombstone>, KvError> {
        let prefix = Key::of(Table::Tombstone)
            .bytes(volume.as_bytes())
            .number(datafile.0)
            .done();
        let page = self.range(&prefix, &prefix_end(&prefix), PAGE_ROWS)?;
        page.iter().map(|(key, value)| decode(key, value)).collect()
    }

    /// The newest stripe of a released datafile of which any shard is kept.
    pub(crate) fn last_stripe(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Option<Tombstone>, KvError> {
        let mut tombstones = self.tombstones_of_datafile(volume, datafile)?;
        tombstones.retain(|tombstone| tombstone.kept_copies().next().is_some());
        Ok(tombstones
            .into_iter()
            .max_by_key(|tombstone| (tombstone.record.epoch, tombstone.record.version)))
    }

    /// The last record of a released datafile, as long as enough of its shards are kept to read it.
    pub fn released_record(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, KvError> {
        let tombstones = self.tombstones_of_datafile(volume, datafile)?;
        // A later writer may have used the id again.
        let newest = tombstones
            .into_iter()
            .max_by_key(|tombstone| (tombstone.record.epoch, tombstone.is_readable()));
        Ok(newest
            .filter(Tombstone::is_readable)
            .map(|tombstone| tombstone.record))
    }

    /// The next `max` tombstones after the one with this key, in key order.
    pub fn tombstones_after(
        &self,
        after: Option<&RowKey>,
        max: usize,
    ) -> Result<Vec<(RowKey, Tombstone)>, KvError> {
        let prefix = Key::of(Table::Tombstone).done();
        let from = after.map_or_else(|| prefix.clone(), |last| kv::after(last));
        let page = self.range(&from, &prefix_end(&prefix), max)?;
        page.into_iter()
            .map(|(key, value)| Ok((key.clone(), decode(&key, &value)?)))
            .collect()
    }

    /// The first `max` deletions on a backend in order of due time, with that time.
    pub fn tombstones_due(
        &self,
        backend: BackendId,
        max: usize,
    ) -> Result<Vec<(Place, u64)>, KvError> {
        self.tombstones_due_after(backend, None, max)
    }

    /// Like [`Self::tombstones_due`], from behind one of its results.
    #[doc(hidden)]
    pub fn tombstones_due_after(
        &self,
        backend: BackendId,
        after: Option<(Place, u64)>,
        max: usize,
    ) -> Result<Vec<(Place, u64)>, KvError> {
        let prefix = Key::of(Table::TombstoneDue).number(backend.0).done();
        let from = after.map_or_else(
            || prefix.clone(),
            |(place, due_ms)| kv::after(&due_key(&place, due_ms)),
        );
        let page = self.range(&from, &prefix_end(&prefix), max)?;
        page.iter().map(|(key, _)| place_of(key)).collect()
    }
}
