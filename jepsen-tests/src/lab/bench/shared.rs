//! The rows of shared mounts. Every client of the lab mounts the volume, and accepts no incoming connections.
//!
//! A *round trip* is that of the bare link between a client and a site. A message to the leading mount passes a relay
//! at a site, so it takes two round trips until its answer arrives.

use super::rereads::write_tree;
use super::rows::{Bench, VOLUME, median_and_maximum, part_of, sample_during, timed, transfer};
use super::{Figure, figure, ms, percentile};
use crate::binary::run_within;
use crate::lab::LabHost::C2;
use crate::lab::LabMount;
use crate::wait::holds;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Number of times that a call is measured.
const SAMPLES: usize = 7;
const SMALL_FILE: [u8; 4_096] = [1; 4_096];
/// Pause before each sample, in which the leader finishes the work of the sample before.
const PAUSE: Duration = Duration::from_millis(100);
/// Where a mount serves its metrics on its own host.
const METRICS_ADDRESS: &str = "127.0.0.1:17800";
/// Size of the tree that is unpacked at local speed: about 1,000 files.
const TREE_BYTES: u64 = 16_000_000;
/// Size of the tree that is unpacked if every change waits for the other mounts: about 15 files.
const SETTLED_TREE_BYTES: u64 = 250_000;
/// What a mount that writes alone is timed with.
const WORKS: [&str; 3] = [
    "`tar x`, per file",
    "large write up to `close`",
    "large write up to `qsfs sync`",
];
/// Number of turns that the mounts take at the work that needs no network.
const TURNS: usize = 7;
/// Pause after each turn, in which the other mounts catch up.
const FOLLOWING_TIME: Duration = Duration::from_secs(1);
/// Size of the file that is written in each turn.
const TURN_BYTES: u64 = 32_000_000;

/// An archive of small files.
struct TreeArchive {
    path: PathBuf,
    files: u64,
}

/// Returns the index of the leading mount.
fn leader_of(mounts: &[LabMount]) -> Result<usize, String> {
    let found = mounts.iter().position(LabMount::leads);
    found.ok_or_else(|| "no mount leads".to_owned())
}

/// Returns the time of a `mkdir`.
pub(super) fn make_directory(mount: &LabMount) -> Duration {
    let path = mount.path_of(format!("dir-{}", rand::random::<u64>()));
    timed(|| fs::create_dir(path).expect("a directory can be made"))
}

