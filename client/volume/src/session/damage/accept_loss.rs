//! The writer's part of `qsfs fsck --accept-loss --apply`.
//!
//! ```text
//! store local copies again -> rescue contents, and replace journals by a checkpoint -> wait for their release
//!     -> tell metad about the lost records that retention still holds
//! ```

use crate::backlog::WaitLimit;
use crate::compaction::CompactionError;
use crate::compaction::rescue::{HitExtents, LossEvidence};
use crate::control::Progress;
use crate::push::COMMIT_DEADLINE;
use crate::push::lost_shards::{LostShards, store_again};
use crate::push::policy::can_meet_policy;
use crate::session::damage::{LostDatafiles, UnrecordedReporter, rescue};
use crate::session::{Session, SyncError};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Backend, Intent, MetadError, Mutation, Verdict};
use qsfs_zstor::id::{BackendId, DatafileId, Stream};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const RECORDS_PER_REQUEST: usize = 256;
/// Files may change during a rescue, so it is repeated until this many rounds in a row have released nothing.
const IDLE_ROUNDS_MAX: u32 = 6;
/// How long a round waits for releases and for a checkpoint, which follow the commit of its journal.
const RELEASE_WAIT: Duration = Duration::from_secs(1);
/// The pause between the two reads that must agree on a loss. It outlasts a hiccup, and lets an agent test its disk.
const CONFIRM_AFTER: Duration = Duration::from_secs(15);
/// How long the agents then get to report their disks as healthy.
const HEALTHY_WITHIN: Duration = Duration::from_secs(60);
const PUSH_LIMIT: WaitLimit = WaitLimit::NoProgressFor(Duration::from_secs(600));
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_secs(3_600);
const PROGRESS_EVERY: Duration = Duration::from_millis(500);

/// What the owner has agreed to give up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossConsent {
    /// The datafiles in which a check has found lost bytes. `None` only lets the writer store the names again.
    pub damaged: Option<Vec<u64>>,
    /// Lost backends that will not return.
    pub gone: Vec<u64>,
    /// A directory with what mirrors and old disks have of these datafiles. Each object is named after its id.
    pub copies: Option<PathBuf>,
    /// If there are any, the writer only copies the intact files out of these datafiles, and gives nothing up.
    #[serde(default)]
    pub to_rescue: Vec<u64>,
}

/// What accepting a loss has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedLoss {
    /// Bytes that were copied from damaged datafiles.
    pub saved_bytes: u64,
    /// Bytes that were marked as lost.
    pub lost_bytes: u64,
    /// Damaged datafiles that stay until their retained states expire.
    pub retained_datafiles: u64,
}

/// Why a loss was not accepted, or only in part.
#[derive(Debug, thiserror::Error)]
pub enum AcceptLossError {
    /// The owner has not said that an absent backend is gone.
    #[error(
        "backend {0} is away, and may have the missing data, so nothing is given up. Bring it back. If it is gone for \
         good, run `qsfs backend give-up {0} --apply`, and add `--gone {0}` to this command"
    )]
    Away(BackendId),
    /// Reads may have failed because a whole disk does.
    #[error(
        "backend {0} is failing, so more may be readable later; see `qsfs status`, and run this again"
    )]
    Failing(BackendId),
    /// The writer cannot see what the command has taken from other sources.
    #[error("the writer cannot read {}: {}; run this on its machine, and as its user", .0.display(), .1)]
    Copies(PathBuf, std::io::Error),
    /// The copies would be below the policy.
    #[error(
        "the backends cannot store the saved data at full policy; replace or add a disk, and run this again"
    )]
    BelowPolicy,
    /// The records may be outdated.
    #[error(
        "the metadata was restored, and the writer still looks for shards; run this again after `qsfs sync`"
    )]
    Unverified,
    /// Some damaged datafiles are still in use.
    #[error("{datafiles} damaged datafiles are left ({reason}); run this again to continue")]
    Unfinished {
        /// How many are left.
        datafiles: usize,
        /// The last failure.
        reason: String,
    },
    /// The copies cannot be made.
    #[error("saving the rest of the damaged datafiles: {0}; run this again to continue")]
    Rescue(#[from] CompactionError),
    /// The copies cannot be pushed.
    #[error(transparent)]
    Sync(#[from] SyncError),
    /// metad has refused or not answered.
    #[error(transparent)]
    Metad(#[from] MetadError),
}

impl AcceptLossError {
    /// Returns the kind, from which the exit code follows.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Away(_) | Self::Failing(_) | Self::Unverified | Self::Unfinished { .. } => {
                ErrorKind::DataUnavailable
            }
            Self::BelowPolicy => ErrorKind::PolicyUnmet,
            Self::Rescue(_) | Self::Copies(..) => ErrorKind::Other,
            Self::Sync(error) => error.kind(),
            Self::Metad(error) => error.kind(),
        }
    }
}

