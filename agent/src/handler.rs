//! Serves what hosted backends keep besides pieces: the tails of volumes and the label of the cluster.

use crate::backends::hosted::HostedBackend;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::client::MetadClient;
use qsfs_tail::protocol::{
    self, ENTRY_BYTES_MAX, READ_BYTES, ReplicaAction, ReplicaError, ReplicaRequest,
};
use qsfs_zdb::server::AgentHandler;
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::piece::PieceKey;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::spawn_blocking;

/// Time between two searches for tail segments that metad does not list. A writer registers a new segment much sooner,
/// or gives the segment up.
const SWEEP_EVERY: Duration = Duration::from_secs(60);
/// Requests without an entry are shorter than this.
const SHORT_REQUEST_BYTES: usize = 64;

/// The hosted backends by their namespaces.
#[derive(Debug, Default)]
pub(crate) struct HostedHandler(Mutex<BTreeMap<String, Weak<HostedBackend>>>);

impl HostedHandler {
    pub(crate) fn add(&self, namespace: &str, backend: &Arc<HostedBackend>) {
        self.0
            .lock()
            .insert(namespace.to_owned(), Arc::downgrade(backend));
    }

    fn backends(&self) -> Vec<Arc<HostedBackend>> {
        self.0.lock().values().filter_map(Weak::upgrade).collect()
    }

    fn label_paths(&self) -> impl Iterator<Item = PathBuf> {
        self.backends()
            .into_iter()
            .filter_map(|backend| backend.label_path())
    }

    /// Removes the tail segments that metad did not list in two consecutive searches. Runs until it is dropped.
    pub(crate) async fn sweep(self: Arc<Self>, client: MetadClient) {
        let mut unlisted = BTreeSet::new();
        loop {
            tokio::time::sleep(SWEEP_EVERY).await;
            let before = std::mem::take(&mut unlisted);
            for backend in self.backends() {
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

impl AgentHandler for HostedHandler {
    fn label(&self) -> Option<Bytes> {
        let read = |path: PathBuf| {
            Some((
                path.metadata().ok()?.modified().ok()?,
                std::fs::read(path).ok()?,
            ))
        };
        Some(self.label_paths().filter_map(read).max()?.1.into())
    }

    fn set_label(&self, label: &[u8]) -> bool {
        self.label_paths()
            .filter(|path| atomic_file::replace(path, label, FileMode::Private).is_ok())
            .count()
            > 0
    }

    fn tail_answer_bytes_max(&self, request: &[u8]) -> usize {
        match protocol::decode(&request[..request.len().min(SHORT_REQUEST_BYTES)]) {
            Ok(ReplicaRequest {
                action: ReplicaAction::Read(_),
                ..
            }) => READ_BYTES + ENTRY_BYTES_MAX,
            _ => 0,
        }
    }

    fn tail(&self, namespace: &str, key: &[u8], request: Bytes) -> BoxFuture<'static, Bytes> {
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
