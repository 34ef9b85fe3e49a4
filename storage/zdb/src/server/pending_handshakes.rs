//! Connections with an unfinished TLS handshake, which are therefore unauthenticated. When all
//! connection slots are taken, the oldest of them is closed in favour of a new connection, so that
//! clients without a certificate cannot keep others out.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Connections by number. Numbers increase, so the oldest comes first.
type ByNumber = Mutex<BTreeMap<u64, CancellationToken>>;

#[derive(Default)]
pub(super) struct PendingHandshakes(Arc<ByNumber>);

/// The registration of one connection, removed on drop.
pub(super) struct PendingHandshake {
    all: Arc<ByNumber>,
    client: u64,
    evicted: CancellationToken,
}

impl PendingHandshakes {
    /// Register a new connection. It must be registered even while it still waits for a slot, so
    /// that the next connection can evict it.
    pub(super) fn enter(&self, client: u64) -> PendingHandshake {
        let evicted = CancellationToken::new();
        self.0.lock().insert(client, evicted.clone());
        PendingHandshake {
            all: Arc::clone(&self.0),
            client,
            evicted,
        }
    }

    /// Evict the oldest connection. Returns false if there is none.
    pub(super) fn evict_oldest(&self) -> bool {
        let oldest = self.0.lock().pop_first();
        oldest.is_some_and(|(_, evicted)| {
            evicted.cancel();
            true
        })
    }
}

impl PendingHandshake {
    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for PendingHandshake {
    fn drop(&mut self) {
        self.all.lock().remove(&self.client);
    }
}
