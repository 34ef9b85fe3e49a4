//! A client machine: a mount process with its state directory, and a program that reads from it.

use super::history::StateHistory;
use super::reader::BackgroundReader;
use crate::binary::tool;
use crate::wait::{holds, wait_for};
use crate::{CommandOutput, DevCluster, process};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

/// How a machine mounts the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MountMode {
    Plain,
    NoOpen,
    Takeover,
    Standby,
    Shared,
    WriteBehind,
    /// With write-behind, and never as the leading mount.
    Laptop,
    Follower,
    Snapshot,
    /// The retained state with this number.
    Retained(u64),
    OfflineWriter,
    OfflineFollower,
}

/// One client machine of the soak test.
pub(super) struct SoakMachine {
    pub(super) name: &'static str,
    /// The mount point.
    pub(super) dir: PathBuf,
    /// The state directory.
    pub(super) state: PathBuf,
    pub(super) mode: MountMode,
    /// The states that this mount may show.
    pub(super) history: StateHistory,
    /// What has happened since it was mounted, after which the manual allows it to stop following.
    pub(super) excuse: Option<&'static str>,
    log: PathBuf,
    /// The log up to the end of the last mount that had an excuse.
    excused_log: String,
    child: Option<Child>,
    reader: Option<BackgroundReader>,
}

/// Opens a log for appending.
pub(super) fn open_log(path: &Path) -> File {
    let log = File::options().create(true).append(true).open(path);
    log.expect("a log can be opened")
}

/// Copies a directory in the place of another one.
pub(super) fn copy_directory(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let source = from.to_string_lossy();
    let target = to.to_string_lossy();
    tool(from, "cp", &["-a", &source, &target]).ok();
}

/// Removes what libfaketime leaves of a process that was killed. It would disturb the next process with this id.
pub(super) fn clean_up_after(pid: u32) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        let _ = fs::remove_file(format!("/dev/shm/{name}_{pid}"));
    }
}

impl SoakMachine {
    pub(super) fn new(name: &'static str, cluster: &DevCluster, history: &StateHistory) -> Self {
        let home = cluster.scratch(&format!("dev/{name}"));
        Self {
            name,
            dir: cluster.scratch(name),
            state: home.join("state"),
            mode: MountMode::Plain,
            history: history.clone(),
            excuse: None,
            log: home.join("log"),
            excused_log: String::new(),
            child: None,
            reader: None,
        }
    }

    /// Completes and runs a command `qsfs mount VOLUME`. If the mount is refused, returns how the process ended.
    pub(super) fn mount(
        &mut self,
        mut command: Command,
        mode: MountMode,
    ) -> Result<(), ExitStatus> {
        self.add_arguments(&mut command, mode);
        if self.excuse.is_some() {
            self.excused_log = self.read_log();
        }
        fs::create_dir_all(&self.dir).expect("a mount point can be made");
        let socket = self.state.join("control.sock");
        let _ = fs::remove_file(&socket);
        let child = command.stderr(open_log(&self.log)).spawn();
        self.child = Some(child.expect("qsfs can be started"));
        (self.mode, self.excuse) = (mode, None);
        let ended = wait_for(&format!("{} to mount", self.name), || {
            let ended = self.exit_status();
            let is_ready = socket.exists() && process::is_mounted(&self.dir);
            holds(ended.is_some() || is_ready, self.last_words()).map(|()| ended)
        });
        if let Some(status) = ended {
            self.kill();
            return Err(status);
        }
        self.start_reader();
        Ok(())
    }

    fn add_arguments(&self, command: &mut Command, mode: MountMode) {
        command.arg(&self.dir).arg("--state-dir").arg(&self.state);
        command.args(match mode {
            MountMode::Plain | MountMode::Snapshot | MountMode::Retained(_) => &["-f"][..],
            MountMode::NoOpen => &["-f", "-o", "noopen"],
            MountMode::Takeover => &["-f", "--takeover"],
            MountMode::Standby => &["-f", "--standby"],
            MountMode::Shared => &["-f", "--shared"],
            MountMode::WriteBehind => &["-f", "-o", "shared,write_behind"],
            MountMode::Laptop => &["-f", "-o", "shared_mount,write_behind,never_lead"],
            MountMode::Follower => &["-f", "-o", "ro"],
            MountMode::OfflineWriter => &["-f", "-o", "allow_offline"],
            MountMode::OfflineFollower => &["-f", "-o", "ro,allow_offline"],
        });
    }

    /// Completes and runs a command `qsfs mount VOLUME` that replaces the process, while the reader goes on.
    pub(super) fn replace(&mut self, mut command: Command) -> Result<(), String> {
        self.add_arguments(&mut command, self.mode);
        command.arg("--replace").stderr(open_log(&self.log));
        let mut new = command.spawn().expect("qsfs can be started");
        let is_replaced = wait_for("one of the two processes to end", || {
            let has_failed = !matches!(new.try_wait(), Ok(None));
            holds(
                has_failed || self.exit_status().is_some(),
                self.last_words(),
            )
            .map(|()| !has_failed)
        });
        if is_replaced && let Some(old) = self.child.replace(new) {
            clean_up_after(old.id());
        }
        holds(is_replaced, self.last_words())
    }

