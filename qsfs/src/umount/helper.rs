//! `umount.fuse.qsfs`, which umount(8) runs for every mount of a volume. It is this program under another name.
//!
//! It returns when the last changes are pushed. At a shutdown, systemd waits for that before it stops the network.

use super::other_namespaces;
use crate::exit;
use anyhow::{Context as _, anyhow};
use clap::Parser;
use qsfs_admin::last_push::{self, PushOutcome};
use qsfs_admin::mount_users::Device;
use qsfs_admin::write_back::run_until;
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_volume::control::{self, Client, MountLocation};
use qsfs_volume::internal::unexported_trees;
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::stranded;
use std::ffi::OsString;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;
use tokio::time::Instant;

/// The exit code of umount(8) for a failure.
const FAILURE: u8 = 32;
/// Time for the mount to say where its socket is.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Time for the process of the mount to release the lease and end. That process keeps running while a program in
/// another mount namespace uses the volume.
const END_MAX: Duration = Duration::from_secs(5);
/// Time between two progress lines.
const SHOW_EVERY: Duration = Duration::from_secs(5);

/// Unmount a QSFS volume for umount(8), and wait until its changes are pushed
#[derive(Debug, Parser)]
#[command(name = "umount.fuse.qsfs", version)]
pub(crate) struct UmountHelperArguments {
    /// Directory the volume is mounted at
    dir: PathBuf,
    /// Abort all requests, and do not wait for the push
    #[arg(short)]
    force: bool,
    /// Detach the mount at once, and do not wait for the push
    #[arg(short)]
    lazy: bool,
    /// Passed on to umount(8)
    #[arg(short)]
    no_mtab: bool,
    /// Passed on to umount(8)
    #[arg(short)]
    read_only: bool,
    /// Passed on to umount(8)
    #[arg(short)]
    verbose: bool,
    /// Unmount in this mount namespace, and do not wait for the push
    #[arg(short = 'N', value_name = "NAMESPACE")]
    namespace: Option<OsString>,
    /// Without effect
    #[arg(short, value_name = "TYPE")]
    type_name: Option<String>,
}

impl UmountHelperArguments {
    /// Leaves the unmount to umount(8), so that its checks, messages and records stay as they are.
    async fn unmount(&self) -> anyhow::Result<u8> {
        let flags = [
            (self.force, "-f"),
            (self.lazy, "-l"),
            (self.no_mtab, "-n"),
            (self.read_only, "-r"),
            (self.verbose, "-v"),
        ];
        let mut command = Command::new("/bin/umount");
        command.args(
            ["-i"].into_iter().chain(
                flags
                    .into_iter()
                    .filter_map(|(set, flag)| set.then_some(flag)),
            ),
        );
        if let Some(namespace) = &self.namespace {
            command.arg("-N").arg(namespace);
        }
        let status = command.arg("--").arg(&self.dir).status().await;
        let code = status.context("running /bin/umount")?.code();
        Ok(code
            .and_then(|code| code.try_into().ok())
            .unwrap_or(FAILURE))
    }

    /// Finds the mount whose push to wait for. Returns `None` if the options ask not to wait, or if the mount is dead,
    /// hangs or belongs to another user.
    async fn find_mount(&self) -> Option<(MountedVolume, Device, MountLocation)> {
        if self.force || self.lazy || self.namespace.is_some() {
            return None;
        }
        let dir = self.dir.clone();
        let find = move || {
            let volume = MountedVolume::find(&dir)?;
            let found = control::find(&dir).ok()?;
            let device = Device::of(&dir).ok()?;
            (found.root == volume.path()).then_some((volume, device, found))
        };
        run_until(&self.dir, Instant::now() + ANSWER_MAX, find)
            .await
            .ok()?
    }
}

/// Unmounts the volume, waits for its last push, and returns the exit code.
pub(crate) async fn run(arguments: &UmountHelperArguments) -> anyhow::Result<u8> {
    let mount = arguments.find_mount().await;
    // The unmount comes first, so that nothing is written after the push.
    let code = arguments.unmount().await?;
    let Some((volume, device, found)) = mount else {
        return Ok(code);
    };
    // On a terminal, report at once that the mount is busy. A shutdown continues even if the unmount fails, so without
    // a terminal the changes are still pushed.
    if code != exit::OK && std::io::stderr().is_terminal() {
        return Ok(code);
    }
    let pushed = push(&found).await;
    other_namespaces::release(&volume, device, &found.socket).await;
    let deadline = Instant::now() + END_MAX;
    while found.socket.exists() && !volume.is_mounted_anywhere() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let state = StateDir::new(found.socket.parent().unwrap_or(Path::new("/")));
    // The process pushes by itself, and may have ended before it could answer.
    let error = match pushed {
        Ok(PushOutcome::Pushed) => return Ok(code),
        _ if !unexported_trees(&state).is_empty() => {
            anyhow!("--write-behind could not send them; `qsfs cache export` gets them back")
        }
        Ok(PushOutcome::Fenced) if stranded::find(&state)?.is_some() => {
            anyhow!("another client took over the volume; `qsfs cache export` gets them back")
        }
        Err(error) if stranded::has_unpushed(&state)? => {
            anyhow!("{error}; the next mount with this state directory pushes them")
        }
        _ => return Ok(code),
    };
    let dir = arguments.dir.display();
    let state = state.root().display();
    let text = format!("changes to {dir} are not pushed, and remain in {state}: {error}");
    exit::print_error(&anyhow!(text), false);
    Ok(FAILURE)
}

/// Prints lines instead of a progress bar, because they go to the journal at a shutdown.
async fn push(found: &MountLocation) -> anyhow::Result<PushOutcome> {
    let mut shown = Instant::now();
    last_push::run(&Client::new(&found.socket), |step| {
        if shown.elapsed() >= SHOW_EVERY {
            shown = Instant::now();
            let root = found.root.display();
            let left = last_push::describe(step);
            // Standard error may be closed; the push goes on.
            let _ = writeln!(std::io::stderr(), "qsfs: pushing {root}: {left}");
        }
    })
    .await
}
