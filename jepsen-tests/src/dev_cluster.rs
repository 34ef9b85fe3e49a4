//! A `qsfs dev` cluster of real processes. It is removed at the end of the test, even if the test panics.

use crate::binary::{Binary, CommandOutput};
use crate::daemons::{Daemons, end_of};
use crate::process;
use crate::requirements::{is_installed, is_set, skip};
use crate::wait::{holds, wait_for, wait_for_success, wait_within};
use nix::sys::signal::Signal;
use qsfs_proto::status::{Status, VolumeStatus};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Time limit for the start of a cluster, sufficient for a debug build on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The name of the foreground process among the daemons.
const DEV: &str = "dev";

/// Options of `qsfs dev`.
#[derive(Debug, Clone, Default)]
pub struct DevOptions {
    /// Further arguments, such as `--policy 2+2`.
    pub arguments: Vec<String>,
}

impl DevOptions {
    /// Options with these arguments.
    pub fn with(arguments: &[&str]) -> Self {
        Self {
            arguments: arguments.iter().map(|text| (*text).to_owned()).collect(),
        }
    }
}

/// A running `qsfs dev`.
pub struct DevCluster {
    binary: Binary,
    daemons: Daemons,
    mount: PathBuf,
    data: PathBuf,
    options: DevOptions,
}

/// Returns the reason why tests that need a mount cannot run on this machine; `None` if they can.
///
/// # Panics
/// If they cannot run, but `CI` or `QSFS_REQUIRE_FUSE` is set.
pub fn skip_reason() -> Option<String> {
    let reason = match File::options().read(true).write(true).open("/dev/fuse") {
        Err(error) => format!("/dev/fuse cannot be opened: {error}"),
        Ok(_) if nix::unistd::geteuid().is_root() || is_installed("fusermount3") => return None,
        Ok(_) => "this machine lacks fusermount3".to_owned(),
    };
    assert!(
        !is_set("QSFS_REQUIRE_FUSE"),
        "this run requires FUSE, and {reason}"
    );
    skip(&reason);
    Some(reason)
}

impl DevCluster {
    /// Starts `qsfs dev` and waits until the volume is mounted.
    ///
    /// # Panics
    /// If it is not mounted in time.
    pub fn start(binary: &Path, options: DevOptions) -> Self {
        Self::start_on(binary, options, |_| {})
    }

    /// Like [`Self::start`], on a data directory that `prepare` fills.
    ///
    /// # Panics
    /// If the volume is not mounted in time.
    pub fn start_on(binary: &Path, options: DevOptions, prepare: impl FnOnce(&Path)) -> Self {
        let daemons = Daemons::new(binary);
        let [mount, data] = ["mnt", "dev"].map(|name| daemons.base().join(name));
        fs::create_dir(&mount).expect("mount point can be made");
        let mut cluster = Self {
            binary: daemons.binary().with_cluster(data.join("cluster.toml")),
            daemons,
            mount,
            data,
            options,
        };
        prepare(&cluster.data);
        cluster.up();
        cluster
    }

    /// Starts the cluster on its data directory, which may hold an earlier one.
    ///
    /// # Panics
    /// If the volume is not mounted in time.
    pub fn up(&mut self) {
        let mut command = self.binary.command();
        command.args(["dev", "up"]).arg(&self.mount);
        command
            .arg("--data-dir")
            .arg(&self.data)
            .args(&self.options.arguments);
        self.kill_foreground();
        let launched = self.daemons.launch(DEV, |log| {
            command.stdout(log.try_clone()?).stderr(log).spawn()
        });
        launched.expect("qsfs can be started");
        wait_within(START_TIMEOUT, "qsfs dev to mount", || {
            if let Some(status) = self.daemons.exit_status(DEV) {
                panic!("qsfs dev ended with {status}");
            }
            // Commands reach a mount through its control socket, which is bound after the volume is mounted.
            let has_socket = self.data.join("mount/data/control.sock").exists();
            holds(
                has_socket && process::is_mounted(&self.mount),
                "not mounted",
            )
        });
    }

