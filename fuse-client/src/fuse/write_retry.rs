//! Retries writes that were refused because the local disk is full, or because the backends still hold deleted data.
//!
//! They wait outside of the worker threads, which remain free for reads, and are repeated when space may have been
//! freed. They wait for as long as the push moves bytes. [`WRITER_WAIT_MAX`] after that, or [`RETURN_WAIT_MAX`] for the
//! backends, the program gets ENOSPC.
//!
//! Only writes wait. For any other change, the kernel locks the directory until it is answered, which would also block
//! `ls` and `stat`.

use super::waits::Wait;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::store_api::{Store, StoreError};
use qsfs_volume::store::WRITER_WAIT_MAX;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tracing::Span;

/// Most data of the writes that wait at the same time. Further writes fail at once.
const WAITING_BYTES_MAX: usize = 1 << 30;
/// Most writes that wait at the same time, however small they are.
const WAITING_MAX: usize = 4096;

/// Repeats refused writes.
#[derive(Clone)]
pub(super) struct WriteRetry {
    store: Arc<dyn Store>,
    /// One permit per byte.
    memory: Arc<Semaphore>,
}

/// Longest wait for the space of deleted data: the backends delete it after ten seconds, and report that.
const RETURN_WAIT_MAX: Duration = Duration::from_secs(60);

/// How long to wait for space if the operation failed for lack of it and there may soon be some.
pub(super) fn wait_for_space<T>(outcome: &Result<T, FsError>) -> Option<Duration> {
    match outcome {
        Err(FsError::Store(StoreError::NoSpace(_))) => Some(WRITER_WAIT_MAX),
        Err(FsError::Store(StoreError::SpaceReturns(_))) => Some(RETURN_WAIT_MAX),
        _ => None,
    }
}

impl WriteRetry {
    pub(super) fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            memory: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
        }
    }

    /// Repeats a refused write of so many bytes until it succeeds or no room is coming. Returns `None` if it is
    /// interrupted. That happens only between two attempts, so nothing was written then.
    pub(super) async fn repeat<T: Send + 'static>(
        &self,
        mut outcome: Result<T, FsError>,
        bytes: usize,
        wait: &Wait,
        write: impl Fn() -> Result<T, FsError> + Send + Sync + 'static,
    ) -> Option<Result<T, FsError>> {
        let share = u32::try_from(bytes.max(WAITING_BYTES_MAX / WAITING_MAX)).unwrap_or(u32::MAX);
        let Ok(_memory) = self.memory.try_acquire_many(share) else {
            return Some(outcome);
        };
        let write = Arc::new(write);
        let mut last_progress = Instant::now();
        while wait_for_space(&outcome).is_some_and(|at_most| last_progress.elapsed() < at_most) {
            wait.unless_interrupted(self.store.room_made()).await?;
            let write = Arc::clone(&write);
            let span = Span::current();
            match tokio::task::spawn_blocking(move || span.in_scope(|| write())).await {
                Ok(tried) => outcome = tried,
                // The runtime is shutting down, so the write stays refused.
                Err(_) => break,
            }
            if self.store.room_is_coming() {
                last_progress = Instant::now();
            }
        }
        Some(outcome)
    }
}
