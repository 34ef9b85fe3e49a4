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
use std::path::Path;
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

/// The speeds of a mount that writes alone.
struct WriteSpeeds {
    unpacked_files_per_s: f64,
    /// Time of a large write up to its `close`.
    until_closed: Duration,
    /// Time of the same write up to the end of `qsfs sync`.
    until_pushed: Duration,
}

/// Returns the index of the leading mount.
fn leader_of(mounts: &[LabMount]) -> Result<usize, String> {
    let found = mounts.iter().position(LabMount::leads);
    found.ok_or_else(|| "no mount leads".to_owned())
}

/// Returns the time of a `mkdir`.
fn make_directory(mount: &LabMount) -> Duration {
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
            let path = mount.path_of(format!("file-{}", rand::random::<u64>()));
            fs::write(path, SMALL_FILE).expect("a file can be written");
            holds(mount.leads(), "another mount leads")
        });
        start.elapsed()
    }

    fn write_speeds(&self, mount: &LabMount, tree_bytes: u64, large: &Path) -> WriteSpeeds {
        let name = format!("tree-{tree_bytes}");
        let home = self.cluster.home(C2);
        let files = write_tree(&home.join(&name), tree_bytes).expect("a tree can be written");
        let tar = |arguments: &[&str], dir: &Path| {
            let mut command = Command::new("tar");
            command
                .current_dir(&home)
                .arg("-C")
                .arg(dir)
                .args(arguments);
            run_within(&mut command, self.cluster.patience).ok();
        };
        tar(&["-cf", "tree.tar", &name], &home);
        let unpacking = timed(|| tar(&["-xf", "tree.tar"], &mount.path_of("")));
        self.cluster.network.with_wide_links(|| mount.sync());
        let until_closed = timed(|| mount.copy(large));
        WriteSpeeds {
            unpacked_files_per_s: files as f64 / unpacking.as_secs_f64(),
            until_closed,
            until_pushed: until_closed + timed(|| mount.sync()),
        }
    }

    pub(super) fn leading(&self) -> Vec<Figure> {
        let bytes = self.file_bytes(self.bare.push_limit());
        let large = self.cluster.noise("file", bytes);
        let mount = self.cluster.mount(C2, VOLUME, "");
        let unshared = self.write_speeds(&mount, TREE_BYTES, &large);
        mount.unmount();
        let describe = |what: &str, speeds: &WriteSpeeds| {
            let files_per_s = speeds.unpacked_files_per_s;
            let part = files_per_s / unshared.unpacked_files_per_s;
            let write = |until: &str, time: Duration, unshared_time: Duration| {
                let part = unshared_time.div_duration_f64(time);
                figure(
                    &format!("{what}, large write up to {until}: Mbit/s, part of unshared"),
                    format!("{}, {part:.2}", transfer(bytes, time)),
                )
            };
            [
                figure(
                    &format!("{what}, `tar x`: files per second, part of unshared"),
                    format!("{files_per_s:.1}, {part:.3}"),
                ),
                write("`close`", speeds.until_closed, unshared.until_closed),
                write("`qsfs sync`", speeds.until_pushed, unshared.until_pushed),
            ]
        };
        let mut figures = Vec::from(describe("unshared", &unshared));
        for (what, volume, options, tree_bytes) in [
            ("leader", "settled", "", SETTLED_TREE_BYTES),
            ("`--leader-async`", "async", "--leader-async", TREE_BYTES),
        ] {
            self.cluster.create_volume(volume, "");
            let mounts = self.mount_everywhere(volume, options);
            let time = self.write_until_leading(&mounts[1]);
            figures.push(figure(
                &format!("{what}, time until the only writer leads, s"),
                format!("{:.0}", time.as_secs_f64()),
            ));
            let speeds = self.write_speeds(&mounts[1], tree_bytes, &large);
            figures.extend(describe(what, &speeds));
            mounts.into_iter().for_each(LabMount::kill);
        }
        figures
    }
}
