//! Serves the tails of volumes from the hosted backends, and removes the segments that metad does not list.

use crate::backends::hosted::HostedBackend;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_proto::client::MetadClient;
use qsfs_tail::protocol::{
    self, ENTRY_BYTES_MAX, READ_BYTES, ReplicaAction, ReplicaError, ReplicaRequest,
};
use qsfs_zdb::server::TailHandler;
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::piece::PieceKey;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::spawn_blocking;

/// Time between two looks for segments that are not listed. A writer lists a new segment much sooner, or gives it up.
const SWEEP_EVERY: Duration = Duration::from_secs(60);
/// Requests without an entry are shorter than this.
const SHORT_REQUEST_BYTES: usize = 64;

/// The hosted backends by their namespaces.
#[derive(Debug, Default)]
pub(crate) struct TailServer(Mutex<BTreeMap<String, Weak<HostedBackend>>>);

impl TailServer {
    pub(crate) fn add(&self, namespace: &str, backend: &Arc<HostedBackend>) {
        self.0
            .lock()
            .insert(namespace.to_owned(), Arc::downgrade(backend));
    }

    /// Removes segments that were not listed twice in a row. Runs until it is dropped.
    pub(crate) async fn sweep(self: Arc<Self>, client: MetadClient) {
        let mut unlisted = BTreeSet::new();
        loop {
            tokio::time::sleep(SWEEP_EVERY).await;
            let before = std::mem::take(&mut unlisted);
            let backends: Vec<_> = self.0.lock().values().filter_map(Weak::upgrade).collect();
            for backend in backends {
                for key @ (volume, id) in backend
                    .tails()
                    .map(|store| store.segments())
                    .unwrap_or_default()
                {
                    let Ok(Some(tail)) = client.tail(volume).await else {
                        break;
                    };
                    if tail.log.segments.iter().any(|segment| segment.id == id) {
                        continue;
                    }
                    unlisted.insert(key);
                    if before.contains(&key)
                        && let Ok(store) = backend.tails()
                        && let Ok(Err(error)) = spawn_blocking(move || store.remove(key)).await
                    {
                        tracing::warn!(%volume, %error, "cannot remove a segment of a tail");
                    }
                }
            }
        }
    }
}

/// The volume whose pieces have exactly this prefix.
fn volume_of(key: &[u8]) -> Option<VolumeId> {
    let volume = VolumeId::from_bytes(*key.last_chunk()?);
    (key == PieceKey::prefix_of(volume)).then_some(volume)
}

impl TailHandler for TailServer {
    fn answer_bytes_max(&self, request: &[u8]) -> usize {
        match protocol::decode(&request[..request.len().min(SHORT_REQUEST_BYTES)]) {
            Ok(ReplicaRequest {
                action: ReplicaAction::Read(_),
                ..
            }) => READ_BYTES + ENTRY_BYTES_MAX,
            _ => 0,
        }
    }

    fn handle(&self, namespace: &str, key: &[u8], request: Bytes) -> BoxFuture<'static, Bytes> {
        let target = self
            .0
            .lock()
            .get(namespace)
            .and_then(Weak::upgrade)
            .zip(volume_of(key));
        let handled = spawn_blocking(move || {
            let (backend, volume) = target.ok_or(ReplicaError::Unknown)?;
            backend.tails()?.handle(volume, protocol::decode(&request)?)
        });
        Box::pin(async { protocol::encode(&handled.await.map_err(ReplicaError::failed).flatten()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The server checks only that a key begins with the prefix of the caller's volume.
    #[test]
    fn a_longer_key_names_no_volume() {
        let (own, other) = (VolumeId::from_bytes([1; 16]), VolumeId::from_bytes([2; 16]));
        let prefix = PieceKey::prefix_of(own);
        assert_eq!(volume_of(&prefix), Some(own));
        assert_eq!(volume_of(&[&prefix[..], other.as_bytes()].concat()), None);
    }
}
