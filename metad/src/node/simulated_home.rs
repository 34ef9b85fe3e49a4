//! Lets a [`SimulatedNode`] take over, stand down and return, with the code of a daemon.

use super::NodeError;
use super::datadir::{DataDir, NodeFile};
use super::membership::own_admin::OwnAdmin;
use super::membership::rejoin::ReturningNode;
use super::membership::takeovers::TakeoverWatch;
use super::peers::network::{Network, Transport};
use super::simulated_node::SimulatedNode;
use super::startup::{open_given_up, start_with};
use crate::disaster_recovery::{apply_whole_log, first_entries, member_row, only_member};
use crate::environment::Environment;
use crate::state_machine::StateMachine;
use qsfs_proto::api::Role;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::dial::Dial;
use qsfs_zstor::id::MetadId;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The machine of a simulated node.
pub struct SimulatedHome {
    /// A real directory, which has only the marks of the node.
    pub marks: DataDir,
    /// The directory of the log and the state, on the simulated disk.
    pub dir: PathBuf,
    pub environment: Environment,
    pub node: NodeFile,
    pub authority: CertificateAuthority,
    /// Connects as the admin `metad-ID`.
    pub admin: Arc<dyn Dial>,
}

impl SimulatedHome {
    fn own(&self) -> OwnAdmin<'_> {
        OwnAdmin {
            dial: Some(&self.admin),
            ..OwnAdmin::new(&self.node, &self.authority)
        }
    }

    fn watch<'a>(&'a self, node: &'a SimulatedNode) -> TakeoverWatch<'a> {
        TakeoverWatch {
            core: &node.core,
            dir: &self.marks,
            own: self.own(),
        }
    }

    /// Fails after a takeover. Call this before the node answers anybody.
    pub async fn check_at_start(&self, node: &SimulatedNode) -> Result<(), NodeError> {
        self.watch(node).check_at_start().await
    }

    /// Returns the error with which the node must end after a takeover.
    pub async fn until_taken_over(&self, node: &SimulatedNode) -> NodeError {
        let tasks = &node.running;
        let contact = tasks.inbound.elections().leader_contact();
        self.watch(node)
            .until_taken_over(&tasks.consensus, &tasks.memory, contact)
            .await
    }

    /// Makes one attempt to return, up to the join. Returns the hash of the token for it.
    pub async fn get_token(&self, peers: Vec<String>) -> Result<[u8; 32], NodeError> {
        let stored = (self.environment.clone(), self.dir.as_path());
        let returning = ReturningNode::open(&self.marks, self.own(), peers, stored).await?;
        Ok(returning.get_token().await?.secret_hash())
    }

    /// Starts the cluster again from the stopped node, in the directory `to`. Returns the new id of the node.
    pub async fn take_over(&self, to: &Path) -> Result<MetadId, NodeError> {
        let environment = &self.environment;
        let cluster = self.node.cluster;
        let saved = self.dir.join("recovered.backup");
        let (log, machine) = open_given_up(environment, &self.dir, cluster)?;
        apply_whole_log(&log, &machine)?;
        machine.flush()?;
        machine.copy_to(&saved)?;
        let survivor = member_row(&self.node, self.node.id);
        let id = only_member(StateMachine::from_survivor_on(
            environment,
            to,
            &saved,
            survivor,
        )?)?;
        let network = Network::new(Transport::Over(Arc::clone(&self.admin)), id);
        let core = start_with(environment, to, (cluster, id), false, network).await?;
        first_entries(
            &core,
            &NodeFile {
                id,
                ..self.node.clone()
            },
            &self.authority,
            &[Role::Metad],
        )
        .await?;
        core.raft
            .shutdown()
            .await
            .map_err(|error| NodeError::Raft(error.to_string()))?;
        core.machine.flush()?;
        Ok(id)
    }
}
