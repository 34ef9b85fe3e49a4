//! Lists the datafiles that the cluster has lost, and gives the intact files in them their redundancy back.

pub(crate) mod accept_loss;
pub(super) mod healing;
pub(super) mod lost;

use super::mount::Mount;
use crate::compaction::CompactionError;
use crate::compaction::rescue::{HitExtents, RescueTotals};
use crate::fetch::Fetcher;
use crate::fetch::report::{ContentFaults, report_contents};
use crate::gather::cluster::decrypts;
use crate::gather::local::local_sources;
use crate::push::COMMIT_DEADLINE;
use crate::push::lost_shards::{LostShards, store_again};
use crate::push::policy::can_meet_policy;
use crate::push::transfer::TransferContext;
use qsfs_proto::api::{MetadError, Mutation};
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;

/// The most datafiles that one round rescues, so that the writer's other repairs get their turn.
const RESCUED_PER_ROUND: usize = 64;
const AGAIN_AFTER_FAILURE: Duration = Duration::from_secs(600);
/// A backend that was away may have brought further files back by then.
const AGAIN_AFTER_SUCCESS: Duration = Duration::from_secs(24 * 3_600);
/// Listing the lost datafiles may take `1 / LISTING_SHARE` of the time.
const LISTING_SHARE: u32 = 100;

/// The datafiles that the cluster cannot read, including those that only retained states have.
#[derive(Default)]
pub(super) struct LostDatafiles {
    pub(super) all: BTreeSet<DatafileId>,
    /// The datafiles with a missing or corrupt shard.
    damaged: BTreeSet<DatafileId>,
    /// The datafiles that have enough shards. Those in neither set only lack backends.
    undecryptable: BTreeSet<DatafileId>,
    pub(super) has_journals: bool,
}

impl LostDatafiles {
    pub(super) async fn list(context: &TransferContext) -> Result<Self, MetadError> {
        let mut lost = Self::default();
        loop {
            let first = lost.all.last().map_or(DatafileId(0), |last| last.next());
            let page = context.cluster.lost_records(context.volume, first).await?;
            if page.is_empty() {
                return Ok(lost);
            }
            if lost.all.is_empty() {
                context.backends.refresh(Duration::ZERO).await?;
            }
            for record in page {
                lost.all.insert(record.datafile);
                lost.has_journals |= record.stream == Stream::Meta;
                let mut states = record.shards.iter().map(|shard| shard.state);
                if LostShards::of(context).is_readable(&record) {
                    lost.undecryptable.insert(record.datafile);
                } else if states.any(|state| state != ShardState::Stored) {
                    lost.damaged.insert(record.datafile);
                }
            }
        }
    }
}

/// Keeps metad informed of the number of used datafiles without a record.
#[derive(Default)]
pub(super) struct UnrecordedReporter {
    /// The start of the cluster that has got a number, and that number.
    sent: Option<(u64, u64)>,
}

impl UnrecordedReporter {
    /// Spares a volume that was never restored or recovered the report that nothing is missing. Both raise its epoch
    /// to the time in seconds.
    pub(super) fn routine(context: &TransferContext) -> Self {
        Self {
            sent: (context.epoch.get().0 < 1 << 30).then_some((0, 0)),
        }
    }

    pub(super) async fn report(
        &mut self,
        context: &TransferContext,
        mount: &Mount,
    ) -> Result<(), MetadError> {
        let began_anew = context.cluster.began_anew();
        let unpushed_since_ms = mount.store.at_risk().oldest_ms;
        let count = block_in_place(|| mount.still_lost().settled_count(unpushed_since_ms));
        let Some(datafiles) = count.filter(|count| self.sent != Some((began_anew, *count))) else {
            return Ok(());
        };
        let report = Mutation::ReportUnrecorded {
            volume: context.volume,
            epoch: context.epoch.get(),
            datafiles,
        };
        context.cluster.mutate(report, COMMIT_DEADLINE).await?;
        self.sent = Some((began_anew, datafiles));
        Ok(())
    }
}

/// Rescues datafiles, and seals the journal that releases the emptied ones. Dropping the future stops the work.
pub(super) async fn rescue(
    mount: &Arc<Mount>,
    datafiles: BTreeSet<DatafileId>,
    hit: HitExtents,
    copies: Option<PathBuf>,
) -> Result<RescueTotals, CompactionError> {
    let cancelled = CancellationToken::new();
    let _stops = cancelled.clone().drop_guard();
    let mount = Arc::clone(mount);
    let rescuing = tokio::task::spawn_blocking(move || {
        let totals = mount
            .compaction
            .rescue(datafiles, (&hit, copies.as_deref()), &cancelled)?;
        mount.seal_journal();
        Ok(totals)
    });
    rescuing.await.unwrap_or(Err(CompactionError::Cancelled))
}

