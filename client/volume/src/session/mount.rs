//! The parts of a recovered mount, and the operations that involve several parts: sealing, fencing and the
//! report for `status`.
//!
//! All calls go one way, from here to the parts; no part knows this module. The session, its event loop and the lease
//! renewal share one `Mount`.

use super::checkpoints::RoutineCheckpoints;
use super::damage::lost::LostContents;
use super::deferred_checkpoint::DeferredCheckpoint;
use super::role::disk_watch::DiskHealth;
use super::role::owner::RoleOwner;
use super::snapshots::SnapshotKeeper;
use crate::cache::Cache;
use crate::compaction::{Compaction, CompactionError};
use crate::push::Pusher;
use crate::push::committed_data::CommittedData;
use crate::recover::Gap;
use crate::store::LocalStore;
use crate::tail::progress::TailProgress;
use parking_lot::Mutex;
use qsfs_fs::filesystem::FileSystem;
use qsfs_fs::namespace::Namespace;
use qsfs_fs::namespace::Time;
use qsfs_proto::api::{ClientReport, UploadReport};
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio_util::sync::CancellationToken;

/// What the owner is told about a namespace with a memory error.
pub(super) const CHANGED_ROWS: &str = "names or attributes of files changed";

/// The parts of a recovered volume that the session shares with its tasks.
pub(super) struct Mount {
    /// The id of the volume, which log lines show.
    pub(super) volume: VolumeId,
    /// When the volume was created, ms since the Unix epoch. An offline session learns this later.
    pub(super) created_ms: AtomicU64,
    pub(super) store: Arc<LocalStore>,
    pub(super) filesystem: Arc<FileSystem>,
    pub(super) cache: Arc<Cache>,
    pub(super) committed: Arc<CommittedData>,
    pub(super) compaction: Compaction,
    pub(super) keeper: SnapshotKeeper,
    pub(super) role: RoleOwner,
    pub(super) tail: Arc<TailProgress>,
    pub(super) deferred: Arc<DeferredCheckpoint>,
    pub(super) disk: DiskHealth,
    /// File contents that exist nowhere any more.
    pub(super) lost: Mutex<LostContents>,
    /// A message for users that says why the namespace ends before the head. `None` if the journal has no gap.
    pub(super) gap: Option<String>,
    /// Set when a checkpoint must be taken regardless of the size of the journals, for example to replace journals that
    /// this machine has applied but that are missing on the backends.
    pub(super) checkpoint_wanted: AtomicBool,
    pub(super) checkpoints: RoutineCheckpoints,
}

impl Mount {
    pub(super) fn pusher(&self) -> Option<Pusher> {
        self.role.pusher()
    }

    pub(super) fn namespace(&self) -> &Arc<Namespace> {
        self.filesystem.namespace()
    }

    /// Wakes the push queue, so that it checks the store for work.
    pub(super) fn notify_pusher(&self) {
        if let Some(pusher) = self.pusher() {
            pusher.notify();
        }
    }

    /// Closes the open datafiles, so that they are sealed and pushed. Blocking.
    pub(super) fn seal(&self) {
        if self.pusher().is_some() {
            if self.checkpoints.take_journal_request() {
                self.append_released(self.committed.take_released());
            }
            self.list_dead();
            self.store.rotate();
        }
    }

    /// Gives the store the list of dead datafiles for the journal that is closed next. Blocking.
    pub(super) fn list_dead(&self) {
        if self.namespace().has_memory_error() {
            return;
        }
        self.journal_released();
        if let Err(error) = self.compaction.confirm_unused() {
            tracing::warn!(%error, "cannot look for unused datafiles; they are released later");
        }
        self.store.list_dead(self.committed.dead());
    }

    /// Reclaims the space of dead data, if compaction is due. Blocking.
    pub(super) fn compact(&self, cancelled: &CancellationToken) {
        if self.filesystem.write_period().is_none()
            || self.store.fenced().is_some()
            || self.namespace().has_memory_error()
        {
            return;
        }
        match self.free_space(cancelled) {
            Ok(()) | Err(CompactionError::Cancelled) => {}
            Err(error) => tracing::warn!(%error, "compaction ended early; it is tried again soon"),
        }
        // The scan has found a changed row. The repair follows a seal.
        if self.namespace().has_memory_error() {
            self.seal_journal();
        }
    }

    fn free_space(&self, cancelled: &CancellationToken) -> Result<(), CompactionError> {
        if self.compaction.run(cancelled)? || self.dead_data_is_left() {
            self.seal_journal();
        } else if self.namespace().snapshot_bytes() > 0 && self.compaction.stays_nearly_full()? {
            // Removing a snapshot is the last resort, because users may want its files back.
            self.remove_oldest_scheduled(cancelled);
        }
        Ok(())
    }

