//! Requests of a mount to metad: the trait [`Cluster`], implemented by [`MetadClient`] and by a fake for tests.

mod mount_versions;
pub(crate) mod reported_reads;
mod retained;

pub(crate) use retained::RetainedCluster;

use async_trait::async_trait;
use mount_versions::all_can_replay_joins;
use qsfs_proto::api::{
    Applied, Backend, BackendFacts, ClusterSettings, FollowerReport, MetadError, Mutation,
    PlacementAnswer, RESTORED_GRACE_MS, Retention, Secret, Volume, VolumeTail,
};
use qsfs_proto::client::MetadClient;
use qsfs_proto::internal::{
    OffsiteStatus, UnrecordedBreaks, VolumeBreaks, VolumeLocations, VolumeStorage,
};
use qsfs_proto::status::{Finding, FindingKind};
use qsfs_zstor::id::{BackendId, DatafileId, Epoch, LocationName, Stream, VolumeId, VolumeName};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::time::Duration;

/// Records per page of [`Cluster::list_records`].
pub const RECORDS_PAGE: u32 = 1024;

/// Condition of a volume's committed datafiles according to metad.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PolicyStanding {
    /// Datafiles that survive fewer losses than the policy demands. The number is a lower bound while `counting` is
    /// set.
    pub below_policy: u64,
    /// Whether a new leader is still scanning the records.
    pub counting: bool,
    /// Whether missing shards are being rebuilt now.
    pub resilvering: bool,
}

