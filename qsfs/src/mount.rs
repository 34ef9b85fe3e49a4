//! `qsfs mount`: mount a volume. Unless `--foreground` is given, this starts the same binary again in the
//! background and waits until the volume is mounted or the mount has failed.

mod background;
mod from_disks;
pub(crate) mod helper;
mod kind;
mod options;
mod remount;
mod replace;
mod restart;
mod retained;
pub(crate) mod unmet;

pub(crate) mod tail;

use crate::cache::fenced_data;
use crate::daemon::StartReport;
use crate::exit::{self, CommandError};
use crate::limit::LimitOptions;
use crate::metrics::{DaemonRole, MetricsArgument};
use crate::shutdown_signals;
use crate::units::parse_size;
use anyhow::Context as _;
use clap::Args;
pub(crate) use kind::OptionConflict;
use kind::{MountKind, MountRequest};
use nix::unistd::{Pid, setpgid};
use qsfs_admin::MountSource;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::local_volume;
use qsfs_admin::pinned_volume::{self, WithoutCluster};
use qsfs_admin::renamed_volume;
use qsfs_fuse_client::fuse::check_mount_point;
use qsfs_fuse_client::internal::RoleOptions;
use qsfs_fuse_client::replace::{InheritedMount, SuccessorOutcome, wait_for_successor};
use qsfs_fuse_client::run::{MountOptions, RunOptions, SHUTDOWN_TIMEOUT};
use qsfs_proto::ErrorKind;
use qsfs_volume::VolumeOptions;
use qsfs_volume::control::{Client, requests};
use qsfs_volume::error::MountError;
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::tail::TAIL_DISCARDED;
use qsfs_zstor::id::LocationName;
use retained::SourceMount;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use unmet::ClusterDemands;

