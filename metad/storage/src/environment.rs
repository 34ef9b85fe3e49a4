//! The environment of a node: its disk, the database under its state, its clock, and the threads for blocking work.
//!
//! A daemon uses [`Environment::real`]. A simulation replaces any part of it.

use crate::log::segments::LogSize;
use crate::raft::{LogEntry, LogId};
use crate::state_machine::rows::Rows;
use crate::state_machine::sled_kv::SledStores;
use futures::future::BoxFuture;
use openraft::EntryPayload;
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_metad_state::state::command::{Command, Entry, FEATURE_LEVEL};
use qsfs_metad_state::state::kv::{Batch, KvError, Pair};
use qsfs_metad_state::state::{self, Outcome, State};
use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::environment::*;

/// Everything outside the process that a node depends on, with its size limits and its commands.
#[derive(Debug, Clone)]
pub struct Environment {
    /// The disk, for the log, the vote, other small files and snapshots.
    pub media: Arc<dyn Media>,
    /// The databases under the replicated state.
    pub stores: Arc<dyn Stores>,
    /// Runs blocking work.
    pub work: Arc<dyn BlockingPool>,
    /// The time of day.
    pub clock: Arc<dyn WallClock>,
    /// Applies log entries to the state.
    pub applier: Arc<dyn Applier>,
    /// Sizes at which the log is cut, snapshots are taken and so on.
    pub sizes: Sizes,
    /// The commands that this version knows.
    pub program: CommandSet,
}

impl Environment {
    /// The environment of a daemon.
    pub fn real() -> Self {
        Self {
            media: Arc::new(DiskMedia),
            stores: Arc::new(SledStores),
            work: Arc::new(TokioBlockingPool),
            clock: Arc::new(SystemClock),
            applier: Arc::new(Apply),
            sizes: Sizes::default(),
            program: CommandSet::default(),
        }
    }
}

/// The commands that a version of metad knows, by feature level. Daemons use [`CommandSet::default`]; tests also
/// simulate older and newer versions.
#[derive(Debug, Clone, Copy)]
pub struct CommandSet {
    /// The highest known level.
    pub level: u32,
    /// Returns the level of a command.
    pub level_of: fn(&Command) -> u32,
}

impl Default for CommandSet {
    fn default() -> Self {
        Self {
            level: FEATURE_LEVEL,
            level_of: Command::feature_level,
        }
    }
}

/// A log entry has a command that only a newer version of metad knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", unknown_entry(&self.levels()))]
#[non_exhaustive]
pub struct NewerEntry {
    index: u64,
    level: u32,
    known_level: u32,
}

impl NewerEntry {
    fn levels(&self) -> String {
        let Self {
            index,
            level,
            known_level,
        } = self;
        format!("entry {index} is of feature level {level}, this version knows {known_level}")
    }
}

impl CommandSet {
    /// Checks that this version knows all commands of an entry.
    pub fn check_entry(&self, entry: &LogEntry) -> Result<(), NewerEntry> {
        let EntryPayload::Normal(proposal) = &entry.payload else {
            return Ok(());
        };
        let one = |command: &Command| {
            let level = (self.level_of)(command);
            if level <= self.level {
                return Ok(());
            }
            Err(NewerEntry {
                index: entry.log_id.index,
                level,
                known_level: self.level,
            })
        };
        match &proposal.command {
            Command::Group(parts) => parts.iter().try_for_each(|part| one(&part.command)),
            command => one(command),
        }
    }
}

/// The error text for an entry that a newer version wrote.
pub fn unknown_entry(what: &str) -> String {
    format!(
        "an entry that this version does not know ({what}): start the newer version that wrote it; no data is lost"
    )
}

/// Thresholds for starting log segments, taking snapshots, purging the log and applying entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizes {
    /// Size at which the log begins a new segment.
    pub segment_bytes: u64,
    /// Cost of the log at which a snapshot is taken while snapshots are small. The service computes the cost when it
    /// compacts the log.
    pub snapshot_cost_min: u64,
    /// Cost of the log at which a snapshot is taken, however large snapshots are.
    pub snapshot_cost_max: u64,
    /// How much of the log is kept after a snapshot covers it, for followers that lag a little.
    pub kept: LogSize,
    /// How much of the log a follower applies at once. This part is in memory meanwhile.
    pub applied_at_once: LogSize,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            segment_bytes: crate::log::segments::SEGMENT_BYTES,
            snapshot_cost_min: 64 << 20,
            snapshot_cost_max: 512 << 20,
            kept: LogSize {
                entries: 2_000,
                bytes: 16 << 20,
            },
            applied_at_once: LogSize {
                entries: 16_384,
                bytes: 8 << 20,
            },
        }
    }
}

