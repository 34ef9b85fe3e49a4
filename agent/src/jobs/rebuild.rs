//! Rebuilds and deletes shards as ordered by metad.
//!
//! ```text
//! read the record ─▶ for each row: fetch k pieces ─▶ reconstruct ─▶ store ─▶ compare the hash ─▶ swap ─▶ report
//! ```
//!
//! Invariants: the new backend is recorded only when all pieces are durable, the shard's hash matches the record, and
//! the other shards are where they were when the job was planned; pieces are deleted only after a fresh read shows that
//! no record places the shard there; memory holds a few rows and one run of new pieces. A crash leaves at most pieces
//! that belong to no record, which the next job for the shard uses or a later scrub deletes.

use crate::backends::store::{BackendStore, BackendStoreError, BackendStores};
use crate::jobs::leftovers::{Fate, Leftover, LeftoverHold, Leftovers};
use crate::jobs::runs::{RUN_WAIT_MAX, run_pieces, store_run};
use crate::jobs::source_shards::{SourceShards, TooFewSources, present};
use crate::jobs::{JobOutcome, ShardKey, traffic};
use crate::metad::{MetadApi, ShardSwap};
use crate::scrub::scrubber::verify_shard;
use futures::StreamExt;
use futures::stream;
use qsfs_proto::api::{MetadError, REPAIR_STORE, RebuildJob};
use qsfs_zstor::codec::{EncodedPiece, RebuildError, ShardRebuilder, Stripe, StripeError};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

/// Maximum number of attempts to record the new backend. An attempt fails when another shard of the same record was
/// reported or repaired meanwhile.
const SWAP_TRIES_MAX: u32 = 16;
/// Maximum number of concurrent deletions of pieces of one shard.
const DELETES_IN_FLIGHT: usize = 8;

/// Why a rebuild failed.
#[derive(Debug, thiserror::Error)]
enum JobError {
    #[error("metad: {0}")]
    Metad(#[from] MetadError),
    #[error("backend {0} does not belong to this agent")]
    NotOurs(BackendId),
    #[error("the datafile was released meanwhile")]
    Released,
    #[error("the shard was moved to backend {0} meanwhile")]
    Moved(BackendId),
    #[error(
        "shard {0} of the datafile was moved meanwhile, so the new backend must be chosen again"
    )]
    OtherShardMoved(u32),
    #[error("cannot read enough shards: {0}")]
    SourceShards(TooFewSources),
    #[error("cannot store on backend {backend}: {reason}")]
    Store { backend: BackendId, reason: String },
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    #[error("the record changed {SWAP_TRIES_MAX} times while the new backend was being recorded")]
    Contended,
}

