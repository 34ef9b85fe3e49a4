//! A node for simulations: with a replaceable environment and network, without data directory and certificates. All
//! else is as in a daemon.

use super::consensus::Consensus;
use super::peers::network::{Network, Transport};
use super::peers::node_info::NodeInfo;
use super::startup::{Core, start_with};
use super::{NodeError, NodeTasks, wait_until_stopped};
use crate::create;
use crate::environment::Environment;
use crate::log::storage::LogStore;
use crate::state::command::Genesis;
use crate::state_machine::StateMachine;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::dial::Dial;
use qsfs_proto::server::{MetadService, RaftTransport};
use qsfs_zstor::id::{ClusterId, MetadId};
use std::path::PathBuf;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Options of [`SimulatedNode::start`].
pub struct SimulatedNodeOptions {
    /// Disk, clock and threads.
    pub ground: Environment,
    /// Directory for log, state and snapshots.
    pub dir: PathBuf,
    /// Cluster of the node.
    pub cluster: ClusterId,
    /// Raft id.
    pub id: MetadId,
    /// Whether the node has voted before, so that a missing vote is an error.
    pub took_part: bool,
    /// Connects to the peers.
    pub dial: Arc<dyn Dial>,
    /// Signs the certificates of processes that join.
    pub authority: CertificateAuthority,
}

/// A running node. Its tasks end with the runtime or with [`Self::stop`].
pub struct SimulatedNode {
    pub(super) core: Core,
    pub(super) running: NodeTasks,
    stop: CancellationToken,
}

impl SimulatedNode {
    /// Opens log and state, and starts Raft and the tasks of the service.
    pub async fn start(options: SimulatedNodeOptions) -> Result<Self, NodeError> {
        let core = start_with(
            &options.ground,
            &options.dir,
            (options.cluster, options.id),
            options.took_part,
            Network::new(Transport::Over(options.dial), options.id),
        )
        .await?;
        let started_ms = options.ground.clock.now_ms();
        let info = NodeInfo::of(options.ground.program, started_ms);
        core.network.update_own_info(|own| *own = info);
        let stop = CancellationToken::new();
        let running = NodeTasks::start(&core, options.authority, None, &stop);
        Ok(Self {
            core,
            running,
            stop,
        })
    }

    /// Makes the node the first one of a new cluster.
    pub async fn initialize(&self, genesis: Genesis) -> Result<(), NodeError> {
        create::initialize_cluster(&self.core.raft, genesis, self.running.consensus.now_ms()).await
    }

    /// Handler for calls of clients, agents and admins.
    pub fn service(&self) -> Arc<dyn MetadService> {
        self.running.service.clone()
    }

    /// Handler for calls of peers.
    pub fn transport(&self) -> Arc<dyn RaftTransport> {
        self.running.inbound.clone()
    }

    /// The Raft log.
    pub fn log(&self) -> &LogStore {
        &self.core.log
    }

    /// Proposals and linearizable reads.
    pub fn consensus(&self) -> &Consensus {
        &self.running.consensus
    }

    /// The state machine.
    pub fn machine(&self) -> &StateMachine {
        &self.core.machine
    }

    /// Returns the reason when the node can no longer run.
    pub async fn failed(&self) -> String {
        wait_until_stopped(&self.core).await
    }

    /// Ends the node's tasks. Raft runs until the runtime ends.
    pub fn stop(&self) {
        self.stop.cancel();
    }
}
