//! Reads the tail of a branch that was left behind, through the agents.

use async_trait::async_trait;
use qsfs_proto::api::{MetadError, TailLog};
use qsfs_shards::ShardClients;
use qsfs_tail::TailCluster;
use qsfs_tail::protocol::{self, ReplicaAnswer, ReplicaError, ReplicaRequest};
use qsfs_volume::backends::PieceStore as _;
use qsfs_zstor::id::{BackendId, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::PieceKey;
use qsfs_zstor::placement::Site;
use std::time::Duration;

/// The agents, for a reader that changes no tail.
pub(super) struct LeftTail {
    pub(super) clients: ShardClients,
    pub(super) volume: VolumeId,
    pub(super) key: VolumeKey,
}

#[async_trait]
impl TailCluster for LeftTail {
    fn volume(&self) -> VolumeId {
        self.volume
    }

    fn key(&self) -> VolumeKey {
        self.key.clone()
    }

    fn candidates(&self) -> Vec<Site> {
        Vec::new()
    }

    async fn call(
        &self,
        backend: BackendId,
        request: ReplicaRequest,
    ) -> Result<ReplicaAnswer, ReplicaError> {
        self.call_within(Duration::from_secs(60), backend, request)
            .await
    }

    async fn call_within(
        &self,
        silence: Duration,
        backend: BackendId,
        request: ReplicaRequest,
    ) -> Result<ReplicaAnswer, ReplicaError> {
        let client = self.clients.client(backend).map_err(ReplicaError::failed)?;
        let key = PieceKey::prefix_of(self.volume);
        let answer = client
            .tail_within(silence, &key, &protocol::encode(&request))
            .await;
        protocol::decode(&answer.map_err(ReplicaError::failed)?)?
    }

    async fn set_log(&self, _: TailLog) -> Result<(), MetadError> {
        Err(MetadError::Invalid(
            "a tail that was left cannot be changed".into(),
        ))
    }
}