/// How long a mount with `allow_offline` that has found no key waits to hear whether the volume exists.
const NAME_CHECK_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Args)]
pub(crate) struct MountArguments {
    /// Name of the volume; VOLUME@SNAPSHOT for a snapshot; VOLUME@2026-12-20T14:00 (UTC) or VOLUME@NUMBER for a
    /// retained state
    #[arg(value_name = "VOLUME")]
    source: MountSource,
    /// Empty directory to mount it at
    dir: PathBuf,
    /// Recovery kit [default: the key in the state directory, or the kit of a volume created on this machine]
    #[arg(long, value_name = "FILE")]
    kit: Option<PathBuf>,
    /// Directory for local data of this mount [default: a directory per volume below the state directory of the
    /// cluster]
    #[arg(long, value_name = "DIR", help_heading = "Cache")]
    state_dir: Option<PathBuf>,
    /// Mount read-only from this disk, without a cluster: the directory of a backend, or the place where its disk is
    /// mounted. Or a mirror: its directory, or s3://BUCKET/PREFIX. Repeat this for each disk and each mirror
    #[arg(
        long,
        value_name = "DISK",
        requires = "kit",
        help_heading = "Without a cluster"
    )]
    from: Vec<PathBuf>,
    /// File with the key and the server of the bucket, as for `qsfs mirror` [default: the variables of AWS]
    #[arg(
        long,
        value_name = "FILE",
        requires = "from",
        help_heading = "Without a cluster"
    )]
    credentials: Option<PathBuf>,
    /// With --from: also accept data with the keys that `qsfs key reencrypt` has retired, although their holders can
    /// forge it
    #[arg(long, requires = "from", help_heading = "Without a cluster")]
    trust_former_keys: bool,
    /// With --from: fail if the disks lack a part of the volume
    #[arg(long, hide = true, requires = "from")]
    require_complete: bool,
    /// Become the writer even if another client holds the volume
    #[arg(long, help_heading = "Who writes")]
    takeover: bool,
    /// Write only while this location is the main home, and read otherwise. With --shared: write whenever the main
    /// home runs
    #[arg(long, value_name = "LOCATION", conflicts_with_all = ["takeover", "standby"])]
    #[arg(help_heading = "Who writes")]
    home: Option<LocationName>,
    /// Replace the process of the running mount with this program, without unmounting; give the options of that mount
    #[arg(long, help_heading = "Process")]
    replace: bool,
    /// Mount for writing together with other machines that give this option
    #[arg(long, help_heading = "Shared mounts")]
    shared: bool,
    /// With --shared: while this mount leads, answer its changes at local speed; a crash can then lose what was not
    /// synced
    #[arg(long, help_heading = "Shared mounts")]
    leader_async: bool,
    /// With --shared: answer changes in new directories and files at local speed, and send them later; the loss of this
    /// machine can then lose what was not synced
    #[arg(long, help_heading = "Shared mounts")]
    write_behind: bool,
    /// With --shared: never become the leading mount
    #[arg(long, help_heading = "Shared mounts")]
    never_lead: bool,
    #[command(flatten)]
    tail: tail::TailArguments,
    #[command(flatten)]
    limits: LimitOptions,
    /// Mount options as for mount(8): ro (follow the writer), relatime, allow_other, allow_root, nodev, nosuid,
    /// noexec, nosymfollow, sync, nosnapdir (hide .snapshots), allow_offline (mount without the cluster if need be),
    /// retained (VOLUME@NAME never means a snapshot), shared, leader_async, write_behind, never_lead, writeback (merge
    /// small writes), noopen (open files without a request), upload_limit=RATE, remount, …
    #[arg(short, value_name = "OPTION,…", value_delimiter = ',', value_parser = options::check)]
    options: Vec<String>,
    /// Limit on the written and fetched data that is kept on the local disk [default: 10GiB, at most 80 % of
    /// the disk]
    #[arg(long, value_name = "SIZE", value_parser = parse_size, help_heading = "Cache")]
    cache_limit: Option<u64>,
    /// Evict local copies that were not used for this long, even if there is room [default: never]
    #[arg(long, value_name = "DURATION", value_parser = crate::units::parse_duration)]
    #[arg(help_heading = "Cache")]
    cache_max_age: Option<Duration>,
    /// Maximum time in seconds for unmounting and the last push together, after a signal to stop [default: until
    /// the push has moved nothing for 60 seconds]
    #[arg(long, value_name = "S", value_parser = crate::units::parse_seconds)]
    #[arg(help_heading = "Process")]
    shutdown_timeout: Option<u64>,
    /// Run in the foreground
    #[arg(short, long, help_heading = "Process")]
    foreground: bool,
    /// Report a successful start to the parent process on standard output
    #[arg(long, hide = true)]
    report_start: bool,
    /// Behave as mount(8) expects: succeed if the volume is mounted there, and wait for a cluster that is starting
    #[arg(long, hide = true)]
    as_helper: bool,
    #[command(flatten)]
    metrics: MetricsArgument,
}

/// Refuses options that contradict each other.
pub(crate) fn check(arguments: MountArguments) -> Result<(), OptionConflict> {
    MountRequest::new(arguments).map(drop)
}

/// Runs `qsfs mount`. A mount in the background gets the global options `cluster` and `log_level` too.
pub(crate) async fn run(
    arguments: MountArguments,
    cluster: &ClusterChoice,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    let mut request = MountRequest::new(arguments)
        .map_err(|conflict| CommandError::new(ErrorKind::Usage, conflict.to_string()))?;
    match request.kind {
        MountKind::FromDisks => return from_disks::run(&request, cluster, log_level).await,
        MountKind::Remount => return remount::run(&request.arguments, request.limits).await,
        _ => {}
    }
    match tokio::task::block_in_place(wait_for_successor)
        .context("passing the mount to a new process")?
    {
        Some(SuccessorOutcome::Serves) => return Ok(()),
        Some(SuccessorOutcome::Failed(mount)) => {
            // Programs wait for this mount, so no error may keep it from being resumed.
            drop(follow_pinned(&mut request, cluster, WithoutCluster::UseLastName).await);
            return replace::resume(request, cluster, mount).await;
        }
        None if request.arguments.replace => replace::prepare(&mut request.arguments)?,
        None => {}
    }
    if request.arguments.as_helper {
        return helper::run(&request, cluster, log_level).await;
    }
    start(request, cluster, log_level).await
}

