//! The threads of a namespace. The commit thread appends writes. The sync thread syncs what the commit thread has
//! appended, and is started when large values arrive fast. The background thread writes snapshots and compacts, and
//! runs only while there is work.

use super::disk_waits::DiskWaits;
use super::pipeline::Pipeline;
use super::queue::{CommitQueue, NextWork, QueuedBatch};
use super::settings::NamespaceSettings;
use super::shared_disk::SharedDisk;
use super::store::DatafileStore;
use super::{EngineError, SyncPolicy};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering, fence};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Smallest batch worth handing to the sync thread, in bytes and as a fraction of a datafile; the
/// smaller one applies.
pub(super) const PIPELINED_BYTES: u64 = 512 << 10;
const PIPELINED_PART: u64 = 16;
/// After this long without writes, the active datafile is marked as durable.
const IDLE_AFTER: Duration = Duration::from_millis(500);
/// Compaction pauses for this multiple of its working time, so that the disk is mostly free for
/// writes.
const REST_FACTOR: u32 = 3;
/// Longest pause after one batch.
const REST_MAX: Duration = Duration::from_millis(500);
/// With less free space than this many datafiles, compaction does not pause.
const HURRY_DATAFILES: u64 = 4;
/// Number of datafiles that the search for work looks at for each commit, on average.
const SEARCHED_DATAFILES_PER_COMMIT: usize = 256;

impl NamespaceInner {
    /// Stop compaction while the namespace changes as a whole. The namespace is not closed while
    /// the guard is held.
    pub(super) fn exclusive(&self) -> Result<MutexGuard<'_, ()>, EngineError> {
        let guard = self.maintenance.interrupt();
        if self.is_closing() {
            return Err(EngineError::Closed);
        }
        Ok(guard)
    }
}

/// The state that the threads of a namespace share.
pub(super) struct NamespaceInner {
    pub(super) name: String,
    pub(super) store: DatafileStore,
    pub(super) settings: RwLock<NamespaceSettings>,
    pub(super) queue: CommitQueue,
    pub(super) pipeline: Pipeline,
    pub(super) disk_waits: DiskWaits,
    pub(super) closing: AtomicBool,
    /// Notified when `closing` is set.
    pub(super) on_close: tokio::sync::Notify,
    pub(super) compaction: bool,
    pub(super) shared_disk: Arc<SharedDisk>,
    /// Held while datafiles other than the active one change.
    pub(super) maintenance: Maintenance,
}

/// Serializes access to complete datafiles between the background thread and operations that
/// interrupt it.
#[derive(Default)]
pub(super) struct Maintenance {
    running: AtomicBool,
    interrupts: AtomicU32,
    /// Commits since the last search for work.
    unsearched_commits: AtomicUsize,
    exclusive: Mutex<()>,
    pause_lock: Mutex<()>,
    wake: Condvar,
}

impl Maintenance {
    /// Interrupt the background thread and keep it out until the guard is dropped.
    pub(super) fn interrupt(&self) -> MutexGuard<'_, ()> {
        self.interrupts.fetch_add(1, Ordering::AcqRel);
        self.wake();
        let guard = self.exclusive.lock();
        self.interrupts.fetch_sub(1, Ordering::AcqRel);
        guard
    }

    /// Pause for a time, or until `keep_going` returns false after a wake-up.
    pub(super) fn pause(&self, time: Duration, keep_going: &dyn Fn() -> bool) {
        let until = Instant::now() + time;
        let mut pause_lock = self.pause_lock.lock();
        while keep_going() && !self.wake.wait_until(&mut pause_lock, until).timed_out() {}
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.load(Ordering::Acquire)
    }

    pub(super) fn wake(&self) {
        // Taking the lock ensures that a thread between its check and its pause is woken.
        drop(self.pause_lock.lock());
        self.wake.notify_all();
    }
}

/// The sync thread as seen by the commit thread.
#[derive(Default)]
struct SyncThread {
    /// Started on first use.
    thread: Option<JoinHandle<()>>,
    /// Other writes arrived while the last batch was in progress.
    contended: bool,
}

