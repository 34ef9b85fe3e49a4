//! `qsfs volume`: create, list, change and delete volumes.

pub(crate) mod handover;

mod offsite;
mod removed;
mod rename;
mod retention;
mod storage_limit;

pub(crate) use retention::parse_retain;

use crate::output::{TextTable, notice, print, print_json, print_plan};
use crate::units;
use crate::units::parse_size;
use anyhow::Context as _;
use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::ParseError;
use qsfs_admin::internal::{
    PolicyRequest, SurviveOption, check_space_at, locations_line, policy_plan, policy_summary,
};
use qsfs_admin::policy;
pub(crate) use qsfs_admin::volume::NewVolume;
use qsfs_admin::volume::SettingsChange;
use qsfs_proto::api::{FsyncMode, Mutation, Volume, VolumeSettings};
use qsfs_zstor::id::{DatafileId, LocationName, Stream, VolumeName};
use qsfs_zstor::internal::DiskShares;
use qsfs_zstor::placement::RequiredSurvival;
use qsfs_zstor::policy::Geometry;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

use removed::Removal;

/// A longer push interval is probably a mistake.
const USUAL_PUSH_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume and write its recovery kit
    Create(CreateArguments),
    /// List all volumes
    List {
        /// Instead, list the removed volumes that can be brought back
        #[arg(long)]
        deleted: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show policy, writer, head and settings of a volume
    Info {
        /// Name of the volume
        name: VolumeName,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Change the settings or the policy of a volume; a running mount uses them within seconds
    Set {
        /// Name of the volume
        name: VolumeName,
        #[command(flatten)]
        settings: VolumeSettingArguments,
        /// How long the cluster keeps earlier states, whatever clients do, or off. A shorter time applies only when the
        /// present one has run out
        #[arg(long, value_name = "DURATION", value_parser = parse_retain)]
        retain: Option<Duration>,
        #[command(flatten)]
        policy: PolicyChange,
    },
    /// Make a standby or a shared mount the writer, without losing anything
    Handover {
        /// Name of the volume
        name: VolumeName,
        /// HOST or HOST:PID of the standby, as `qsfs status` shows it [default: the most current one]
        client: Option<String>,
        /// Time after which the request is withdrawn [default: when the writer has pushed nothing for 10 minutes]
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
        timeout: Option<Duration>,
    },
    /// Make a retained state the present; this can be undone
    Rollback(retention::RollbackArguments),
    /// Give a volume another name; its mounts and recovery kits keep working
    Rename {
        /// Name of the volume
        name: VolumeName,
        /// New name of the volume
        new_name: VolumeName,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
    /// Delete a volume with all its data; it can be brought back for some days
    Rm {
        /// Name of the volume, or the id of a removed one
        name: String,
        /// Delete it for good at once, also if it was removed before
        #[arg(long)]
        now: bool,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
    /// Bring a removed volume back
    Undelete {
        /// Name or id of the removed volume
        name: String,
        /// New name, if another volume has the old one
        #[arg(long = "as", value_name = "NEWNAME")]
        new_name: Option<VolumeName>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArguments {
    /// Name of the volume
    name: VolumeName,
    /// Number of data and parity shards per datafile [default: the geometry that meets --survive and with which
    /// the disks hold most]
    #[arg(long, value_name = "K+M", required_unless_present_any = ["survive", "locations"])]
    policy: Option<Geometry>,
    /// Failures that data must survive at the same time, such as location=1,disk=2 [default: the most that
    /// --policy allows]
    #[arg(long, value_name = "location=N,node=N,disk=N", value_parser = parse_survive_with_disks)]
    survive: Option<SurviveOption>,
    /// Locations at which a volume stays that need not survive the loss of one, or all [default: the main home if its
    /// disks can meet the policy, otherwise all present locations]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    locations: Vec<LocationName>,
    /// File to write the recovery kit to [default: ./NAME.kit]
    #[arg(long, value_name = "FILE")]
    kit: Option<PathBuf>,
    /// How long the cluster keeps earlier states, whatever clients do, such as 30d [default: off]
    #[arg(long, value_name = "DURATION", value_parser = parse_retain)]
    retain: Option<Duration>,
    #[command(flatten)]
    settings: VolumeSettingArguments,
}

/// Options that change the policy of a volume.
#[derive(Debug, Args)]
pub(crate) struct PolicyChange {
    /// New number of data and parity shards; the agents re-encode existing data in the background
    #[arg(long, value_name = "K+M")]
    policy: Option<Geometry>,
    /// Failures that data must survive from now on, as for `volume create`. The number of disks stays unless it is
    /// named, and if only that is named, the rest stays
    #[arg(long, value_name = "location=N,node=N,disk=N", value_parser = parse_survive_with_disks)]
    survive: Option<SurviveOption>,
    /// Locations at which the volume stays from now on, as for `volume create`; the agents move existing data there
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    locations: Vec<LocationName>,
    /// Carry out a change of the policy or the locations; without this option its plan is only printed
    #[arg(long)]
    apply: bool,
}

impl PolicyChange {
    fn request(&self) -> PolicyRequest<'_> {
        PolicyRequest {
            geometry: self.policy,
            survive: self.survive.and_then(|survive| survive.losses),
            disks: self.survive.and_then(|survive| survive.disks),
            locations: &self.locations,
        }
    }
}

/// Options for the settings of a volume.
#[derive(Debug, Args)]
pub(crate) struct VolumeSettingArguments {
    /// Maximum time until written data is pushed [new volume: 15m]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    push_interval: Option<Duration>,
    /// Size at which a datafile is sealed and pushed [new volume: 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    datafile_size: Option<u64>,
    /// Maximum size of all files of the volume together; 0 is unlimited [new volume: 0]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    quota: Option<u64>,
    /// Limit on all that the volume stores on the backends, with parity, which the cluster enforces; 0 is unlimited
    /// [new volume: 0]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    storage_limit: Option<u64>,
    /// For how long new data may be only at the writer's home; more than 20m lets large copies finish there, and they
    /// are sent later [new volume: 20m]
    #[arg(long = "offsite-within", value_name = "DURATION", value_parser = offsite::parse)]
    offsite_within_ms: Option<u64>,
    /// When fsync returns: local, remote (at two locations), or remote,degrade=30s [new volume: local]
    #[arg(long, value_name = "MODE", value_parser = crate::mount::tail::parse_fsync)]
    fsync: Option<FsyncMode>,
    /// Whether the recovery kit, with the disk of any backend, can recover the whole cluster [new volume: yes]
    #[arg(long, value_name = "yes|no", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    kit_recovers_cluster: Option<bool>,
}

impl VolumeSettingArguments {
    pub(crate) fn change(&self) -> SettingsChange {
        SettingsChange {
            push_interval: self.push_interval,
            datafile_size: self.datafile_size,
            quota: self.quota,
            fsync: self.fsync,
            kit_recovers_cluster: self.kit_recovers_cluster,
        }
    }
}

/// Warns if the push interval is so long that data is hardly ever pushed.
fn warn_of_push_interval(name: &VolumeName, settings: &VolumeSettings) {
    if settings.push_interval_ms > units::millis(USUAL_PUSH_INTERVAL_MAX) {
        notice(&format!(
            "warning: the push interval is {}. For that long, changes may be only on the client and in the tail, where \
             the policy does not protect them. To shorten it: qsfs volume set {name} --push-interval 15m",
            units::seconds(settings.push_interval_ms / 1_000)
        ));
    }
}

async fn warn_of_fsync(connection: &ClusterConnection, arguments: &VolumeSettingArguments) {
    if let Some(text) =
        crate::mount::unmet::fsync_warning(connection.client(), arguments.fsync).await
    {
        notice(&format!("warning: {text}"));
    }
}

/// Parses `--survive` where it cannot name disks.
pub(crate) fn parse_survive(text: &str) -> Result<RequiredSurvival, ParseError> {
    let survive = parse_survive_with_disks(text)?;
    match survive.disks {
        None => Ok(survive.losses.unwrap_or_default()),
        Some(_) => Err(ParseError::new(
            "disks cannot be named here; use `qsfs volume set NAME --survive disk=N` afterwards"
                .to_owned(),
        )),
    }
}

pub(crate) fn parse_survive_with_disks(text: &str) -> Result<SurviveOption, ParseError> {
    let bad = || {
        ParseError::new(format!(
            "{text:?} is not of the form location=1,node=1,disk=2"
        ))
    };
    let mut survive = SurviveOption::default();
    for part in text.split(',') {
        let (what, count) = part.split_once('=').ok_or_else(bad)?;
        let count: u32 = count.trim().parse().map_err(|_| bad())?;
        match what.trim() {
            "location" | "locations" => survive.losses.get_or_insert_default().locations = count,
            "node" | "nodes" => survive.losses.get_or_insert_default().nodes = count,
            "disk" | "disks" => survive.disks = Some(count),
            _ => return Err(bad()),
        }
    }
    Ok(survive)
}

pub(crate) async fn run(command: &VolumeCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    match command {
        VolumeCommand::Create(arguments) => create_and_report(&connection, arguments).await,
        VolumeCommand::List {
            deleted: true,
            json,
        } => removed::list(&connection, *json).await,
        VolumeCommand::List { json, .. } => list(&connection, *json).await,
        VolumeCommand::Info { name, json } => info(&connection, name, *json).await,
        VolumeCommand::Set {
            name,
            settings,
            retain,
            policy,
        } => set(&connection, name, (settings, *retain), policy).await,
        VolumeCommand::Rollback(arguments) => retention::roll_back(&connection, arguments).await,
        VolumeCommand::Handover {
            name,
            client,
            timeout,
        } => handover::run(&connection, name, client.as_deref(), *timeout).await,
        VolumeCommand::Rename {
            name,
            new_name,
            apply,
        } => rename::run(&connection, name, new_name, *apply).await,
        VolumeCommand::Rm { name, now, apply } => {
            let now = *now;
            let apply = *apply;
            removed::remove(&connection, name, Removal { now, apply }).await
        }
        VolumeCommand::Undelete { name, new_name } => {
            removed::undelete(&connection, name, new_name.as_ref()).await
        }
    }
}

/// Creates a volume, and prints the warnings about its policy, its kit and its settings.
pub(crate) async fn create(
    connection: &ClusterConnection,
    new: NewVolume,
) -> anyhow::Result<Volume> {
    let volume = qsfs_admin::volume::create(connection, new, notice).await?;
    warn_of_push_interval(&volume.name, &volume.settings);
    Ok(volume)
}

async fn create_and_report(
    connection: &ClusterConnection,
    arguments: &CreateArguments,
) -> anyhow::Result<()> {
    let kit = arguments
        .kit
        .clone()
        .unwrap_or_else(|| PathBuf::from(format!("{}.kit", arguments.name)));
    let new = NewVolume {
        name: arguments.name.clone(),
        geometry: arguments.policy,
        survive: arguments
            .survive
            .map(|survive| survive.losses.unwrap_or_default()),
        settings: arguments
            .settings
            .change()
            .apply_to(VolumeSettings::default()),
        kit: kit.clone(),
        keep_copy: true,
    };
    let disks = arguments.survive.and_then(|survive| survive.disks);
    let volume =
        qsfs_admin::volume::create_with(connection, new, (disks, &arguments.locations), notice)
            .await?;
    warn_of_push_interval(&volume.name, &volume.settings);
    warn_of_fsync(connection, &arguments.settings).await;
    let summary = describe_policy(connection, &volume, None).await;
    print(&format!(
        "volume {} created: {}\n\
         recovery kit: {}\n\
         Keep a copy of the kit elsewhere, neither on this machine nor on the backends. If this machine is lost, the \
         volume\n\
         cannot be recovered without the kit. Everyone who has the kit can read the volume.\n",
        volume.name,
        summary.unwrap_or_else(|_| format!("policy {}", volume.policy)),
        kit.canonicalize().unwrap_or(kit).display()
    ))?;
    let others = async {
        let change = arguments.settings.change();
        change.set_others(connection, volume.id).await?;
        storage_limit::set(connection, volume.id, arguments.settings.storage_limit).await?;
        offsite::set(connection, volume.id, arguments.settings.offsite_within_ms).await?;
        match arguments.retain {
            Some(retain) => retention::set(connection, &volume, retain).await,
            None => Ok(()),
        }
    };
    others
        .await
        .context("not all options were set; repeat them with `qsfs volume set`")
}

/// Says what the policy of a volume survives. Further lines say where the volume stays, and whether the data is weaker
/// than that: it survives the loss of `stored_disks` disks.
async fn describe_policy(
    connection: &ClusterConnection,
    volume: &Volume,
    stored_disks: Option<u32>,
) -> anyhow::Result<String> {
    let backends = policy::sized_backends(connection).await?;
    let locations = connection.client().locations(volume.id).await?;
    let policy = connection.client().policy_of(volume).await?;
    let own = locations.select(&backends);
    let mut summary = policy_summary(&policy, &own);
    if let Some(disks) =
        stored_disks.filter(|disks| *disks < DiskShares::of(policy, &own).losable_disks())
    {
        let survived = match disks {
            0 => "no disk".to_owned(),
            _ => format!("only {}", qsfs_proto::units::counted(disks.into(), "disk")),
        };
        summary += &format!(
            "\nat present, some data survives the loss of {survived}; it is spread when all disks are up and have room"
        );
    }
    Ok(
        match locations_line(&volume.policy, &locations, &backends) {
            Some(line) => format!("{summary}\n{line}; --locations changes that"),
            None => summary,
        },
    )
}

/// A volume as JSON, with ids in hexadecimal as everywhere else.
fn to_json(volume: &Volume) -> Value {
    let mut shown = json!(volume);
    shown["id"] = volume.id.to_string().into();
    shown["key_id"] = volume.key_id.to_string().into();
    if let Some(lease) = &volume.lease {
        shown["lease"]["client"] = lease.client.to_string().into();
    }
    shown
}

async fn list(connection: &ClusterConnection, json: bool) -> anyhow::Result<()> {
    let status = connection.client().status().await?;
    if json {
        let volumes = connection.client().volumes().await?;
        let listed = volumes.iter().map(|volume| {
            let name = volume.name.to_string();
            let status = status.volumes.iter().find(|status| status.name == name);
            let mut shown = to_json(volume);
            shown["bytes"] = status.map(|status| status.bytes).into();
            shown
        });
        return print_json("volumes", &listed.collect::<Vec<_>>());
    }
    let mut table = TextTable::new(&["VOLUME", "POLICY", "BYTES", "AT RISK", "EPOCH", "WRITER"]);
    for volume in status.volumes {
        let at_risk = qsfs_admin::status_text::tail::at_risk_cell(&volume);
        table.row(vec![
            volume.name,
            volume.policy,
            units::bytes(volume.bytes),
            at_risk,
            volume.epoch.to_string(),
            volume.writer.unwrap_or_else(|| "none".to_owned()),
        ]);
    }
    table.print()
}

/// Adds up what a new mount must replay, before compression.
async fn names_bytes(connection: &ClusterConnection, volume: &Volume) -> anyhow::Result<u64> {
    let mut after = DatafileId(volume.head.recover_from.0.saturating_sub(1));
    let mut bytes = 0;
    while after < volume.head.datafile {
        let client = connection.client();
        let page = client
            .list_records(volume.id, Some(Stream::Meta), after, u32::MAX)
            .await?;
        let Some(last) = page.last() else { break };
        after = last.datafile;
        let replayed = page
            .iter()
            .filter(|record| record.datafile <= volume.head.datafile);
        bytes += replayed.map(|record| record.plain_bytes).sum::<u64>();
    }
    Ok(bytes)
}

async fn info(connection: &ClusterConnection, name: &VolumeName, json: bool) -> anyhow::Result<()> {
    let volume = connection.volume(name).await?;
    let fsync = connection
        .client()
        .tail(volume.id)
        .await?
        .unwrap_or_default()
        .fsync;
    let retention = connection.client().retention(volume.id).await?;
    let storage = connection
        .client()
        .storage_limits(Some(volume.id))
        .await?
        .pop();
    let within_ms = connection.client().offsite(volume.id).await?.within_ms;
    let within = units::seconds(within_ms / 1_000);
    let names_bytes = names_bytes(connection, &volume).await?;
    if json {
        let mut shown = to_json(&volume);
        shown["names_bytes"] = names_bytes.into();
        shown["survive_disks"] = connection.client().required_disks(volume.id).await?.into();
        shown["retention"] = json!(retention);
        shown["locations"] = json!(connection.client().locations(volume.id).await?.names);
        shown["storage"] = storage.map(storage_limit::to_json).into();
        shown["settings"]["fsync"] = fsync.to_string().into();
        shown["settings"]["offsite_within_ms"] = within_ms.into();
        return print_json("volume", &shown);
    }
    let volumes = connection.client().status().await?.volumes;
    let stored = volumes.iter().find(|one| one.name == volume.name.as_str());
    let stored_disks = stored.map(|stored| stored.loss_budget.backends);
    let settings = &volume.settings;
    let writer = volume.lease.as_ref().map_or("none".to_owned(), |lease| {
        format!(
            "{}, lease ends {}",
            lease.holder,
            units::until(lease.expires_ms)
        )
    });
    print(&format!(
        "volume {} ({})\n{}\nepoch {}, writer {writer}\nhead: datafile {}, recovery starts at {}\n\
         names: {} in the checkpoint and the journals, with those of snapshots\n\
         push interval {}, datafile size {}, quota {}, fsync {fsync}\noffsite within {within}\n{}\n{}",
        volume.name,
        volume.id,
        describe_policy(connection, &volume, stored_disks).await?,
        volume.epoch,
        volume.head.datafile,
        volume.head.recover_from,
        units::bytes(names_bytes),
        units::seconds(settings.push_interval_ms / 1_000),
        units::bytes(settings.datafile_bytes),
        match settings.quota_bytes {
            0 => "none".to_owned(),
            quota => units::bytes(quota),
        },
        crate::history::summary(&retention),
        storage.map(storage_limit::line).unwrap_or_default(),
    ))
}

async fn set(
    connection: &ClusterConnection,
    name: &VolumeName,
    (arguments, retain): (&VolumeSettingArguments, Option<Duration>),
    change: &PolicyChange,
) -> anyhow::Result<()> {
    let volume = connection.volume(name).await?;
    let settings = arguments.change().apply_to(volume.settings.clone());
    let unchanged = settings == volume.settings
        && arguments.fsync.is_none()
        && arguments.offsite_within_ms.is_none()
        && arguments.storage_limit.is_none()
        && arguments.kit_recovers_cluster.is_none();
    if change.request().is_given() {
        set_policy(connection, &volume, change, arguments.storage_limit).await?;
        if !change.apply {
            return Ok(());
        }
    }
    if let Some(retain) = retain {
        retention::set(connection, &volume, retain).await?;
    }
    if unchanged && (retain.is_some() || change.request().is_given()) {
        return Ok(());
    }
    if arguments.push_interval.is_some() {
        warn_of_push_interval(name, &settings);
    }
    if unchanged {
        return print("nothing to change\n");
    }
    let volume = volume.id;
    connection
        .apply(Mutation::AlterVolume { volume, settings })
        .await?;
    arguments.change().set_others(connection, volume).await?;
    warn_of_fsync(connection, arguments).await;
    storage_limit::set(connection, volume, arguments.storage_limit).await?;
    offsite::set(connection, volume, arguments.offsite_within_ms).await?;
    print("changed; a running mount uses the new settings within seconds\n")
}

async fn set_policy(
    connection: &ClusterConnection,
    volume: &Volume,
    change: &PolicyChange,
    new_storage_limit: Option<u64>,
) -> anyhow::Result<()> {
    let placed = change.request().for_volume(connection, volume).await?;
    if let Some(warning) = &placed.warning {
        notice(&format!("warning: {warning}"));
    }
    let policy = placed.policy;
    check_space_at(connection, volume, policy, &placed.locations).await?;
    policy::check_storage_limit(connection, volume, *policy, new_storage_limit).await?;
    let plan = policy_plan(connection, volume, &policy, &placed.locations).await?;
    if change.apply {
        connection.apply(placed.mutation(volume.id)).await?;
    }
    print_plan(&plan, change.apply)
}
