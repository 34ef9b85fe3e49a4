//! `qsfs metad members | transfer | remove`: list the metadata nodes, change the leader, remove a node.

use crate::exit::CommandError;
use crate::output::{TextTable, print, print_json};
use anyhow::{Context as _, bail};
use clap::Subcommand;
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Member, MetadError, VotersLeft};
use qsfs_zstor::id::NodeName;
use std::time::{Duration, Instant};

/// Time limit for another node to become the leader.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(15);
/// Polling interval for the current leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Subcommands for the members of the metadata service.
#[derive(Debug, Subcommand)]
pub(crate) enum MembersCommand {
    /// List the metadata nodes
    Members {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Make another node the leader, and wait until it leads
    Transfer {
        /// Name of the new leader [default: any other voter that answers]
        name: Option<NodeName>,
    },
    /// Tell the cluster the new address of a node; the node must already answer there
    SetAddress {
        /// Name of the node
        name: NodeName,
        /// Address at which others reach it from now on
        #[arg(value_name = "HOST:PORT", value_parser = qsfs_admin::address::parse_endpoint)]
        address: String,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
    /// Remove a node from the cluster permanently
    Remove {
        /// Name of the node
        name: NodeName,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
}

pub(super) async fn run(command: &MembersCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = match command {
        MembersCommand::Members { .. } => cluster.connect_for_status()?,
        _ => cluster.connect()?,
    };
    match command {
        MembersCommand::Members { json } => list(&connection, *json).await,
        MembersCommand::SetAddress {
            name,
            address,
            apply,
        } => super::set_address::run(connection, name, address, *apply).await,
        MembersCommand::Transfer { name } => transfer(&connection, name.as_ref()).await,
        MembersCommand::Remove { name, apply } => remove(&connection, name, *apply).await,
    }
}

/// Lists the members. Without a quorum, it prints what one node knows and fails.
async fn list(connection: &ClusterConnection, json: bool) -> anyhow::Result<()> {
    let error = match connection.members().await {
        Ok(members) => return show(members, json),
        Err(error) => error,
    };
    if !matches!(error.downcast_ref(), Some(MetadError::NoQuorum(_))) {
        return Err(error);
    }
    let Ok(members) = connection.client().stale().members().await else {
        return Err(error);
    };
    show(with_actual_health(connection, members).await, json)?;
    let text = format!(
        "no majority of the metadata nodes answers ({error}); this list is what one of them knows; start the silent \
         nodes (`systemctl start qsfs-metad`, or `qsfs metad serve`)"
    );
    Err(CommandError::new(ErrorKind::NoQuorum, text).into())
}

/// Asks each member whether it is up. Without a majority there is no leader.
async fn with_actual_health(
    connection: &ClusterConnection,
    mut members: Vec<Member>,
) -> Vec<Member> {
    let silent = connection.unreachable_members(&members).await;
    let silent: Vec<_> = silent.iter().map(|member| member.id).collect();
    for member in &mut members {
        member.leader = false;
        member.healthy = !silent.contains(&member.id);
    }
    members
}

fn show(members: Vec<Member>, json: bool) -> anyhow::Result<()> {
    if json {
        return print_json("members", &members);
    }
    let mut table = TextTable::new(&["ID", "NAME", "LOCATION", "ADDRESS", "ROLE", "STATE"]);
    for member in members {
        let role = match (member.leader, member.voter) {
            (true, _) => "leader",
            (_, true) => "voter",
            _ => "learner",
        };
        table.row(vec![
            member.id.to_string(),
            member.name.to_string(),
            member.location.to_string(),
            member.address,
            role.to_owned(),
            if member.healthy { "up" } else { "silent" }.to_owned(),
        ]);
    }
    table.print()
}

fn find_member<'a>(members: &'a [Member], name: &NodeName) -> anyhow::Result<&'a Member> {
    let found = members.iter().find(|member| member.name == *name);
    found.with_context(|| format!("no metadata node is named {name}; see `qsfs metad members`"))
}

/// Another node that can become the leader.
fn successor(members: &[Member]) -> anyhow::Result<&Member> {
    let fit = |member: &&Member| member.voter && member.healthy && !member.leader;
    members
        .iter()
        .find(fit)
        .context("no other voter answers; see `qsfs metad members`")
}

async fn transfer(connection: &ClusterConnection, name: Option<&NodeName>) -> anyhow::Result<()> {
    let members = connection.members().await?;
    let to = match name {
        Some(name) => find_member(&members, name)?,
        None => successor(&members)?,
    };
    if to.leader {
        return print(&format!("metad {} is already the leader\n", to.name));
    }
    if !to.voter {
        bail!(
            "metad {} does not vote yet: it is still copying the state of the others",
            to.name
        );
    }
    if !to.healthy {
        bail!("metad {} does not answer: start it first", to.name);
    }
    transfer_and_wait(connection, to, |_| true).await?;
    print(&format!("metad {} is now the leader\n", to.name))
}

/// Makes `to` the leader. Waits until `to` leads and `also` returns true for the list of members.
async fn transfer_and_wait(
    connection: &ClusterConnection,
    to: &Member,
    also: impl Fn(&[Member]) -> bool,
) -> anyhow::Result<()> {
    match connection.client().transfer_leader(to.id).await {
        // The outcome is checked below.
        Ok(()) | Err(MetadError::Unknown(_)) => {}
        Err(refused) => return Err(refused.into()),
    }
    let deadline = Instant::now() + TRANSFER_DEADLINE;
    loop {
        let problem = match connection.client().members().await {
            Ok(members) if members.iter().any(|m| m.leader && m.id == to.id) => {
                if also(&members) {
                    return Ok(());
                }
                "it has no contact with a majority yet".to_owned()
            }
            Ok(members) => {
                let leader = members.iter().find(|member| member.leader);
                leader.map_or("there is no leader".into(), |leader| {
                    format!("{} is the leader", leader.name)
                })
            }
            Err(error) => error.to_string(),
        };
        if Instant::now() > deadline {
            let text = format!(
                "metad {} did not become the leader within {} s: {problem}; see `qsfs metad members`",
                to.name,
                TRANSFER_DEADLINE.as_secs()
            );
            return Err(CommandError::new(ErrorKind::NoQuorum, text).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn remove(
    connection: &ClusterConnection,
    name: &NodeName,
    apply: bool,
) -> anyhow::Result<()> {
    let members = connection.members().await?;
    let member = find_member(&members, name)?;
    let left = VotersLeft::without(&members, member.id);
    if !apply {
        let leads = match member.leader {
            true => "it is the leader: another node takes over first\n",
            false => "",
        };
        return print(&format!(
            "would remove metad {name} at {} permanently: {} voters are left, {} of them answer\n{leads}{}",
            member.location,
            left.voters,
            left.answering,
            removal_advice(left)
        ));
    }
    if member.leader {
        if !left.have_quorum() {
            bail!(
                "without metad {name}, only {} of {} voters would answer, and nothing could be committed; start the \
                 others again, or remove them first",
                left.answering,
                left.voters
            );
        }
        let heard = |members: &[Member]| VotersLeft::without(members, member.id).have_quorum();
        transfer_and_wait(connection, successor(&members)?, heard)
            .await
            .with_context(|| {
                format!("metad {name} is the leader, and another node must take over first")
            })?;
    }
    connection.client().remove_member(member.id).await?;
    print(&format!(
        "removed metad {name}; to add another node, make a token with `qsfs --local-admin token create --role metad`, \
         and give it to `qsfs join` on the new machine\n"
    ))
}

fn removal_advice(left: VotersLeft) -> String {
    let silent = left.voters - left.answering;
    if !left.have_quorum() {
        return format!(
            "WARNING: that is no majority ({} must answer), so the removal is refused; first start the nodes that do \
             not answer, or remove them\n",
            left.majority()
        );
    }
    let warning = if left.spare() == 0 && silent > 0 {
        format!(
            "WARNING: {silent} of them do not answer; if one more fails, nothing can be committed\n"
        )
    } else {
        String::new()
    };
    format!("{warning}run this again with --apply to carry it out\n")
}
