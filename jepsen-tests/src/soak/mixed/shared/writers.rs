//! Programs that write the same files on several shared mounts at once, and the check of what they leave.
//!
//! In each round, a writer races the others for a new name, appends a record to a log, and increments a counter under
//! a lock. Records and values of the counter are the bytes of a seed, so the model can describe both files.

use crate::soak::compare::{name, relative_path};
use crate::soak::contents::{fill, origin};
use crate::soak::model::ExpectedTree;
use crate::soak::plan::{FILLER, FilePlace};
use crate::wait::{holds, wait_for};
use anyhow::{Context as _, ensure};
use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The file to which all writers append. No step uses its directory.
pub(super) const LOG: FilePlace = FilePlace {
    directory: FILLER.directory + 1,
    name: 1,
};
/// The file that the writers change under a lock.
pub(super) const COUNTER: FilePlace = FilePlace { name: 2, ..LOG };
/// The size of a record and of the counter. It does not divide a page, so that some records cross a border of pages.
pub(super) const RECORD_BYTES: usize = 200;
/// Rounds that each writer must complete before and after a change of the leading mount.
const PROGRESS_ROUNDS: u64 = 10;
/// Pause between two rounds. With it, no wait of the test is long enough to use up the seeds.
const ROUND_PAUSE: Duration = Duration::from_millis(20);
/// Number of seeds for the records of one writer, and for the counter.
const SEEDS_PER_WRITER: u64 = 1 << 18;

/// The seeds of one event. They have 32 bits, and lie far above the seeds of steps.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordSeeds {
    first: u64,
}

impl RecordSeeds {
    pub(super) fn of_event(number: u64) -> Self {
        let first = (1 << 31) + number % 1_024 * 8 * SEEDS_PER_WRITER;
        Self { first }
    }

    pub(super) fn counter(self, value: u64) -> u64 {
        self.first + value
    }

    fn record(self, record: LogRecord) -> u64 {
        self.first + (record.writer + 1) * SEEDS_PER_WRITER + record.round
    }

    /// Returns which of these seeds has made the bytes, counted from the first.
    fn decode(self, bytes: &[u8]) -> anyhow::Result<u64> {
        let seed = origin(bytes).map(|(seed, _)| seed);
        let seed = seed.filter(|seed| bytes == bytes_of(*seed));
        let position = seed.and_then(|seed| seed.checked_sub(self.first));
        position.with_context(|| format!("no writer has written {bytes:02x?}"))
    }
}

fn bytes_of(seed: u64) -> [u8; RECORD_BYTES] {
    let mut bytes = [0; RECORD_BYTES];
    fill(seed, 0, &mut bytes);
    bytes
}

/// The directory with the names for which the writers race. The model never has it.
fn race_directory(root: &Path) -> PathBuf {
    root.join(name(LOG.directory)).join("race")
}

#[derive(Debug, Clone, Copy)]
struct LogRecord {
    writer: u64,
    round: u64,
}

/// What a writer was told by its mount.
#[derive(Debug, Clone, Default)]
struct WriterAccount {
    /// Completed rounds.
    rounds: u64,
    /// The rounds whose name the writer has created.
    won: BTreeSet<u64>,
    /// Whether the mount was killed, so that any part of one more round may have taken effect.
    was_killed: bool,
}

/// What the test and a writer tell each other while the writer runs.
#[derive(Default)]
struct WriterSignals {
    rounds: AtomicU64,
    must_stop: AtomicBool,
    /// Whether its calls may fail, because its mount is killed.
    is_excused: AtomicBool,
}

struct SharedWriter {
    number: u64,
    root: PathBuf,
    seeds: RecordSeeds,
    signals: Arc<WriterSignals>,
    account: WriterAccount,
}

impl SharedWriter {
    fn run(mut self) -> anyhow::Result<WriterAccount> {
        while !self.signals.must_stop.load(Ordering::SeqCst) {
            let round = self.account.rounds;
            if let Err(error) = self.write_round(round) {
                self.account.was_killed = self.signals.is_excused.load(Ordering::SeqCst);
                let root = self.root.display();
                ensure!(
                    self.account.was_killed,
                    "round {round} on {root}: {error:#}"
                );
                break;
            }
            self.account.rounds += 1;
            self.signals.rounds.store(round + 1, Ordering::SeqCst);
            thread::sleep(ROUND_PAUSE);
        }
        Ok(self.account)
    }

    fn write_round(&mut self, round: u64) -> anyhow::Result<()> {
        match File::create_new(race_directory(&self.root).join(round.to_string())) {
            Ok(_) => drop(self.account.won.insert(round)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error).context("creating a name"),
        }
        self.append(round).context("appending")?;
        self.increment().context("incrementing the counter")
    }

