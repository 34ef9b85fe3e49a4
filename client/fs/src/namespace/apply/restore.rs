//! Applies the return of a volume to an earlier state.
//!
//! The rows that have changed since the snapshot are the rows that were kept for it or for later snapshots. They get
//! their former values again, and inodes that are newer than the snapshot are removed. This takes many operations, so
//! the volume must not be used in the meantime; row `r` records the progress, and the next writer finishes an
//! interrupted restore.

use super::{Application, ApplyError, Outcome};
use crate::namespace::extents::{self, FileExtent};
use crate::namespace::history::{FILE_ROWS, RowsAt};
use crate::namespace::operation::Ino;
use crate::namespace::rows::{
    self, Dirent, RESTORE_KEY, RestoreRow, SnapshotLimit, SnapshotRow, cookie_key, list_key,
    snapshot_key,
};
use crate::namespace::snapshots::{existing_snapshot, scan_snapshots};
use crate::namespace::table::ReadRows;
use std::ops::ControlFlow;

/// Maximum number of rows that one step of a restore processes.
const RESTORED_ROWS: usize = 2048;

impl Application<'_, '_> {
    /// Begins to restore a snapshot. The caller must have just made another snapshot, which preserves the current
    /// state.
    pub(super) fn begin_restore(&mut self, number: u64) -> Outcome {
        if self.draft.get(RESTORE_KEY)?.is_some() {
            return Err(ApplyError::Exists);
        }
        if existing_snapshot(self.draft, number)?.is_none() || number >= self.meta.latest.number {
            return Err(ApplyError::NotFound);
        }
        let restore = RestoreRow {
            snapshot: number,
            until: self.meta.latest.number,
            next: list_key(number, b""),
        };
        self.draft.put(RESTORE_KEY.to_vec(), rows::encode(&restore));
        Ok(())
    }

    /// Restarts a restore that the snapshot schedule of an older version of qsfs has disturbed. If the snapshot being
    /// restored was removed, the volume returns to the state from before the restore instead. Snapshots of the
    /// half-restored tree are removed.
    pub(super) fn restart_restore(&mut self) -> Outcome {
        let restore: Option<RestoreRow> = self.draft.get_as(RESTORE_KEY)?;
        let restore = restore.ok_or(ApplyError::NotFound)?;
        let mut existing = Vec::<u64>::new();
        scan_snapshots(self.draft, &mut |number, snapshot| {
            existing.extend((!snapshot.removed).then_some(number));
            ControlFlow::Continue(())
        })?;
        let (whole, half_restored) =
            existing.split_at(existing.partition_point(|number| *number <= restore.until));
        for number in half_restored {
            self.remove_snapshot(*number)?;
        }
        let source = whole.iter().find(|number| **number == restore.snapshot);
        let snapshot = *source.or(whole.last()).ok_or(ApplyError::Inconsistent(
            "a restore is not finished, and no snapshot is left to return to",
        ))?;
        let restore = RestoreRow {
            snapshot,
            // The rows that the first attempt has changed are listed under the newest snapshots.
            until: self.meta.latest.number + 1,
            next: list_key(snapshot, b""),
        };
        self.draft.put(RESTORE_KEY.to_vec(), rows::encode(&restore));
        Ok(())
    }

    /// Restores the next batch of rows, and ends the restore when no row is left.
    pub(super) fn continue_restore(&mut self) -> Outcome {
        let restore: Option<RestoreRow> = self.draft.get_as(RESTORE_KEY)?;
        let restore = restore.ok_or(ApplyError::NotFound)?;
        let snapshot: Option<SnapshotRow> = self.draft.get_as(&snapshot_key(restore.snapshot))?;
        let past = snapshot
            .ok_or(ApplyError::NotFound)?
            .limit(restore.snapshot);
        let end = list_key(restore.until, b"");
        let mut listed = Vec::new();
        self.draft.scan(&restore.next, &end, &mut |key, _| {
            if listed.len() == RESTORED_ROWS {
                return Ok(ControlFlow::Break(()));
            }
            listed.push(key.to_vec());
            Ok(ControlFlow::Continue(()))
        })?;
        for key in &listed {
            self.restore_row(&key[9..], past)?;
        }
        if listed.len() == RESTORED_ROWS {
            let mut next = listed.pop().unwrap_or_default();
            next.push(0);
            let restore = RestoreRow { next, ..restore };
            self.draft.put(RESTORE_KEY.to_vec(), rows::encode(&restore));
        } else if self.remove_newer(past)? {
            self.draft.delete(RESTORE_KEY.to_vec());
        } else {
            let restore = RestoreRow {
                next: end,
                ..restore
            };
            self.draft.put(RESTORE_KEY.to_vec(), rows::encode(&restore));
        }
        Ok(())
    }

    fn restore_row(&mut self, key: &[u8], past: SnapshotLimit) -> Outcome {
        let former = RowsAt::new(&*self.draft, Some(past)).get(key)?;
        let present = self.draft.get(key)?;
        if former == present {
            return Ok(());
        }
        for (row, sign) in [(&present, -1), (&former, 1)] {
            let Some(row) = row else { continue };
            match key[0] {
                b'e' => {
                    let extent = FileExtent::decode(key, row)?;
                    let bytes = i128::from(extent.bytes);
                    extents::count_live(self.draft, extent.datafile, sign * bytes)?;
                }
                b'i' => {
                    let inodes = self
                        .meta
                        .inodes
                        .checked_add_signed(i64::from(sign == 1) * 2 - 1);
                    self.meta.inodes = inodes.unwrap_or_default();
                }
                // A cookie row (`c`) that is newer than the snapshot is not in the history, so delete it together with
                // its directory entry row (`d`).
                b'd' if sign < 0 => {
                    let entry: Dirent = rows::decode(key, row)?;
                    let parent = Ino(rows::number_in(key, 1)?);
                    let by_cookie = cookie_key(parent, entry.cookie);
                    if !past.may_have(&by_cookie)? {
                        self.draft.delete(by_cookie);
                    }
                }
                _ => {}
            }
        }
        self.meta.quotas |= matches!(key[0], b'p' | b'q');
        match former {
            Some(row) => self.draft.put(key.to_vec(), row),
            None => self.draft.delete(key.to_vec()),
        }
        Ok(())
    }

    /// Removes a batch of the rows of inodes that are newer than the snapshot. Returns true if no such row is left.
    fn remove_newer(&mut self, past: SnapshotLimit) -> Result<bool, ApplyError> {
        let mut newer = Vec::new();
        for kind in FILE_ROWS {
            let from = [&[*kind][..], &past.next_ino.to_be_bytes()].concat();
            self.draft.scan(&from, &[kind + 1], &mut |key, _| {
                if newer.len() == RESTORED_ROWS {
                    return Ok(ControlFlow::Break(()));
                }
                newer.push(key.to_vec());
                Ok(ControlFlow::Continue(()))
            })?;
        }
        for key in &newer {
            self.restore_row(key, past)?;
        }
        Ok(newer.len() < RESTORED_ROWS)
    }
}
