//! The writer's part of `qsfs fsck --accept-loss --apply`.
//!
//! ```text
//! store local copies again -> rescue contents, and replace journals by a checkpoint -> wait for their release
//!     -> tell metad about the lost records that retention still holds
//! ```

use super::damage::{LostDatafiles, rescue};
use super::{Session, SyncError};
use crate::backlog::WaitLimit;
use crate::compaction::CompactionError;
use crate::compaction::rescue::HitExtents;
use crate::control::Progress;
use crate::push::COMMIT_DEADLINE;
use crate::push::lost_shards::store_again;
use crate::push::policy::can_meet_policy;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Backend, Intent, MetadError, Mutation, Verdict};
use qsfs_zstor::id::{BackendId, DatafileId, Stream};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

const RECORDS_PER_REQUEST: usize = 256;
/// Files may change during a rescue, so it is repeated until this many rounds in a row have released nothing.
const IDLE_ROUNDS_MAX: u32 = 4;
/// How long a round waits for releases and for a checkpoint, which follow the commit of its journal.
const RELEASE_WAIT: Duration = Duration::from_secs(1);
const PUSH_LIMIT: WaitLimit = WaitLimit::NoProgressFor(Duration::from_secs(600));
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_secs(3_600);
const PROGRESS_EVERY: Duration = Duration::from_millis(500);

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
            Self::Away(_) | Self::Unverified | Self::Unfinished { .. } => {
                ErrorKind::DataUnavailable
            }
            Self::BelowPolicy => ErrorKind::PolicyUnmet,
            Self::Rescue(_) => ErrorKind::Other,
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
    /// Accepts the loss in all datafiles that metad knows to be unreadable, and in those that a check has `found`.
    /// `gone` names lost backends that will not return.
    #[doc(hidden)]
    pub async fn accept_loss(
        &self,
        found: &[u64],
        gone: &[u64],
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<AcceptedLoss, AcceptLossError> {
        let context = &self.context;
        let gone = gone_backends(&context.cluster.backends().await?, gone)?;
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
            self.store_local_copies().await?;
            let mut lost = LostDatafiles::list(context).await?.all;
            lost.extend(found.iter().copied().map(DatafileId));
            let accepted = self
                .release_lost(Vec::from_iter(lost), HitExtents::MarkLost { gone })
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

    /// Heals the datafiles that are local, because a rescue would leave them damaged in retained states.
    async fn store_local_copies(&self) -> Result<(), MetadError> {
        let context = &self.context;
        for datafile in LostDatafiles::list(context).await?.all {
            if let Some(file) = self.local().catalog().get(datafile)
                && let Some(record) = context
                    .cluster
                    .records(context.volume, &[datafile])
                    .await?
                    .pop()
                && let Err(error) = store_again(context, record, file).await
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

    async fn release_lost(
        &self,
        lost: Vec<DatafileId>,
        hit: HitExtents,
    ) -> Result<AcceptedLoss, AcceptLossError> {
        let mut left = self.present(lost).await?;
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
            let totals = rescue(&self.mount, left.keys().copied().collect(), hit.clone()).await?;
            accepted.saved_bytes += totals.saved_bytes;
            accepted.lost_bytes += totals.lost_bytes;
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
            left = self.present(left.into_keys().collect()).await?;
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
