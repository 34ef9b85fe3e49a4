//! openraft's view of the log, and why a leader may replicate entries before they are durable on its own disk.
//!
//! openraft waits for an append before it replicates it. A commit would then take the leader's fdatasync and after it a
//! follower's. To let them overlap, a leader reports an append as soon as it is *written*. The [`Watermark`] says up to
//! where the log is *durable*:
//!
//! ```text
//! leader    write -> report -> replicate -> a majority has written -> openraft: "committed" -> wait -> apply, answer
//!             \----> fdatasync ---------------------------------> watermark -------------------/
//! follower  write -> fdatasync -> report -> acknowledge
//! ```
//!
//! An entry that openraft on the leader considers committed is really committed once the watermark covers it: then this
//! node and the followers that acknowledged it are a majority that stores it durably. Until then nobody may see any
//! effect of it:
//!
//! 1. *Apply* waits for the watermark ([`super::apply_after_sync`]), and so do answers, linearizable reads, snapshots
//!    and purges.
//! 2. *Followers* are told a commit index no higher than the watermark ([`LogStore::cap_commit_index`]), so they never
//!    apply more than the leader could.
//! 3. *Membership* entries are reported when they are durable, as on a follower: the second step of a membership change
//!    needs the first one to be committed.
//!
//! A tail that is not durable exists only while the node that wrote it leads, in the same term:
//!
//! 4. *Stepping down and voting* begin with `save_vote`, which first makes the whole log durable. So everything that a
//!    follower acknowledges is durable, including entries from its own time as leader, and so is the log on which it
//!    bases its vote.
//! 5. *A restart ends the term.* If the stored vote says that a node leads, openraft lets it continue to lead after a
//!    restart. But the node may have lost its tail while a follower still has it, and would then assign the same ids to
//!    other entries. So its own vote is returned as not committed, and it has to be elected again in a higher term.
//!    Opening the log makes its content durable.
//!
//! A leader that loses its tail thus loses only entries whose effects nobody has seen. While it runs, its memory and
//! the followers' disks have them, and a new leader needs the vote of that majority, which is durable first (4). A
//! failed sync is fatal: the watermark stops, apply fails, and the node stops. A leader whose disk hangs must not block
//! the cluster for ever: after [`STALLED`] it stops sending heartbeats ([`LeaderPaused`]), and the other nodes elect a
//! new leader.

use super::LogError;
use super::durable_end::{self, DurableEndFile};
use super::segments::{LogSize, PURGED_FILE, Segments};
use super::syncer::Syncer;
use super::watermark::Watermark;
use crate::durable;
use crate::environment::{self, BlockingPool, Environment};
use crate::raft::{LogEntry, LogId, StorageError, TypeConfig, Vote};
use openraft::AnyError;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    CommittedLeaderId, EntryPayload, LogState, OptionalSend, RaftLogId, RaftLogReader,
    StorageIOError,
};
use parking_lot::Mutex;
use qsfs_metad_state::state::command::Command;
use qsfs_zstor::id::ClusterId;
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A leader whose log has not become durable for this long pauses.
pub const STALLED: Duration = Duration::from_millis(500);

/// The command that creates a cluster is among this many first entries. Before it are the first membership and the
/// first leader's blank entry.
const GENESIS_WITHIN: u64 = 64;

#[doc(hidden)]
pub use crate::compat::storage::*;

/// The leader sends nothing at the moment.
#[derive(Debug, thiserror::Error)]
#[error("this node has paused its leadership: its disk hangs, or another node is to lead")]
pub struct LeaderPaused;

/// Most encoded bytes of one batch of entries for replication.
pub const READ_BYTES_MAX: u64 = 2 << 20;

/// The log, shared by the consensus module and its replication readers.
#[derive(Debug, Clone)]
pub struct LogStore {
    segments: Arc<Mutex<Segments>>,
    syncer: Syncer,
    work: Arc<dyn BlockingPool>,
    watermark: Watermark,
    durable_end: Arc<DurableEndFile>,
    /// If the node leads, it sends nothing until this time.
    paused_until: Arc<Mutex<Option<Instant>>>,
    /// The id of this node. The node leads if its committed vote is for this id. With `None` it never leads, so every
    /// append is durable when it is reported.
    node_id: Option<u64>,
    /// The vote that this process saved last.
    vote: Arc<Mutex<Option<Vote>>>,
    /// The newest entry that openraft reported as committed, or that was restored from disk.
    committed: Arc<Mutex<Option<LogId>>>,
}

