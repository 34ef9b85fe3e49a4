//! Counts the file contents that the operations of a writer overwrite or remove.
//!
//! The losses are taken from the changed counters of live bytes, so they cover every kind of operation, and bytes are
//! lost even if a snapshot keeps them. They are listed by datafile, because its id tells how old the bytes are.

use super::rows::{self, number_in};
use super::table::{Layer, ReadRows, TableError};
use super::{Action, Namespace, NamespaceError, Operation};
use parking_lot::Mutex;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::{Duration, Instant};

/// Maximum number of datafiles whose losses wait to be taken. Further losses count for the oldest of them.
const DATAFILES_MAX: usize = 65_536;
/// Maximum number of compaction's datafiles whose origin is remembered. The oldest are forgotten.
const ORIGINS_MAX: usize = 4_096;
/// A file that is freed is dated back to the loss of its name by at most this time.
const REAP_DELAY_MAX: Duration = Duration::from_secs(60);

/// What the files have lost since the losses were last taken.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Losses {
    /// The lost bytes by the datafile to which they were first written. A copy that shares bytes is a negative loss, so
    /// that removing the copy or its source afterwards loses nothing.
    pub bytes: BTreeMap<DatafileId, i64>,
    /// The time of the first of these changes.
    pub since: Option<Instant>,
}

#[derive(Debug, Default)]
struct CountedLosses {
    losses: Losses,
    /// For each datafile that compaction has written, the oldest datafile from which its bytes came.
    origins: BTreeMap<DatafileId, DatafileId>,
    /// When the first name was removed since files were last freed. On shared mounts, they are freed seconds later.
    unlinked_at: Option<Instant>,
}

impl CountedLosses {
    fn origin(&self, datafile: DatafileId) -> DatafileId {
        self.origins.get(&datafile).copied().unwrap_or(datafile)
    }

    fn add_copy(&mut self, source: DatafileId, copy: DatafileId) {
        let origin = self.origin(source).min(self.origin(copy));
        self.origins.insert(copy, origin);
        if self.origins.len() > ORIGINS_MAX {
            self.origins.pop_first();
        }
    }

    fn add_loss(&mut self, datafile: DatafileId, bytes: i64) {
        let listed = &self.losses.bytes;
        let datafile = match listed.first_key_value() {
            Some((oldest, _)) if listed.len() >= DATAFILES_MAX => *oldest,
            _ => self.origin(datafile),
        };
        let sum = self.losses.bytes.entry(datafile).or_default();
        *sum = sum.saturating_add(bytes);
        self.losses.since.get_or_insert_with(Instant::now);
    }

    /// Adds the differences between the counters in `before` and in `changes`.
    fn add_rows(
        &mut self,
        before: &impl ReadRows,
        changes: &Layer,
        is_share: bool,
    ) -> Result<(), TableError> {
        let counters = (Bound::Included(&b"l"[..]), Bound::Excluded(&b"m"[..]));
        for (key, value) in changes.range::<[u8], _>(counters) {
            let old: u64 = before.get_as(key)?.unwrap_or(0);
            let new = value.as_ref().map(|value| rows::decode::<u64>(key, value));
            let lost = old
                .wrapping_sub(new.transpose()?.unwrap_or(0))
                .cast_signed();
            if lost > 0 || (lost < 0 && is_share) {
                self.add_loss(DatafileId(number_in(key, 1)?), lost);
            }
        }
        Ok(())
    }
}

/// The losses that wait to be taken, or `None` while nobody counts them.
#[derive(Debug, Default)]
pub(super) struct LossLog(Mutex<Option<CountedLosses>>);

impl Namespace {
    /// Begins to count losses from zero. Returns the newest datafile that files have used so far, or 0. Blocking.
    pub fn count_losses(&self) -> Result<DatafileId, NamespaceError> {
        *self.loss_log.0.lock() = Some(CountedLosses::default());
        let newest = self.table.view().last(b"l", b"m")?;
        let newest = newest.map(|(key, _)| number_in(&key, 1)).transpose();
        Ok(DatafileId(newest.map_err(TableError::from)?.unwrap_or(0)))
    }

    /// Returns the losses since the last call. Does not wait for operations.
    pub fn take_losses(&self) -> Losses {
        let mut counted = self.loss_log.0.lock();
        let losses = counted.as_mut().map(|counted| &mut counted.losses);
        losses.map(std::mem::take).unwrap_or_default()
    }

    /// Counts the losses of an operation that is about to be committed. The caller holds the lock of the operations.
    pub(super) fn note_losses(&self, operation: &Operation, changes: &Layer) {
        let mut counted = self.loss_log.0.lock();
        let Some(counted) = counted.as_mut() else {
            return;
        };
        if let Action::Relocate {
            copies, sources, ..
        } = &operation.action
        {
            for (copy, (source, _)) in copies.iter().zip(sources) {
                counted.add_copy(*source, copy.datafile);
            }
            return;
        }
        match operation.action {
            // No program has removed these bytes.
            Action::MarkLost { .. } => return,
            Action::Unlink { reap: false, .. } | Action::Rename { reap: false, .. } => {
                counted
                    .unlinked_at
                    .take_if(|at| at.elapsed() > REAP_DELAY_MAX);
                counted.unlinked_at.get_or_insert_with(Instant::now);
            }
            Action::Reap { .. } => {
                let unlinked_at = counted
                    .unlinked_at
                    .take()
                    .filter(|at| at.elapsed() <= REAP_DELAY_MAX);
                counted.losses.since = counted.losses.since.into_iter().chain(unlinked_at).min();
            }
            _ => {}
        }
        let is_share = matches!(operation.action, Action::Share { .. });
        self.count_rows(counted, changes, is_share);
    }

    /// Like [`Self::note_losses`], for a step of a long cut.
    pub(super) fn note_freed_rows(&self, changes: &Layer) {
        if let Some(counted) = self.loss_log.0.lock().as_mut() {
            self.count_rows(counted, changes, false);
        }
    }

    fn count_rows(&self, counted: &mut CountedLosses, changes: &Layer, is_share: bool) {
        // The operation is in the journal already, so it cannot fail any more.
        if let Err(error) = counted.add_rows(&self.table.view(), changes, is_share) {
            tracing::warn!(%error, "what an operation has overwritten or removed cannot be counted");
        }
    }
}
