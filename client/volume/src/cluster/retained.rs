//! The cluster as the mount of a retained state sees it: the volume never changes, and it has no writer. Only a
//! state that a takeover has set aside has a tail.

use super::Cluster;
use async_trait::async_trait;
use qsfs_proto::api::{
    Applied, Backend, BackendFacts, ClusterSettings, MetadError, Mutation, PlacementAnswer,
    RetainedState, Volume, VolumeTail,
};
use qsfs_proto::client::MetadClient;
use qsfs_zstor::id::{DatafileId, Stream, VolumeId, VolumeName};
use qsfs_zstor::record::EncodingRecord;
use std::sync::Once;
use std::time::Duration;

/// Answers all reads from one retained state, and refuses all changes of the volume.
pub(crate) struct RetainedCluster {
    client: MetadClient,
    number: u64,
    expiry_logged: Once,
}

impl RetainedCluster {
    pub(crate) fn new(client: &MetadClient, state: RetainedState) -> Self {
        Self {
            number: state.number,
            client: client.at_state(state),
            expiry_logged: Once::new(),
        }
    }

    fn log_expiry(&self, error: &MetadError) {
        if matches!(error, MetadError::NotFound(_)) {
            self.expiry_logged.call_once(|| {
                tracing::error!(
                    state = self.number,
                    "the retained state that this mount shows has expired, so reads of data that is not local fail. \
                     Unmount it; `qsfs history` lists the states that are left"
                );
            });
        }
    }

    fn refusal(&self) -> MetadError {
        MetadError::Invalid(format!("retained state {} cannot be changed", self.number))
    }
}

#[async_trait]
impl Cluster for RetainedCluster {
    async fn volume(&self, name: &VolumeName) -> Result<Volume, MetadError> {
        self.client.volume(name).await
    }

    async fn volume_by_id(&self, id: VolumeId) -> Result<Volume, MetadError> {
        self.client.volume_by_id(id).await
    }

    async fn volume_after_earlier_reads(&self, id: VolumeId) -> Result<Volume, MetadError> {
        self.client.volume_after_earlier_reads(id).await
    }

    async fn records(
        &self,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        let records = self.client.records(volume, datafiles).await;
        records.inspect_err(|error| self.log_expiry(error))
    }

    async fn list_records(
        &self,
        volume: VolumeId,
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        let records = self.client.list_records(volume, stream, after, limit).await;
        records.inspect_err(|error| self.log_expiry(error))
    }

    async fn tail(&self, volume: VolumeId) -> Result<VolumeTail, MetadError> {
        self.client.set_aside_tail(volume, Some(self.number)).await
    }

    fn retained_state(&self) -> Option<u64> {
        Some(self.number)
    }

    async fn backends(&self) -> Result<Vec<Backend>, MetadError> {
        Cluster::backends(&self.client).await
    }

    async fn backend_facts(&self) -> Result<Vec<BackendFacts>, MetadError> {
        self.client.backend_facts().await
    }

    async fn lost_records(
        &self,
        volume: VolumeId,
        first: DatafileId,
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        Cluster::lost_records(&self.client, volume, first).await
    }

    fn is_read_only(&self) -> bool {
        true
    }

    async fn placement(&self, _: VolumeId, _: u64) -> Result<PlacementAnswer, MetadError> {
        Err(self.refusal())
    }

    async fn settings(&self) -> Result<ClusterSettings, MetadError> {
        self.client.settings().await
    }

    async fn mutate(&self, mutation: Mutation, deadline: Duration) -> Result<Applied, MetadError> {
        match mutation {
            Mutation::ReportShards { .. } | Mutation::ReportContents { .. } => {
                self.client.mutate_within(mutation, deadline).await
            }
            _ => Err(self.refusal()),
        }
    }

    fn clock(&self) -> qsfs_proto::internal::ClusterClock {
        self.client.clock()
    }

    fn began_anew(&self) -> u64 {
        self.client.began_anew()
    }
}
