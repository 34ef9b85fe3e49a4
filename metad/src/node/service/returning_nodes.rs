//! The leader's side of the return of a metadata node: it merges the node's choices, and limits what the node becomes.

use super::Service;
use crate::label::ClusterLabel;
use crate::node::membership::merge::{self, LosingNode};
use crate::node::membership::own_admin::node_of;
use crate::node::membership::readmission::{self, ReadmissionRefusal};
use crate::node::membership::{copies, members};
use crate::state::command::{Command, MemberRow};
use qsfs_metad_state::internal::ChoiceMerge;
use qsfs_proto::api::{Applied, Intent, Member, MetadError, Role, Secret};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::{CallError, Directory};
use std::collections::BTreeSet;

impl Service {
    fn listed_members(&self) -> Result<Vec<Member>, CallError> {
        let rows = self.read(|state| state.members())?;
        Ok(members::list(self.consensus.raft(), &self.network, &rows))
    }

    fn refusal_of(&self, node: &MemberRow) -> Result<Option<ReadmissionRefusal>, CallError> {
        if self.read(|state| state.was_removed_from_earlier_start(node.id))? {
            return Ok(Some(ReadmissionRefusal::Removed));
        }
        let main = self.read(|state| state.main_location())?;
        // Only the node knows whether it has removed its own id.
        Ok(readmission::check(node, true, &self.listed_members()?, main.as_ref()).err())
    }

    /// Refuses a metadata node that tries to join again by itself, and must not. Any other caller passes.
    pub(super) fn check_readmission(&self, caller: &PeerIdentity) -> Result<(), CallError> {
        if let Some(id) = node_of(caller)
            && let Some(node) = self.read(|state| state.member(id))?
            && let Some(refusal) = self.refusal_of(&node)?
        {
            return Err(MetadError::Denied(refusal.message(&node)).into());
        }
        Ok(())
    }

