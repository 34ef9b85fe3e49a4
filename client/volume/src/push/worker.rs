//! The push task: feeds the [`Lifecycle`] core with what happened and carries out its actions.

use super::at_home::WAITS_FOR_LINK;
use super::committed_data::CommitListener;
use super::interrupted::InterruptedUploads;
use super::lifecycle::{Lifecycle, PushAction, PushEvent, Sealed};
use super::meter::{PushMeter, SMALL_TRANSFERS_MAX};
use super::transfer::{StoredStripe, TransferContext, TransferError, transfer_or_continue};
use super::{COMMIT_DEADLINE, PushCommand, PushStatus, TRANSFERS_MAX};
use super::{release, staged_checkpoint, unfinished};
use qsfs_proto::api::{Head, MetadError, Mutation};
use qsfs_proto::clock::millis;
use qsfs_zstor::codec::MemoryError;
use qsfs_zstor::id::{DatafileId, Salt, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::{Instrument, Span};

/// Capacity of the channel for results: each transfer reports twice, and at most one commit or query to metad is under
/// way.
const RESULTS_MAX: usize = 2 * SMALL_TRANSFERS_MAX + 1;
/// Limit on the earlier stripes of a datafile that are remembered. The commit of an even older stripe has long passed
/// its deadline.
const FORMER_SALTS_MAX: usize = 16;

/// The result of a task that the worker started.
enum Done {
    Encoded(DatafileId),
    Transferred(DatafileId, Result<StoredDatafile, PushFailure>),
    /// A commit has ended. The number is the value of [`PushWorker::restores`] when the commit was sent.
    Committed(u64, Vec<DatafileId>, Result<(), MetadError>),
    /// metad has answered which of these datafiles it has records of. The number has the same meaning as in
    /// `Committed`.
    Answered(
        u64,
        Vec<DatafileId>,
        Result<Vec<EncodingRecord>, MetadError>,
    ),
}

/// Why one attempt to push a datafile failed.
#[derive(Debug, thiserror::Error)]
enum PushFailure {
    #[error("the local datafile is gone")]
    Gone,
    #[error(transparent)]
    Transfer(TransferError),
}

/// A stored stripe that is to be committed.
struct StoredDatafile {
    stripe: StoredStripe,
    /// A second copy of the record, which may wait for hours.
    twin: Box<EncodingRecord>,
    /// The tracing span `push` of the datafile, which ends with the commit.
    span: Span,
}

/// Gets a message when a staged checkpoint is committed, and is dropped if it will not be.
pub(super) type CheckpointAnswer = oneshot::Sender<()>;

/// How a record that metad has relates to a datafile that this writer wants to commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordOrigin {
    /// The record describes the bytes that this writer stored.
    Ours,
    /// A copy of this process has committed other bytes: the machine was put back to an image with its memory, or
    /// cloned.
    Twin,
    /// The record belongs to another epoch.
    Other,
}

/// The state of the push task. It owns the queue, starts transfers, commits and releases, and publishes the status.
pub(super) struct PushWorker {
    pub(super) context: Arc<TransferContext>,
    listener: Arc<dyn CommitListener>,
    core: Lifecycle,
    meter: PushMeter,
    stored: BTreeMap<DatafileId, StoredDatafile>,
    /// The salts of earlier stripes of the datafiles in `stored`. The commit of such a stripe may have reached metad
    /// late.
    former_salts: BTreeMap<DatafileId, Vec<Salt>>,
    /// The staged checkpoint among the datafiles in `stored`.
    carried: Option<(DatafileId, CheckpointAnswer)>,
    interrupted: Arc<InterruptedUploads>,
    /// The last error of each datafile that is not committed.
    errors: BTreeMap<DatafileId, String>,
    status: watch::Sender<PushStatus>,
    done: mpsc::Sender<Done>,
    results: mpsc::Receiver<Done>,
    started: Instant,
    wake_at: Option<Instant>,
    /// How often metad was found restored from a backup. Answers to requests from before the last restore are not
    /// trusted.
    pub(super) restores: u64,
    /// metad lists no meta datafile below this id.
    pub(super) metas_from: Arc<AtomicU64>,
    /// The releases that may still run.
    pub(super) releases: Vec<JoinHandle<()>>,
}