/// The part of metad's API that a mount uses. Every call has a deadline.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Finds a volume by name.
    async fn volume(&self, name: &VolumeName) -> Result<Volume, MetadError>;
    /// Finds a volume by id.
    async fn volume_by_id(&self, id: VolumeId) -> Result<Volume, MetadError>;
    /// Finds a volume by id, in a state that is at least as new as that of every earlier answer. It is cheaper than
    /// [`Self::volume_by_id`].
    async fn volume_after_earlier_reads(&self, id: VolumeId) -> Result<Volume, MetadError> {
        self.volume_by_id(id).await
    }
    /// Returns the encoding records of these datafiles. Datafiles without a record are omitted.
    async fn records(
        &self,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, MetadError>;
    /// Returns the last record of a released datafile, as long as its shards are kept.
    async fn released_record(
        &self,
        _volume: VolumeId,
        _datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, MetadError> {
        Ok(None)
    }
    /// Returns one page of records in ascending order, starting after `after`; empty at the end.
    async fn list_records(
        &self,
        volume: VolumeId,
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    ) -> Result<Vec<EncodingRecord>, MetadError>;
    /// Returns the tail of a volume. The tail is empty if this version of metad does not support tails.
    async fn tail(&self, _volume: VolumeId) -> Result<VolumeTail, MetadError> {
        Ok(VolumeTail::default())
    }
    /// Like [`Self::tail`], but cheaper. It only guarantees a state that is at least as new as that of every earlier
    /// answer.
    async fn tail_after_earlier_reads(&self, volume: VolumeId) -> Result<VolumeTail, MetadError> {
        self.tail(volume).await
    }
    /// Reads the retention of a volume.
    async fn retention(&self, _volume: VolumeId) -> Result<Retention, MetadError> {
        Ok(Retention::default())
    }
    /// Like [`Self::retention`], but cheaper. It only guarantees a state that is at least as new as that of every
    /// earlier answer.
    async fn retention_after_earlier_reads(
        &self,
        volume: VolumeId,
    ) -> Result<Retention, MetadError> {
        self.retention(volume).await
    }
    /// Returns the number of the retained state that all reads show instead of the present, if there is one.
    fn retained_state(&self) -> Option<u64> {
        None
    }
    /// Reads the storage limit of a volume, if it has one.
    #[doc(hidden)]
    async fn storage_limit(&self, _volume: VolumeId) -> Result<Option<VolumeStorage>, MetadError> {
        Ok(None)
    }

    /// Reads what of a volume is only at home, and for how long it may be.
    #[doc(hidden)]
    async fn offsite(&self, _volume: VolumeId) -> Result<OffsiteStatus, MetadError> {
        Ok(OffsiteStatus::default())
    }

    /// Reads at which locations a volume stays.
    #[doc(hidden)]
    async fn locations(&self, _volume: VolumeId) -> Result<VolumeLocations, MetadError> {
        Ok(VolumeLocations::default())
    }

    /// Reads how many disks a volume must be able to lose.
    #[doc(hidden)]
    async fn required_disks(&self, _volume: VolumeId) -> Result<u32, MetadError> {
        Ok(1)
    }

    /// Reads these access rules of a volume. A rule that was not set is empty.
    #[doc(hidden)]
    async fn access_rules(
        &self,
        _volume: VolumeId,
        names: Vec<[u8; 16]>,
    ) -> Result<Vec<Secret>, MetadError> {
        Ok(vec![Secret(String::new()); names.len()])
    }

    /// Returns the clock of the cluster.
    #[doc(hidden)]
    fn clock(&self) -> qsfs_proto::internal::ClusterClock {
        qsfs_proto::internal::ClusterClock::default()
    }

    /// Lists all backends.
    async fn backends(&self) -> Result<Vec<Backend>, MetadError>;
    /// Newest measurements of the backends, such as free space.
    async fn backend_facts(&self) -> Result<Vec<BackendFacts>, MetadError>;
    /// The backends that have told the present leader that they work, or `None` if only the verdicts are known.
    #[doc(hidden)]
    async fn heard_backends(&self) -> Result<Option<Vec<BackendId>>, MetadError> {
        Ok(None)
    }
    /// Reads the next records from `first` on that do not decrypt, or that cannot be read and have a shard to rebuild.
    #[doc(hidden)]
    async fn lost_records(
        &self,
        _volume: VolumeId,
        _first: DatafileId,
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        Ok(Vec::new())
    }
    /// Has an agent verify and record a lost shard whose pieces this client has stored on the backend.
    #[doc(hidden)]
    async fn offer_shard(
        &self,
        _record: &EncodingRecord,
        _shard: u32,
        _backend: BackendId,
    ) -> Result<(), MetadError> {
        Err(MetadError::Invalid("this cluster repairs no shards".into()))
    }
    /// Chooses backends for a new stripe.
    async fn placement(
        &self,
        volume: VolumeId,
        shard_bytes: u64,
    ) -> Result<PlacementAnswer, MetadError>;
    /// Reads the cluster's settings.
    async fn settings(&self) -> Result<ClusterSettings, MetadError>;
    /// Applies a mutation exactly once. [`MetadError::Unknown`] means that it may or may not have been applied.
    async fn mutate(&self, mutation: Mutation, deadline: Duration) -> Result<Applied, MetadError>;
    /// Reports how many committed datafiles are below policy.
    async fn policy_standing(&self, _volume: &VolumeName) -> Result<PolicyStanding, MetadError> {
        Ok(PolicyStanding::default())
    }
    /// The number of unreadable datafiles of a volume if all its other datafiles meet the policy, and otherwise 0.
    #[doc(hidden)]
    async fn only_unreadable(&self, _volume: VolumeId) -> Result<u64, MetadError> {
        Ok(0)
    }
    /// The read-only mounts and standbys of a volume that report to metad.
    async fn followers(&self, _volume: VolumeId) -> Result<Vec<FollowerReport>, MetadError> {
        Ok(Vec::new())
    }
    /// Number of rebuilds that are running in the whole cluster.
    async fn running_rebuilds(&self) -> Result<u64, MetadError> {
        Ok(0)
    }
    /// The numbers of the snapshots that followers of the volume have reported to be reading.
    async fn snapshots_being_read(&self, _volume: VolumeId) -> Result<BTreeSet<u64>, MetadError> {
        Ok(BTreeSet::new())
    }
    /// Whether all running mounts of a volume are new enough to replay the joining of extents.
    async fn mounts_can_replay_joins(&self, _volume: VolumeId) -> Result<bool, MetadError> {
        Ok(true)
    }
    /// Returns the time at which the cluster was last restored from a backup, in seconds since 1970, or 0 if it never
    /// was. The time is known before the first answer of the restored cluster is returned.
    fn began_anew(&self) -> u64 {
        0
    }

    /// Whether this client may store nothing, for example because of its certificate.
    #[doc(hidden)]
    fn is_read_only(&self) -> bool {
        false
    }

    /// Returns the main home, in a state that is at least as new as that of every earlier answer.
    #[doc(hidden)]
    async fn main_location(&self) -> Result<Option<LocationName>, MetadError> {
        Ok(None)
    }

    /// Returns the epoch at which a takeover has gone back to a safe state, while the newer state is set aside. It is
    /// kept for programs that were written for 0.10.0.
    #[doc(hidden)]
    async fn fallback_epoch(&self, _volume: &VolumeName) -> Result<Option<Epoch>, MetadError> {
        Ok(None)
    }

    /// Returns the takeovers, rollbacks, restores and recoveries that the volume has been through.
    #[doc(hidden)]
    async fn breaks(&self, volume: VolumeId) -> Result<VolumeBreaks, MetadError> {
        let known = UnrecordedBreaks {
            rollback: self.retention(volume).await?.rollback_epoch,
            restart: Epoch(self.began_anew()),
            set_aside: None,
        };
        let mut breaks = VolumeBreaks::default();
        breaks.add_unrecorded(&self.volume_by_id(volume).await?, known);
        Ok(breaks)
    }

    /// Returns a record of any age from any metadata node. It may serve only a read.
    #[doc(hidden)]
    async fn stale_record(
        &self,
        _volume: VolumeId,
        _datafile: DatafileId,
    ) -> Option<EncodingRecord> {
        None
    }

    /// The same for the backends.
    #[doc(hidden)]
    async fn stale_backends(&self) -> Option<Vec<Backend>> {
        None
    }

    /// Whether only the copy at the second home answers.
    #[doc(hidden)]
    fn reads_copy(&self) -> bool {
        false
    }

    /// Keeps reads from using that copy, or lets them do so again.
    #[doc(hidden)]
    fn forbid_copies(&self, _is_forbidden: bool) {}

    /// Returns the newest index of metad's log that an answer has shown, if that is known.
    #[doc(hidden)]
    fn applied_index(&self) -> Option<u64> {
        None
    }

    /// Returns the index of metad's log, if the renewal of a lease has confirmed it a moment ago.
    #[doc(hidden)]
    fn confirmed_index(&self) -> Option<u64> {
        None
    }

    /// Returns when [`Self::confirmed_index`] is no longer `index`.
    #[doc(hidden)]
    async fn until_unconfirmed(&self, _index: u64) {}

    /// Returns the salt for the secret with which the kit opens the label of the cluster.
    #[doc(hidden)]
    fn label_salt(&self) -> Option<[u8; 32]> {
        None
    }
}

#[async_trait]
impl Cluster for MetadClient {
    async fn access_rules(
        &self,
        volume: VolumeId,
        names: Vec<[u8; 16]>,
    ) -> Result<Vec<Secret>, MetadError> {
        Self::access_rules(self, volume, names).await
    }

    async fn offsite(&self, volume: VolumeId) -> Result<OffsiteStatus, MetadError> {
        Self::offsite(self, volume).await
    }

    async fn locations(&self, volume: VolumeId) -> Result<VolumeLocations, MetadError> {
        Self::locations(self, volume).await
    }

    async fn required_disks(&self, volume: VolumeId) -> Result<u32, MetadError> {
        Self::required_disks(self, volume).await
    }

    async fn storage_limit(&self, volume: VolumeId) -> Result<Option<VolumeStorage>, MetadError> {
        Ok(self.storage_limits(Some(volume)).await?.pop())
    }

    async fn tail(&self, volume: VolumeId) -> Result<VolumeTail, MetadError> {
        Ok(Self::tail(self, volume).await?.unwrap_or_default())
    }

    async fn tail_after_earlier_reads(&self, volume: VolumeId) -> Result<VolumeTail, MetadError> {
        let tail = self.monotonic(|client| async move { client.tail(volume).await });
        Ok(tail.await?.unwrap_or_default())
    }

    async fn retention(&self, volume: VolumeId) -> Result<Retention, MetadError> {
        Self::retention(self, volume).await
    }

    async fn retention_after_earlier_reads(
        &self,
        volume: VolumeId,
    ) -> Result<Retention, MetadError> {
        self.monotonic(|client| async move { client.retention(volume).await })
            .await
    }

    async fn volume(&self, name: &VolumeName) -> Result<Volume, MetadError> {
        Self::volume(self, name).await
    }

    async fn volume_by_id(&self, id: VolumeId) -> Result<Volume, MetadError> {
        Self::volume_by_id(self, id).await
    }

    async fn volume_after_earlier_reads(&self, id: VolumeId) -> Result<Volume, MetadError> {
        self.monotonic(|client| async move { client.volume_by_id(id).await })
            .await
    }

    async fn records(
        &self,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        Self::records(self, volume, datafiles).await
    }

    async fn released_record(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, MetadError> {
        Self::released_record(self, volume, datafile).await
    }

    async fn list_records(
        &self,
        volume: VolumeId,
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        Self::list_records(self, volume, stream, after, limit).await
    }

    async fn backends(&self) -> Result<Vec<Backend>, MetadError> {
        let backends = Self::backends(self).await?;
        // The list is refreshed regularly, so this is also where metad nodes that joined later are discovered. If that
        // fails, the known nodes remain in use.
        let _ = self
            .monotonic(|client| async move { client.members().await })
            .await;
        Ok(backends)
    }

    async fn heard_backends(&self) -> Result<Option<Vec<BackendId>>, MetadError> {
        let facts = Cluster::backend_facts(self).await?.into_iter();
        Ok(Some(
            facts
                .filter(|facts| facts.healthy)
                .map(|facts| facts.backend)
                .collect(),
        ))
    }

    async fn backend_facts(&self) -> Result<Vec<BackendFacts>, MetadError> {
        Self::backend_facts(self).await
    }

    async fn lost_records(
        &self,
        volume: VolumeId,
        first: DatafileId,
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        match Self::lost_records(self, volume, first).await {
            // An older metad does not know this query.
            Err(MetadError::Invalid(_)) => Ok(Vec::new()),
            records => records,
        }
    }

    async fn offer_shard(
        &self,
        record: &EncodingRecord,
        shard: u32,
        backend: BackendId,
    ) -> Result<(), MetadError> {
        Self::offer_shard(self, record, shard, backend).await
    }

    async fn placement(
        &self,
        volume: VolumeId,
        shard_bytes: u64,
    ) -> Result<PlacementAnswer, MetadError> {
        Self::placement(self, volume, shard_bytes).await
    }

    async fn settings(&self) -> Result<ClusterSettings, MetadError> {
        Self::settings(self).await
    }

    async fn mutate(&self, mutation: Mutation, deadline: Duration) -> Result<Applied, MetadError> {
        self.mutate_within(mutation, deadline).await
    }

    async fn policy_standing(&self, volume: &VolumeName) -> Result<PolicyStanding, MetadError> {
        let status = self.status().await?;
        let of_volume = status
            .volumes
            .iter()
            .find(|one| one.name == volume.as_str());
        let counting = |finding: &Finding| finding.is(FindingKind::StillCounting);
        let resilver = &status.resilver;
        // A state that is set aside may never get its disks back, which says nothing about the files of the present.
        let below_policy = of_volume.map_or(0, |one| match (one.set_aside, &one.safe_state) {
            (Some(_), Some(safe)) => one.below_policy.saturating_sub(safe.held_datafiles),
            _ => one.below_policy,
        });
        let works = resilver.running > 0 || resilver.pending_shards > 0;
        Ok(PolicyStanding {
            below_policy,
            counting: status.findings.iter().any(counting),
            resilvering: below_policy > 0 && works && resilver.waiting_for.is_none(),
        })
    }

    async fn only_unreadable(&self, volume: VolumeId) -> Result<u64, MetadError> {
        let name = Cluster::volume_by_id(self, volume).await?.name;
        let status = self.status().await?;
        let is_counting = status
            .findings
            .iter()
            .any(|finding| finding.is(FindingKind::StillCounting));
        let found = status.volumes.iter().find(|one| one.name == name.as_str());
        Ok(found
            .filter(|one| !is_counting && one.below_policy <= one.unreadable)
            .map_or(0, |one| one.unreadable))
    }

    async fn followers(&self, volume: VolumeId) -> Result<Vec<FollowerReport>, MetadError> {
        let volumes = self.status().await?.volumes.into_iter();
        let all = volumes.flat_map(|status| status.followers);
        Ok(all.filter(|follower| follower.follows(volume)).collect())
    }

    async fn running_rebuilds(&self) -> Result<u64, MetadError> {
        Ok(self.status().await?.resilver.running)
    }

    async fn mounts_can_replay_joins(&self, volume: VolumeId) -> Result<bool, MetadError> {
        let name = Cluster::volume_by_id(self, volume).await?.name;
        Ok(all_can_replay_joins(
            &self.processes().await?,
            name.as_str(),
        ))
    }

    async fn snapshots_being_read(&self, volume: VolumeId) -> Result<BTreeSet<u64>, MetadError> {
        Ok(reported_reads::decode(&self.processes().await?, volume))
    }

    fn clock(&self) -> qsfs_proto::internal::ClusterClock {
        Self::clock(self)
    }

    fn began_anew(&self) -> u64 {
        Self::began_anew(self)
    }

    fn is_read_only(&self) -> bool {
        Self::is_read_only(self)
    }

    async fn main_location(&self) -> Result<Option<LocationName>, MetadError> {
        let homes = self.monotonic(|client| async move { client.homes().await });
        Ok(homes.await?.main)
    }

    async fn fallback_epoch(&self, volume: &VolumeName) -> Result<Option<Epoch>, MetadError> {
        let mut volumes = self.status().await?.volumes.into_iter();
        let found = volumes.find(|one| one.name == volume.as_str());
        Ok(found.and_then(|one| Some(Epoch(one.set_aside?.epoch))))
    }

    async fn breaks(&self, volume: VolumeId) -> Result<VolumeBreaks, MetadError> {
        Self::breaks(self, volume).await
    }

    async fn stale_record(&self, volume: VolumeId, datafile: DatafileId) -> Option<EncodingRecord> {
        Self::stale_record(self, volume, datafile).await
    }

    async fn stale_backends(&self) -> Option<Vec<Backend>> {
        Self::stale_backends(self).await
    }

    fn reads_copy(&self) -> bool {
        Self::reads_copy(self)
    }

    fn forbid_copies(&self, is_forbidden: bool) {
        Self::forbid_copies(self, is_forbidden);
    }

    fn applied_index(&self) -> Option<u64> {
        Some(self.applied())
    }

    fn confirmed_index(&self) -> Option<u64> {
        Self::confirmed_index(self)
    }

    async fn until_unconfirmed(&self, index: u64) {
        Self::until_unconfirmed(self, index).await;
    }

    fn label_salt(&self) -> Option<[u8; 32]> {
        self.authority()?.label_salt()
    }
}

/// Returns whether metad was recently restored from a backup, so that a datafile without a record may well have been
/// committed.
pub(crate) fn may_lack_records(cluster: &dyn Cluster) -> bool {
    let restored_ms = cluster.began_anew().saturating_mul(1_000);
    restored_ms > 0 && cluster.clock().witnessed().age_ms(restored_ms) < RESTORED_GRACE_MS
}

/// Reads all records of a volume, or of one of its streams, page by page.
pub async fn all_records(
    cluster: &dyn Cluster,
    volume: VolumeId,
    stream: Option<Stream>,
) -> Result<Vec<EncodingRecord>, MetadError> {
    records_after(cluster, volume, stream, DatafileId(0)).await
}

/// Reads the records of all datafiles from `first` on, and the records of the older datafiles in `wanted`.
pub(crate) async fn records_from(
    cluster: &dyn Cluster,
    volume: VolumeId,
    first: DatafileId,
    wanted: BTreeSet<DatafileId>,
) -> Result<Vec<EncodingRecord>, MetadError> {
    let older: Vec<_> = wanted.range(..first).copied().collect();
    let mut records = cluster.records(volume, &older).await?;
    let after = DatafileId(first.0.saturating_sub(1));
    records.extend(records_after(cluster, volume, None, after).await?);
    Ok(records)
}

/// Like [`all_records`], but only for the datafiles with an id above `after`.
pub(crate) async fn records_after(
    cluster: &dyn Cluster,
    volume: VolumeId,
    stream: Option<Stream>,
    mut after: DatafileId,
) -> Result<Vec<EncodingRecord>, MetadError> {
    let mut all = Vec::new();
    loop {
        let page = cluster
            .list_records(volume, stream, after, RECORDS_PAGE)
            .await?;
        let Some(last) = page.last() else {
            return Ok(all);
        };
        after = last.datafile;
        all.extend(page);
    }
}
