//! The task of a writer that sends its tail. It works in rounds: sync the local disk, then send all operations that
//! this sync has made durable.

use super::TailOptions;
use super::link::TailLink;
use super::pace::TailPace;
use super::progress::TailProgress;
use super::repairs::RepairWatch;
use super::source::{BatchLimits, TailBatch, TailSource};
use crate::push::Pusher;
use crate::push::transfer::TransferContext;
use qsfs_fs::namespace::Namespace;
use qsfs_proto::api::{FsyncMode, TailLog};
use qsfs_proto::clock::now_ms;
use qsfs_proto::ticks::{next_idle_tick, next_tick};
use qsfs_tail::TailError;
use qsfs_tail::writer::{TailDemand, TailWriter};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// Pause between two rounds, unless an `fsync` waits. Also the pause after an error.
const ROUND_EVERY: Duration = Duration::from_millis(200);
/// Pause after metad has refused a segment. Each attempt leaves an empty segment on the agents for a while.
const METAD_RETRY: Duration = Duration::from_secs(2);
/// Time between two polls of a push that the tail waits for.
const PUSH_LOOK_EVERY: Duration = Duration::from_millis(20);
/// A journal is sealed once it has this many bytes in the tail, because only its commit frees these bytes. The size is
/// a little less than a datafile of the default size, which is sealed with the journal.
const SEAL_BYTES: u64 = 60 << 20;
/// The same limit on a shared volume. All its mounts wait while a new leader sends the tail again.
const SHARED_SEAL_BYTES: u64 = 512 << 10;
/// The least time between two such seals, which limits the number of small datafiles.
const SHARED_SEAL_EVERY: Duration = Duration::from_secs(5);
/// Time after which a segment is dropped if all of it is committed.
const IDLE_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Replicator {
    context: TransferContext,
    namespace: Arc<Namespace>,
    pusher: Pusher,
    progress: Arc<TailProgress>,
    options: TailOptions,
    /// Client and epoch of `writer`.
    owner: (Option<ClientId>, Epoch),
    writer: TailWriter,
    source: TailSource,
    /// The last operation and the start time of the round in progress.
    round: Option<(u64, u64)>,
    pace: TailPace,
    repairs: RepairWatch,
    /// The bytes that the push had stored when the tail last waited for the push.
    pushed_bytes: u64,
    last_entry: Instant,
    /// Whether metad was asked what waits at home, as a remote `fsync` needs to know.
    knows_offsite: bool,
    /// On a shared volume, the time from which the tail may be shortened again.
    shorten_from: Option<Instant>,
}

impl Replicator {
    /// Creates a replicator that continues a tail log which this mount has taken over.
    pub(crate) fn new(
        context: &TransferContext,
        namespace: &Arc<Namespace>,
        pusher: Pusher,
        progress: &Arc<TailProgress>,
        options: TailOptions,
        log: TailLog,
        is_shared: bool,
    ) -> Self {
        let journal = context
            .store
            .unpushed_journals()
            .pop_last()
            .unwrap_or_default();
        progress.with(|state| {
            state.sent = 0;
            state.durable = 0;
            state.unsent_since_ms = now_ms();
        });
        Self {
            context: context.clone(),
            namespace: Arc::clone(namespace),
            pusher,
            progress: Arc::clone(progress),
            options,
            owner: (log.writer, log.epoch),
            writer: TailWriter::new(TailLink::of(context), log, journal),
            source: TailSource::new(&context.store),
            round: None,
            pace: TailPace::default(),
            repairs: RepairWatch::default(),
            pushed_bytes: 0,
            knows_offsite: false,
            last_entry: Instant::now(),
            shorten_from: is_shared.then(Instant::now),
        }
    }

    /// Runs until it is cancelled or another writer takes over.
    pub(crate) async fn run(mut self, cancelled: CancellationToken) -> Self {
        while self.context.store.fenced().is_none()
            && cancelled
                .run_until_cancelled(self.step_and_pause())
                .await
                .is_some()
        {}
        self.progress.with(|state| state.on = false);
        self
    }

    /// Drops the committed part of the tail, so that the next writer does not need the backends that stored it.
    pub(crate) async fn finish(mut self) -> Result<(), TailError> {
        self.writer.close();
        self.free_committed();
        self.writer.drop_empty_segments().await
    }

