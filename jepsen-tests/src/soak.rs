//! A soak test of a mounted volume: does what programs and people do with it, and compares everything with a model.
//!
//! ```text
//! seed -> steps -> mount of a real cluster -> compare tree, snapshots and space with the model
//! ```
//!
//! [`run`] uses one mount and large files. Datafiles, push interval and backends are small, so that compaction works
//! all the time and the volume is full now and then. [`mixed::run`] does the same steps with small files, and mixes
//! them with administrative commands, failures and restores while several machines have the volume mounted.
//!
//! - [`plan`]: the steps
//! - [`volume`]: carries them out on the volume and in the model
//! - [`model`], [`contents`]: what should be there
//! - [`mod@compare`]: finds differences

pub mod compare;
pub mod contents;
pub mod mixed;
pub mod model;
pub mod plan;
pub mod volume;

use crate::binary::Binary;
use crate::wait::holds;
use crate::{DevCluster, DevOptions, process, wait_for, wait_within};
use anyhow::{Context as _, ensure};
use compare::compare;
use plan::{SoakStep, Steps};
use serde::Deserialize;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use volume::{SoakCounters, SoakVolume, snapshot_name};

/// Steps between two comparisons of the whole tree.
const COMPARE_EVERY: u64 = 300;
/// Comparisons between two checks of the space on the backends.
const SPACE_EVERY: u64 = 5;
/// Options of the cluster.
const CLUSTER: [&str; 14] = [
    "--backends",
    "2",
    "--policy",
    "2+2",
    "--datafile-size",
    "4MiB",
    "--push-interval",
    "2s",
    "--tombstone-grace",
    "3s",
    "--cache-limit",
    "64MiB",
    "--scrub-interval",
    "1m",
];
/// At rest, the volume may store this many percent of what its files and snapshots hold.
const STORED_PERCENT_MAX: u64 = 130;
/// Bytes that the volume may store besides: journals, checkpoints, and datafiles that are too small to be rewritten.
const ALLOWANCE_BYTES: u64 = 16 << 20;
/// Longest time until the space of deleted files is given back.
const SPACE_PATIENCE: Duration = Duration::from_secs(180);

/// Options of a run.
#[derive(Debug, Clone)]
pub struct SoakOptions {
    /// Determines the steps.
    pub seed: u64,
    /// How long steps are carried out. Comparisons at the end take longer.
    pub time: Duration,
    /// Capacity of each of the four backends, such as `128MiB`.
    pub capacity: String,
    /// The `qsfs` to test.
    pub binary: PathBuf,
}

/// A capacity with which the volume is full now and then.
pub const SMALL_CAPACITY: &str = "128MiB";

/// What a run has done.
#[derive(Debug, Default, Clone, Copy)]
pub struct SoakReport {
    counters: SoakCounters,
    compared_bytes: u64,
    space_checks: u64,
    /// The largest part of stored to held bytes at rest, in percent.
    stored_percent: u64,
    /// The same before the wait.
    stored_percent_busy: u64,
    /// The most bytes that files and snapshots held at a comparison.
    held_bytes: u64,
}

impl fmt::Display for SoakReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SoakCounters {
            steps,
            written_bytes,
            refused,
            kills,
            snapshots,
        } = self.counters;
        let written = written_bytes >> 20;
        let compared = self.compared_bytes >> 20;
        let held = self.held_bytes >> 20;
        write!(
            f,
            "{steps} steps: {written} MiB written, {refused} writes refused by a full volume, \
             {kills} kills of the mount, {snapshots} \
             snapshots; up to {held} MiB held, {compared} MiB compared; \
             stored bytes were at most {} % of the held ones after a wait ({} times), and {} % before",
            self.stored_percent, self.space_checks, self.stored_percent_busy
        )
    }
}

/// What `qsfs volume list --json` says.
#[derive(Deserialize)]
struct VolumeSizes {
    volumes: Vec<VolumeSize>,
}

#[derive(Deserialize)]
struct VolumeSize {
    bytes: u64,
}

/// Names the step that was being carried out if the test panics.
struct CurrentStep<'a> {
    seed: u64,
    number: u64,
    step: &'a SoakStep,
}

impl Drop for CurrentStep<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}, step {}: {:?}", self.seed, self.number, self.step);
        }
    }
}

struct Soak {
    volume: SoakVolume,
    report: SoakReport,
}