async fn start(
    mut request: MountRequest,
    cluster: &ClusterChoice,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    // The process of the mount may leave the working directory.
    let cluster = &cluster.with_file(cluster.named_file().map(std::path::absolute).transpose()?);
    let arguments = &mut request.arguments;
    for path in arguments.kit.iter_mut().chain(&mut arguments.state_dir) {
        *path = std::path::absolute(&*path)?;
    }
    if arguments.replace {
        // The working directory may be in the mount, which would then keep itself busy.
        std::env::set_current_dir("/")?;
    }
    // This comes before any wait for the cluster, during which other programs start.
    if (is_service() || request.home().is_some())
        && request.arguments.foreground
        && !request.arguments.replace
    {
        let checked = check_mount_point(&request.arguments.dir).map_err(anyhow::Error::from);
        if let (Err(error), true) = (&checked, request.arguments.report_start) {
            background::report_failure(error);
        }
        qsfs_machine::internal::seal_mount_point(&checked?.path);
    }
    let arguments = &request.arguments;
    let without_cluster = match request.options.allow_offline || arguments.replace {
        true => WithoutCluster::UseLastName,
        false if arguments.home.is_some() || arguments.tail.standby => {
            WithoutCluster::UseLastNameIfCutOff
        }
        false => WithoutCluster::Fail,
    };
    follow_pinned(&mut request, cluster, without_cluster).await?;
    if request.arguments.state_dir.is_none()
        && let Some(context) = options(&request, cluster)?.context
    {
        let MountSource { volume, snapshot } = &request.arguments.source;
        let found = renamed_volume::follow_source(&context, volume, snapshot.as_deref()).await?;
        request.arguments.state_dir = Some(found);
    }
    if !request.arguments.foreground {
        return start_in_background(&request, cluster, log_level).await;
    }
    let served = foreground(&request, cluster, None).await;
    if let (Err(error), true) = (&served, request.arguments.report_start) {
        background::report_failure(error);
    }
    served
}

/// Whether systemd or the supervisor of a container runs this mount.
fn is_service() -> bool {
    std::env::var_os(qsfs_machine::internal::SERVICE_VARIABLE).is_some()
}

/// Gives the mount of a machine the present name of its volume.
async fn follow_pinned(
    request: &mut MountRequest,
    cluster: &ClusterChoice,
    without_cluster: WithoutCluster,
) -> anyhow::Result<()> {
    let named = || Ok(options(request, cluster)?.volume_options());
    request.arguments.source.volume =
        pinned_volume::resolve(&request.arguments.source.volume, named, without_cluster).await?;
    Ok(())
}

/// Options for the client library: key, cluster file and state directory.
fn options(request: &MountRequest, cluster: &ClusterChoice) -> anyhow::Result<MountOptions> {
    let arguments = &request.arguments;
    let found = local_volume::options_in(
        cluster,
        &arguments.source,
        arguments.kit.as_deref(),
        arguments.state_dir.as_deref(),
    )?;
    Ok(MountOptions {
        takeover: arguments.takeover,
        read_only: request.is_read_only(),
        tail: arguments.tail.options(),
        hide_snapshots: request.options.hide_snapshots,
        flags: request.options.flags,
        cache_limit_bytes: arguments.cache_limit,
        shutdown_timeout: arguments
            .shutdown_timeout
            .map_or(SHUTDOWN_TIMEOUT, Duration::from_secs),
        ..mount_options(found, &arguments.dir)
    })
}

/// Returns the default options for mounting the volume that `found` describes.
fn mount_options(found: VolumeOptions, mount_point: &Path) -> MountOptions {
    MountOptions {
        context: found.context,
        cluster_file: found.cluster_file,
        kit: found.kit,
        read_only: found.read_only,
        snapshot: found.snapshot,
        ..MountOptions::new(found.volume, mount_point, found.state_dir)
    }
}

