//! Measures the processes of a `qsfs dev` cluster.

use anyhow::{Result, ensure};
use qsfs_jepsen_tests::binary::{measured_program, run_within};
use qsfs_jepsen_tests::process::resident_bytes;
use qsfs_jepsen_tests::{DevCluster, DevOptions};
use std::fs;
use std::path::PathBuf;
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
const COMMAND_DEADLINE: Duration = Duration::from_secs(3_600);

/// The program under measurement.
pub(crate) fn program() -> PathBuf {
    measured_program(env!("CARGO_BIN_EXE_qsfs"))
}

/// A running cluster.
pub(crate) struct Cluster(DevCluster);

impl Cluster {
    /// Starts a cluster with additional arguments for `qsfs dev up`, and waits until it is mounted.
    pub(crate) fn start(arguments: &[&str]) -> Self {
        Self(DevCluster::start(&program(), DevOptions::with(arguments)))
    }

    /// Mount point.
    pub(crate) fn mount(&self) -> PathBuf {
        self.0.mount().to_owned()
    }

    /// Data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.0.data().to_owned()
    }

    /// Runs `qsfs` with the cluster file of this cluster.
    pub(crate) fn qsfs(&self, arguments: &[&str]) -> Result<String> {
        let output = run_within(self.0.binary().command().args(arguments), COMMAND_DEADLINE);
        ensure!(output.code == 0, "{}: {}", output.command, output.stderr);
        Ok(output.stdout)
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
            let name = entry?.file_name().to_string_lossy().into_owned();
            found.extend(self.0.pid(&name).map(|pid| (name, pid.cast_unsigned())));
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
        let peak =
            |pid: u32| Some(resident_bytes(pid.cast_signed())?.1 as f64 / f64::from(1 << 20));
        let peaks = self
            .processes()?
            .into_iter()
            .filter(|(process, _)| process.starts_with(name));
        Ok(peaks.filter_map(|(_, pid)| peak(pid)).fold(0.0, f64::max))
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
