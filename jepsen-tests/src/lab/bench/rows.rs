//! The measurements. Each has a cluster of its own, with all defaults.

use super::{
    BareLink, BenchOptions, BenchRow, FILE_BYTES_MAX, Figure, STORED_PER_BYTE, figure, mbit, ms,
    percentile,
};
use crate::lab::LabHost::{self, Ams, C1, C2, Par, Syd};
use crate::lab::bare::ping_during;
use crate::lab::{LabCluster, LabMount};
use crate::wait::holds;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

pub(super) const VOLUME: &str = "v";
/// Size of a small read or write.
const BLOCK_BYTES: usize = 4_096;
/// Pause before each small read or write.
const PAUSE: Duration = Duration::from_millis(300);
/// Number of small reads or writes on an idle link.
const SAMPLES_AT_REST: usize = 8;
/// Number of reads at random places, and the size of their file, which is so large that few of them meet.
const RANDOM_READS: usize = 30;
const RANDOM_FILE_BYTES: u64 = 60_000_000;
/// Time until a new cluster has stored the backup of its metadata, which would count as idle traffic.
const FIRST_BACKUP_TIME: Duration = Duration::from_secs(75);
/// Less than a datafile, so that no push begins before `qsfs sync`.
const UNSEALED_BYTES_MAX: u64 = 60_000_000;
/// A lost shard is made from four others, of which one is at the same site.
const REMOTE_SOURCES: u64 = 3;
const DISASTER_BYTES: u64 = 300_000_000;
/// Datafiles whose records a backup, a new metadata node and a recovery have to move.
const MANY_DATAFILES: usize = 400;

pub(super) struct Bench<'a> {
    pub(super) cluster: &'a LabCluster,
    pub(super) bare: &'a BareLink,
    options: &'a BenchOptions,
}

pub(super) fn measure(
    row: BenchRow,
    cluster: &LabCluster,
    bare: &BareLink,
    options: &BenchOptions,
) -> Vec<Figure> {
    cluster.create_volume(VOLUME, "");
    let bench = Bench {
        cluster,
        bare,
        options,
    };
    match row {
        BenchRow::Bare | BenchRow::Homes => Vec::new(),
        BenchRow::Push => bench.push(),
        BenchRow::Read => bench.read(),
        BenchRow::Small => bench.small_reads(),
        BenchRow::Tar => bench.tar(),
        BenchRow::Scattered => bench.scattered(),
        BenchRow::File => bench.reread_file(),
        BenchRow::Tree => bench.reread_tree(),
        BenchRow::Sqlite => bench.reread_database(),
        BenchRow::Rebuild => bench.rebuild(),
        BenchRow::Fsck => bench.fsck(),
        BenchRow::Idle => bench.idle(),
        BenchRow::Fsync => bench.fsync(),
        BenchRow::Shared => bench.shared(),
        BenchRow::Leading => bench.leading(),
        BenchRow::Disaster => bench.disaster(),
        BenchRow::Admin => bench.admin(),
        BenchRow::Behind => bench.write_behind(),
        BenchRow::Listing => bench.finished_tree(),
        BenchRow::Large => bench.large_write_beside_leader(),
        BenchRow::Move => bench.route_change(),
    }
}

pub(super) fn timed(work: impl FnOnce()) -> Duration {
    let start = Instant::now();
    work();
    start.elapsed()
}

pub(super) fn ratio(bytes: u64, base_bytes: u64) -> String {
    format!("{:.2}", bytes as f64 / base_bytes as f64)
}

pub(super) fn transfer(bytes: u64, time: Duration) -> String {
    let rate = mbit(bytes as f64 / time.as_secs_f64());
    let megabytes = bytes / 1_000_000;
    format!("{rate:.1} ({megabytes} MB in {:.1} s)", time.as_secs_f64())
}

pub(super) fn part_of(limit_bytes_per_s: f64, bytes: u64, time: Duration) -> String {
    let rate = bytes as f64 / time.as_secs_f64();
    format!("{:.2}", rate / limit_bytes_per_s)
}

pub(super) fn median_and_maximum(times: &[Duration]) -> String {
    let [median, maximum] = [50, 100].map(|percent| ms(percentile(times, percent)));
    format!("{median:.0}, {maximum:.0} ({} times)", times.len())
}

/// Repeats a sample until `work` has ended.
pub(super) fn sample_during(
    work: impl FnOnce() + Send,
    mut sample: impl FnMut() -> Duration,
) -> Vec<Duration> {
    std::thread::scope(|scope| {
        let working = scope.spawn(work);
        let mut times = Vec::new();
        while !working.is_finished() {
            times.push(sample());
        }
        times
    })
}