/// Serves the mount. `paused` is the mount that this process had paused for a new process that has failed.
async fn foreground(
    request: &MountRequest,
    cluster: &ClusterChoice,
    paused: Option<Arc<InheritedMount>>,
) -> anyhow::Result<()> {
    let arguments = &request.arguments;
    qsfs_proto::process::describe(|own| own.writes_at_main_home = Some(request.home().is_some()));
    let options = options(request, cluster)?;
    let allow_offline = request.options.allow_offline;
    let volume_options = options.volume_options();
    let check = async move { local_volume::check_volume(&volume_options).await };
    let mut running_check = None;
    if allow_offline || paused.is_some() {
        // The check also refreshes the addresses of metad, but the mount must not wait for that.
        running_check = Some(tokio::spawn(check));
    } else {
        check.await?;
    }
    // This comes before the metrics, because the old process has their address until it stops.
    let inherited = match paused {
        None if arguments.replace => Some(replace::take(request, &options).await?),
        other => other,
    };
    arguments.metrics.serve(DaemonRole::Mount).await?;
    let message = format!(
        "{} is mounted at {}",
        arguments.source,
        arguments.dir.display()
    );
    let state_dir = options.state_dir.clone();
    let on_ready = || {
        if arguments.report_start {
            // Signals for the command that has started this mount must no longer reach it.
            let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
            StartReport::Ready.send();
        } else {
            tracing::info!("{message}");
            report_fenced_data(&state_dir);
        }
    };
    let demands = ClusterDemands::of(request, &options);
    tokio::spawn(async {
        for text in demands.unmet().await {
            tracing::warn!("{text}");
        }
    });
    let drills = tokio::spawn(crate::drill::schedule::run(options.clone()));
    let fork_check = tokio::spawn(crate::cache::forks::check(options.clone()));
    let shutdown = shutdown_signals::stop_on_signals(options.end_at_once.clone())?;
    let more = RunOptions {
        cache_max_age: arguments.cache_max_age,
        flags: request.options.more_flags,
        limits: request.limits.clone(),
        allow_offline,
        finish_slow_push: arguments.shutdown_timeout.is_none(),
        retained_state: None,
        shared: request.sharing(),
        replaceable: true,
        inherited,
    };
    let unmount = shutdown.child_token();
    // Any other mount point would take files while the mount starts again.
    if is_service() {
        tokio::spawn(restart::watch_certificate(options.clone(), unmount.clone()));
    }
    let mount = SourceMount {
        source: &arguments.source,
        options,
        more,
        roles: RoleOptions {
            home: request.home().cloned(),
            dead_end: Some(unmount.clone()),
        },
        shutdown: unmount.clone(),
    };
    let only_retained = request.options.retained;
    let ended = Box::pin(mount.serve(only_retained, on_ready)).await;
    if unmount.is_cancelled() && !shutdown.is_cancelled() {
        return restart::after(ended, cluster);
    }
    let Err(error) = ended else {
        return Ok(());
    };
    drills.abort();
    fork_check.abort();
    // This machine may never write again, and then no running mount reports what only it has.
    let state = StateDir::new(state_dir);
    if matches!(exit::kind_of(&error), ErrorKind::Held | ErrorKind::WrongKey)
        && let Ok(_unused_by_others) = qsfs_volume::state::lock(&state)
        && let Err(error) = qsfs_admin::stranded::report_in(cluster, &state).await
    {
        tracing::warn!("cannot report the changes that are only on this machine: {error:#}");
    }
    // A mistyped name of a volume has no key either.
    if let (Some(MountError::NoKey { .. }), Some(check)) = (error.downcast_ref(), running_check)
        && let Ok(Ok(checked)) = tokio::time::timeout(NAME_CHECK_MAX, check).await
    {
        checked?;
    }
    Err(CommandError::new(exit::kind_of(&error), format!("{error:#}")).into())
}