/// Returns the backends that are gone for good: the retired ones, and the lost ones that the owner has replaced or
/// `named`. Fails if any other backend is away, because even one that no record names may have a former copy.
pub fn gone_backends(
    backends: &[Backend],
    named: &[u64],
) -> Result<BTreeSet<BackendId>, AcceptLossError> {
    let judge = |backend: &Backend| match (backend.intent, backend.verdict) {
        (Intent::Retire, _) | (Intent::Drain, Verdict::Lost) => Some(Ok(backend.id)),
        (_, Verdict::Lost) if named.contains(&backend.id.0) => Some(Ok(backend.id)),
        (_, Verdict::Down | Verdict::Lost) => Some(Err(AcceptLossError::Away(backend.id))),
        _ => None,
    };
    backends.iter().filter_map(judge).collect()
}

impl Session {
    /// Saves what is left of all unreadable datafiles, and gives up the rest of those that `consent` names.
    #[doc(hidden)]
    pub async fn accept_loss(
        &self,
        consent: &LossConsent,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<AcceptedLoss, AcceptLossError> {
        let context = &self.context;
        let gone = match consent.to_rescue.is_empty() {
            true => gone_backends(&context.cluster.backends().await?, &consent.gone)?,
            false => BTreeSet::new(),
        };
        if let Some(dir) = &consent.copies {
            let listed = dir.read_dir();
            listed.map_err(|error| AcceptLossError::Copies(dir.clone(), error))?;
        }
        context.backends.refresh(Duration::ZERO).await?;
        self.sync_within(PUSH_LIMIT, true, progress).await?;
        if self.local().catalog().unverified().is_pending() {
            return Err(AcceptLossError::Unverified);
        }
        let copied_before = self.mount.compaction.copied_bytes();
        let reporting = async {
            loop {
                let done_bytes = self.mount.compaction.copied_bytes() - copied_before;
                progress(Progress {
                    done_bytes,
                    total_bytes: done_bytes,
                    ..Progress::default()
                });
                tokio::time::sleep(PROGRESS_EVERY).await;
            }
        };
        let accepting = async {
            if !consent.to_rescue.is_empty() {
                return self.rescue_only(consent).await;
            }
            self.store_local_copies().await?;
            let mut lost = LostDatafiles::list(context).await?.all;
            let Some(damaged) = &consent.damaged else {
                let mut journals = self.present(Vec::from_iter(lost)).await?;
                journals.retain(|_, stream| *stream == Stream::Meta);
                return self
                    .release_lost(journals.into_keys().collect(), HitExtents::Keep, None)
                    .await;
            };
            let damaged = BTreeSet::from_iter(damaged.iter().copied().map(DatafileId));
            lost.extend(&damaged);
            let hit = HitExtents::MarkLost(Arc::new(LossEvidence {
                damaged,
                gone,
                seen: Default::default(),
            }));
            let copies = consent.copies.clone();
            let accepted = self.release_lost(Vec::from_iter(lost), hit, copies).await?;
            UnrecordedReporter::default()
                .report(context, &self.mount)
                .await?;
            Ok(AcceptedLoss {
                retained_datafiles: self.accept_retained().await?,
                ..accepted
            })
        };
        tokio::select! {
            accepted = accepting => accepted,
            () = self.tasks.cancelled() => Err(CompactionError::Cancelled.into()),
            never = reporting => never,
        }
    }

    /// Copies the files that the given sources complete to new datafiles, and pushes them.
    async fn rescue_only(&self, consent: &LossConsent) -> Result<AcceptedLoss, AcceptLossError> {
        if !can_meet_policy(&self.context) {
            return Err(AcceptLossError::BelowPolicy);
        }
        let datafiles = consent.to_rescue.iter().copied().map(DatafileId).collect();
        let copies = consent.copies.clone();
        let totals = rescue(&self.mount, datafiles, HitExtents::Keep, copies).await?;
        self.sync_within(PUSH_LIMIT, true, &|_| {}).await?;
        // The datafiles that have become unused are released after that commit.
        tokio::time::sleep(RELEASE_WAIT).await;
        UnrecordedReporter::default()
            .report(&self.context, &self.mount)
            .await?;
        match totals.last_failure {
            Some((datafile, error)) => Err(AcceptLossError::Unfinished {
                datafiles: consent.to_rescue.len(),
                reason: format!("datafile {datafile}: {error}"),
            }),
            None => Ok(AcceptedLoss {
                saved_bytes: totals.saved_bytes,
                ..AcceptedLoss::default()
            }),
        }
    }

    /// Heals the datafiles that this machine can complete, because a rescue leaves them damaged in retained states.
    async fn store_local_copies(&self) -> Result<(), MetadError> {
        let context = &self.context;
        for datafile in LostDatafiles::list(context).await?.all {
            let record = LostShards::of(context)
                .record(context.volume, datafile)
                .await?;
            if let Some(record) = record
                && let Err(error) = store_again(context, &self.fetcher, record).await
            {
                tracing::info!(%datafile, %error, "a lost datafile cannot be stored again, so it is rewritten");
            }
        }
        Ok(())
    }

    /// Returns those of the datafiles that the present has.
    async fn present(
        &self,
        datafiles: Vec<DatafileId>,
    ) -> Result<BTreeMap<DatafileId, Stream>, MetadError> {
        let mut present = BTreeMap::new();
        for page in datafiles.chunks(RECORDS_PER_REQUEST) {
            let records = self
                .context
                .cluster
                .records(self.context.volume, page)
                .await?;
            present.extend(
                records
                    .iter()
                    .map(|record| (record.datafile, record.stream)),
            );
        }
        Ok(present)
    }

    /// Like [`Self::present`], and adds the datafiles that files use although they have no record.
    async fn in_use(
        &self,
        datafiles: Vec<DatafileId>,
    ) -> Result<BTreeMap<DatafileId, Stream>, MetadError> {
        let mut used = self.present(datafiles.clone()).await?;
        let lost = self.mount.still_lost();
        let unrecorded = datafiles.into_iter().filter(|id| lost.contains(*id));
        used.extend(unrecorded.map(|id| (id, Stream::Data)));
        Ok(used)
    }

    async fn release_lost(
        &self,
        lost: Vec<DatafileId>,
        hit: HitExtents,
        copies: Option<PathBuf>,
    ) -> Result<AcceptedLoss, AcceptLossError> {
        let mut left = self.in_use(lost).await?;
        if !left.is_empty() && !can_meet_policy(&self.context) {
            return Err(AcceptLossError::BelowPolicy);
        }
        let checkpoint_wanted = &self.mount.checkpoint_wanted;
        checkpoint_wanted.fetch_or(
            left.values().any(|stream| *stream == Stream::Meta),
            Ordering::AcqRel,
        );
        let mut accepted = AcceptedLoss::default();
        let mut idle_rounds = 0;
        while !left.is_empty() {
            let totals = rescue(
                &self.mount,
                left.keys().copied().collect(),
                hit.clone(),
                copies.clone(),
            )
            .await?;
            accepted.saved_bytes += totals.saved_bytes;
            accepted.lost_bytes += totals.lost_bytes;
            if let HitExtents::MarkLost(evidence) = &hit
                && !evidence.seen.lock().is_empty()
            {
                self.wait_for_healthy_disks(&evidence.gone).await?;
            }
            let begun = tokio::time::Instant::now();
            while idle_rounds == 0
                && checkpoint_wanted.load(Ordering::Acquire)
                && begun.elapsed() < CHECKPOINT_WAIT_MAX
            {
                tokio::time::sleep(RELEASE_WAIT).await;
            }
            self.sync_within(PUSH_LIMIT, true, &|_| {}).await?;
            tokio::time::sleep(RELEASE_WAIT).await;
            let before = left.len();
            left = self.in_use(left.into_keys().collect()).await?;
            idle_rounds = if left.len() < before {
                0
            } else {
                idle_rounds + 1
            };
            if idle_rounds == IDLE_ROUNDS_MAX {
                let reason = match totals.last_failure {
                    Some((datafile, error)) => format!("datafile {datafile}: {error}"),
                    None => "see the log of the mount".to_owned(),
                };
                return Err(AcceptLossError::Unfinished {
                    datafiles: before,
                    reason,
                });
            }
        }
        Ok(accepted)
    }

    /// Waits for a pause, and then until the agents call all disks healthy.
    async fn wait_for_healthy_disks(
        &self,
        gone: &BTreeSet<BackendId>,
    ) -> Result<(), AcceptLossError> {
        tokio::time::sleep(CONFIRM_AFTER).await;
        let deadline = tokio::time::Instant::now() + HEALTHY_WITHIN;
        loop {
            let facts = self.context.cluster.backend_facts().await?;
            let is_healthy =
                |id: &BackendId| facts.iter().any(|one| one.backend == *id && one.healthy);
            let mut ids = self
                .context
                .cluster
                .backends()
                .await?
                .into_iter()
                .map(|backend| backend.id);
            match ids.find(|id| !gone.contains(id) && !is_healthy(id)) {
                None => return Ok(()),
                Some(id) if tokio::time::Instant::now() >= deadline => {
                    return Err(AcceptLossError::Failing(id));
                }
                Some(_) => tokio::time::sleep(RELEASE_WAIT).await,
            }
        }
    }

    /// Returns the number of lost datafiles that only retained states have.
    async fn accept_retained(&self) -> Result<u64, MetadError> {
        let context = &self.context;
        let mut held = Vec::from_iter(LostDatafiles::list(context).await?.all);
        let present = self.present(held.clone()).await?;
        held.retain(|id| !present.contains_key(id));
        for page in held.chunks(RECORDS_PER_REQUEST) {
            let accept = Mutation::AcceptLoss {
                volume: context.volume,
                epoch: context.epoch.get(),
                datafiles: page.to_vec(),
            };
            context.cluster.mutate(accept, COMMIT_DEADLINE).await?;
        }
        Ok(held.len() as u64)
    }
}