impl LogStore {
    /// Opens or creates the log of a directory.
    pub fn open(env: &Environment, dir: &Path) -> Result<Self, LogError> {
        Self::open_after(env, dir, None, &mut Err)
    }

    /// Opens the log of a damaged node for reading, without the entries up to `applied`. `on_damage` decides whether
    /// damage is fatal. If it is not, the log ends before the first entry that is lost.
    #[doc(hidden)]
    pub fn open_after(
        env: &Environment,
        dir: &Path,
        applied: Option<LogId>,
        on_damage: &mut dyn FnMut(LogError) -> Result<(), LogError>,
    ) -> Result<Self, LogError> {
        let media = Arc::clone(&env.media);
        let durable_end = DurableEndFile::open(Arc::clone(&media), dir, on_damage)?;
        let settings = (env.sizes.segment_bytes, env.program);
        let segments = Segments::open_after((media, dir), settings, applied, on_damage)?;
        let (_, last) = segments.bounds();
        let watermark = Watermark::new(last.map_or(0, |last| last.index + 1));
        let started = Syncer::start(watermark.clone(), &env.work);
        let syncer = started.map_err(|source| LogError::Io {
            step: "start the syncing thread of",
            path: dir.to_owned(),
            source,
        })?;
        Ok(Self {
            segments: Arc::new(Mutex::new(segments)),
            syncer,
            work: Arc::clone(&env.work),
            watermark,
            durable_end: Arc::new(durable_end),
            paused_until: Arc::default(),
            node_id: None,
            vote: Arc::default(),
            committed: Arc::default(),
        })
    }

    /// Purges a log that cannot be opened, up to an entry that a durable snapshot covers.
    #[doc(hidden)]
    pub fn purge_stopped(env: &Environment, dir: &Path, upto: LogId) -> Result<(), LogError> {
        let path = dir.join(PURGED_FILE);
        let purged: Option<LogId> = durable::load_with_spare(&*env.media, &path)?;
        if purged < Some(upto) {
            durable::store_with_spare(&*env.media, &path, &upto)?;
        }
        Ok(())
    }

    /// Gives every segment a parity, now and from now on. Blocking.
    #[doc(hidden)]
    pub fn keep_parity(&self) {
        self.segments.lock().keep_parity();
    }

    /// Sets the id of this node, which may then lead.
    #[must_use]
    pub fn with_node_id(self, node_id: u64) -> Self {
        Self {
            node_id: Some(node_id),
            ..self
        }
    }

    /// Starts a task that regularly stores how far the log reaches. Must be called within a runtime.
    pub fn spawn_durable_end_task(&self) {
        let log = (
            Arc::downgrade(&self.segments),
            Arc::clone(&self.durable_end),
        );
        let upto = (self.watermark.clone(), Arc::clone(&self.committed));
        let work = Arc::clone(&self.work);
        tokio::spawn(durable_end::keep_updated(log, upto, work));
    }

    /// Restores the commit index from disk before the node takes part in the cluster. The entries up to it are then
    /// applied again, so that the node can answer from them while there is no leader. To keep the start short, `most`
    /// limits how much of the log is applied in this way. The rest is applied when there is a leader.
    pub fn restore_commit_index(&self, applied: Option<LogId>, most: LogSize) {
        let stored = self.durable_end.committed();
        let segments = self.segments.lock();
        let held = stored.filter(|stored| segments.id_at(stored.index) == Some(*stored));
        let fitting = segments.fitting(applied.map_or(0, |id| id.index), most);
        let upto = held
            .zip(fitting)
            .map(|(held, fitting)| held.index.min(fitting));
        *self.committed.lock() = upto.and_then(|upto| segments.id_at(upto));
    }

    /// Checks that the log has not lost its newest entries since its end was last stored.
    ///
    /// # Errors
    /// [`LogError::Short`].
    pub fn check_complete(&self) -> Result<(), LogError> {
        self.durable_end.check(self.bounds().1)
    }

    /// Checks that the log reaches at least to the last entry that was applied to the state.
    ///
    /// # Errors
    /// [`LogError::Short`].
    pub fn check_covers(&self, applied: LogId) -> Result<(), LogError> {
        let (_, last) = self.bounds();
        if last.is_none_or(|last| last.index < applied.index) {
            return Err(LogError::Short {
                reached: applied,
                last,
            });
        }
        Ok(())
    }

    /// The end of the durable part of the log.
    pub fn watermark(&self) -> &Watermark {
        &self.watermark
    }

