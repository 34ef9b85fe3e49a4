//! Finds out whether the cluster can read a datafile, before the cache evicts its copy. If the cluster cannot, the
//! local bytes are the *last copy*.
//!
//! Only the datafiles that an eviction has chosen are looked up, so an idle cache asks nothing. They wait in a queue,
//! which a task works off page by page: an answer that is too late for one eviction serves the next. The queue has at
//! most the datafiles of the cache. Nothing is saved, because a new mount also asks before it evicts.

use crate::cluster::{Cluster, RECORDS_PAGE};
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::{Condvar, Mutex, MutexGuard};
use qsfs_proto::api::{Backend, Intent, MetadError, Verdict};
use qsfs_proto::backoff::Backoff;
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};

/// How long an answer permits an eviction. It covers the time until the next routine eviction.
const VALID_FOR: Duration = Duration::from_secs(20);
/// How long a routine eviction waits for metad. Reads may wait with it, so none waits while answers take longer.
const PROMPT: Duration = Duration::from_secs(1);
/// How long an eviction for a full disk waits. After one such wait, none waits until metad has answered again.
const FULL_DISK_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long an ordered eviction waits for each page. The calls to a silent metad fail much sooner.
const PAGE_WAIT_MAX: Duration = Duration::from_secs(120);
/// The datafiles in one question.
pub(super) const PAGE: usize = RECORDS_PAGE as usize;
/// The last copies that one recheck looks up, which limits the traffic during a long outage.
const RECHECKED_MAX: usize = 256;
/// Limit on the concurrent questions about released datafiles.
const RELEASED_AT_ONCE: usize = 32;
/// How often a question is repeated while agents may be about to report, and the pause in between.
const DOUBT_ROUNDS_MAX: u32 = 10;
const DOUBT_PAUSE: Duration = Duration::from_millis(500);
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// Whether the cluster can give the bytes of a datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterCopy {
    /// Enough shards are available, or the datafile was released and nobody needs it.
    Readable,
    Unreadable,
    /// metad has not answered.
    Unknown,
}

/// Whether enough shards are available. The finding `DATA_UNREADABLE` counts by the same rule.
fn is_readable(record: &EncodingRecord, backends: &[Backend]) -> bool {
    let is_available = |shard: &&Shard| {
        shard.state == ShardState::Stored
            && backends.iter().any(|backend| {
                backend.id == shard.backend
                    && backend.intent != Intent::Retire
                    && matches!(backend.verdict, Verdict::Up | Verdict::Suspect)
            })
    };
    record.shards.iter().filter(is_available).count() >= record.geometry.data()
}

#[derive(Default)]
struct KnownCopies {
    /// The datafiles that were readable, with the time of the answer.
    readable: BTreeMap<DatafileId, Instant>,
    /// The datafiles that were unreadable. Only a new answer changes that.
    unreadable: BTreeSet<DatafileId>,
    /// The unreadable datafiles of which metad has no record.
    unrecorded: BTreeSet<DatafileId>,
    /// The datafiles of the next questions.
    queued: BTreeSet<DatafileId>,
    /// The datafiles of the question that is running.
    asked: BTreeSet<DatafileId>,
    /// When the task has begun to work off the queue, if it is running.
    asking_since: Option<Instant>,
    /// Whether the user has ordered an eviction during the running question. Its failure then keeps the queue.
    is_ordered: bool,
    /// Whether the last question took longer than [`PROMPT`].
    is_slow: bool,
    /// Whether the last question has failed or is overdue.
    is_silent: bool,
    /// After a failure: the earliest time of the next question, and the further pauses.
    retry: Option<(Instant, Backoff)>,
    /// The index of metad's log before the last copies were last looked up.
    rechecked_index: Option<u64>,
    /// The last copy with which the next recheck continues.
    recheck_from: Option<DatafileId>,
}

impl KnownCopies {
    fn of(&self, id: DatafileId) -> ClusterCopy {
        match self.readable.get(&id) {
            _ if self.unreadable.contains(&id) => ClusterCopy::Unreadable,
            Some(_) => ClusterCopy::Readable,
            None => ClusterCopy::Unknown,
        }
    }

    fn may_ask(&self) -> bool {
        self.retry.is_none_or(|(at, _)| at <= Instant::now())
    }

    fn awaits_any(&self, ids: &[DatafileId]) -> bool {
        ids.iter()
            .any(|id| self.queued.contains(id) || self.asked.contains(id))
    }

    /// How much longer a routine eviction may wait for the running questions.
    fn patience(&self) -> Duration {
        let since = self
            .asking_since
            .filter(|_| !self.is_slow && !self.is_silent);
        since.map_or(Duration::ZERO, |since| {
            PROMPT.saturating_sub(since.elapsed())
        })
    }

    fn take_page(&mut self) -> Vec<DatafileId> {
        self.is_ordered = false;
        self.asked = std::iter::from_fn(|| self.queued.pop_first())
            .take(PAGE)
            .collect();
        self.asked.iter().copied().collect()
    }