/// The rescue that a writer does by itself. It gives nothing up.
#[derive(Default)]
pub(super) struct RoutineRescue {
    next_attempts: BTreeMap<DatafileId, Instant>,
    next_listing: Option<Instant>,
}

/// Tries what heals retained states too. Returns whether the files of the datafile must be copied instead.
async fn needs_rescue(
    (context, fetcher, mount): (&TransferContext, &Fetcher, &Arc<Mount>),
    record: EncodingRecord,
    was_tried: bool,
) -> bool {
    if !LostShards::of(context).is_readable(&record) {
        return was_tried || store_again(context, fetcher, record).await.is_err();
    }
    // The memory of the machine that has reported it may be at fault, or a backend may have lied.
    let key = context.key.lock().for_earlier_states();
    // If a shard is to be rebuilt, an agent may have found that impossible.
    let is_in_place = |shard: &Shard| {
        shard.state == ShardState::Stored && context.backends.site(shard.backend).is_some()
    };
    let (data, parity) = record.shards.split_at(record.geometry.data());
    if data.iter().all(is_in_place) && decrypts(&context.backends, &record, &key).await == Ok(true)
    {
        let faults = ContentFaults {
            is_undecryptable: false,
            has_wrong_parity: !parity.iter().all(is_in_place),
        };
        report_contents(context.cluster.as_ref(), &record, faults).await;
        return false;
    }
    if record.stream == Stream::Meta {
        mount.replace_by_checkpoint(record.datafile);
    }
    true
}

impl RoutineRescue {
    /// `is_complete` says whether the local sources can store a datafile again, if they were tried.
    pub(super) async fn round(
        &mut self,
        parts @ (context, fetcher, mount): (&TransferContext, &Fetcher, &Arc<Mount>),
        is_any_lost: bool,
        is_complete: impl Fn(DatafileId) -> Option<bool>,
    ) -> Result<(), MetadError> {
        let begun = Instant::now();
        let lost = match is_any_lost {
            true if self.next_listing.is_some_and(|at| at > begun) => return Ok(()),
            true => LostDatafiles::list(context).await?,
            false => LostDatafiles::default(),
        };
        self.next_listing = Some(begun + begun.elapsed() * LISTING_SHARE);
        mount.compaction.set_lost(lost.all);
        self.next_attempts.retain(|_, at| *at > begun);
        let mut damaged = lost.damaged;
        damaged.retain(|id| is_complete(*id) != Some(true));
        let unrecorded = block_in_place(|| mount.still_lost().datafiles());
        let all = lost.undecryptable.iter().chain(&damaged).chain(&unrecorded);
        let all = all.filter(|id| !self.next_attempts.contains_key(id));
        let all = Vec::from_iter(all.copied().take(RESCUED_PER_ROUND));
        if all.is_empty() || mount.filesystem.write_period().is_none() {
            return Ok(());
        }
        context.backends.refresh(Duration::ZERO).await?;
        if !can_meet_policy(context) {
            return Ok(());
        }
        let mut due = BTreeSet::new();
        for id in all {
            let record = LostShards::of(context).record(context.volume, id).await?;
            let is_needed = match record {
                Some(record) => needs_rescue(parts, record, is_complete(id).is_some()).await,
                None => block_in_place(|| {
                    !local_sources(&context.store, fetcher.read_cache(), id).is_empty()
                }),
            };
            let pause = match is_needed {
                true if matches!(mount.filesystem.namespace().live_bytes(id), Ok(1..)) => {
                    due.insert(id);
                    continue;
                }
                true => AGAIN_AFTER_SUCCESS,
                false => AGAIN_AFTER_FAILURE,
            };
            self.next_attempts.insert(id, Instant::now() + pause);
        }
        if due.is_empty() {
            return Ok(());
        }
        let pause = match rescue(mount, due.clone(), HitExtents::Keep, None).await {
            Ok(totals) => {
                tracing::info!(
                    bytes = totals.saved_bytes,
                    "copied the intact files of damaged datafiles"
                );
                totals
                    .last_failure
                    .map_or(AGAIN_AFTER_SUCCESS, |_| AGAIN_AFTER_FAILURE)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot copy the intact files of damaged datafiles; this is tried again");
                AGAIN_AFTER_FAILURE
            }
        };
        self.next_attempts
            .extend(due.into_iter().map(|id| (id, Instant::now() + pause)));
        Ok(())
    }
}