    /// Stops the cluster like Ctrl-C, and waits until it has exited.
    ///
    /// # Panics
    /// If it does not exit in time, or fails.
    pub fn interrupt(&mut self) {
        if self.daemons.signal(DEV, Signal::SIGINT) {
            assert_eq!(
                self.daemons.wait_end(DEV),
                Some(0),
                "the exit code of qsfs dev"
            );
        }
    }

    /// Kills only the foreground `qsfs dev`, with SIGKILL.
    pub fn kill_foreground(&mut self) {
        self.daemons.kill_all(DEV);
    }

    /// Temporary directory with everything that belongs to this cluster.
    pub fn base(&self) -> &Path {
        self.daemons.base()
    }

    /// Mount point of the volume.
    pub fn mount(&self) -> &Path {
        &self.mount
    }

    /// `--data-dir` of the cluster.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Creates an ordinary directory outside the mount.
    pub fn scratch(&self, name: &str) -> PathBuf {
        let dir = self.base().join(name);
        fs::create_dir_all(&dir).expect("scratch directory can be made");
        dir
    }

    /// The binary with the cluster file of this cluster.
    pub fn binary(&self) -> &Binary {
        &self.binary
    }

    /// Runs `qsfs ARGUMENTS` with the cluster file of this cluster.
    pub fn qsfs(&self, arguments: &[&str]) -> CommandOutput {
        self.binary.run(arguments)
    }

    /// The words of a command line, in which `~` stands for [`Self::base`].
    pub fn words(&self, line: &str) -> Vec<String> {
        crate::binary::words(line, self.base())
    }

    /// Runs a command line of `qsfs`, in which `~` stands for [`Self::base`].
    pub fn run(&self, line: &str) -> CommandOutput {
        self.binary.run(self.words(line))
    }

    /// Runs `qsfs dev VERB … --data-dir D`, which must succeed.
    pub fn dev(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = self.binary.command();
        command
            .arg("dev")
            .args(arguments)
            .arg("--data-dir")
            .arg(&self.data);
        crate::binary::run_within(&mut command, crate::binary::COMMAND_DEADLINE).ok()
    }

    /// `qsfs dev kill NAME…`.
    pub fn kill(&self, names: &[&str]) {
        self.dev(&[&["kill"], names].concat());
    }

    /// `qsfs dev start NAME…`.
    pub fn start_again(&self, names: &[&str]) {
        self.dev(&[&["start"], names].concat());
    }

    /// Pid of a process of the cluster, if it is running.
    pub fn pid(&self, name: &str) -> Option<i32> {
        process::pid_of(&self.data.join(name))
    }

    /// `qsfs sync MOUNT`, which must succeed.
    pub fn sync(&self) {
        self.on_mount(&["sync"], &[]).ok();
    }

    /// Repeats `qsfs sync MOUNT` until it succeeds: backends that have just returned may not accept shards yet.
    pub fn sync_in_full(&self) {
        wait_for_success("a sync at full policy", || self.on_mount(&["sync"], &[]));
    }

    /// `qsfs sync MOUNT --allow-degraded`, which must succeed.
    pub fn sync_degraded(&self) {
        self.on_mount(&["sync"], &["--allow-degraded"]).ok();
    }

    /// `qsfs cache evict MOUNT --all`, which must succeed.
    pub fn evict(&self) -> CommandOutput {
        self.on_mount(&["cache", "evict"], &["--all"]).ok()
    }

    /// Switches scheduled snapshots off. If a new hour begins during a test, one would keep deleted files.
    pub fn stop_snapshot_schedule(&self) {
        self.on_mount(&["snapshot", "schedule"], &["--keep", "none"])
            .ok();
    }

    /// `qsfs VERB MOUNT OPTIONS`.
    pub fn on_mount(&self, verb: &[&str], options: &[&str]) -> CommandOutput {
        let mount = self.mount.to_str().expect("temporary paths are text");
        self.binary.run([verb, &[mount], options].concat())
    }

    /// `qsfs status --json`, parsed.
    pub fn status(&self) -> Result<Status, String> {
        self.binary.status()
    }

