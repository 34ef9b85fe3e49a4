//! Memory budgets for requests and answers, per connection and for the server.

use super::{BUDGET_UNIT, Server};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory reserved for a request or its answer, until the answer is written.
pub(super) struct MemoryPermit {
    pub(super) connection: OwnedSemaphorePermit,
    pub(super) server: OwnedSemaphorePermit,
}

impl MemoryPermit {
    pub(super) fn units(&self) -> usize {
        self.server.num_permits()
    }

    /// Release what exceeds this many units.
    pub(super) fn shrink(&mut self, units: usize) {
        for permit in [&mut self.connection, &mut self.server] {
            drop(permit.split(permit.num_permits().saturating_sub(units)));
        }
    }
}

/// Convert bytes to units. A request larger than the whole budget takes all of it.
pub(super) fn units(bytes: usize, most: usize) -> u32 {
    let units = bytes.div_ceil(BUDGET_UNIT).clamp(1, most.max(1));
    u32::try_from(units).unwrap_or(u32::MAX)
}

/// Reserve memory from a budget of the server. While this waits, slow transfers can be aborted.
pub(super) async fn take(
    server: &Server,
    budget: &Arc<Semaphore>,
    units: u32,
) -> io::Result<OwnedSemaphorePermit> {
    struct Waiting<'a>(&'a Server);
    impl Drop for Waiting<'_> {
        fn drop(&mut self) {
            self.0.waiting.fetch_sub(1, Ordering::Relaxed);
        }
    }
    if let Ok(permit) = Arc::clone(budget).try_acquire_many_owned(units) {
        return Ok(permit);
    }
    server.waiting.fetch_add(1, Ordering::Relaxed);
    let _waiting = Waiting(server);
    let taken = Arc::clone(budget).acquire_many_owned(units).await;
    taken.map_err(|_| io::ErrorKind::BrokenPipe.into())
}
