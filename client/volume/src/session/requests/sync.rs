//! `qsfs sync`: seals and pushes everything, and waits until it is committed and meets the policy.

use crate::backlog::WaitLimit;
use crate::cluster::PolicyStanding;
use crate::control::{Progress, Synced};
use crate::lease;
use crate::push::at_home::ANSWER_AGE_MAX;
use crate::push::policy::{below_policy, can_meet_policy};
use crate::push::{Pusher, SettleError, seal_open_datafiles};
use crate::session::Session;
use crate::session::damage::LostDatafiles;
use crate::session::history::stranded::USUAL_WINDOW;
use crate::store::layout::Stage;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_zstor::id::DatafileId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Time between progress reports.
const PROGRESS_EVERY: Duration = Duration::from_millis(250);
/// Time that the push task gets to answer even if the deadline has passed.
const ANSWER_WAIT_MIN: Duration = Duration::from_secs(2);
/// The reason that users are given when datafiles from earlier pushes are below policy.
const OLDER: &str = "backends that hold shards of them are down or lost: see `qsfs status`";
/// Time between checks whether re-silvering has finished.
const POLICY_LOOK_EVERY: Duration = Duration::from_millis(500);

/// The end of the text of [`SyncError::BelowPolicy`], which commands without this option remove. The control socket
/// carries the error as one text, and released mounts send these very words.
pub const ALLOW_DEGRADED_ADVICE: &str = ". With --allow-degraded this counts as success";

/// Why a sync did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// A follower has nothing to push.
    #[error("this mount is read-only: there is nothing to push")]
    ReadOnly,
    /// The local store cannot seal.
    #[error("seal open datafiles: {0}")]
    Seal(String),
    /// Not everything was committed.
    #[error(transparent)]
    Settle(#[from] SettleError),
    /// Everything is committed, some of it below policy.
    #[error(
        "everything is committed, but {datafiles} datafiles are below policy ({missing}); they are repaired when \
         that is possible{ALLOW_DEGRADED_ADVICE}"
    )]
    BelowPolicy {
        /// The number of datafiles below policy.
        datafiles: usize,
        /// What is missing for the full policy.
        missing: String,
    },
    /// Everything is committed, but older contents are lost.
    #[error("everything else is committed, but {0}")]
    Missing(String),
    /// Everything is committed, but metad does not answer whether the datafiles meet the policy.
    #[error("everything is committed, but metad does not say whether at full policy: {0}")]
    Policy(MetadError),
    /// All journals and all other datafiles meet the policy, but some file contents are damaged.
    #[error("everything else is stored at full policy, but {0}")]
    Damaged(String),
}

impl SyncError {
    /// Returns the kind of this error.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::ReadOnly => ErrorKind::ReadOnly,
            Self::Settle(error) => error.kind(),
            Self::Seal(_) => ErrorKind::Other,
            Self::BelowPolicy { .. } => ErrorKind::PolicyUnmet,
            Self::Missing(_) | Self::Damaged(_) => ErrorKind::DataUnavailable,
            Self::Policy(_) => ErrorKind::NoQuorum,
        }
    }
}

