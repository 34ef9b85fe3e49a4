//! `qsfs snapshot rm`: remove snapshots by their names, or as many as it takes to free some space.

use super::{explain_older_mount, made_by, size_text};
use crate::output::{TextTable, print, print_plan};
use crate::units;
use crate::volume_access::VolumeAccess;
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use qsfs_admin::internal::{ClusterChoice, ParseError};
use qsfs_fs::filesystem::FsError;
use qsfs_proto::units::counted;
use qsfs_volume::control::{Client, ControlError, SnapshotAction, SnapshotSummary, requests};
use qsfs_volume::internal::{DeletionDelays, RemovalEffect};
use qsfs_volume::session::{Session, snapshot_error};

/// The names may take this much of a request to the mount.
const NAMES_BYTES_MAX: usize = 60 << 10;

#[derive(Debug, Args)]
#[command(override_usage = "qsfs snapshot rm [OPTIONS] <VOLUME> <NAME>...
       qsfs snapshot rm [OPTIONS] <VOLUME> --free <SIZE>")]
pub(crate) struct RemoveArguments {
    #[command(flatten)]
    volume: VolumeAccess,
    /// Names of the snapshots
    #[arg(value_name = "NAME", required_unless_present = "free")]
    names: Vec<String>,
    /// Remove the fewest of the oldest snapshots that free this much, such as 80GiB. Those with a hold stay
    #[arg(long, value_name = "SIZE", value_parser = parse_free, conflicts_with = "names")]
    free: Option<u64>,
    /// Carry out the plan for several names or for --free; without this option it is only printed
    #[arg(long)]
    apply: bool,
}

fn parse_free(text: &str) -> Result<u64, ParseError> {
    // Whoever writes "80" does not mean bytes.
    if text.trim().ends_with(|last: char| last.is_ascii_digit()) {
        return Err(ParseError::new("write the size with a unit, such as 80GiB"));
    }
    match units::parse_size(text)? {
        0 => Err(ParseError::new("write a size above 0, such as 80GiB")),
        bytes => Ok(bytes),
    }
}

/// The way to a volume for several requests, so that a volume that is not mounted is opened only once.
enum VolumeLink<'a> {
    Mount(Client),
    Opened(&'a Session),
}

impl VolumeLink<'_> {
    async fn effect(&self, names: Option<Vec<String>>) -> anyhow::Result<RemovalEffect> {
        let _spinner = super::measuring_spinner();
        match self {
            Self::Mount(client) => {
                let answer = client.call(requests::SnapshotRemoval { names }).await;
                answer.map_err(|error| explain_older_mount(error, "remove one snapshot at a time"))
            }
            Self::Opened(session) => {
                let answer = session.snapshot_removal(names).await;
                answer.map_err(|error| anyhow!(snapshot_error(&error)))
            }
        }
    }

    /// Succeeds also if the schedule has removed the snapshot in the meantime.
    async fn remove(&self, name: String) -> anyhow::Result<()> {
        let action = SnapshotAction::Remove { name };
        match self {
            Self::Mount(client) => match client.call(requests::Snapshots { action }).await {
                Err(ControlError::Refused { code, .. }) if code == "NOT_FOUND" => Ok(()),
                answer => Ok(answer.map(drop)?),
            },
            Self::Opened(session) => match session.snapshots(action).await {
                Ok(_) | Err(FsError::NotFound) => Ok(()),
                Err(error) => bail!(snapshot_error(&error)),
            },
        }
    }
}

pub(super) async fn run(
    arguments: &RemoveArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let volume = &arguments.volume;
    if let [name] = &arguments.names[..] {
        let name = name.clone();
        volume.ask(cluster, SnapshotAction::Remove { name }).await?;
        return Ok(());
    }
    ensure!(
        serde_json::to_vec(&arguments.names)?.len() <= NAMES_BYTES_MAX,
        "these are too many names for one command; give at most 1000 at a time"
    );
    let plan = match volume.mount(cluster).await? {
        Some(client) => carry_out(arguments, &VolumeLink::Mount(client)).await?,
        None => {
            let command =
                async |session: &Session| carry_out(arguments, &VolumeLink::Opened(session)).await;
            volume.session(cluster, !arguments.apply, command).await??
        }
    };
    print_plan(&plan, arguments.apply)
}

