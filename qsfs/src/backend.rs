//! `qsfs backend`: list, add, change and remove backends.

use crate::agent::RunningAgent;
use crate::exit::CommandError;
use crate::machine::Terminal;
use crate::output::{TextTable, print, print_json, print_plan};
use crate::units;
use clap::Subcommand;
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_agent::control::AgentChange;
use qsfs_agent::options::parse_capacity;
use qsfs_machine::internal::DiskArgument;
use qsfs_metad::placement::SiteMap;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Intent, MetadError, Mutation};
use qsfs_proto::status::BackendState;
use qsfs_proto::status::{BackendStatus, FindingKind, Status, holds_tails};
use qsfs_zstor::id::BackendId;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long `retire` waits for a writer to push its tail. A slow link may need longer, and the error then names
/// `drain --wait`.
const PUSH_WAIT_MAX: Duration = Duration::from_secs(90);

#[derive(Debug, Subcommand)]
pub(crate) enum BackendCommand {
    /// List all backends
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Add a disk to the running agent of this machine: an empty one, or one that has been a backend of this cluster
    #[command(visible_alias = "add")]
    Attach {
        /// Where the new disk is mounted, such as /disks/c. With a size, as in /disks/c/qsfs=4TiB, that directory
        /// itself becomes the backend
        #[arg(value_name = "DIR[=SIZE]")]
        disk: DiskArgument,
        #[command(flatten)]
        agent: RunningAgent,
    },
    /// Replace a dead or a working disk, which then retires itself; run this on the machine of its agent
    Replace {
        /// Backend id, as shown by `qsfs backend list`, or where the old disk was mounted
        #[arg(value_name = "ID|DIR")]
        old: String,
        /// Where the new disk is mounted, such as /disks/c. With a size, as in /disks/c/qsfs=4TiB, that directory
        /// itself becomes the backend
        #[arg(value_name = "DIR[=SIZE]")]
        disk: DiskArgument,
        #[command(flatten)]
        agent: RunningAgent,
    },
    /// Change how much a backend may store; run this on the machine of its agent
    Resize {
        /// Backend id, as shown by `qsfs backend list`
        id: u64,
        /// New size
        #[arg(value_parser = parse_capacity)]
        size: u64,
        #[command(flatten)]
        agent: RunningAgent,
    },
    /// Stop waiting for a backend that is down, and rebuild its shards now
    GiveUp {
        /// Backend id, as shown by `qsfs backend list`
        id: u64,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
    /// Move all shards off a backend; refused if the other backends cannot meet the policies
    Drain {
        /// Backend id, as shown by `qsfs backend list`
        id: u64,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
        /// Wait until the backend is empty, for at most this long
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
        wait: Option<Duration>,
    },
    /// Remove a backend that is empty from the cluster
    Retire {
        /// Backend id, as shown by `qsfs backend list`
        id: u64,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
}

pub(crate) async fn run(command: &BackendCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    // Connect only if the subcommand needs it, because the machine of an agent may have no cluster file.
    let connect = || cluster.connect();
    match command {
        BackendCommand::List { json } => list(&connect()?, *json).await,
        BackendCommand::Attach { disk, agent } => attach(disk, &[], agent, cluster).await,
        BackendCommand::Replace { old, disk, agent } => {
            let replaced = disk.replaced_backends(old, &agent.data, cluster).await?;
            attach(disk, &replaced, agent, cluster).await
        }
        BackendCommand::Resize { id, size, agent } => {
            agent
                .change(AgentChange::Resize {
                    backend: BackendId(*id),
                    capacity_bytes: *size,
                })
                .await
        }
        BackendCommand::GiveUp { id, apply } => give_up(&connect()?, *id, *apply).await,
        BackendCommand::Drain { id, apply, wait } => drain(&connect()?, *id, *apply, *wait).await,
        BackendCommand::Retire { id, apply } => retire(&connect()?, *id, *apply).await,
    }
}

async fn attach(
    disk: &DiskArgument,
    replaced: &[BackendId],
    agent: &RunningAgent,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let plan = disk
        .attach(replaced, (&agent.data, agent.apply), cluster, &Terminal)
        .await?;
    print_plan(&plan, agent.apply)
}

/// Makes the commands in a text work as printed, also if a volume has retention.
async fn as_advice(connection: &ClusterConnection, text: String) -> String {
    match connection.client().has_retention().await {
        Ok(true) => qsfs_proto::internal::with_local_admin(&text),
        _ => text,
    }
}

async fn give_up(connection: &ClusterConnection, id: u64, apply: bool) -> anyhow::Result<()> {
    let status = connection.client().status().await?;
    let backend = find(&status, id)?;
    let BackendStatus {
        state,
        shards,
        location,
        node,
        ..
    } = backend;
    anyhow::ensure!(
        backend.state() != Some(BackendState::Suspect),
        "backend {id} has only just stopped answering; repeat this when `qsfs backend list` shows it as down"
    );
    if !matches!(
        backend.state(),
        Some(BackendState::Down | BackendState::Lost)
    ) {
        let text = format!(
            "backend {id} is {state}, not down; to empty a working one, use `qsfs backend drain {id}`"
        );
        anyhow::bail!(as_advice(connection, text).await);
    }
    if apply {
        connection
            .apply(Mutation::GiveUpBackend {
                backend: BackendId(id),
                drain: false,
            })
            .await?;
    }
    print_plan(
        &format!(
            "rebuild the {shards} shards of backend {id} at {location}/{node} on other backends now"
        ),
        apply,
    )
}

/// Checks that all volumes can meet their policies without this backend. metad makes the same check, but only after the
/// plan would have been printed.
async fn check_policies_without(connection: &ClusterConnection, id: u64) -> Result<(), MetadError> {
    let client = connection.client();
    let mut volumes = client.volumes().await?;
    // An older metad does not know this request, and keeps no removed volumes.
    if let Ok(removed) = client.removed_volumes().await {
        volumes.extend(removed.volumes.into_iter().map(|removed| removed.volume));
    }
    let disks = client
        .backend_facts()
        .await?
        .iter()
        .map(|one| (one.backend, one.disk()))
        .collect();
    let sites = SiteMap::new(client.backends().await?).with_disks(disks);
    for volume in volumes {
        let locations = client.locations(volume.id).await?;
        let disks = client.required_disks(volume.id).await?;
        sites.check_volume_can_spare(BackendId(id), (&volume, disks), &locations)?;
    }
    Ok(())
}

async fn list(connection: &ClusterConnection, json: bool) -> anyhow::Result<()> {
    let status = connection.client().status().await?;
    if json {
        return print_json("backends", &status.backends);
    }
    backends_table(&status.backends).print()
}

/// The table shown by `backend list` and `status`.
pub(crate) fn backends_table(backends: &[BackendStatus]) -> TextTable {
    let mut table = TextTable::new(&[
        "ID",
        "LOCATION",
        "NODE",
        "STATE",
        "USED",
        "CAPACITY",
        "SHARDS",
        "LAST SCRUB",
        "TAILS",
    ]);
    for backend in backends {
        table.row(vec![
            backend.id.to_string(),
            backend.location.clone(),
            backend.node.clone(),
            backend.state.clone(),
            units::bytes(backend.used_bytes),
            units::bytes(backend.capacity_bytes),
            backend.shards.to_string(),
            backend
                .last_scrub
                .clone()
                .unwrap_or_else(|| "never".to_owned()),
            backend.tails.len().to_string(),
        ]);
    }
    table
}

fn find(status: &Status, id: u64) -> anyhow::Result<&BackendStatus> {
    let found = status.backends.iter().find(|backend| backend.id == id);
    found.ok_or_else(|| anyhow::anyhow!("no backend {id}; `qsfs backend list` lists them"))
}

async fn drain(
    connection: &ClusterConnection,
    id: u64,
    apply: bool,
    wait: Option<Duration>,
) -> anyhow::Result<()> {
    let status = connection.client().status().await?;
    let backend = find(&status, id)?;
    // A script may wait in this way for a replaced backend, which has retired itself meanwhile.
    if backend.is(BackendState::Retired) {
        return print(&format!("backend {id} is empty, and is retired\n"));
    }
    let shards = backend.shards;
    let used = units::bytes(backend.used_bytes);
    let tails = match &backend.tails[..] {
        [] => String::new(),
        volumes => format!("{}\n", holds_tails(id, volumes)),
    };
    let room = qsfs_admin::internal::room_without(connection, BackendId(id)).await?;
    if !apply {
        check_policies_without(connection, id).await?;
        return print(&format!(
            "{tails}would move {shards} shards ({used}) off backend {id} at {}/{}; run this again with --apply to \
             carry it out\n{room}",
            backend.location, backend.node
        ));
    }
    connection.apply(intent(id, Intent::Drain)).await?;
    let Some(patience) = wait else {
        return print(&format!(
            "draining backend {id}: {shards} shards to move\n{tails}{room}"
        ));
    };
    wait_empty(connection, id, shards, patience).await
}

async fn wait_empty(
    connection: &ClusterConnection,
    id: u64,
    shards: u64,
    patience: Duration,
) -> anyhow::Result<()> {
    let bar = crate::progress::spinner("draining");
    let deadline = tokio::time::Instant::now() + patience;
    loop {
        let status = connection.client().status().await?;
        let backend = find(&status, id)?;
        let left = backend.shards;
        let tails = &backend.tails;
        bar.set_message(match left {
            0 => format!("draining: waiting for a push of {}", tails.join(", ")),
            _ => format!("draining: {left} of {shards} shards left"),
        });
        if left == 0 && tails.is_empty() {
            bar.finish_and_clear();
            let text = format!(
                "backend {id} is empty; remove it from the cluster with `qsfs backend retire {id} --apply`\n"
            );
            return print(&as_advice(connection, text).await);
        }
        if tokio::time::Instant::now() >= deadline {
            bar.finish_and_clear();
            let text = match left {
                0 => holds_tails(id, tails),
                _ => format!(
                    "backend {id} still holds {left} shards; draining continues{}",
                    unreadable_advice(&status)
                ),
            };
            return Err(CommandError::new(ErrorKind::FindingsRemain, text).into());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Returns a sentence for each volume with shards that no drain can move.
fn unreadable_advice(status: &Status) -> String {
    let damaged = status.volumes.iter().filter(|volume| volume.unreadable > 0);
    let sentences = damaged.map(|volume| {
        format!(
            ". The shards of {} unreadable datafiles cannot be moved; `qsfs fsck {}` names the next step",
            volume.unreadable, volume.name
        )
    });
    sentences.collect::<Vec<_>>().concat()
}

/// Whether a backend that is leaving holds nothing but tails, which their writers are about to push.
fn awaits_push(status: &Status, backend: &BackendStatus) -> bool {
    // No push frees a tail that is set aside.
    let has_writer = |name: &String| {
        (status.volumes.iter()).any(|volume| {
            volume.name == *name && volume.writer.is_some() && volume.set_aside.is_none()
        })
    };
    let is_blocked =
        (status.findings.iter()).any(|finding| finding.name == FindingKind::DrainBlocked.name());
    matches!(
        backend.state(),
        Some(BackendState::Lost | BackendState::Draining)
    ) && backend.shards == 0
        && !backend.tails.is_empty()
        && backend.tails.iter().all(has_writer)
        && !is_blocked
}

async fn retire(connection: &ClusterConnection, id: u64, apply: bool) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + PUSH_WAIT_MAX;
    let mut status = connection.client().status().await?;
    while apply
        && awaits_push(&status, find(&status, id)?)
        && tokio::time::Instant::now() < deadline
    {
        tokio::time::sleep(LOOK_EVERY).await;
        status = connection.client().status().await?;
    }
    let backend = find(&status, id)?;
    if backend.is(BackendState::Retired) {
        return print(&format!("backend {id} is retired\n"));
    }
    if backend.shards > 0
        && matches!(
            backend.state(),
            Some(BackendState::Lost | BackendState::Draining)
        )
    {
        anyhow::bail!(
            "backend {id} still holds {} shards, which are being rebuilt elsewhere; wait for that: `qsfs heal \
             status`{}",
            backend.shards,
            unreadable_advice(&status)
        );
    }
    if backend.shards > 0 {
        let text = format!(
            "backend {id} still holds {} shards; move them off first with `qsfs backend drain {id} --apply`",
            backend.shards
        );
        anyhow::bail!(as_advice(connection, text).await);
    }
    if !backend.is(BackendState::Up)
        && let Some(volume) = connection.client().volumes().await?.first()
        && connection.client().forks(volume.id).await?.unsearched > 0
    {
        crate::output::notice(
            "if this disk has not been back since the last takeover, it may have the only copy of later files; look \
             with `qsfs extract --list` before you wipe it",
        );
    }
    if !backend.tails.is_empty() {
        let text = format!(
            "{}. `qsfs backend drain {id} --apply --wait 10m` returns when the backend is empty",
            holds_tails(id, &backend.tails)
        );
        anyhow::bail!(as_advice(connection, text).await);
    }
    if !apply {
        check_policies_without(connection, id).await?;
        return print(&format!(
            "would remove backend {id} ({}) from the cluster; run this again with --apply to carry it out\n",
            backend.state
        ));
    }
    connection.apply(intent(id, Intent::Retire)).await?;
    print(&format!("backend {id} is retired\n"))
}

fn intent(id: u64, intent: Intent) -> Mutation {
    Mutation::SetBackendIntent {
        backend: BackendId(id),
        intent,
    }
}
