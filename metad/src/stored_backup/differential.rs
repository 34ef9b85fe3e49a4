//! Differential backups: the rows that differ from a full backup, the *base*. Byte layout: `docs/internals/format.md`,
//! section "Label of the cluster".

use crate::label::StoredBackup;
use crate::state::kv::{Pair, RowKey};
use crate::state::row::PAGE_ROWS;
use crate::state_machine::snapshot::{self, Meta, SnapshotRows};
use crate::state_machine::{StateMachine, StateMachineError};
use qsfs_disk::media::DiskMedia;
use qsfs_zstor::id::Stream;
use std::cmp::Ordering;
use std::path::Path;

/// The first stored bytes of a differential backup. They make older programs refuse it.
pub(super) const MAGIC: &[u8] = b"QSFSDIF1";
/// The first byte of a value, if the row is removed.
const REMOVED: u8 = 0;
/// The first byte of a value, if the new value follows.
const SET: u8 = 1;

impl StoredBackup {
    /// Returns the time of the base if this is a differential backup.
    pub(super) fn base_ms(&self) -> Option<u64> {
        let part = self.parts.first()?;
        (part.stream == Stream::Meta).then_some(part.epoch.0)
    }
}

/// The values that two files have under one key.
type Values = [Option<Vec<u8>>; 2];

/// Gives the next row in the order of the keys.
type NextRow<'a> = &'a mut dyn FnMut() -> Result<Option<Pair>, StateMachineError>;

/// Reads two sets of rows side by side.
struct RowPairs<'a> {
    sources: [NextRow<'a>; 2],
    next: [Option<Pair>; 2],
}

impl RowPairs<'_> {
    fn next_key(&mut self) -> Result<Option<(RowKey, Values)>, StateMachineError> {
        for (next, source) in self.next.iter_mut().zip(&mut self.sources) {
            if next.is_none() {
                *next = source()?;
            }
        }
        let [first, second] = &mut self.next;
        let order = match (&*first, &*second) {
            (Some((one, _)), Some((other, _))) => one.cmp(other),
            _ => Ordering::Equal,
        };
        let taken = [
            first.take_if(|_| order.is_le()),
            second.take_if(|_| order.is_ge()),
        ];
        let key = taken.iter().flatten().next().map(|(key, _)| key.clone());
        Ok(key.map(|key| (key, taken.map(|row| Some(row?.1)))))
    }
}

