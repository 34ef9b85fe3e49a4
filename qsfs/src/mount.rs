//! `qsfs mount`: mount a volume. Unless `--foreground` is given, this starts the same binary again in the
//! background and waits until the volume is mounted or the mount has failed.

mod from_disks;
pub(crate) mod helper;
mod options;
mod remount;
mod replace;
mod restart;
mod retained;

pub(crate) mod tail;

use crate::cache::fenced_data;
use crate::daemon::StartReport;
use crate::exit::{self, CommandError};
use crate::limit::LimitOptions;
use crate::metrics::{DaemonRole, MetricsArgument};
use crate::shutdown_signals;
use crate::units::parse_size;
use crate::volume::pinned::{self, WithoutCluster};
use crate::volume::rename;
use anyhow::{Context as _, bail};
use clap::Args;
use nix::unistd::{Pid, setpgid};
pub(crate) use options::ParsedOptions;
use qsfs_admin::MountSource;
use qsfs_admin::cluster_file;
use qsfs_admin::local_volume::{self, VolumeFiles};
use qsfs_fuse_client::fuse::check_mount_point;
use qsfs_fuse_client::internal::RoleOptions;
use qsfs_fuse_client::replace::{InheritedMount, SuccessorOutcome, wait_for_successor};
use qsfs_fuse_client::run::{MountOptions, RunOptions, SHUTDOWN_TIMEOUT};
use qsfs_proto::ErrorKind;
use qsfs_shared::SharedOptions;
use qsfs_volume::VolumeOptions;
use qsfs_volume::control::{Client, LimitsChange, requests};
use qsfs_volume::error::MountError;
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::tail::TAIL_DISCARDED;
use qsfs_zstor::id::LocationName;
use retained::SourceMount;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// How long a mount with `allow_offline` that has found no key waits to hear whether the volume exists.
const NAME_CHECK_MAX: Duration = Duration::from_secs(5);

/// The options that make a mount write, or that need a running mount.
const NOT_FROM_DISKS: [&str; 9] = [
    "home",
    "takeover",
    "replace",
    "shared",
    "leader_async",
    "write_behind",
    "never_lead",
    "standby",
    "discard_tail",
];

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
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Mount read-only from this disk, without a cluster: the directory of a backend, or the place where its disk is
    /// mounted. Or a mirror: its directory, or s3://BUCKET/PREFIX. Repeat this for each disk and each mirror
    #[arg(long, value_name = "DISK", requires = "kit", conflicts_with_all = NOT_FROM_DISKS)]
    from: Vec<PathBuf>,
    /// File with the key and the server of the bucket, as for `qsfs mirror` [default: the variables of AWS]
    #[arg(long, value_name = "FILE", requires = "from")]
    credentials: Option<PathBuf>,
    /// With --from: also accept data with the keys that `qsfs key reencrypt` has retired, although their holders can
    /// forge it
    #[arg(long, requires = "from")]
    trust_former_keys: bool,
    /// With --from: fail if the disks lack a part of the volume
    #[arg(long, hide = true, requires = "from")]
    require_complete: bool,
    /// Become the writer even if another client holds the volume
    #[arg(long)]
    takeover: bool,
    /// Write only while this location is the main home, and read otherwise. With --shared: write whenever the main
    /// home runs
    #[arg(long, value_name = "LOCATION", conflicts_with_all = ["takeover", "standby"])]
    home: Option<LocationName>,
    /// Replace the process of the running mount with this program, without unmounting; give the options of that mount
    #[arg(long)]
    replace: bool,
    /// Mount for writing together with other machines that give this option
    #[arg(long)]
    shared: bool,
    /// With --shared: while this mount leads, answer its changes at local speed; a crash can then lose what was not
    /// synced
    #[arg(long)]
    leader_async: bool,
    /// With --shared: answer changes in new directories and files at local speed, and send them later; the loss of this
    /// machine can then lose what was not synced
    #[arg(long)]
    write_behind: bool,
    /// With --shared: never become the leading mount
    #[arg(long)]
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
    /// Limit on the written and fetched data that is kept on the local disk
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    cache_limit: Option<u64>,
    /// Evict local copies that were not used for this long, even if there is room [default: never]
    #[arg(long, value_name = "DURATION", value_parser = crate::units::parse_duration)]
    cache_max_age: Option<Duration>,
    /// Maximum time in seconds for unmounting and the last push together, after a signal to stop [default: until
    /// the push has moved nothing for 60 seconds]
    #[arg(long, value_name = "S", value_parser = crate::units::parse_seconds)]
    shutdown_timeout: Option<u64>,
    /// Run in the foreground
    #[arg(short, long)]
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