/// Why the pieces of a shard were not all deleted.
#[derive(Debug, thiserror::Error)]
enum DeleteError {
    #[error(transparent)]
    Record(#[from] StripeError),
    #[error(transparent)]
    Store(#[from] BackendStoreError),
}

/// Carries out rebuilds and deletions.
pub(crate) struct Rebuilder {
    pub(crate) cluster: Arc<dyn MetadApi>,
    pub(crate) stores: Arc<BackendStores>,
    pub(crate) leftovers: Leftovers,
}

enum RebuildState {
    /// The shard must be rebuilt.
    Wanted(EncodingRecord),
    /// An earlier run has rebuilt it.
    Done,
}

/// Fails if another shard is no longer where it was when the job was planned. A job outlives the session and the leader
/// that ordered it, and two moves that are each safe can together put too many shards in one place.
fn check_other_shards(job: &RebuildJob, record: &EncodingRecord) -> Result<(), JobError> {
    let mut shards = (0u32..).zip(job.record.shards.iter().zip(&record.shards));
    match shards.find(|(shard, (then, now))| *shard != job.shard && then.backend != now.backend) {
        Some((shard, _)) => Err(JobError::OtherShardMoved(shard)),
        None => Ok(()),
    }
}

impl Rebuilder {
    /// Rebuilds a shard with at most `window_rows` rows in memory. After a failure, its pieces are kept for the next
    /// attempt.
    pub(crate) async fn rebuild(
        &self,
        job: &RebuildJob,
        window_rows: u32,
        cancel: CancellationToken,
    ) -> JobOutcome {
        let span = tracing::info_span!(
            "rebuild",
            volume = %job.record.volume,
            datafile = %job.record.datafile,
            shard = job.shard,
            backend = %job.to,
        );
        self.rebuild_or_clean_up(job, window_rows, cancel)
            .instrument(span)
            .await
    }

    async fn rebuild_or_clean_up(
        &self,
        job: &RebuildJob,
        window_rows: u32,
        cancel: CancellationToken,
    ) -> JobOutcome {
        let mut hold = self.leftovers.hold(&job.record, job.shard, job.to).await;
        let run = self.run(job, window_rows as usize, &mut hold.entry);
        let result = tokio::select! {
            result = run => Some(result),
            () = cancel.cancelled() => None,
        };
        match result {
            Some(Ok(bytes)) => {
                hold.entry.stored_at = None;
                tracing::info!(bytes, "rebuilt shard");
                JobOutcome::Rebuilt { bytes }
            }
            failed => {
                // Discard the pieces if the backend cannot store more and needs the room, or if they gave a wrong hash.
                let is_useless = matches!(
                    failed,
                    Some(Err(JobError::Store { .. } | JobError::Rebuild(_)))
                );
                self.settle(&mut hold.entry, !is_useless && !self.leftovers.is_full())
                    .await;
                let Some(Err(error)) = failed else {
                    return JobOutcome::Cancelled;
                };
                tracing::warn!(
                    volume = %job.record.volume,
                    datafile = %job.record.datafile,
                    shard = job.shard,
                    backend = %job.to,
                    %error,
                    "rebuild failed"
                );
                JobOutcome::Failed {
                    error: error.to_string(),
                }
            }
        }
    }

    async fn run(
        &self,
        job: &RebuildJob,
        window: usize,
        leftover: &mut Leftover,
    ) -> Result<u64, JobError> {
        let target = self.stores.own(job.to).ok_or(JobError::NotOurs(job.to))?;
        let record = match self.check_record(job).await? {
            RebuildState::Wanted(record) => record,
            RebuildState::Done => return Ok(0),
        };
        let stripe = Stripe::of(&record).map_err(RebuildError::from)?;
        let kept = self.stores.delay.keep(job.to, stripe.shard_keys(job.shard));
        kept.await.map_err(|error| JobError::Store {
            backend: job.to,
            reason: error.to_string(),
        })?;
        let own = self
            .leftovers
            .backends_with(ShardKey::of(&record, job.shard));
        let own = std::iter::once(job.to).chain(own).collect();
        let sources = SourceShards::for_shard(&record, stripe, job.shard, own, &self.stores);
        let mut spares: Vec<_> = sources
            .also_wanted(&self.stores)
            .into_iter()
            .filter(|shard| record.shards[*shard as usize].backend != job.to)
            .filter_map(|shard| self.leftovers.try_hold(&record, shard, job.to))
            .collect();
        let made = loop {
            match make_shard(&record, &sources, &target, window, leftover, &mut spares).await {
                // Every piece verified, but the rebuilt shard is wrong: a source is not the shard that was committed.
                Err(JobError::Rebuild(RebuildError::HashMismatch(_))) if sources.distrust() => {}
                // The backend may have room for the ordered shard alone.
                Err(JobError::Store { .. }) if !spares.is_empty() => {
                    for mut spare in std::mem::take(&mut spares) {
                        self.settle(&mut spare.entry, false).await;
                    }
                }
                result => break result,
            }
        };
        // Release the spare shards first: their jobs may be ordered as soon as this shard is recorded.
        drop(spares);
        // Only a client with the key can tell whether the data or the parity is wrong.
        if matches!(made, Err(JobError::Rebuild(RebuildError::HashMismatch(_))))
            && let Err(error) = self.cluster.report_contradiction(&record, job.shard).await
        {
            tracing::warn!(%error, "cannot report shards that contradict each other; run `qsfs fsck --read-data`");
        }
        let swapped = match made {
            Ok(bytes) => self.swap(job, record).await.map(|()| bytes),
            Err(error) => Err(error),
        };
        // Report damaged sources only after the swap, because a report changes the version of the record.
        let reports = sources.reports();
        if !reports.is_empty() {
            tracing::warn!(
                count = reports.len(),
                volume = %job.record.volume,
                datafile = %job.record.datafile,
                "found damaged shards"
            );
            if let Err(error) = self.cluster.report_shards(reports).await {
                tracing::warn!(%error, "cannot report damaged shards; the next scrub will find them again");
            }
        }
        swapped
    }

    /// Reads the current record of a stripe from metad; `None` if the stripe was released or replaced.
    async fn read_again(
        &self,
        record: &EncodingRecord,
    ) -> Result<Option<EncodingRecord>, MetadError> {
        let records = self
            .cluster
            .records(record.volume, &[record.datafile])
            .await?;
        Ok(records.into_iter().find(|now| {
            ShardKey::of(now, 0) == ShardKey::of(record, 0)
                && now.shards.len() == record.shards.len()
        }))
    }

    async fn current_record(&self, job: &RebuildJob) -> Result<EncodingRecord, JobError> {
        self.read_again(&job.record)
            .await?
            .ok_or(JobError::Released)
    }

    async fn check_record(&self, job: &RebuildJob) -> Result<RebuildState, JobError> {
        let record = self.current_record(job).await?;
        let now = &record.shards[job.shard as usize];
        let planned_from = job.record.shards[job.shard as usize].backend;
        if now.backend == job.to && now.state == ShardState::Stored && planned_from != job.to {
            return Ok(RebuildState::Done);
        }
        if now.backend != planned_from && now.backend != job.to {
            return Err(JobError::Moved(now.backend));
        }
        check_other_shards(job, &record)?;
        Ok(RebuildState::Wanted(record))
    }

    async fn swap(&self, job: &RebuildJob, mut record: EncodingRecord) -> Result<(), JobError> {
        let from = record.shards[job.shard as usize].backend;
        for _ in 0..SWAP_TRIES_MAX {
            let swap = ShardSwap {
                volume: record.volume,
                datafile: record.datafile,
                shard: job.shard,
                from,
                to: job.to,
                version: record.version,
            };
            match self.cluster.swap_shard(swap).await {
                Ok(()) => return Ok(()),
                // Another shard of the record has changed; the rebuilt shard is still valid.
                Err(MetadError::VersionConflict { .. } | MetadError::Unknown(_)) => {}
                Err(error) => return Err(error.into()),
            }
            record = self.current_record(job).await?;
            let now = &record.shards[job.shard as usize];
            if now.backend == job.to && now.state == ShardState::Stored {
                return Ok(());
            }
            if now.backend != from {
                return Err(JobError::Moved(now.backend));
            }
            check_other_shards(job, &record)?;
        }
        Err(JobError::Contended)
    }

    /// Deletes the leftovers for which no job will come.
    pub(crate) async fn tidy_up(&self) {
        for mut hold in self.leftovers.unused() {
            if !self.stores.traffic.heal.is_open() {
                // While repairs are paused, the age of the pieces is reset, so that they are not deleted.
                hold.entry.stored_at = hold.entry.stored_at.map(|_| Instant::now());
                continue;
            }
            self.settle(&mut hold.entry, true).await;
        }
    }

    /// Deletes the pieces of a leftover unless a record refers to them. With `may_keep`, the pieces also stay while a
    /// job may still need them.
    async fn settle(&self, leftover: &mut Leftover, may_keep: bool) {
        if leftover.stored_at.is_none() {
            return;
        }
        // Without an answer, the pieces may be in use. The next `tidy_up` asks again.
        let Ok(current) = self.read_again(&leftover.record).await else {
            return;
        };
        match leftover.fate(current.as_ref(), Instant::now()) {
            Fate::Keep if may_keep => return,
            Fate::Recorded => {}
            Fate::Keep | Fate::Delete => {
                // The pieces may be a former copy that was there before the job.
                let key = ShardKey::of(&leftover.record, leftover.shard);
                let Ok(is_former_copy) = self.cluster.has_tombstone(leftover.backend, key).await
                else {
                    return;
                };
                if !is_former_copy
                    && let Some(store) = self.stores.own(leftover.backend)
                    && let Err(error) = delete_shard(&store, &leftover.record, leftover.shard).await
                {
                    tracing::warn!(
                        %error,
                        datafile = %leftover.record.datafile,
                        shard = leftover.shard,
                        backend = %leftover.backend,
                        "cannot delete unused pieces of a rebuild; a later scrub deletes them"
                    );
                }
            }
        }
        leftover.stored_at = None;
    }

    /// Deletes the pieces of a shard from a backend, unless a record places the shard there.
    pub(crate) async fn delete(
        &self,
        backend: BackendId,
        record: &EncodingRecord,
        shard: u32,
    ) -> JobOutcome {
        let failed = |error: String| {
            tracing::warn!(
                volume = %record.volume,
                datafile = %record.datafile,
                shard,
                %backend,
                error,
                "cannot delete the shard"
            );
            JobOutcome::Failed { error }
        };
        let records = match self
            .cluster
            .records(record.volume, &[record.datafile])
            .await
        {
            Ok(records) => records,
            Err(error) => return failed(error.to_string()),
        };
        let key = ShardKey::of(record, shard);
        let claimed = records.iter().any(|now| {
            ShardKey::of(now, shard) == key
                && now
                    .shards
                    .get(shard as usize)
                    .is_some_and(|slot| slot.backend == backend)
        });
        if claimed {
            return failed("a record places the shard on this backend again".to_owned());
        }
        let Some(store) = self.stores.own(backend) else {
            return failed(format!("backend {backend} does not belong to this agent"));
        };
        match delete_shard(&store, record, shard).await {
            Ok(pieces) => {
                tracing::debug!(
                    volume = %record.volume,
                    datafile = %record.datafile,
                    shard,
                    %backend,
                    pieces,
                    "deleted shard"
                );
                JobOutcome::Deleted
            }
            Err(error) => failed(error.to_string()),
        }
    }
}

/// Makes the pieces of the `wanted` shard that the target lacks, and checks the whole shard. Rows that are computed
/// from `k` shards also give the pieces of the `spares`. Returns the number of bytes in the shard.
async fn make_shard(
    record: &EncodingRecord,
    sources: &SourceShards,
    target: &Arc<dyn BackendStore>,
    window: usize,
    wanted: &mut Leftover,
    spares: &mut [LeftoverHold<'_>],
) -> Result<u64, JobError> {
    let shard = wanted.shard;
    let backend = wanted.backend;
    let cannot_store = |reason: String| JobError::Store { backend, reason };
    let mut rebuilder = ShardRebuilder::new(record, shard)?;
    let stored_bytes = rebuilder.stripe().layout().stored_shard_bytes();
    let (sender, receiver) = mpsc::channel::<EncodedPiece>(1);
    let read = async move {
        let mut spare_rebuilders = Vec::new();
        for spare in spares {
            spare_rebuilders.push((ShardRebuilder::new(record, spare.entry.shard)?, spare));
        }
        let mut resumed = false;
        let mut rows = stream::iter(0..rebuilder.rows())
            .map(|row| async move { (row, sources.fetch_wanted(row).await) })
            .buffered(window);
        while let Some((row, fetched)) = rows.next().await {
            let fetched = fetched.map_err(JobError::SourceShards)?;
            let present = present(&fetched.payloads);
            let piece = rebuilder.rebuild_row(row, &present)?;
            wanted.stored_at = Some(Instant::now());
            if fetched.copied_from == Some(backend) {
                resumed = true;
                continue;
            }
            traffic::count(REPAIR_STORE, piece.value.len());
            let mut pieces = vec![piece];
            if fetched.copied_from.is_none() {
                for (rebuilder, spare) in &mut spare_rebuilders {
                    pieces.push(rebuilder.rebuild_row(row, &present)?);
                    spare.entry.stored_at = Some(Instant::now());
                }
            }
            for piece in pieces {
                // Sending fails only if the writer has failed, and then the error of the writer is returned.
                drop(sender.send(piece).await);
            }
        }
        Ok::<_, JobError>((rebuilder, resumed))
    };
    let receiver = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let run_pieces = usize::try_from(run_pieces(record)).expect("a run is short");
    let runs = tokio_stream::StreamExt::chunks_timeout(receiver, run_pieces, RUN_WAIT_MAX);
    let write = async move {
        let mut runs = std::pin::pin!(runs);
        while let Some(pieces) = runs.next().await {
            let run = pieces.into_iter().map(|piece| (&**target, piece)).collect();
            let stored = store_run(run).await;
            stored.map_err(|error| cannot_store(error.to_string()))?;
        }
        Ok(())
    };
    // If a source fails, the pieces that are made already are still stored.
    let read = async move { Ok::<_, JobError>(read.await) };
    let (read, ()) = futures::future::try_join(read, write).await?;
    let (rebuilder, resumed) = read?;
    rebuilder.verify()?;
    if resumed && record.shards[shard as usize].backend != backend {
        // Old pieces may have been deleted as orphans while the rest was fetched.
        let verified = verify_shard(target, record, shard).await;
        verified.map_err(|problem| cannot_store(problem.to_string()))?;
    }
    Ok(stored_bytes)
}

/// Deletes all pieces of a shard. Returns how many there were.
async fn delete_shard(
    store: &Arc<dyn BackendStore>,
    record: &EncodingRecord,
    shard: u32,
) -> Result<u64, DeleteError> {
    let stripe = Stripe::of(record)?;
    let mut deletions = stream::iter(stripe.shard_keys(shard))
        .map(|key| async move { store.delete(&key.to_bytes()).await })
        .buffer_unordered(DELETES_IN_FLIGHT);
    let mut pieces = 0;
    while let Some(deleted) = deletions.next().await {
        pieces += u64::from(deleted?);
    }
    Ok(pieces)
}

#[cfg(test)]
mod tests;
