//! `qsfs heal`: show, pause and limit re-silvering, which returns all datafiles to their policy.

use crate::output::{print, print_json, printable};
use crate::units::parse_duration;
use clap::Subcommand;
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::status_text::resilver_line;
use qsfs_link::Limit;
use qsfs_proto::api::{Absence, MetadError, Mutation, RepairChange, RepairLimit};
use qsfs_proto::clock::{format_utc, millis};
use qsfs_proto::status::Status;
use qsfs_zstor::id::{LocationName, NodeName};
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum HealCommand {
    /// Show how many shards remain to be rebuilt, the rate, and what repairs wait for
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Pause all rebuilds, moves and re-encoding, including running ones, until `qsfs heal resume`
    Pause,
    /// Continue repairs where they were paused
    Resume,
    /// Limit the repair traffic that a location receives from other locations, and that it sends to them
    Limit {
        /// Name of the location
        location: LocationName,
        /// Rate in each direction, such as 1MB, 8Mbit or off; or rates by time of day, such as 08:00=1MB,23:00=off
        #[arg(value_name = "RATE")]
        limit: Limit,
    },
    /// Announce that a location or a node is away for some time, so that its shards are not rebuilt meanwhile
    Away {
        /// The location, or one node of it
        #[arg(value_name = "LOCATION[/NODE]", value_parser = parse_place)]
        place: Place,
        /// How long it is away from now on, such as 6h or 3d; at most 90d
        #[arg(value_parser = parse_duration)]
        duration: Duration,
    },
    /// End an announced absence early
    Back {
        /// The location or the node, as it was announced
        #[arg(value_name = "LOCATION[/NODE]", value_parser = parse_place)]
        place: Place,
    },
}

type Place = (LocationName, Option<NodeName>);

fn parse_place(text: &str) -> anyhow::Result<Place> {
    Ok(match text.trim().split_once('/') {
        Some((location, node)) => (location.parse()?, Some(node.parse()?)),
        None => (text.trim().parse()?, None),
    })
}

pub(crate) async fn run(command: &HealCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    match command {
        HealCommand::Status { json } => status(&connection, *json).await,
        HealCommand::Pause => {
            control(&connection, RepairChange::PauseHeal(true)).await?;
            print("repairs are paused: no lost shard is repaired until `qsfs heal resume`\n")
        }
        HealCommand::Resume => {
            control(&connection, RepairChange::PauseHeal(false)).await?;
            print("repairs continue; `qsfs heal status` shows their progress\n")
        }
        HealCommand::Limit { location, limit } => set_limit(&connection, location, limit).await,
        HealCommand::Away { place, duration } => set_absence(&connection, place, *duration).await,
        HealCommand::Back { place } => set_absence(&connection, place, Duration::ZERO).await,
    }
}

async fn set_absence(
    connection: &ClusterConnection,
    (location, node): &Place,
    duration: Duration,
) -> anyhow::Result<()> {
    let change = RepairChange::SetAbsence {
        location: location.clone(),
        node: node.clone(),
        for_ms: millis(duration),
    };
    let before = connection.client().status().await?;
    let is_named = |absence: &&Absence| (&absence.location, &absence.node) == (location, node);
    let announced = before.resilver.absences.iter().find(is_named);
    // metad refuses a place without backends, as after the disks were moved to a machine with another name.
    if !duration.is_zero() || announced.is_none_or(|absence| has_effect(absence, &before)) {
        control(connection, change).await?;
    }
    let place = Absence::place(location, node.as_ref());
    let verdict = match (duration.is_zero(), announced) {
        (false, _) => String::new(),
        (true, Some(_)) => format!("the absence of {place} has ended\n"),
        (true, None) => format!("no absence is announced for {place}\n"),
    };
    print(&(verdict + &absence_lines(&connection.client().status().await?)))
}

fn has_effect(absence: &Absence, status: &Status) -> bool {
    status.backends.iter().any(|backend| {
        backend.location == absence.location.as_str()
            && absence
                .node
                .as_ref()
                .is_none_or(|node| backend.node == node.as_str())
    })
}

fn absence_lines(status: &Status) -> String {
    let absences = status.resilver.absences.iter();
    absences
        .filter(|absence| has_effect(absence, status))
        .map(absence_line)
        .collect()
}

fn absence_line(absence: &Absence) -> String {
    format!(
        "{} may be away until {}: its shards are not rebuilt before that\n",
        Absence::place(&absence.location, absence.node.as_ref()),
        format_utc(absence.until_ms)
    )
}

/// Changes the pauses or limits of the cluster.
pub(crate) async fn control(
    connection: &ClusterConnection,
    change: RepairChange,
) -> anyhow::Result<()> {
    connection
        .client()
        .mutate(Mutation::ControlRepairs(change))
        .await?;
    Ok(())
}

async fn set_limit(
    connection: &ClusterConnection,
    location: &LocationName,
    limit: &Limit,
) -> anyhow::Result<()> {
    let agents = connection.client().agents().await?;
    if !agents.iter().any(|agent| agent.location == *location) {
        let text = format!("location {location}; `qsfs location list` shows all locations");
        return Err(MetadError::NotFound(text).into());
    }
    if limit.is_off() {
        control(connection, RepairChange::RemoveLimit(location.clone())).await?;
        return print(&format!("repair traffic of {location} has no limit\n"));
    }
    let new = RepairLimit {
        location: location.clone(),
        limit: limit.to_string(),
    };
    let text = limit_line(&new);
    control(connection, RepairChange::SetLimit(new)).await?;
    print(&text)
}

fn limit_line(set: &RepairLimit) -> String {
    format!(
        "repair traffic of {} is limited to {}\n",
        set.location,
        printable(&set.limit)
    )
}

async fn status(connection: &ClusterConnection, as_json: bool) -> anyhow::Result<()> {
    let status = connection.client().status().await?;
    if as_json {
        return print_json("resilver", &status.resilver);
    }
    let below: u64 = status
        .volumes
        .iter()
        .map(|volume| volume.below_policy)
        .sum();
    let limits = status
        .resilver
        .controls
        .iter()
        .flat_map(|controls| &controls.limits);
    print(&format!(
        "{}\ndatafiles below policy: {below}\n{}{}",
        resilver_line(&status.resilver),
        limits.map(limit_line).collect::<String>(),
        absence_lines(&status)
    ))
}
