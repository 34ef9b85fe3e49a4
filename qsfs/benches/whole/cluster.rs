//! A `qsfs dev` cluster for one measurement, stopped on drop.

use anyhow::{Context, Result, bail};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Arguments for the intervals that a real cluster has. Those of `qsfs dev` are shorter, to show failures quickly.
pub(crate) const USUAL_INTERVALS: &[&str] = &[
    "--heartbeat",
    "1s",
    "--down-after",
    "15s",
    "--lost-after",
    "10m",
];
const START_DEADLINE: Duration = Duration::from_secs(90);

/// The program under measurement: `$QSFS_BENCH_PROGRAM`, or else the one that was built with this benchmark.
pub(crate) fn program() -> PathBuf {
    std::env::var_os("QSFS_BENCH_PROGRAM").map_or(env!("CARGO_BIN_EXE_qsfs").into(), PathBuf::from)
}

/// A running cluster.
pub(crate) struct Cluster {
    root: PathBuf,
}

impl Cluster {
    /// Starts a cluster below `root` with additional arguments for `qsfs dev up`, and waits until it is
    /// mounted.
    pub(crate) fn start(root: &Path, arguments: &[&str]) -> Result<Self> {
        let cluster = Self {
            root: root.to_owned(),
        };
        fs::create_dir_all(cluster.mount())?;
        let log = fs::File::create(root.join("dev.log"))?;
        let mut child = Command::new(program())
            .args(["dev", "up"])
            .arg(cluster.mount())
            .arg("--data-dir")
            .arg(cluster.data())
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let began = Instant::now();
        let parent = nix::sys::stat::stat(root)?.st_dev;
        while nix::sys::stat::stat(&cluster.mount()).map_or(parent, |stat| stat.st_dev) == parent {
            if let Some(status) = child.try_wait()? {
                bail!(
                    "qsfs dev ended with {status}: {}",
                    fs::read_to_string(root.join("dev.log"))?
                );
            }
            if began.elapsed() > START_DEADLINE {
                bail!(
                    "qsfs dev did not mount: {}",
                    fs::read_to_string(root.join("dev.log"))?
                );
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(cluster)
    }

    /// Mount point.
    pub(crate) fn mount(&self) -> PathBuf {
        self.root.join("mnt")
    }

    /// Data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.root.join("dev")
    }

    /// Runs `qsfs` with the cluster file of this cluster.
    pub(crate) fn qsfs(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new(program())
            .env("QSFS_CLUSTER", self.data().join("cluster.toml"))
            .args(arguments)
            .stdin(Stdio::null())
            .output()?;
        if !output.status.success() {
            bail!(
                "qsfs {}: {}",
                arguments.join(" "),
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs `qsfs dev kill` or `qsfs dev start` for a process.
    pub(crate) fn dev(&self, verb: &str, process: &str) -> Result<()> {
        self.qsfs(&[
            "dev",
            verb,
            process,
            "--data-dir",
            &self.data().display().to_string(),
        ])
        .map(drop)
    }

    /// Runs `qsfs sync`, and returns its duration in seconds.
    pub(crate) fn sync(&self) -> Result<f64> {
        let began = Instant::now();
        self.qsfs(&[
            "sync",
            &self.mount().display().to_string(),
            "--timeout",
            "600",
        ])?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// `qsfs cache evict --all`.
    pub(crate) fn evict(&self) -> Result<()> {
        self.qsfs(&[
            "cache",
            "evict",
            &self.mount().display().to_string(),
            "--all",
        ])
        .map(drop)
    }

    /// `status --json`.
    pub(crate) fn status(&self) -> Result<serde_json::Value> {
        Ok(serde_json::from_str(&self.qsfs(&["status", "--json"])?)?)
    }

    /// Names and pids of the running processes.
    pub(crate) fn processes(&self) -> Result<Vec<(String, u32)>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(self.data())? {
            let entry = entry?;
            let Ok(text) = fs::read_to_string(entry.path().join("pid")) else {
                continue;
            };
            if let Some(pid) = text
                .split_whitespace()
                .next()
                .and_then(|word| word.parse().ok())
            {
                found.push((entry.file_name().to_string_lossy().into_owned(), pid));
            }
        }
        found.sort();
        Ok(found)
    }

    /// Total CPU-seconds of all processes.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        Ok(self
            .processes()?
            .iter()
            .map(|(_, pid)| cpu_seconds(&pid.to_string()))
            .sum())
    }

    /// Highest peak of resident memory, in MiB, among processes whose name starts with `name`.
    pub(crate) fn peak_mib(&self, name: &str) -> Result<f64> {
        let peak = |pid: u32| -> Option<f64> {
            let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let line = text.lines().find(|line| line.starts_with("VmHWM:"))?;
            line.split_whitespace()
                .nth(1)?
                .parse::<f64>()
                .ok()
                .map(|kib| kib / 1024.0)
        };
        let peaks = self
            .processes()?
            .into_iter()
            .filter(|(process, _)| process.starts_with(name));
        Ok(peaks.filter_map(|(_, pid)| peak(pid)).fold(0.0, f64::max))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let down = Command::new(program())
            .args(["dev", "down", "--data-dir"])
            .arg(self.data())
            .output();
        if let Err(error) = down.context("qsfs dev down") {
            eprintln!("{error:#}");
        }
    }
}

/// User and system CPU-seconds of a process (`self` for this one).
pub(crate) fn cpu_seconds(process: &str) -> f64 {
    let text = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let fields: Vec<&str> = text
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    let ticks = |index: usize| {
        fields
            .get(index)
            .and_then(|field| field.parse::<f64>().ok())
            .unwrap_or(0.0)
    };
    (ticks(11) + ticks(12)) / 100.0
}