/// Writes the value that `combine` makes of each key of a file and of newer rows, with the header of these.
fn write_combined(
    base: &Path,
    (meta, newer): (&Meta, NextRow<'_>),
    to: &Path,
    mut combine: impl FnMut(Values) -> Option<Vec<u8>>,
) -> Result<(), StateMachineError> {
    let (mut base, _) = SnapshotRows::open(&DiskMedia, base)?;
    let mut pairs = RowPairs {
        sources: [&mut || base.next_row(), &mut || newer()],
        next: [None, None],
    };
    let mut read = Ok(());
    snapshot::write_to(&DiskMedia, to, meta, || {
        let mut page = Vec::new();
        while read.is_ok() && page.len() < PAGE_ROWS {
            match pairs.next_key() {
                Ok(Some((key, values))) => page.extend(combine(values).map(|value| (key, value))),
                Ok(None) => break,
                Err(error) => read = Err(error),
            }
        }
        Ok(page)
    })?;
    if read.is_err() {
        // The file has a valid hash, but lacks rows.
        let _ = std::fs::remove_file(to);
    }
    read
}

fn difference([old, new]: Values) -> Option<Vec<u8>> {
    match new {
        _ if old == new => None,
        Some(value) => Some([&[SET][..], &value].concat()),
        None => Some(vec![REMOVED]),
    }
}

/// Writes the difference between a base and a newer backup. Blocking.
pub(super) fn subtract(base: &Path, newer: &Path, to: &Path) -> Result<(), StateMachineError> {
    let (mut rows, meta) = SnapshotRows::open(&DiskMedia, newer)?;
    write_combined(base, (&meta, &mut || rows.next_row()), to, difference)
}

/// Like [`subtract`], for the present state. Returns the numbers of rows of the base and of the state.
pub(crate) fn subtract_from_state(
    base: &Path,
    machine: &StateMachine,
    to: &Path,
) -> Result<[u64; 2], StateMachineError> {
    let mut counts = [0; 2];
    machine.copy(|meta, next_page| {
        let mut page = Vec::new().into_iter();
        let mut next_row = || {
            if page.len() == 0 {
                page = next_page()?.into_iter();
            }
            Ok(page.next())
        };
        write_combined(base, (meta, &mut next_row), to, |values| {
            for (count, value) in counts.iter_mut().zip(&values) {
                *count += u64::from(value.is_some());
            }
            difference(values)
        })
    })?;
    Ok(counts)
}

/// Writes the backup from which [`subtract`] has made a difference. Blocking.
pub(crate) fn apply(base: &Path, difference: &Path, to: &Path) -> Result<(), StateMachineError> {
    let (mut changes, meta) = SnapshotRows::open(&DiskMedia, difference)?;
    let changes = (&meta, &mut (|| changes.next_row()) as NextRow<'_>);
    write_combined(base, changes, to, |[old, change]| match change {
        Some(change) => change.strip_prefix(&[SET]).map(<[u8]>::to_vec),
        None => old,
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use proptest::prelude::{ProptestConfig, prop, proptest};
    use proptest::test_runner::RngSeed;
    use std::collections::BTreeMap;

    type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

    fn write(path: &Path, rows: &Rows) {
        let mut rows = rows
            .iter()
            .map(|(key, value)| (RowKey::from_slice(key), value.clone()));
        snapshot::write_to(&DiskMedia, path, &Meta::default(), || {
            Ok(rows.by_ref().collect())
        })
        .unwrap();
    }

    fn any_rows() -> impl proptest::strategy::Strategy<Value = Rows> {
        let bytes = |max| prop::collection::vec(0..3_u8, 0..max);
        prop::collection::btree_map(bytes(4), bytes(2), 0..30)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(51), ..ProptestConfig::default() })]

        #[test]
        fn base_and_difference_give_the_newer_file(old in any_rows(), new in any_rows()) {
            let dir = tempfile::tempdir().unwrap();
            let [base, newer, difference, result] = ["a", "b", "c", "d"].map(|name| dir.path().join(name));
            write(&base, &old);
            write(&newer, &new);
            subtract(&base, &newer, &difference).unwrap();
            apply(&base, &difference, &result).unwrap();
            assert_eq!(std::fs::read(&result).unwrap(), std::fs::read(&newer).unwrap());

            let mut damaged = std::fs::read(&base).unwrap();
            *damaged.last_mut().unwrap() ^= 1;
            std::fs::write(&base, damaged).unwrap();
            assert!(apply(&base, &difference, &result).is_err() && !result.exists());
        }
    }

    #[test]
    fn version_1_has_only_the_changed_rows() {
        let dir = tempfile::tempdir().unwrap();
        let [base, newer, difference] = ["a", "b", "c"].map(|name| dir.path().join(name));
        let rows =
            |rows: [(&str, &str); 3]| rows.map(|(key, value)| (key.into(), value.into())).into();
        write(
            &base,
            &rows([("gone", "1"), ("new value", "2"), ("same", "3")]),
        );
        write(
            &newer,
            &rows([("added", ""), ("new value", "4"), ("same", "3")]),
        );
        subtract(&base, &newer, &difference).unwrap();
        write(
            &newer,
            &rows([("added", "\x01"), ("gone", "\0"), ("new value", "\x014")]),
        );
        assert_eq!(
            std::fs::read(&difference).unwrap(),
            std::fs::read(&newer).unwrap()
        );
    }
}