impl PushWorker {
    pub(super) fn new(
        context: TransferContext,
        listener: Arc<dyn CommitListener>,
        head: Head,
        status: watch::Sender<PushStatus>,
    ) -> Self {
        let (done, results) = mpsc::channel(RESULTS_MAX);
        let context = Arc::new(context);
        Self {
            meter: PushMeter::new(Arc::clone(&context)),
            context,
            listener,
            core: Lifecycle::new(head, TRANSFERS_MAX).oldest_first(),
            stored: BTreeMap::new(),
            former_salts: BTreeMap::new(),
            carried: None,
            interrupted: Arc::default(),
            errors: BTreeMap::new(),
            status,
            done,
            results,
            started: Instant::now(),
            wake_at: None,
            restores: 0,
            metas_from: Arc::default(),
            releases: Vec::new(),
        }
    }

    /// Awaits `future` before the push begins. Programs already write, so the backlog gets its samples in the meantime.
    pub(super) async fn measure_during<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        loop {
            let next_sample = self.measure().deadline();
            if let Ok(done) = tokio::time::timeout_at(next_sample, &mut future).await {
                return done;
            }
        }
    }

    pub(super) async fn run(
        mut self,
        store_changed: Arc<Notify>,
        mut commands: mpsc::Receiver<PushCommand>,
        shutdown: tokio_util::sync::CancellationToken,
    ) {
        self.look_at_store().await;
        loop {
            let next_sample = self.measure();
            self.overlap_transfers().await;
            let wake = self.wake_at;
            let sleep = async {
                match wake {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = store_changed.notified() => self.look_at_store().await,
                Some(done) = self.results.recv() => self.on_done(done).await,
                Some(command) = commands.recv() => match command {
                    PushCommand::RetryNow(answer) => {
                        self.look_at_store().await;
                        self.step(PushEvent::RetryNow).await;
                        let _ = answer.send(());
                    }
                    PushCommand::TakeBack(known, answer) => {
                        let _ = answer.send(self.take_back(known).await);
                    }
                    PushCommand::Carry(stripe, answer) => self.carry(*stripe, answer),
                },
                () = sleep => {
                    self.wake_at = None;
                    self.step(PushEvent::Tick).await;
                }
                () = next_sample => {}
            }
        }
    }

    /// Gives the backlog a sample of the push, and returns the wait for the next sample.
    fn measure(&mut self) -> tokio::time::Sleep {
        self.count_progress();
        self.meter.sample(!self.errors.is_empty())
    }

    /// Counts stored bytes. Clears the error of a datafile whose transfer makes progress, and the errors of the younger
    /// datafiles that wait for it. A retry on a slow link takes minutes, and the push must not count as blocked while
    /// it stores pieces.
    fn count_progress(&mut self) {
        if let Some(id) = self.meter.count()
            && !self.errors.split_off(&id).is_empty()
        {
            self.publish();
        }
    }

    /// Begins the next transfer when the running transfer is nearly done.
    async fn overlap_transfers(&mut self) {
        loop {
            // After an error the lower limit applies, because only that many interrupted uploads are kept.
            let transfers_max = if self.errors.is_empty() {
                self.meter.transfers_max()
            } else {
                TRANSFERS_MAX
            };
            let mut changed = self.core.limit_transfers(transfers_max);
            for id in self.meter.nearly_stored() {
                changed |= self.core.nearly_stored(id);
            }
            if !changed {
                return;
            }
            self.step(PushEvent::Tick).await;
        }
    }

    /// Reacts to changes of the store: it was fenced, stopped or resumed, or it has sealed datafiles.
    async fn look_at_store(&mut self) {
        let known = self.status.borrow().fenced;
        if let (None, Some(epoch)) = (known, self.context.store.fenced()) {
            self.status
                .send_modify(|status| status.fenced = Some(epoch));
            self.step(PushEvent::Fenced).await;
        }
        for file in self.context.store.take_sealed() {
            let sealed = Sealed {
                id: file.name.id,
                stream: file.name.stream,
                checkpoint: file.checkpoint,
                barrier: file.barrier,
                dead: file.dead.clone(),
            };
            self.step(PushEvent::Sealed(sealed)).await;
        }
        self.publish();
    }

    fn carry(&mut self, stripe: StoredStripe, answer: CheckpointAnswer) {
        let datafile = stripe.record.datafile;
        let stored = StoredDatafile {
            twin: Box::new(stripe.record.clone()),
            stripe,
            span: tracing::warn_span!("push", volume = %self.context.volume, %datafile),
        };
        self.forget_carried();
        self.stored.insert(datafile, stored);
        self.carried = Some((datafile, answer));
        self.core.carry(datafile);
    }

    fn forget_carried(&mut self) {
        if let Some((id, _)) = self.carried.take() {
            self.stored.remove(&id);
            self.errors.remove(&id);
        }
    }

    fn now_ms(&self) -> u64 {
        millis(self.started.elapsed())
    }

    async fn on_done(&mut self, done: Done) {
        match done {
            Done::Encoded(id) => self.step(PushEvent::Encoded(id)).await,
            Done::Transferred(id, Ok(stored)) => {
                self.meter.stored(id);
                self.errors.remove(&id);
                if let Some(former) = self.stored.insert(id, stored) {
                    let salts = self.former_salts.entry(id).or_default();
                    salts.insert(0, former.stripe.record.salt);
                    salts.truncate(FORMER_SALTS_MAX);
                }
                self.step(PushEvent::Stored(id)).await;
            }
            Done::Transferred(id, Err(why)) => {
                // Count first, or the bytes that this attempt has stored would later clear its error.
                self.count_progress();
                if self.errors.insert(id, why.to_string()).is_none() {
                    // The renewal carries a report, so `qsfs status` shows the error at once.
                    self.context.epoch.renew_now();
                }
                self.step(PushEvent::TransferFailed(id)).await;
            }
            // The answer is from before metad was restored: the records may be gone.
            Done::Committed(restores, batch, Ok(())) if restores != self.restores => {
                self.step(PushEvent::CommitUnknown(batch)).await;
            }
            Done::Answered(restores, batch, Ok(_)) if restores != self.restores => {
                self.step(PushEvent::AskFailed(batch)).await;
            }
            Done::Committed(_, batch, result) => self.on_commit_answer(batch, result).await,
            Done::Answered(_, batch, Ok(records)) => self.on_records(batch, &records).await,
            Done::Answered(_, batch, Err(error)) => {
                self.note_error(&batch, &error);
                self.step(PushEvent::AskFailed(batch)).await;
            }
        }
    }

    fn origin(&self, record: &EncodingRecord) -> RecordOrigin {
        let Some(stored) = self.stored.get(&record.datafile) else {
            return RecordOrigin::Other;
        };
        let ours = &stored.stripe.record;
        let former = self.former_salts.get(&record.datafile);
        if ours.salt == record.salt || former.is_some_and(|salts| salts.contains(&record.salt)) {
            return RecordOrigin::Ours;
        }
        let is_alike = (ours.stream, ours.plain_bytes) == (record.stream, record.plain_bytes);
        // Re-encoding gives a stripe a new salt. A journal that only gets better places keeps its geometry.
        let is_placed_anew = record.stream == Stream::Meta
            && record.version > 0
            && ours.object_bytes == record.object_bytes;
        let is_reencoded =
            ours.epoch == record.epoch && (ours.geometry != record.geometry || is_placed_anew);
        // A recovery from the backends also records what was stored and never committed.
        let is_recovered = record.epoch.0 < self.context.cluster.began_anew();
        if is_alike && (is_reencoded || is_recovered) {
            RecordOrigin::Ours
        } else if ours.epoch == record.epoch {
            RecordOrigin::Twin
        } else {
            RecordOrigin::Other
        }
    }

    async fn on_records(&mut self, batch: Vec<DatafileId>, records: &[EncodingRecord]) {
        let mut present = BTreeSet::new();
        for record in records {
            match self.origin(record) {
                RecordOrigin::Ours => drop(present.insert(record.datafile)),
                RecordOrigin::Twin => {
                    self.context.store.stop_as_twin(record.epoch);
                    self.context.epoch.renew_now();
                    self.look_at_store().await;
                }
                RecordOrigin::Other => self.core.refuse_carried(&[record.datafile]),
            }
        }
        self.step(PushEvent::Answered { batch, present }).await;
    }

    async fn on_commit_answer(&mut self, batch: Vec<DatafileId>, result: Result<(), MetadError>) {
        let Err(error) = result else {
            return self.step(PushEvent::Committed(batch)).await;
        };
        for stored in batch.iter().filter_map(|id| self.stored.get(id)) {
            tracing::warn!(parent: &stored.span, %error, "commit failed; it is retried");
        }
        if matches!(error, MetadError::Fenced { .. }) {
            // Either another writer took over or metad was restored: the renewal of the lease finds out.
            self.context.epoch.renew_now();
            return self.step(PushEvent::CommitFailed(batch)).await;
        }
        self.note_error(&batch, &error);
        match error {
            // If a record exists already, it may come from an earlier attempt whose answer was lost.
            MetadError::Unknown(_) | MetadError::Exists(_) => {
                self.step(PushEvent::CommitUnknown(batch)).await;
            }
            MetadError::NoQuorum(_) | MetadError::Unreachable(_) => {
                self.step(PushEvent::CommitFailed(batch)).await
            }
            _ => self.step(PushEvent::CommitRefused(batch)).await,
        }
    }

    fn note_error(&mut self, batch: &[DatafileId], error: &MetadError) {
        for id in batch {
            self.errors.insert(*id, format!("commit: {error}"));
        }
    }

    /// Gives the core an event and carries out its actions in order.
    pub(super) async fn step(&mut self, event: PushEvent) {
        self.wake_at = None;
        for action in self.core.step(self.now_ms(), event) {
            match action {
                PushAction::Transfer(id) => self.start_transfer(id),
                PushAction::Commit { batch, head } => self.start_commit(batch, head),
                PushAction::Ask(batch) => self.start_ask(batch),
                PushAction::Committed(batch) => self.finish_commit(&batch).await,
                PushAction::Release { dead, meta_before } => self.start_release(dead, meta_before),
                PushAction::WakeAt(at_ms) => {
                    self.wake_at = Some(self.started + Duration::from_millis(at_ms))
                }
            }
        }
        if !self.core.is_carrying() {
            self.forget_carried();
        }
        self.publish();
    }

    fn publish(&self) {
        let waiting: BTreeSet<DatafileId> = self.core.ids().collect();
        let head = self.core.head();
        let failed = self.errors.first_key_value();
        let failed = || failed.map(|(id, why)| format!("datafile {id}: {why}"));
        let blocked = self.context.store.failure().or_else(failed);
        self.status.send_modify(|status| {
            status.waiting = Arc::new(waiting);
            status.head = head;
            status.blocked = blocked;
        });
    }

    fn start_transfer(&mut self, id: DatafileId) {
        let context = self.meter.context_for(id);
        let done = self.done.clone();
        let volume = context.volume;
        let epoch = context.epoch.get();
        // Give the span the level `warn`, so that warnings still show the volume, datafile and epoch when lower levels
        // are filtered out.
        let span = tracing::warn_span!("push", %volume, datafile = %id, %epoch);
        let interrupted = Arc::clone(&self.interrupted);
        let push = async move {
            let result = match context.store.catalog().get(id) {
                Some(file) => {
                    let encoded = done.clone();
                    // This report only shows progress, so it may be dropped if the channel is full.
                    let report = move || drop(encoded.try_send(Done::Encoded(id)));
                    transfer_or_continue(&context, &file, &interrupted, report)
                        .await
                        .map_err(PushFailure::Transfer)
                }
                None => Err(PushFailure::Gone),
            };
            if let Err(why) = &result {
                tracing::warn!(%why, "push failed; it is retried");
            }
            let span = Span::current();
            let stored = result.map(|stripe| StoredDatafile {
                twin: Box::new(stripe.record.clone()),
                stripe,
                span,
            });
            let _ = done.send(Done::Transferred(id, stored)).await;
        };
        tokio::spawn(push.instrument(span));
    }

    fn start_commit(&self, batch: Vec<DatafileId>, head: Option<Head>) {
        let volume = self.context.volume;
        let epoch = self.context.epoch.get();
        let span = tracing::info_span!("commit", %volume, datafiles = ?batch, %epoch);
        let mut records = Vec::new();
        let mut is_unchanged = true;
        for stored in batch.iter().filter_map(|id| self.stored.get(id)) {
            span.follows_from(&stored.span);
            records.push(stored.stripe.record.clone());
            is_unchanged &= records.last() == Some(&*stored.twin);
        }
        let mutation = Mutation::CommitDatafiles {
            volume,
            epoch,
            records,
            head,
        };
        let cluster = Arc::clone(&self.context.cluster);
        let done = self.done.clone();
        let restores = self.restores;
        let commit = async move {
            let result = match is_unchanged {
                true => cluster.mutate(mutation, COMMIT_DEADLINE).await.map(|_| ()),
                // After a refusal, the datafiles are stored anew.
                false => {
                    qsfs_disk::memory_errors::note(&MemoryError::Hashes);
                    Err(MetadError::Invalid(MemoryError::Hashes.to_string()))
                }
            };
            let _ = done.send(Done::Committed(restores, batch, result)).await;
        };
        tokio::spawn(commit.instrument(span));
    }

    fn start_ask(&self, batch: Vec<DatafileId>) {
        let cluster = Arc::clone(&self.context.cluster);
        let done = self.done.clone();
        let volume = self.context.volume;
        let restores = self.restores;
        tokio::spawn(async move {
            let result = cluster.records(volume, &batch).await;
            let _ = done.send(Done::Answered(restores, batch, result)).await;
        });
    }

    async fn finish_commit(&mut self, batch: &[DatafileId]) {
        let mut records = Vec::new();
        let mut degraded = Vec::new();
        let mut missing = String::new();
        for id in batch {
            self.errors.remove(id);
            self.meter.forget(*id);
            self.former_salts.remove(id);
            let Some(StoredDatafile { stripe, span, .. }) = self.stored.remove(id) else {
                continue;
            };
            if stripe.full_policy {
                tracing::debug!(parent: &span, "committed");
            } else {
                if stripe.missing.starts_with(WAITS_FOR_LINK) {
                    tracing::debug!(parent: &span, "committed at home");
                    let backlog = self.context.store.backlog();
                    backlog.with_offsite(|budget, _| {
                        budget.uncounted_bytes += stripe.record.plain_bytes
                    });
                } else {
                    tracing::warn!(parent: &span, missing = %stripe.missing, "committed below policy");
                }
                degraded.push(*id);
                missing = stripe.missing;
            }
            records.push(stripe.record);
        }
        self.listener.committed(&records);
        let saved = records.clone();
        let context = Arc::clone(&self.context);
        let ids = batch.to_vec();
        let carried = self.carried.take_if(|(id, _)| batch.contains(id));
        let checkpoint = carried.as_ref().map(|(id, _)| *id);
        let marked = tokio::task::spawn_blocking(move || {
            if let Some(record) = saved.iter().find(|one| Some(one.datafile) == checkpoint) {
                staged_checkpoint::put_in_place(&context.store, record);
            }
            unfinished::forget(&context.store, &ids);
            // Save the records before `mark_pushed` allows evicting the local copies.
            if let Err(error) = context.saved_records.add(&saved) {
                tracing::warn!(%error, "cannot save the records of committed datafiles");
            }
            context.store.mark_pushed(&ids)
        });
        if let Ok(Err(error)) = marked.await {
            // Nothing is lost: the shards are committed, and the next mount marks the datafiles.
            tracing::warn!(datafiles = ?batch, %error, "cannot mark datafiles as committed");
        }
        self.listener.evictable(&records);
        if let Some((_, answer)) = carried {
            let _ = answer.send(());
        }
        if !degraded.is_empty() {
            self.status.send_modify(|status| {
                Arc::make_mut(&mut status.below_policy).extend(degraded);
                status.missing = missing;
            });
        }
    }

    fn start_release(&mut self, dead: Vec<DatafileId>, meta_before: DatafileId) {
        let context = Arc::clone(&self.context);
        let listener = Arc::clone(&self.listener);
        let metas_from = Arc::clone(&self.metas_from);
        self.releases.retain(|release| !release.is_finished());
        self.releases.push(tokio::spawn(async move {
            let dead = listener.still_dead(&dead);
            let metas = DatafileId(metas_from.load(Ordering::Relaxed))..meta_before;
            if release::release(&context, dead, metas, listener.as_ref()).await {
                metas_from.fetch_max(meta_before.0, Ordering::Relaxed);
            }
        }));
    }
}
