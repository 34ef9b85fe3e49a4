//! Names of earlier releases, kept for programs that use them. Nothing else in the workspace uses them.
//!
//! Each module here is re-exported by the module of the same name. Enums, traits and unit structs are re-exported under
//! their former names without a warning, because a type alias cannot replace them in every use.

#![expect(deprecated, reason = "former names refer to each other")]
#![expect(
    missing_docs,
    reason = "each deprecation names the documented replacement"
)]

#[cfg(test)]
mod tests;

pub(crate) mod node;

use crate::node::elections::election::{Elections, LeaderContact};
use crate::node::peers::inbound::Inbound;
use crate::node::peers::install_snapshot::{ChunkAnswer, SnapshotReceiver};
use crate::node::peers::network::Network;
use crate::node::peers::node_info::NodeInfo;
use crate::node::planning::leader_memory::{LeaderMemory, LeaderTerm};
use crate::node::service::leases::LeaseHolders;
use crate::node::service::watch::Watchers;
use crate::raft::TypeConfig;
use openraft::raft::InstallSnapshotRequest;
use qsfs_proto::server::CallError;
use qsfs_proto::watch::WatchRequest;
use qsfs_zstor::id::{MetadId, VolumeId};
use std::time::Duration;
use tokio::time::Instant;

impl Network {
    #[deprecated = "only metad itself needs this"]
    pub async fn read_index(
        &self,
        leader: MetadId,
        address: &str,
        deadline: Duration,
    ) -> Result<u64, String> {
        let index = self.request_read_index(leader, address, deadline).await;
        index.map_err(|error| error.to_string())
    }

    #[deprecated = "only metad itself needs this"]
    pub async fn elect(
        &self,
        voter: MetadId,
        address: &str,
        deadline: Duration,
    ) -> Result<(), String> {
        let asked = self.request_election(voter, address, deadline).await;
        asked.map_err(|error| error.to_string())
    }

    #[deprecated = "use `own_info`"]
    pub fn own_facts(&self) -> NodeInfo {
        self.own_info()
    }

    #[deprecated = "use `update_own_info`"]
    pub fn change_own_facts(&self, change: impl FnOnce(&mut NodeInfo)) {
        self.update_own_info(change);
    }

    #[deprecated = "use `info_of`"]
    pub fn facts_of(&self, node: MetadId) -> Option<NodeInfo> {
        self.info_of(node)
    }

    #[deprecated = "use `replied_within`"]
    pub fn heard_within(&self, peer: MetadId, span: Duration) -> bool {
        self.replied_within(peer, span)
    }
}

impl Inbound {
    #[deprecated = "use `elections`"]
    pub fn vigil(&self) -> &Elections {
        self.elections()
    }
}

impl Elections {
    #[deprecated = "use `leader_contact`"]
    pub fn spoken(&self) -> &LeaderContact {
        self.leader_contact()
    }
}

impl LeaseHolders {
    #[deprecated = "use `record_contact`"]
    pub fn heard(&mut self, volume: VolumeId, at: Instant) {
        self.record_contact(volume, at);
    }
}

impl LeaderMemory {
    #[deprecated = "use `with_term`"]
    pub fn with<T>(&self, work: impl FnOnce(&mut LeaderTerm) -> T) -> Option<T> {
        self.with_term(work)
    }

    #[deprecated = "use `wait_for_replan`"]
    pub async fn woken(&self) {
        self.wait_for_replan().await
    }
}

impl LeaderTerm {
    #[deprecated = "use `record_rebuild`"]
    pub fn finished(&mut self, bytes: u64, now_ms: u64) {
        self.record_rebuild(bytes, now_ms);
    }
}

impl SnapshotReceiver {
    #[deprecated = "only metad itself needs this"]
    pub async fn receive(
        &self,
        from: MetadId,
        chunk: InstallSnapshotRequest<TypeConfig>,
    ) -> Result<ChunkAnswer, String> {
        let answer = self.receive_chunk(from, chunk).await;
        answer.map_err(|error| error.to_string())
    }

    #[deprecated = "only metad itself needs this"]
    pub async fn take(
        &self,
        from: MetadId,
        chunk: InstallSnapshotRequest<TypeConfig>,
    ) -> Result<ChunkAnswer, String> {
        let answer = self.receive_chunk(from, chunk).await;
        answer.map_err(|error| error.to_string())
    }
}

impl Watchers {
    #[deprecated = "use `wait_for_index`"]
    pub async fn arrive(&self, request: &WatchRequest) -> Result<(), CallError> {
        self.wait_for_index(request).await
    }
}

pub(crate) mod root {
    pub use qsfs_metad_state::placing;
    pub use qsfs_metad_storage::{ground, machine};

    /// Writes rows without checking any rules, for simulations that test their own checkers.
    #[cfg(any(test, feature = "broken"))]
    #[deprecated = "use `State::write_past_rules`"]
    pub mod broken {
        use crate::state::State;
        use crate::state::kv::KvError;
        use crate::state_machine::rows::Rows;
        use qsfs_proto::api::Head;
        use qsfs_zstor::id::VolumeId;
        use qsfs_zstor::record::EncodingRecord;

        /// Sets the head of a volume, even to an older one.
        pub fn set_head(state: &mut State<&Rows>, id: VolumeId, head: Head) -> Result<(), KvError> {
            if let Some(mut volume) = state.volume(id)? {
                volume.head = head;
                state.write_past_rules(|state| {
                    state.put_volume(&volume);
                    Ok(())
                })?;
            }
            Ok(())
        }

        /// Writes a record without checking its placement.
        pub fn put_record(
            state: &mut State<&Rows>,
            record: &EncodingRecord,
        ) -> Result<(), KvError> {
            if state.record(record.volume, record.datafile)?.is_some() {
                return Ok(());
            }
            state.write_past_rules(|state| state.add(record))
        }
    }
}

pub(crate) mod findings {
    #[deprecated = "use `VolumeInputs`"]
    pub type VolumePicture = crate::node::status::findings::VolumeInputs;

    #[deprecated = "use `StatusInputs`"]
    pub type Picture<'a> = crate::node::status::findings::StatusInputs<'a>;
}

pub(crate) mod node_info {
    #[deprecated = "only metad itself needs this"]
    pub fn check_level(command: u32, cluster: u32) -> Result<(), String> {
        crate::node::peers::node_info::require_level(command, cluster)
            .map_err(|error| error.to_string())
    }
}