    fn start_reader(&mut self) {
        let dir = self.dir.clone();
        let history = self.history.clone();
        self.reader = Some(BackgroundReader::start(self.name, dir, history));
    }

    /// Whether it was mounted, and is not asleep. Its process may have ended by itself.
    pub(super) fn is_in_use(&self) -> bool {
        self.reader.is_some()
    }

    /// How its process has ended by itself.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok()?
    }

    fn read_log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The last line of its log.
    pub(super) fn last_words(&self) -> String {
        let log = self.read_log();
        log.lines().next_back().unwrap_or_default().to_owned()
    }

    /// Whether a mount of this machine has logged this line, and was allowed to stop.
    pub(super) fn is_excused_for(&self, line: &str) -> bool {
        self.excused_log.contains(line) || self.excuse.is_some() && self.read_log().contains(line)
    }

    /// Whether this `host:pid` names its process.
    pub(super) fn is(&self, holder: &str) -> bool {
        let mut child = self.child.iter();
        child.any(|child| holder.ends_with(&format!(":{}", child.id())))
    }

    /// Tries a change that the model does not know of.
    pub(super) fn accepts_changes(&self) -> bool {
        let touch = |root: File| root.set_modified(std::time::SystemTime::now());
        self.is_in_use()
            && process::is_mounted(&self.dir)
            && File::open(&self.dir).and_then(touch).is_ok()
    }

    /// The object `cache` of `qsfs cache status --json`; null if the mount does not answer.
    pub(super) fn status(&self, cluster: &DevCluster) -> Value {
        let output = cluster.qsfs(&["cache", "status", "--json", &self.dir.to_string_lossy()]);
        serde_json::from_str::<Value>(&output.stdout).unwrap_or_default()["cache"].clone()
    }

    /// The reason that the mount gives for not following the volume any more.
    pub(super) fn complaint(&mut self, cluster: &DevCluster) -> Option<String> {
        if let Some(status) = self.exit_status() {
            return (status.code() > Some(0)).then(|| self.last_words());
        }
        let status = self.status(cluster);
        if let Some(epoch) = status["fenced_by"].as_u64() {
            return Some(format!("fenced by epoch {epoch}"));
        }
        let problem = status["follower"]["problem"].as_str()?;
        (!problem.is_empty()).then(|| problem.to_owned())
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    fn signal(&mut self, signal: Signal) {
        // The id of a process that has ended may belong to another one by now.
        if self.exit_status().is_none()
            && let Some(child) = &self.child
        {
            process::signal(child.id().cast_signed(), signal);
        }
    }

    /// Stops the process, and waits until all its threads stand still.
    pub(super) fn sleep(&mut self) {
        // Each command that the test starts would wait for this mount to close its copy of an open file.
        self.reader = None;
        self.signal(Signal::SIGSTOP);
        if let Some(child) = &self.child {
            let pid = Pid::from_raw(child.id().cast_signed());
            let _ = waitpid(pid, Some(WaitPidFlag::WUNTRACED));
        }
    }

    pub(super) fn wake(&mut self) {
        self.signal(Signal::SIGCONT);
        self.start_reader();
    }

    /// Copies the state directory as a snapshot of a running machine would.
    pub(super) fn take_image(&mut self, image: &Path) {
        self.sleep();
        copy_directory(&self.state, image);
        self.wake();
    }

    /// Unmounts as a user would.
    pub(super) fn unmount(&mut self, cluster: &DevCluster) {
        self.reader = None;
        if self.child.is_some() && self.exit_status().is_none() {
            // It is busy for a moment if another thread starts a command while a file is open.
            wait_for(&format!("{} to unmount", self.name), || {
                let output = self.run_umount(cluster);
                holds(!process::is_mounted(&self.dir), output.stderr)
            });
            wait_for(&format!("{} to end", self.name), || {
                self.exit_status().ok_or_else(|| self.last_words())
            });
        }
        self.kill();
    }

    /// The mount namespace of another test may have a copy of the mount, which would keep its process alive. Removing
    /// the mount point ends such copies, and succeeds only once it is unmounted here.
    fn run_umount(&self, cluster: &DevCluster) -> CommandOutput {
        let dir = &self.dir;
        std::thread::scope(|scope| {
            let command = scope.spawn(|| cluster.qsfs(&["umount", &dir.to_string_lossy()]));
            while fs::remove_dir(dir).is_err() && !command.is_finished() {
                std::thread::sleep(Duration::from_millis(100));
            }
            command.join().expect("`qsfs umount` ends in time")
        })
    }

    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
            clean_up_after(child.id());
        }
        self.reader = None;
        process::unmount_lazily(&self.dir);
    }

    /// Replaces the machine by a new one with an empty disk.
    pub(super) fn wipe(&mut self) {
        self.kill();
        let _ = fs::remove_dir_all(&self.state);
    }
}

impl Drop for SoakMachine {
    fn drop(&mut self) {
        self.kill();
    }
}
