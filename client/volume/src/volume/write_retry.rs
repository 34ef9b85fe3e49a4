//! Retries writes that were refused because the local disk is full, or because the backends still hold deleted data.
//!
//! A refused write is repeated when space may have been freed, for as long as the push makes progress, and then for its
//! [`space_patience`].
//!
//! Only writes wait. For any other change, the kernel locks the directory until the request is answered, so waiting
//! would also block `ls` and `stat`.

use futures::future::BoxFuture;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::store_api::Store;
use qsfs_shared::internal::space_patience;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tracing::Span;

/// The limit on the total bytes of all waiting writes. Further writes fail at once.
const WAITING_BYTES_MAX: usize = 1 << 30;
/// The limit on the number of waiting writes, however small they are.
const WAITING_MAX: usize = 4096;

/// Repeats writes that were refused for lack of space, within a limit on the memory of the waiting writes.
#[derive(Clone)]
pub struct WriteRetry {
    store: Arc<dyn Store>,
    /// One permit per byte.
    memory: Arc<Semaphore>,
}

/// Returns how long a write that failed for lack of space may wait for space, or `None` for any other outcome.
fn wait_for_space<T>(outcome: &Result<T, FsError>) -> Option<Duration> {
    space_patience(outcome.as_ref().err()?, false)
}

impl WriteRetry {
    /// Whether a retry is worthwhile: the write failed for lack of space, and space may soon be freed.
    pub fn is_worthwhile<T>(outcome: &Result<T, FsError>) -> bool {
        wait_for_space(outcome).is_some()
    }

    /// Prepares to repeat writes to this store.
    pub fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            memory: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
        }
    }

    /// Repeats a refused write of `bytes` bytes until it succeeds or no more space is expected. `outcome` is the result
    /// of the first attempt.
    ///
    /// Each pause is passed through `interruptible`, which returns `None` if the program was interrupted. Then this
    /// returns `None` too, and nothing was written.
    pub async fn repeat<T: Send + 'static, P: Future<Output = Option<()>>>(
        &self,
        mut outcome: Result<T, FsError>,
        bytes: usize,
        interruptible: impl Fn(BoxFuture<'static, ()>) -> P,
        write: impl Fn() -> Result<T, FsError> + Send + Sync + 'static,
    ) -> Option<Result<T, FsError>> {
        let share = u32::try_from(bytes.max(WAITING_BYTES_MAX / WAITING_MAX)).unwrap_or(u32::MAX);
        let Ok(_memory) = self.memory.try_acquire_many(share) else {
            return Some(outcome);
        };
        let write = Arc::new(write);
        let mut last_progress = Instant::now();
        while wait_for_space(&outcome).is_some_and(|at_most| last_progress.elapsed() < at_most) {
            interruptible(self.store.room_made()).await?;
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