impl SyncThread {
    /// Start the thread if necessary. Returns false if that fails; then every batch is synced
    /// before the next one is appended.
    fn ensure_started(&mut self, shared: &Arc<NamespaceInner>) -> bool {
        if self.thread.is_none() {
            let syncing = Arc::clone(shared);
            let started = std::thread::Builder::new()
                .name("zdb-sync".to_owned())
                .spawn(move || syncing.sync_loop());
            match started {
                Ok(thread) => self.thread = Some(thread),
                Err(error) => tracing::warn!(%error, "cannot start the sync thread"),
            }
        }
        self.thread.is_some()
    }
}

pub(super) fn unix_seconds() -> u32 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since| {
        u32::try_from(since.as_secs()).unwrap_or(u32::MAX)
    })
}

impl NamespaceInner {
    pub(super) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    pub(super) fn commit_loop(self: Arc<Self>) {
        let interval = match self.store.sync {
            SyncPolicy::Always => None,
            SyncPolicy::Interval(interval) => Some(interval),
        };
        // When to sync with `SyncPolicy::Interval`, and when to mark an idle datafile.
        let mut sync_at: Option<Instant> = None;
        let mut idle_at = Some(Instant::now() + IDLE_AFTER);
        let mut syncer = SyncThread::default();
        loop {
            match self
                .queue
                .next(sync_at.or(idle_at), self.store.pace.linger())
            {
                NextWork::Closed => break,
                NextWork::Batch(batch) => {
                    self.commit(batch, &mut syncer);
                    let now = Instant::now();
                    sync_at = sync_at.or(interval.map(|interval| now + interval));
                    idle_at = Some(now + IDLE_AFTER);
                }
                NextWork::TimedOut if sync_at.is_none() => {
                    idle_at = None;
                    self.store.mark_idle();
                    if self
                        .maintenance
                        .unsearched_commits
                        .swap(0, Ordering::Relaxed)
                        > 0
                    {
                        self.start_maintenance();
                    }
                }
                NextWork::TimedOut => {}
            }
            if sync_at.is_some_and(|due| due <= Instant::now()) {
                sync_at = None;
                // A failure stops the namespace; the next write reports it.
                if let Err(error) = self.store.sync_active() {
                    tracing::error!(dir = %self.store.dir.display(), %error, "cannot sync the active datafile");
                }
            }
        }
        self.pipeline.close();
        if let Some(thread) = syncer.thread.take() {
            let _ = thread.join();
        }
    }

    /// Append a batch, then sync and answer it, or leave that to the sync thread.
    fn commit(self: &Arc<Self>, batch: QueuedBatch, syncer: &mut SyncThread) {
        let mut staged = self.stage_with_space(&batch.operations);
        let behind = self.pipeline.is_busy();
        // With a single client there is nothing to append during the sync.
        let least = PIPELINED_BYTES.min(self.store.datafile_bytes / PIPELINED_PART);
        let large = staged.needs_sync() && staged.bytes() as u64 >= least;
        let contended = syncer.contended || !self.queue.is_empty() || self.store.pace.is_slow();
        if behind || (large && contended && syncer.ensure_started(self)) {
            syncer.contended = behind || !self.queue.is_empty();
            self.store.add_pending_keys(&staged);
            let bytes_max = self.store.pace.unsynced_bytes_max();
            self.pipeline.push(batch, staged, bytes_max);
            return;
        }
        self.disk_waits
            .during(|| self.store.sync_and_publish(std::iter::once(&mut staged)));
        syncer.contended = !self.queue.is_empty();
        batch.answer(staged.into_outcomes());
        self.start_maintenance_after_commit();
    }

    fn sync_loop(self: &Arc<Self>) {
        while let Some(mut taken) = self.pipeline.take(&self.store.pace) {
            let staged = taken.iter_mut().map(|(_, staged)| staged);
            self.disk_waits
                .during(|| self.store.sync_and_publish(staged));
            let batches = taken.len();
            let bytes = taken.iter().map(|(_, staged)| staged.bytes()).sum();
            for (batch, staged) in taken {
                batch.answer(staged.into_outcomes());
            }
            self.pipeline.done(batches, bytes);
            self.start_maintenance_after_commit();
        }
    }

