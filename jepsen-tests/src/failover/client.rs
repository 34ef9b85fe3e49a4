//! A further mount of the volume of a dev cluster, as if on another machine.

use crate::wait::{holds, wait_for};
use crate::{DevCluster, process};
use nix::sys::signal::Signal;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Child;

/// Dropping it destroys the machine: the process is killed, and its state directory is deleted.
pub struct ClientMachine {
    /// The mount point.
    pub dir: PathBuf,
    /// The state directory.
    pub state: PathBuf,
    /// Under root, the group of the process, by which the firewall knows its packets.
    pub(crate) group: u32,
    child: Child,
}

impl ClientMachine {
    /// Mounts the volume with these options. `number` must be new in this cluster.
    pub fn mount(cluster: &DevCluster, number: u32, options: &[&str]) -> Self {
        let dir = cluster.scratch(&format!("client-{number}"));
        let home = cluster.scratch(&format!("dev/client-{number}"));
        let state = home.join("state");
        let group = 40_000 + number;
        let mut command = cluster.binary().command();
        command
            .args(["mount", "-f", "dev"])
            .arg(&dir)
            .arg("--state-dir")
            .arg(&state)
            .arg("--kit")
            .arg(cluster.data().join("volume.kit"))
            .args(options);
        if nix::unistd::geteuid().is_root() {
            command.gid(group);
        }
        let log = File::create(home.join("log")).expect("a log can be made");
        let mut client = Self {
            dir,
            state,
            group,
            child: command.stderr(log).spawn().expect("qsfs can be started"),
        };
        wait_for("a client to mount", || {
            assert!(!client.has_ended(), "client {number} has ended");
            let is_ready =
                client.state.join("control.sock").exists() && process::is_mounted(&client.dir);
            holds(is_ready, "not mounted")
        });
        client
    }

    /// Whether its process has ended.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// The id of its process.
    #[doc(hidden)]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to its process.
    pub fn signal(&self, signal: Signal) {
        process::signal(self.child.id().cast_signed(), signal);
    }

    /// Whether this `host:pid` names it.
    pub fn is(&self, holder: &str) -> bool {
        holder.ends_with(&format!(":{}", self.child.id()))
    }

    /// Tries a write.
    pub fn is_writable(&self) -> bool {
        fs::write(self.dir.join("probe"), "x").is_ok()
    }

    /// The object `cache` of `qsfs cache status --json`.
    pub fn status(&self, cluster: &DevCluster) -> serde_json::Value {
        let output = cluster
            .qsfs(&["cache", "status", "--json", &self.dir.to_string_lossy()])
            .ok();
        serde_json::from_str::<serde_json::Value>(&output.stdout).expect("it is JSON")["cache"]
            .take()
    }
}

impl Drop for ClientMachine {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        process::unmount_lazily(&self.dir);
        let _ = fs::remove_dir_all(&self.state);
    }
}
