//! Keeps the volumes that have a storage limit within it, whatever their clients do.
//!
//! Invariant: a backend takes no more of such a volume than metad has granted to its last claim. The ids of these
//! volumes are saved, so that an agent that starts without metad takes nothing of them.

use crate::handler::HostedHandler;
use futures::future::join_all;
use parking_lot::Mutex;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::api::{Applied, MetadError, Mutation};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::client::MetadClient;
use qsfs_proto::internal::{StorageClaim, StorageKind};
use qsfs_proto::process::AGENT_REPORT_INTERVAL;
use qsfs_proto::ticks::{next_idle_tick, next_tick};
use qsfs_zstor::id::{BackendId, VolumeId};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// Pauses after metad has not answered.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(500), AGENT_REPORT_INTERVAL);

/// Time between two comparisons of the claims with what the backends store.
const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// The number of measurements without a write after which an account gives its unused room back.
const IDLE_MEASUREMENTS: u32 = 30;
/// Time between two reads of the limits. Usually a new label announces a change at once.
const ASK_EVERY: Duration = Duration::from_secs(60);
/// More than the headers that a backend stores with a request.
const FRAME_BYTES: u64 = 128;

/// Why a backend takes no more of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LimitRefusal {
    /// Clients know a full backend by the first words.
    #[error("No space left within the storage limit of the volume")]
    Full,
    #[error("the agent cannot claim a part of the volume's storage limit from metad; try again")]
    Unconfirmed,
}

type AccountId = (VolumeId, BackendId, StorageKind);

/// The bytes of one kind that one backend has of a volume.
#[derive(Debug, Default)]
struct Account {
    /// What is stored, or admitted and on its way to the disk.
    used_bytes: u64,
    /// What was admitted since the last measurement, and in the period before.
    recent_bytes: [u64; 2],
    /// `None` if metad may have another number.
    granted_bytes: Option<u64>,
    /// The smallest request that metad has refused since the last measurement.
    refused_bytes: Option<u64>,
    idle_measurements: u32,
}

impl Account {
    fn take(&mut self, bytes: u64) -> bool {
        let fits = Some(self.used_bytes + bytes) <= self.granted_bytes;
        if fits {
            self.used_bytes += bytes;
            self.recent_bytes[0] += bytes;
            self.idle_measurements = 0;
        }
        fits
    }

    /// Takes in a measurement, and returns whether metad should get a new claim.
    fn measure(&mut self, stored_bytes: u64, kind: StorageKind) -> bool {
        let [newer, older] = self.recent_bytes;
        let before = self.used_bytes;
        self.used_bytes = before.clamp(stored_bytes, stored_bytes + newer + older);
        self.recent_bytes = [0, newer];
        self.refused_bytes = None;
        self.idle_measurements = self.idle_measurements.saturating_add(1);
        // Mounts wait for the room of deleted pieces, whereas a tail soon grows again.
        let has_freed = kind == StorageKind::Pieces && self.used_bytes < before;
        let gives_back = has_freed || self.idle_measurements >= IDLE_MEASUREMENTS;
        let used = Some(self.used_bytes);
        used > self.granted_bytes || (gives_back && used < self.granted_bytes)
    }
}

/// An account is locked while metad is asked about it.
type SharedAccount = Arc<tokio::sync::Mutex<Account>>;

/// The storage limits of volumes, and this agent's parts of them.
pub(crate) struct StorageLimits {
    client: MetadClient,
    backends: Arc<HostedHandler>,
    path: PathBuf,
    limits: Mutex<BTreeMap<VolumeId, u64>>,
    accounts: Mutex<BTreeMap<AccountId, SharedAccount>>,
    outdated: Notify,
}

impl StorageLimits {
    pub(crate) fn load(data: &Path, client: MetadClient, backends: Arc<HostedHandler>) -> Self {
        let path = data.join("limited-volumes");
        let saved = std::fs::read_to_string(&path).unwrap_or_default();
        let limits = saved.lines().filter_map(|id| Some((id.parse().ok()?, 0)));
        Self {
            client,
            backends,
            path,
            limits: Mutex::new(limits.collect()),
            accounts: Mutex::default(),
            outdated: Notify::new(),
        }
    }

    fn account(&self, id: AccountId) -> SharedAccount {
        Arc::clone(self.accounts.lock().entry(id).or_default())
    }

