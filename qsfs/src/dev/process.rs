//! One process of a dev cluster: its directory, log and pid file.
//!
//! A pid file is valid only if the command line of that process contains the directory: pids are reused, and an
//! unrelated process must never be killed. The pid file is removed before a process is stopped on purpose. If
//! it still exists when the process has exited, the exit was unexpected.

use super::layout::{DevLayout, DevMember};
use crate::daemon::StartReport;
use crate::exit::CommandError;
use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qsfs_proto::ErrorKind;
use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::Instant;

/// Maximum number of attempts to read a command line that is still empty.
const EXEC_POLLS_MAX: u32 = 100;
/// Pause between these attempts.
const EXEC_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Number of bytes at the end of a log that an error shows.
const LOG_TAIL_BYTES: u64 = 2_000;

/// Polling interval while waiting for a process that is not a child.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One process of a dev cluster.
#[derive(Debug)]
pub(super) struct DevProcess {
    name: String,
    dir: PathBuf,
}

impl DevProcess {
    /// The process described by an entry of the layout.
    pub(super) fn of(layout: &DevLayout, member: &DevMember) -> Self {
        Self::named(layout, &member.name)
    }

    /// The process that emulates the network of a cluster with `--link`.
    pub(super) fn links(layout: &DevLayout) -> Self {
        Self::named(layout, "links")
    }

    fn named(layout: &DevLayout, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            dir: layout.dir().join(name),
        }
    }

    /// Returns the directory of the process, `D/NAME`.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the data directory of the daemon, `D/NAME/data`.
    pub(super) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the file that gets the output of the process, `D/NAME/log`.
    pub(super) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn pid_file(&self) -> PathBuf {
        self.dir.join("pid")
    }

    /// Starts `command` as this process, in its own process group, and appends its output to the log.
    pub(super) fn spawn(&self, mut command: Command) -> anyhow::Result<Child> {
        std::fs::create_dir_all(&self.dir)
            .with_context(|| format!("creating {}", self.dir.display()))?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log())
            .with_context(|| format!("opening {}", self.log().display()))?;
        let child = command
            .stderr(Stdio::from(log))
            .process_group(0)
            .spawn()
            .with_context(|| format!("starting {}", self.name))?;
        let pid = child.id().context("it exited at once")?;
        std::fs::write(self.pid_file(), format!("{pid}\n"))
            .with_context(|| format!("writing {}", self.pid_file().display()))?;
        Ok(child)
    }

    /// Like [`Self::spawn`], for a command that sends a [`StartReport`]. If the command reports a failure, this
    /// function waits until the command has ended.
    pub(super) async fn spawn_and_hear(
        &self,
        mut command: Command,
    ) -> anyhow::Result<Result<Child, CommandError>> {
        command.stdout(Stdio::piped());
        let mut child = self.spawn(command)?;
        let output = child.stdout.take().context("its output is piped")?;
        let output = File::from(output.into_owned_fd()?);
        match tokio::task::spawn_blocking(|| StartReport::receive(output)).await? {
            StartReport::Ready => Ok(Ok(child)),
            StartReport::Failed { code, error } => {
                let _ = child.wait().await;
                Ok(Err(CommandError::new(
                    ErrorKind::from_exit_code(code),
                    error,
                )))
            }
        }
    }

    /// Pid of the process if it is running.
    pub(super) fn pid(&self) -> Option<i32> {
        read_pid(&self.pid_file()).filter(|pid| is_running_for(*pid, &self.dir))
    }

    /// Whether the process should be running: its pid file exists, so it was not stopped on purpose.
    pub(super) fn should_run(&self) -> bool {
        self.pid_file().exists()
    }

    /// Sends SIGKILL. Returns false if the process is not running.
    pub(super) fn kill(&self) -> bool {
        self.signal(Signal::SIGKILL)
    }

    /// Sends SIGTERM. Returns false if the process is not running.
    pub(super) fn terminate(&self) -> bool {
        self.signal(Signal::SIGTERM)
    }

    fn signal(&self, signal: Signal) -> bool {
        let running = self.pid().and_then(ProcessId::of);
        if let Some(running) = running {
            // Save the identity of the process before the signal is sent, because an exiting process loses its command
            // line long before it closes its files.
            if let Err(error) = std::fs::write(self.stopping_file(), running.to_string()) {
                tracing::warn!(
                    name = self.name,
                    %error,
                    "cannot note which process is ending, so its end is not waited for"
                );
            }
        }
        // Remove a stale pid file as well.
        let _ = std::fs::remove_file(self.pid_file());
        running.is_some_and(|running| kill(Pid::from_raw(running.pid), signal).is_ok())
    }

    /// File that identifies the process that is being stopped.
    fn stopping_file(&self) -> PathBuf {
        self.dir.join("pid.ending")
    }

    fn stopping_process(&self) -> Option<ProcessId> {
        let note = std::fs::read_to_string(self.stopping_file()).ok()?;
        ProcessId::parse(&note).filter(ProcessId::holds_files)
    }

    /// Waits until a stopped process has exited and closed its files. Kills it after `patience`.
    pub(super) async fn wait_for_exit(&self, patience: Duration) -> anyhow::Result<()> {
        let mut deadline = Instant::now() + patience;
        let mut killed = false;
        while let Some(ProcessId { pid, .. }) = self.stopping_process() {
            if Instant::now() >= deadline {
                if killed {
                    bail!("{} (pid {pid}) did not exit even after SIGKILL", self.name);
                }
                tracing::warn!(name = self.name, pid, "did not exit in time; killing it");
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                killed = true;
                deadline = Instant::now() + Duration::from_secs(10);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let _ = std::fs::remove_file(self.stopping_file());
        Ok(())
    }

    /// Last part of the log.
    pub(super) fn log_tail(&self) -> String {
        tail(&self.log()).unwrap_or_default()
    }
}

/// Identifies a process uniquely: a pid is reused, but not with the same start time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProcessId {
    pid: i32,
    /// Start time in clock ticks since boot.
    started: u64,
}

