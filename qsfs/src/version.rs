//! The version of this program, and `qsfs version --all`, which lists the versions of all processes of the cluster.

use crate::output::{TextTable, print_json};
use qsfs_admin::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::api::{Intent, ProcessReport};
use std::collections::BTreeSet;

/// The version with the commit, such as `0.7.0+g1234abc`. It is set by `build.rs`.
pub(crate) const VERSION: &str = env!("QSFS_VERSION");

/// Returns the reports of all processes. Metadata nodes and agents that are silent or too old to report are listed
/// without a version.
pub(crate) async fn processes(
    connection: &ClusterConnection,
) -> anyhow::Result<Vec<ProcessReport>> {
    let client = connection.client();
    let mut processes = client.processes().await?;
    let nodes = client
        .members()
        .await?
        .into_iter()
        .map(|member| ("metad", member.name.to_string()));
    let in_use = client
        .backends()
        .await?
        .into_iter()
        .filter(|backend| backend.intent != Intent::Retire);
    let agents = in_use.map(|backend| ("agent", format!("{}/{}", backend.location, backend.node)));
    for (role, name) in nodes.chain(agents).collect::<BTreeSet<_>>() {
        if !processes
            .iter()
            .any(|process| process.role == role && process.name == name)
        {
            processes.push(ProcessReport {
                role: role.to_owned(),
                name,
                ..ProcessReport::default()
            });
        }
    }
    processes.sort_by(|a, b| (&a.role, &a.name).cmp(&(&b.role, &b.name)));
    Ok(processes)
}

pub(crate) async fn list(json: bool, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let processes = processes(&cluster.connect()?).await?;
    if json {
        return print_json("processes", &processes);
    }
    let mut table = TextTable::new(&["ROLE", "NAME", "HOST", "VERSION", "METRICS", "VOLUME"]);
    for process in processes {
        let version = if process.version.is_empty() {
            "unknown".to_owned()
        } else {
            process.version
        };
        table.row(vec![
            process.role,
            process.name,
            process.host,
            version,
            process.metrics_address,
            process.volume,
        ]);
    }
    table.print()
}
