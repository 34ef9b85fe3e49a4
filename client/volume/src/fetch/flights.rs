//! Single flight: concurrent requests for the same key share one fetch.
//!
//! The fetch runs in its own task. It completes and fills the cache even if the request that started it is cancelled.

use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::Future;
use std::hash::Hash;
use std::sync::Arc;
use tracing::Instrument;

type Flight<V> = Shared<BoxFuture<'static, V>>;

/// Fetches in progress by key.
#[derive(Debug)]
pub struct Flights<K, V> {
    running: Arc<Mutex<HashMap<K, Flight<V>>>>,
}

impl<K, V> Default for Flights<K, V> {
    fn default() -> Self {
        Self {
            running: Arc::default(),
        }
    }
}

impl<K, V> Flights<K, V>
where
    K: Clone + Eq + Hash + Send + 'static,
    V: Clone + Send + Sync + 'static,
{
    /// Joins the fetch in progress for `key`, or starts one. Returns `lost` if its task panics or is cancelled.
    pub fn join<F, S>(
        &self,
        key: &K,
        lost: V,
        start: S,
    ) -> impl Future<Output = V> + Send + use<F, K, V, S>
    where
        S: FnOnce() -> F,
        F: Future<Output = V> + Send + 'static,
    {
        let mut running = self.running.lock();
        if let Some(flight) = running.get(key) {
            tracing::debug!("joining a fetch that another request has started");
            return flight.clone();
        }
        let work = start();
        let table = Arc::clone(&self.running);
        let own = key.clone();
        let fetching = async move {
            let guard = FlightGuard { table, key: own };
            let value = work.await;
            drop(guard);
            value
        };
        let task = tokio::spawn(fetching.in_current_span());
        let flight = async move { task.await.unwrap_or(lost) }.boxed().shared();
        running.insert(key.clone(), flight.clone());
        flight
    }

    /// Whether a fetch is in progress for `key`.
    pub(super) fn contains(&self, key: &K) -> bool {
        self.running.lock().contains_key(key)
    }

    /// Number of fetches in progress.
    pub fn len(&self) -> usize {
        self.running.lock().len()
    }

    /// Whether no fetch is in progress.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Removes the fetch from the table, even if its task panics or is cancelled.
struct FlightGuard<K: Eq + Hash, V> {
    table: Arc<Mutex<HashMap<K, Flight<V>>>>,
    key: K,
}

impl<K: Eq + Hash, V> Drop for FlightGuard<K, V> {
    fn drop(&mut self) {
        self.table.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn concurrent_requests_share_one_fetch_and_a_panic_does_not_block_them() {
        let flights: Flights<u8, Option<u32>> = Flights::default();
        let starts = Arc::new(AtomicUsize::new(0));
        let asked = (0..50).map(|_| {
            let starts = Arc::clone(&starts);
            flights.join(&1, None, move || async move {
                starts.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
                Some(7)
            })
        });
        let asked: Vec<_> = asked.collect();
        assert!(
            futures::future::join_all(asked)
                .await
                .iter()
                .all(|value| *value == Some(7))
        );
        assert_eq!(starts.load(Ordering::Relaxed), 1);
        assert!(flights.is_empty());
        let lost = flights
            .join(&2, None, || async { panic!("on purpose") })
            .await;
        assert_eq!((lost, flights.len()), (None, 0));
    }

    /// Without this, log lines of a slow backend could not be traced to the request that waits for it.
    #[tokio::test]
    async fn a_fetch_runs_in_the_span_of_the_request_that_starts_it() {
        let _log = tracing::subscriber::set_default(tracing_subscriber::registry());
        let request = tracing::info_span!("request");
        let flights: Flights<u8, Option<tracing::Id>> = Flights::default();
        let current = || async { tracing::Span::current().id() };
        let flight = request.in_scope(|| flights.join(&1, None, current));
        assert!(request.id().is_some());
        assert_eq!(flight.await, request.id());
    }
}