    fn append(&self, round: u64) -> anyhow::Result<()> {
        let writer = self.number;
        let path = self.root.join(relative_path(LOG));
        let mut log = File::options().append(true).open(path)?;
        log.write_all(&bytes_of(self.seeds.record(LogRecord { writer, round })))?;
        Ok(nix::unistd::close(log)?)
    }

    fn increment(&self) -> anyhow::Result<()> {
        let path = self.root.join(relative_path(COUNTER));
        let counter = File::options().read(true).write(true).open(path)?;
        counter.lock()?;
        let mut bytes = [0; RECORD_BYTES];
        counter.read_exact_at(&mut bytes, 0)?;
        let value = self.seeds.decode(&bytes)?;
        counter.write_all_at(&bytes_of(self.seeds.counter(value + 1)), 0)?;
        Ok(counter.unlock()?)
    }
}

/// A running writer on each mount. Dropping it tells the writers to stop.
pub(super) struct SharedWriters {
    seeds: RecordSeeds,
    signals: Vec<Arc<WriterSignals>>,
    threads: Vec<JoinHandle<anyhow::Result<WriterAccount>>>,
}

impl SharedWriters {
    /// Starts a writer on each of these mounts. The log must be empty, and the counter must be 0.
    pub(super) fn start(roots: Vec<PathBuf>, seeds: RecordSeeds) -> anyhow::Result<Self> {
        fs::create_dir(race_directory(&roots[0]))?;
        let start = |(number, root)| {
            let signals = Arc::<WriterSignals>::default();
            let writer = SharedWriter {
                number,
                root,
                seeds,
                signals: Arc::clone(&signals),
                account: WriterAccount::default(),
            };
            (signals, thread::spawn(|| writer.run()))
        };
        let (signals, threads) = (0..).zip(roots).map(start).unzip();
        Ok(Self {
            seeds,
            signals,
            threads,
        })
    }

    /// Allows the calls of a writer to fail from now on.
    pub(super) fn excuse(&self, writer: usize) {
        self.signals[writer]
            .is_excused
            .store(true, Ordering::SeqCst);
    }

    /// Waits until each writer that has no excuse has completed some more rounds. Fails if one of them has failed.
    pub(super) fn wait_for_progress(&mut self) -> anyhow::Result<()> {
        let rounds = |signals: &Arc<WriterSignals>| signals.rounds.load(Ordering::SeqCst);
        let before: Vec<_> = self.signals.iter().map(rounds).collect();
        let failed = wait_for("all writers to make progress", || {
            let mut slow = Vec::new();
            for (writer, signals) in self.signals.iter().enumerate() {
                if signals.is_excused.load(Ordering::SeqCst) {
                    continue;
                }
                if self.threads[writer].is_finished() {
                    return Ok(Some(writer));
                }
                if rounds(signals) < before[writer] + PROGRESS_ROUNDS {
                    slow.push(writer);
                }
            }
            holds(
                slow.is_empty(),
                format_args!("the writers {slow:?} make none"),
            )
            .map(|()| None)
        });
        failed.map_or(Ok(()), |writer| join(self.threads.remove(writer)).map(drop))
    }

    /// Stops the writers, checks what a mount shows of their work, and removes the names for which they have raced.
    pub(super) fn finish(mut self, root: &Path) -> anyhow::Result<WrittenFiles> {
        let seeds = self.seeds;
        let threads = std::mem::take(&mut self.threads);
        drop(self);
        let accounts: Vec<_> = threads.into_iter().map(join).collect::<Result<_, _>>()?;
        let written = WrittenFiles::read(root, seeds)?;
        written.check(&accounts)?;
        fs::remove_dir_all(race_directory(root))?;
        Ok(written)
    }
}

fn join(thread: JoinHandle<anyhow::Result<WriterAccount>>) -> anyhow::Result<WriterAccount> {
    thread.join().expect("a writer does not panic")
}

impl Drop for SharedWriters {
    fn drop(&mut self) {
        for signals in &self.signals {
            signals.must_stop.store(true, Ordering::SeqCst);
        }
    }
}

/// What the writers have left on the volume.
#[derive(Debug, Clone)]
pub(super) struct WrittenFiles {
    names: BTreeSet<u64>,
    log: Vec<LogRecord>,
    counter: u64,
}

impl WrittenFiles {
    fn read(root: &Path, seeds: RecordSeeds) -> anyhow::Result<Self> {
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(race_directory(root))? {
            names.insert(entry?.file_name().to_string_lossy().parse()?);
        }
        let mut log = Vec::new();
        for bytes in fs::read(root.join(relative_path(LOG)))?.chunks(RECORD_BYTES) {
            let torn = || format!("record {} of the log is torn", log.len());
            let position = seeds.decode(bytes).with_context(torn)?;
            let writer = (position / SEEDS_PER_WRITER).checked_sub(1);
            log.push(LogRecord {
                writer: writer.context("the log has a value of the counter")?,
                round: position % SEEDS_PER_WRITER,
            });
        }
        let counter = seeds.decode(&fs::read(root.join(relative_path(COUNTER)))?)?;
        Ok(Self {
            names,
            log,
            counter,
        })
    }