impl ProcessId {
    fn of(pid: i32) -> Option<Self> {
        let started = ProcStat::of(pid)?.started;
        Some(Self { pid, started })
    }

    /// Parses the output of `to_string`.
    fn parse(text: &str) -> Option<Self> {
        let (pid, started) = text.trim().split_once(' ')?;
        Some(Self {
            pid: pid.parse().ok()?,
            started: started.parse().ok()?,
        })
    }

    /// Whether the process may still hold files and locks. They are released when its last thread exits, while
    /// the first thread may already be a zombie.
    fn holds_files(&self) -> bool {
        ProcStat::of(self.pid).is_some_and(|stat| {
            stat.started == self.started && (!stat.is_zombie || stat.threads > 1)
        })
    }
}

impl fmt::Display for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.pid, self.started)
    }
}

/// Fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq, Eq)]
struct ProcStat {
    is_zombie: bool,
    threads: u32,
    started: u64,
}

impl ProcStat {
    fn of(pid: i32) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// Parses `PID (NAME) STATE …`. The name may contain any characters, so fields are counted from the last
    /// bracket; the state is the third field.
    fn parse(line: &str) -> Option<Self> {
        let (_, rest) = line.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        Some(Self {
            is_zombie: ["Z", "X"].contains(fields.first()?),
            threads: fields.get(20 - 3)?.parse().ok()?,
            started: fields.get(22 - 3)?.parse().ok()?,
        })
    }
}

pub(super) fn read_pid(file: &Path) -> Option<i32> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Whether the process is alive and its command line contains `dir`.
pub(super) fn is_running_for(pid: i32, dir: &Path) -> bool {
    let alive = ProcStat::of(pid).is_some_and(|stat| !stat.is_zombie);
    let dir = dir.as_os_str().as_bytes();
    alive
        && is_process(pid)
        && command_line(pid)
            .windows(dir.len())
            .any(|window| window == dir)
}

/// Whether this id belongs to a process. Threads take their ids from the same range, and `/proc` answers for them too.
fn is_process(pid: i32) -> bool {
    let status = std::fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
    let own_group = format!("Tgid:\t{pid}");
    status
        .split(|byte| *byte == b'\n')
        .any(|line| line == own_group.as_bytes())
}

/// Reads the command line of a process. Retries while it is empty: the kernel reports a successful exec to the
/// parent before it sets the arguments.
fn command_line(pid: i32) -> Vec<u8> {
    for _ in 0..EXEC_POLLS_MAX {
        match std::fs::read(format!("/proc/{pid}/cmdline")) {
            Ok(line) if line.is_empty() => std::thread::sleep(EXEC_POLL_INTERVAL),
            other => return other.unwrap_or_default(),
        }
    }
    Vec::new()
}

