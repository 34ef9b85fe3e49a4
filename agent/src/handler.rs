//! Serves what hosted backends keep besides pieces: the tails of volumes, the label of the cluster, and positions.

use crate::backends::former_labels::replace_label;
use crate::backends::hosted::HostedBackend;
use crate::backends::tails::kept::KeptSegments;
use crate::backends::tails::sweep::{expected_of, is_needed, listed_tail, restored_epoch};
use crate::backends::tails::{BackendTails, SegmentKey};
use crate::delete_delay::DeleteDelay;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_disk::memory_errors;
use qsfs_proto::client::MetadClient;
use qsfs_proto::clock::now_ms;
use qsfs_proto::internal::{PositionOrder, StorageKind};
use qsfs_tail::protocol::{self, ENTRY_BYTES_MAX, READ_BYTES, ReplicaAction, ReplicaError};
use qsfs_zdb::server::AgentHandler;
use qsfs_zstor::codec::MemoryError;
use qsfs_zstor::id::{BackendId, VolumeId};
use qsfs_zstor::internal::is_damaged_piece;
use qsfs_zstor::piece::PieceKey;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::spawn_blocking;

/// Time between two searches for tail segments that metad does not list. A writer registers a new segment much sooner,
/// or gives the segment up.
const SWEEP_EVERY: Duration = Duration::from_secs(60);

/// Answers for the tails and the label of all hosted backends.
#[derive(Debug)]
pub(crate) struct HostedHandler {
    /// The hosted backends by their namespaces.
    backends: Mutex<BTreeMap<String, (BackendId, Weak<HostedBackend>)>>,
    delay: Arc<DeleteDelay>,
    /// Held while the label is replaced.
    labelling: Mutex<()>,
}

impl HostedHandler {
    pub(crate) fn new(delay: Arc<DeleteDelay>) -> Self {
        Self {
            backends: Mutex::default(),
            delay,
            labelling: Mutex::default(),
        }
    }

    pub(crate) fn add(&self, namespace: &str, id: BackendId, backend: &Arc<HostedBackend>) {
        self.backends
            .lock()
            .insert(namespace.to_owned(), (id, Arc::downgrade(backend)));
    }

    pub(crate) fn backend_id(&self, namespace: &str) -> Option<BackendId> {
        self.backends.lock().get(namespace).map(|(id, _)| *id)
    }

    pub(crate) fn backend(&self, namespace: &str) -> Option<Arc<HostedBackend>> {
        self.backends.lock().get(namespace)?.1.upgrade()
    }

    /// Passes an order to the disk of its backend, if this agent hosts that.
    pub(crate) fn order_position(&self, order: PositionOrder) {
        let backends = self.backends.lock();
        let found = backends.values().find(|(id, _)| *id == order.backend);
        if let Some(backend) = found.and_then(|(_, backend)| backend.upgrade()) {
            backend.position.order(order);
        }
    }

    pub(crate) fn backend_ids(&self) -> Vec<BackendId> {
        self.backends.lock().values().map(|(id, _)| *id).collect()
    }

    /// What a backend stores of a volume, or `None` if the backend is not open. It reads no disk.
    pub(crate) fn stored_bytes(
        &self,
        id: BackendId,
        volume: VolumeId,
        kind: StorageKind,
    ) -> Option<u64> {
        let backend = self
            .backends
            .lock()
            .values()
            .find_map(|(known, backend)| backend.upgrade().filter(|_| *known == id))?;
        Some(match kind {
            StorageKind::Pieces => backend
                .namespace()
                .ok()?
                .volume_bytes(&PieceKey::prefix_of(volume)),
            StorageKind::Tail => backend.tails().ok()?.bytes_of(volume),
        })
    }

    fn backends(&self) -> Vec<Arc<HostedBackend>> {
        self.backends
            .lock()
            .values()
            .filter_map(|(_, backend)| backend.upgrade())
            .collect()
    }

    /// Says why tails are not in the directory that was chosen for them. It reads no disk.
    pub(crate) fn tail_warnings(&self) -> BTreeSet<String> {
        let backends = self.backends().into_iter();
        backends
            .filter_map(|backend| backend.tails().ok()?.warning())
            .collect()
    }

    fn label_paths(&self) -> impl Iterator<Item = PathBuf> {
        self.backends()
            .into_iter()
            .filter_map(|backend| backend.label_path())
    }

    async fn check_tail_places(&self) {
        for backend in self.backends() {
            if let Ok(tails) = backend.tails() {
                drop(spawn_blocking(move || tails.check_places()).await);
            }
        }
    }

