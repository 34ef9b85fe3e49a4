//! `qsfs cache discard`: give up stranded changes.

use super::forks;
use super::write_behind::size_of_tree;
use crate::output::{print, print_plan};
use crate::units;
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::stranded::{connect_in, report_in};
use qsfs_proto::api::{MetadError, Mutation};
use qsfs_volume::error::MountError;
use qsfs_volume::internal::{queue_bytes, queue_dir, stranded_trees};
use qsfs_volume::state::{ClientFile, lock};
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::stranded;
use qsfs_zstor::id::{ClientId, VolumeName};
use std::path::PathBuf;

/// Arguments of `qsfs cache discard`.
#[derive(Debug, Args)]
pub(crate) struct DiscardArguments {
    /// State directory on this machine whose kept changes are deleted
    #[arg(long, value_name = "DIR", required_unless_present = "volume")]
    state_dir: Option<PathBuf>,
    /// The volume whose stranded data on the backends is deleted
    #[arg(long, value_name = "NAME", conflicts_with = "state_dir")]
    volume: Option<VolumeName>,
    /// For a machine that is gone: delete nothing, but end the finding DATA_STRANDED that names this client
    #[arg(
        long,
        value_name = "ID",
        requires = "volume",
        conflicts_with = "state_dir"
    )]
    client: Option<ClientId>,
    /// Carry out the plan; without this option it is only printed
    #[arg(long)]
    apply: bool,
}

pub(super) async fn discard(
    arguments: &DiscardArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    match (&arguments.state_dir, &arguments.volume, arguments.client) {
        (Some(dir), ..) => {
            let state = StateDir::new(std::path::absolute(dir)?);
            let had_pushed = delete_exported(&state, cluster, arguments.apply).await?;
            match had_pushed && !state.aside().exists() {
                true => Ok(()),
                false => delete(&state, cluster, arguments.apply).await,
            }
        }
        (None, Some(name), None) => delete_pushed(&cluster.connect()?, name, arguments.apply).await,
        (None, Some(name), Some(client)) => {
            end_finding(&cluster.connect()?, name, client, arguments.apply).await
        }
        _ => bail!("give --state-dir or --volume"),
    }
}

/// `name` may be an id, because a volume that only the losing side had has no name here.
async fn delete_pushed(
    connection: &ClusterConnection,
    name: &VolumeName,
    apply: bool,
) -> anyhow::Result<()> {
    let volume = match (connection.volume(name).await, name.as_str().parse()) {
        (Ok(volume), _) => volume.id,
        (Err(_), Ok(id)) => id,
        (Err(error), Err(_)) => return Err(error),
    };
    let journals = forks::newest_journals(connection, volume).await?;
    if journals.is_empty() {
        return print(
            "nothing to discard on the backends; for the changes of a machine, give --state-dir or --client\n",
        );
    }
    print_plan(
        &forks::discard(connection, volume, &journals, apply).await?,
        apply,
    )
}

/// Deletes the stranded data on the backends that was exported with this state directory. Returns whether there is any.
async fn delete_exported(
    state: &StateDir,
    cluster: &ClusterChoice,
    apply: bool,
) -> anyhow::Result<bool> {
    let exported = forks::exported(state);
    if exported.is_empty() {
        return Ok(false);
    }
    let (connection, kit) = connect_in(cluster, state)?;
    let mut journals = forks::newest_journals(&connection, kit.volume_id).await?;
    journals.retain(|journal| exported.contains(journal));
    if !journals.is_empty() {
        print_plan(
            &forks::discard(&connection, kit.volume_id, &journals, apply).await?,
            apply,
        )?;
    }
    Ok(!journals.is_empty())
}