fn tail(path: &Path) -> Option<String> {
    let mut file = File::open(path).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))
        .ok()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[tokio::test]
    async fn a_reused_pid_is_not_killed() {
        let base = tempfile::tempdir().unwrap();
        let process = DevProcess {
            name: "x".into(),
            dir: base.path().join("x"),
        };
        std::fs::create_dir(&process.dir).unwrap();
        let mut stranger = Command::new("sleep").arg("60").spawn().unwrap();
        std::fs::write(process.pid_file(), stranger.id().unwrap().to_string()).unwrap();
        assert!(!process.kill());
        process.wait_for_exit(Duration::from_secs(1)).await.unwrap();
        assert!(stranger.try_wait().unwrap().is_none());
        stranger.kill().await.unwrap();
    }

    /// After a restart of its container, `qsfs dev` took one of its own threads for the process in its old pid file,
    /// and refused to start.
    #[test]
    fn a_thread_with_a_reused_pid_is_no_running_process() {
        let program = PathBuf::from(std::env::args_os().next().unwrap());
        assert!(is_running_for(std::process::id().cast_signed(), &program));
        let thread =
            std::thread::spawn(move || is_running_for(nix::unistd::gettid().as_raw(), &program));
        assert!(!thread.join().unwrap());
    }

    #[tokio::test]
    async fn a_killed_process_has_exited_after_the_wait() {
        let base = tempfile::tempdir().unwrap();
        let process = DevProcess {
            name: "x".into(),
            dir: base.path().join("x"),
        };
        let mut command = Command::new("sh");
        command.arg("-c").arg("sleep 60; : $0").arg(process.data());
        let mut child = process.spawn(command).unwrap();
        assert!(process.pid().is_some() && process.should_run());
        assert!(process.kill() && !process.should_run());
        child.wait().await.unwrap();
        process
            .wait_for_exit(Duration::from_secs(10))
            .await
            .unwrap();
        assert_eq!(process.pid(), None);
    }

    /// `dev kill` returned while the process was still closing its files, so `dev start` found its data
    /// directory locked.
    #[tokio::test]
    async fn a_process_has_exited_when_its_last_thread_has() {
        const FIRST_THREAD_ENDS: &str = "
import ctypes, os, signal, sys, threading, time
def last():
    while not os.path.exists(sys.argv[1] + '/release'): time.sleep(0.01)
    os._exit(0)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
threading.Thread(target=last).start()
open(sys.argv[1] + '/ready', 'w').close()
signal.sigwait([signal.SIGTERM])
ctypes.CDLL(None).pthread_exit(None)
";
        if std::process::Command::new("python3")
            .arg("-V")
            .output()
            .is_err()
        {
            // `cargo test` would hide what `eprintln` writes.
            let line = b"skipped: a test of `qsfs dev` needs python3\n";
            std::io::Write::write_all(&mut std::io::stderr(), line).unwrap();
            return;
        }
        let base = tempfile::tempdir().unwrap();
        let process = DevProcess {
            name: "x".into(),
            dir: base.path().join("x"),
        };
        let mut command = Command::new("python3");
        command.args(["-c", FIRST_THREAD_ENDS]).arg(&process.dir);
        command.kill_on_drop(true);
        let mut child = process.spawn(command).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let until = async |what: &str, holds: &dyn Fn() -> bool| {
            while !holds() {
                assert!(Instant::now() < deadline, "waited for {what}");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        until("the start", &|| process.dir.join("ready").exists()).await;
        let pid = process.pid().unwrap();
        assert!(process.terminate());
        until("the first thread's end", &|| {
            ProcStat::of(pid).unwrap().is_zombie
        })
        .await;
        assert!(
            process.stopping_process().is_some(),
            "a thread lives and holds its files"
        );
        std::fs::write(process.dir.join("release"), b"").unwrap();
        process
            .wait_for_exit(Duration::from_secs(60))
            .await
            .unwrap();
        assert!(child.wait().await.unwrap().success());
    }

    #[test]
    fn brackets_in_a_process_name_do_not_shift_fields() {
        let line = "7 (a) Z (b)) S 1 7 7 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 3 0 12345 0 0";
        let expected = ProcStat {
            is_zombie: false,
            threads: 3,
            started: 12345,
        };
        assert_eq!(ProcStat::parse(line), Some(expected));
    }
}