/// Runs the test on a cluster of its own.
///
/// # Panics
/// If a command fails or does not end in time, or if space is not given back.
pub fn run(options: &SoakOptions) -> anyhow::Result<SoakReport> {
    let mut cluster = DevOptions::with(&CLUSTER);
    cluster
        .arguments
        .push(format!("--capacity={}", options.capacity));
    let cluster = DevCluster::start(&options.binary, cluster);
    cluster.stop_snapshot_schedule();
    let mut soak = Soak {
        volume: SoakVolume::new(cluster),
        report: SoakReport::default(),
    };
    let end = Instant::now() + options.time;
    for (number, step) in (1..).zip(Steps::new(options.seed)) {
        if Instant::now() >= end {
            break;
        }
        let _current = CurrentStep {
            seed: options.seed,
            number,
            step: &step,
        };
        let context = || format!("seed {}, step {number}: {step:?}", options.seed);
        soak.volume.carry_out(&step).with_context(context)?;
        if number % COMPARE_EVERY == 0 {
            // All of them in turn.
            let some = number / COMPARE_EVERY % 2;
            soak.compare(|snapshot| u64::from(snapshot) % 2 == some)
                .with_context(context)?;
            if number % (COMPARE_EVERY * SPACE_EVERY) == 0 {
                soak.check_space().with_context(context)?;
            }
            println!("{}", soak.report());
        }
    }
    let context = || format!("seed {}, at the end", options.seed);
    soak.compare(|_| true).with_context(context)?;
    soak.check_space().with_context(context)?;
    soak.recover().with_context(context)?;
    Ok(soak.report())
}

impl Soak {
    fn report(&self) -> SoakReport {
        SoakReport {
            counters: self.volume.counters,
            ..self.report
        }
    }

    /// Compares the tree, and these snapshots.
    fn compare(&mut self, snapshots: impl Fn(u8) -> bool) -> anyhow::Result<()> {
        self.check_logs()?;
        let mount = self.volume.cluster.mount().to_owned();
        self.compare_at(&mount, snapshots)
    }

    /// No process may have logged an error. The mount logs one if it counts live data wrongly, for example.
    fn check_logs(&self) -> anyhow::Result<()> {
        let errors = self.volume.cluster.logged_errors();
        ensure!(
            errors.is_empty(),
            "errors in the logs:\n{}",
            errors.join("\n")
        );
        Ok(())
    }

    fn compare_at(&mut self, root: &Path, wanted: impl Fn(u8) -> bool) -> anyhow::Result<()> {
        let model = &self.volume.model;
        self.report.held_bytes = self.report.held_bytes.max(model.held_bytes());
        self.report.compared_bytes += compare(root, &model.tree)?;
        for (number, tree) in &model.snapshots {
            if wanted(*number) {
                let snapshot = root.join(".snapshots").join(snapshot_name(*number));
                self.report.compared_bytes += compare(&snapshot, tree)?;
            }
        }
        Ok(())
    }

    /// The stored bytes, and how many percent of the held ones they are, without [`ALLOWANCE_BYTES`].
    fn stored(&self) -> Result<(u64, u64), String> {
        let listed = self.volume.cluster.qsfs(&["volume", "list", "--json"]);
        let list: VolumeSizes =
            serde_json::from_str(&listed.stdout).map_err(|error| format!("{error}: {listed:?}"))?;
        let bytes = list.volumes.iter().map(|volume| volume.bytes).sum();
        let held = self.volume.model.held_bytes().max(1);
        let percent = u64::saturating_sub(bytes, ALLOWANCE_BYTES) * 100 / held;
        Ok((bytes, percent))
    }

    /// Deletes some files, and waits until the volume stores little more than what files and snapshots hold.
    fn check_space(&mut self) -> anyhow::Result<()> {
        for directory in [1, 3, 5] {
            self.volume.remove_directory(directory)?;
        }
        self.volume.sync();
        let (_, percent) = self.stored().map_err(anyhow::Error::msg)?;
        self.report.stored_percent_busy = self.report.stored_percent_busy.max(percent);
        let percent = wait_within(SPACE_PATIENCE, "the space of deleted files", || {
            let (bytes, percent) = self.stored()?;
            let held = self.volume.model.held_bytes();
            let seen = format!("{bytes} bytes are stored for {held}: {percent} %");
            holds(percent <= STORED_PERCENT_MAX, seen).map(|()| percent)
        });
        self.report.stored_percent = self.report.stored_percent.max(percent);
        self.report.space_checks += 1;
        Ok(())
    }

    /// Mounts the volume as on another machine, with nothing but the recovery kit, and compares everything.
    fn recover(&mut self) -> anyhow::Result<()> {
        self.volume.sync();
        let cluster = &self.volume.cluster;
        cluster.on_mount(&["umount"], &[]).ok();
        let dir = cluster.scratch("elsewhere");
        let state = cluster.scratch("state");
        let home = cluster.scratch("home-elsewhere");
        let kit = cluster.data().join("volume.kit");
        let machine = Binary::new(cluster.binary().path(), home);
        let arguments: [&std::ffi::OsStr; 7] = [
            "mount".as_ref(),
            "dev".as_ref(),
            dir.as_ref(),
            "--kit".as_ref(),
            kit.as_ref(),
            "--state-dir".as_ref(),
            state.as_ref(),
        ];
        machine.run(arguments).ok();
        wait_for("the other mount", || {
            holds(process::is_mounted(&dir), "not mounted")
        });
        self.compare_at(&dir, |_| true)?;
        machine.run(["umount".as_ref(), dir.as_os_str()]).ok();
        Ok(())
    }
}
