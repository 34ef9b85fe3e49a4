//! `qsfs client list` and `qsfs client fence`.

use super::nodes;
use super::rights::Rights;
use crate::exit::CommandError;
use crate::output::{TextTable, print_plan, print_value, printable};
use crate::units;
use anyhow::{anyhow, bail};
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{KnownClient, Mutation, ProcessReport, Role};
use qsfs_proto::status::SCHEMA_VERSION;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Time limit for all running agents to confirm a fence.
const CONFIRM_DEADLINE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The mounts that use a certificate now.
fn mounts(processes: &[ProcessReport], name: &str) -> Vec<String> {
    let own = processes
        .iter()
        .filter(|process| process.role == "mount" && process.name == name);
    // A mount that has just restarted is still listed under its former process too.
    let mounts: BTreeSet<_> = own
        .map(|mount| printable(&format!("{} on {}", mount.volume, mount.host)))
        .collect();
    mounts.into_iter().collect()
}

pub(super) async fn list(json: bool, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    let metad = connection.client();
    let volumes = metad.volumes().await?;
    let processes = metad.processes().await?;
    let (nodes, clients): (Vec<_>, Vec<_>) =
        metad.clients().await?.into_iter().partition(nodes::is_node);
    let rights =
        |client: &KnownClient| Rights::of(client, connection.context().cluster(), &volumes);
    if json {
        let row = |client: &KnownClient| {
            let mut row = rights(client).add_to(json!(client));
            row["mounts"] = mounts(&processes, &client.name).into();
            row
        };
        // The nodes have a list of their own, so that a script that fences all clients does not fence the cluster.
        return print_value(&json!({
            "schema_version": SCHEMA_VERSION,
            "clients": clients.iter().map(row).collect::<Value>(),
            "nodes": nodes.iter().map(row).collect::<Value>(),
        }));
    }
    let own = connection.context().identity().client_name();
    let mut table = TextTable::new(&["NAME", "ACCESS", "SINCE", "STATE", "RIGHTS", "MOUNTS"]);
    for client in clients.into_iter().chain(nodes) {
        let rights = rights(&client);
        let access = match client.role {
            Role::Agent => format!("backends of {}", client.subject),
            _ => rights.access(),
        };
        let state = if client.fenced {
            "fenced"
        } else if own.as_ref() == Some(&client.name) {
            "yours"
        } else {
            "valid"
        };
        let day = match client.since_ms {
            0 => "-".to_owned(),
            since_ms => units::date(since_ms)[..10].to_owned(),
        };
        let mounts = mounts(&processes, &client.name).join(", ");
        table.row(vec![
            client.name,
            access,
            day,
            state.to_owned(),
            rights.name().to_owned(),
            mounts,
        ]);
    }
    table.print()
}

fn find<'a>(clients: &'a [KnownClient], wanted: &str) -> anyhow::Result<&'a KnownClient> {
    let is_wanted = |name: &str| name.eq_ignore_ascii_case(wanted.trim());
    let label =
        |client: &'a KnownClient| client.name.rsplit_once('-').map_or("", |(label, _)| label);
    let mut labelled: Vec<_> = clients
        .iter()
        .filter(|client| is_wanted(label(client)))
        .collect();
    if labelled.is_empty() {
        // A node also goes by the name that `qsfs status` shows.
        labelled.extend(clients.iter().filter(|client| {
            let node = label(client).strip_prefix(&format!("{}-", client.role));
            nodes::is_node(client)
                && (node.is_some_and(is_wanted)
                    || (client.role == Role::Agent && is_wanted(&client.subject)))
        }));
    }
    let exact = clients.iter().find(|client| is_wanted(&client.name));
    match (exact, &labelled[..]) {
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
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    let clients = connection.client().clients().await?;
    let processes = connection.client().processes().await?;
    let client = find(&clients, wanted).map_err(|error| {
        let on_host = processes
            .iter()
            .filter(|process| process.role == "mount" && process.host == wanted);
        let names: BTreeSet<_> = on_host.map(|mount| printable(&mount.name)).collect();
        match names.is_empty() {
            true => error,
            false => anyhow!(
                "{error}. The mounts on {wanted} use {}",
                Vec::from_iter(names).join(", ")
            ),
        }
    })?;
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
            "\nand {kit}, which is in one of its recovery kits; other copies of that kit then need a cluster file, \
             or a new kit from `qsfs key export-kit`"
        ));
    }
    for mount in names.iter().flat_map(|name| mounts(&processes, name)) {
        plan.push_str(&format!(
            "\nthe mount of {mount} can no longer push or fetch"
        ));
    }
    let members = match client.role {
        Role::Metad => connection.members().await?,
        _ => Vec::new(),
    };
    let member = nodes::member_of(client, &members);
    match (client.role, member) {
        (_, Some(member)) => plan.push_str(&nodes::metad_plan(member, &members)?),
        (Role::Metad, None) => {}
        (Role::Agent, None) => plan.push_str(&nodes::agent_plan(client)),
        (Role::Client | Role::Admin, None) => {
            plan.push_str(
                "\nthe client still knows the keys of its volumes; `qsfs key rotate` replaces them",
            );
        }
    }
    if apply {
        if let Some(member) = member {
            nodes::step_down(&connection, member, &members).await?;
        }
        connection.apply(Mutation::FenceClients { names }).await?;
        wait_for_agents(&connection).await?;
    }
    print_plan(&plan, apply)
}

async fn wait_for_agents(connection: &ClusterConnection) -> anyhow::Result<()> {
    let clients = connection.client().clients().await?;
    let fenced = clients.iter().filter(|client| client.fenced).count() as u64;
    let begun = Instant::now();
    loop {
        let processes = crate::version::processes(connection).await?.into_iter();
        let behind: Vec<_> = processes
            .filter(|process| process.role == "agent" && process.fenced_clients < fenced)
            .map(|agent| agent.name)
            .filter(|place| !nodes::is_agent_fenced(&clients, place))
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
