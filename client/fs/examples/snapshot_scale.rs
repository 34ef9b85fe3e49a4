//! Measures what snapshots cost as the number of files and snapshots grows:
//! `cargo run --release -p qsfs-fs --example snapshot_scale -- FILES SNAPSHOTS`
//!
//! It fills the namespace of a volume in a temporary directory. Between two snapshots, 100 files change and 10 are
//! replaced by new ones.
#![expect(clippy::unwrap_used, reason = "a benchmark stops at the first error")]

use qsfs_fs::namespace::{Action, Ino, Namespace, Operation, Time};
use qsfs_fs::store_api::DataExtent;
use qsfs_zstor::id::DatafileId;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

/// Files per directory.
const DIRECTORY_FILES: usize = 1_000;
const CHANGED_FILES: u64 = 100;
const REPLACED_FILES: u64 = 10;
/// Rounds of changes before the first snapshot.
const ROUNDS_BEFORE: u64 = 50;
/// Directories that are listed for a measurement.
const LISTED: usize = 200;

struct Volume {
    namespace: Namespace,
    sequence: u64,
    next_ino: u64,
    files: Vec<(Ino, Ino)>,
}

impl Volume {
    fn apply(&mut self, action: Action) -> Duration {
        self.sequence += 1;
        let seconds = i64::try_from(self.sequence).unwrap();
        let time = Time { seconds, nanos: 0 };
        let record = Operation::new(self.sequence, time, action).encode();
        let begun = Instant::now();
        self.namespace.replay(&record).unwrap();
        begun.elapsed()
    }

    fn create(&mut self, parent: Ino, mode: u32) -> Ino {
        let ino = Ino(self.next_ino);
        self.next_ino += 1;
        self.apply(Action::Create {
            parent,
            name: format!("file-{:08}", ino.0).into_bytes(),
            ino,
            mode,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: Vec::new(),
        });
        ino
    }

    fn write(&mut self, ino: Ino) {
        let offset = self.sequence * 4096;
        let extent = DataExtent {
            datafile: DatafileId(1 + offset / (64 << 20)),
            offset: offset % (64 << 20),
            bytes: 4096,
            crc: 0,
        };
        self.apply(Action::Write {
            ino,
            offset: 0,
            extents: vec![extent],
            clear_privileges: false,
        });
    }

    fn fill(&mut self, files: usize) {
        let mut directory = Ino::ROOT;
        for number in 0..files {
            if number % DIRECTORY_FILES == 0 {
                directory = self.create(Ino::ROOT, libc::S_IFDIR | 0o755);
            }
            let file = self.create(directory, libc::S_IFREG | 0o644);
            self.write(file);
            self.files.push((directory, file));
        }
    }

    fn change(&mut self, round: u64) {
        let count = self.files.len() as u64;
        let pick = |number: u64| {
            let mixed = (round * 1_000 + number).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20;
            usize::try_from(mixed % count).unwrap()
        };
        for number in 0..CHANGED_FILES {
            let (_, file) = self.files[pick(number)];
            self.write(file);
        }
        for number in 0..REPLACED_FILES {
            let at = pick(CHANGED_FILES + number);
            let (directory, file) = self.files[at];
            self.apply(Action::Unlink {
                parent: directory,
                name: format!("file-{:08}", file.0).into_bytes(),
                reap: true,
            });
            self.files[at].1 = self.create(directory, libc::S_IFREG | 0o644);
        }
    }

    /// Time to list one directory with attributes, on average.
    fn listing(&self, snapshot: u64) -> Duration {
        let directories = self.files.iter().step_by(DIRECTORY_FILES);
        let chosen = directories.take(LISTED).map(|(directory, _)| *directory);
        let begun = Instant::now();
        let mut listed = 0;
        for directory in chosen {
            let list =
                self.namespace
                    .entries(directory.in_snapshot(snapshot), 0, true, &mut |_, _| {
                        ControlFlow::Continue(())
                    });
            list.unwrap();
            listed += 1;
        }
        begun.elapsed() / listed
    }
}

fn resident_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: u64 = line
        .unwrap()
        .trim()
        .trim_end_matches(" kB")
        .parse()
        .unwrap();
    kib / 1024
}

fn main() {
    let mut arguments = std::env::args()
        .skip(1)
        .map(|argument| argument.parse::<u64>().unwrap());
    let files = arguments.next().unwrap_or(100_000);
    let snapshots = arguments.next().unwrap_or(100);
    let dir = tempfile::tempdir().unwrap();
    let mut volume = Volume {
        namespace: Namespace::open(dir.path()).unwrap(),
        sequence: 0,
        next_ino: 2,
        files: Vec::new(),
    };
    let begun = Instant::now();
    volume.fill(usize::try_from(files).unwrap());
    println!("{files} files in {:.1} s", begun.elapsed().as_secs_f64());
    let before = volume.listing(0);
    let begun = Instant::now();
    for round in 0..ROUNDS_BEFORE {
        volume.change(snapshots + 1 + round);
    }
    let per_change = |begun: Instant, rounds: u64| {
        begun.elapsed().as_secs_f64() * 1e6 / (rounds * (CHANGED_FILES + 2 * REPLACED_FILES)) as f64
    };
    println!(
        "{:.0} µs per change without snapshots",
        per_change(begun, ROUNDS_BEFORE)
    );
    let mut slowest = Duration::ZERO;
    let begun = Instant::now();
    for round in 1..=snapshots {
        let name = format!("snapshot-{round}").into_bytes();
        let scheduled = false;
        slowest = slowest.max(volume.apply(Action::CreateSnapshot { name, scheduled }));
        volume.change(round);
    }
    println!(
        "{:.0} µs per change with {snapshots} snapshots; the slowest snapshot took {:.2} ms",
        per_change(begun, snapshots),
        slowest.as_secs_f64() * 1e3
    );
    let micros = |time: Duration| time.as_secs_f64() * 1e6;
    println!(
        "listing a directory of {DIRECTORY_FILES} files: {:.0} µs without snapshots, {:.0} µs with them, {:.0} µs in \
         the oldest",
        micros(before),
        micros(volume.listing(0)),
        micros(volume.listing(1))
    );
    println!(
        "resident memory {} MiB, of which the list of files of this program has {} MiB",
        resident_mib(),
        (volume.files.capacity() * 16) >> 20
    );
    volume.namespace.flush().unwrap();
    let Volume { namespace, .. } = volume;
    drop(namespace);
    let begun = Instant::now();
    let opened = Namespace::open(dir.path()).unwrap();
    println!(
        "opened again in {:.2} s with {} snapshots",
        begun.elapsed().as_secs_f64(),
        opened.snapshots().unwrap().len()
    );
}