impl Bench<'_> {
    fn mount_everywhere(&self, volume: &str, options: &str) -> Vec<LabMount<'_>> {
        let network = &self.cluster.network;
        for &client in network.clients() {
            network.refuse_incoming(client);
        }
        self.cluster.mount_shared(volume, options)
    }

    /// Returns the number of changes that a mount has sent to the leading mount.
    fn changes_of(&self, mount: &LabMount) -> u64 {
        let scrape = || -> io::Result<String> {
            let mut stream = TcpStream::connect(METRICS_ADDRESS)?;
            stream.set_read_timeout(Some(self.cluster.patience))?;
            stream.write_all(
                b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
            )?;
            let mut text = String::new();
            stream.read_to_string(&mut text)?;
            Ok(text)
        };
        let text = self.cluster.network.on(mount.host(), scrape);
        let text = text.expect("a mount serves its metrics");
        text.lines()
            .filter(|line| line.starts_with("qsfs_request_duration_seconds_count{"))
            .filter(|line| line.contains(r#"service="shared""#))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    }

    /// Measures a call, which gets the number of the sample.
    fn cost_of(
        &self,
        what: &str,
        mount: &LabMount,
        call: impl Fn(usize) -> io::Result<()>,
    ) -> Figure {
        let changes_before = self.changes_of(mount);
        let sample = |number| {
            sleep(PAUSE);
            timed(|| call(number).expect("a call on a shared mount succeeds"))
        };
        let times: Vec<_> = (0..SAMPLES).map(sample).collect();
        let changes = (self.changes_of(mount) - changes_before) as f64 / SAMPLES as f64;
        let median = percentile(&times, 50);
        let round_trips = median.div_duration_f64(self.bare.round_trip);
        figure(
            &format!("{what}: median ms, round trips, changes"),
            format!("{:.1}, {round_trips:.1}, {changes:.1}", ms(median)),
        )
    }

    /// Measures calls on a mount that does not lead. It looks at files that the leader has just made.
    fn small_calls(&self, leader: &LabMount, mount: &LabMount) -> Vec<Figure> {
        let file = |mount: &LabMount, number: usize| mount.path_of(number.to_string()).join("file");
        for number in 0..SAMPLES {
            fs::create_dir(leader.path_of(number.to_string())).expect("a directory can be made");
            fs::write(file(leader, number), SMALL_FILE).expect("a file can be written");
        }
        let read = |number| fs::read(file(mount, number)).map(drop);
        let list = |number: usize| {
            let mut entries = fs::read_dir(mount.path_of(number.to_string()))?;
            entries.try_for_each(|entry| entry?.metadata().map(drop))
        };
        let locked = File::open(file(mount, 0)).expect("a file can be opened");
        vec![
            self.cost_of("`stat`", mount, |number| {
                fs::metadata(file(mount, number)).map(drop)
            }),
            self.cost_of("`ls -l`", mount, list),
            self.cost_of("first read of 4 KiB", mount, read),
            self.cost_of("cached read of 4 KiB", mount, read),
            self.cost_of("`mkdir`", mount, |number| {
                fs::create_dir(mount.path_of(format!("made-{number}")))
            }),
            self.cost_of("create, write and close 4 KiB", mount, |number| {
                fs::write(mount.path_of(format!("new-{number}")), SMALL_FILE)
            }),
            self.cost_of("lock and unlock", mount, |_| {
                locked.lock()?;
                locked.unlock()
            }),
        ]
    }

    /// Measures a large write on `writer`, and small changes on `other` meanwhile.
    fn large_write(&self, writer: &LabMount, other: &LabMount) -> Vec<Figure> {
        let limit = self.bare.push_limit();
        let bytes = self.file_bytes(limit);
        let source = self.cluster.noise("file", bytes);
        let sample = || {
            sleep(PAUSE);
            make_directory(other)
        };
        let at_rest = [(); SAMPLES].map(|()| sample());
        let mut time = Duration::ZERO;
        let meanwhile = sample_during(|| time = timed(|| writer.copy(&source)), sample);
        let compare = || other.compare(&source);
        self.cluster.network.with_wide_links(compare);
        vec![
            figure("large write up to `close`, Mbit/s", transfer(bytes, time)),
            figure(
                "large write, part of what the link allows",
                part_of(limit, bytes, time),
            ),
            figure(
                "`mkdir` on another machine at rest: median, maximum, ms",
                median_and_maximum(&at_rest),
            ),
            figure(
                "`mkdir` on another machine during the write",
                median_and_maximum(&meanwhile),
            ),
        ]
    }

    /// Destroys the machine of the leader, and measures when each other mount has made its next change.
    fn loss_of_leader(&self, mut mounts: Vec<LabMount>) -> Figure {
        let leader = mounts.remove(self.cluster.wait("a leader", || leader_of(&mounts)));
        self.cluster.lose(leader.host());
        let pauses: Vec<_> = std::thread::scope(|scope| {
            let start = |mount| scope.spawn(move || make_directory(mount));
            let calls: Vec<_> = mounts.iter().map(start).collect();
            let ended = calls.into_iter().map(|call| call.join());
            ended.map(|pause| pause.expect("no call fails")).collect()
        });
        let [least, most] = [0, 100].map(|percent| percentile(&pauses, percent).as_secs_f64());
        figure(
            "pause after the loss of the leader: shortest, longest, s",
            format!("{least:.1}, {most:.1}"),
        )
    }

    pub(super) fn shared(&self) -> Vec<Figure> {
        let mounts = self.mount_everywhere(VOLUME, &format!("--metrics {METRICS_ADDRESS}"));
        let mut figures = self.small_calls(&mounts[0], &mounts[1]);
        assert!(mounts[0].leads(), "the leader changed during small calls");
        // With two mounts, the other machine is the leader.
        figures.extend(self.large_write(&mounts[1], &mounts[2 % mounts.len()]));
        if !mounts[0].leads() {
            figures.push(figure("the leader changed during the write", "yes".into()));
        }
        figures.push(self.loss_of_leader(mounts));
        figures
    }

    /// Writes small files until the mount leads, and returns how long that took.
    fn write_until_leading(&self, mount: &LabMount) -> Duration {
        let start = Instant::now();
        self.cluster.wait("the writing mount to lead", || {
            // With a pause after each file, the mount would make too few changes to get the lead.
            for _ in 0..10 {
                let path = mount.path_of(format!("file-{}", rand::random::<u64>()));
                fs::write(path, SMALL_FILE).expect("a file can be written");
            }
            holds(mount.leads(), "another mount leads")
        });
        start.elapsed()
    }

    fn run_tar(&self, verb: &str, archive: &Path, dir: &Path) {
        let mut command = Command::new("tar");
        command.arg(verb).arg(archive).arg("-C").arg(dir).arg(".");
        run_within(&mut command, self.cluster.patience).ok();
    }

    fn archive(&self, bytes: u64) -> TreeArchive {
        let tree = self.cluster.home(C2).join(format!("tree-{bytes}"));
        let files = write_tree(&tree, bytes).expect("a tree can be written");
        let path = tree.with_extension("tar");
        self.run_tar("-cf", &path, &tree);
        TreeArchive { path, files }
    }

    /// Returns the time of `tar x` for each file, and that of a large write up to its `close`.
    fn take_turn(&self, mount: &LabMount, archive: &TreeArchive, data: &[u8]) -> [Duration; 2] {
        let dir = mount.path_of(format!("turn-{}", rand::random::<u64>()));
        fs::create_dir(&dir).expect("a directory can be made");
        let unpacking = timed(|| self.run_tar("-xf", &archive.path, &dir));
        let writing = timed(|| fs::write(dir.join("large"), data).expect("a file can be written"));
        self.cluster.network.with_wide_links(|| mount.sync());
        sleep(FOLLOWING_TIME);
        [unpacking.div_f64(archive.files as f64), writing]
    }

    /// Mounts a new volume everywhere, and lets the second mount write until it leads.
    fn move_leader(&self, volume: &str, options: &str) -> (Vec<LabMount<'_>>, Duration) {
        self.cluster.create_volume(volume, "");
        let mounts = self.mount_everywhere(volume, options);
        let time = self.write_until_leading(&mounts[1]);
        (mounts, time)
    }

    pub(super) fn leading(&self) -> Vec<Figure> {
        let large = self
            .cluster
            .noise("file", self.file_bytes(self.bare.push_limit()));
        let push = |mount: &LabMount| {
            timed(|| {
                mount.copy(&large);
                mount.sync();
            })
        };
        let data = fs::read(self.cluster.noise("turn", TURN_BYTES)).expect("a file can be read");

        let (mounts, until_leading) = self.move_leader("settled", "");
        let [unpacking, writing] =
            self.take_turn(&mounts[1], &self.archive(SETTLED_TREE_BYTES), &data);
        let settled = [unpacking, writing, push(&mounts[1])];
        mounts.into_iter().for_each(LabMount::kill);

        // The two mounts take turns, because their speed depends on what else the machine does.
        let (mounts, _) = self.move_leader("async", "--leader-async");
        let pair = [&self.cluster.mount(C2, VOLUME, ""), &mounts[1]];
        let archive = self.archive(TREE_BYTES);
        let turns = [(); TURNS].map(|()| pair.map(|mount| self.take_turn(mount, &archive, &data)));
        let [unshared, early] = [0, 1].map(|index| {
            let median = |work: usize| percentile(&turns.map(|turn| turn[index][work]), 50);
            [median(0), median(1), push(pair[index])]
        });

        let mut figures = vec![figure(
            "time until the only writer leads, s",
            format!("{:.0}", until_leading.as_secs_f64()),
        )];
        for (what, times) in [
            ("unshared", unshared),
            ("leader", settled),
            ("`--leader-async`", early),
        ] {
            for ((work, time), unshared_time) in WORKS.iter().zip(times).zip(unshared) {
                figures.push(figure(
                    &format!("{what}, {work}: ms, part of the unshared speed"),
                    format!(
                        "{:.2}, {:.3}",
                        ms(time),
                        unshared_time.div_duration_f64(time)
                    ),
                ));
            }
        }
        figures
    }
}