/// Appends a block, and returns the time of its `fsync`.
fn fsync_block(mount: &LabMount) -> Duration {
    sleep(PAUSE);
    let mut options = File::options();
    let file = options.create(true).append(true).open(mount.path_of("log"));
    let mut file = file.expect("a file can be opened");
    let block: [u8; BLOCK_BYTES] = rand::random();
    file.write_all(&block).expect("a block can be written");
    timed(|| file.sync_all().expect("fsync succeeds"))
}

/// Returns the time to read a block at a random place of a file, of which nothing is cached.
fn read_cold_block(mount: &LabMount, source: &Path, file_bytes: u64) -> Duration {
    mount.evict();
    sleep(PAUSE);
    read_block(mount, source, file_bytes)
}

/// Returns the time to read a block at a random place of a file.
fn read_block(mount: &LabMount, source: &Path, file_bytes: u64) -> Duration {
    let file = File::open(mount.path_of(source)).expect("the file can be opened");
    let offset = rand::random_range(0..file_bytes / BLOCK_BYTES as u64) * BLOCK_BYTES as u64;
    timed(|| {
        let read = file.read_exact_at(&mut [0; BLOCK_BYTES], offset);
        read.expect("a block can be read");
    })
}

impl Bench<'_> {
    /// The size of a file that takes the wanted time at this rate.
    pub(super) fn file_bytes(&self, bytes_per_s: f64) -> u64 {
        #[expect(clippy::cast_possible_truncation, reason = "whole megabytes")]
        let megabytes = (bytes_per_s * self.options.transfer_time.as_secs_f64() / 1e6) as u64;
        let by_time = (megabytes.max(1) * 1_000_000).min(FILE_BYTES_MAX);
        self.options.file_bytes.unwrap_or(by_time)
    }

    /// Stores a new file of this size.
    pub(super) fn fill(&self, bytes: u64) -> PathBuf {
        let source = self.cluster.noise("file", bytes);
        self.store(&source);
        source
    }

    /// Stores a file or a tree from the second client, so that the first one knows nothing of it.
    pub(super) fn store(&self, source: &Path) {
        self.store_with(|mount| mount.copy(source));
    }

    /// Like [`Self::store`], for whatever `write` writes.
    pub(super) fn store_with(&self, write: impl FnOnce(&LabMount)) {
        self.cluster.network.with_wide_links(|| {
            let mount = self.cluster.mount(C2, VOLUME, "--tail-rate off");
            write(&mount);
            mount.sync();
            mount.unmount();
        });
    }

    fn push(&self) -> Vec<Figure> {
        let network = &self.cluster.network;
        let bytes = self.file_bytes(self.bare.push_limit());
        let source = self.cluster.noise("file", bytes);
        let mount = self.cluster.mount(C1, VOLUME, "");
        let mut time = Duration::ZERO;
        let mut pings = Vec::new();
        let sent = network.count_bytes(|| {
            pings = ping_during(network, C1, Ams, || {
                time = timed(|| {
                    mount.copy(&source);
                    mount.sync();
                });
            });
        });
        let rise = |percent| ms(percentile(&pings, percent).saturating_sub(self.bare.round_trip));
        vec![
            figure("push, Mbit/s of the file", transfer(bytes, time)),
            figure(
                "push, part of what the link allows",
                part_of(self.bare.push_limit(), bytes, time),
            ),
            figure(
                "bytes sent per byte of the file, at 4+2",
                ratio(sent.sent_by(C1), bytes),
            ),
            figure(
                "rise of the ping during the push: median, 95th percentile, ms",
                format!("{:.0}, {:.0}", rise(50), rise(95)),
            ),
        ]
    }

    fn read(&self) -> Vec<Figure> {
        let bytes = self.file_bytes(self.bare.down);
        let source = self.fill(bytes);
        let mount = self.cluster.mount(C1, VOLUME, "");
        let mut time = Duration::ZERO;
        let read = || time = timed(|| mount.compare(&source));
        let sent = self.cluster.network.count_bytes(read);
        vec![
            figure("cold sequential read, Mbit/s", transfer(bytes, time)),
            figure(
                "cold sequential read, part of what the link allows",
                part_of(self.bare.down, bytes, time),
            ),
            figure(
                "bytes fetched per byte read",
                ratio(sent.sent_to(C1), bytes),
            ),
        ]
    }

    fn small_reads(&self) -> Vec<Figure> {
        let source = self.fill(RANDOM_FILE_BYTES);
        let mount = self.cluster.mount(C1, VOLUME, "");
        let with_round_trips = |times: &[Duration]| {
            let median = percentile(times, 50);
            format!(
                "{:.0}, {:.1}",
                ms(median),
                median.div_duration_f64(self.bare.round_trip)
            )
        };
        let first =
            [(); SAMPLES_AT_REST].map(|()| read_cold_block(&mount, &source, RANDOM_FILE_BYTES));
        let mut further = Vec::new();
        let sent = self.cluster.network.count_bytes(|| {
            further.extend(
                [(); RANDOM_READS].map(|()| read_block(&mount, &source, RANDOM_FILE_BYTES)),
            );
        });
        vec![
            figure(
                "first 4 KiB of a datafile: median ms, round trips",
                with_round_trips(&first),
            ),
            figure(
                "further random 4 KiB: median ms, round trips",
                with_round_trips(&further),
            ),
            figure(
                "KiB fetched per random read",
                (sent.sent_to(C1) / RANDOM_READS as u64 / 1024).to_string(),
            ),
        ]
    }

    fn rebuild(&self) -> Vec<Figure> {
        // A site sends up to two shards, each a quarter of the file.
        let bytes = self.file_bytes(2.0 * self.bare.from_last_site);
        let source = self.fill(bytes);
        let backends = self.cluster.backends_holding(bytes);
        let mount = self.cluster.mount(C1, VOLUME, "");
        let read = || read_cold_block(&mount, &source, bytes);
        let at_rest = [(); SAMPLES_AT_REST].map(|()| read());
        let mut lost_bytes = 0;
        let mut time = Duration::ZERO;
        let mut meanwhile = Vec::new();
        let sent = self.cluster.network.count_bytes(|| {
            let lost = self.cluster.replace_disk(Par, &backends);
            lost_bytes = lost.used_bytes;
            let is_rebuilt = || self.cluster.is_rebuilt(&lost);
            let wait = || time = timed(|| self.cluster.wait("the rebuild", is_rebuilt));
            meanwhile = sample_during(wait, read);
        });
        let between_sites = sent.between(&LabHost::SITES, &LabHost::SITES);
        vec![
            figure("rebuild, Mbit/s of shards", transfer(lost_bytes, time)),
            figure(
                "rebuild, bytes between sites over the least possible",
                ratio(between_sites, REMOTE_SOURCES * lost_bytes),
            ),
            figure(
                "cold read of 4 KiB at rest: median, maximum, ms",
                median_and_maximum(&at_rest),
            ),
            figure(
                "cold read of 4 KiB during the rebuild",
                median_and_maximum(&meanwhile),
            ),
        ]
    }

    fn fsck(&self) -> Vec<Figure> {
        // The figure is one of bytes, for which half the time is enough.
        let stored_per_s = self.bare.down.min(3.0 * self.bare.from_last_site);
        let bytes = self.file_bytes(stored_per_s / STORED_PER_BYTE / 2.0);
        self.fill(bytes);
        let line = format!("fsck {VOLUME} --kit ../{VOLUME}.kit --read-data");
        let check = || drop(self.cluster.qsfs(C1, &line).ok());
        let sent = self.cluster.network.count_bytes(check);
        let backends = self.cluster.backends_holding(bytes);
        let stored_bytes = backends.iter().map(|backend| backend.used_bytes).sum();
        vec![figure(
            "`fsck --read-data`, bytes fetched over bytes stored",
            ratio(sent.sent_to(C1), stored_bytes),
        )]
    }

    fn idle(&self) -> Vec<Figure> {
        let _mount = self.cluster.mount(C1, VOLUME, "");
        sleep(FIRST_BACKUP_TIME);
        let status = self.cluster.status(Ams).expect("status answers");
        let mut sites = LabHost::SITES.into_iter();
        let leader = sites.find(|site| site.name() == status.quorum.leader);
        let leader = leader.expect("a site has the leader");
        let time = self.options.transfer_time;
        let sent = self.cluster.network.count_bytes(|| sleep(time));
        let [out, into] = [sent.sent_by(leader), sent.sent_to(leader)]
            .map(|bytes| bytes as f64 / 1e6 * 86_400.0 / time.as_secs_f64());
        vec![figure(
            "idle traffic of the leader's site: sent / received, MB a day",
            format!("{out:.0} / {into:.0}"),
        )]
    }

    fn fsync(&self) -> Vec<Figure> {
        let bytes = self.file_bytes(self.bare.push_limit() / 3.0);
        let source = self.cluster.noise("file", bytes.min(UNSEALED_BYTES_MAX));
        self.cluster.create_volume("other", "");
        let mount = self.cluster.mount(C1, VOLUME, "--fsync remote");
        let other = self.cluster.mount(C1, "other", "--tail-rate off");
        let sample = || fsync_block(&mount);
        // The first one opens the connections.
        sample();
        let at_rest = [(); SAMPLES_AT_REST].map(|()| sample());
        other.copy(&source);
        let beside_other = sample_during(|| other.sync(), sample);
        // After this fsync, the tail has the whole file, and no unsent data comes before the blocks.
        mount.copy(&source);
        let copy = File::open(mount.path_of(&source)).expect("the copy can be opened");
        copy.sync_all().expect("fsync succeeds");
        let beside_own = sample_during(|| mount.sync(), sample);
        vec![
            figure(
                "remote `fsync` of 4 KiB at rest: median, maximum, ms",
                median_and_maximum(&at_rest),
            ),
            figure(
                "remote `fsync` during a push of another volume",
                median_and_maximum(&beside_other),
            ),
            figure(
                "remote `fsync` during a push of the same mount",
                median_and_maximum(&beside_own),
            ),
        ]
    }

    fn disaster(&self) -> Vec<Figure> {
        let bytes = self.options.file_bytes.unwrap_or(DISASTER_BYTES);
        let source = self.cluster.noise("file", bytes);
        let first = self.cluster.mount(C1, VOLUME, "");
        let push_time = timed(|| {
            first.copy(&source);
            first.sync();
        });
        self.cluster.lose(C1);
        self.cluster.lose(Ams);
        let start = Instant::now();
        let second = self.cluster.mount(C2, VOLUME, "--takeover");
        let mount_time = start.elapsed();
        let read_time = timed(|| second.compare(&source));
        vec![
            figure(
                "disaster: copy and sync, Mbit/s",
                transfer(bytes, push_time),
            ),
            figure(
                "disaster: takeover without the client and the leader's site, s",
                format!("{:.1}", mount_time.as_secs_f64()),
            ),
            figure(
                "disaster: read and compare on the second client, Mbit/s",
                transfer(bytes, read_time),
            ),
        ]
    }

    /// Makes a volume with many records. Its file compresses well, so that the push is short.
    fn fill_metadata(&self, volume: &str) {
        self.cluster.create_volume(volume, "--datafile-size 64KiB");
        self.cluster.network.with_wide_links(|| {
            let mount = self.cluster.mount(C2, volume, "--tail-rate off");
            let mut file = File::create(mount.path_of("ones")).expect("a file can be created");
            for _ in 0..MANY_DATAFILES {
                file.write_all(&vec![1; 64 << 10])
                    .expect("the file can be written");
            }
            drop(file);
            mount.sync();
            mount.unmount();
        });
    }

    fn admin(&self) -> Vec<Figure> {
        let cluster = self.cluster;
        let source = self.fill(self.file_bytes(self.bare.from_last_site));
        self.fill_metadata("many");
        let measure = |what: &str, work: &dyn Fn()| {
            let mut time = Duration::ZERO;
            let sent = cluster.network.count_bytes(|| time = timed(work));
            let megabytes = sent.between(&LabHost::SITES, &LabHost::SITES) as f64 / 1e6;
            let value = format!("{:.0}, {megabytes:.1}", time.as_secs_f64());
            figure(&format!("{what}: s, MB between sites"), value)
        };
        let backup_ms = || {
            cluster
                .status(Ams)
                .map(|status| status.last_stored_backup_ms)
        };
        let former_ms = cluster.wait("the status", backup_ms);
        let figures = vec![
            measure("re-encode to 2+1", &|| {
                cluster
                    .qsfs(Ams, &format!("volume set {VOLUME} --policy 2+1 --apply"))
                    .ok();
                cluster.wait("the re-encoding", || {
                    let volumes = cluster.status(Ams)?.volumes;
                    holds(
                        volumes.iter().all(|volume| volume.to_reencode == 0),
                        format!("{volumes:?}"),
                    )
                });
            }),
            measure("then wait for a stored backup", &|| {
                cluster.wait("a backup", || {
                    holds(backup_ms()? > former_ms, "there is no new one")
                });
            }),
            measure("replace a metadata node", &|| cluster.replace_metad(Syd)),
            measure("`recover --from-backends`", &|| {
                cluster.recover(&[VOLUME, "many"])
            }),
        ];
        cluster.wait("the backends to return", || {
            let backends = cluster.status(Ams)?.backends;
            holds(
                backends.iter().all(|backend| backend.state == "up"),
                format!("{backends:?}"),
            )
        });
        cluster.mount(C1, VOLUME, "").compare(&source);
        figures
    }
}