    /// Lets the backends forget the former places of their tails. metad is asked only if there are such places.
    async fn forget_tail_places(&self, client: &MetadClient) {
        let backends: Vec<_> = self.backends.lock().values().cloned().collect();
        for (id, backend) in backends {
            if let Some(backend) = backend.upgrade()
                && backend.tails().is_ok_and(|tails| tails.has_former_places())
                && let Ok(Some(expected)) = expected_of(client, id).await
                && let Ok(Err(error)) =
                    spawn_blocking(move || backend.forget_tail_places(&expected)).await
            {
                tracing::warn!(backend = %id, %error, "cannot update the list of places with tails; it is tried again");
            }
        }
    }

    /// Removes the tail segments and their places that metad did not need in two consecutive searches, unless the
    /// pushes that have replaced them are still on their way here. Runs until it is dropped.
    pub(crate) async fn sweep(self: Arc<Self>, client: MetadClient) {
        let mut unlisted = BTreeSet::new();
        loop {
            tokio::time::sleep(SWEEP_EVERY).await;
            let before = std::mem::take(&mut unlisted);
            for tails in self
                .backends()
                .iter()
                .filter_map(|backend| backend.tails().ok())
            {
                let segments = Vec::from_iter(BTreeSet::from_iter(tails.segments()));
                for keys in segments.chunk_by(|one, other| one.0 == other.0) {
                    let volume = keys[0].0;
                    let Ok(Some(tail)) = listed_tail(&client, volume).await else {
                        break;
                    };
                    let mut keys = keys.to_vec();
                    keys.retain(|(_, id)| !is_needed(*id, &tail.log, restored_epoch(&client)));
                    unlisted.extend(keys.iter().copied());
                    keys.retain(|key| before.contains(key));
                    if !keys.is_empty()
                        && let Ok(kept) =
                            KeptSegments::ask(&client, &self.backend_ids(), volume).await
                    {
                        let tails = Arc::clone(&tails);
                        drop(spawn_blocking(move || remove_unless_kept(&tails, &keys, kept)).await);
                    }
                }
            }
            self.check_tail_places().await;
            self.forget_tail_places(&client).await;
        }
    }
}

fn remove_unless_kept(tails: &BackendTails, keys: &[SegmentKey], mut kept: KeptSegments) {
    for &key @ (volume, id) in keys {
        if !kept.admit(id, tails.segment_bytes(key))
            && let Err(error) = tails.remove(key)
        {
            tracing::warn!(%volume, %error, "cannot remove a segment of a tail");
        }
    }
}

/// The volume whose pieces have exactly this prefix.
pub(crate) fn volume_of(key: &[u8]) -> Option<VolumeId> {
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
        let _labelling = self.labelling.lock();
        let (delay_ms, clock) = (self.delay.delay_ms(), self.delay.clock());
        self.label_paths()
            .filter(|path| replace_label(path, label, delay_ms, now_ms(), clock).is_ok())
            .count()
            > 0
    }

    fn positions(&self) -> String {
        let backends: Vec<_> = self.backends.lock().values().cloned().collect();
        let lines = backends.into_iter().filter_map(|(id, backend)| {
            let backend = backend.upgrade()?;
            let Some(witness) = backend.position.witness() else {
                // Without a leader there are no heartbeats, which would find a disk that was mounted late.
                spawn_blocking(move || drop(backend.check()));
                return None;
            };
            Some(format!("{id} {}\n", witness.position))
        });
        lines.collect()
    }

    fn is_damaged(&self, key: &[u8], value: &[u8]) -> bool {
        let is_damaged = is_damaged_piece(key, value);
        if is_damaged {
            memory_errors::note(&MemoryError::Piece);
        }
        is_damaged
    }

    fn tail_answer_bytes_max(&self, request: &[u8]) -> usize {
        match protocol::short_action(request) {
            Some(ReplicaAction::Read(_)) => READ_BYTES + ENTRY_BYTES_MAX,
            _ => 0,
        }
    }

    fn tail(&self, namespace: &str, key: &[u8], request: Bytes) -> BoxFuture<'static, Bytes> {
        let target = self
            .backends
            .lock()
            .get(namespace)
            .and_then(|(_, backend)| backend.upgrade())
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

    /// The right to read is checked only by the beginning of a key.
    #[test]
    fn a_longer_key_names_no_volume() {
        let (own, other) = (VolumeId::from_bytes([1; 16]), VolumeId::from_bytes([2; 16]));
        let prefix = PieceKey::prefix_of(own);
        assert_eq!(volume_of(&prefix), Some(own));
        assert_eq!(volume_of(&[&prefix[..], other.as_bytes()].concat()), None);
    }
}
