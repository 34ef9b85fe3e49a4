//! Verifies that the records of a restored metad still have shards. A backup refers to the stripes that existed when it
//! was made. Since then, re-encoding may have replaced and deleted those stripes, or their shards may have been moved.
//!
//! ```text
//! at least k shards are where the record says -> report the others; the local copy may be evicted
//! fewer, and there is a local copy            -> store it again, and replace the record
//! fewer, and a saved record has its shards    -> replace the record by the saved one
//! otherwise                                   -> report the missing shards, so that the status shows the loss
//! ```

use crate::backends::Backends;
use crate::cluster::{RECORDS_PAGE, may_lack_records};
use crate::lease::HeldEpoch;
use crate::push::COMMIT_DEADLINE;
use crate::push::encode::EncodeError;
use crate::push::transfer::{TransferContext, TransferError, transfer};
use crate::session::mount::Mount;
use crate::store::catalog::LocalFile;
use crate::store::saved_records::SavedRecords;
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use qsfs_fs::store_api::StoreError;
use qsfs_proto::api::{MetadError, Mutation, ShardReport};
use qsfs_proto::backoff::Backoff;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

/// The number of records whose shards are probed concurrently.
const RECORDS_AT_ONCE: usize = 32;
/// How long to wait for backends that do not answer, before their shards count as gone.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The pauses before the records that could not be settled are tried again.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Why a record could be neither confirmed nor repaired yet, and is thus not "settled".
#[derive(Debug, thiserror::Error)]
enum Unsettled {
    #[error("backends that should have its shards do not answer")]
    Silent,
    #[error("its shards are gone, and it cannot be stored again: {0}")]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Metad(#[from] MetadError),
}

/// For each shard of a record, whether its backend has it; `None` if the backend does not answer.
struct ShardsFound(Vec<Option<bool>>);

impl ShardsFound {
    fn count(&self, answer: Option<bool>) -> usize {
        self.0.iter().filter(|found| **found == answer).count()
    }

    fn is_readable(&self, record: &EncodingRecord) -> bool {
        self.count(Some(true)) >= record.geometry.data()
    }

    fn may_be_readable(&self, record: &EncodingRecord) -> bool {
        self.count(Some(true)) + self.count(None) >= record.geometry.data()
    }
}

/// After each restore of metad from a backup, verifies that the encoding records still have their shards. Runs until
/// the future is dropped.
pub(in crate::session) async fn run(context: TransferContext, mount: Arc<Mount>) {
    let mut states = mount.store.catalog().unverified().subscribe();
    loop {
        let state = states.borrow_and_update().clone();
        let Some(began_anew) = state.began_anew else {
            let _ = states.changed().await;
            continue;
        };
        let verification = Verification {
            context: &context,
            mount: &mount,
            began_anew,
            begun: Instant::now(),
            left: state.datafiles,
            listed_to: may_lack_records(context.cluster.as_ref()).then_some(DatafileId(0)),
            stored: BTreeMap::new(),
            saved: None,
        };
        tokio::select! {
            () = verification.run() => {}
            // The verification has finished, or metad was restored again.
            () = async { drop(states.wait_for(|state| state.began_anew != Some(began_anew)).await) } => {}
        }
    }
}

/// The work for one restore.
struct Verification<'a> {
    context: &'a TransferContext,
    mount: &'a Mount,
    began_anew: u64,
    begun: Instant,
    /// The datafiles whose records are in doubt.
    left: BTreeSet<DatafileId>,
    /// The id up to which the records of evicted datafiles were listed and checked. `None` means that nothing is left
    /// to list: either the listing is complete, or it was skipped because the restore is so long ago that scrubs have
    /// checked these records.
    listed_to: Option<DatafileId>,
    /// The records of stripes that were stored again, and that metad has not accepted yet.
    stored: BTreeMap<DatafileId, EncodingRecord>,
    /// The locally saved records, which are loaded on first use.
    saved: Option<BTreeMap<DatafileId, EncodingRecord>>,
}

