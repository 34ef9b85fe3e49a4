//! The second mount of a drill: a child process that knows nothing but the recovery kit.

use crate::daemon::StartReport;
use crate::scratch::ScratchVolume;
use anyhow::{Context as _, bail};
use qsfs_admin::program;
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_volume::kit::RecoveryKit;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tokio::task::spawn_blocking;

/// A read-only mount, which is killed and unmounted when this value is dropped.
pub(super) struct KitMount {
    process: Child,
    pub(super) mountpoint: PathBuf,
}

impl KitMount {
    /// Starts the mount, and waits until it serves requests.
    pub(super) async fn start(scratch: &ScratchVolume) -> anyhow::Result<Self> {
        let options = &scratch.options;
        let home = scratch.dir.path();
        let cluster_file = home.join("cluster.toml");
        RecoveryKit::load(&scratch.kit)?
            .context()
            .save(&cluster_file)?;
        let mut command = Self::command(home)?;
        let given = scratch.context.given_addresses().iter();
        command.args(given.map(|address| format!("--metad={address}")));
        command.arg("--cluster").arg(cluster_file);
        command.arg(scratch.source());
        command.args(options.retained_state.map(|_| "-oretained"));
        Self::spawn(
            command,
            &scratch.mountpoint(),
            &scratch.kit,
            &options.state_dir,
        )
        .await
    }

    /// Returns the command of a mount, without its source. It gets an empty home, so that neither this machine's
    /// cluster file nor its saved addresses can help.
    pub(super) fn command(home: &Path) -> std::io::Result<Command> {
        let mut command = program::command()?;
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", home)
            .args(["mount", "--foreground", "--report-start", "--metrics=off"])
            .args(["-o", "ro,nosuid,nodev"]);
        Ok(command)
    }

    /// Runs a command that has got its source, and waits until the mount serves requests.
    pub(super) async fn spawn(
        mut command: Command,
        mountpoint: &Path,
        kit: &Path,
        state_dir: &Path,
    ) -> anyhow::Result<Self> {
        std::fs::create_dir(mountpoint)?;
        let process = command
            .arg(mountpoint)
            .arg("--kit")
            .arg(kit)
            .arg("--state-dir")
            .arg(state_dir)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let mountpoint = mountpoint.to_owned();
        let mut mount = Self {
            process,
            mountpoint,
        };
        let output = mount.process.stdout.take().context("its output is piped")?;
        if let StartReport::Failed { error, .. } =
            spawn_blocking(|| StartReport::receive(output)).await?
        {
            bail!("the kit does not mount the volume: {error}");
        }
        Ok(mount)
    }
}

impl Drop for KitMount {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = MountedVolume::find(&self.mountpoint).map(|mounted| mounted.unmount(true));
    }
}
