//! Stores objects that are encrypted already, for a volume that comes back from its mirror.
//!
//! ```text
//! create the volume without a head -> take its lease -> upload and commit the objects -> commit the head
//! ```
//!
//! metad gives the lease to no other client until the head is committed. So the records are all the progress that an
//! interrupted recovery needs.

use super::COMMIT_DEADLINE;
use super::spool::Spool;
use super::transfer::TransferError;
use super::upload::{Conditions, Upload, UploadRoute};
use crate::backends::{Backends, Connector};
use crate::cluster::Cluster;
use crate::error::MountError;
use crate::kit::RecoveryKit;
use crate::lease::{self, HeldLease, Refused};
use qsfs_proto::api::{Applied, ClientReport, Head, MetadError, Mutation, Volume};
use qsfs_proto::backoff::Backoff;
use qsfs_zstor::codec::{ObjectHeader, PIECE_BYTES, Stripe};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, Salt, VolumeId};
use qsfs_zstor::internal::ObjectSum;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::placement::narrowed_geometry;
use qsfs_zstor::policy::Policy;
use qsfs_zstor::random::os_rng;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The attempts to store one object. Their pauses add up to a minute, in which an agent can restart.
const ATTEMPTS_MAX: u32 = 7;
const PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(32));
const BACKENDS_AGE_MAX: Duration = Duration::from_secs(10);

/// The writer of a volume that is being recovered.
pub struct VolumeImport {
    cluster: Arc<dyn Cluster>,
    backends: Backends,
    /// The volume as the cluster has created it.
    pub volume: Volume,
    key: VolumeKey,
    lease: HeldLease,
    stored_bytes: AtomicU64,
    _renewal: DropGuard,
}

impl VolumeImport {
    /// Creates the volume of the kit, or takes its recovery over. `epoch` is the highest one of its datafiles.
    pub async fn begin(
        (cluster, connector): (Arc<dyn Cluster>, Arc<dyn Connector>),
        kit: &RecoveryKit,
        policy: Policy,
        epoch: Epoch,
    ) -> Result<Self, MountError> {
        let client = ClientId::random(&mut os_rng());
        let recover = Mutation::RecoverVolume {
            id: kit.volume_id,
            name: kit.volume.clone(),
            policy,
            key_id: kit.key_id,
            epoch,
            client,
        };
        let volume = match cluster.mutate(recover, COMMIT_DEADLINE).await {
            Ok(Applied::Volume(volume)) => Ok(*volume),
            Ok(other) => Err(MetadError::Invalid(format!("the answer is {other:?}"))),
            Err(error) => Err(error),
        };
        let volume = volume.map_err(MountError::metad("create the volume"))?;
        let lease = lease::acquire(cluster.as_ref(), volume.id, client, false).await?;
        let cancelled = CancellationToken::new();
        tokio::spawn(lease::keep(
            Arc::clone(&cluster),
            lease.clone(),
            ClientReport::default,
            || false,
            |_| std::future::ready(Refused::TakenOver),
            cancelled.clone(),
        ));
        Ok(Self {
            backends: Backends::new(Arc::clone(&cluster), connector).for_volume(volume.id),
            cluster,
            volume,
            key: kit.key.for_earlier_states(),
            lease,
            stored_bytes: AtomicU64::new(0),
            _renewal: cancelled.drop_guard(),
        })
    }

    /// Stores the shards of an object, and returns the record to commit. metad later adds the extra parity of journals,
    /// and the shards for which too few backends were up.
    pub async fn store(
        &self,
        header: &ObjectHeader,
        spool: Spool,
    ) -> Result<EncodingRecord, TransferError> {
        self.backends.refresh(BACKENDS_AGE_MAX).await?;
        let policy = self.volume.policy;
        let geometry = match self.backends.candidates(&BTreeSet::new()).len() {
            0 | 1 => policy.geometry,
            up => narrowed_geometry(policy.geometry, up),
        };
        // With a salt of its own, an attempt never meets the pieces of an earlier one.
        let stripe = Stripe::of_object(header, geometry, PIECE_BYTES)?;
        let stripe = stripe.reencoded(geometry, Salt::random(&mut os_rng()))?;
        let (header, key) = (header.clone(), self.key.clone());
        let authenticate = move || {
            let read =
                |offset, buf: &mut [u8]| spool.read_at(offset, buf).map_err(TransferError::Spool);
            ObjectSum::of_authentic(&header, &key, read, |_, _| true).map(|sum| (spool, sum))
        };
        let authenticated = tokio::task::spawn_blocking(authenticate).await?;
        let (spool, sum) = authenticated.inspect_err(|error: &TransferError| {
            error.note_memory_error();
        })?;
        let upload = Upload::new(
            stripe,
            spool,
            sum,
            Conditions::without_key(policy, self.lease.epoch.get()),
        );
        let route = UploadRoute {
            cluster: self.cluster.as_ref(),
            backends: &self.backends,
            stored_bytes: &self.stored_bytes,
            local: None,
        };
        let mut pauses = PAUSES;
        for _ in 1..ATTEMPTS_MAX {
            match upload.run(route).await {
                Ok(stored) => return Ok(stored.record),
                // The spool is the only copy in memory, so the caller must read the mirror again.
                Err(error) if error.note_memory_error() => return Err(error),
                Err(error) => tracing::warn!(%error, "cannot store a datafile; trying again"),
            }
            // This fails if another command has taken the recovery over.
            self.commit(Vec::new(), None).await?;
            tokio::time::sleep(pauses.next_pause()).await;
        }
        Ok(upload.run(route).await?.record)
    }

    /// Commits records. A head ends the recovery.
    pub async fn commit(
        &self,
        records: Vec<EncodingRecord>,
        head: Option<Head>,
    ) -> Result<(), MetadError> {
        self.send(|volume, epoch| Mutation::CommitDatafiles {
            volume,
            epoch,
            records,
            head,
        })
        .await
    }

    /// Releases datafiles that an earlier attempt has stored for another state.
    pub async fn release(&self, datafiles: Vec<DatafileId>) -> Result<(), MetadError> {
        self.send(|volume, epoch| Mutation::ReleaseDatafiles {
            volume,
            epoch,
            datafiles,
        })
        .await
    }

    /// Makes the volume usable. `datafiles` is the number of those that could not be had.
    pub async fn finish(self, head: Head, datafiles: u64) -> Result<(), MetadError> {
        self.send(|volume, epoch| Mutation::ReportUnrecorded {
            volume,
            epoch,
            datafiles,
        })
        .await?;
        self.commit(Vec::new(), Some(head)).await?;
        self.stop().await;
        Ok(())
    }

    /// Gives the lease back, so that the status shows no writer.
    pub async fn stop(self) {
        lease::release(self.cluster.as_ref(), &self.lease).await;
    }

    async fn send(
        &self,
        mutation: impl FnOnce(VolumeId, Epoch) -> Mutation,
    ) -> Result<(), MetadError> {
        let mutation = mutation(self.volume.id, self.lease.epoch.get());
        self.cluster
            .mutate(mutation, COMMIT_DEADLINE)
            .await
            .map(drop)
    }
}
