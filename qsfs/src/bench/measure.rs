//! The steps of `qsfs bench`. Each step records its result at once, because the time may run out in the next one.

use super::remote::BenchConnection;
use super::results::{BenchResults, FileSpeeds};
use super::work_dirs::WorkDirs;
use super::workloads::{self, PAGE_BYTES, Stop, TimedWork};
use super::{BenchMount, TimeBudget, sizes};
use crate::{exit, units};
use anyhow::{Context as _, bail};
use indicatif::ProgressBar;
use qsfs_admin::internal::ClusterChoice;
use qsfs_volume::control::{FileInfo, requests};
use qsfs_volume::store::layout::{DatafileName, Stage, StateDir};
use qsfs_zstor::id::{DatafileId, Stream};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, timeout};

// Shares of the time limit, in percent. Few steps need all of their share.
const CONNECT_PERCENT: u32 = 20;
const PINGS_PERCENT: u32 = 12;
const PUSH_PERCENT: u32 = 20;
const FETCH_PERCENT: u32 = 25;
const WORKLOAD_PERCENT: u32 = 3;
/// The pushes are planned to end when this share of the time is used.
const PUSHES_END_PERCENT: u32 = 50;

/// Above this round trip, a transfer of seconds ends before TCP reaches its full rate.
const DISTANT_MS: f64 = 150.0;
/// Fixed costs distort the rates of a smaller file.
const EXACT_BYTES_MIN: u64 = 16 << 20;

/// A measurement in progress.
pub(super) struct BenchRun<'a> {
    pub(super) mount: &'a BenchMount,
    pub(super) dirs: &'a WorkDirs,
    pub(super) time: TimeBudget,
    pub(super) spinner: &'a ProgressBar,
    pub(super) results: &'a mut BenchResults,
}

impl BenchRun<'_> {
    pub(super) async fn measure(
        &mut self,
        bytes_max: u64,
        cluster: &ClusterChoice,
    ) -> anyhow::Result<()> {
        self.spinner.set_message("connecting");
        let connect = async {
            let opening = BenchConnection::open(&self.mount.report, cluster);
            let opened = timeout(self.time.share(CONNECT_PERCENT), opening).await;
            let connection = opened
                .context("the metadata nodes did not answer in time; see `qsfs doctor`")??;
            let round_trips = connection.round_trips(self.time.share(PINGS_PERCENT)).await;
            anyhow::Ok((connection, round_trips))
        };
        let (connected, ()) = tokio::try_join!(async { Ok(connect.await) }, self.prepare())?;
        let connection = connected.map(|(connection, round_trips)| {
            self.results.retain_ms = Some(connection.retain_ms);
            self.results.locations = round_trips;
            connection
        });
        let (name, push) = self.push_growing_files(bytes_max).await?;

        self.spinner.set_message("reading, and writing small files");
        let path = self.mount.location.below.join(&self.dirs.name).join(&name);
        let file = self.mount.client.call(requests::Info { path }).await?;
        let opening = async {
            let connection = connection?;
            connection.open_datafiles(&file).await?;
            anyhow::Ok(connection)
        };
        let (connection, ()) = tokio::try_join!(
            async { Ok(opening.await) },
            self.work_locally(&name, push, &file)
        )?;

        self.spinner.set_message("fetching");
        let time = self.time.share(FETCH_PERCENT);
        let fetching = async { connection?.fetch(&file, time).await };
        match fetching.await {
            Ok(fetch) => self.results.fetch_bytes_per_s = Some(fetch.per_second()),
            Err(error) => self.results.notes.push(format!(
                "The fetch was not measured: {}",
                exit::message(&error)
            )),
        }
        Ok(())
    }

    /// Measures the local disk, and the work of the mount that waits for no push.
    async fn work_locally(
        &mut self,
        name: &str,
        push: TimedWork,
        file: &FileInfo,
    ) -> anyhow::Result<()> {
        let time = self.time.share(WORKLOAD_PERCENT);
        let count = sizes::small_writes(push, time);
        let write = self.write(&self.dirs.disk.join(name), push.amount).await?;
        self.results.disk.write_bytes_per_s = Some(write.per_second());
        let work = LocalWork {
            dirs: self.dirs,
            name,
            count,
            time,
        };
        work.run(&self.dirs.disk, &mut self.results.disk).await?;
        drop_datafile_pages(&self.mount.report.state_dir, file);
        self.results.written_bytes += work.run(&self.dirs.mount, &mut self.results.mount).await?;
        Ok(())
    }

    /// Creates the directories and pushes, so that neither earlier writes nor connecting count towards the first file.
    async fn prepare(&self) -> anyhow::Result<()> {
        self.dirs.create().await?;
        let waiting_bytes = self.mount.report.at_risk_bytes;
        match timeout(
            self.time.share(CONNECT_PERCENT + PINGS_PERCENT),
            self.push(),
        )
        .await
        {
            Ok(pushed) => pushed.map(drop),
            Err(_) if waiting_bytes <= sizes::FIRST_BYTES => Ok(()),
            Err(_) => bail!(
                "the mount is still pushing {} of earlier writes; wait for them with `qsfs sync {}`",
                units::bytes(waiting_bytes),
                self.mount.location.root.display()
            ),
        }
    }

    /// Pushes everything, and returns whether data is below policy.
    async fn push(&self) -> anyhow::Result<bool> {
        let request = requests::Sync {
            timeout_ms: Some(units::millis(self.time.total)),
            allow_degraded: true,
        };
        Ok(self
            .mount
            .client
            .call(request)
            .await
            .context("pushing")?
            .below_policy
            > 0)
    }

    async fn write(&self, path: &Path, bytes: u64) -> anyhow::Result<TimedWork> {
        let write = move |path: &Path, stop: Stop<'_>| workloads::write_large(path, bytes, stop);
        self.dirs
            .work(path, self.time.share(PUSH_PERCENT), write)
            .await
    }

    /// Writes and pushes ever larger files. Returns the name and the push of the last one.
    async fn push_growing_files(
        &mut self,
        mut bytes_max: u64,
    ) -> anyhow::Result<(String, TimedWork)> {
        if let Some(rate) = self
            .mount
            .report
            .limits
            .as_ref()
            .and_then(|limits| limits.upload.bytes_per_s_now())
        {
            // A limit lets a burst through, so the first pushes say too little about it. Half is left for parity.
            bytes_max =
                bytes_max.min(rate.saturating_mul(self.time.share(PUSH_PERCENT).as_secs()) / 2);
        }
        let mut bytes = sizes::FIRST_BYTES;
        loop {
            self.spinner
                .set_message(format!("writing and pushing {}", units::bytes(bytes)));
            let name = format!("large-{}", self.results.written_bytes);
            let write = self.write(&self.dirs.mount.join(&name), bytes).await?;
            self.results.written_bytes += write.amount;
            let written = Instant::now();
            let is_degraded = self.push().await?;
            let push = TimedWork {
                time: write.time + written.elapsed(),
                ..write
            };
            self.results.file_bytes = write.amount;
            self.results.mount.write_bytes_per_s = Some(write.per_second());
            self.results.push_bytes_per_s = Some(push.per_second());

            let left = self
                .time
                .at(PUSHES_END_PERCENT)
                .saturating_duration_since(Instant::now());
            // The other half of the room is for small files and journals.
            let room_bytes = (self.mount.room_bytes / 2).saturating_sub(self.results.written_bytes);
            match sizes::next_bytes(
                push,
                left.min(self.time.share(PUSH_PERCENT)),
                bytes_max.min(room_bytes),
            ) {
                Some(next) => bytes = next,
                None => {
                    self.note_distortions(is_degraded);
                    return Ok((name, push));
                }
            }
        }
    }

    fn note_distortions(&mut self, is_degraded: bool) {
        let is_distant = self
            .results
            .locations
            .iter()
            .any(|location| location.round_trip_ms > Some(DISTANT_MS));
        let is_short = is_distant || self.results.file_bytes < EXACT_BYTES_MIN;
        let limits = self.mount.report.limits.as_ref();
        let is_limited =
            limits.is_some_and(|limits| !limits.upload.is_off() || !limits.download.is_off());
        for (applies, note) in [
            (
                is_short,
                "These transfers were short, so their rates are lower bounds. Long transfers may be much faster.",
            ),
            (
                is_limited,
                "The rates of this mount are limited; see `qsfs limit`.",
            ),
            (
                is_degraded,
                "Data is below policy, so the push may have sent fewer shards; see `qsfs status`.",
            ),
        ] {
            self.results.notes.extend(applies.then(|| note.to_owned()));
        }
    }
}

