//! `qsfs metad set-address`: change the address of a metadata node.

use crate::output::print_plan;
use anyhow::{Context as _, bail};
use qsfs_admin::connection::ClusterConnection;
use qsfs_proto::api::{Member, Mutation, VotersLeft};
use qsfs_zstor::id::NodeName;

pub(super) async fn run(
    connection: ClusterConnection,
    name: &NodeName,
    address: &str,
    apply: bool,
) -> anyhow::Result<()> {
    // The cluster file may know only the former address.
    let connection = connection.also_at(address)?;
    let members = connection.client().members().await?;
    let member = members
        .iter()
        .find(|member| member.name == *name)
        .with_context(|| format!("no metadata node {name}; `qsfs metad members` lists them"))?;
    let moved = [Member {
        address: address.to_owned(),
        ..member.clone()
    }];
    if !connection.unreachable_members(&moved).await.is_empty() {
        bail!(
            "no metadata node answers at {address}; give the machine that address first, and if {name} listens \
             elsewhere, start it with `qsfs metad serve --listen {address}`"
        );
    }
    // Require a majority without this node, so that the change can be undone if the other nodes cannot reach the new
    // address.
    let voters = members.iter().filter(|member| member.voter).count();
    if !member.leader && VotersLeft::without(&members, member.id).answering <= voters / 2 {
        bail!(
            "the cluster has no majority without {name}; start the other nodes first, or let it lead: qsfs metad \
             transfer {name}"
        );
    }
    if apply {
        connection
            .apply(Mutation::SetMemberAddress {
                member: member.id,
                address: address.to_owned(),
            })
            .await?;
        connection.members().await?;
    }
    print_plan(
        &format!(
            "change the address of {name} from {} to {address}\nrecovery kits keep the former one; `qsfs key \
             export-kit` writes new ones",
            member.address
        ),
        apply,
    )
}
