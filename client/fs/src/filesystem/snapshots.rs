//! Snapshots: making, holding, removing and restoring them. The module `directory` shows them to programs.

mod by_date;
mod directory;
mod reads;

#[doc(hidden)]
pub use by_date::BY_DATE_NAME;
pub(super) use by_date::MARKER_CONTENT;
pub use directory::SNAPSHOTS_NAME;

use super::names::check_name;
use super::{FileSystem, FsError};
use crate::namespace::{Action, ApplyError, Ino, KeepRule, SnapshotInfo, Time};
use reads::SnapshotReads;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

/// Why the volume is read-only during a restore.
pub const RESTORING: &str =
    "the volume is being returned to a snapshot; try again when that is finished";

/// The state of snapshots that a filesystem keeps in memory, in addition to the rows of the namespace.
#[derive(Debug, Default)]
pub(super) struct SnapshotState {
    reads: SnapshotReads,
    /// Whether a restore is in progress. It changes only under the lock of the namespace.
    restoring: AtomicBool,
    /// The highest inode number of a directory whose hidden entry (`.snapshots`) was looked up.
    listed_up_to: AtomicU64,
}

impl FileSystem {
    /// Makes a snapshot of the whole volume as it is now.
    pub fn create_snapshot(
        &self,
        name: &[u8],
        scheduled: bool,
        now: Time,
    ) -> Result<SnapshotInfo, FsError> {
        check_name(name)?;
        self.execute_after_cut(now, |_| {
            Ok(Action::CreateSnapshot {
                name: name.to_vec(),
                scheduled,
            })
        })?;
        self.snapshot(name)
    }

    /// Returns all snapshots, from the oldest to the newest.
    pub fn snapshots(&self) -> Result<Vec<SnapshotInfo>, FsError> {
        let mut snapshots = self.namespace.snapshots()?;
        snapshots.retain(|snapshot| !snapshot.removed);
        Ok(snapshots)
    }

    /// Returns the snapshot with this name, or fails with `NotFound`.
    pub fn snapshot(&self, name: &[u8]) -> Result<SnapshotInfo, FsError> {
        let found = self.namespace.snapshot_named(name)?;
        found.ok_or(FsError::NotFound)
    }

    /// Removes a snapshot. [`Self::prune_snapshots`] removes its rows.
    pub fn remove_snapshot(&self, name: &[u8], now: Time) -> Result<(), FsError> {
        let number = self.snapshot(name)?.number;
        self.execute_after_cut(now, |_| Ok(Action::RemoveSnapshot { number }))
    }

    /// Removes a snapshot, unless it has a hold or a program of this machine is reading it. Returns whether the
    /// snapshot was removed.
    pub fn remove_unused_snapshot(&self, number: u64, now: Time) -> Result<bool, FsError> {
        let removed = self.execute_after_cut(now, |_| {
            match self.snapshots_being_read().contains(&number) {
                true => Err(FsError::NotFound),
                false => Ok(Action::RemoveSnapshot { number }),
            }
        });
        match removed {
            Err(
                FsError::NotFound | FsError::Apply(ApplyError::NotFound | ApplyError::SnapshotHeld),
            ) => Ok(false),
            removed => removed.map(|()| true),
        }
    }

    /// Puts a hold on a snapshot, or releases the hold. Nothing removes a snapshot that has a hold.
    pub fn hold_snapshot(&self, name: &[u8], held: bool, now: Time) -> Result<(), FsError> {
        let number = self.snapshot(name)?.number;
        // Write no record if nothing changes, because the record would raise the format version of the volume.
        if self.namespace.is_held(number)? == held {
            return self.writable();
        }
        self.execute(now, |_| Ok(Action::HoldSnapshot { number, held }))
    }

    /// The numbers of the snapshots that programs of this machine are reading, or that this filesystem shows.
    pub fn snapshots_being_read(&self) -> BTreeSet<u64> {
        let mut numbers = self.snapshot_state.reads.current(Instant::now());
        numbers.extend(self.namespace.shown_snapshot());
        numbers
    }

    /// Notes that an inode was opened, so that its snapshot, if any, counts as being read. `directory` is the handle if
    /// the inode is a directory.
    pub(super) fn snapshot_opened(&self, ino: Ino, directory: Option<u64>) {
        let number = ino.snapshot();
        let reads = &self.snapshot_state.reads;
        if number == 0 || ino.is_snapshot_list() {
            return;
        }
        // The name is missing only if the snapshot has just been removed. Reads through this handle then fail.
        let name = self.namespace.snapshot_name(number).ok().flatten();
        reads.open(number, name.unwrap_or_default(), Instant::now());
        if let Some(handle) = directory {
            reads.add_directory(handle, number);
        }
    }

    pub(super) fn snapshot_file_closed(&self, ino: Ino) {
        if ino.snapshot() != 0 && !ino.is_snapshot_list() {
            self.snapshot_state
                .reads
                .close(ino.snapshot(), Instant::now());
        }
    }

