//! Brings a mount to a point at which every request that was read is answered, and no further request is read.
//!
//! A worker stops at the closed gate after its request, so new requests stay in the kernel's queue. Work that goes on
//! outside of the workers is counted. Some of it waits in the kernel for further requests, such as the writeback of
//! pages. No signal ends such a wait, so the workers pass the gate while there is any.

use super::workers::WORKER_THREADS;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

#[derive(Debug, Default)]
struct GateCounts {
    stopped_workers: usize,
    unfinished: usize,
    /// The part of `unfinished` that may wait for the workers.
    needing_workers: usize,
}

#[derive(Debug, Default)]
pub(super) struct RequestGate {
    /// Changes only under the lock of `counts`.
    closed: AtomicBool,
    counts: Mutex<GateCounts>,
    changed: Condvar,
    moved: Notify,
}

/// Work outside of the workers. The mount is not idle until this value is dropped.
#[derive(Debug)]
pub(super) struct UnfinishedWork {
    gate: Arc<RequestGate>,
    needs_workers: bool,
}

impl RequestGate {
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(super) fn set_closed(&self, closed: bool) {
        let _counts = self.counts.lock();
        self.closed.store(closed, Ordering::Release);
        self.changed.notify_all();
        self.moved.notify_waiters();
    }

    pub(super) async fn until_closed(&self) {
        let closing = self.moved.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    /// Whether nothing is in progress. That stays so until the gate is opened.
    pub(super) fn is_idle(&self) -> bool {
        let counts = self.counts.lock();
        counts.stopped_workers == WORKER_THREADS && counts.unfinished == 0
    }

    /// Blocks a worker between two requests while the gate is closed.
    pub(super) fn pass(&self) {
        if !self.is_closed() {
            return;
        }
        let mut counts = self.counts.lock();
        counts.stopped_workers += 1;
        while self.is_closed() && counts.needing_workers == 0 {
            self.changed.wait(&mut counts);
        }
        counts.stopped_workers -= 1;
    }

    /// Counts a request that is answered later.
    pub(super) fn answer_later(self: &Arc<Self>) -> UnfinishedWork {
        self.count(&mut self.counts.lock(), false)
    }

    /// Waits until the gate is open, and then counts a request that has not counted while it was closed.
    pub(super) async fn answer_when_open(self: &Arc<Self>) -> UnfinishedWork {
        loop {
            let opening = self.moved.notified();
            if let (mut counts, false) = (self.counts.lock(), self.is_closed()) {
                return self.count(&mut counts, false);
            }
            opening.await;
        }
    }

    /// Counts a request that makes the kernel drop pages on another thread.
    pub(super) fn drop_pages_later(self: &Arc<Self>) -> UnfinishedWork {
        self.count(&mut self.counts.lock(), true)
    }

    /// Counts a change of the kernel's pages that belongs to no request. Blocks while the gate is closed.
    pub(super) fn wait_to_drop_pages(self: &Arc<Self>) -> UnfinishedWork {
        let mut counts = self.counts.lock();
        while self.is_closed() {
            self.changed.wait(&mut counts);
        }
        self.count(&mut counts, true)
    }

    fn count(self: &Arc<Self>, counts: &mut GateCounts, needs_workers: bool) -> UnfinishedWork {
        counts.unfinished += 1;
        counts.needing_workers += usize::from(needs_workers);
        self.changed.notify_all();
        UnfinishedWork {
            gate: Arc::clone(self),
            needs_workers,
        }
    }
}

impl Drop for UnfinishedWork {
    fn drop(&mut self) {
        let mut counts = self.gate.counts.lock();
        counts.unfinished -= 1;
        counts.needing_workers -= usize::from(self.needs_workers);
    }
}
