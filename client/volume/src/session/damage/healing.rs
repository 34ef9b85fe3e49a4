//! Finds the datafiles that the cluster has lost and this mount still has, and stores them again. That needs no lease,
//! so followers do it too. The writer also copies what is left of the others to new datafiles.
//!
//! Every loss is an entry in the log of metad, so nothing is asked while that log stands still.

use crate::fetch::Fetcher;
use crate::push::lost_shards::store_again;
use crate::push::transfer::TransferContext;
use crate::session::damage::{RoutineRescue, UnrecordedReporter};
use crate::session::mount::Mount;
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
/// A follower leaves a loss to the writer at first, so that not every machine sends the same shards.
const FOLLOWER_WAITS: Duration = Duration::from_secs(10);
/// If the sources are not enough, only a change of the record or of the cache can help.
const INCOMPLETE_FOR: Duration = Duration::from_secs(24 * 3_600);

/// The next attempt to store a datafile again.
#[derive(Clone, Copy)]
struct Retry {
    at: Instant,
    pauses: Backoff,
    /// The version of the record, if the sources were not enough for it.
    incomplete_at: Option<u64>,
}

/// What only the writer does.
struct WriterHealing {
    mount: Arc<Mount>,
    rescue: RoutineRescue,
    unrecorded: UnrecordedReporter,
}

struct Healing {
    context: TransferContext,
    fetcher: Arc<Fetcher>,
    retries: BTreeMap<DatafileId, Retry>,
    writer: Option<WriterHealing>,
}

/// Runs until the future is dropped. `writer` is the mount, unless it follows.
pub(in crate::session) async fn run(
    context: TransferContext,
    fetcher: Arc<Fetcher>,
    writer: Option<Arc<Mount>>,
) {
    if context.cluster.is_read_only() {
        return std::future::pending().await;
    }
    let mut healing = Healing {
        writer: writer.map(|mount| WriterHealing {
            mount,
            rescue: RoutineRescue::default(),
            unrecorded: UnrecordedReporter::routine(&context),
        }),
        context,
        fetcher,
        retries: BTreeMap::new(),
    };
    let mut seen_index = None;
    let mut last_round_at = None;
    let mut pause = PAUSE_PER_PAGE;
    loop {
        next_tick(pause).await;
        let cluster = &healing.context.cluster;
        let index = cluster.confirmed_index().max(cluster.applied_index());
        let retries = healing.retries.values().map(|retry| retry.at);
        let is_due = retries.chain(last_round_at).any(|at| at <= Instant::now());
        // After a restore of the metadata, the verification comes first.
        if (index == seen_index && !is_due)
            || healing.context.store.catalog().unverified().is_pending()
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
    fn local_datafiles(&self) -> BTreeSet<DatafileId> {
        let read_cache = self.fetcher.read_cache();
        let mut local = read_cache.map(|one| one.datafiles()).unwrap_or_default();
        let files = self.context.store.catalog().all();
        local.extend(files.iter().map(|file| file.name.id));
        local
    }

    /// Tries all lost datafiles of which something is local. Returns the number of pages that metad has listed.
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
                local = self.local_datafiles();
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
        self.retries.retain(|id, _| lost.contains(id));
        let Some(writer) = &mut self.writer else {
            return Ok(pages);
        };
        // Metadata nodes of an earlier version refuse this report.
        if let Err(error) = writer.unrecorded.report(&self.context, &writer.mount).await {
            tracing::debug!(%error, "cannot report the datafiles without a record");
        }
        let is_complete = |id| Some(self.retries.get(&id)?.incomplete_at.is_none());
        let parts = (&self.context, &*self.fetcher, &writer.mount);
        writer.rescue.round(parts, pages > 0, is_complete).await?;
        Ok(pages)
    }

    async fn heal(&mut self, record: EncodingRecord) {
        let (datafile, stream, version) = (record.datafile, record.stream, record.version);
        let wait = match self.writer {
            Some(_) => Duration::ZERO,
            None => FOLLOWER_WAITS,
        };
        let retry = self.retries.entry(datafile).or_insert(Retry {
            at: Instant::now() + wait,
            pauses: RETRY_PAUSES,
            incomplete_at: None,
        });
        if retry.at > Instant::now() && retry.incomplete_at.is_none_or(|at| at == version) {
            return;
        }
        let stored = store_again(&self.context, &self.fetcher, record).await;
        let needs_copy = stored.as_ref().is_err_and(|error| error.needs_copy());
        retry.incomplete_at = needs_copy.then_some(version);
        // A success gets a pause too, in case that the same shard is lost again and again.
        retry.at = Instant::now()
            + match needs_copy && stream == Stream::Data {
                true => INCOMPLETE_FOR,
                false => retry.pauses.next_pause(),
            };
        let Err(error) = stored else { return };
        if let Some(writer) = &self.writer
            && needs_copy
            && stream == Stream::Meta
        {
            writer.mount.replace_by_checkpoint(datafile);
        }
        tracing::warn!(
            %datafile, %error,
            "cannot store a lost datafile again from its local copy; keep the state directory, and see `qsfs status`"
        );
    }
}