    pub(super) fn snapshot_directory_closed(&self, handle: u64) {
        self.snapshot_state
            .reads
            .close_directory(handle, Instant::now());
    }

    /// Runs `read`, during which the snapshot counts as being read.
    pub fn reading_snapshot<T>(&self, number: u64, read: impl FnOnce() -> T) -> T {
        let root = Ino::ROOT.in_snapshot(number);
        self.snapshot_opened(root, None);
        let outcome = read();
        self.snapshot_file_closed(root);
        outcome
    }

    /// Removes the rows that only removed snapshots needed, in steps between which other operations run. Ends early if
    /// `cancelled` returns true.
    pub fn prune_snapshots(&self, now: Time, cancelled: &dyn Fn() -> bool) -> Result<(), FsError> {
        for snapshot in self.namespace.snapshots()? {
            let number = snapshot.number;
            while snapshot.removed && self.namespace.has_snapshot(number)? {
                if cancelled() {
                    return Ok(());
                }
                self.execute_after_cut(now, |_| Ok(Action::PruneSnapshot { number }))?;
            }
        }
        Ok(())
    }

    /// Returns the whole volume to a snapshot. The caller must have just made another snapshot, which preserves the
    /// present state. Other changes are refused in the meantime. If the restore is interrupted, the next writer
    /// finishes it.
    pub fn restore_snapshot(&self, name: &[u8], now: Time) -> Result<(), FsError> {
        self.begin_restore(self.snapshot(name)?.number, now)?;
        self.finish_restore(now)
    }

    pub(super) fn begin_restore(&self, number: u64, now: Time) -> Result<(), FsError> {
        let begun = self.execute(now, |_| Ok(Action::BeginRestore { number }));
        // `check_restore` has set the flag that blocks other changes. Read the flag from the rows again, in case the
        // restore could not begin.
        self.note_restore()?;
        begun
    }

    /// Returns whether a restore is in progress, so that other changes are refused.
    pub fn is_restoring(&self) -> bool {
        self.snapshot_state.restoring.load(Ordering::Acquire)
    }

    /// Reads from the namespace whether a snapshot is being restored, and caches the answer in `restoring`.
    pub(super) fn note_restore(&self) -> Result<(), FsError> {
        self.namespace.while_locked(|| {
            let restoring = self.namespace.is_restoring()?;
            self.snapshot_state
                .restoring
                .store(restoring, Ordering::Release);
            Ok(())
        })
    }

    /// Refuses an action that would disturb a restore or make a snapshot of the half-restored tree. Must be called
    /// under the lock of the namespace.
    pub(super) fn check_restore(&self, action: &Action) -> Result<(), FsError> {
        match action {
            Action::ContinueRestore
            | Action::RestartRestore
            | Action::Relocate { .. }
            | Action::Released { .. }
            | Action::ReleaseTree { .. } => {}
            _ if self.is_restoring() => return Err(FsError::ReadOnly(RESTORING)),
            Action::BeginRestore { .. } => {
                self.snapshot_state.restoring.store(true, Ordering::Release)
            }
            _ => {}
        }
        Ok(())
    }

    /// Finishes a restore that is in progress, if any. Then removes all files without a name, such as those that were
    /// unlinked but open when the snapshot was made, unless other shared mounts may have them open.
    pub(super) fn finish_restore(&self, now: Time) -> Result<(), FsError> {
        if self.namespace.is_restore_disturbed()? {
            self.restart_restore(now)?;
        }
        while self.namespace.is_restoring()? {
            self.execute(now, |_| Ok(Action::ContinueRestore))?;
        }
        self.note_restore()?;
        if self.is_shared() {
            return Ok(());
        }
        for orphan in self.namespace.orphans()? {
            // An open `O_TMPFILE` file must stay linkable. Its last close removes it.
            if !self.open_files.is_unnamed(orphan) && !self.namespace.may_be_queued(orphan)? {
                self.reap(orphan, now)?;
            }
        }
        Ok(())
    }

    fn restart_restore(&self, now: Time) -> Result<(), FsError> {
        let wanted = self.namespace.restore_source()?;
        self.execute(now, |_| Ok(Action::RestartRestore))?;
        if let Some(number) = self
            .namespace
            .restore_source()?
            .filter(|number| Some(*number) != wanted)
        {
            let name = self.namespace.snapshot_name(number)?.unwrap_or_default();
            tracing::warn!(
                snapshot = %String::from_utf8_lossy(&name),
                "a restore cannot be finished because its snapshot was removed; the volume returns to its state from \
                 before the restore"
            );
        }
        Ok(())
    }

    /// Sets which snapshots the schedule makes and keeps.
    pub fn set_keep_rule(&self, rule: KeepRule, now: Time) -> Result<(), FsError> {
        self.execute(now, |_| Ok(Action::SetKeepRule { rule }))
    }
}
