//! `qsfs umount`: push all changes, then unmount. A mount that is in use stays mounted.

pub(crate) mod helper;
mod other_namespaces;

use crate::control::call_with_progress;
use crate::exit::CommandError;
use crate::{progress, units};
use anyhow::Context as _;
use clap::Args;
use qsfs_admin::mount_users::{self, Device, MountUser};
use qsfs_admin::write_back::{self, CommandDeadline};
use qsfs_fuse_client::fuse::{MountedVolume, detach_dead_mount};
use qsfs_volume::control::{
    self, BUSY, Client, ControlError, LEFT_BELOW_POLICY, Progress, requests,
};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// Time limit for the mount to end after everything is pushed.
const END_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of processes that an error lists.
const NAMED_PROCESSES_MAX: usize = 8;

#[derive(Debug, Args)]
pub(crate) struct UmountArguments {
    /// Directory the volume is mounted at
    dir: PathBuf,
    /// Maximum time for the push, in seconds [default: until the push has moved nothing for 10 minutes]
    #[arg(long, value_name = "S", value_parser = crate::units::parse_seconds)]
    timeout: Option<u64>,
}

pub(crate) async fn run(arguments: &UmountArguments) -> anyhow::Result<()> {
    let deadline = CommandDeadline::new(arguments.timeout.map(Duration::from_secs));
    let dir = arguments.dir.clone();
    let found =
        write_back::run_until(&arguments.dir, deadline.at, move || control::find(&dir)).await?;
    let found = match found {
        Ok(found) => found,
        // A mount whose process is dead cannot push anything.
        Err(_) if detach_dead_mount(&arguments.dir)? => anyhow::bail!(
            "the process of the mount had died; {} is now detached. Unpushed data is still in its state directory: \
             mount the volume again to push it",
            arguments.dir.display()
        ),
        // A mount from disks has no control socket, and nothing to push.
        Err(error) => {
            let mounted = MountedVolume::find(&arguments.dir);
            let is_read_only =
                |mounted: &MountedVolume| mounted.options().contains(&"ro".to_owned());
            let mounted = mounted.filter(is_read_only).ok_or(error)?;
            check_not_in_use(mounted.path())?;
            return Ok(mounted.unmount(false)?);
        }
    };
    let mounted = MountedVolume::find(&found.root)
        .with_context(|| format!("{} is not mounted any more", found.root.display()))?;
    check_not_in_use(&found.root)?;
    let device = Device::of(&found.root)?;
    let client = Client::new(found.socket.clone());
    let report = tokio::time::timeout_at(deadline.at, client.call(requests::Report)).await;
    // A mount before 0.11.0 does not tell what its last push leaves.
    let was_below_policy = matches!(&report, Ok(Ok(report)) if report.below_policy > 0);
    match report {
        // The kernel has nothing of a shared mount that no process uses, and a blocked one would not answer.
        Ok(Ok(report)) if report.shared.is_some() => {}
        // A shared mount takes no commands while it recovers. Its process then ends as after umount(8).
        Ok(Err(ControlError::Unreachable { .. })) => return Ok(mounted.unmount(false)?),
        _ => write_back::write_back(&found, deadline).await?,
    }
    let timeout_ms = deadline.timeout_ms();
    match push_and_unmount(&client, timeout_ms, was_below_policy).await {
        Ok(()) => wait_until_ended((&mounted, device), &found.socket, timeout_ms.is_none()).await,
        // A process opened the mount during the push.
        Err(ControlError::Refused { code, .. }) if code == BUSY => {
            check_not_in_use(&found.root)?;
            Err(in_use_error(&found.root, "in use by an unknown process"))
        }
        Err(error @ ControlError::Refused { .. }) => {
            let failure = unpushed_error(&client, error).await;
            check_not_in_use(&found.root)?;
            mounted.unmount(true)?;
            Err(failure)
        }
        // After the unmount, the process may exit before it answers.
        Err(ControlError::Unreachable { .. }) if !mounted.is_there() => {
            wait_until_ended((&mounted, device), &found.socket, timeout_ms.is_none()).await
        }
        Err(error) => Err(error.into()),
    }
}

/// Asks the mount to push and to end, and tells the user if data stays below its policy.
async fn push_and_unmount(
    client: &Client,
    timeout_ms: Option<u64>,
    mut is_below_policy: bool,
) -> Result<(), ControlError> {
    let bar = progress::push("pushing");
    let show = |step: Progress| match step.blocked == LEFT_BELOW_POLICY {
        true => is_below_policy = true,
        false => progress::show_push(&bar, &step),
    };
    let request = requests::Unmount { timeout_ms };
    let answer = client.call_with_progress(request, show).await;
    bar.finish_and_clear();
    if is_below_policy {
        crate::output::notice(
            "some data is stored below its policy, and may be only at this home. Unmounting does not wait for the \
             other locations; `qsfs status` shows when they have it",
        );
    }
    answer
}

