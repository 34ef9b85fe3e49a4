//! `qsfs mirror`: copies a volume to a directory or a bucket, once or for as long as it runs.

mod inside;
mod unpushed;

use crate::exit::CommandError;
use crate::output::{notice, print, print_json, printable};
use crate::recover::mirror::has_head;
use crate::units::{self, parse_duration};
use crate::{progress, shutdown_signals};
use anyhow::Context as _;
use clap::{Args, ValueEnum};
use qsfs_admin::address::host_name;
use qsfs_admin::cluster_file;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::ParseError;
use qsfs_fuse_client::fuse::mounts_of;
use qsfs_link::Limit;
use qsfs_mirror::internal::{
    BucketAccess, CheckDepth, Copier, CopierOptions, CopyProgress, Mirror, MirrorAddress,
    MirrorError, MirrorPlace, RoundSummary,
};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::Mutation;
use qsfs_proto::client::{MetadClient, Timing};
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::internal::MirrorReport;
use qsfs_proto::renewal::{ClusterFile, Renewal};
use qsfs_proto::units::counted;
use qsfs_zstor::id::{ClientId, VolumeName};
use qsfs_zstor::random::os_rng;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use unpushed::UnpushedChanges;

const DAY: Duration = Duration::from_secs(24 * 3_600);
/// A single copy waits this long for the push of a mount on the same machine.
const PUSH_WAIT_MAX: Duration = Duration::from_secs(120);
const SHOW_PROGRESS_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct MirrorArguments {
    /// Name of the volume
    volume: VolumeName,
    /// Directory, or s3://BUCKET/PREFIX; several volumes may share it
    target: PathBuf,
    /// File with the key and the server of the bucket [default: the variables AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL]
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Keep running, and add a state whenever the volume has changed
    #[arg(long)]
    pub(crate) follow: bool,
    /// With --follow: time between two states [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "follow")]
    every: Option<Duration>,
    /// How long a state stays after the next one has replaced it [default: the last time given that was longer than
    /// 30d, or else 30d]
    #[arg(long, value_name = "DURATION", value_parser = parse_keep)]
    keep: Option<Duration>,
    /// Maximum rate of the copy, such as 1MB or 8Mbit, or by time of day 08:00=1MB,23:00=off
    #[arg(long, value_name = "RATE", default_value = "off")]
    upload_limit: Limit,
    /// Show a finding when the mirror has lacked changes for this long [default: 2d for a bucket, 30d for a directory]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    warn_after: Option<Duration>,
    /// Check the mirror now, instead of once a week; `all` downloads every object
    #[arg(long, value_name = "DEPTH", num_args = 0..=1, require_equals = true, default_missing_value = "sample")]
    check: Option<CheckArgument>,
    /// Begin a mirror, although the target had one before or seems to lack its disk; take it back from another
    /// cluster; or end the warning of lost states
    #[arg(long, conflicts_with = "follow")]
    create: bool,
    /// Let the present states expire although the volume has shrunk to less than half of their size
    #[arg(long, conflicts_with = "follow")]
    accept_shrink: bool,
    /// Only remove the mirror from the status of the cluster; its files stay
    #[arg(long, conflicts_with_all = ["follow", "check", "create", "accept_shrink", "json"])]
    forget: bool,
    /// Print JSON
    #[arg(long, conflicts_with = "follow")]
    json: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum CheckArgument {
    Sample,
    All,
}

/// Refuses what would mean seconds or minutes by mistake: `--keep 30` and `--keep 6M` would delete all earlier states.
fn parse_keep(text: &str) -> Result<Duration, ParseError> {
    let mut units = text.split(|char: char| !char.is_alphabetic());
    match text.trim().parse::<f64>() {
        Ok(number) if number != 0.0 => Err(ParseError::new("add a unit, as in 30d")),
        _ if units.any(|unit| unit.eq_ignore_ascii_case("m")) => Err(ParseError::new(
            "the unit m could be months or minutes; write days, as in 180d, or min",
        )),
        _ => parse_duration(text),
    }
}

/// Gives the error its exit code.
pub(crate) fn failure(error: MirrorError) -> anyhow::Error {
    CommandError::new(error.kind(), error.to_string()).into()
}

/// Adds the credentials that a bucket needs.
pub(crate) fn place_of(
    address: MirrorAddress,
    credentials: Option<&Path>,
) -> anyhow::Result<MirrorPlace> {
    Ok(match address {
        MirrorAddress::Directory(dir) => MirrorPlace::Directory(dir),
        MirrorAddress::Bucket { bucket, prefix } => {
            let access = BucketAccess::load(credentials).map_err(failure)?;
            let tls = access
                .is_tls()
                .then(qsfs_proto::internal::ServerTrust::of_system)
                .transpose()?;
            MirrorPlace::Bucket {
                bucket,
                prefix,
                access,
                tls,
            }
        }
    })
}

impl MirrorArguments {
    /// Refuses a directory that is no second copy, or that was probably meant as a bucket.
    fn address(&self) -> anyhow::Result<MirrorAddress> {
        let address = MirrorAddress::parse(&self.target).map_err(failure)?;
        let MirrorAddress::Directory(dir) = &address else {
            return Ok(address);
        };
        let first = self.target.iter().next().unwrap_or_default();
        let problem = if self.credentials.is_some() || first.to_string_lossy().contains(':') {
            "would be a directory on this machine. Write a bucket as s3://BUCKET/PREFIX, and a directory with its \
             whole path and without --credentials"
        } else if mounts_of(self.volume.as_str())
            .iter()
            .any(|mount| dir.starts_with(mount))
        {
            "lies in the volume itself; choose a directory on another disk"
        } else {
            return Ok(address);
        };
        let text = format!("{} {problem}", self.target.display());
        Err(CommandError::new(ErrorKind::Usage, text).into())
    }

    fn every(&self) -> Duration {
        self.every
            .unwrap_or(DAY / 24)
            .max(Duration::from_millis(100))
    }

    fn options(&self, address: &MirrorAddress, place: &MirrorPlace) -> CopierOptions {
        let (name, warn_after) = match place {
            MirrorPlace::Directory(_) => (format!("{}:{address}", host_name()), 30 * DAY),
            MirrorPlace::Bucket { access, .. } => {
                (format!("{address} at {}", access.server()), 2 * DAY)
            }
        };
        CopierOptions {
            name,
            keep: self.keep,
            warn_after: self
                .warn_after
                .unwrap_or(warn_after.max(self.every().saturating_mul(2))),
            create: self.create,
            accept_shrink: self.accept_shrink,
            check: self.check.map(|depth| match depth {
                CheckArgument::Sample => CheckDepth::Sample,
                CheckArgument::All => CheckDepth::All,
            }),
        }
    }
}

/// Connects with a certificate that is renewed until `stop`, because a first copy may take weeks.
fn connect(
    cluster: &ClusterChoice,
    stop: &CancellationToken,
) -> anyhow::Result<(MetadClient, LiveIdentity)> {
    let context = cluster.connect()?.context().clone();
    let identity = LiveIdentity::new(context.identity().clone());
    let metad = context.client_with(
        identity.clone(),
        ClientId::random(&mut os_rng()),
        Timing::default(),
    )?;
    if let (_, Some(path)) = cluster.load()? {
        let store = Arc::new(ClusterFile(path));
        let renewal = Renewal::new(
            identity.clone(),
            store,
            Arc::new(metad.clone()),
            cluster_file::EXPIRED_ADVICE,
        );
        tokio::spawn(renewal.run(|_| {}, stop.clone()));
    }
    Ok((metad, identity))
}

pub(crate) async fn run(arguments: MirrorArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    if arguments.forget {
        return forget(&arguments, cluster).await;
    }
    let address = arguments.address()?;
    let stop = shutdown_signals::token()?;
    let (metad, identity) = connect(cluster, &stop)?;
    let volume = metad.volume(&arguments.volume).await?;
    let address = address.above(volume.id);
    if let MirrorAddress::Directory(dir) = &address {
        let backends = metad.status().await?.backends;
        inside::check(dir, identity.current().cluster(), &backends).await?;
    }
    let place = place_of(address.clone(), arguments.credentials.as_deref())?;
    let options = arguments.options(&address, &place);
    let mirror = Mirror::new(place, volume.id, arguments.upload_limit.clone()).map_err(failure)?;
    let mut copier = Copier::new((metad.clone(), identity), volume, mirror, options)
        .await
        .map_err(failure)?;
    if arguments.follow {
        tracing::info!(volume = %arguments.volume, target = %address, "the copier follows the volume");
        qsfs_proto::process::notify_ready();
        stop.run_until_cancelled(copier.follow(arguments.every()))
            .await;
        return Ok(());
    }
    stop.run_until_cancelled(push_local_mounts(&arguments.volume))
        .await;
    let shown = copier.progress();
    let copied = stop
        .run_until_cancelled(with_progress(copier.copy_once(), &shown))
        .await;
    if matches!(copied, Some(Err(_))) && shown.report().emptied_ms > 0 {
        notice("the mirror has lost states, so it deletes nothing until one run has --create");
    }
    let summary = copied
        .context("interrupted; the same command continues the copy")?
        .map_err(failure)?;
    if summary.state.is_some() && !has_head(&metad.volume(&arguments.volume).await?) {
        let text = format!(
            "volume {} has no state to copy, so the mirror was left as it is; let `qsfs recover mirror` end first",
            arguments.volume
        );
        return Err(CommandError::new(ErrorKind::FindingsRemain, text).into());
    }
    let report = shown.report();
    let unpushed = UnpushedChanges::ask(&metad, &arguments.volume).await;
    match arguments.json {
        true => print_json("mirror", &summary_json(&summary, &report, unpushed))?,
        false => print(&describe(
            &arguments.volume,
            &address,
            &summary,
            &report,
            unpushed,
        ))?,
    }
    if let Some(unpushed) = unpushed {
        notice(&unpushed.describe());
    }
    if !summary.left_out.is_empty() || summary.unrecorded > 0 {
        let text = format!(
            "{}. All other data is copied, and a later run adds what has come back",
            report.problem
        );
        return Err(CommandError::new(ErrorKind::DataUnavailable, text).into());
    }
    if report.emptied_ms > 0 {
        let text = format!(
            "the mirror had lost states on {} that no copier has deleted; `qsfs extract --list` shows those that it \
             has now. Restore their files if you can, and then run this once with --create. Until then, it deletes \
             nothing",
            units::date(report.emptied_ms)
        );
        return Err(CommandError::new(ErrorKind::FindingsRemain, text).into());
    }
    if report.lost_objects > 0 {
        let text = format!(
            "the newest state is complete, but earlier states have {} that cannot be made again. `qsfs extract` still \
             gets the files that are not affected",
            counted(report.lost_objects, "missing or damaged object")
        );
        return Err(CommandError::new(ErrorKind::FindingsRemain, text).into());
    }
    if unpushed == Some(UnpushedChanges::OnAbsentDisk) {
        let text = "all that was pushed is copied, but the finding TAIL_ABSENT remains";
        return Err(CommandError::new(ErrorKind::FindingsRemain, text).into());
    }
    Ok(())
}

/// Whoever saves a file and then copies the volume expects that file in the copy.
async fn push_local_mounts(volume: &VolumeName) {
    for dir in mounts_of(volume.as_str()) {
        // The mount may be read-only, or belong to another user. What stays unpushed is mentioned afterwards.
        if let Err(error) = crate::sync::push(dir, PUSH_WAIT_MAX).await {
            tracing::debug!("a mount of this machine has not pushed: {error:#}");
        }
    }
}

async fn with_progress<T>(work: impl Future<Output = T>, shown: &CopyProgress) -> T {
    let bar = progress::bytes("copying");
    let mut work = std::pin::pin!(work);
    loop {
        if let Ok(outcome) = tokio::time::timeout(SHOW_PROGRESS_EVERY, &mut work).await {
            bar.finish_and_clear();
            return outcome;
        }
        let report = shown.report();
        bar.set_length(report.state_bytes);
        bar.set_position(report.state_bytes.saturating_sub(report.left_bytes));
    }
}

fn describe(
    volume: &VolumeName,
    address: &MirrorAddress,
    summary: &RoundSummary,
    report: &MirrorReport,
    unpushed: Option<UnpushedChanges>,
) -> String {
    let Some(state) = summary.state else {
        let verb = unpushed.map_or("written", |_| "pushed");
        return format!("volume {volume} was never {verb}, so there is nothing to copy yet\n");
    };
    let mut text = format!(
        "copied {} ({})\n",
        counted(summary.copied_objects, "datafile"),
        units::bytes(summary.copied_bytes)
    );
    if let Some(bytes) = summary.checked_bytes {
        text += &format!(
            "checked the mirror, and verified {} of it",
            units::bytes(bytes)
        );
        text += &match report.repaired_objects {
            0 => "\n".to_owned(),
            count => format!(
                "; repaired {}\n",
                counted(count, "missing or damaged object")
            ),
        };
    }
    if summary.expired_states > 0 || summary.freed_bytes > 0 {
        text += &format!(
            "deleted {}, and freed {}\n",
            counted(summary.expired_states, "expired state"),
            units::bytes(summary.freed_bytes)
        );
    }
    if summary.may_not_delete {
        text += "note: the target does not allow deleting, so expired states keep their space\n";
    }
    if report.held_states > 0 {
        text += &format!(
            "note: the volume has shrunk to less than half, so the mirror keeps {} beyond --keep; if that was \
             intended, let compaction free the space, and run this once with --accept-shrink\n",
            counted(report.held_states, "state")
        );
    }
    if summary.states_before_gaps > 0 {
        text += &format!(
            "note: the mirror keeps {} beyond --keep, because later states lack data\n",
            counted(summary.states_before_gaps, "state")
        );
    }
    let part = match summary.left_out.is_empty() && summary.unrecorded == 0 {
        true => unpushed.map_or("the present", |_| "the last push"),
        false => "an incomplete copy",
    };
    text + &format!(
        "{address} has {part} of {volume} as state {} of {}; it holds {} in {}\n",
        state.number,
        units::date(state.time_ms),
        counted(report.states, "state"),
        units::bytes(report.stored_bytes)
    )
}

fn summary_json(
    summary: &RoundSummary,
    report: &MirrorReport,
    unpushed: Option<UnpushedChanges>,
) -> serde_json::Value {
    let mut shown = json!(report);
    shown["state"] = json!(summary.state.map(|state| state.number));
    shown["is_new_state"] = json!(summary.is_new);
    shown["copied_objects"] = json!(summary.copied_objects);
    shown["copied_bytes"] = json!(summary.copied_bytes);
    shown["spare_bytes"] = json!(summary.spare_bytes);
    shown["left_out_datafiles"] = json!(summary.left_out);
    shown["unrecorded_datafiles"] = json!(summary.unrecorded);
    shown["states_before_gaps"] = json!(summary.states_before_gaps);
    shown["checked_bytes"] = json!(summary.checked_bytes);
    shown["expired_states"] = json!(summary.expired_states);
    shown["freed_bytes"] = json!(summary.freed_bytes);
    shown["may_not_delete"] = json!(summary.may_not_delete);
    shown["may_lack_changes"] = json!(unpushed.is_some());
    shown
}

/// The target may be given as the status shows it, or as it was given to the copier.
async fn forget(arguments: &MirrorArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    let volume = connection.volume(&arguments.volume).await?;
    let volumes = connection.client().status().await?.volumes.into_iter();
    let known: Vec<_> = volumes
        .filter(|one| one.name == volume.name.as_str())
        .flat_map(|one| one.mirrors)
        .collect();
    let given = arguments.target.to_string_lossy();
    let address = MirrorAddress::parse(&arguments.target)
        .map(|address| address.to_string())
        .unwrap_or_default();
    let fits = |report: &&MirrorReport| {
        report.target.ends_with(&format!(":{address}"))
            || report.target.starts_with(&format!("{address} at "))
    };
    let fitting: Vec<_> = known.iter().filter(fits).collect();
    let exact = known.iter().find(|report| report.target == given);
    let Some(report) = exact.or(fitting.first().copied().filter(|_| fitting.len() == 1)) else {
        let targets: Vec<_> = known
            .iter()
            .map(|report| format!("{:?}", report.target))
            .collect();
        let text = match targets.is_empty() {
            true => format!("the cluster knows no mirror of {}", volume.name),
            false => format!(
                "give one of the mirrors of {} as TARGET: {}",
                volume.name,
                targets.join(", ")
            ),
        };
        return Err(CommandError::new(ErrorKind::NotFound, text).into());
    };
    connection
        .apply(Mutation::ReportMirror {
            volume: volume.id,
            report: report.clone(),
            forget: true,
        })
        .await?;
    print(&format!(
        "the status no longer shows the mirror {}; its files stay, and a running copier brings it back\n",
        printable(&report.target)
    ))
}
