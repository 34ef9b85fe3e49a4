//! The part of `qsfs client fence` that is for agents and metadata nodes.

use crate::exit::CommandError;
use anyhow::{Context as _, bail};
use qsfs_admin::connection::ClusterConnection;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{KnownClient, Member, MetadError, Role, VotersLeft};

pub(super) fn is_node(known: &KnownClient) -> bool {
    matches!(known.role, Role::Agent | Role::Metad)
}

/// The member that a certificate belongs to, unless it was removed.
pub(super) fn member_of<'a>(known: &KnownClient, members: &'a [Member]) -> Option<&'a Member> {
    let is_it =
        |member: &&Member| known.role == Role::Metad && member.id.to_string() == known.subject;
    members.iter().find(is_it)
}

/// Whether the agent `LOCATION/NODE` is fenced, and has not joined again since.
pub(super) fn is_agent_fenced(clients: &[KnownClient], place: &str) -> bool {
    let own = clients
        .iter()
        .filter(|known| known.role == Role::Agent && known.subject == place);
    own.max_by_key(|known| known.since_ms)
        .is_some_and(|newest| newest.fenced)
}

/// Says what the fence of an agent does.
pub(super) fn agent_plan(agent: &KnownClient) -> String {
    format!(
        "\nunless agent {} has another certificate, its backends go down, and their shards are rebuilt elsewhere when \
         they count as lost; `qsfs status` shows whether the volumes can afford that",
        agent.subject
    )
}

/// Says what the fence of a metadata node does. Fails if the other nodes could not go on without it.
pub(super) fn metad_plan(member: &Member, members: &[Member]) -> anyhow::Result<String> {
    let name = &member.name;
    let left = VotersLeft::without(members, member.id);
    if !left.have_quorum() {
        let text = format!(
            "without metadata node {name}, only {} of {} voters would answer, which is no majority; start the silent \
             nodes or add a node first",
            left.answering, left.voters
        );
        return Err(CommandError::new(ErrorKind::InvalidInput, text).into());
    }
    Ok(format!(
        "\nremove metadata node {name} from the cluster; {} voters remain, of which {} more may fail\n\
         THIS NODE HAD THE KEY OF THE CERTIFICATE AUTHORITY, and no fence takes that back: whoever has copied the key \
         can make any certificate. If the node was stolen or broken into, run `qsfs certificate replace-authority`",
        left.voters,
        left.spare()
    ))
}

/// Makes another node the leader if `member` leads, because a leader does not remove itself.
pub(super) async fn step_down(
    connection: &ClusterConnection,
    member: &Member,
    members: &[Member],
) -> anyhow::Result<()> {
    if !member.leader {
        return Ok(());
    }
    let Some(next) = members
        .iter()
        .find(|other| other.voter && other.healthy && !other.leader)
    else {
        bail!("no other voter answers; see `qsfs metad members`");
    };
    match connection.client().transfer_leader(next.id).await {
        // The fence is refused if the node still leads.
        Ok(()) | Err(MetadError::Unknown(_)) => Ok(()),
        Err(error) => Err(error).context("making another node the leader"),
    }
}
