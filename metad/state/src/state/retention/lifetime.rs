//! The states to which a record belongs.
//!
//! A record without a row of its own is older than all retained states, and belongs to each of them and to the
//! present. A record that the present does not have is *held*, and is indexed by the end of its lifetime.

use super::{VolumeRetention, prefix, state_key};
use crate::state::State;
use crate::state::kv::{Kv, KvError, RowKey};
use crate::state::row::Table;
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};

/// Ranges of state numbers, in ascending order. There are several if a rollback has brought the record back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lifetime {
    /// The ranges that have ended, each as its first state and the first state after it.
    ended: Vec<(u64, u64)>,
    /// The first state of the range that lasts to the present.
    present_from: Option<u64>,
}

fn key(record: &EncodingRecord) -> RowKey {
    prefix(Table::Lifetime, record.volume)
        .number(record.datafile.0)
        .done()
}

fn held_key(record: &EncodingRecord, until: u64) -> RowKey {
    prefix(Table::Held, record.volume)
        .number(until)
        .number(record.datafile.0)
        .done()
}

impl Lifetime {
    pub(super) fn beginning_at(number: u64) -> Self {
        Self {
            ended: Vec::new(),
            present_from: Some(number),
        }
    }

    pub(super) fn of<K: Kv>(state: &State<K>, record: &EncodingRecord) -> Result<Self, KvError> {
        let stored = state.row(&key(record))?;
        Ok(stored.unwrap_or_else(|| Self::beginning_at(0)))
    }

    pub(super) fn store<K: Kv>(&self, state: &mut State<K>, record: &EncodingRecord) {
        state.put_row(key(record), self);
        state
            .changed_keys()
            .records
            .insert((record.volume, record.datafile));
    }

    pub(super) fn is_present(&self) -> bool {
        self.present_from.is_some()
    }

    pub(super) fn includes(&self, number: u64) -> bool {
        let mut ended = self.ended.iter();
        self.present_from.is_some_and(|from| from <= number)
            || ended.any(|(from, until)| (*from..*until).contains(&number))
    }

    pub(super) fn is_only_in(&self, number: u64) -> bool {
        !self.is_present() && self.ended == [(number, number + 1)]
    }

    /// Whether any of the retained states has the record.
    pub(super) fn is_retained(&self, row: &VolumeRetention) -> bool {
        let reaches_newest = self.present_from.is_some_and(|from| from < row.next);
        row.has_states() && (reaches_newest || self.until() > row.oldest)
    }

    /// The first state after the last range that has ended.
    fn until(&self) -> u64 {
        self.ended.last().map_or(0, |(_, until)| *until)
    }
}

/// Adds a record to the held ones, or takes it out of them.
fn count_held<K: Kv>(
    state: &mut State<K>,
    row: &mut VolumeRetention,
    (record, until): (&EncodingRecord, u64),
    is_held: bool,
) -> Result<(), KvError> {
    let change = |sum: &mut u64, amount| match is_held {
        true => *sum += amount,
        false => *sum -= amount,
    };
    change(&mut row.held_datafiles, 1);
    change(&mut row.held_bytes, record.plain_bytes);
    if let Some(mut last) = state.retained_state(record.volume, until - 1)? {
        change(&mut last.frees_bytes, record.plain_bytes);
        state.put_row(state_key(record.volume, last.number), &last);
    }
    if is_held {
        row.held_until = row.held_until.max(until);
        state.put(held_key(record, until), Vec::new());
    } else {
        state.delete(held_key(record, until));
    }
    Ok(())
}

/// Takes a record out of the present. Returns whether it is held now; if not, its lifetime is forgotten.
pub(super) fn end<K: Kv>(
    state: &mut State<K>,
    row: &mut VolumeRetention,
    record: &EncodingRecord,
) -> Result<bool, KvError> {
    let mut lifetime = Lifetime::of(state, record)?;
    let is_held = lifetime.is_retained(row);
    match lifetime.present_from.take() {
        Some(from) if from < row.next && is_held => {
            lifetime.ended.push((from, row.next));
            row.removed_bytes += record.plain_bytes;
        }
        // The record came after the newest state. It was not counted if there was no state then.
        _ => row.added_bytes = row.added_bytes.saturating_sub(record.plain_bytes),
    }
    if is_held {
        lifetime.ended.retain(|(_, until)| *until > row.oldest);
        lifetime.store(state, record);
        count_held(state, row, (record, lifetime.until()), true)?;
    } else {
        state.delete(key(record));
    }
    Ok(is_held)
}

/// Brings a held record back into the present.
pub(super) fn resume<K: Kv>(
    state: &mut State<K>,
    row: &mut VolumeRetention,
    record: &EncodingRecord,
) -> Result<(), KvError> {
    let mut lifetime = Lifetime::of(state, record)?;
    count_held(state, row, (record, lifetime.until()), false)?;
    state.forget_accepted_loss(record)?;
    lifetime.present_from = Some(row.next);
    lifetime.store(state, record);
    row.added_bytes += record.plain_bytes;
    Ok(())
}

/// Forgets the lifetime of a held record whose last state has expired.
pub(super) fn free<K: Kv>(
    state: &mut State<K>,
    row: &mut VolumeRetention,
    record: &EncodingRecord,
) -> Result<(), KvError> {
    let until = Lifetime::of(state, record)?.until();
    state.delete(key(record));
    count_held(state, row, (record, until), false)
}

/// Takes a record of the present out of the state that was noted last but one.
pub(super) fn leave_out_of<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    number: u64,
) -> Result<(), KvError> {
    let mut lifetime = Lifetime::of(state, record)?;
    if let Some(from) = lifetime.present_from.filter(|from| *from <= number) {
        lifetime
            .ended
            .extend((from < number).then_some((from, number)));
        lifetime.present_from = Some(number + 1);
        lifetime.store(state, record);
    }
    Ok(())
}

/// Adds a record to a state that was noted without it.
pub(super) fn add_to<K: Kv>(
    state: &mut State<K>,
    row: &mut VolumeRetention,
    record: &EncodingRecord,
    number: u64,
) -> Result<(), KvError> {
    let mut lifetime = Lifetime::of(state, record)?;
    if lifetime.includes(number) {
        return Ok(());
    }
    let former_until = lifetime.until();
    lifetime.ended.push((number, number + 1));
    lifetime.ended.sort_unstable();
    lifetime.store(state, record);
    if !lifetime.is_present() {
        count_held(state, row, (record, former_until), false)?;
        count_held(state, row, (record, lifetime.until()), true)?;
    }
    Ok(())
}

/// Holds a new record for one state that was noted before.
pub(super) fn hold_only_in<K: Kv>(
    state: &mut State<K>,
    row: &mut VolumeRetention,
    record: &EncodingRecord,
    number: u64,
) -> Result<(), KvError> {
    let lifetime = Lifetime {
        ended: vec![(number, number + 1)],
        present_from: None,
    };
    lifetime.store(state, record);
    count_held(state, row, (record, number + 1), true)
}