/// Fails if a process uses the mount: after an unmount, its calls would fail and its unwritten data would be
/// lost.
fn check_not_in_use(root: &Path) -> anyhow::Result<()> {
    let device = Device::of(root)
        .with_context(|| format!("reading the device number of {}", root.display()))?;
    let users = mount_users::find(device);
    if users.is_empty() {
        return Ok(());
    }
    let mut names: Vec<String> = users
        .iter()
        .take(NAMED_PROCESSES_MAX)
        .map(MountUser::to_string)
        .collect();
    if users.len() > NAMED_PROCESSES_MAX {
        names.push(format!("{} more", users.len() - NAMED_PROCESSES_MAX));
    }
    Err(in_use_error(
        root,
        &format!("in use by {}", names.join(", ")),
    ))
}

fn in_use_error(root: &Path, by_whom: &str) -> anyhow::Error {
    let text = format!(
        "{root} is busy, {by_whom}, and stays mounted. Stop these processes, or close their files there, and try \
         again. `umount -l {root}` detaches the mount at once; it ends when the last open file is closed",
        root = root.display()
    );
    anyhow::Error::msg(text)
}

/// Detaches a mount point whose process is dead. Any other mount there is left alone.
pub(crate) fn detach(root: &Path) -> anyhow::Result<()> {
    detach_dead_mount(root)?;
    Ok(())
}

/// Adds to an error how much data is not pushed, and where that data is.
async fn unpushed_error(client: &Client, error: ControlError) -> anyhow::Error {
    if matches!(&error, ControlError::Refused { code, .. } if code == control::STRANDED) {
        return error.into();
    }
    let kind = error.kind();
    let mut text = format!("not everything could be pushed: {error}");
    if let Ok(report) = client.call(requests::Report).await {
        let then = match report.fenced_by {
            // The unpushed data is based on a head that the volume has moved past.
            Some(_) => {
                "another client took over the volume, which has only what had reached the tail; `qsfs cache export` \
                 restores them as files"
            }
            None => "the next mount with this state directory pushes them",
        };
        text = format!(
            "{text}; {} are not pushed and remain in {}: {then}",
            units::bytes(report.at_risk_bytes),
            report.state_dir.display()
        );
    }
    CommandError::new(kind, text).into()
}

/// Waits until the mount is gone and its process has removed its socket. The process removes the socket after releasing
/// the lease, so that the next mount, here or elsewhere, can acquire the volume.
///
/// The mount may first push a checkpoint or copies of compaction that it has made meanwhile. With `finish_slow_push`,
/// the time for that is not limited while bytes move.
async fn wait_until_ended(
    (mounted, device): (&MountedVolume, Device),
    socket: &Path,
    finish_slow_push: bool,
) -> anyhow::Result<()> {
    let client = Client::new(socket.to_owned());
    let mut deadline = Instant::now() + END_TIMEOUT;
    let mut is_unmounted = false;
    while mounted.is_there() || socket.exists() {
        if !is_unmounted && !mounted.is_there() {
            is_unmounted = true;
            other_namespaces::release(mounted, device, socket).await;
        }
        // Most mounts end at once, and need not be asked.
        let is_half_over = Instant::now() + END_TIMEOUT / 2 >= deadline;
        if finish_slow_push && is_half_over && is_pushing(&client, deadline).await {
            deadline = Instant::now() + END_TIMEOUT;
        }
        if Instant::now() >= deadline {
            let text = format!(
                "the mount at {0} has not ended: files may still be open there (`fuser -m {0}`), or the last push is \
                 waiting for the cluster (`qsfs status`)",
                mounted.path().display()
            );
            anyhow::bail!(text);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn is_pushing(client: &Client, deadline: Instant) -> bool {
    let answer = tokio::time::timeout_at(deadline, client.call(requests::Report)).await;
    matches!(answer, Ok(Ok(report)) if report.backlog.moving)
}

/// Pushes all changes, accepting datafiles below policy if the running backends allow no better.
pub(crate) async fn push_at_risk(dir: &Path, patience: Duration) -> anyhow::Result<()> {
    let deadline = CommandDeadline::new(Some(patience));
    let found = control::find(dir)?;
    let written = write_back::write_back(&found, deadline).await;
    let client = Client::new(found.socket);
    let request = requests::Sync {
        timeout_ms: deadline.timeout_ms(),
        allow_degraded: true,
    };
    match call_with_progress("pushing", &client, request).await {
        Ok(_) => written,
        Err(error) => Err(unpushed_error(&client, error).await),
    }
}