/// Runs `qsfs mount`. A mount in the background gets the global options `cluster` and `log_level` too.
pub(crate) async fn run(
    mut arguments: MountArguments,
    cluster: Option<&Path>,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    if !arguments.from.is_empty() {
        return from_disks::run(&arguments, log_level).await;
    }
    match tokio::task::block_in_place(wait_for_successor)
        .context("passing the mount to a new process")?
    {
        Some(SuccessorOutcome::Serves) => return Ok(()),
        Some(SuccessorOutcome::Failed(mount)) => {
            // Programs wait for this mount, so no error may keep it from being taken back.
            drop(follow_pinned(&mut arguments, cluster, WithoutCluster::UseLastName).await);
            return replace::take_back(arguments, cluster, mount).await;
        }
        None if arguments.replace => replace::prepare(&mut arguments)?,
        None => {}
    }
    let limits = limits(&arguments)?;
    if parsed_options(&arguments).remount {
        return remount::run(&arguments, limits).await;
    }
    options::check_owner(&arguments.options)
        .map_err(|why| CommandError::new(ErrorKind::Usage, why.to_string()))?;
    if arguments.as_helper {
        return helper::run(&arguments, cluster, log_level).await;
    }
    start(arguments, cluster, log_level).await
}

async fn start(
    mut arguments: MountArguments,
    cluster: Option<&Path>,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    // The process of the mount may leave the working directory.
    let cluster = cluster_file::named(cluster)
        .map(std::path::absolute)
        .transpose()?;
    let cluster = cluster.as_deref();
    for path in arguments.kit.iter_mut().chain(&mut arguments.state_dir) {
        *path = std::path::absolute(&*path)?;
    }
    if arguments.replace {
        // The working directory may be in the mount, which would then keep itself busy.
        std::env::set_current_dir("/")?;
    }
    let without_cluster = match parsed_options(&arguments).allow_offline || arguments.replace {
        true => WithoutCluster::UseLastName,
        false if arguments.home.is_some() || arguments.tail.standby => {
            WithoutCluster::UseLastNameIfCutOff
        }
        false => WithoutCluster::Fail,
    };
    follow_pinned(&mut arguments, cluster, without_cluster).await?;
    if arguments.state_dir.is_none()
        && let Some(context) = options(&arguments, cluster)?.context
    {
        let MountSource { volume, snapshot } = &arguments.source;
        let found = rename::follow_source(&context, volume, snapshot.as_deref()).await?;
        arguments.state_dir = Some(found);
    }
    if arguments.foreground {
        let report = arguments.report_start;
        return match foreground(arguments, cluster, None).await {
            Err(error) if report => {
                StartReport::Failed {
                    code: crate::exit::code_of(&error),
                    error: crate::exit::message(&error),
                }
                .send();
                Err(error)
            }
            other => other,
        };
    }
    background(arguments, cluster, log_level).await
}

/// Gives the mount of a machine the present name of its volume.
async fn follow_pinned(
    arguments: &mut MountArguments,
    cluster: Option<&Path>,
    without_cluster: WithoutCluster,
) -> anyhow::Result<()> {
    let named = || Ok(options(arguments, cluster)?.volume_options());
    arguments.source.volume =
        pinned::resolve(&arguments.source.volume, named, without_cluster).await?;
    Ok(())
}

