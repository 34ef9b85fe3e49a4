//! The second mount of a drill: a child process that knows nothing but the recovery kit.

use crate::daemon::StartReport;
use crate::scratch::ScratchVolume;
use anyhow::{Context as _, bail};
use qsfs_admin::program;
use qsfs_fuse_client::fuse::MountedVolume;
use qsfs_volume::kit::RecoveryKit;
use std::path::PathBuf;
use std::process::{Child, Stdio};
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
        // The child gets an empty home, so that neither this machine's cluster file nor its saved addresses can help.
        let home = scratch.dir.path();
        let cluster_file = home.join("cluster.toml");
        RecoveryKit::load(&scratch.kit)?
            .context()
            .save(&cluster_file)?;
        let mountpoint = scratch.mountpoint();
        std::fs::create_dir(&mountpoint)?;
        let process = program::command()?
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("HOME", home)
            .arg("--cluster")
            .arg(cluster_file)
            .args(["mount", "--foreground", "--report-start", "--metrics=off"])
            .args(["-o", "ro,nosuid,nodev", &scratch.source()])
            .args(options.retained_state.map(|_| "-oretained"))
            .arg(&mountpoint)
            .arg("--kit")
            .arg(&scratch.kit)
            .arg("--state-dir")
            .arg(&options.state_dir)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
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