    /// The search for work looks at every datafile. A large namespace therefore searches only after some commits, and
    /// when it becomes idle.
    fn start_maintenance_after_commit(self: &Arc<Self>) {
        let datafiles = self.store.state.read().readers.len();
        let unsearched = &self.maintenance.unsearched_commits;
        if unsearched.fetch_add(1, Ordering::Relaxed) >= datafiles / SEARCHED_DATAFILES_PER_COMMIT {
            unsearched.store(0, Ordering::Relaxed);
            self.start_maintenance();
        }
    }

    /// Start the background thread if there is work and it is not running.
    pub(super) fn start_maintenance(self: &Arc<Self>) {
        // The caller has stored that space is low and now loads `running`. An ending thread does
        // the reverse. The fences on both sides ensure that at least one sees the other's store.
        fence(Ordering::SeqCst);
        if !self.compaction
            || self.is_closing()
            || self.maintenance.running.load(Ordering::Acquire)
            || !self.has_work()
            || self.maintenance.running.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let shared = Arc::clone(self);
        let started = std::thread::Builder::new()
            .name("zdb-compact".to_owned())
            .spawn(move || shared.maintenance_loop());
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start the compaction thread");
            self.maintenance.running.store(false, Ordering::Release);
        }
    }

    fn has_work(&self) -> bool {
        self.has_garbage()
            || self.store.lacks_snapshots()
            || self.store.lacks_pack()
            || self.store.lacks_manifest()
    }

    fn has_garbage(&self) -> bool {
        self.store.compaction_victim().is_some() || self.store.must_drop_history()
    }

    fn maintenance_loop(&self) {
        loop {
            let ended = self.run_maintenance();
            self.maintenance.running.store(false, Ordering::Release);
            // This fence pairs with the one in `start_maintenance`.
            fence(Ordering::SeqCst);
            self.maintenance.wake();
            // Garbage that was created just before `running` became false did not start a new
            // thread, so check once more.
            if ended.is_err()
                || self.is_closing()
                || !self.has_garbage()
                || self.maintenance.running.swap(true, Ordering::AcqRel)
            {
                return;
            }
        }
    }

    /// Work until nothing is left to do, the namespace closes, or something fails.
    fn run_maintenance(&self) -> Result<(), EngineError> {
        while !self.is_closing() {
            let turn = self.shared_disk.turn.lock();
            match self.step(true) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    self.store.observer.note_error(&error);
                    tracing::warn!(
                        dir = %self.store.dir.display(),
                        %error,
                        "compaction failed; it will be retried after the next writes"
                    );
                    return Err(error);
                }
            }
            drop(turn);
            // Wake writes that wait for free space.
            self.maintenance.wake();
        }
        Ok(())
    }

    /// Write the snapshots that are due, then compact one datafile. Returns false if nothing is
    /// left to do.
    pub(super) fn step(&self, paced: bool) -> Result<bool, EngineError> {
        let exclusive = self.maintenance.exclusive.lock();
        // After closing, the directory may belong to another process.
        if self.is_closing() {
            return Ok(false);
        }
        let interrupted = || self.maintenance.interrupts.load(Ordering::Acquire) > 0;
        let keep_going = || !self.is_closing() && !interrupted();
        let pace = |worked: Duration| {
            if paced && keep_going() && !self.store.is_low_on_space(HURRY_DATAFILES) {
                let rest = worked.saturating_mul(REST_FACTOR).min(REST_MAX);
                self.maintenance.pause(rest, &keep_going);
            }
            keep_going()
        };
        if self.store.lacks_manifest() {
            self.store.write_manifest(|_| true)?;
        }
        self.store.write_snapshots(&pace);
        self.store.write_packs(&pace);
        let more = self.store.compact_step(&pace)?;
        // Run again after an interruption, because the interrupting operation waits for this lock and may create new
        // work.
        let again = interrupted();
        drop(exclusive);
        Ok(more || (again && !self.is_closing()))
    }
}
