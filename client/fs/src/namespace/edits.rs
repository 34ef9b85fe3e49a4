//! Collects which extents and names the operations change, so that a caller can keep its knowledge of a large tree
//! current without scanning the tree again.
//!
//! The edits are taken from the changed rows, so they cover every kind of operation, on a writer and on a follower.
//! Nothing is collected while nobody watches.

use super::extents::FileExtent;
use super::rows::{self, Dirent, number_in};
use super::table::{Layer, TableError};
use super::{Action, Ino, Namespace, Operation};
use fjall::Slice;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::Notify;

/// The maximum number of extents and names that wait to be taken. They need about 80 bytes each.
const EDITS_MAX: usize = 200_000;

/// What the operations have changed since the edits were last taken.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Edits {
    /// The newest state of each changed extent, by its file and its offset there. `None` if the extent was removed.
    pub extents: BTreeMap<(Ino, u64), Option<FileExtent>>,
    /// Directories with an inode that got a name in them, or with `None` if they lost a name.
    pub names: BTreeSet<(Ino, Option<Ino>)>,
    /// Whether compaction has moved data. This is the only change of a snapshot, and `extents` does not describe it.
    pub snapshots_moved: bool,
    /// Whether anything may have changed without being listed here.
    pub incomplete: bool,
}

impl Edits {
    fn incomplete() -> Self {
        Self {
            incomplete: true,
            ..Self::default()
        }
    }

    fn add_row(&mut self, key: &[u8], value: Option<&Slice>) -> Result<(), TableError> {
        match key.first() {
            Some(b'e') => {
                let extent = value.map(|value| FileExtent::decode(key, value));
                let place = (Ino(number_in(key, 1)?), number_in(key, 9)?);
                self.extents.insert(place, extent.transpose()?);
            }
            Some(b'd') => {
                let entry = value.map(|value| rows::decode::<Dirent>(key, value));
                let child = entry.transpose()?.map(|entry| Ino(entry.ino));
                self.names.insert((Ino(number_in(key, 1)?), child));
            }
            _ => {}
        }
        Ok(())
    }

    fn add_rows(&mut self, changes: &Layer) {
        let mut rows = changes.iter();
        let added = rows.try_for_each(|(key, value)| self.add_row(key, value.as_ref()));
        if added.is_err() || self.extents.len() + self.names.len() > EDITS_MAX {
            *self = Self::incomplete();
        }
    }
}

/// The edits that wait to be taken, or `None` while nobody watches.
#[derive(Debug, Default)]
pub(super) struct EditLog {
    edits: Mutex<Option<Edits>>,
    added: Notify,
}

impl Namespace {
    /// Begins or ends the collection of edits. A namespace can have one watcher.
    pub fn watch_edits(&self, watch: bool) {
        self.while_locked(|| {
            let mut edits = self.edit_log.edits.lock();
            *edits = watch.then(|| edits.take().unwrap_or_default());
        });
    }

    /// Completes when an operation was applied while edits were being collected.
    pub async fn edited(&self) {
        self.edit_log.added.notified().await;
    }

    /// Returns the edits since the last call. All of them are visible to readers. Blocking.
    pub fn take_edits(&self) -> Edits {
        let take = || self.edit_log.edits.lock().as_mut().map(std::mem::take);
        self.while_locked(take).unwrap_or_default()
    }

    /// Notes the rows that an operation is about to commit. The caller holds the lock of the operations.
    pub(super) fn note_edits(&self, operation: &Operation, changes: &Layer) {
        let moves_data = matches!(
            operation.action,
            Action::Relocate { .. } | Action::MarkLost { .. }
        );
        self.note_edited_rows(changes, moves_data);
    }

    /// Like [`Self::note_edits`], also for rows of no operation.
    pub(super) fn note_edited_rows(&self, changes: &Layer, moves_data: bool) {
        let mut edits = self.edit_log.edits.lock();
        let Some(edits) = edits.as_mut() else { return };
        if self.shows_snapshot() {
            // The rows describe the present state, which this namespace does not show.
            edits.incomplete |= moves_data;
        } else if !edits.incomplete {
            edits.snapshots_moved |= moves_data;
            edits.add_rows(changes);
        }
        self.edit_log.added.notify_one();
    }

    /// Notes that a checkpoint is about to replace all rows. The caller holds the lock of the operations.
    pub(super) fn note_replacement(&self) {
        self.break_feed();
        self.forget_undo(u64::MAX);
        if let Some(edits) = self.edit_log.edits.lock().as_mut() {
            *edits = Edits::incomplete();
            self.edit_log.added.notify_one();
        }
    }
}
