//! Lists the datafiles that the cluster has lost, and gives the intact files in them their redundancy back.

use super::mount::Mount;
use crate::compaction::CompactionError;
use crate::compaction::rescue::{HitExtents, RescueTotals};
use crate::push::COMMIT_DEADLINE;
use crate::push::policy::can_meet_policy;
use crate::push::transfer::TransferContext;
use qsfs_proto::api::{MetadError, Mutation};
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::ShardState;
use std::collections::{BTreeMap, BTreeSet};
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
    /// The datafiles with a missing or corrupt shard. The others only lack backends.
    damaged: BTreeSet<DatafileId>,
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
            for record in page {
                lost.all.insert(record.datafile);
                lost.has_journals |= record.stream == Stream::Meta;
                if record
                    .shards
                    .iter()
                    .any(|shard| shard.state != ShardState::Stored)
                {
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
) -> Result<RescueTotals, CompactionError> {
    let cancelled = CancellationToken::new();
    let _stops = cancelled.clone().drop_guard();
    let mount = Arc::clone(mount);
    let rescuing = tokio::task::spawn_blocking(move || {
        let totals = mount.compaction.rescue(datafiles, &hit, &cancelled)?;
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

impl RoutineRescue {
    pub(super) async fn round(
        &mut self,
        context: &TransferContext,
        mount: &Arc<Mount>,
        is_any_lost: bool,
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
        // A local copy is stored again as it was, which heals retained states too.
        let due = lost.damaged.into_iter().filter(|id| {
            !self.next_attempts.contains_key(id)
                && mount.store.catalog().get(*id).is_none()
                && matches!(mount.filesystem.namespace().live_bytes(*id), Ok(1..))
        });
        let due: BTreeSet<_> = due.take(RESCUED_PER_ROUND).collect();
        if due.is_empty() || mount.filesystem.write_period().is_none() {
            return Ok(());
        }
        context.backends.refresh(Duration::ZERO).await?;
        if !can_meet_policy(context) {
            return Ok(());
        }
        let pause = match rescue(mount, due.clone(), HitExtents::Keep).await {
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