impl Verification<'_> {
    async fn run(mut self) {
        let mut backoff = RETRY_BACKOFF;
        let unverified = self.mount.store.catalog().unverified();
        loop {
            let problem = match self.round().await {
                Ok(None) => break,
                Ok(Some((id, why))) => {
                    format!("the restored record of datafile {id} is in doubt: {why}")
                }
                Err(error) => format!("the restored records cannot be verified: {error}"),
            };
            tracing::warn!("{problem}; local copies stay, and it is tried again");
            unverified.update(self.began_anew, |state| state.problem = Some(problem));
            tokio::time::sleep(backoff.next_pause()).await;
        }
        block_in_place(|| unverified.finish(&self.context.store, self.began_anew));
    }

    /// Tries once to confirm or repair all doubtful records. Returns a datafile that is still in doubt and the reason,
    /// if there is such a datafile.
    async fn round(&mut self) -> Result<Option<(DatafileId, Unsettled)>, MetadError> {
        // Settle the local copies first, because writers may be waiting for the space that they take.
        let mut unsettled = self.settle(self.left.iter().copied().collect()).await?;
        while let Some(after) = self.listed_to {
            let cluster = &self.context.cluster;
            let volume = self.context.volume;
            let page = cluster
                .list_records(volume, Some(Stream::Data), after, RECORDS_PAGE)
                .await?;
            self.listed_to = page.last().map(|record| record.datafile);
            let progress = &self.context.store.catalog().unverified().progress;
            progress.fetch_add(page.len() as u64, Ordering::Relaxed);
            let doubtful = self.evicted_in_doubt(page).await;
            self.left.extend(&doubtful);
            unsettled = unsettled.or(self.settle(doubtful).await?);
        }
        Ok(unsettled)
    }

    /// Returns the evicted datafiles that files use and whose first shard is not found. One request per datafile is
    /// enough, because a stripe is deleted as a whole.
    async fn evicted_in_doubt(&self, mut records: Vec<EncodingRecord>) -> Vec<DatafileId> {
        let context = self.context;
        let namespace = self.mount.filesystem.namespace();
        block_in_place(|| {
            records.retain(|record| {
                context.store.catalog().get(record.datafile).is_none()
                    && !matches!(namespace.live_bytes(record.datafile), Ok(0))
            });
        });
        let probe = |record: EncodingRecord| async move {
            let found = probe_shard(&context.backends, &record, 0).await;
            (found != Some(true)).then_some(record.datafile)
        };
        let probes = stream::iter(records).map(probe).buffered(RECORDS_AT_ONCE);
        probes.filter_map(std::future::ready).collect().await
    }

    async fn settle(
        &mut self,
        datafiles: Vec<DatafileId>,
    ) -> Result<Option<(DatafileId, Unsettled)>, MetadError> {
        let context = self.context;
        let mut unsettled = None;
        for batch in datafiles.chunks(RECORDS_AT_ONCE) {
            let records = context.cluster.records(context.volume, batch).await?;
            let found = join_all(records.iter().map(|record| find_shards(context, record))).await;
            for id in batch {
                // A datafile without a record was released.
                if let Some(at) = records.iter().position(|record| record.datafile == *id)
                    && let Err(why) = self.settle_one(&records[at], &found[at]).await
                {
                    unsettled = Some((*id, why));
                    continue;
                }
                self.left.remove(id);
                let unverified = context.store.catalog().unverified();
                unverified.update(self.began_anew, |state| {
                    state.datafiles.remove(id);
                });
            }
            block_in_place(|| self.mount.cache.enforce_limit());
        }
        Ok(unsettled)
    }

    async fn settle_one(
        &mut self,
        record: &EncodingRecord,
        found: &ShardsFound,
    ) -> Result<(), Unsettled> {
        if found.is_readable(record) {
            return Ok(self.report_missing(record, found).await?);
        }
        if found.may_be_readable(record) && self.begun.elapsed() < SILENCE_MAX {
            return Err(Unsettled::Silent);
        }
        if let Some(file) = self.context.store.catalog().get(record.datafile) {
            match self.store_again(record, &file).await {
                // Once the shards are reported, the rest of this copy is gathered with all other sources.
                Err(Unsettled::Transfer(
                    TransferError::Encode(EncodeError::Local(StoreError::Damaged { .. }))
                    | TransferError::Encode(EncodeError::Gone),
                )) => {}
                stored => return stored,
            }
        }
        if let Some(saved) = self.saved_instead_of(record) {
            let found = find_shards(self.context, &saved).await;
            if found.is_readable(&saved) {
                return Ok(self.replace(record, saved).await?);
            }
            // Keep waiting for the silent backends without a time limit, because only the saved record refers to these
            // shards.
            if found.may_be_readable(&saved) {
                return Err(Unsettled::Silent);
            }
        }
        if !found.may_be_readable(record) {
            tracing::error!(
                datafile = %record.datafile,
                "the shards of a datafile are not where the restored metadata says, and this machine has no copy; if \
                 they were re-encoded after the backup, `qsfs recover --from-backends` finds them"
            );
        }
        Ok(self.report_missing(record, found).await?)
    }

    /// Returns the locally saved record of the same datafile, if that record describes a later stripe than `record`.
    fn saved_instead_of(&mut self, record: &EncodingRecord) -> Option<EncodingRecord> {
        let store = &self.context.store;
        let load = || block_in_place(|| SavedRecords::load(store.media(), store.dir()));
        let saved = self.saved.get_or_insert_with(load).get(&record.datafile)?;
        let contents = |of: &EncodingRecord| (of.epoch, of.stream, of.plain_bytes);
        (saved.salt != record.salt && contents(saved) == contents(record)).then(|| saved.clone())
    }

    async fn store_again(
        &mut self,
        record: &EncodingRecord,
        file: &Arc<LocalFile>,
    ) -> Result<(), Unsettled> {
        let new = match self.stored.remove(&record.datafile) {
            Some(new) => new,
            None => {
                let context = TransferContext {
                    // It is the same datafile, so it keeps its epoch.
                    epoch: HeldEpoch::new(record.epoch),
                    stored_bytes: Arc::clone(&self.mount.store.catalog().unverified().progress),
                    ..self.context.clone()
                };
                transfer(&context, file, || {}).await?.record
            }
        };
        let replaced = self.replace(record, new.clone()).await;
        // Remember the new stripe, so that the next attempt needs no upload, unless metad has refused the stripe's
        // backends.
        if !matches!(
            replaced,
            Ok(()) | Err(MetadError::NotFound(_) | MetadError::PolicyUnmet(_))
        ) {
            self.stored.insert(record.datafile, new);
        }
        Ok(replaced?)
    }

    async fn replace(
        &self,
        old: &EncodingRecord,
        mut new: EncodingRecord,
    ) -> Result<(), MetadError> {
        let context = self.context;
        new.version = old.version;
        for shard in &mut new.shards {
            shard.state = ShardState::Stored;
        }
        let replace = Mutation::ReplaceRecord {
            epoch: context.epoch.get(),
            record: new.clone(),
        };
        context.cluster.mutate(replace, COMMIT_DEADLINE).await?;
        tracing::warn!(datafile = %new.datafile, "a restored record named shards that are gone; it was replaced");
        new.version += 1;
        self.mount.committed.add([&new]);
        if let Err(error) = block_in_place(|| context.saved_records.add(&[new])) {
            tracing::warn!(%error, "cannot save the records of committed datafiles");
        }
        Ok(())
    }

    async fn report_missing(
        &self,
        record: &EncodingRecord,
        found: &ShardsFound,
    ) -> Result<(), MetadError> {
        let shards = (0..).zip(&record.shards).zip(&found.0);
        let missing = shards.filter(|(_, found)| **found == Some(false));
        let reports: Vec<_> = missing
            .map(|((shard, place), _)| ShardReport {
                volume: record.volume,
                datafile: record.datafile,
                shard,
                backend: place.backend,
                state: ShardState::Missing,
                by_scrub: false,
            })
            .collect();
        if !reports.is_empty() {
            let report = Mutation::ReportShards { reports };
            self.context.cluster.mutate(report, COMMIT_DEADLINE).await?;
        }
        Ok(())
    }
}

async fn find_shards(context: &TransferContext, record: &EncodingRecord) -> ShardsFound {
    let probes =
        (0..record.shards.len()).map(|shard| probe_shard(&context.backends, record, shard));
    ShardsFound(join_all(probes).await)
}

/// Whether a shard is on the backend that the record refers to; `None` if that backend does not answer.
async fn probe_shard(backends: &Backends, record: &EncodingRecord, shard: usize) -> Option<bool> {
    let backend = record.shards.get(shard)?.backend;
    // Skip a backend that reads currently avoid. Otherwise each record would wait for a backend that hangs.
    if backends.avoided(backend) {
        return None;
    }
    let key = Stripe::of(record)
        .ok()?
        .shard_keys(u32::try_from(shard).ok()?)
        .last()?;
    let exists = backends
        .client(backend)
        .await?
        .exists(&key.to_bytes())
        .await;
    exists.inspect_err(|_| backends.note_failed(backend)).ok()
}