impl Session {
    /// Pushes everything written before the call and waits until it is committed.
    pub async fn sync(
        &self,
        deadline: Instant,
        allow_degraded: bool,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Synced, SyncError> {
        self.sync_within(WaitLimit::Until(deadline), allow_degraded, progress)
            .await
    }

    /// As [`Self::sync`], but the limit can be a deadline or a maximum time without progress.
    pub async fn sync_within(
        &self,
        limit: WaitLimit,
        allow_degraded: bool,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Synced, SyncError> {
        let pusher = &self.mount.pusher().ok_or_else(|| self.cannot_push())?;
        let deadline = limit.deadline(Instant::now());
        if let Some(epoch) = self.local().fenced() {
            return Err(SettleError::Fenced(epoch).into());
        }
        let mount = Arc::clone(&self.mount);
        let listing = tokio::task::spawn_blocking(move || mount.list_dead());
        // The deadline may have passed while the cluster was away, which says nothing about the disk.
        let disk_deadline = deadline.max(Instant::now() + ANSWER_WAIT_MIN);
        let listed = tokio::time::timeout_at(disk_deadline.into(), listing).await;
        listed
            .map_err(|_| SyncError::Seal("the local disk does not answer".to_owned()))?
            .map_err(|error| SyncError::Seal(error.to_string()))?;
        let target = seal_open_datafiles(self.local(), disk_deadline)
            .await
            .map_err(|error| SyncError::Seal(error.to_string()))?;
        let until = deadline.max(Instant::now() + ANSWER_WAIT_MIN);
        let retried = tokio::time::timeout_at(until.into(), pusher.retry_now()).await;
        retried.map_err(|_| SettleError::Deadline {
            waiting: self.local().catalog().all().iter().filter(|file| file.name.stage == Stage::Sealed).count(),
            why: "the records of the volume are still being read, or the local disk does not answer; try \
                again".to_owned(),
        })??;
        let total_bytes = self
            .until_committed(pusher, target, limit, progress)
            .await?;
        self.until_verified(limit, !allow_degraded).await?;
        if let Some(lease) = &self.lease() {
            let report = self.mount.client_report();
            tokio::join!(
                lease::tell(self.context.cluster.as_ref(), lease, report),
                self.stranded.update(USUAL_WINDOW)
            );
        }
        if !allow_degraded {
            self.until_offsite(limit, progress).await;
        }
        let waits = |datafiles: usize| {
            progress(Progress {
                done_bytes: total_bytes,
                total_bytes,
                blocked: format!("{datafiles} datafiles are below policy until they are repaired"),
                ..Progress::default()
            });
        };
        self.until_policy_holds(pusher, limit, allow_degraded, &waits)
            .await
    }

    /// Returns the error of a sync in a session that does not push. An offline writer must not claim that it has
    /// nothing to push, because an unmount would then look as if the state directory was no longer needed.
    fn cannot_push(&self) -> SyncError {
        match self.offline_problem() {
            Some(why) if self.holds_unpushed_changes() => {
                let files = self.local().catalog().all();
                let waiting = files
                    .iter()
                    .filter(|file| file.name.stage == Stage::Sealed)
                    .count();
                SettleError::Deadline { waiting, why }.into()
            }
            _ => SyncError::ReadOnly,
        }
    }

    /// Waits until every datafile up to `target` is committed. Returns the bytes that were left to store at first.
    async fn until_committed(
        &self,
        pusher: &Pusher,
        target: DatafileId,
        limit: WaitLimit,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<u64, SettleError> {
        let backlog = self.local().backlog();
        let begun = Instant::now();
        let deadline = || limit.deadline(backlog.progressed(begun));
        let left_bytes = || {
            let files = self.local().catalog().all().into_iter();
            let waiting =
                files.filter(|file| file.name.stage == Stage::Sealed && file.name.id <= target);
            let bytes: u64 = waiting.map(|file| file.bytes).sum();
            // The oldest datafiles are stored first, so the stored but uncommitted bytes belong to the datafiles up to
            // `target`.
            bytes.saturating_sub(backlog.uncommitted_stored_bytes())
        };
        let total_bytes = left_bytes();
        loop {
            let until = deadline().min(Instant::now() + PROGRESS_EVERY);
            let settled = pusher.settled(target, until).await;
            let status = pusher.status();
            let left_bytes = left_bytes();
            let bytes_per_s = backlog.status().bytes_per_s;
            progress(Progress {
                done_bytes: total_bytes.saturating_sub(left_bytes),
                total_bytes,
                datafiles_waiting: status.waiting.range(..=target).count() as u64,
                blocked: status.blocked.unwrap_or_default(),
                bytes_per_s,
                eta_s: (bytes_per_s > 0).then(|| left_bytes.div_ceil(bytes_per_s)),
            });
            match settled {
                Err(SettleError::Deadline { .. }) if Instant::now() < deadline() => {}
                settled => return settled.map(|()| total_bytes),
            }
        }
    }

    /// Waits while data that has stayed at home is being sent. One datafile can take longer than the limit allows
    /// without progress, so the bytes on the link count here. The caller then checks the records.
    async fn until_offsite(&self, limit: WaitLimit, progress: &(dyn Fn(Progress) + Send + Sync)) {
        let backlog = self.local().backlog();
        let mut progressed = Instant::now();
        let mut total_bytes = 0;
        if !self.context.backends.remote().is_empty() {
            self.context.refresh_offsite(Duration::MAX).await;
        }
        while backlog.offsite().is_behind_by_choice()
            && !backlog.offsite().status.is_held_up
            && can_meet_policy(&self.context)
            && Instant::now() + ANSWER_AGE_MAX < limit.deadline(progressed)
        {
            if self.context.offsite_progress().is_some() {
                progressed = Instant::now();
            }
            let waiting = backlog.offsite().status;
            total_bytes = waiting.waiting_bytes.max(total_bytes);
            progress(Progress {
                done_bytes: total_bytes - waiting.waiting_bytes,
                total_bytes,
                bytes_per_s: waiting.bytes_per_s.unwrap_or(0),
                eta_s: waiting.eta_s(),
                ..Progress::default()
            });
            tokio::time::sleep(POLICY_LOOK_EVERY).await;
            self.context.refresh_offsite(POLICY_LOOK_EVERY).await;
        }
    }

    /// After a restore of metad, waits until no datafile exists only as a local copy. With `evicted_too`, it also waits
    /// for the records of evicted datafiles, which can take long on a large volume.
    async fn until_verified(&self, limit: WaitLimit, evicted_too: bool) -> Result<(), SettleError> {
        let unverified = self.mount.store.catalog().unverified();
        let mut last = (0, 0);
        let mut progressed = Instant::now();
        loop {
            let waiting = unverified.get().datafiles.len();
            let is_complete = unverified.get().began_anew.is_none();
            if is_complete || (waiting == 0 && !evicted_too) {
                return Ok(());
            }
            if let Some(epoch) = self.local().fenced() {
                return Err(SettleError::Fenced(epoch));
            }
            let now = (waiting, unverified.progress.load(Ordering::Relaxed));
            if std::mem::replace(&mut last, now) != now {
                progressed = Instant::now();
            }
            if Instant::now() > limit.deadline(progressed) {
                let why = unverified.get().problem.clone();
                let why = why.unwrap_or_else(|| {
                    "metad was restored, and their shards are being looked for".to_owned()
                });
                return Err(SettleError::Deadline { waiting, why });
            }
            tokio::time::sleep(PROGRESS_EVERY).await;
        }
    }

    /// Fails if the datafiles below policy are all lost, because no rebuild can help them.
    async fn check_not_only_lost(&self, below_policy: usize) -> Result<(), SyncError> {
        let cluster = &self.context.cluster;
        let lost = cluster.lost_records(self.volume.id, DatafileId(0)).await;
        if lost.map_err(SyncError::Policy)?.is_empty() {
            return Ok(());
        }
        let count = cluster
            .only_unreadable(self.volume.id)
            .await
            .map_err(SyncError::Policy)?;
        if count == 0 || count < below_policy as u64 {
            return Ok(());
        }
        let text = format!(
            "{count} datafiles cannot be read completely; `qsfs fsck {}` names their files and the next step",
            self.volume.name
        );
        let lost = LostDatafiles::list(&self.context)
            .await
            .map_err(SyncError::Policy)?;
        Err(match lost.has_journals {
            true => SyncError::Missing(text),
            false => SyncError::Damaged(text),
        })
    }

    /// Waits until all datafiles meet the policy, as long as re-silvering can achieve that now. This includes older
    /// datafiles, which may have lost shards since.
    async fn until_policy_holds(
        &self,
        pusher: &Pusher,
        limit: WaitLimit,
        allow_degraded: bool,
        waits: &(dyn Fn(usize) + Send + Sync),
    ) -> Result<Synced, SyncError> {
        let mut last_count = 0;
        let mut progressed = Instant::now();
        loop {
            let status = pusher.status();
            let below = below_policy(&self.context, &status.below_policy).await;
            let below = match below {
                Err(error) if !allow_degraded => return Err(SyncError::Policy(error)),
                below => below.unwrap_or_else(|_| (*status.below_policy).clone()),
            };
            let missing = if below.is_empty() {
                String::new()
            } else {
                status.missing
            };
            if allow_degraded {
                return Ok(Synced {
                    head: status.head.datafile.0,
                    below_policy: below.len() as u64,
                    missing,
                });
            }
            let (datafiles, missing, mends) = if below.is_empty() {
                let standing = self.context.cluster.policy_standing(&self.volume.name);
                let standing = standing.await.map_err(SyncError::Policy)?;
                if standing == PolicyStanding::default() {
                    return match self.mount.missing() {
                        Some(text) => Err(SyncError::Missing(text)),
                        None => Ok(Synced {
                            head: status.head.datafile.0,
                            ..Synced::default()
                        }),
                    };
                }
                let older = usize::try_from(standing.below_policy).unwrap_or(usize::MAX);
                let mends = standing.counting || standing.resilvering;
                (older, OLDER.to_owned(), mends)
            } else {
                (below.len(), missing, can_meet_policy(&self.context))
            };
            self.check_not_only_lost(datafiles).await?;
            if datafiles < std::mem::replace(&mut last_count, datafiles) {
                progressed = Instant::now();
            }
            let in_time = Instant::now() + POLICY_LOOK_EVERY < limit.deadline(progressed);
            if !in_time || !mends {
                return Err(SyncError::BelowPolicy { datafiles, missing });
            }
            waits(datafiles);
            tokio::time::sleep(POLICY_LOOK_EVERY).await;
        }
    }
}