async fn end_finding(
    connection: &ClusterConnection,
    name: &VolumeName,
    client: ClientId,
    apply: bool,
) -> anyhow::Result<()> {
    let volume = connection.volume(name).await?.id;
    let mut findings = connection.client().status().await?.findings.into_iter();
    let finding = findings
        .find(|finding| {
            finding.subject == name.as_str() && finding.text.contains(&client.to_string())
        })
        .with_context(|| {
            format!("no finding of {name} names client {client}; see `qsfs status --all`")
        })?;
    if apply {
        let data = None;
        connection
            .apply(Mutation::SetStranded {
                volume,
                client,
                data,
            })
            .await?;
    }
    let plan = format!(
        "give up these changes; nothing is deleted on that machine\n{}",
        finding.text
    );
    print_plan(&plan, apply)
}

async fn delete(state: &StateDir, cluster: &ClusterChoice, apply: bool) -> anyhow::Result<()> {
    let root = state.root().display();
    let file = ClientFile::load(state)?
        .with_context(|| format!("{root} is not the state directory of a mount"))?;
    // A mount that runs notices the deletion, and reports it.
    let unmounted = match lock(state) {
        Err(MountError::StateDirBusy(_)) => None,
        locked => Some(locked?),
    };
    // A queue can still be sent, so it is never deleted together with other changes.
    let left_queue = queue_bytes(state).filter(|_| unmounted.is_some());
    if let Some(bytes) = left_queue.filter(|_| !state.aside().exists()) {
        return delete_queue(state, bytes, cluster, apply).await;
    }
    let is_superseded = unmounted.is_some()
        && left_queue.is_none()
        && stranded::has_unpushed(state)?
        && is_superseded(state, &file, cluster).await?;
    let trees = stranded_trees(state)
        .into_iter()
        .map(|tree| size_of_tree(&tree).bytes);
    let bytes = super::fenced_data::total_bytes(&super::fenced_data::list(state.root())?)
        + trees.sum::<u64>();
    if !is_superseded && !state.aside().exists() {
        ensure!(
            !stranded::has_unpushed(state)?,
            "nothing was kept aside in {root}. Its next mount pushes its changes; after a takeover, unmount it first"
        );
        report_in(cluster, state).await?;
        return print("nothing to discard\n");
    }
    if apply {
        if let Some(lock) = unmounted.as_ref().filter(|_| is_superseded) {
            stranded::keep_aside(state, file.epoch(), lock)?;
        }
        stranded::discard(state)?;
        if unmounted.is_some() {
            // The kind is dropped, because exit code 13 would say that nothing was discarded.
            report_in(cluster, state)
                .await
                .map_err(|error| anyhow::anyhow!(qsfs_admin::message(&error)))?;
        }
    }
    let size = match is_superseded {
        true => String::new(),
        false => format!(" ({})", units::bytes(bytes)),
    };
    let plan = format!(
        "delete for good the changes in {root} that the volume went on without{size}\n`qsfs cache export` lists them"
    );
    let stays = left_queue
        .map(|_| "\nthe queue of --write-behind stays, and the next shared mount sends it");
    print_plan(&(plan + stays.unwrap_or_default()), apply)
}

async fn delete_queue(
    state: &StateDir,
    bytes: u64,
    cluster: &ClusterChoice,
    apply: bool,
) -> anyhow::Result<()> {
    if apply {
        let queue = queue_dir(state);
        std::fs::remove_dir_all(&queue).with_context(|| format!("deleting {}", queue.display()))?;
        report_in(cluster, state)
            .await
            .map_err(|error| anyhow::anyhow!(qsfs_admin::message(&error)))?;
    }
    let plan = format!(
        "delete for good the queue of --write-behind in {} ({})\nwarning: the next mount with --shared would still \
         send it, and `qsfs cache export` can copy its files",
        state.root().display(),
        units::bytes(bytes)
    );
    print_plan(&plan, apply)
}

/// Whether the unpushed changes can never be pushed, because the volume has had another writer or is gone.
async fn is_superseded(
    state: &StateDir,
    file: &ClientFile,
    cluster: &ClusterChoice,
) -> anyhow::Result<bool> {
    let (connection, kit) = connect_in(cluster, state)?;
    match connection.client().volume_by_id(kit.volume_id).await {
        Err(MetadError::NoSuchVolume(_)) => Ok(true),
        volume => Ok(volume?.epoch > file.epoch()),
    }
}
