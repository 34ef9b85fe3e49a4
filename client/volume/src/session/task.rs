//! A task of a session that can be stopped, and ends when it is dropped.

use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

pub(super) struct SessionTask<T> {
    handle: JoinHandle<T>,
    cancel: DropGuard,
}

impl<T: Send + 'static> SessionTask<T> {
    /// Takes a task that ends when this token is cancelled.
    pub(super) fn new(handle: JoinHandle<T>, cancelled: CancellationToken) -> Self {
        Self {
            handle,
            cancel: cancelled.drop_guard(),
        }
    }

    pub(super) fn spawn<F: Future<Output = T> + Send + 'static>(
        run: impl FnOnce(CancellationToken) -> F,
    ) -> Self {
        let cancelled = CancellationToken::new();
        Self::new(tokio::spawn(run(cancelled.clone())), cancelled)
    }

    /// Cancels the task and waits for its result. Returns `None` if the task has panicked.
    pub(super) async fn stop(self) -> Option<T> {
        drop(self.cancel);
        self.handle.await.ok()
    }
}
