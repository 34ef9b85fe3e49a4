//! Decides when a writer takes a checkpoint, and whether later journals wait for it.

use super::mount::{CHANGED_ROWS, Mount};
use crate::push::staged_checkpoint::StagedCheckpoint;
use crate::push::transfer::TransferContext;
use crate::push::{Pusher, checkpoint};
use crate::recover::repair::repair_namespace;
use crate::recover::replay::{Beginning, MetaDatafile};
use crate::store::catalog::LocalFile;
use crate::store::layout::Stage;
use parking_lot::Mutex;
use qsfs_zstor::id::{DatafileId, Stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A checkpoint of up to this size takes no longer than the two journals that a staged one needs.
const SMALL_BYTES: u64 = 1 << 20;
/// A checkpoint is not expected to be small after more rows than these have changed, for example by a clone.
const SMALL_ROWS: u64 = 20_000;
/// A volume is at rest if fewer than [`REST_ROWS`] rows have changed for this long.
const REST_AFTER: Duration = Duration::from_secs(30);
const REST_ROWS: u64 = 1_000;

/// How a due checkpoint reaches the backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CheckpointRoute {
    /// In the push queue, before all later journals.
    Queued,
    Staged,
}

/// The time since the last burst of changes.
#[derive(Debug, Clone, Copy)]
struct QuietSpell {
    since: Instant,
    /// The changed rows of the namespace at that time.
    rows: u64,
    is_rest: bool,
    /// Whether the event loop was told of this rest.
    is_announced: bool,
}

/// The state of the checkpoints that only make a new mount quicker.
#[derive(Debug, Default)]
pub(super) struct RoutineCheckpoints {
    staged: watch::Sender<Option<StagedCheckpoint>>,
    /// The staged checkpoint needs a later journal, even if nothing is written.
    is_journal_wanted: AtomicBool,
    /// The changed rows of the namespace at the last checkpoint, or when this mount became the writer.
    rows_before: AtomicU64,
    quiet: Mutex<Option<QuietSpell>>,
}

impl RoutineCheckpoints {
    pub(super) fn is_staged(&self) -> bool {
        self.staged.borrow().is_some()
    }

    pub(super) fn take_journal_request(&self) -> bool {
        self.is_journal_wanted.swap(false, Ordering::AcqRel)
    }
}

/// Returns the task of a new writer that pushes each staged checkpoint. It runs until it is dropped.
pub(super) fn run(
    context: TransferContext,
    mount: Arc<Mount>,
    pusher: Pusher,
) -> impl Future<Output = ()> {
    let checkpoints = &mount.checkpoints;
    let left = block_in_place(|| StagedCheckpoint::load(&mount.store));
    checkpoints.staged.send_replace(left);
    (checkpoints.rows_before).store(mount.namespace().changed_rows(), Ordering::Relaxed);
    *checkpoints.quiet.lock() = None;
    async move {
        let checkpoints = &mount.checkpoints;
        // The event loop writes the journal, because it rests while nothing may be added, as at the end of a handover.
        let ask_for_journal = || {
            checkpoints.is_journal_wanted.store(true, Ordering::Release);
            mount.store.ask_for_seal();
        };
        let mut staged = checkpoints.staged.subscribe();
        while let Ok(Some(next)) = staged.wait_for(Option::is_some).await.map(|next| *next) {
            next.push(&context, &pusher, &ask_for_journal).await;
            checkpoints.staged.send_replace(None);
            // Much may have changed during the upload.
            *checkpoints.quiet.lock() = None;
        }
    }
}

impl Mount {
    /// Notes how much has changed by now. Returns true once for each rest, as soon as the disks may be woken.
    pub(super) fn has_come_to_rest(&self, may_wake_disks: bool, now: Instant) -> bool {
        let rows = self.namespace().changed_rows();
        let mut quiet = self.checkpoints.quiet.lock();
        quiet.take_if(|spell| rows - spell.rows >= REST_ROWS);
        let spell = quiet.get_or_insert(QuietSpell {
            since: now,
            rows,
            is_rest: false,
            is_announced: false,
        });
        spell.is_rest = now - spell.since >= REST_AFTER;
        spell.is_rest && may_wake_disks && !std::mem::replace(&mut spell.is_announced, true)
    }

    fn is_at_rest(&self) -> bool {
        let rows = self.namespace().changed_rows();
        let quiet = *self.checkpoints.quiet.lock();
        quiet.is_some_and(|spell| spell.is_rest && rows.saturating_sub(spell.rows) < REST_ROWS)
    }

    /// Takes a checkpoint if one is due, and repairs rows that have changed in memory. Blocking.
    pub(super) fn take_due_checkpoint(&self, cancelled: &CancellationToken) {
        if !self.namespace().has_memory_error() {
            self.take_if_due(cancelled);
        }
        if self.namespace().has_memory_error() && self.repair_namespace() {
            self.take_if_due(cancelled);
        }
    }

    /// Has a checkpoint taken, after which the present does not need this journal, unless there is one already.
    pub(super) fn replace_by_checkpoint(&self, journal: DatafileId) {
        let files = self.store.catalog().all();
        if !files
            .iter()
            .any(|file| file.checkpoint && file.name.id > journal)
        {
            self.checkpoint_wanted.store(true, Ordering::Release);
            block_in_place(|| self.seal_journal());
        }
    }