fn parsed_options(arguments: &MountArguments) -> ParsedOptions {
    let given = ParsedOptions {
        shared: arguments.shared,
        leader_async: arguments.leader_async,
        write_behind: arguments.write_behind,
        never_lead: arguments.never_lead,
        ..ParsedOptions::default()
    };
    given.with(&arguments.options)
}

/// Returns the options of a shared mount, or `None` if the mount is not shared.
fn sharing(arguments: &MountArguments) -> Result<Option<SharedOptions>, CommandError> {
    let parsed = parsed_options(arguments);
    let tail = arguments.tail.options();
    let why = if !parsed.shared {
        match parsed {
            ParsedOptions {
                leader_async: true, ..
            } => "--leader-async is an option of shared mounts; add --shared",
            ParsedOptions {
                write_behind: true, ..
            } => "--write-behind is an option of shared mounts; add --shared",
            ParsedOptions {
                never_lead: true, ..
            } => "--never-lead is an option of shared mounts; add --shared",
            _ => return Ok(None),
        }
    } else if parsed.read_only == Some(true) || arguments.source.snapshot.is_some() {
        "a shared mount is writable; leave out --shared for -o ro, a snapshot or a retained state"
    } else if parsed.allow_offline {
        "a shared mount needs the cluster, so it cannot be combined with -o allow_offline"
    } else if arguments.takeover || tail.discard_unreadable {
        "shared mounts take over from each other by themselves; for --takeover or --discard-tail, mount once without \
         --shared"
    } else if tail.off {
        "a shared mount needs the tail, so it cannot be combined with --tail-rate off"
    } else {
        let mut options = SharedOptions::default();
        options.leader_async = parsed.leader_async;
        options.write_behind = parsed.write_behind;
        options.never_leads = parsed.never_lead;
        return Ok(Some(options));
    };
    Err(CommandError::new(ErrorKind::Usage, why))
}

fn limits(arguments: &MountArguments) -> Result<LimitsChange, CommandError> {
    let limits = arguments.limits.with_mount_options(&arguments.options);
    limits.map_err(|why| CommandError::new(ErrorKind::Usage, why.to_string()))
}

/// Refuses options that contradict each other.
pub(crate) fn check(arguments: &MountArguments) -> anyhow::Result<()> {
    sharing(arguments)?;
    let parsed = parsed_options(arguments);
    let read_only = parsed.read_only == Some(true) || arguments.source.snapshot.is_some();
    if arguments.home.is_some() && (read_only || parsed.allow_offline) {
        let text = "--home lets the cluster decide whether the mount writes, so it cannot be combined with -o ro, -o \
                    allow_offline or a snapshot";
        return Err(CommandError::new(ErrorKind::Usage, text).into());
    }
    if read_only && arguments.tail.standby {
        return Err(CommandError::new(
            ErrorKind::Usage,
            "a standby becomes writable, so it cannot be combined with -o ro, a snapshot or a retained state",
        )
        .into());
    }
    parsed
        .check_kernel_cache(read_only || arguments.tail.standby)
        .map_err(|error| CommandError::new(ErrorKind::Usage, error.to_string()))?;
    if parsed.retained && arguments.source.state_name().is_none() {
        let text = format!(
            "-o retained needs a time or the number of a state, as in {0}@2026-12-20T14:00 or {0}@12",
            arguments.source.volume
        );
        return Err(CommandError::new(ErrorKind::Usage, text).into());
    }
    if parsed.retained && parsed.allow_offline {
        let text =
            "a retained state needs the cluster, so it cannot be combined with -o allow_offline";
        return Err(CommandError::new(ErrorKind::Usage, text).into());
    }
    if parsed.allow_offline && arguments.takeover {
        let text = "a takeover needs the cluster, so it cannot be combined with -o allow_offline";
        return Err(CommandError::new(ErrorKind::Usage, text).into());
    }
    Ok(())
}

