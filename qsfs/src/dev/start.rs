//! Starts a dev cluster: sets up a new one step by step, or starts all processes of an existing one.

use super::layout::{DevLayout, DevMember, MemberKind, VOLUME};
use super::process::{DevProcess, is_running_for, read_pid};
use super::{UpArguments, gateway, links, requirements, stop, table};
use crate::output::print;
use crate::shutdown_signals::ShutdownSignals;
use crate::volume::{self, NewVolume};
use anyhow::{Context as _, bail};
use qsfs_admin::connection::ClusterConnection;
use qsfs_metad_notify::internal::NotifyArguments;
use qsfs_proto::api::{Role, Verdict, VolumeSettings};
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Time limit of every step of a start, sufficient for a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Polling interval while waiting for metad.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Lifetime of join tokens, which are used immediately.
const TOKEN_TTL: Duration = Duration::from_secs(300);

/// Child processes by name.
type Children = Vec<(String, Child)>;

/// `qsfs dev up`: starts the cluster, prints how to use it, waits for a signal, and stops the cluster.
pub(super) async fn run(arguments: UpArguments) -> anyhow::Result<()> {
    requirements::check()?;
    let notify = arguments.notify.check()?;
    if arguments.options.link.is_some() {
        requirements::check_links()?;
    }
    let dir = arguments
        .dir
        .as_deref()
        .context("give the directory to mount at")?;
    let made_mount = make_mount_point(dir)?;
    let mount = qsfs_fuse_client::fuse::check_mount_point(dir)?.path;
    let mut signals = ShutdownSignals::listen()?;
    let (dir, temporary) = data_directory(&arguments)?;
    let mut layout = open_layout(&dir, &mount, &arguments)?;
    layout.notify = notify;
    let _foreground = Foreground::take(layout.dir())?;
    // A gateway may be left from a start whose foreground process was killed.
    stop::stop_gateway(&layout, false).await?;
    layout.set_gateway(arguments.s3)?;
    let mut children = Children::new();
    let started = tokio::select! {
        started = start_all(&mut layout, &mut children) => started,
        () = signals.next() => Err(anyhow::anyhow!("interrupted")),
    };
    let outcome = match started {
        Ok(s3_example) => {
            print_usage(&layout, &s3_example)?;
            report_exits(&layout, children, &mut signals).await;
            tokio::select! {
                ended = stop::all(&layout, arguments.no_push) => ended,
                () = signals.next() => stop::all(&layout, true).await,
            }
        }
        Err(error) => {
            // A cluster that was never complete has no data to push.
            let _ = stop::all(&layout, true).await;
            Err(error)
        }
    };
    if temporary && !arguments.keep {
        std::fs::remove_dir_all(layout.dir())
            .with_context(|| format!("removing {}", layout.dir().display()))?;
    }
    if made_mount {
        let _ = std::fs::remove_dir(&mount);
    }
    outcome
}