    fn end_page(&mut self, outcome: Result<(), MetadError>, took: Duration) {
        self.asked.clear();
        self.is_slow = took > PROMPT;
        self.is_silent = outcome.is_err();
        let former = self.retry.take();
        if let Err(error) = outcome {
            if former.is_none() {
                tracing::info!(%error, "metad does not answer, so the cache evicts only for a full disk");
            }
            let mut pauses = former.map_or(RETRY_PAUSES, |(_, pauses)| pauses);
            self.retry = Some((Instant::now() + pauses.next_pause(), pauses));
            self.rechecked_index = None;
            if !self.is_ordered {
                self.queued.clear();
            }
        }
    }
}

/// What metad has said about the datafiles that the cache wanted to evict.
pub(super) struct LastCopies {
    cluster: Arc<dyn Cluster>,
    volume: VolumeId,
    runtime: Handle,
    known: Mutex<KnownCopies>,
    answered: Condvar,
}

impl LastCopies {
    /// Must be called within a runtime.
    pub(super) fn new(cluster: Arc<dyn Cluster>, volume: VolumeId) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            volume,
            runtime: Handle::current(),
            known: Mutex::default(),
            answered: Condvar::new(),
        })
    }

    /// Returns the datafiles that the cluster is known to be unable to read.
    pub(super) fn datafiles(&self) -> BTreeSet<DatafileId> {
        self.known.lock().unreadable.clone()
    }

    /// Returns the part of [`Self::datafiles`] of which metad has no record.
    pub(super) fn unrecorded(&self) -> BTreeSet<DatafileId> {
        self.known.lock().unrecorded.clone()
    }

    /// Forgets a datafile of which the cache has nothing any more.
    pub(super) fn forget(&self, id: DatafileId) {
        let mut known = self.known.lock();
        known.unreadable.remove(&id);
        known.unrecorded.remove(&id);
    }

    /// Whether an answer is on its way for which no routine eviction waits.
    pub(super) fn is_late(&self) -> bool {
        let known = self.known.lock();
        known.asking_since.is_some() && known.patience().is_zero()
    }

    /// Judges these datafiles, in their order, and asks metad unless it has answered for them lately. Blocking.
    pub(super) fn judge(
        self: &Arc<Self>,
        ids: &[DatafileId],
        for_full_disk: bool,
    ) -> Vec<ClusterCopy> {
        let mut known = self.known.lock();
        known.readable.retain(|_, at| at.elapsed() < VALID_FOR);
        let is_unknown = |id: &DatafileId| known.of(*id) == ClusterCopy::Unknown;
        let unknown: Vec<_> = ids.iter().copied().filter(is_unknown).collect();
        if !unknown.is_empty() && known.may_ask() {
            self.enqueue(&mut known, &unknown);
            let deadline = Instant::now()
                + match for_full_disk && !known.is_silent {
                    true => FULL_DISK_WAIT_MAX,
                    false => known.patience(),
                };
            while known.awaits_any(&unknown) && self.wait(&mut known, deadline) {}
            let is_overdue = for_full_disk && known.awaits_any(&unknown);
            known.is_silent |= is_overdue;
        }
        ids.iter().map(|id| known.of(*id)).collect()
    }

    /// Asks about these datafiles, whatever metad has said before, and waits for as long as answers arrive. Returns
    /// whether metad has answered. Blocking.
    pub(super) fn ask_anew(self: &Arc<Self>, ids: &[DatafileId]) -> bool {
        if ids.is_empty() {
            return true;
        }
        let mut known = self.known.lock();
        for id in ids {
            known.readable.remove(id);
        }
        known.queued.extend(ids);
        known.is_ordered = true;
        self.start(&mut known);
        while known.awaits_any(ids) {
            if !self.wait(&mut known, Instant::now() + PAGE_WAIT_MAX) {
                return false;
            }
        }
        !known.is_silent
    }

    /// Begins to find out whether some last copies have become readable, and whether a silent metad is back.
    pub(super) fn recheck(self: &Arc<Self>) {
        let index = self.cluster.applied_index();
        let mut known = self.known.lock();
        let may_have_changed =
            index.is_none() || index != known.rechecked_index || known.recheck_from.is_some();
        let is_due = known.is_silent || (may_have_changed && !known.unreadable.is_empty());
        if is_due && known.may_ask() && known.queued.is_empty() {
            if known.recheck_from.is_none() {
                known.rechecked_index = index;
            }
            let mut rest = known
                .unreadable
                .range(known.recheck_from.unwrap_or_default()..)
                .copied();
            let ids: Vec<_> = rest.by_ref().take(RECHECKED_MAX).collect();
            known.recheck_from = rest.next();
            self.enqueue(&mut known, &ids);
        }
    }

    /// Waits for the end of the question that is running. Returns false if the deadline comes first.
    fn wait(&self, known: &mut MutexGuard<'_, KnownCopies>, deadline: Instant) -> bool {
        if deadline <= Instant::now() {
            return false;
        }
        let mut wait = || !self.answered.wait_until(known, deadline).timed_out();
        // The question may be queued on this very thread of the runtime.
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(wait),
            _ => wait(),
        }
    }

    fn enqueue(self: &Arc<Self>, known: &mut KnownCopies, ids: &[DatafileId]) {
        known
            .queued
            .extend(ids.iter().filter(|id| !known.asked.contains(id)));
        self.start(known);
    }

    /// Starts the task that works off the queue, unless it is running.
    fn start(self: &Arc<Self>, known: &mut KnownCopies) {
        if known.asking_since.is_some() {
            return;
        }
        known.asking_since = Some(Instant::now());
        let this = Arc::clone(self);
        self.runtime.spawn(async move {
            loop {
                let page = this.known.lock().take_page();
                let begun = Instant::now();
                let outcome = this.ask(&page).await;
                let mut known = this.known.lock();
                known.end_page(outcome, begun.elapsed());
                this.answered.notify_all();
                if known.queued.is_empty() {
                    known.asking_since = None;
                    return;
                }
            }
        });
    }

    async fn ask(&self, ids: &[DatafileId]) -> Result<(), MetadError> {
        let mut open = ids.to_vec();
        for _ in 0..DOUBT_ROUNDS_MAX {
            open = self.ask_once(&open).await?;
            if open.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(DOUBT_PAUSE).await;
        }
        Err(MetadError::Busy(
            "it has not heard from enough backends".into(),
        ))
    }

    /// Returns the datafiles that stay in doubt, because they need backends that the leader does not hear. After a
    /// power cut, a new leader still has the former verdicts.
    async fn ask_once(&self, ids: &[DatafileId]) -> Result<Vec<DatafileId>, MetadError> {
        let (backends, heard, records, lost) = tokio::try_join!(
            self.cluster.backends(),
            self.cluster.heard_backends(),
            self.cluster.records(self.volume, ids),
            self.listed_as_lost(ids)
        )?;
        let mut certain = backends.clone();
        certain.retain(|backend| {
            backend.verdict == Verdict::Up
                && heard
                    .as_ref()
                    .is_none_or(|heard| heard.contains(&backend.id))
        });
        let mut in_doubt = BTreeSet::new();
        let mut unreadable = BTreeSet::new();
        let mut without_record = BTreeSet::from_iter(ids.iter().copied());
        for record in records {
            without_record.remove(&record.datafile);
            if !is_readable(&record, &backends) || lost.contains(&record.datafile) {
                unreadable.insert(record.datafile);
            } else if !is_readable(&record, &certain) {
                in_doubt.insert(record.datafile);
            }
        }
        let unrecorded = self.not_released(without_record).await?;
        unreadable.extend(&unrecorded);
        let answered = ids.iter().copied().filter(|id| !in_doubt.contains(id));
        self.note(&Vec::from_iter(answered), &unreadable, unrecorded);
        Ok(Vec::from_iter(in_doubt))
    }

    /// Returns at least those of the sorted datafiles that the leader lists as lost. Only that list has the ones that
    /// do not decrypt.
    async fn listed_as_lost(&self, ids: &[DatafileId]) -> Result<BTreeSet<DatafileId>, MetadError> {
        let mut lost = BTreeSet::new();
        while let Some(first) = ids.iter().find(|id| Some(*id) > lost.last()) {
            let page = self.cluster.lost_records(self.volume, *first).await?;
            if page.is_empty() {
                break;
            }
            lost.extend(page.iter().map(|record| record.datafile));
        }
        Ok(lost)
    }

    /// Returns the datafiles whose missing records a recovery may have lost. If no file uses such a datafile, the cache
    /// drops it without asking.
    async fn not_released(&self, ids: BTreeSet<DatafileId>) -> Result<Vec<DatafileId>, MetadError> {
        if self.cluster.began_anew() == 0 {
            return Ok(Vec::new());
        }
        let ask = |id: DatafileId| async move {
            let released = self.cluster.released_record(self.volume, id).await;
            released.map(|record| record.is_none().then_some(id))
        };
        let answers = stream::iter(ids)
            .map(ask)
            .buffer_unordered(RELEASED_AT_ONCE);
        let answers: Vec<_> = answers.try_collect().await?;
        Ok(answers.into_iter().flatten().collect())
    }

    fn note(
        &self,
        asked: &[DatafileId],
        unreadable: &BTreeSet<DatafileId>,
        unrecorded: Vec<DatafileId>,
    ) {
        let mut known = self.known.lock();
        for id in asked {
            known.unrecorded.remove(id);
        }
        known.unrecorded.extend(unrecorded);
        if !unreadable.is_subset(&known.unreadable) {
            tracing::warn!(
                datafiles = unreadable.len(),
                "the cluster cannot read data that this cache has, so the cache keeps it; do not delete the state \
                 directory, and see `qsfs status`"
            );
        }
        known.unreadable.extend(unreadable);
        for id in asked.iter().filter(|id| !unreadable.contains(id)) {
            known.unreadable.remove(id);
            known.readable.insert(*id, Instant::now());
        }
    }
}