    /// The volume `dev` in the status.
    pub fn volume(&self) -> Result<VolumeStatus, String> {
        self.status()?
            .volumes
            .into_iter()
            .find(|volume| volume.name == "dev")
            .ok_or_else(|| "status names no volume dev".to_owned())
    }

    /// Waits until there are no pending repairs, no datafile is below policy, every backend is up or lost for good,
    /// and the only findings are those about lost backends.
    pub fn wait_healed(&self, patience: Duration) -> Status {
        wait_within(patience, "the cluster to heal by itself", || {
            let status = self.status()?;
            let settled = |state: &str| ["up", "lost", "retired"].contains(&state);
            let outages = ["BACKEND_DOWN", "NODE_DOWN", "LOCATION_DOWN"];
            let healed = status
                .findings
                .iter()
                .all(|finding| outages.contains(&finding.name.as_str()))
                && status.resilver.pending_shards == 0
                && status
                    .backends
                    .iter()
                    .all(|backend| settled(&backend.state))
                && status
                    .volumes
                    .iter()
                    .all(|volume| volume.below_policy == 0 && volume.unreadable == 0);
            if healed {
                Ok(status)
            } else {
                Err(format!(
                    "{:?} {:?} {:?}",
                    status.findings, status.resilver, status.volumes
                ))
            }
        })
    }

    /// Waits until the status has a finding with this name, and returns the subjects of all such findings.
    pub fn wait_finding(&self, name: &str) -> Vec<String> {
        wait_for(&format!("status to say {name}"), || {
            let status = self.status()?;
            let subjects: Vec<String> = status
                .findings
                .iter()
                .filter(|finding| finding.name == name)
                .map(|finding| finding.subject.clone())
                .collect();
            if subjects.is_empty() {
                Err(format!("{:?}", status.findings))
            } else {
                Ok(subjects)
            }
        })
    }

    /// Directories of all backends, as `(agent, directory)`.
    pub fn backend_dirs(&self) -> Vec<(String, PathBuf)> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.data).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !name.starts_with("agent-") {
                continue;
            }
            for backend in fs::read_dir(entry.path().join("data"))
                .into_iter()
                .flatten()
                .flatten()
            {
                if backend
                    .file_name()
                    .to_string_lossy()
                    .starts_with("backend-")
                {
                    found.push((name.clone(), backend.path()));
                }
            }
        }
        found.sort();
        found
    }

    fn log_files(&self) -> Vec<PathBuf> {
        let mut files = vec![self.daemons.log_file(DEV)];
        for entry in fs::read_dir(&self.data).into_iter().flatten().flatten() {
            files.push(entry.path().join("log"));
        }
        files.sort();
        files
    }

    /// All lines in the logs that report an error or a panic.
    pub fn logged_errors(&self) -> Vec<String> {
        let is_error = |line: &&str| line.contains(" ERROR ") || line.contains(" panicked at ");
        let logs = self
            .log_files()
            .into_iter()
            .filter_map(|file| fs::read(file).ok());
        let errors = logs.flat_map(|log| {
            let log = String::from_utf8_lossy(&log).into_owned();
            log.lines()
                .filter(is_error)
                .map(str::to_owned)
                .collect::<Vec<_>>()
        });
        errors.collect()
    }

    /// Last part of all logs, for failed tests.
    pub fn logs(&self) -> String {
        let show = |file: PathBuf| {
            let log = String::from_utf8_lossy(&fs::read(&file).ok()?).into_owned();
            Some(format!("--- {}\n{}\n", file.display(), end_of(&log)))
        };
        self.log_files().into_iter().filter_map(show).collect()
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
    }
}

/// Runs a shell command in `dir`, and returns its output.
///
/// # Panics
/// If it fails.
pub fn shell(dir: &Path, line: &str) -> String {
    let mut command = Command::new("bash");
    command
        .args(["-euo", "pipefail", "-c", line])
        .current_dir(dir);
    crate::binary::run_within(&mut command, crate::binary::COMMAND_DEADLINE)
        .ok()
        .stdout
}
