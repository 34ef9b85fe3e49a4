//! Knows which connections are idle, so that they give way to new ones.
//!
//! A connection is busy only while it has a request that was admitted. There are fewer of those than connections, so
//! nobody can keep others out by opening connections.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio_util::sync::CancellationToken;

/// The idle connections, by numbers that rise with the time since which they are idle.
#[derive(Default)]
pub(crate) struct IdleConnections {
    by_number: Mutex<BTreeMap<u64, CancellationToken>>,
    last_number: AtomicU64,
}

pub(crate) struct Connection {
    idle: Arc<IdleConnections>,
    number: AtomicU64,
    /// Cancelled when the connection must give way.
    pub(crate) closing: CancellationToken,
}

/// Its connection is idle again when this is dropped.
pub(crate) struct BusyConnection(Arc<Connection>);

impl IdleConnections {
    pub(crate) fn add(self: &Arc<Self>) -> Arc<Connection> {
        let connection = Connection {
            idle: Arc::clone(self),
            number: AtomicU64::default(),
            closing: CancellationToken::new(),
        };
        connection.set_idle();
        Arc::new(connection)
    }

    /// Closes the connection that has been idle for longest. Returns false if all are busy.
    pub(crate) fn close_oldest(&self) -> bool {
        let oldest = self.by_number.lock().pop_first();
        oldest.inspect(|(_, closing)| closing.cancel()).is_some()
    }
}

impl Connection {
    fn set_idle(&self) {
        self.leave_idle();
        let number = self.idle.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        self.number.store(number, Ordering::Relaxed);
        self.idle
            .by_number
            .lock()
            .insert(number, self.closing.clone());
    }

    fn leave_idle(&self) {
        self.idle
            .by_number
            .lock()
            .remove(&self.number.load(Ordering::Relaxed));
    }

    pub(crate) fn set_busy(self: &Arc<Self>) -> BusyConnection {
        self.leave_idle();
        BusyConnection(Arc::clone(self))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.leave_idle();
    }
}

impl Drop for BusyConnection {
    fn drop(&mut self) {
        self.0.set_idle();
    }
}