    /// Makes sure that a token gives no vote, if a node creates it that a takeover has left behind.
    pub(super) async fn limit_own_token(
        &self,
        caller: &PeerIdentity,
        hash: [u8; 32],
    ) -> Result<(), CallError> {
        let Some(id) = node_of(caller) else {
            return Ok(());
        };
        self.consensus.barrier().await?;
        self.check_readmission(caller)?;
        if readmission::is_left_behind(id, &self.listed_members()?) {
            let limit = Command::LimitTokenToCopy(hash);
            self.consensus.wait_for_level(&limit).await;
            if self.consensus.can_propose(&limit).await {
                self.consensus.propose_internal(limit).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn merge_choices(
        &self,
        (caller, name): (&PeerIdentity, &str),
        start_s: u64,
        position: (u64, u64),
        choices: &[Secret],
    ) -> Result<Applied, CallError> {
        let denied = || {
            MetadError::Denied(
                "only a metadata node that has lost to a takeover may do this".into(),
            )
        };
        self.require_local_admin(caller, "merge the two sides of a takeover")?;
        let id = node_of(caller).ok_or_else(denied)?;
        let _merging = self.merging.lock().await;
        self.consensus.barrier().await?;
        if start_s >= self.read(|state| state.restarted_at_s())? {
            return Err(denied().into());
        }
        if self
            .read(|state| state.lost_changes())?
            .merged_nodes
            .contains(&id)
        {
            return Ok(Applied::Done);
        }
        let node = self.read(|state| state.member(id))?;
        let loser = LosingNode {
            id: Some(id),
            start_s,
            position,
            // A later version may have further kinds of choices.
            choices: choices
                .iter()
                .filter_map(|json| serde_json::from_str(&json.0).ok())
                .collect(),
            is_trusted: node.map_or(Ok(false), |node| self.is_still_wanted(&node))?,
            spared: self.own_certificates(caller)?,
        };
        let merge = self.read(|state| merge::plan(state, &loser))?;
        self.commit_merge(name, Box::new(merge)).await?;
        Ok(Applied::Done)
    }

    /// Merges the choices in the newest of these labels that the losing side has written. Its disks may return without
    /// its node. `own` is the identity of this node.
    pub(crate) async fn merge_labels(
        &self,
        own: &PeerIdentity,
        mut labels: Vec<&ClusterLabel>,
    ) -> Result<(), CallError> {
        let _merging = self.merging.lock().await;
        labels.sort_by_key(|label| label.time_ms);
        let (label, common) = loop {
            let Some(label) = labels.pop().map(ClusterLabel::state) else {
                return Ok(());
            };
            if let Some(common) = self.read(|state| merge::common_state_of_label(state, &label))? {
                break (label, common);
            }
        };
        let (nodes, copies) = self.read(|_| Ok((label.members()?, label.copies()?)))?;
        let mut is_trusted = !nodes.is_empty();
        for voter in nodes.iter().filter(|node| !copies.contains(node)) {
            let known = self.read(|state| state.member(voter.id))?;
            is_trusted &= known.map_or(Ok(false), |node| self.is_still_wanted(&node))?;
        }
        let spared = self.own_certificates(own)?;
        let merge =
            self.read(|state| merge::plan_for_label(state, (label, &common), is_trusted, spared))?;
        match merge.steps.is_empty() {
            true => Ok(()),
            false => self.commit_merge("label", Box::new(merge)).await,
        }
    }

    async fn commit_merge(&self, name: &str, mut merge: Box<ChoiceMerge>) -> Result<(), CallError> {
        self.consensus
            .wait_for_level(&Command::MergeChoices(merge.clone()))
            .await;
        for command in merge.steps.iter_mut().filter_map(|step| step.0.as_mut()) {
            *command = self.audited(name, command.clone()).await?;
        }
        let merge = Command::MergeChoices(merge);
        if !self.consensus.can_propose(&merge).await {
            // The node would go on without the merge if it were refused as invalid.
            let text = "the merge waits until all metadata nodes run this version";
            return Err(MetadError::Busy(text.into()).into());
        }
        self.consensus.propose_internal(merge).await?;
        copies::wait_until_copied(&self.consensus, &self.network).await;
        Ok(())
    }

    /// The owner gives a machine up by removing or replacing its node, fencing its agent, or retiring its disks.
    fn is_still_wanted(&self, node: &MemberRow) -> Result<bool, CallError> {
        let (mut agents, mut disks) =
            self.read(|state| Ok((state.clients()?, state.backends()?)))?;
        let place = format!("{}/{}", node.location, node.name);
        agents.retain(|known| known.role == Role::Agent && known.subject == place);
        disks.retain(|disk| disk.location == node.location && disk.node == node.name);
        Ok(matches!(
            self.refusal_of(node)?,
            None | Some(ReadmissionRefusal::WouldVote)
        ) && (agents.is_empty() || agents.iter().any(|agent| !agent.fenced))
            && (disks.is_empty() || disks.iter().any(|disk| disk.intent != Intent::Retire)))
    }

    /// The certificates of the writers, of the agents that run or are at the homes of this cluster, and of the clients
    /// on the machines of its metadata nodes.
    fn own_certificates(&self, caller: &PeerIdentity) -> Result<BTreeSet<String>, CallError> {
        let running = Directory::processes(self, caller)?;
        let nodes = running.iter().filter(|report| report.role == "metad");
        let hosts: BTreeSet<_> = nodes.map(|report| report.host.as_str()).collect();
        let beside_nodes = running
            .iter()
            .filter(|report| hosts.contains(report.host.as_str()));
        let mut own: BTreeSet<_> = beside_nodes.map(|report| report.name.clone()).collect();
        self.read(|state| {
            for volume in state.volumes()? {
                own.extend(state.lease_holder(&volume)?);
            }
            let members = state.members()?;
            let clients = state.clients()?;
            // Each home has the certificate of an admin, and only its mount shows which one that is.
            let admins = clients.iter().filter(|known| known.role == Role::Admin);
            if admins
                .clone()
                .filter(|admin| own.contains(&admin.name))
                .count()
                < members.len()
            {
                own.extend(admins.map(|admin| admin.name.clone()));
            }
            for known in clients {
                let is_own = if known.role == Role::Agent {
                    let location = known.subject.split('/').next();
                    members
                        .iter()
                        .any(|member| Some(member.location.as_str()) == location)
                        || running.iter().any(|report| report.name == known.subject)
                } else {
                    known.name.rsplit_once('-').is_some_and(|(label, _)| {
                        hosts.contains(label)
                            || members.iter().any(|member| member.name.as_str() == label)
                    })
                };
                own.extend(is_own.then_some(known.name));
            }
            Ok(own)
        })
    }
}
