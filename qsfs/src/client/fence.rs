//! `qsfs client list` and `qsfs client fence`.

use crate::exit::CommandError;
use crate::output::{TextTable, print_json, print_plan, printable};
use crate::units;
use anyhow::bail;
use qsfs_admin::connection::ClusterConnection;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{KnownClient, Mutation, ProcessReport, Role};
use serde_json::json;
use std::path::Path;
use std::time::{Duration, Instant};

/// Time limit for all running agents to confirm a fence.
const CONFIRM_DEADLINE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The mounts that use a certificate now.
fn mounts(processes: &[ProcessReport], name: &str) -> Vec<String> {
    let own = processes
        .iter()
        .filter(|process| process.role == "mount" && process.name == name);
    own.map(|mount| printable(&format!("{} on {}", mount.volume, mount.host)))
        .collect()
}

pub(super) async fn list(json: bool, cluster: Option<&Path>) -> anyhow::Result<()> {
    let connection = ClusterConnection::open(cluster)?;
    let metad = connection.client();
    let volumes = metad.volumes().await?;
    let processes = metad.processes().await?;
    let clients = metad.clients().await?;
    if json {
        let rows = clients.iter().map(|client| {
            let mut row = json!(client);
            row["mounts"] = mounts(&processes, &client.name).into();
            row
        });
        return print_json("clients", &rows.collect::<Vec<_>>());
    }
    let own = connection.context().identity().client_name();
    let mut table = TextTable::new(&["NAME", "ACCESS", "SINCE", "STATE", "MOUNTS"]);
    for client in clients {
        let access = match volumes
            .iter()
            .find(|volume| volume.id.to_string() == client.subject)
        {
            _ if client.role == Role::Admin => "everything",
            _ if client.subject == "*" => "all volumes",
            Some(volume) => volume.name.as_str(),
            None => "a removed volume",
        };
        let state = if client.fenced {
            "fenced"
        } else if own.as_ref() == Some(&client.name) {
            "yours"
        } else {
            "valid"
        };
        let day = units::date(client.since_ms)[..10].to_owned();
        let mounts = mounts(&processes, &client.name).join(", ");
        table.row(vec![
            client.name,
            access.to_owned(),
            day,
            state.to_owned(),
            mounts,
        ]);
    }
    table.print()
}

fn find<'a>(clients: &'a [KnownClient], wanted: &str) -> anyhow::Result<&'a KnownClient> {
    let is_wanted = |name: &str| name.eq_ignore_ascii_case(wanted.trim());
    let labelled = clients.iter().filter(|client| {
        client
            .name
            .rsplit_once('-')
            .is_some_and(|(label, _)| is_wanted(label))
    });
    let exact = clients.iter().find(|client| is_wanted(&client.name));
    match (exact, &labelled.collect::<Vec<_>>()[..]) {
        (Some(client), _) | (None, &[client]) => Ok(client),
        (None, []) => bail!("no client {wanted}; `qsfs client list` lists them"),
        (None, several) => bail!(
            "several clients are called {wanted}; give one of {}",
            several
                .iter()
                .map(|client| client.name.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        ),
    }
}

pub(super) async fn run(
    wanted: &str,
    keep_kits: bool,
    apply: bool,
    cluster: Option<&Path>,
) -> anyhow::Result<()> {
    let connection = ClusterConnection::open(cluster)?;
    let clients = connection.client().clients().await?;
    let processes = connection.client().processes().await?;
    let client = find(&clients, wanted)?;
    if connection.context().identity().client_name().as_ref() == Some(&client.name) {
        bail!(
            "{} is your own certificate; get another one first, with `qsfs certificate renew --authority DATA` on \
             the machine of a metadata node",
            client.name
        );
    }
    let kits = clients
        .iter()
        .filter(|kit| !keep_kits && client.kits.contains(&kit.name));
    let names: Vec<String> = std::iter::once(client)
        .chain(kits)
        .map(|client| client.name.clone())
        .collect();
    let mut plan = format!("refuse the certificate {} for good", client.name);
    for kit in &names[1..] {
        plan.push_str(&format!(
            "\nand {kit}, which is in one of its recovery kits; other copies of that kit then need a \
                                cluster file"
        ));
    }
    for mount in names.iter().flat_map(|name| mounts(&processes, name)) {
        plan.push_str(&format!(
            "\nthe mount of {mount} can no longer push or fetch"
        ));
    }
    plan.push_str(
        "\nthe client still knows the keys of its volumes; `qsfs key rotate` replaces them",
    );
    if apply {
        connection.apply(Mutation::FenceClients { names }).await?;
        wait_for_agents(&connection).await?;
    }
    print_plan(&plan, apply)
}

async fn wait_for_agents(connection: &ClusterConnection) -> anyhow::Result<()> {
    let fenced = connection
        .client()
        .clients()
        .await?
        .iter()
        .filter(|client| client.fenced)
        .count() as u64;
    let begun = Instant::now();
    loop {
        let processes = crate::version::processes(connection).await?.into_iter();
        let behind: Vec<_> = processes
            .filter(|process| process.role == "agent" && process.fenced_clients < fenced)
            .map(|agent| agent.name)
            .collect();
        if behind.is_empty() {
            return Ok(());
        }
        if begun.elapsed() > CONFIRM_DEADLINE {
            let text = format!(
                "the client is fenced, but these agents have not confirmed it: {}; they refuse it once they run a \
                 current version and reach metad",
                behind.join(", ")
            );
            return Err(CommandError::new(ErrorKind::FindingsRemain, text).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