/// The workloads that follow the large write, in the mount and on the local disk alike.
struct LocalWork<'a> {
    dirs: &'a WorkDirs,
    /// Name of the large file.
    name: &'a str,
    /// Limits of each workload.
    count: usize,
    time: Duration,
}

impl LocalWork<'_> {
    /// Returns the bytes written.
    async fn run(&self, dir: &Path, speeds: &mut FileSpeeds) -> anyhow::Result<u64> {
        let Self {
            dirs,
            name,
            count,
            time,
        } = *self;
        let read = dirs
            .work(&dir.join(name), time, |path, stop| {
                workloads::drop_pages(path)?;
                workloads::read_large(path, stop)
            })
            .await?;
        speeds.read_bytes_per_s = Some(read.per_second());
        let syncs = dirs
            .work(&dir.join("log"), time, move |path, stop| {
                workloads::append_and_sync(path, count, stop)
            })
            .await?;
        speeds.fsync_ms = Some(1e3 / syncs.per_second());
        let paths: Vec<_> = (0..count)
            .map(|number| dir.join(number.to_string()))
            .collect();
        let creates = dirs
            .work(dir, time, move |_, stop| {
                workloads::create_small(&paths, stop)
            })
            .await?;
        speeds.creates_per_s = Some(creates.per_second());
        Ok((syncs.amount + creates.amount) * PAGE_BYTES as u64)
    }
}

/// Makes the mount read this file from its disk instead of from memory, like the file that it is compared with.
fn drop_datafile_pages(state_dir: &Path, file: &FileInfo) {
    for datafile in &file.datafiles {
        let name = DatafileName {
            id: DatafileId(datafile.datafile),
            stream: Stream::Data,
            stage: Stage::Pushed,
        };
        // A shared mount that does not lead has no such file.
        let _ = workloads::drop_pages(&StateDir::new(state_dir).datafile(name));
    }
}
