//! `qsfs takeover --dismiss-changes`: forget what the losing side of a takeover had changed.

use crate::output::{print, print_plan};
use qsfs_admin::connection::ClusterConnection;
use qsfs_proto::api::Mutation;
use qsfs_proto::status::FindingKind;

pub(super) async fn dismiss(connection: &ClusterConnection, apply: bool) -> anyhow::Result<()> {
    let findings = connection.client().status().await?.findings.into_iter();
    let lost = findings.filter(|finding| finding.is(FindingKind::ChangeLost));
    let lost: Vec<_> = lost.map(|finding| finding.text).collect();
    if lost.is_empty() {
        return print("no changes are listed\n");
    }
    if apply {
        connection.apply(Mutation::DismissLostChanges).await?;
    }
    print_plan(
        &format!(
            "forget this list, and repeat none of its changes\n{}",
            lost.join("\n")
        ),
        apply,
    )
}
