//! The inventory: a new writer reads all records of its volume once, page by page, before it pushes or releases
//! anything.
//!
//! The inventory tells compaction what is committed, finds datafiles that are below policy or lost, and saves the
//! records in the state directory. On a large volume, programs use the mount in the meantime.

use crate::cluster::{RECORDS_PAGE, may_lack_records};
use crate::error::MountError;
use crate::push::policy::meets_policy;
use crate::push::transfer::TransferContext;
use crate::push::unfinished;
use crate::session::history::comparison::{give_saved, live_elsewhere};
use crate::session::mount::Mount;
use crate::store::layout::Stage;
use crate::store::saved_records::{RecordsDraft, SavedRecords};
use futures::future::{BoxFuture, FutureExt};
use qsfs_disk::datafile::DatafileError;
use qsfs_proto::backoff::Backoff;
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::block_in_place;

/// If the files of a volume use fewer datafiles than this, the inventory is taken before the volume is mounted, so that
/// the mount reports lost contents from the start.
const SMALL_VOLUME_DATAFILES: usize = 10_000;
/// Pauses after metad did not answer.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(4));

/// The listing of all records of a volume, which a writer needs before it pushes.
pub(in crate::session) struct Inventory {
    pub(in crate::session) context: TransferContext,
    pub(in crate::session) mount: Arc<Mount>,
    pub(in crate::session) epoch: Epoch,
}

impl Inventory {
    /// Starts the inventory, and returns a future that yields the datafiles below policy. On a large volume, or after a
    /// failed first attempt, that future takes the inventory while the volume is mounted. Otherwise the inventory is
    /// complete when this function returns.
    pub(in crate::session) async fn begin(
        self,
    ) -> Result<BoxFuture<'static, BTreeSet<DatafileId>>, MountError> {
        block_in_place(|| self.mount.committed.watch_rewrites())?;
        // After a restore, files may be unreadable until the inventory has given metad their records.
        if self.is_restored() {
            return Ok(std::future::ready(self.take().await?).boxed());
        }
        let namespace = self.mount.filesystem.namespace();
        let is_large = block_in_place(|| namespace.uses_datafiles(SMALL_VOLUME_DATAFILES))?;
        if !is_large && let Ok(below_policy) = self.take().await {
            return Ok(std::future::ready(below_policy).boxed());
        }
        Ok(self.take_with_retries().boxed())
    }

    fn is_restored(&self) -> bool {
        may_lack_records(self.context.cluster.as_ref())
    }

    async fn take_with_retries(self) -> BTreeSet<DatafileId> {
        let mut pauses = RETRY_PAUSES;
        // Stop retrying if metad is restored in the meantime. The comparison that follows a restore lists the records
        // itself, and it needs the push task, which waits for this function.
        while !self.is_restored() && self.context.store.fenced().is_none() {
            match self.take().await {
                Ok(below_policy) => return below_policy,
                Err(error) => {
                    tracing::warn!(%error, "nothing is pushed until the records of the volume are read; it is retried");
                }
            }
            tokio::time::sleep(pauses.next_pause()).await;
        }
        BTreeSet::new()
    }

    async fn take(&self) -> Result<BTreeSet<DatafileId>, MountError> {
        let context = &self.context;
        let namespace = self.mount.filesystem.namespace();
        let media = context.store.media();
        let dir = context.store.dir();
        let mut unlisted = block_in_place(|| live_elsewhere(context, namespace))?;
        let cached = context.store.catalog().at(Stream::Data, Stage::Pushed);
        let mut cached: BTreeSet<_> = cached.iter().map(|file| file.name.id).collect();
        let mut draft = block_in_place(|| RecordsDraft::create(media, dir));
        let mut below_policy = BTreeSet::new();
        self.mount.committed.replace([]);
        let mut after = DatafileId(0);
        loop {
            let page = context
                .cluster
                .list_records(context.volume, None, after, RECORDS_PAGE);
            let page = page
                .await
                .map_err(MountError::metad("list the volume's records"))?;
            let Some(last) = page.last() else { break };
            after = last.datafile;
            for record in &page {
                unlisted.remove(&record.datafile);
                cached.remove(&record.datafile);
            }
            draft = self.add(&page, draft, &mut below_policy);
        }
        if context.cluster.began_anew() > 0 || !unlisted.is_empty() {
            let is_lost = |id| {
                unlisted.contains_key(&id)
                    || (cached.contains(&id) && !matches!(namespace.live_bytes(id), Ok(0)))
            };
            let damaged = block_in_place(|| context.store.push_unrecorded(is_lost))?;
            unlisted.retain(|id, _| context.store.catalog().get(*id).is_none());
            for id in damaged {
                unlisted.insert(id, block_in_place(|| namespace.live_bytes(id))?);
            }
        }
        let (given, lost) = give_saved(context, self.epoch, unlisted, namespace).await?;
        *self.mount.lost.lock() = lost;
        draft = self.add(&given, draft, &mut below_policy);
        block_in_place(|| {
            // Keep the previously saved records until the records of a restored metad are verified, because they may be
            // the only ones that refer to existing shards.
            if self.mount.store.catalog().unverified().is_pending() {
                draft = draft.and_then(|draft| draft.with(SavedRecords::load(media, dir).values()));
            }
            unfinished::forget_others(&context.store);
            if let Err(error) =
                draft.and_then(|draft| context.saved_records.install(media, dir, draft))
            {
                tracing::warn!(%error, "the records of committed datafiles cannot be saved; they are needed only if \
                    metad is restored from a backup");
            }
        });
        Ok(below_policy)
    }

    fn add(
        &self,
        records: &[EncodingRecord],
        draft: Result<RecordsDraft, DatafileError>,
        below_policy: &mut BTreeSet<DatafileId>,
    ) -> Result<RecordsDraft, DatafileError> {
        self.mount.committed.add(records);
        let below = records
            .iter()
            .filter(|record| !meets_policy(&self.context, record));
        below_policy.extend(below.map(|record| record.datafile));
        block_in_place(|| draft?.with(records.iter()))
    }
}