    /// Returns whether the namespace is repaired.
    fn repair_namespace(&self) -> bool {
        let Some(pusher) = self.pusher() else {
            return false;
        };
        qsfs_disk::memory_errors::note(&CHANGED_ROWS);
        // Without the checkpoint, the journals would seem to have a gap.
        if self.deferred.missing_bytes().is_some() {
            return false;
        }
        let recover_from = pusher.status().head.recover_from;
        let repaired = repair_namespace(&self.store, self.namespace(), recover_from);
        match &repaired {
            Ok(()) => self.checkpoint_wanted.store(true, Ordering::Release),
            Err(error) => {
                tracing::warn!(%error, "the namespace cannot be rebuilt now; the next seal tries again")
            }
        }
        repaired.is_ok()
    }

    fn take_if_due(&self, cancelled: &CancellationToken) {
        let Some(route) = self.due_checkpoint() else {
            return;
        };
        self.list_dead();
        let rows = self.namespace().changed_rows();
        let taken = match route {
            CheckpointRoute::Queued => checkpoint::take(&self.store, self.namespace()).map(|id| {
                self.checkpoint_wanted.store(false, Ordering::Release);
                Some(id)
            }),
            CheckpointRoute::Staged => self.stage_checkpoint(cancelled),
        };
        match taken {
            Ok(Some(datafile)) => {
                self.checkpoints.rows_before.store(rows, Ordering::Relaxed);
                tracing::info!(volume = %self.volume, %datafile, "a checkpoint was taken");
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "no checkpoint could be taken; the next seal tries again");
            }
        }
    }

    /// Takes a checkpoint that is pushed in the background. No other one may be staged. Blocking.
    pub(super) fn stage_checkpoint(
        &self,
        cancelled: &CancellationToken,
    ) -> Result<Option<DatafileId>, checkpoint::CheckpointError> {
        let staged = StagedCheckpoint::take(&self.store, self.namespace(), cancelled)?;
        self.checkpoints.staged.send_replace(staged);
        Ok(staged.map(|staged| staged.id))
    }

    fn is_checkpoint(&self, file: &LocalFile) -> bool {
        let meta = MetaDatafile {
            id: file.name.id,
            path: self.store.path_of(file),
        };
        // The flag is not set on datafiles that were fetched, or pushed before this mount.
        file.checkpoint
            || matches!(
                Beginning::of(self.store.media(), &meta),
                Some(Beginning::Checkpoint(_))
            )
    }

    fn due_checkpoint(&self) -> Option<CheckpointRoute> {
        let pusher = self.pusher().filter(|_| self.store.fenced().is_none())?;
        if self.checkpoint_wanted.load(Ordering::Acquire) {
            return Some(CheckpointRoute::Queued);
        }
        // Check this before the catalog is read, so that a checkpoint that is sealed meanwhile is seen here or in the
        // catalog.
        if self.checkpoints.is_staged() || self.store.is_sealing_checkpoint() {
            return None;
        }
        let recover_from = pusher.status().head.recover_from;
        let mut meta = self.store.catalog().all();
        meta.retain(|file| file.name.stream == Stream::Meta && file.name.id >= recover_from);
        // The status shows a commit a moment after the catalog.
        let is_newer =
            |file: &LocalFile| file.name.stage == Stage::Sealed || file.name.id > recover_from;
        if meta.iter().any(|file| file.checkpoint && is_newer(file)) {
            return None;
        }
        let local_checkpoint_bytes = meta
            .first()
            .filter(|file| file.name.id == recover_from && self.is_checkpoint(file))
            .map_or(0, |file| file.bytes);
        let journal_bytes =
            meta.iter().map(|file| file.bytes).sum::<u64>() - local_checkpoint_bytes;
        let checkpoint_bytes = self
            .deferred
            .missing_bytes()
            .unwrap_or(local_checkpoint_bytes);
        let rows_before = self.checkpoints.rows_before.load(Ordering::Relaxed);
        let rows = self.namespace().changed_rows() - rows_before;
        let is_due = checkpoint::due(journal_bytes, checkpoint_bytes)
            || checkpoint::due_by_count(meta.len() as u64, checkpoint_bytes)
            || (self.is_at_rest()
                && checkpoint::due_at_rest(journal_bytes, rows, checkpoint_bytes));
        // A checkpoint that does not fit would take the room of the journals, also of the deletions that make room. It
        // is measured only if it may not fit: the rows of a file take up to twice as much as its records.
        let most_bytes = checkpoint_bytes.saturating_add(journal_bytes.saturating_mul(2));
        let fits = || {
            (self.compaction.volume_store.room_for_names()).is_none_or(|room_bytes| {
                // The attempt to take the checkpoint reports rows that cannot be read.
                most_bytes <= room_bytes
                    || checkpoint::fits(self.namespace(), room_bytes).unwrap_or(true)
            })
        };
        (is_due && fits()).then_some(match most_bytes <= SMALL_BYTES && rows <= SMALL_ROWS {
            true => CheckpointRoute::Queued,
            false => CheckpointRoute::Staged,
        })
    }
}