/// A piece of work that may wait for a disk.
pub type Job = Box<dyn FnOnce() + Send>;

/// A blocking job did not finish: it panicked, or the node is stopping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a blocking job did not finish")]
pub struct JobLost;

/// Runs blocking work.
pub trait BlockingPool: Debug + Send + Sync {
    /// Runs a job on another thread. The future completes when the job is done.
    fn run(&self, job: Job) -> BoxFuture<'static, Result<(), JobLost>>;

    /// Whether code may start threads of its own. If not, all blocking work goes through [`Self::run`].
    fn has_threads(&self) -> bool;
}

/// Runs a blocking job and returns its result.
pub async fn run_blocking<T: Send + 'static>(
    pool: &Arc<dyn BlockingPool>,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JobLost> {
    let (answer, wait) = tokio::sync::oneshot::channel();
    let done = pool.run(Box::new(move || {
        // If the receiver is gone, nobody needs the result.
        drop(answer.send(job()));
    }));
    done.await?;
    wait.await.map_err(|_| JobLost)
}

/// tokio's threads for blocking work.
#[derive(Debug, Clone, Copy)]
pub struct TokioBlockingPool;

impl BlockingPool for TokioBlockingPool {
    fn run(&self, job: Job) -> BoxFuture<'static, Result<(), JobLost>> {
        let running = tokio::task::spawn_blocking(job);
        Box::pin(async move { running.await.map_err(|_| JobLost) })
    }

    fn has_threads(&self) -> bool {
        true
    }
}

/// The time of day, which may jump.
pub trait WallClock: Debug + Send + Sync {
    /// Milliseconds since the epoch.
    fn now_ms(&self) -> u64;
}

/// The clock of the operating system.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock;

impl WallClock for SystemClock {
    fn now_ms(&self) -> u64 {
        qsfs_proto::clock::now_ms()
    }
}

/// Applies log entries. Daemons use [`Apply`]; a simulation observes it, or breaks it to test its checkers.
pub trait Applier: Debug + Send + Sync {
    /// Does what [`state::apply`] does, for the entry with this id.
    fn apply(
        &self,
        id: &LogId,
        state: &mut State<&Rows>,
        entry: &Entry,
    ) -> Result<Outcome, KvError>;
}

/// Applies entries with [`state::apply`].
#[derive(Debug, Clone, Copy)]
pub struct Apply;

impl Applier for Apply {
    fn apply(
        &self,
        _: &LogId,
        state: &mut State<&Rows>,
        entry: &Entry,
    ) -> Result<Outcome, KvError> {
        state::apply(state, entry)
    }
}

/// An ordered key-value store on disk. Writes are durable after a flush. A crash may lose later batches, but never a
/// part of one.
pub trait KvStore: Debug + Send + Sync {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError>;

    /// At most `max` pairs of `[from, until)`, in key order.
    fn range(&self, from: &[u8], until: &[u8], max: usize) -> Result<Vec<Pair>, KvError>;

    /// Writes a batch atomically.
    fn write(&self, batch: &Batch) -> Result<(), KvError>;

    /// Makes everything written durable.
    fn flush(&self) -> Result<(), KvError>;

    /// Reads everything, to find damage.
    fn verify(&self) -> Result<(), KvError>;
}

/// The stores on a disk, each in a directory of its own.
pub trait Stores: Debug + Send + Sync {
    /// Opens or creates a store.
    fn open(&self, dir: &Path) -> Result<Arc<dyn KvStore>, KvError>;

    /// Whether the store exists.
    fn exists(&self, dir: &Path) -> bool;

    /// Removes a store and its directory.
    fn remove(&self, dir: &Path) -> io::Result<()>;

    /// Moves a store.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// The names of the stores in a directory.
    fn list(&self, parent: &Path) -> io::Result<Vec<String>>;
}