fn make_mount_point(dir: &Path) -> anyhow::Result<bool> {
    // stat fails on a dead mount, so create the directory only if it does not exist.
    match std::fs::symlink_metadata(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// The data directory, and whether it is temporary and to be deleted at the end.
fn data_directory(arguments: &UpArguments) -> anyhow::Result<(PathBuf, bool)> {
    if let Some(dir) = &arguments.data_dir {
        std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        return Ok((dir.canonicalize()?, false));
    }
    let dir = tempfile::Builder::new().prefix("qsfs-dev-").tempdir()?;
    Ok((dir.keep().canonicalize()?, true))
}

fn open_layout(dir: &Path, mount: &Path, arguments: &UpArguments) -> anyhow::Result<DevLayout> {
    if !DevLayout::exists(dir) {
        if std::fs::read_dir(dir)?.next().is_some() {
            bail!(
                "{} is not empty and holds no dev cluster; give an empty directory",
                dir.display()
            );
        }
        return DevLayout::create(dir, mount, arguments.options.clone());
    }
    let mut layout = DevLayout::load(dir)?;
    if !layout.is_complete() {
        bail!(
            "the setup of the cluster in {} was interrupted; remove that directory and start again",
            dir.display()
        );
    }
    if layout.options() != &arguments.options {
        tracing::warn!(
            "the cluster in {} keeps the options it was created with; the options given now are ignored",
            dir.display()
        );
    }
    layout.move_mount(mount)?;
    Ok(layout)
}

/// Pid file of the foreground process, `D/pid`. `dev down` uses it, and it prevents a second start.
struct Foreground(PathBuf);

impl Foreground {
    fn take(dir: &Path) -> anyhow::Result<Self> {
        if let Some(pid) = foreground_pid(dir) {
            bail!(
                "the cluster in {} is already running (pid {pid})",
                dir.display()
            );
        }
        let file = dir.join("pid");
        std::fs::write(&file, format!("{}\n", std::process::id()))?;
        Ok(Self(file))
    }
}

impl Drop for Foreground {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Pid of the running foreground process of a dev cluster. Its command line may not contain the directory, so
/// its binary is compared instead.
pub(super) fn foreground_pid(dir: &Path) -> Option<i32> {
    let pid = read_pid(&dir.join("pid"))?;
    let binary = |of: &str| std::fs::read_link(format!("/proc/{of}/exe")).ok();
    let same = binary(&pid.to_string())? == binary("self")?;
    let me = std::process::id().cast_signed();
    (pid != me && same && is_running_for(pid, Path::new("dev"))).then_some(pid)
}

/// Starts all processes, and returns the example for S3.
async fn start_all(layout: &mut DevLayout, children: &mut Children) -> anyhow::Result<String> {
    if layout.options().link.is_some() && DevProcess::links(layout).pid().is_none() {
        // Processes that are left from an earlier start would be in a network that no longer exists.
        stop::all(layout, true).await?;
        links::start(layout).await?;
    }
    if layout.is_complete() {
        for kind in [MemberKind::Metad, MemberKind::Agent] {
            for member in layout.of_kind(kind) {
                if let Some(child) = spawn_existing(layout, member)? {
                    children.push((member.name.clone(), child));
                }
            }
        }
        let connection = ClusterConnection::open(Some(&layout.cluster_file()))?;
        // Do not wait for backends that were lost for good.
        let settled = |verdict| matches!(verdict, Verdict::Up | Verdict::Lost);
        wait_backends(layout, &connection, children, settled).await?;
    } else {
        let connection = start_new(layout, children).await?;
        create_volume(layout, &connection).await?;
        layout.set_complete()?;
    }
    let mount = layout
        .of_kind(MemberKind::Mount)
        .next()
        .context("a plan has a mount")?;
    let child = start_mount(layout, mount).await?;
    children.push((mount.name.clone(), child));
    for member in layout.of_kind(MemberKind::Gateway) {
        children.push((member.name.clone(), gateway::start(layout, member).await?));
    }
    gateway::example(layout).await
}

async fn start_new(
    layout: &DevLayout,
    children: &mut Children,
) -> anyhow::Result<ClusterConnection> {
    let metads: Vec<&DevMember> = layout.of_kind(MemberKind::Metad).collect();
    let (first, others) = metads.split_first().context("a plan has metad nodes")?;
    children.push((first.name.clone(), bootstrap(layout, first).await?));
    let connection = ClusterConnection::open(Some(&layout.cluster_file()))?;
    for (number, member) in others.iter().enumerate() {
        let child = join(layout, member, &connection).await?;
        children.push((member.name.clone(), child));
        let what = format!("{} to become a voter", member.name);
        wait_until(layout, children, &what, || async {
            let members = connection.members().await?;
            let voters = members.iter().filter(|member| member.voter).count();
            Ok((voters >= number + 2).then_some(()))
        })
        .await?;
    }
    // The agents join after the metadata nodes, so that each agent's token has the addresses of all three nodes.
    for member in layout.of_kind(MemberKind::Agent) {
        let child = join(layout, member, &connection).await?;
        children.push((member.name.clone(), child));
    }
    // The first volume needs all backends. On a busy machine, a backend may count as lost until the others have
    // connected to it.
    wait_backends(layout, &connection, children, |verdict| {
        verdict == Verdict::Up
    })
    .await?;
    // Saves the addresses of all nodes in the cluster file, for when the first one is down.
    connection.members().await?;
    Ok(connection)
}

async fn wait_backends(
    layout: &DevLayout,
    connection: &ClusterConnection,
    children: &mut Children,
    settled: fn(Verdict) -> bool,
) -> anyhow::Result<()> {
    let wanted: u32 = layout.members().iter().map(|member| member.backends).sum();
    wait_until(layout, children, "all backends to be up", || async {
        let backends = connection.client().backends().await?;
        let settled = backends.iter().filter(|backend| settled(backend.verdict));
        Ok((settled.count() >= wanted as usize).then_some(()))
    })
    .await
}

/// Polls `look` until it returns a value. Fails when a child exits or the time limit is reached.
async fn wait_until<T, F>(
    layout: &DevLayout,
    children: &mut Children,
    what: &str,
    mut look: impl FnMut() -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<Option<T>>>,
{
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let problem = match look().await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => "not yet".to_owned(),
            Err(error) => crate::exit::message(&error),
        };
        for (name, child) in children.iter_mut() {
            if let Some(status) = child.try_wait()? {
                let member = layout.members().iter().find(|member| member.name == *name);
                let log = member.map(|member| DevProcess::of(layout, member).log_tail());
                bail!("{name} exited with {status}:\n{}", log.unwrap_or_default());
            }
        }
        if Instant::now() >= deadline {
            bail!(
                "timed out after {} s waiting for {what}: {problem}; see the logs in {}",
                STEP_TIMEOUT.as_secs(),
                layout.dir().display()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn qsfs_command(layout: &DevLayout, member: &DevMember) -> anyhow::Result<Command> {
    let binary = qsfs_admin::program::path().context("finding the qsfs program")?;
    let mut command = links::command_at(layout, member, &binary)?;
    command
        .arg("--cluster")
        .arg(layout.cluster_file())
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    for name in NotifyArguments::VARIABLES {
        command.env_remove(name);
    }
    if member.kind == MemberKind::Metad {
        command.envs(layout.notify.environment());
    }
    Ok(command)
}

async fn bootstrap(layout: &DevLayout, member: &DevMember) -> anyhow::Result<Child> {
    let process = DevProcess::of(layout, member);
    let options = layout.options();
    let mut command = qsfs_command(layout, member)?;
    command
        .args(["metad", "bootstrap", "--name", &member.name])
        .args(["--signatures", &options.signatures.to_string()])
        .args(["--location", &member.location, "--listen", &member.address])
        .arg("--data")
        .arg(process.data())
        .stdout(Stdio::piped());
    for (flag, duration) in [
        ("--heartbeat", options.heartbeat),
        ("--down-after", options.down_after),
        ("--lost-after", options.lost_after),
        ("--scrub-interval", options.scrub_interval),
        ("--tombstone-grace", options.tombstone_grace),
        ("--lease-ttl", options.lease_ttl),
    ] {
        command.arg(flag).arg(format!("{}ms", duration.as_millis()));
    }
    let mut child = process.spawn(command)?;
    let output = child.stdout.take().context("its output is piped")?;
    let mut lines = BufReader::new(output).lines();
    loop {
        match lines.next_line().await? {
            Some(line) if line.starts_with(crate::metad::CLUSTER_FILE_LABEL) => return Ok(child),
            Some(_) => {}
            None => {
                let status = child.wait().await?;
                bail!(
                    "{} exited with {status}:\n{}",
                    member.name,
                    process.log_tail()
                );
            }
        }
    }
}

/// Joins a metadata node or an agent. The token is passed through a pipe to keep it out of process lists.
async fn join(
    layout: &DevLayout,
    member: &DevMember,
    connection: &ClusterConnection,
) -> anyhow::Result<Child> {
    let process = DevProcess::of(layout, member);
    let (noun, role) = match member.kind {
        MemberKind::Agent => ("agent", Role::Agent),
        MemberKind::Metad | MemberKind::Mount | MemberKind::Gateway => ("metad", Role::Metad),
    };
    let token = qsfs_admin::tokens::create(connection, role, TOKEN_TTL).await?;
    let mut command = qsfs_command(layout, member)?;
    command
        .args([noun, "join", "--token-file", "-", "--name", &member.name])
        .args(["--location", &member.location, "--listen", &member.address])
        .arg("--data")
        .arg(process.data())
        .stdin(Stdio::piped());
    for number in 1..=member.backends {
        let dir = process.data().join(format!("backend-{number}"));
        let mut backend = dir.into_os_string();
        backend.push(format!("={}", layout.options().capacity));
        command.arg("--backend").arg(backend);
    }
    let mut child = process.spawn(command)?;
    let mut input = child.stdin.take().context("its input is piped")?;
    input.write_all(token.as_bytes()).await?;
    drop(input);
    Ok(child)
}

async fn create_volume(layout: &DevLayout, connection: &ClusterConnection) -> anyhow::Result<()> {
    let options = layout.options();
    let new = NewVolume {
        name: VOLUME.parse()?,
        geometry: Some(options.policy),
        survive: None,
        settings: VolumeSettings {
            push_interval_ms: crate::units::millis(options.push_interval),
            datafile_bytes: options.datafile_size,
            ..VolumeSettings::default()
        },
        kit: layout.kit_file(),
        keep_copy: false,
    };
    volume::create(connection, new).await.map(drop)
}

/// Starts a metadata node or an agent that has joined; returns `None` if it is already running.
fn spawn_existing(layout: &DevLayout, member: &DevMember) -> anyhow::Result<Option<Child>> {
    let process = DevProcess::of(layout, member);
    if process.pid().is_some() {
        return Ok(None);
    }
    let noun = if member.kind == MemberKind::Agent {
        "agent"
    } else {
        "metad"
    };
    let mut command = qsfs_command(layout, member)?;
    command.args([noun, "serve", "--data"]).arg(process.data());
    process.spawn(command).map(Some)
}

/// Adds the options that the mount and the gateway have in common.
pub(super) fn add_client_options(command: &mut Command, layout: &DevLayout, process: &DevProcess) {
    command
        .args(["--report-start", "--state-dir"])
        .arg(process.data())
        .arg("--kit")
        .arg(layout.kit_file());
    if let Some(bytes) = layout.options().cache_limit {
        command.args(["--cache-limit", &bytes.to_string()]);
    }
}

async fn start_mount(layout: &DevLayout, member: &DevMember) -> anyhow::Result<Child> {
    let process = DevProcess::of(layout, member);
    let mut command = qsfs_command(layout, member)?;
    command
        .args(["mount", VOLUME])
        .arg(layout.mount())
        .arg("--foreground")
        .args(layout.of_kind(MemberKind::Gateway).map(|_| "--shared"));
    add_client_options(&mut command, layout, &process);
    process.spawn_and_hear(command).await?.map_err(|error| {
        anyhow::anyhow!(
            "mounting {VOLUME} at {}: {error}\n{}",
            layout.mount().display(),
            process.log_tail()
        )
    })
}

/// Starts one process of an existing cluster, for `dev start NAME`.
pub(super) async fn start_member(layout: &DevLayout, member: &DevMember) -> anyhow::Result<()> {
    if member.kind == MemberKind::Gateway {
        return gateway::start(layout, member).await.map(drop);
    }
    if member.kind != MemberKind::Mount {
        let mut child = spawn_existing(layout, member)?.context("it is already running")?;
        // A process that cannot start, for example because its port is taken, exits quickly.
        let early = tokio::time::timeout(Duration::from_millis(300), child.wait()).await;
        if let Ok(status) = early {
            let process = DevProcess::of(layout, member);
            bail!("it exited with {}:\n{}", status?, process.log_tail());
        }
        return Ok(());
    }
    stop::detach(layout.mount());
    start_mount(layout, member).await.map(drop)
}

fn print_usage(layout: &DevLayout, s3_example: &str) -> anyhow::Result<()> {
    let binary = qsfs_admin::program::path()?;
    let here = std::env::current_dir().unwrap_or_default();
    let binary = match binary.strip_prefix(&here) {
        Ok(relative) => format!("./{}", relative.display()),
        Err(_) => binary.display().to_string(),
    };
    let dir = layout.dir().display();
    let mount = layout.mount().display();
    let link = layout.options().link.as_ref();
    let link = link.map_or_else(String::new, |profile| {
        format!("links: {profile}; `{binary} doctor` measures them\n")
    });
    print(&format!(
        "{table}\n\
         volume {VOLUME}, policy {policy}, mounted at {mount}\n\
         {link}\
         data directory: {dir}\n\n\
         Try, in another terminal:\n  \
           export QSFS_CLUSTER={cluster}\n  \
           cp -r /etc/ssl {mount}/ && {binary} sync {mount} && {binary} status\n  \
           {binary} dev kill loc1; {binary} status      # a location fails; all files stay readable\n  \
           {binary} dev start loc1; {binary} status --watch      # watch the repair\n\n\
         {s3_example}Press Ctrl-C to stop the cluster.\n",
        table = table(layout).render(),
        policy = layout.options().policy,
        cluster = layout.cluster_file().display(),
    ))
}

/// Waits for a signal to stop, and reports processes that exit.
async fn report_exits(layout: &DevLayout, children: Children, signals: &mut ShutdownSignals) {
    let (ended, mut endeds) = mpsc::channel(children.len().max(1));
    for (name, mut child) in children {
        let ended = ended.clone();
        tokio::spawn(async move {
            let status = child.wait().await;
            // The receiver exists only while the cluster runs in the foreground.
            let _ = ended.send((name, status)).await;
        });
    }
    drop(ended);
    loop {
        tokio::select! {
            () = signals.next() => return,
            Some((name, status)) = endeds.recv() => {
                let Some(member) = layout.members().iter().find(|member| member.name == name) else { continue };
                let process = DevProcess::of(layout, member);
                let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
                if process.should_run() {
                    eprintln!("{name} exited unexpectedly ({status}); see its log {}; to start it again: qsfs dev \
                               start {name} --data-dir {}", process.log().display(), layout.dir().display());
                } else {
                    eprintln!("{name} was stopped ({status})");
                }
            }
        }
    }
}
