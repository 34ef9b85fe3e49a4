//! Reads file contents that are no longer local from the backends.

use super::UnpushedEpoch;
use super::former_records::FormerRecords;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_disk::media::Media;
use qsfs_fs::store_api::StoreError;
use qsfs_proto::client::Timing;
use qsfs_proto::context::Context;
use qsfs_proto::identity::LiveIdentity;
use qsfs_volume::backends::{Backends, ZdbConnector};
use qsfs_volume::certificate;
use qsfs_volume::cluster::Cluster;
use qsfs_volume::error::MountError;
use qsfs_volume::fetch::Fetcher;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::push::saved_records::SavedRecords;
use qsfs_volume::store::layout::StateDir;
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::random::os_rng;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Reads datafiles that were committed up to an epoch.
#[derive(Debug, Clone, Default)]
pub struct Remote {
    /// `None` if the cluster cannot be used; `why_not` has the reason.
    fetcher: Option<(Arc<Fetcher>, Epoch)>,
    why_not: String,
    /// The datafiles that could not be read, with the reason. Further reads from these datafiles fail at once instead
    /// of waiting for the deadline again.
    failed: Arc<Mutex<HashMap<DatafileId, String>>>,
}

impl Remote {
    /// Reads with this fetcher. Records of a later epoch are ignored, because another writer may have used the same
    /// datafile ids.
    pub fn new(fetcher: Arc<Fetcher>, epoch: Epoch) -> Self {
        Self {
            fetcher: Some((fetcher, epoch)),
            ..Self::default()
        }
    }

    /// Returns a `Remote` whose reads all fail. `why_not` appears in the error messages.
    pub fn none(why_not: String) -> Self {
        Self {
            why_not,
            ..Self::default()
        }
    }

    pub(super) async fn read(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, StoreError> {
        let unavailable = |reason: String| StoreError::Unavailable { datafile, reason };
        let Some((fetcher, epoch)) = &self.fetcher else {
            return Err(unavailable(format!(
                "its only copy is on the backends; {}",
                self.why_not
            )));
        };
        if let Some(reason) = self.failed.lock().get(&datafile) {
            return Err(unavailable(reason.clone()));
        }
        let read = async {
            let object = fetcher.object(datafile).await;
            let object = object.map_err(|error| unavailable(error.to_string()))?;
            if object.record().epoch > *epoch {
                return Err(unavailable("it was removed from the backends".to_owned()));
            }
            fetcher.read(datafile, offset, bytes).await
        };
        let outcome = read.await;
        if let Err(StoreError::Unavailable { reason, .. }) = &outcome {
            self.failed.lock().insert(datafile, reason.clone());
        }
        outcome
    }
}

/// The connection of an export to metad and the backends.
pub struct ExportConnection {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) backends: Arc<Backends>,
    pub(crate) volume: VolumeId,
    pub(crate) key: VolumeKey,
}

impl std::fmt::Debug for ExportConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExportConnection")
            .field("volume", &self.volume)
            .finish_non_exhaustive()
    }
}

impl ExportConnection {
    /// Connects to the cluster of a volume. Must be called within a Tokio runtime.
    pub async fn open(context: &Context, kit: &RecoveryKit) -> Result<Self, MountError> {
        let context = if kit.identity.supersedes(context.identity()) {
            context.clone().with_identity(kit.identity.clone())
        } else {
            context.clone()
        };
        certificate::check(context.identity())?;
        let identity = LiveIdentity::from(context.identity());
        let client = ClientId::random(&mut os_rng());
        let metad = context
            .client_with(&identity, client, Timing::default())
            .map_err(MountError::metad("connect to metad"))?;
        let cluster: Arc<dyn Cluster> = Arc::new(metad);
        let volume = cluster.volume_by_id(kit.volume_id).await;
        volume.map_err(MountError::metad("look up the volume"))?;
        let tls = qsfs_proto::tls::client_config(&identity)
            .map_err(|error| MountError::Identity(error.to_string()))?;
        let connector = Arc::new(ZdbConnector { tls });
        let backends = Arc::new(Backends::new(Arc::clone(&cluster), connector));
        let listed = backends.refresh(Duration::ZERO).await;
        listed.map_err(MountError::metad("list the backends"))?;
        Ok(Self {
            cluster,
            backends,
            volume: kit.volume_id,
            key: kit.key.for_earlier_states(),
        })
    }

    /// Returns a reader for the data that the writer of `kept` had committed. The reader works even if metad was
    /// restored from a backup that lacks the records of that data. Blocking.
    pub fn remote(&self, media: &Arc<dyn Media>, state: &StateDir, kept: &UnpushedEpoch) -> Remote {
        let dir = match kept.aside {
            true => &StateDir::new(&kept.dir),
            false => state,
        };
        let records = FormerRecords {
            cluster: Arc::clone(&self.cluster),
            saved: SavedRecords::load(media, dir),
            epoch: kept.epoch,
        };
        Remote::new(self.fetcher(Arc::new(records)), kept.epoch)
    }

    pub(crate) fn fetcher(&self, records: Arc<dyn Cluster>) -> Arc<Fetcher> {
        Fetcher::new(
            records,
            Arc::clone(&self.backends),
            self.volume,
            self.key.clone(),
        )
    }
}
