//! What the store reports to the event loop of its mount.
//!
//! Events have no contents: the receiver reads the current state from the store. An event that is pending already is
//! therefore not queued again, so the queue never holds more than one of each kind, and no change is lost.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Notify;

/// What happened in the store. Of several pending events, the first in this order is received first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreEvent {
    /// The store stopped; [`super::LocalStore::failure`] says why.
    Failed,
    /// The store accepts writes again after a failure.
    Resumed,
    /// A write was refused because the disk or the cache is full.
    SpaceWanted,
    /// Datafiles were sealed and can be pushed: see [`super::LocalStore::take_sealed`].
    Sealed,
    /// The open datafiles are old or large enough to be sealed: see [`super::LocalStore::rotate`].
    SealDue,
    /// Datafiles were marked as committed and may be evicted.
    Committed,
    /// Data that is not committed cannot be read: see [`super::LocalStore::unreadable`].
    Unreadable,
}

#[derive(Debug, Default)]
struct EventQueue {
    pending: Mutex<BTreeSet<StoreEvent>>,
    added: Notify,
}

/// The sending end, held by the store.
#[derive(Debug)]
pub(super) struct EventSender(Arc<EventQueue>);

/// The receiving end of the store's events, held by the event loop of the mount.
#[derive(Debug)]
pub struct StoreEvents(Arc<EventQueue>);

/// Creates an empty queue and returns both of its ends.
pub(super) fn channel() -> (EventSender, StoreEvents) {
    let queue = Arc::new(EventQueue::default());
    (EventSender(Arc::clone(&queue)), StoreEvents(queue))
}

impl EventSender {
    /// Queues the event unless it is pending already. Never blocks.
    pub(super) fn send(&self, event: StoreEvent) {
        if self.0.pending.lock().insert(event) {
            self.0.added.notify_one();
        }
    }
}

impl StoreEvents {
    /// Waits for the next event. No event is lost if the wait is cancelled.
    pub async fn recv(&mut self) -> StoreEvent {
        loop {
            if let Some(event) = self.try_recv() {
                return event;
            }
            self.0.added.notified().await;
        }
    }

    /// The next event if one is pending.
    pub fn try_recv(&mut self) -> Option<StoreEvent> {
        self.0.pending.lock().pop_first()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pending_event_is_received_once_and_the_urgent_first() {
        let (sender, mut events) = channel();
        for event in [StoreEvent::Sealed, StoreEvent::Failed, StoreEvent::Sealed] {
            sender.send(event);
        }
        assert_eq!(events.recv().await, StoreEvent::Failed);
        assert_eq!(events.recv().await, StoreEvent::Sealed);
        assert_eq!(events.try_recv(), None);
        let (received, ()) =
            tokio::join!(events.recv(), async { sender.send(StoreEvent::Committed) });
        assert_eq!(received, StoreEvent::Committed);
    }
}