    /// Checks that all that the writers were told has happened exactly once, and nothing else.
    fn check(&self, accounts: &[WriterAccount]) -> anyhow::Result<()> {
        let mut least = 0;
        let mut most = 0;
        let mut won = BTreeSet::new();
        let mut uncertain = BTreeSet::new();
        for (writer, account) in (0..).zip(accounts) {
            let rounds = account.rounds;
            let begun = rounds + u64::from(account.was_killed);
            least += rounds;
            most += begun;
            uncertain.extend(rounds..begun);
            let own = self.log.iter().filter(|record| record.writer == writer);
            let own: Vec<_> = own.map(|record| record.round).collect();
            ensure!(
                [rounds, begun]
                    .iter()
                    .any(|end| own.iter().copied().eq(0..*end)),
                "writer {writer} has appended {rounds} records, but the log has its records {own:?}"
            );
            for round in &account.won {
                ensure!(
                    won.insert(*round),
                    "two writers have created the name {round}"
                );
            }
            let missing = (0..rounds)
                .chain(account.won.iter().copied())
                .find(|round| !self.names.contains(round));
            ensure!(missing.is_none(), "the name {missing:?} is lost");
        }
        let unclaimed: Vec<_> = self.names.difference(&won).collect();
        ensure!(
            unclaimed.iter().all(|round| uncertain.contains(round)),
            "the names {unclaimed:?} exist, but no writer was told that it has created them"
        );
        ensure!(
            (least..=most).contains(&self.counter),
            "the counter is {} after {least} increments",
            self.counter
        );
        Ok(())
    }

    /// Gives the log and the counter of the model these contents.
    pub(super) fn add_to(&self, tree: &mut ExpectedTree, seeds: RecordSeeds) {
        let bytes = RECORD_BYTES as u64;
        let counter = tree.create(COUNTER);
        tree.contents_mut(counter)
            .write(0, bytes, seeds.counter(self.counter));
        let log = tree.create(LOG);
        for (position, record) in (0..).zip(&self.log) {
            tree.contents_mut(log)
                .write(position * bytes, bytes, seeds.record(*record));
        }
    }
}

impl fmt::Display for WrittenFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the shared mounts have created {} names, appended {} records and counted to {}",
            self.names.len(),
            self.log.len(),
            self.counter
        )
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// Two writers have completed two rounds each, and have won one name each.
    fn good_run() -> (WrittenFiles, Vec<WriterAccount>) {
        let log =
            [(0, 0), (1, 0), (1, 1), (0, 1)].map(|(writer, round)| LogRecord { writer, round });
        let written = WrittenFiles {
            names: [0, 1].into(),
            log: log.into(),
            counter: 4,
        };
        let account = |round| WriterAccount {
            rounds: 2,
            won: [round].into(),
            was_killed: false,
        };
        (written, vec![account(0), account(1)])
    }

    #[test]
    fn lost_and_repeated_changes_are_noticed() {
        let damages: [fn(&mut WrittenFiles, &mut [WriterAccount]); 7] = [
            |written, _| written.log.truncate(3),
            |written, _| written.log.push(written.log[3]),
            |written, _| written.counter -= 1,
            |written, _| written.counter += 1,
            |written, _| written.names.clear(),
            |_, accounts| accounts[0].won.extend([1]),
            |_, accounts| accounts[0].won.clear(),
        ];
        for (number, damage) in damages.into_iter().enumerate() {
            let (mut written, mut accounts) = good_run();
            written.check(&accounts).unwrap();
            damage(&mut written, &mut accounts);
            assert!(written.check(&accounts).is_err(), "damage {number}");
        }
    }

    #[test]
    fn the_last_round_of_a_killed_writer_may_have_taken_effect() {
        let (written, mut accounts) = good_run();
        accounts[1].rounds = 1;
        accounts[1].won.clear();
        assert!(written.check(&accounts).is_err());
        accounts[1].was_killed = true;
        written.check(&accounts).unwrap();
    }

    #[test]
    fn writers_in_one_local_directory_pass_and_match_the_model() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let seeds = RecordSeeds::of_event(1_023);
        fs::create_dir(root.join(name(LOG.directory))).unwrap();
        fs::write(root.join(relative_path(LOG)), "").unwrap();
        fs::write(
            root.join(relative_path(COUNTER)),
            bytes_of(seeds.counter(0)),
        )
        .unwrap();
        let mut writers = SharedWriters::start(vec![root.to_owned(); 3], seeds).unwrap();
        writers.wait_for_progress().unwrap();
        let mut tree = ExpectedTree::default();
        writers.finish(root).unwrap().add_to(&mut tree, seeds);
        crate::soak::compare::compare(root, &tree).unwrap();
    }
}