    /// As leader, sends nothing for this long, so that another node can be elected.
    pub fn pause_leadership(&self, span: Duration) {
        *self.paused_until.lock() = Some(Instant::now() + span);
    }

    /// Whether a leader must not send anything, because its disk hangs or its leadership is paused.
    pub fn is_paused(&self) -> bool {
        let paused_until = *self.paused_until.lock();
        self.syncer.lag() > STALLED || paused_until.is_some_and(|until| Instant::now() < until)
    }

    /// Lowers the commit index of a request from this leader to what is durable here.
    ///
    /// # Errors
    /// [`LeaderPaused`] if the leader must not send anything.
    pub fn cap_commit_index(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), LeaderPaused> {
        if self.is_paused() {
            return Err(LeaderPaused);
        }
        let end = self.watermark.end();
        if let Some(committed) = request.leader_commit
            && committed.index >= end
        {
            let newest = end.checked_sub(1);
            request.leader_commit = newest.and_then(|index| self.segments.lock().id_at(index));
        }
        Ok(())
    }

    /// Lowers the commit index of a leader's request, so that at most `most` of the log is applied at once. openraft
    /// would read all of it into memory and queue it without a limit. The leader repeats its commit index in the next
    /// message.
    ///
    /// This is safe only for entries that are known to be the leader's: if this log holds the entry before the
    /// request's own entries, it agrees with the leader up to there. Entries after that one may be from an old term. So
    /// the commit index is lowered only if the part up to there is already too large.
    pub fn limit_apply_batch(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig>,
        applied: u64,
        most: LogSize,
    ) {
        let (Some(committed), Some(before)) = (request.leader_commit, request.prev_log_id) else {
            return;
        };
        let segments = self.segments.lock();
        let known = committed.index.min(before.index);
        if segments.amount(Some(applied), known).within(most)
            || segments.id_at(before.index) != Some(before)
        {
            return;
        }
        if let Some(fitting) = segments.fitting(applied, most)
            && fitting <= known
        {
            request.leader_commit = segments.id_at(fitting);
        }
    }

    /// Waits until everything written is durable.
    async fn wait_durable(&self) -> Result<(), LogError> {
        let (_, last) = self.bounds();
        let end = last.map_or(0, |last| last.index + 1);
        self.watermark.wait(end).await
    }

    /// Whether these entries may be reported before they are durable. That is allowed only if this node appends them as
    /// the current leader, and never for membership entries.
    fn appends_as_leader(&self, entries: &[LogEntry]) -> bool {
        let vote = *self.vote.lock();
        let (Some(vote), Some(own)) = (vote, self.node_id) else {
            return false;
        };
        let term = CommittedLeaderId::new(vote.leader_id().term, own);
        vote.is_committed()
            && vote.leader_id().voted_for() == Some(own)
            && entries.iter().all(|entry| {
                *entry.get_log_id().committed_leader_id() == term
                    && !matches!(entry.payload, EntryPayload::Membership(_))
            })
    }

    /// Some entries from an index on. Empty at the end of the log.
    pub fn entries(&self, from: u64) -> Result<Vec<LogEntry>, LogError> {
        self.segments.lock().read(from, u64::MAX, READ_BYTES_MAX)
    }

    /// The id of the cluster that was created with this log, if its first entries still exist.
    pub fn genesis(&self) -> Result<Option<ClusterId>, LogError> {
        if self.bounds().0.is_some() {
            return Ok(None);
        }
        let first = self
            .segments
            .lock()
            .read(0, GENESIS_WITHIN, READ_BYTES_MAX)?;
        Ok(first.iter().find_map(|entry| match &entry.payload {
            EntryPayload::Normal(proposed) => match &proposed.command {
                Command::Initialize(genesis) => Some(genesis.cluster),
                _ => None,
            },
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        }))
    }

    /// Checks that the vote can be read, and that it exists if this node took part in the cluster. Done at start, so
    /// that an error does not appear in the middle of an election.
    pub fn check_vote(&self, took_part: bool) -> Result<(), LogError> {
        let segments = self.segments.lock();
        match segments.load_vote()? {
            None if took_part => Err(LogError::Gone {
                path: segments.vote_path(),
            }),
            _ => Ok(()),
        }
    }

    /// Removes the entries from the index of `applied` on if the log holds another entry there. Such entries were
    /// truncated before the state came from a snapshot, but a crash undid that. An applied entry is committed, so no
    /// other entry can be valid at its index.
    pub fn discard_conflicting(&self, applied: LogId) -> Result<(), LogError> {
        let held = self.segments.lock().id_at(applied.index);
        if let Some(held) = held.filter(|held| *held != applied) {
            tracing::warn!(
                %held, %applied,
                "removing entries that were never committed; a crash had undone their removal"
            );
            self.durable_end.truncate(&self.segments, applied.index)?;
            self.watermark.cut(applied.index);
        }
        Ok(())
    }