/// Warns at every mount about data that an earlier mount could not push, because that data is not in the volume.
fn report_fenced_data(state_dir: &Path) {
    match fenced_data::list(state_dir) {
        Ok(kept) => {
            if let Some(summary) = fenced_data::summary(&kept, state_dir) {
                // Standard error may be closed; the volume is mounted anyway.
                let _ = writeln!(
                    std::io::stderr(),
                    "qsfs: {summary}. `qsfs cache status --state-dir {}` lists them, `qsfs cache export` the files \
                     in them",
                    state_dir.display()
                );
            }
        }
        Err(error) => {
            tracing::warn!("cannot check for data that a takeover left behind: {error:#}")
        }
    }
}

/// Warns if the mount is offline, or if a part of the volume is missing, such as a gap in the journal or lost contents.
async fn report_missing_data(state_dir: &Path) {
    let client = Client::new(StateDir::new(state_dir).control_socket());
    let Ok(report) = client.call(requests::Report).await else {
        return;
    };
    let warnings = report.offline.iter().chain([&report.push_blocked]);
    for warning in warnings.filter(|warning| !warning.is_empty()) {
        // Standard error may be closed; the volume is mounted anyway.
        let _ = writeln!(std::io::stderr(), "qsfs: {}: {warning}", report.volume);
    }
}

async fn start_in_background(
    request: &MountRequest,
    cluster: &ClusterChoice,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    let arguments = &request.arguments;
    // Find the files here, so that their errors are reported before the background process is started.
    let options = options(request, cluster)?;
    let mount_point = match arguments.replace {
        true => arguments.dir.clone(),
        false => check_mount_point(&arguments.dir)?.path,
    };
    std::fs::create_dir_all(&options.state_dir)
        .with_context(|| format!("creating {}", options.state_dir.display()))?;
    let log_path = options.state_dir.join("mount.log");
    let mut log = File::options()
        .create(true)
        .append(true)
        .read(true)
        .open(&log_path)
        .with_context(|| format!("opening {}", log_path.display()))?;
    let log_start = log.seek(SeekFrom::End(0))?;
    let mut command = background::command(request, cluster, log_level, &mount_point)?;
    // While an automount is under way, the kernel lets only the process group of systemd use the mount point.
    if !arguments.as_helper {
        command.process_group(0);
    }
    if !(arguments.replace && replace::logs_to_journal()) {
        command.stderr(log.try_clone()?);
    }
    let last_words = || {
        let mut text = format!("; its log {}:\n", log_path.display());
        let read = log
            .seek(SeekFrom::Start(log_start))
            .and_then(|_| log.read_to_string(&mut text));
        read.map(|_| text)
            .unwrap_or_else(|error| format!("; reading {}: {error}", log_path.display()))
    };
    let warn = async {
        for text in ClusterDemands::of(request, &options).unmet().await {
            crate::output::notice(&text);
        }
        Ok(())
    };
    // A process that replaces another one must go on, because it may have the mount already.
    let may_stop = !arguments.replace;
    tokio::try_join!(background::start(command, may_stop, last_words), warn)?;
    repeat_notices(&log_path, log_start);
    report_fenced_data(&options.state_dir);
    report_missing_data(&options.state_dir).await;
    Ok(())
}

/// Shows the notices that the process of a mount has written to its log after the offset `start`.
fn repeat_notices(log_path: &Path, start: u64) {
    let Ok(mut log) = File::open(log_path) else {
        return;
    };
    if log.seek(SeekFrom::Start(start)).is_ok() {
        let lines = BufReader::new(log).lines().map_while(Result::ok);
        let notice = |line: String| match line.contains(TAIL_DISCARDED) {
            true => Some(format!("qsfs: {TAIL_DISCARDED}")),
            false => line.starts_with("qsfs: ").then_some(line),
        };
        for line in lines.filter_map(notice) {
            // Standard error may be closed; the volume is mounted anyway.
            let _ = writeln!(std::io::stderr(), "{line}");
        }
    }
}

/// Whether `dir` is a mount point.
pub(crate) fn is_mounted(dir: &Path) -> bool {
    qsfs_fuse_client::fuse::is_mount_point(dir)
}
