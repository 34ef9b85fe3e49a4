//! Finds the datafiles that the cluster has lost and this writer still has, and stores them again.
//!
//! Every loss is an entry in the log of metad, so nothing is asked while that log stands still.

use super::damage::{RoutineRescue, UnrecordedReporter};
use super::mount::Mount;
use crate::push::lost_shards::{StoreAgainError, store_again};
use crate::push::transfer::TransferContext;
use qsfs_proto::api::MetadError;
use qsfs_proto::backoff::Backoff;
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The pause for each page of lost records in the last round, which limits the traffic after a large loss.
const PAUSE_PER_PAGE: Duration = Duration::from_secs(8);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The leader assesses records some time after a change, so a last round follows when the log has rested this long.
const ASSESSED_WITHIN: Duration = Duration::from_secs(60);
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3_600));

struct Healing {
    context: TransferContext,
    mount: Arc<Mount>,
    /// The local datafiles that could not be stored again, with the time of the next attempt and the further pauses.
    retries: BTreeMap<DatafileId, (Instant, Backoff)>,
    rescue: RoutineRescue,
    unrecorded: UnrecordedReporter,
}

/// Runs until the future is dropped.
pub(super) async fn run(context: TransferContext, mount: Arc<Mount>) {
    let mut healing = Healing {
        unrecorded: UnrecordedReporter::routine(&context),
        context,
        mount,
        retries: BTreeMap::new(),
        rescue: RoutineRescue::default(),
    };
    let mut seen_index = None;
    let mut last_round_at = None;
    let mut pause = PAUSE_PER_PAGE;
    loop {
        next_tick(pause).await;
        let cluster = &healing.context.cluster;
        let index = cluster.confirmed_index().max(cluster.applied_index());
        let retries = healing.retries.values().map(|(at, _)| *at);
        let is_due = retries.chain(last_round_at).any(|at| at <= Instant::now());
        // After a restore of the metadata, the verification comes first.
        if (index == seen_index && !is_due)
            || healing.mount.store.catalog().unverified().is_pending()
        {
            continue;
        }
        match healing.round().await {
            Ok(pages) => {
                pause = (PAUSE_PER_PAGE * pages.max(1)).min(PAUSE_MAX);
                last_round_at = (index != seen_index).then(|| Instant::now() + ASSESSED_WITHIN);
                seen_index = index;
            }
            Err(error) => tracing::debug!(%error, "cannot ask which datafiles are lost"),
        }
    }
}

impl Healing {
    /// Tries all lost datafiles that are local. Returns the number of pages that metad has listed.
    async fn round(&mut self) -> Result<u32, MetadError> {
        let mut local = BTreeSet::new();
        let mut lost = BTreeSet::new();
        let mut next = Some(DatafileId(0));
        let mut pages = 0;
        while let Some(first) = next {
            let page = self
                .context
                .cluster
                .lost_records(self.context.volume, first)
                .await?;
            let Some(last) = page.last().map(|record| record.datafile) else {
                break;
            };
            if pages == 0 {
                local.extend(
                    self.context
                        .store
                        .catalog()
                        .all()
                        .iter()
                        .map(|file| file.name.id),
                );
            }
            pages += 1;
            next = local.range(last..).copied().find(|id| *id > last);
            for record in page {
                if local.contains(&record.datafile) {
                    lost.insert(record.datafile);
                    self.heal(record).await;
                }
            }
        }
        // Metadata nodes of an earlier version refuse this report.
        if let Err(error) = self.unrecorded.report(&self.context, &self.mount).await {
            tracing::debug!(%error, "cannot report the datafiles without a record");
        }
        self.retries.retain(|id, _| lost.contains(id));
        self.rescue
            .round(&self.context, &self.mount, pages > 0)
            .await?;
        Ok(pages)
    }

    async fn heal(&mut self, record: EncodingRecord) {
        let datafile = record.datafile;
        let stream = record.stream;
        let retry = self.retries.get(&datafile).copied();
        let file = self.context.store.catalog().get(datafile);
        let Some(file) = file.filter(|_| retry.is_none_or(|(at, _)| at <= Instant::now())) else {
            return;
        };
        // A success gets a pause too, in case that the same shard is lost again and again.
        let stored = store_again(&self.context, record, file).await;
        let mut pauses = retry.map_or(RETRY_PAUSES, |(_, pauses)| pauses);
        self.retries
            .insert(datafile, (Instant::now() + pauses.next_pause(), pauses));
        let Err(error) = stored else { return };
        if stream == Stream::Meta
            && matches!(
                error,
                StoreAgainError::OtherBytes | StoreAgainError::UnknownHashes
            )
        {
            self.mount.replace_by_checkpoint(datafile);
        }
        tracing::warn!(
            %datafile, %error,
            "cannot store a lost datafile again from its local copy; keep the state directory, and see `qsfs status`"
        );
    }
}
