//! The life test: a real cluster lives through three years in compressed time.
//!
//! ```text
//! each year:  key rotation -> a disk dies -> a location is lost for weeks -> restarts and takeovers
//! ```
//!
//! In the first year, the disks also fill up, and more are added. The volume has retention, and a snapshot after every
//! four pushes, as if they were 15 minutes apart. A model checks the files after each event. The costs are
//! measured in the first weeks and after each year. They have budgets, and must not grow from the second year to the
//! third.

mod costs;
mod events;
mod files;

use crate::{DevCluster, DevOptions, process};
use anyhow::{Context as _, ensure};
use costs::Costs;
use files::FileModel;
use nix::sys::signal::Signal;
use qsfs_volume::control::{Client, SnapshotAction, requests};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

const YEARS: u64 = 3;
const PUSHES_PER_HOUR: u64 = 4;
/// The snapshots that are kept, as by the default schedule.
const HOURLY_SNAPSHOTS: usize = 24;
const DAILY_SNAPSHOTS: usize = 7;
const DISK: &str = "32MiB";

/// Options of a life test.
#[derive(Debug, Clone)]
pub struct LifeOptions {
    /// Determines the changes of the files.
    pub seed: u64,
    /// Number of pushes in the three years. A push every 15 minutes makes 105,000.
    pub pushes: u64,
    /// The `qsfs` to test.
    pub binary: PathBuf,
}

/// A snapshot, with what it must show.
struct KeptSnapshot {
    name: String,
    files: files::Files,
}

struct Life {
    cluster: DevCluster,
    runtime: Runtime,
    model: FileModel,
    hourly: VecDeque<KeptSnapshot>,
    daily: VecDeque<KeptSnapshot>,
    pushes: u64,
    /// The number of the machine that writes.
    machine: u32,
    kit: String,
    /// The directory of the backend that dies next.
    doomed_disk: PathBuf,
    begun: Instant,
}

/// Runs the test. It prints its events, and after each year a table of the costs so far.
///
/// # Panics
/// If a command fails, or a condition does not hold in time.
pub fn run(options: &LifeOptions) -> anyhow::Result<()> {
    let mut life = Life::begin(options)?;
    life.live_until(options.pushes / 100)?;
    let mut costs = vec![life.measure()?];
    for year in 0..YEARS {
        let quarter = |number: u64| options.pushes * (4 * year + number) / (4 * YEARS);
        life.live_until(quarter(1))?;
        life.rotate_key(year)?;
        if year == 0 {
            life.fill_and_add_disks()?;
        }
        life.live_until(quarter(2))?;
        life.replace_dead_disk(year)?;
        life.live_until(quarter(3))?;
        life.lose_location_until(quarter(3).midpoint(quarter(4)))?;
        life.live_until(quarter(4))?;
        costs.push(life.measure()?);
        println!("{}", Costs::table(&costs));
    }
    life.cluster
        .run(&format!("fsck dev --kit {} --read-data", life.kit))
        .ok();
    let panics: Vec<_> = life
        .cluster
        .logged_errors()
        .into_iter()
        .filter(|line| line.contains("panicked"))
        .collect();
    ensure!(panics.is_empty(), "{panics:?}");
    costs::judge(&costs)
}

impl Life {
    fn begin(options: &LifeOptions) -> anyhow::Result<Self> {
        let line = format!(
            "--locations 3 --backends 2 --policy 4+2 --capacity {DISK} --datafile-size 1MiB --push-interval 15m \
             --heartbeat 1s --down-after 8s --lost-after 10s --tombstone-grace 2s"
        );
        let arguments: Vec<_> = line.split_whitespace().collect();
        let cluster = DevCluster::start(&options.binary, DevOptions::with(&arguments));
        cluster.stop_snapshot_schedule();
        cluster.run("volume set dev --retain 10s").ok();
        cluster.on_mount(&["umount"], &[]).ok();
        let mut disks = cluster.backend_dirs().into_iter();
        let doomed = disks.find(|(agent, _)| agent == events::DOOMED_AGENT);
        let mut life = Self {
            doomed_disk: doomed.context("the agent has no backend")?.1,
            runtime: Runtime::new()?,
            model: FileModel::new(options.seed, cluster.mount()),
            hourly: VecDeque::new(),
            daily: VecDeque::new(),
            pushes: 0,
            machine: 0,
            kit: "~/dev/volume.kit".to_owned(),
            begun: Instant::now(),
            cluster,
        };
        life.mount();
        life.model.create_files()?;
        Ok(life)
    }