/// Lists the snapshots that must go, and removes them if that is asked for. Returns the text of the plan.
async fn carry_out(arguments: &RemoveArguments, link: &VolumeLink<'_>) -> anyhow::Result<String> {
    let names = arguments.free.is_none().then(|| arguments.names.clone());
    let effect = link.effect(names).await?;
    let chosen = match arguments.free {
        Some(bytes) => oldest_that_free(&effect.snapshots, bytes)?,
        None => named(&effect.snapshots, &arguments.names)?,
    };
    print(&table(&chosen).render())?;
    for (done, snapshot) in chosen.iter().enumerate().filter(|_| arguments.apply) {
        link.remove(snapshot.name.clone()).await.with_context(|| {
            format!(
                "removing snapshot {:?}, after {done} of the {} above",
                snapshot.name,
                chosen.len()
            )
        })?;
    }
    Ok(plan_text(&chosen, &effect))
}

/// Returns the fewest of the oldest snapshots without a hold whose removal frees at least `wanted` bytes.
fn oldest_that_free(all: &[SnapshotSummary], wanted: u64) -> anyhow::Result<Vec<&SnapshotSummary>> {
    ensure!(
        !all.is_empty(),
        "the volume has no snapshots; `qsfs gc` shows what takes its space"
    );
    let mut chosen: Vec<_> = all.iter().filter(|snapshot| !snapshot.held).collect();
    let freed = |snapshot: &&SnapshotSummary| snapshot.with_older_bytes;
    if let Some(last) = chosen.iter().position(|one| freed(one) >= Some(wanted)) {
        chosen.truncate(last + 1);
        return Ok(chosen);
    }
    let most = all.iter().filter_map(|one| one.with_older_bytes).max();
    let most = most.context(
        "the sizes of the snapshots cannot be measured, and the log of the mount says why; remove snapshots by name",
    )?;
    let mut text = match most {
        0 => "removing snapshots frees nothing; `qsfs gc` shows what takes the space".to_owned(),
        // The size is rounded down, so it can be typed as it is printed.
        _ => format!(
            "removing snapshots frees at most {}; ask for no more than that",
            units::bytes(most)
        ),
    };
    if chosen.len() < all.len() {
        text += ". Snapshots with a hold are not counted; `qsfs snapshot release` ends a hold";
    }
    bail!("nothing was removed: {text}")
}

/// Returns the snapshots with these names from the oldest to the newest, if all can be removed.
fn named<'a>(
    all: &'a [SnapshotSummary],
    names: &[String],
) -> anyhow::Result<Vec<&'a SnapshotSummary>> {
    for name in names {
        let Some(snapshot) = all.iter().find(|snapshot| snapshot.name == *name) else {
            bail!(
                "nothing was removed: there is no snapshot {name:?}; `qsfs snapshot list` shows all"
            );
        };
        ensure!(
            !snapshot.held,
            "nothing was removed: snapshot {name:?} has a hold; leave it out, or run `qsfs snapshot release`"
        );
    }
    Ok(all.iter().filter(|one| names.contains(&one.name)).collect())
}

fn table(chosen: &[&SnapshotSummary]) -> TextTable {
    let mut table = TextTable::new(&["SNAPSHOT", "CREATED", "MADE BY", "FREED SO FAR"]);
    for snapshot in chosen {
        table.row(vec![
            snapshot.name.clone(),
            units::date(snapshot.created_ms),
            made_by(snapshot).to_owned(),
            size_text(snapshot.with_older_bytes),
        ]);
    }
    table
}

fn plan_text(chosen: &[&SnapshotSummary], effect: &RemovalEffect) -> String {
    let removal = format!(
        "remove {} of {}",
        chosen.len(),
        counted(effect.snapshots.len() as u64, "snapshot")
    );
    match chosen.last().and_then(|last| last.with_older_bytes) {
        None => format!("{removal}; what that frees cannot be measured"),
        Some(0) => format!("{removal}, which frees no contents of files"),
        Some(bytes) => format!(
            "{removal}, which frees {} before compression and parity\n{}",
            units::bytes(bytes),
            when_freed(effect.delays)
        ),
    }
}

fn when_freed(delays: Option<DeletionDelays>) -> String {
    let time = |ms: u64| units::seconds(ms.div_ceil(1_000));
    match delays {
        None => "the metadata nodes do not answer; no space returns before they do, and before any retention has passed"
            .to_owned(),
        Some(DeletionDelays {
            retain_ms: 0,
            grace_ms,
        }) => format!(
            "new files can use the space within minutes; the disks get it back after compaction and a grace of {}",
            time(grace_ms)
        ),
        Some(DeletionDelays { retain_ms, .. }) => format!(
            "the volume has retention, so the space returns only after {}, or later where compaction must come first; \
             removing more snapshots does not bring it back sooner",
            time(retain_ms)
        ),
    }
}
