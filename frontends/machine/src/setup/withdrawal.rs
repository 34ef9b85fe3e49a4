//! Takes back the vote of a machine whose join has failed.
//!
//! A token serves once, so a machine gets its metadata node first, and makes the token for its agent itself. If that
//! agent fails, the owner may well switch the machine off. The cluster would then need both other homes for each write.

use super::Setup;
use super::summary::NEXT_TOKEN_TTL;
use crate::services::Service;
use crate::systemd;
use anyhow::Context as _;
use qsfs_proto::api::Role;

/// With fewer metadata nodes, only the one at the main home votes.
const VOTING_NODES_MIN: usize = 3;

impl Setup {
    /// Tells the owner how to go on after the agent has failed. A vote is taken back only if this command has created
    /// the node, because an older node may have state that no other one has.
    pub(crate) async fn give_up_join(&mut self, is_node_new: bool) {
        let withdrawn = match is_node_new {
            true => self.withdraw_vote().await,
            false => Ok(None),
        };
        let withdrawn = withdrawn.unwrap_or_else(|error| {
            self.frontend.notice(&format!(
                "warning: the metadata node of this machine cannot leave the cluster again: {error:#}"
            ));
            None
        });
        let Some(token) = withdrawn else {
            return self.frontend.notice(&format!(
                "the cluster counts on the metadata node of this machine now. Repeat this command, or run \
                 `qsfs --local-admin metad remove {} --apply` on another machine with a metadata node",
                self.machine.name
            ));
        };
        self.frontend.notice(&format!(
            "the metadata node of this machine has left the cluster again, so the other homes do not depend on it. \
             Solve the error below, and repeat this command within a day with this new token:\n  {token}"
        ));
        if let Err(error) = self.delete_metad().await {
            self.frontend.notice(&format!(
                "warning: first stop that node, and delete {}: {error:#}",
                self.machine.metad_dir().display()
            ));
        }
    }

    /// Removes the node of this machine from the cluster, if it would vote. Returns the token for another attempt.
    async fn withdraw_vote(&self) -> anyhow::Result<Option<String>> {
        let admin = self.admin()?;
        let members = admin.members().await?;
        if members.len() < VOTING_NODES_MIN {
            return Ok(None);
        }
        let name = &self.machine.name;
        let own = members.iter().find(|member| member.name.as_str() == name);
        let own = own.context("the cluster does not list it")?;
        let token = qsfs_admin::tokens::create(&admin, Role::Metad, NEXT_TOKEN_TTL).await?;
        admin.client().remove_member(own.id).await?;
        Ok(Some(token))
    }

    async fn delete_metad(&mut self) -> anyhow::Result<()> {
        match &mut self.supervisor {
            Some(supervisor) => supervisor.end(&self.machine, Service::Metad).await,
            None => systemd::disable(&self.machine, Service::Metad, self.frontend).await?,
        }
        Ok(std::fs::remove_dir_all(self.machine.metad_dir())?)
    }
}
