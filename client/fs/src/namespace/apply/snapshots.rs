//! Applies the creation and removal of snapshots.

use super::{Application, ApplyError, Outcome};
use crate::namespace::extents::{self, FileExtent};
use crate::namespace::history;
use crate::namespace::rows::{
    self, SnapshotLimit, SnapshotRow, history_key, hold_key, list_key, snapshot_key,
    snapshot_name_key,
};
use crate::namespace::snapshots::{SNAPSHOT_NUMBER_MAX, existing_snapshot, newest_snapshot};
use crate::namespace::table::ReadRows;
use std::ops::ControlFlow;

/// Maximum number of a removed snapshot's rows that one operation prunes.
const PRUNED_ROWS: usize = 2048;

impl Application<'_, '_> {
    pub(super) fn create_snapshot(&mut self, name: &[u8], scheduled: bool) -> Outcome {
        let name_key = snapshot_name_key(name);
        if self.draft.get(&name_key)?.is_some() {
            return Err(ApplyError::Exists);
        }
        let counter = rows::SNAPSHOT_COUNTER_KEY;
        let number = self.draft.get_as::<u64>(counter)?.unwrap_or(0) + 1;
        if number > SNAPSHOT_NUMBER_MAX {
            return Err(ApplyError::TooManySnapshots);
        }
        let snapshot = SnapshotRow {
            name: name.to_vec(),
            created: self.time,
            sequence: self.sequence,
            next_ino: self.meta.next_ino,
            inodes: self.meta.inodes,
            scheduled,
            removed: false,
        };
        self.draft.put(counter.to_vec(), rows::encode(&number));
        self.draft.put(name_key, rows::encode(&number));
        self.draft
            .put(snapshot_key(number), rows::encode(&snapshot));
        self.meta.latest = snapshot.limit(number);
        Ok(())
    }

    /// Makes a snapshot invisible. Its rows are removed by [`Self::prune_snapshot`].
    pub(super) fn remove_snapshot(&mut self, number: u64) -> Outcome {
        let snapshot = existing_snapshot(self.draft, number)?.ok_or(ApplyError::NotFound)?;
        if self.draft.get(&hold_key(number))?.is_some() {
            return Err(ApplyError::SnapshotHeld);
        }
        self.draft.delete(snapshot_name_key(&snapshot.name));
        let removed = SnapshotRow {
            removed: true,
            ..snapshot
        };
        self.draft.put(snapshot_key(number), rows::encode(&removed));
        Ok(())
    }

    pub(super) fn hold_snapshot(&mut self, number: u64, held: bool) -> Outcome {
        existing_snapshot(self.draft, number)?.ok_or(ApplyError::NotFound)?;
        if held {
            self.draft.put(hold_key(number), rows::encode(&()));
        } else {
            self.draft.delete(hold_key(number));
        }
        Ok(())
    }

    /// Removes a part of the rows that were kept for a removed snapshot. A row that the previous snapshot needs is
    /// handed over to that snapshot.
    pub(super) fn prune_snapshot(&mut self, number: u64) -> Outcome {
        let key = snapshot_key(number);
        let snapshot: Option<SnapshotRow> = self.draft.get_as(&key)?;
        if !snapshot.is_some_and(|snapshot| snapshot.removed) {
            return Err(ApplyError::NotFound);
        }
        let older = self.snapshot_before(number)?;
        let from = list_key(number, b"");
        let to = list_key(number + 1, b"");
        let mut kept = Vec::new();
        self.draft.scan(&from, &to, &mut |key, _| {
            if kept.len() == PRUNED_ROWS {
                return Ok(ControlFlow::Break(()));
            }
            kept.push(key[from.len()..].to_vec());
            Ok(ControlFlow::Continue(()))
        })?;
        for key in &kept {
            self.prune_row(key, number, older.as_ref())?;
        }
        if kept.len() < PRUNED_ROWS {
            self.draft.delete(key);
            if self.meta.latest.number == number {
                self.meta.latest = older.unwrap_or_default();
            }
        }
        Ok(())
    }

    fn snapshot_before(&self, number: u64) -> Result<Option<SnapshotLimit>, ApplyError> {
        Ok(newest_snapshot(self.draft, number)?)
    }

    fn prune_row(&mut self, key: &[u8], number: u64, older: Option<&SnapshotLimit>) -> Outcome {
        let kept_key = history_key(key, number);
        let kept = self.draft.get(&kept_key)?;
        let kept = kept.ok_or(ApplyError::Inconsistent("a kept row is missing"))?;
        self.draft.delete(kept_key);
        self.draft.delete(list_key(number, key));
        if let Some(older) = older
            && older.may_have(key)?
            && self.draft.get(&history_key(key, older.number))?.is_none()
        {
            self.draft.put(history_key(key, older.number), kept);
            self.draft
                .put(list_key(older.number, key), fjall::Slice::empty());
            return Ok(());
        }
        if let (b'e', Some(row)) = (key[0], history::decode(&kept)) {
            let extent = FileExtent::decode(key, &row)?;
            extents::count_held(self.draft, extent.datafile, -i128::from(extent.bytes))?;
        }
        Ok(())
    }
}