    async fn step_and_pause(&mut self) {
        let outcome = self.step().await;
        let problem = match &outcome {
            Err(error) => error.to_string(),
            Ok(())
                if self.is_remote()
                    && !self.writer.members().is_empty()
                    && !self.writer.is_durable() =>
            {
                "the disks that answer and have room for a tail could all fail together".to_owned()
            }
            Ok(())
                if self.is_remote()
                    && self.context.store.backlog().offsite().is_behind_by_choice() =>
            {
                "fsync waits for earlier data that is still only at home".to_owned()
            }
            Ok(()) => String::new(),
        };
        let fenced = outcome.as_ref().is_err_and(TailError::is_fenced);
        if fenced {
            self.context.epoch.renew_now();
        }
        let is_alive = |id| self.context.backends.living_site(id).is_some();
        let at_risk = (self.writer.has_gap(is_alive)).then(|| self.context.store.at_risk());
        self.progress.with(|state| {
            state.exposed_since_ms = at_risk.and_then(|at_risk| at_risk.oldest_ms);
            if state.problem.is_empty() && !problem.is_empty() {
                tracing::info!(problem, "the tail is held up");
            }
            state.fenced |= fenced;
            state.problem = problem;
            state.members = self.writer.members().to_vec();
            state.stored_bytes = self.writer.stored_bytes();
        });
        if let Err(TailError::Metad(_)) = outcome {
            tokio::time::sleep(METAD_RETRY).await;
        } else if outcome.is_err() {
            tokio::time::sleep(ROUND_EVERY).await;
        } else if self.round.is_none() {
            tokio::select! {
                biased;
                () = self.progress.wanted.notified() => {}
                () = self.pause() => {}
            }
        }
    }

    /// Waits for the next round. An idle writer waits for its next operation, so that it seldom wakes up.
    async fn pause(&self) {
        if self.last_entry.elapsed() < IDLE_MAX {
            return tokio::time::sleep(ROUND_EVERY).await;
        }
        let newest = self.namespace.applied_sequence();
        tokio::select! {
            biased;
            () = self.namespace.advanced() => {}
            () = next_idle_tick() => return,
        }
        self.progress.with(|state| {
            if state.sent >= newest {
                state.unsent_since_ms = now_ms();
            }
        });
        next_tick(ROUND_EVERY).await;
    }

    fn is_remote(&self) -> bool {
        self.progress.with(|state| state.mode != FsyncMode::Local)
    }

    fn leaves_home(&self) -> bool {
        let remote = self.context.backends.remote();
        self.writer
            .members()
            .iter()
            .any(|member| remote.contains(member))
    }

    /// Does one step of the current round, or begins a new round. A step sends at most one entry.
    async fn step(&mut self) -> Result<(), TailError> {
        self.follow_epoch();
        self.tidy().await;
        self.shorten();
        let remote = self.is_remote();
        if remote && !self.knows_offsite {
            // An earlier mount may have left data at home. A leader that still counts says whether that is possible.
            self.knows_offsite = self.context.refresh_offsite(Duration::ZERO).await
                || self.context.store.backlog().offsite().status.within_ms > 0;
        }
        let on = remote || !(self.options.off || self.context.backends.hosted().is_empty());
        let begun_ms = now_ms();
        let newest = self.namespace.applied_sequence();
        let store = Arc::clone(&self.context.store);
        let is_pushed = store.unpushed_journals().is_empty();
        if is_pushed {
            self.end_round(
                newest,
                begun_ms,
                self.pusher.status().below_policy.is_empty(),
            );
        }
        let reached = self.progress.with(|state| {
            state.on = on;
            if remote { state.durable } else { state.sent }
        });
        // A home that has returned gets the tail even if nothing new is written.
        let is_done = reached >= newest && (is_pushed || !self.writer.can_improve());
        if !on || (self.round.is_none() && is_done) {
            self.round = None;
            self.progress.with(|state| state.unsent_since_ms = begun_ms);
            return Ok(());
        }
        let across_locations = self.context.policy.lock().survive_locations > 0;
        if self
            .writer
            .open(TailDemand {
                across_locations,
                remote_fsync: remote,
            })
            .await?
        {
            self.source = TailSource::new(&store);
        }
        self.last_entry = Instant::now();
        let begins = self.round.is_none();
        let (sequence, begun_ms) = self.round.unwrap_or((newest, begun_ms));
        let limits = BatchLimits {
            sequence,
            bytes: self.pace.entry_bytes(),
            backlog_bytes_max: self.pace.backlog_bytes_max(),
            remote_fsync: remote,
            // Remote `fsync` and the calls of shared mounts wait for the tail.
            spares_link: !remote && self.shorten_from.is_none() && self.leaves_home(),
            push_works: self.pusher.status().blocked.is_none(),
        };
        let mut source = self.source.clone();
        let read = move || -> Result<_, TailError> {
            if begins {
                store.sync().map_err(TailError::local)?;
            }
            Ok((source.next(limits)?, source))
        };
        let (batch, source) = spawn_blocking(read).await.map_err(TailError::local)??;
        self.round = Some((sequence, begun_ms));
        let pause = match (batch.items.is_empty(), batch.rest_since_ms) {
            (true, None) => Duration::ZERO,
            (true, Some(_)) => self.wait_for_push(batch.wants_seal),
            (false, _) => self.send(source.journal, &batch).await?,
        };
        self.source = source;
        match batch.rest_since_ms {
            Some(since_ms) => self
                .progress
                .with(|state| state.unsent_since_ms = state.unsent_since_ms.max(since_ms)),
            None => self.end_round(sequence, begun_ms, self.writer.is_durable()),
        }
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    /// Asks for a seal if one is needed, counts the progress of the push, and returns the pause before the next poll.
    fn wait_for_push(&mut self, wants_seal: bool) -> Duration {
        let store = &self.context.store;
        if wants_seal && let Some(newest) = store.unpushed_journals().pop_last() {
            store.seal_soon(newest);
        }
        // A remote `fsync` waits for this push too, which takes minutes on a slow link.
        let pushed_bytes = self.context.stored_bytes.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.pushed_bytes, pushed_bytes) != pushed_bytes {
            self.progress.with(|state| state.durable_entries += 1);
        }
        PUSH_LOOK_EVERY
    }