    /// Seals a journal even if nothing was written, because the list of unused datafiles can only be committed together
    /// with a journal. Blocking.
    pub(super) fn seal_journal(&self) {
        if self.store.at_risk().bytes == 0 {
            self.append_released(self.committed.take_released());
        }
        self.seal();
    }

    /// Whether enough dead data is listed to be worth a journal, and no unpushed journal exists that would carry the
    /// list.
    fn dead_data_is_left(&self) -> bool {
        let bytes = self.committed.dead_bytes(&self.store.listed_dead());
        self.store.at_risk().bytes == 0 && self.compaction.is_worth_a_journal(bytes)
    }

    /// Notes released datafiles in the journal, but only if the journal is about to be pushed anyway. Otherwise this
    /// note alone would leave unpushed bytes after every sync.
    fn journal_released(&self) {
        if self.store.at_risk().bytes == 0 || self.store.fenced().is_some() {
            return;
        }
        let released = self.committed.take_released();
        if !released.is_empty() {
            self.append_released(released);
        }
    }

    fn append_released(&self, released: Vec<DatafileId>) {
        let noted = self.filesystem.datafiles_released(released, Time::now());
        if let Err(error) = noted {
            tracing::warn!(%error, "released datafiles cannot be noted in the journal and stay listed as dead");
        }
    }

    /// Notes that the local state was compared with these records of metad. `began_anew` is the epoch at which the
    /// cluster started after its last restore from a backup.
    pub(super) fn compared(&self, began_anew: u64, records: &[EncodingRecord], lost: LostContents) {
        self.committed.replace(records);
        *self.lost.lock() = lost;
        self.store
            .catalog()
            .unverified()
            .keep_all(&self.store, began_anew);
        self.cache.compared(began_anew);
    }

    /// What the lease renewal reports to metad.
    pub(super) fn client_report(&self) -> ClientReport {
        let store = &self.store;
        let risk = store.at_risk();
        let now_ms = qsfs_proto::clock::now_ms();
        let blocked = || self.pusher()?.status().blocked;
        let backlog = store.backlog().status();
        ClientReport {
            at_risk_bytes: risk.bytes,
            at_risk_age_s: risk
                .oldest_ms
                .map_or(0, |oldest| now_ms.saturating_sub(oldest) / 1000),
            local_bytes: store.local_bytes(),
            push_blocked: store
                .failure()
                .or_else(|| self.disk.problem_of_writer())
                .or_else(blocked)
                .or_else(|| store.unreadable())
                .or_else(|| store.catalog().unverified().get().problem.clone())
                .or_else(|| self.missing())
                .unwrap_or_default(),
            tail: self.tail.report(self.namespace().applied_sequence()),
            disk_full: self.cache.full().unwrap_or_default(),
            snapshot_bytes: self.namespace().snapshot_bytes(),
            snapshots: self.keeper.range(),
            excess_dead_bytes: self.compaction.excess_dead_bytes(),
            is_nearly_full: self.compaction.is_nearly_full(),
            wanted_bytes: Some(
                self.compaction
                    .volume_store
                    .wanted_bytes(blocked().is_some()),
            ),
            slowdown: store
                .backlog()
                .slowdown()
                .map(|why| why.to_string())
                .unwrap_or_default(),
            overdue_snapshot: self.keeper.overdue(std::time::Instant::now()),
            upload: backlog.moving.then_some(UploadReport {
                left_bytes: backlog.left_bytes,
                bytes_per_s: backlog.bytes_per_s,
                eta_s: backlog.eta_s,
            }),
        }
    }

    /// Returns a message for users about missing journals or lost file contents, or `None` if nothing is missing.
    pub(super) fn missing(&self) -> Option<String> {
        self.gap.clone().or_else(|| self.still_lost().text())
    }

    /// Returns the contents without a record that files or snapshots still use.
    pub(super) fn still_lost(&self) -> parking_lot::MutexGuard<'_, LostContents> {
        let mut lost = self.lost.lock();
        lost.retain(|id| !matches!(self.namespace().live_bytes(id), Ok(0)));
        lost
    }
}

/// Logs that the namespace ends before a gap in the journal, and returns the same message for users.
pub(super) fn report_gap(gap: Gap, namespace: &Namespace) -> String {
    let age = Time::now().seconds - namespace.clock().seconds;
    let text = format!(
        "operations {} to {} of the volume's journal are missing, and later ones cannot be read: the volume is mounted \
         read-only in its state before them, {} min old. The machine that wrote them may still have them: mount the \
         volume there with its old state directory",
        gap.after + 1,
        gap.before - 1,
        age.max(0) / 60,
    );
    tracing::error!("{text}");
    text
}