    /// The size of the log after index `behind`, up to and including `upto`.
    pub fn amount(&self, behind: Option<u64>, upto: u64) -> LogSize {
        self.segments.lock().amount(behind, upto)
    }

    /// Returns the highest index up to which the log can be purged. Of the entries up to `upto`, the newest are kept,
    /// as many as `kept` allows.
    pub fn purgeable(&self, upto: u64, kept: LogSize) -> Option<u64> {
        self.segments.lock().purgeable(upto, kept)
    }

    /// The id of the entry with this index, if the log has it.
    #[doc(hidden)]
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        self.segments.lock().id_at(index)
    }

    /// The ids of the last purged entry and of the last entry.
    pub fn bounds(&self) -> (Option<LogId>, Option<LogId>) {
        self.segments.lock().bounds()
    }
}

fn write_failed(error: &LogError) -> StorageError {
    StorageIOError::write_logs(AnyError::error(error.to_string())).into()
}

fn read_failed(error: &LogError) -> StorageError {
    StorageIOError::read_logs(AnyError::error(error.to_string())).into()
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let until = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(until) => *until,
        Bound::Unbounded => u64::MAX,
    };
    (from, until)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let (from, until) = bounds(&range);
        let segments = self.segments.lock();
        segments
            .read(from, until, u64::MAX)
            .map_err(|error| read_failed(&error))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let segments = self.segments.lock();
        segments
            .read(start, end, READ_BYTES_MAX)
            .map_err(|error| read_failed(&error))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let (last_purged_log_id, last_log_id) = self.bounds();
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let failed = |text: String| StorageIOError::write_vote(AnyError::error(text)).into();
        self.wait_durable()
            .await
            .map_err(|error| failed(error.to_string()))?;
        let (media, path) = {
            let segments = self.segments.lock();
            (segments.media(), segments.vote_path())
        };
        let vote = *vote;
        let stored =
            environment::run_blocking(&self.work, move || durable::store(&*media, &path, &vote));
        match stored.await {
            Ok(Ok(())) => {
                *self.vote.lock() = Some(vote);
                Ok(())
            }
            Ok(Err(error)) => Err(failed(error.to_string())),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let found = self.segments.lock().load_vote();
        let failed = |error: LogError| {
            StorageError::from(StorageIOError::read_vote(AnyError::error(
                error.to_string(),
            )))
        };
        let mut vote = found.map_err(failed)?;
        if let Some(vote) = &mut vote
            && self.node_id.is_some()
            && vote.leader_id().voted_for() == self.node_id
        {
            vote.committed = false;
        }
        Ok(vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        *self.committed.lock() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(*self.committed.lock())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let Some(last) = entries.last() else {
            callback.log_io_completed(Ok(()));
            return Ok(());
        };
        let end = last.get_log_id().index + 1;
        let leads = self.appends_as_leader(&entries);
        let appended = self.segments.lock().append(entries);
        let handle = appended.map_err(|error| write_failed(&error))?;
        if leads {
            self.syncer.flush_behind(handle, end, callback);
        } else {
            self.syncer.flush(handle, end, callback);
        }
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        // A running sync of the entries to be removed would later advance the watermark over entries that are written
        // in their place.
        self.wait_durable()
            .await
            .map_err(|error| write_failed(&error))?;
        let segments = Arc::clone(&self.segments);
        let durable_end = Arc::clone(&self.durable_end);
        let truncating = move || durable_end.truncate(&segments, log_id.index);
        let truncated = environment::run_blocking(&self.work, truncating).await;
        self.watermark.cut(log_id.index);
        match truncated {
            Ok(result) => result.map_err(|error| write_failed(&error)),
            Err(lost) => Err(StorageIOError::write_logs(AnyError::error(lost.to_string())).into()),
        }
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let segments = Arc::clone(&self.segments);
        let purged = environment::run_blocking(&self.work, move || segments.lock().purge(log_id));
        match purged.await {
            Ok(result) => result.map_err(|error| write_failed(&error))?,
            Err(error) => {
                return Err(StorageIOError::write_logs(AnyError::error(error.to_string())).into());
            }
        }
        // A snapshot may cover more than the log held.
        self.watermark.reach(log_id.index + 1);
        Ok(())
    }
}
