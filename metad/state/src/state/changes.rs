//! An ordered map of changed rows: what `apply` writes, and what a store keeps in memory until it is flushed.
//!
//! ```text
//! key    r volume datafile     i backend volume datafile shard     e client session sequence     any other
//! cut           ...... | .                        ...... | ...                       ...... | .            |
//! ```
//!
//! Most changed rows have neighbouring keys: the records of a volume, the shards on a backend and the answers of a
//! session each end in the next number. Keys of these tables are therefore cut after a fixed number of bytes, and rows
//! with the same first part form a *run*. There are few runs, and a new row usually goes to the end of one. That is
//! faster than searching a map of all keys.
//!
//! Rows may stay here for weeks, so each has a checksum.

use super::kv::{Changed, KvError, RowKey};
use super::row::Table;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

/// Most bytes of a key behind the cut.
const TAIL_BYTES_MAX: usize = 3;

/// Approximate memory of a run besides its rows: its place in the map, whose nodes are not full.
const RUN_BYTES: usize = 160;

/// Approximate memory of a row besides its value: its place in a run that has spare capacity, and the allocator's
/// overhead.
const ROW_BYTES: usize = 64;

/// The position at which a key is cut. It is the same for all keys of a table, so that runs and the rows in them are in
/// key order.
fn cut(key: &[u8]) -> usize {
    const RECORD: u8 = Table::Record as u8;
    const LIFETIME: u8 = Table::Lifetime as u8;
    const SHARD: u8 = Table::RecordByBackend as u8;
    const ANSWER: u8 = Table::Answer as u8;
    let at = match key.first() {
        // All but the last byte of the datafile.
        Some(&RECORD | &LIFETIME) => 24,
        // All but the last byte of the datafile, and the shard.
        Some(&SHARD) => 32,
        // All but the last byte of the sequence.
        Some(&ANSWER) => 32,
        _ => usize::MAX,
    };
    at.min(key.len())
}

/// The part of a key after the cut, stored as its bytes followed by its length. Values of this type sort in the same
/// order as the bytes that they hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct KeyTail([u8; TAIL_BYTES_MAX + 1]);

impl KeyTail {
    /// A part that is too long sorts behind all parts that begin with the same bytes.
    fn of(bytes: &[u8]) -> Self {
        let mut tail = [0; TAIL_BYTES_MAX + 1];
        let kept = bytes.len().min(TAIL_BYTES_MAX);
        tail[..kept].copy_from_slice(&bytes[..kept]);
        tail[TAIL_BYTES_MAX] = u8::try_from(bytes.len()).unwrap_or(u8::MAX);
        Self(tail)
    }

    fn bytes(&self) -> &[u8] {
        &self.0[..usize::from(self.0[TAIL_BYTES_MAX])]
    }
}

type Value = Option<Vec<u8>>;

/// The change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChangedRow {
    tail: KeyTail,
    /// The checksum of the whole key and the value.
    crc: u32,
    pub(super) value: Value,
}

fn crc_of(key: &[u8], value: Option<&[u8]>) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(value.is_some().into());
    hasher.update(key);
    hasher.update(value.unwrap_or_default());
    hasher.finalize()
}

impl ChangedRow {
    /// Fails if the row is not as it was inserted under this key.
    pub(super) fn check(&self, key: &[u8]) -> Result<(), KvError> {
        match crc_of(key, self.value.as_deref()) == self.crc {
            true => Ok(()),
            false => Err(KvError::changed_in_memory()),
        }
    }
}

/// The rows of a run, in order. Most rows of other tables are alone in their run.
type Run = SmallVec<[ChangedRow; 1]>;

fn search(run: &Run, tail: KeyTail) -> Result<usize, usize> {
    match run.last() {
        Some(last) if last.tail < tail => Err(run.len()),
        _ => run.binary_search_by_key(&tail, |row| row.tail),
    }
}

fn put(run: &mut Run, row: ChangedRow) -> Option<Value> {
    match search(run, row.tail) {
        Ok(at) => Some(std::mem::replace(&mut run[at], row).value),
        Err(at) => {
            run.insert(at, row);
            None
        }
    }
}

/// Changes by key. `None` deletes the row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    runs: BTreeMap<RowKey, Run>,
}

