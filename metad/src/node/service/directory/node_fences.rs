//! Fences of agents and metadata nodes.
//!
//! An agent is fenced like a client. A metadata node signs its own certificates, so its fence is its removal: its Raft
//! id is refused for good. Its row among the clients only records that fence.

use super::Service;
use crate::node::membership::{members, names};
use crate::state::command::Command;
use qsfs_proto::api::{AuditAction, AuditEvent, KnownClient, MetadError, Role};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::CallError;
use qsfs_zstor::id::MetadId;

impl Service {
    /// The metadata nodes, as `qsfs client list` shows them.
    pub(super) fn members_as_clients(&self) -> Result<Vec<(MetadId, KnownClient)>, CallError> {
        let members = self.read(|state| state.members())?.into_iter();
        let known = members.map(|member| {
            let known = KnownClient {
                name: names::of_member(&member),
                role: Role::Metad,
                subject: member.id.to_string(),
                since_ms: 0,
                fenced: false,
                kits: Vec::new(),
            };
            (member.id, known)
        });
        Ok(known.collect())
    }

    /// Checks that the nodes among `names` can be fenced, and removes the metadata nodes among them.
    pub(super) async fn prepare_node_fences(
        &self,
        caller: &PeerIdentity,
        names: &[String],
    ) -> Result<(), CallError> {
        self.consensus.barrier().await?;
        let mut members = self.members_as_clients()?;
        members.retain(|(_, member)| names.contains(&member.name));
        let mut has_agent = false;
        for name in names {
            match self.read(|state| state.client(name))? {
                Some(known) => has_agent |= known.role == Role::Agent,
                None if members.iter().any(|(_, member)| member.name == *name) => {}
                // The state would refuse this name too, but only after the removal of a node.
                None => return Err(MetadError::NotFound(format!("client {name}")).into()),
            }
        }
        if has_agent {
            self.require_current_members().await?;
        }
        for (id, member) in members {
            self.require_local_admin(caller, "fence a node")?;
            // The row comes first, so that a repeated request still finds the name when the node is removed already.
            self.consensus
                .propose_internal(Command::RecordClient(member))
                .await?;
            members::remove(&self.consensus, &self.network, id).await?;
        }
        Ok(())
    }

    /// Refuses while a member is of a version that would serve a fenced agent. The audit log came with the same level.
    async fn require_current_members(&self) -> Result<(), CallError> {
        let audit = Command::Audit(Box::new(AuditEvent::new("", AuditAction::Fence, "", "")));
        self.consensus.wait_for_level(&audit).await;
        if self.consensus.can_propose(&audit).await {
            return Ok(());
        }
        let text = "older metadata nodes would not refuse a fenced agent; upgrade all of them first, one at a time";
        Err(MetadError::Invalid(text.into()).into())
    }
}
