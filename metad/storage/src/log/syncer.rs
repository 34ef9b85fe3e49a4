//! Makes appends durable, in the order in which they were written.
//!
//! ```text
//! append of a leader   --> queue --> one fdatasync for all that wait --> watermark
//! append of a follower --> the same, then its callback; directly on a fast disk
//! ```
//!
//! If the last sync was fast, the caller syncs itself: handing the work to a thread would take longer than the
//! fdatasync. A leader never does so; see [`super::storage`]. Where no threads may be started (in a simulation), a task
//! does all syncs.

use super::watermark::Watermark;
use crate::environment::{self, BlockingPool};
use crate::raft::TypeConfig;
use openraft::storage::LogFlushed;
use parking_lot::{Condvar, Mutex};
use qsfs_disk::datafile::{DatafileError, SyncHandle};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// If the last sync took less than this, the caller syncs directly instead of waking the thread.
const QUICK: Duration = Duration::from_millis(1);

/// Maximum number of appends of a leader that were reported but are not durable yet. Further appends are reported when
/// they are durable.
const AHEAD_MAX: usize = 1_024;

struct PendingSync {
    handle: SyncHandle,
    /// One past the last index that the sync covers.
    end: u64,
    callback: Option<LogFlushed<TypeConfig>>,
    since: Instant,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<PendingSync>,
    /// When the oldest request of the current sync was made.
    syncing_since: Option<Instant>,
    closed: bool,
}

struct SyncerInner {
    queue: Mutex<Queue>,
    /// Wakes the syncing thread.
    filled: Condvar,
    /// Wakes the syncing task.
    filled_task: Notify,
    /// Duration of the last sync, in µs.
    newest_us: AtomicU64,
    watermark: Watermark,
    has_thread: bool,
}

/// Handle to the syncing thread or task, which ends when the last handle is dropped.
#[derive(Clone)]
pub struct Syncer {
    closing: Arc<Closing>,
}

struct Closing(Arc<SyncerInner>);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.queue.lock().closed = true;
        self.0.wake();
    }
}

impl std::fmt::Debug for Syncer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Syncer")
    }
}

impl Syncer {
    /// Starts the syncing thread. Where no threads may be started, this must be called within a runtime.
    pub fn start(
        watermark: Watermark,
        work: &Arc<dyn BlockingPool>,
    ) -> Result<Self, std::io::Error> {
        let shared = Arc::new(SyncerInner {
            queue: Mutex::default(),
            filled: Condvar::new(),
            filled_task: Notify::new(),
            // The speed of the disk is not known yet, so it counts as slow.
            newest_us: AtomicU64::new(u64::MAX),
            watermark,
            has_thread: work.has_threads(),
        });
        let worker = Arc::clone(&shared);
        if shared.has_thread {
            std::thread::Builder::new()
                .name("raft-log-sync".into())
                .spawn(move || worker.run_thread())?;
        } else {
            tokio::spawn(run_task(worker, Arc::clone(work)));
        }
        Ok(Self {
            closing: Arc::new(Closing(shared)),
        })
    }

    /// Syncs everything that was appended through `handle`, which is everything below `end`, then calls back.
    pub fn flush(&self, handle: SyncHandle, end: u64, callback: LogFlushed<TypeConfig>) {
        let shared = &self.closing.0;
        let request = PendingSync {
            handle,
            end,
            callback: Some(callback),
            since: Instant::now(),
        };
        if shared.waits_in_place() {
            shared.sync(vec![request]);
        } else {
            shared.enqueue(request);
        }
    }

    /// Calls back at once and syncs everything below `end` later. If too much waits already, it does the same as
    /// [`Self::flush`].
    pub fn flush_behind(&self, handle: SyncHandle, end: u64, callback: LogFlushed<TypeConfig>) {
        let shared = &self.closing.0;
        let full = shared.queue.lock().waiting.len() >= AHEAD_MAX;
        let (now, later) = if full {
            (None, Some(callback))
        } else {
            (Some(callback), None)
        };
        shared.enqueue(PendingSync {
            handle,
            end,
            callback: later,
            since: Instant::now(),
        });
        if let Some(callback) = now {
            callback.log_io_completed(Ok(()));
        }
    }

    /// How long the oldest append that is not durable has been waiting.
    pub fn lag(&self) -> Duration {
        let queue = self.closing.0.queue.lock();
        let oldest = queue
            .syncing_since
            .or_else(|| queue.waiting.front().map(|request| request.since));
        oldest.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl SyncerInner {
    fn waits_in_place(&self) -> bool {
        let newest = Duration::from_micros(self.newest_us.load(Ordering::Relaxed));
        self.has_thread && newest < QUICK
    }

    fn wake(&self) {
        if self.has_thread {
            self.filled.notify_one();
        } else {
            self.filled_task.notify_one();
        }
    }

    fn enqueue(&self, request: PendingSync) {
        self.queue.lock().waiting.push_back(request);
        self.wake();
    }

    fn run_thread(&self) {
        loop {
            let batch = {
                let mut queue = self.queue.lock();
                while queue.waiting.is_empty() {
                    if queue.closed {
                        return;
                    }
                    self.filled.wait(&mut queue);
                }
                queue.take()
            };
            self.sync(batch);
            self.queue.lock().syncing_since = None;
        }
    }

    /// One fdatasync serves all requests: syncing a handle whose bytes are already covered returns at once.
    fn sync(&self, batch: Vec<PendingSync>) {
        let mut reached = 0;
        let mut failed: Option<DatafileError> = None;
        let began = std::time::Instant::now();
        for request in &batch {
            match request.handle.sync() {
                Ok(_) => reached = request.end,
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            }
        }
        let took = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.newest_us.store(took, Ordering::Relaxed);
        self.watermark.reach(reached);
        if let Some(error) = &failed {
            tracing::error!(%error, "cannot make the Raft log durable; stopping this node");
            self.watermark.fail(&error.to_string());
        }
        for PendingSync { end, callback, .. } in batch {
            let Some(callback) = callback else {
                continue;
            };
            callback.log_io_completed(match &failed {
                Some(error) if end > reached => Err(std::io::Error::other(error.to_string())),
                _ => Ok(()),
            });
        }
    }
}

async fn run_task(shared: Arc<SyncerInner>, work: Arc<dyn BlockingPool>) {
    loop {
        let batch = {
            let mut queue = shared.queue.lock();
            if queue.closed && queue.waiting.is_empty() {
                return;
            }
            queue.take()
        };
        if batch.is_empty() {
            shared.filled_task.notified().await;
            continue;
        }
        let syncing = Arc::clone(&shared);
        if environment::run_blocking(&work, move || syncing.sync(batch))
            .await
            .is_err()
        {
            shared.watermark.fail("the syncing task ended");
            return;
        }
        shared.queue.lock().syncing_since = None;
    }
}

impl Queue {
    fn take(&mut self) -> Vec<PendingSync> {
        self.syncing_since = self.waiting.front().map(|request| request.since);
        self.waiting.drain(..).collect()
    }
}