    /// Lets a request of this size add to a volume. Waits at most `patience` for metad.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        id @ (volume, backend, kind): AccountId,
        bytes: u64,
        patience: Duration,
    ) -> Result<(), LimitRefusal> {
        if !self.limits.lock().contains_key(&volume) {
            return Ok(());
        }
        let bytes = bytes + FRAME_BYTES;
        let limits = Arc::clone(self);
        let admitting = async {
            let mut account = self.account(id).lock_owned().await;
            account.used_bytes = account
                .used_bytes
                .max(self.backends.stored_bytes(backend, volume, kind)?);
            if account.take(bytes) {
                return Some(Ok(()));
            }
            if account
                .refused_bytes
                .is_some_and(|refused| refused <= bytes)
            {
                return Some(Err(LimitRefusal::Full));
            }
            // The claim outlives the request, so that a repeated request finds its room however slow the link is.
            let claiming = tokio::spawn(async move {
                limits
                    .claim(id, &mut account, bytes)
                    .await
                    .map(|()| account)
            });
            let mut account = claiming.await.ok()??;
            if account.take(bytes) {
                return Some(Ok(()));
            }
            account.refused_bytes = Some(bytes);
            Some(Err(LimitRefusal::Full))
        };
        let answer = timeout(patience, admitting).await.ok().flatten();
        answer.unwrap_or(Err(LimitRefusal::Unconfirmed))
    }

    /// Replaces the claim of an account. Returns `None` if metad has not answered.
    async fn claim(
        &self,
        (volume, backend, kind): AccountId,
        account: &mut Account,
        wanted_bytes: u64,
    ) -> Option<()> {
        let claim = StorageClaim {
            volume,
            backend,
            kind,
            stored_bytes: account.used_bytes,
            wanted_bytes,
        };
        account.granted_bytes = None;
        match self.client.mutate(Mutation::ClaimStorage(claim)).await {
            Ok(Applied::Claimed(bytes)) => account.granted_bytes = Some(bytes),
            answer => tracing::debug!(%volume, ?answer, "cannot claim a part of the storage limit"),
        }
        account.granted_bytes.map(drop)
    }

    /// Makes [`Self::follow`] read the limits again. The leader writes a new label whenever one changes.
    pub(crate) fn ask_again(&self) {
        self.outdated.notify_one();
    }

    /// Keeps the limits and the claims current. Runs until it is dropped.
    pub(crate) async fn follow(&self) {
        let asking = async {
            let mut restored_s = 0;
            loop {
                let index = self.client.confirmed_index();
                let mut pauses = RETRY_PAUSES;
                while self.ask(&mut restored_s).await.is_err() {
                    sleep(pauses.next_pause()).await;
                }
                // The limits are in the log, so they stay the same until that grows.
                while timeout(ASK_EVERY, self.outdated.notified()).await.is_err()
                    && index.is_some()
                    && index == self.client.confirmed_index()
                {}
            }
        };
        let measuring = async {
            loop {
                let has_limits = !self.limits.lock().is_empty();
                match has_limits {
                    true => next_tick(MEASURE_EVERY).await,
                    false => next_idle_tick().await,
                }
                let volumes: Vec<_> = self.limits.lock().keys().copied().collect();
                for volume in volumes {
                    let backends = self.backends.backend_ids().into_iter();
                    let ids = backends.flat_map(|backend| {
                        [StorageKind::Pieces, StorageKind::Tail].map(|kind| (volume, backend, kind))
                    });
                    join_all(ids.map(|id| self.measure(id))).await;
                }
            }
        };
        tokio::join!(asking, measuring);
    }

    async fn measure(&self, id @ (volume, backend, kind): AccountId) {
        let mut account = self.account(id).lock_owned().await;
        if let Some(stored_bytes) = self.backends.stored_bytes(backend, volume, kind)
            && account.measure(stored_bytes, kind)
        {
            self.claim(id, &mut account, 0).await;
        }
    }

    /// Reads the limits. A new limit or a restore of the metadata ends what was granted.
    async fn ask(&self, restored_s: &mut u64) -> Result<(), MetadError> {
        let listed = self.client.storage_limits(None).await?.into_iter();
        let limits: BTreeMap<_, _> = listed
            .map(|storage| (storage.volume, storage.limit_bytes))
            .collect();
        let former = std::mem::replace(&mut *self.limits.lock(), limits.clone());
        let is_restored = std::mem::replace(restored_s, self.client.began_anew()) != *restored_s;
        self.accounts
            .lock()
            .retain(|(volume, ..), _| !is_restored && former.get(volume) == limits.get(volume));
        if !former.keys().eq(limits.keys()) {
            let ids: Vec<_> = limits.keys().map(VolumeId::to_string).collect();
            if let Err(error) =
                atomic_file::replace(&self.path, ids.join("\n").as_bytes(), FileMode::Private)
            {
                tracing::warn!(%error, "cannot save which volumes have a storage limit");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admitted_bytes_count_before_they_are_stored_and_return_if_they_never_are() {
        let mut account = Account::default();
        assert!(!account.take(1), "nothing was granted");
        account.granted_bytes = Some(100);
        assert!(account.take(60));
        for stored_bytes in [0, 20] {
            assert!(!account.measure(stored_bytes, StorageKind::Pieces));
            assert!(!account.take(41));
        }
        assert!(account.measure(20, StorageKind::Pieces));
        assert_eq!(account.used_bytes, 20);
    }

    #[test]
    fn rebuilt_bytes_and_idle_room_are_reported() {
        let mut account = Account {
            granted_bytes: Some(100),
            ..Account::default()
        };
        assert!(account.measure(150, StorageKind::Pieces));
        account.granted_bytes = Some(200);
        let idle = (2..).find(|_| account.measure(150, StorageKind::Pieces));
        assert_eq!(idle, Some(IDLE_MEASUREMENTS));
    }
}