    /// Appends an entry to the tail, and returns the pause that the rate limit demands.
    async fn send(
        &mut self,
        journal: DatafileId,
        batch: &TailBatch,
    ) -> Result<Duration, TailError> {
        let begun = Instant::now();
        let sent = self.writer.append(journal, &batch.items).await;
        let due_us =
            (sent.as_ref().unwrap_or(&0) * 1_000_000).checked_div(self.options.bytes_per_s);
        let time = begun.elapsed();
        let allowed = Duration::from_micros(due_us.unwrap_or(0));
        if sent.is_ok() {
            let members = self.writer.members().iter();
            let round_trips =
                members.filter_map(|id| self.context.backends.traffic(*id).round_trip);
            self.pace.note(
                batch.bytes,
                time,
                allowed,
                round_trips.max().unwrap_or_default(),
            );
        }
        // After a failure, the entries that the failed member held have one copy less until they are pushed, so seal
        // early.
        if sent.is_err()
            || (self.source.journal == journal && self.source.journal_bytes >= SEAL_BYTES)
        {
            self.context.store.seal_soon(journal);
        }
        sent?;
        self.progress
            .with(|state| state.durable_entries += u64::from(self.writer.is_durable()));
        Ok(allowed.saturating_sub(begun.elapsed()))
    }

    fn end_round(&mut self, sequence: u64, begun_ms: u64, durable: bool) {
        self.round = None;
        // After the loss of this home, the tail would be of no use without the data that waits there.
        let is_behind = self.context.store.backlog().offsite().is_behind_by_choice()
            || (self.is_remote() && !self.knows_offsite);
        let catches_up = self.context.offsite_progress().is_some();
        self.progress.with(|state| {
            state.sent = sequence;
            state.unsent_since_ms = begun_ms;
            state.durable_entries += u64::from(catches_up);
            if durable && !is_behind {
                state.durable = sequence;
                state.degraded = false;
            }
        });
    }

    /// Starts a new log if the epoch has changed. That happens after metad was restored from a backup, because a
    /// restored metad has forgotten the tail.
    fn follow_epoch(&mut self) {
        let (writer, held) = self.owner;
        let epoch = self.context.epoch.get();
        if epoch != held {
            let log = TailLog {
                epoch,
                writer,
                ..TailLog::default()
            };
            *self = Self::new(
                &self.context,
                &self.namespace,
                self.pusher.clone(),
                &self.progress,
                self.options,
                log,
                self.shorten_from.is_some(),
            );
            self.progress.with(|state| state.fenced = false);
        }
    }

    /// Starts the push of a shared volume's journal early, unless an older journal is still being pushed.
    fn shorten(&mut self) {
        let store = &self.context.store;
        if let Some(from) = self
            .shorten_from
            .as_mut()
            .filter(|from| **from <= Instant::now())
            && self.source.journal_bytes >= SHARED_SEAL_BYTES
            && store.unpushed_journals().first() == Some(&self.source.journal)
        {
            store.seal_soon(self.source.journal);
            *from = Instant::now() + SHARED_SEAL_EVERY;
        }
    }

    /// Returns whether any entries were committed since the last call.
    fn free_committed(&mut self) -> bool {
        let status = self.pusher.status();
        let head = status.head.datafile;
        let below_policy = status.below_policy.len();
        if !self.repairs.is_pending(below_policy)
            || self.context.policy.lock().survive_locations == 0
        {
            return self.writer.trim(head);
        }
        let emptied = self.writer.leave_to_members(head);
        if emptied {
            self.repairs.ask(&self.context, below_policy);
        }
        emptied
    }

    /// Frees the committed entries, and closes a segment whose members are down or being drained. This also runs while
    /// nothing is written.
    async fn tidy(&mut self) {
        let emptied = self.free_committed();
        let backends = &self.context.backends;
        let is_leaving =
            |id| backends.living_site(id).is_none() || !backends.hosted().contains(&id);
        if self.writer.members().iter().copied().any(is_leaving) {
            self.writer.close();
            self.context.store.seal_soon(self.source.journal);
        }
        let is_idle = self.writer.stored_bytes() == 0 && self.last_entry.elapsed() > IDLE_MAX;
        if is_idle {
            self.writer.close();
        }
        // Do not ask metad at every step, because the tail must go on while metad is unreachable.
        if (emptied || is_idle)
            && let Err(error) = self.writer.drop_empty_segments().await
        {
            tracing::debug!(%error, "empty segments of the tail stay listed for now");
        }
    }
}