impl Changes {
    /// The change of a key, if there is one.
    pub fn get(&self, key: &[u8]) -> Option<&Value> {
        Some(&self.row(key)?.value)
    }

    /// Like [`Self::get`], but fails if the row has changed in memory.
    #[doc(hidden)]
    pub fn get_intact(&self, key: &[u8]) -> Result<Option<&Value>, KvError> {
        let row = self.row(key);
        row.map(|row| row.check(key).map(|()| &row.value))
            .transpose()
    }

    /// Fails if any row has changed in memory.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), KvError> {
        let mut all = self.runs.iter().flat_map(|(before, run)| rows(before, run));
        all.try_for_each(|(key, row)| row.check(&key))
    }

    /// Flips a bit of a value, as a faulty module would. It is for tests.
    #[doc(hidden)]
    pub fn damage_a_value(&mut self) {
        let mut values = self
            .runs
            .values_mut()
            .flatten()
            .filter_map(|row| row.value.as_mut()?.first_mut());
        *values.next().expect("a row has a value") ^= 1;
    }

    fn row(&self, key: &[u8]) -> Option<&ChangedRow> {
        let (before, tail) = key.split_at(cut(key));
        let run = self.runs.get(before)?;
        let at = search(run, KeyTail::of(tail)).ok()?;
        Some(&run[at])
    }

    /// Sets the change of a key. Returns the previous one.
    ///
    /// # Panics
    /// If the key is longer than the keys of its table can be.
    pub fn insert(&mut self, key: &[u8], value: Value) -> Option<Value> {
        let (before, tail) = key.split_at(cut(key));
        assert!(
            tail.len() <= TAIL_BYTES_MAX,
            "no key of its table is so long"
        );
        let row = ChangedRow {
            tail: KeyTail::of(tail),
            crc: crc_of(key, value.as_deref()),
            value,
        };
        if let Some(run) = self.runs.get_mut(before) {
            return put(run, row);
        }
        let run = Run::from_buf([row]);
        self.runs.insert(RowKey::from_slice(before), run);
        None
    }

    /// Removes the change of a key.
    pub fn remove(&mut self, key: &[u8]) -> Option<Value> {
        let (before, tail) = key.split_at(cut(key));
        let run = self.runs.get_mut(before)?;
        let at = search(run, KeyTail::of(tail)).ok()?;
        let value = run.remove(at).value;
        if run.is_empty() {
            self.runs.remove(before);
        }
        Some(value)
    }

    /// Applies all of `newer` over these changes.
    pub fn extend(&mut self, newer: Self) {
        if self.runs.is_empty() {
            *self = newer;
            return;
        }
        for (before, run) in newer.runs {
            match self.runs.entry(before) {
                Entry::Vacant(place) => drop(place.insert(run)),
                Entry::Occupied(known) => {
                    let known = known.into_mut();
                    for row in run {
                        put(known, row);
                    }
                }
            }
        }
    }

    /// Approximate memory in bytes.
    pub fn bytes(&self) -> usize {
        let row = |row: &ChangedRow| ROW_BYTES + row.value.as_ref().map_or(0, Vec::len);
        let runs = self.runs.values();
        let runs = runs.map(|run| RUN_BYTES + run.iter().map(row).sum::<usize>());
        runs.sum()
    }

    /// The number of changes.
    pub fn len(&self) -> usize {
        self.runs.values().map(SmallVec::len).sum()
    }

    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// All changes, in key order.
    pub fn iter(&self) -> impl Iterator<Item = (RowKey, &Value)> {
        let runs = self.runs.iter();
        runs.flat_map(|(before, run)| rows(before, run))
            .map(|(key, row)| (key, &row.value))
    }

    /// The changes of `[from, until)`, in key order.
    pub fn range(&self, from: &[u8], until: &[u8]) -> impl Iterator<Item = (RowKey, &Value)> {
        self.rows_in(from, until)
            .map(|(key, row)| (key, &row.value))
    }

    pub(super) fn rows_in(
        &self,
        from: &[u8],
        until: &[u8],
    ) -> impl Iterator<Item = (RowKey, &ChangedRow)> {
        let runs = (from < until).then(|| {
            let first = &from[..cut(from)];
            let last = &until[..cut(until)];
            self.runs
                .range::<[u8], _>((Bound::Included(first), Bound::Included(last)))
        });
        let from = RowKey::from_slice(from);
        let until = RowKey::from_slice(until);
        runs.into_iter().flatten().flat_map(move |(before, run)| {
            // The position of a bound in this run, if it falls into it.
            let place = |bound: &RowKey| {
                let (its, tail) = bound.split_at(cut(bound));
                let tail = KeyTail::of(tail);
                (its == before.as_slice()).then(|| run.partition_point(|row| row.tail < tail))
            };
            let begin = place(&from).unwrap_or(0);
            let end = place(&until).unwrap_or(run.len());
            rows(before, &run[begin..end])
        })
    }
}