/// Options for the client library: key, cluster file and state directory.
fn options(arguments: &MountArguments, cluster: Option<&Path>) -> anyhow::Result<MountOptions> {
    let files = VolumeFiles {
        kit: arguments.kit.as_deref(),
        state_dir: arguments.state_dir.as_deref(),
        cluster,
    };
    let defaults = mount_options(
        local_volume::options(&arguments.source, files)?,
        &arguments.dir,
    );
    check(arguments)?;
    let parsed = parsed_options(arguments);
    let read_only = parsed.read_only == Some(true) || arguments.source.snapshot.is_some();
    Ok(MountOptions {
        takeover: arguments.takeover,
        read_only,
        tail: arguments.tail.options(),
        hide_snapshots: parsed.hide_snapshots,
        flags: parsed.flags,
        cache_limit_bytes: arguments.cache_limit,
        shutdown_timeout: arguments
            .shutdown_timeout
            .map_or(SHUTDOWN_TIMEOUT, Duration::from_secs),
        ..defaults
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

/// Serves the mount. `taken_back` is the mount that this process had paused for a new process that has failed.
async fn foreground(
    arguments: MountArguments,
    cluster: Option<&Path>,
    taken_back: Option<Arc<InheritedMount>>,
) -> anyhow::Result<()> {
    qsfs_proto::process::describe(|own| own.writes_at_main_home = Some(arguments.home.is_some()));
    let options = options(&arguments, cluster)?;
    if arguments.home.is_some() && !arguments.replace && taken_back.is_none() {
        restart::seal(&check_mount_point(&arguments.dir)?.path);
    }
    let allow_offline = parsed_options(&arguments).allow_offline;
    let volume_options = options.volume_options();
    let check = async move { local_volume::check_volume(&volume_options).await };
    let mut running_check = None;
    if allow_offline || taken_back.is_some() {
        // The check also refreshes the addresses of metad, but the mount must not wait for that.
        running_check = Some(tokio::spawn(check));
    } else {
        check.await?;
    }
    // This comes before the metrics, because the old process has their address until it stops.
    let inherited = match taken_back {
        None if arguments.replace => Some(replace::take(&arguments, &options).await?),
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
    let drills = tokio::spawn(crate::drill::schedule::run(options.clone()));
    let fork_check = tokio::spawn(crate::cache::forks::check(options.clone()));
    let shutdown = shutdown_signals::stop_on_signals(options.end_at_once.clone())?;
    let more = RunOptions {
        cache_max_age: arguments.cache_max_age,
        flags: parsed_options(&arguments).more_flags,
        limits: limits(&arguments)?,
        allow_offline,
        finish_slow_push: arguments.shutdown_timeout.is_none(),
        retained_state: None,
        shared: sharing(&arguments)?,
        replaceable: true,
        inherited,
    };
    let unmount = shutdown.child_token();
    let mount = SourceMount {
        source: &arguments.source,
        options,
        more,
        roles: RoleOptions {
            home: arguments.home.clone(),
            dead_end: Some(unmount.clone()),
        },
        shutdown: unmount.clone(),
    };
    let only_retained = parsed_options(&arguments).retained;
    let ended = Box::pin(mount.serve(only_retained, on_ready)).await;
    if unmount.is_cancelled() && !shutdown.is_cancelled() {
        return restart::after(ended);
    }
    let Err(error) = ended else {
        return Ok(());
    };
    drills.abort();
    fork_check.abort();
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

async fn background(
    arguments: MountArguments,
    cluster: Option<&Path>,
    log_level: Option<&str>,
) -> anyhow::Result<()> {
    // Check the options here, so that their errors are reported before the background process is started.
    let options = options(&arguments, cluster)?;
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
    let mut command = foreground_command(
        &arguments,
        cluster,
        log_level,
        &mount_point,
        &options.state_dir,
    )?;
    // While an automount is under way, the kernel lets only the process group of systemd use the mount point.
    if !arguments.as_helper {
        command.process_group(0);
    }
    let messages = match arguments.replace && replace::logs_to_journal() {
        true => Stdio::inherit(),
        false => Stdio::from(log.try_clone()?),
    };
    crate::daemon::keep_descriptors_from_children();
    let mut child = command
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(messages)
        .spawn()
        .context("starting the mount")?;
    let output = child.stdout.take().context("its output is piped")?;
    match tokio::task::spawn_blocking(move || StartReport::receive(output)).await? {
        StartReport::Ready => {
            repeat_notices(&log_path, log_start);
            report_fenced_data(&options.state_dir);
            report_missing_data(&options.state_dir).await;
            Ok(())
        }
        StartReport::Failed { code, error } => {
            let status = child.wait()?;
            let kind = ErrorKind::from_exit_code(code);
            if kind == ErrorKind::Other && !status.success() && error == StartReport::NO_REPORT {
                let mut text = String::new();
                log.seek(SeekFrom::Start(log_start))?;
                log.read_to_string(&mut text)?;
                bail!(
                    "the process of the mount exited with {status}; its log {}:\n{text}",
                    log_path.display()
                );
            }
            Err(CommandError::new(kind, error).into())
        }
    }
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

/// The command of the process that serves a mount in the background.
fn foreground_command(
    arguments: &MountArguments,
    cluster: Option<&Path>,
    log_level: Option<&str>,
    mount_point: &Path,
    state_dir: &Path,
) -> std::io::Result<Command> {
    let mut command = qsfs_admin::program::command()?;
    if let Some(file) = cluster {
        command.arg("--cluster").arg(file);
    }
    if let Some(level) = log_level {
        command.args(["--log-level", level]);
    }
    command
        .arg("mount")
        .arg(arguments.source.to_string())
        .arg(mount_point)
        .args(["--foreground", "--report-start", "--state-dir"])
        .arg(state_dir);
    if let Some(kit) = &arguments.kit {
        command.arg("--kit").arg(kit);
    }
    command.args(arguments.tail.command_line());
    command.args(arguments.limits.command_line());
    command.args(arguments.takeover.then_some("--takeover"));
    command.args(arguments.replace.then_some("--replace"));
    command.args(arguments.home.as_ref().map(|home| format!("--home={home}")));
    command.args(arguments.shared.then_some("--shared"));
    command.args(arguments.leader_async.then_some("--leader-async"));
    command.args(arguments.write_behind.then_some("--write-behind"));
    command.args(arguments.never_lead.then_some("--never-lead"));
    if !arguments.options.is_empty() {
        command.args(["-o", &arguments.options.join(",")]);
    }
    if let Some(seconds) = arguments.shutdown_timeout {
        command.args(["--shutdown-timeout", &seconds.to_string()]);
    }
    command.arg(format!("--metrics={}", arguments.metrics.metrics));
    if let Some(bytes) = arguments.cache_limit {
        command.args(["--cache-limit", &bytes.to_string()]);
    }
    if let Some(max_age) = arguments.cache_max_age {
        command.args(["--cache-max-age", &format!("{}ms", max_age.as_millis())]);
    }
    Ok(command)
}

/// Whether `dir` is a mount point.
pub(crate) fn is_mounted(dir: &Path) -> bool {
    qsfs_fuse_client::fuse::is_mount_point(dir)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::foreground_command;
    use crate::cli::{Cli, QsfsCommand};
    use clap::Parser as _;
    use std::path::Path;

    #[test]
    fn a_mount_in_the_background_has_the_log_level_of_its_command() {
        let line = ["qsfs", "mount", "photos", "/mnt", "--log-level", "debug"];
        let cli = Cli::parse_from(line);
        let QsfsCommand::Mount(arguments) = &cli.command else {
            panic!("{cli:?}");
        };
        let level = cli.log_level.as_deref();
        let mount_point = Path::new("/mnt");
        let state_dir = Path::new("/state");
        let command = foreground_command(arguments, None, level, mount_point, state_dir).unwrap();
        let line = std::iter::once(command.get_program()).chain(command.get_args());
        assert_eq!(Cli::parse_from(line).log_level, cli.log_level);
        assert_eq!(level, Some("debug"));
    }
}
