//! All states of the volume in their order, for questions that concern every snapshot at once.
//!
//! A state is named by its index: the snapshots from the oldest to the newest, and then the present. A value of a row
//! holds for a range of states, so the work depends on the number of changes, and not on the number of snapshots.

use super::scan_snapshots;
use crate::namespace::history::{self, RowsAt};
use crate::namespace::rows::{self, SnapshotLimit, history_key, list_key, number_in};
use crate::namespace::table::{FrozenRows, ReadRows, TableError};
use crate::namespace::{Ino, Namespace, NamespaceError};
use fjall::Slice;
use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

/// Called with the key of a kept row, its former value, and the indexes of the snapshots that show this value.
type VisitKept<'v> = dyn FnMut(&[u8], Option<Slice>, Range<usize>) -> Result<(), TableError> + 'v;

/// The values that one row has had.
pub(super) struct RowValues<T> {
    /// The values from the oldest to the newest, each with the states that have it. States without the row are left
    /// out.
    pub(super) spans: Vec<(Range<usize>, T)>,
    /// Whether any former value of the row is kept.
    pub(super) has_changed: bool,
}

/// The states of the volume at one moment. Operations continue while it exists.
pub(super) struct Timeline {
    pub(super) rows: FrozenRows,
    /// The snapshots from the oldest to the newest, without removed snapshots.
    pub(super) snapshots: Vec<SnapshotLimit>,
    /// The names of these snapshots.
    pub(super) names: Vec<Vec<u8>>,
    /// The numbers under which rows may be kept, which include those of removed snapshots.
    numbers: Vec<u64>,
}

impl Timeline {
    pub(super) fn of(namespace: &Namespace) -> Result<Self, NamespaceError> {
        let rows = namespace.frozen_rows()?;
        let mut snapshots = Vec::new();
        let mut names = Vec::new();
        let mut numbers = Vec::new();
        scan_snapshots(&rows, &mut |number, row| {
            numbers.push(number);
            if !row.removed {
                snapshots.push(row.limit(number));
                names.push(row.name);
            }
            Continue(())
        })?;
        Ok(Self {
            rows,
            snapshots,
            names,
            numbers,
        })
    }

    /// The index of the present state.
    pub(super) const fn present(&self) -> usize {
        self.snapshots.len()
    }

    /// The rows of one state.
    pub(super) fn at(&self, state: usize) -> RowsAt<&FrozenRows> {
        RowsAt::new(&self.rows, self.snapshots.get(state).copied())
    }

    /// Returns the first state after the creation of the inode.
    pub(super) fn first_with(&self, ino: u64) -> usize {
        self.snapshots
            .partition_point(|snapshot| snapshot.next_ino <= ino)
    }

    /// Returns the first state after the snapshot with this number, which may be removed.
    fn first_after(&self, number: u64) -> usize {
        self.snapshots
            .partition_point(|snapshot| snapshot.number <= number)
    }

    /// Visits the kept rows of one type, until `is_cancelled` returns true.
    pub(super) fn scan_kept(
        &self,
        kind: u8,
        is_cancelled: &dyn Fn() -> bool,
        visit: &mut VisitKept<'_>,
    ) -> Result<(), TableError> {
        let mut last_key = Vec::new();
        let mut last_end = 0;
        self.rows
            .scan(&[b'h', kind], &[b'h', kind + 1], &mut |whole, kept| {
                let (key, number) = split_kept(whole)?;
                let mut start = self.first_with(number_in(key, 1)?);
                if key == last_key {
                    start = start.max(last_end);
                }
                let end = self.first_after(number);
                key.clone_into(&mut last_key);
                last_end = end;
                if start < end {
                    visit(key, history::decode(kept), start..end)?;
                }
                Ok(if is_cancelled() {
                    Break(())
                } else {
                    Continue(())
                })
            })
    }

    /// Returns the values of the row of an inode or of a name in all states.
    pub(super) fn values<T: serde::de::DeserializeOwned>(
        &self,
        key: &[u8],
    ) -> Result<RowValues<T>, TableError> {
        let mut spans = Vec::new();
        let mut has_changed = false;
        let mut start = self.first_with(number_in(key, 1)?);
        let from = history_key(key, 0);
        let to = history_key(key, u64::MAX);
        self.rows.scan(&from, &to, &mut |whole, kept| {
            has_changed = true;
            let end = self.first_after(split_kept(whole)?.1);
            if let Some(row) = history::decode(kept).filter(|_| start < end) {
                spans.push((start..end, rows::decode(key, &row)?));
            }
            start = start.max(end);
            Ok(Continue(()))
        })?;
        if let Some(value) = self.rows.get_as(key)? {
            spans.push((start..self.present() + 1, value));
        }
        Ok(RowValues { spans, has_changed })
    }

    /// Whether an extent of the file has changed between this snapshot and the next state.
    pub(super) fn is_written_after(&self, ino: Ino, snapshot: usize) -> Result<bool, TableError> {
        let own = self.snapshots[snapshot].number;
        let next = self.snapshots.get(snapshot + 1);
        let between = own..next.map_or(u64::MAX, |next| next.number);
        let mut is_written = false;
        for &number in self.numbers.iter().filter(|at| between.contains(at)) {
            let from = list_key(number, &rows::extent_key(ino, 0));
            let to = list_key(number, &rows::extent_key(ino, u64::MAX));
            self.rows.scan(&from, &to, &mut |_, _| {
                is_written = true;
                Ok(Break(()))
            })?;
        }
        Ok(is_written)
    }
}

/// Splits the key of a kept row into the key of the former row and the number of its snapshot.
pub(super) fn split_kept(whole: &[u8]) -> Result<(&[u8], u64), TableError> {
    Ok(history::split(whole).ok_or_else(|| rows::undecodable(whole, "no former row".into()))?)
}