fn rows<'a>(
    before: &'a RowKey,
    run: &'a [ChangedRow],
) -> impl Iterator<Item = (RowKey, &'a ChangedRow)> {
    run.iter().map(move |row| (key_of(before, row.tail), row))
}

fn key_of(before: &RowKey, tail: KeyTail) -> RowKey {
    let mut key = before.clone();
    key.extend_from_slice(tail.bytes());
    key
}

impl IntoIterator for Changes {
    type Item = Changed;
    type IntoIter = Box<dyn Iterator<Item = Changed>>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.runs.into_iter().flat_map(|(before, run)| {
            run.into_iter()
                .map(move |row| (key_of(&before, row.tail), row.value))
        }))
    }
}

impl FromIterator<Changed> for Changes {
    fn from_iter<T: IntoIterator<Item = Changed>>(changed: T) -> Self {
        let mut changes = Self::default();
        for (key, value) in changed {
            changes.insert(&key, value);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Keys like those of the tables, and shorter ones. Few different numbers, so that keys repeat.
    fn key() -> impl Strategy<Value = RowKey> {
        let table = prop::sample::select(&b"rievcn"[..]);
        let ends = (0..3_u16, 0..3_u8, any::<bool>());
        (table, 0..2_u8, ends, 0..9_usize).prop_map(|(table, noun, (number, shard, low), cut)| {
            let number = u64::from(number) + if low { 254 } else { 0 };
            let mut key = RowKey::from_slice(&[table]);
            let fixed = if table == b'r' { 16 } else { 24 };
            if b"rie".contains(&table) {
                key.extend_from_slice(&vec![noun; fixed]);
                key.extend_from_slice(&number.to_be_bytes());
                if table == b'i' {
                    key.push(shard);
                }
            } else {
                key.extend_from_slice(&vec![noun; cut]);
            }
            key
        })
    }

    /// Any bound of a range: a key, the beginning of one, or what follows one.
    fn bound() -> impl Strategy<Value = RowKey> {
        (key(), 0..40_usize, 0..3_usize).prop_map(|(mut key, kept, more)| {
            if kept < key.len() {
                key.truncate(kept);
            }
            key.extend_from_slice(&vec![0; more]);
            key
        })
    }

    fn value() -> impl Strategy<Value = Value> {
        prop::option::of(prop::collection::vec(any::<u8>(), 0..3))
    }

    proptest! {
        #[test]
        fn it_is_an_ordered_map(
            first in prop::collection::vec((key(), value()), 0..60),
            second in prop::collection::vec((key(), value()), 0..60),
            removed in prop::collection::vec(key(), 0..20),
            (from, until) in (bound(), bound()),
        ) {
            let mut changes = Changes::default();
            let mut model = BTreeMap::new();
            for (key, value) in first {
                prop_assert_eq!(changes.insert(&key, value.clone()), model.insert(key, value));
            }
            changes.extend(second.iter().cloned().collect());
            model.extend(second);
            for key in removed {
                prop_assert_eq!(changes.remove(&key), model.remove(&key));
                prop_assert_eq!(changes.get(&key), None);
            }
            for (key, value) in &model {
                prop_assert_eq!(changes.get(key), Some(value));
            }
            prop_assert_eq!(changes.get(&from), model.get(&from));
            prop_assert!(changes.iter().eq(model.iter().map(|(key, value)| (key.clone(), value))));
            prop_assert_eq!((changes.len(), changes.is_empty()), (model.len(), model.is_empty()));
            let within = model.iter().filter(|(key, _)| **key >= from && **key < until);
            let found = changes.range(&from, &until);
            prop_assert!(found.eq(within.map(|(key, value)| (key.clone(), value))));
        }
    }
}
