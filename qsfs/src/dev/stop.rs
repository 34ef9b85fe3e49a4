//! Stops a dev cluster: the clients first, after pushing their changes, then agents, metadata nodes and links.

use super::layout::{DevLayout, MemberKind};
use super::process::{DevProcess, is_running_for};
use super::start::foreground_pid;
use anyhow::bail;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Time limit for the last push of the mount.
const PUSH_TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit for pushing with `--link`, which is more than the 20 minutes of backlog that a mount allows.
const PUSH_TIMEOUT_WITH_LINK: Duration = Duration::from_secs(30 * 60);

/// Time limit for a process to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the time limit for the last push, which is longer behind slow links.
pub(super) fn push_timeout(layout: &DevLayout) -> Duration {
    match layout.options().link {
        Some(_) => PUSH_TIMEOUT_WITH_LINK,
        None => PUSH_TIMEOUT,
    }
}

/// `qsfs dev down`: signals the foreground process if there is one, otherwise stops the processes itself.
pub(super) async fn run(layout: &DevLayout, no_push: bool) -> anyhow::Result<()> {
    let Some(pid) = foreground_pid(layout.dir()) else {
        return all(layout, no_push).await;
    };
    let signal = Pid::from_raw(pid);
    let _ = kill(signal, Signal::SIGTERM);
    if no_push {
        // The second signal skips the wait for pushes.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let _ = kill(signal, Signal::SIGTERM);
    }
    let deadline = Instant::now() + push_timeout(layout) + 3 * EXIT_TIMEOUT;
    while is_running_for(pid, Path::new("dev")) {
        if Instant::now() >= deadline {
            bail!(
                "the foreground process (pid {pid}) does not exit; kill it with `kill -9 {pid}` and run this command \
                 again"
            );
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Stops all running processes.
pub(super) async fn all(layout: &DevLayout, no_push: bool) -> anyhow::Result<()> {
    stop_gateway(layout, no_push).await?;
    let mount_outcome = stop_mount(layout, no_push).await;
    for kind in [MemberKind::Agent, MemberKind::Metad] {
        let processes: Vec<DevProcess> = layout
            .of_kind(kind)
            .map(|member| DevProcess::of(layout, member))
            .filter(DevProcess::terminate)
            .collect();
        for process in &processes {
            process.wait_for_exit(EXIT_TIMEOUT).await?;
        }
    }
    let links = DevProcess::links(layout);
    if links.terminate() {
        links.wait_for_exit(EXIT_TIMEOUT).await?;
    }
    mount_outcome
}

pub(super) async fn stop_gateway(layout: &DevLayout, no_push: bool) -> anyhow::Result<()> {
    for member in layout.of_kind(MemberKind::Gateway) {
        let process = DevProcess::of(layout, member);
        if no_push {
            process.kill();
        } else {
            process.terminate();
        }
        process.wait_for_exit(push_timeout(layout)).await?;
    }
    Ok(())
}

async fn stop_mount(layout: &DevLayout, no_push: bool) -> anyhow::Result<()> {
    let Some(member) = layout.of_kind(MemberKind::Mount).next() else {
        return Ok(());
    };
    let process = DevProcess::of(layout, member);
    let mut outcome = Ok(());
    if process.pid().is_some() && !no_push {
        outcome = crate::umount::push_at_risk(layout.mount(), push_timeout(layout)).await;
    }
    if no_push {
        process.kill();
    } else {
        process.terminate();
    }
    process.wait_for_exit(PUSH_TIMEOUT).await?;
    detach(layout.mount());
    outcome
}

/// Detaches the mount point if a dead mount is left there.
pub(super) fn detach(mount: &Path) {
    if crate::mount::is_mounted(mount) {
        // It may have been unmounted in the meantime.
        let _ = crate::umount::detach(mount);
    }
}