    fn say(&self, event: &str) {
        let seconds = self.begun.elapsed().as_secs();
        println!("{seconds:5} s, {:6} pushes: {event}", self.pushes);
    }

    fn state_dir(&self) -> PathBuf {
        self.cluster
            .data()
            .join(format!("client{:03}", self.machine))
    }

    /// Mounts the volume on the present machine, and returns the time that this took.
    fn mount(&self) -> Duration {
        let begun = Instant::now();
        let state = self.state_dir();
        let line = format!(
            "mount dev ~/mnt --takeover --kit {} --state-dir {}",
            self.kit,
            state.display()
        );
        self.cluster.run(&line).ok();
        begun.elapsed()
    }

    fn mount_pid(&self) -> anyhow::Result<i32> {
        let found = process::all_naming(&self.state_dir());
        Ok(found.first().context("the mount is not running")?.0)
    }

    fn kill_mount(&self) -> anyhow::Result<()> {
        let pid = self.mount_pid()?;
        process::signal(pid, Signal::SIGKILL);
        process::wait_until_ended(pid);
        process::unmount_lazily(self.cluster.mount());
        Ok(())
    }

    fn call<C: requests::Call>(&self, request: C) -> anyhow::Result<C::Output> {
        let client = Client::new(self.state_dir().join("control.sock"));
        Ok(self.runtime.block_on(client.call(request))?)
    }

    fn sync(&self) -> anyhow::Result<()> {
        let sync = requests::Sync {
            timeout_ms: Some(120_000),
            allow_degraded: true,
        };
        self.call(sync).map(drop)
    }

    /// Changes a few files and pushes. Returns the time of the push.
    fn push(&mut self) -> anyhow::Result<Duration> {
        self.model.change()?;
        self.pushes += 1;
        if self.pushes.is_multiple_of(PUSHES_PER_HOUR) {
            self.take_snapshot()?;
        }
        let begun = Instant::now();
        self.sync()
            .with_context(|| format!("push {}", self.pushes))?;
        Ok(begun.elapsed())
    }

    fn take_snapshot(&mut self) -> anyhow::Result<()> {
        let hour = self.pushes / PUSHES_PER_HOUR;
        let name = format!("hour-{hour}");
        let action = SnapshotAction::Create {
            name: Some(name.clone()),
        };
        self.call(requests::Snapshots { action })?;
        let (kept, limit) = match hour % 24 {
            0 => (&mut self.daily, DAILY_SNAPSHOTS),
            _ => (&mut self.hourly, HOURLY_SNAPSHOTS),
        };
        let files = self.model.files().clone();
        kept.push_back(KeptSnapshot { name, files });
        if let Some(KeptSnapshot { name, .. }) =
            (kept.len() > limit).then(|| kept.pop_front()).flatten()
        {
            let action = SnapshotAction::Remove { name };
            self.call(requests::Snapshots { action })?;
        }
        Ok(())
    }

    fn live_until(&mut self, pushes: u64) -> anyhow::Result<()> {
        while self.pushes < pushes {
            self.push()?;
        }
        Ok(())
    }

    /// Reads all files, and those of the oldest snapshots, from the backends.
    fn check_files(&self) -> anyhow::Result<()> {
        self.sync()?;
        self.call(requests::Evict)?;
        files::compare(self.cluster.mount(), self.model.files())?;
        for snapshot in [self.hourly.front(), self.daily.front()]
            .into_iter()
            .flatten()
        {
            let dir = self.cluster.mount().join(".snapshots").join(&snapshot.name);
            files::compare(&dir, &snapshot.files)?;
        }
        Ok(())
    }
}
