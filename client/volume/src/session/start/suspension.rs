//! Lets a session in another process continue where this session stops, under a front end that keeps its caches.
//!
//! The next session recovers the state directory as after a crash, so nothing has to be pushed first. It has the same
//! holder id, so metad gives it the lease at once, and the lease is never free. It fails unless it shows what the
//! suspended session has shown; a follower may also show a later state. A shared mount that runs on the session is
//! suspended with it.

use crate::control::LimitsChange;
use crate::error::MountError;
use crate::lease;
use crate::session::Session;
use crate::session::role::Role;
use crate::store::layout::StateDir;
use qsfs_fs::filesystem::InodesInUse;
use qsfs_fs::store_api::StoreError;
use qsfs_proto::api::{MetadError, Mutation, Volume};
use qsfs_shared::SharedError;
use qsfs_shared::internal::SuspendedMount;
use qsfs_zstor::id::ClientId;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

/// How long a follower may make no progress towards the state of the suspended session.
const CATCH_UP_STALL_MAX: Duration = Duration::from_secs(60);
const CATCH_UP_LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long a shared mount may take to settle its writes while programs wait, or may make no progress before that.
const SETTLE_MAX: Duration = Duration::from_secs(60);

/// What the next session must know. Other versions of the program read the serialized form.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SuspendedSession {
    pub(in crate::session) is_writer: bool,
    epoch: u64,
    /// The epoch of the last rollback or restore of metad, after which inode numbers may mean other files.
    last_break: u64,
    /// The newest operation that programs may have seen.
    sequence: u64,
    in_use: InodesInUse,
    /// The limits that commands have set. Version 0.7.0 does not send them.
    #[serde(default)]
    pub(crate) limits: LimitsChange,
    #[serde(default)]
    pub(crate) shared: Option<SuspendedMount>,
    /// Whether the kernel's mount allows both roles. Version 0.9.0 does not send this.
    #[serde(default)]
    pub(crate) can_change_role: bool,
}

/// Why no other session could continue now.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SuspendError {
    /// A handover or a takeover is in progress, or the session is offline.
    #[error("it is offline, or is handing the volume over or taking it over; try again later")]
    RoleChanges,
    /// The session shows a state to which no recovery leads.
    #[error("it neither writes the volume nor follows its writer; `qsfs status` says why")]
    Stopped,
    /// Only this process has the contents of some open files.
    #[error(
        "programs have files open that another writer has removed; try again when these files are closed"
    )]
    RetainedFiles,
    /// Recovery may need space.
    #[error("the disk of its state directory is full; free some space and try again")]
    DiskFull,
    /// The next session would wait for the checkpoint, and programs with it.
    #[error(
        "it is fetching the newest checkpoint of the volume; try again when its log shows that this is done"
    )]
    FetchesCheckpoint,
    /// The lease could expire before the next session has it.
    #[error("it cannot renew its lease ({0}); try again when the cluster answers")]
    Lease(MetadError),
    /// The next session would not find all changes.
    #[error("it cannot save its changes: {0}")]
    Store(StoreError),
    /// A shared mount could not settle its writes.
    #[error(
        "its writes do not reach a leading mount in time; try again when `qsfs status` shows no problem and few writes"
    )]
    Unsettled,
}

/// Waits for a step in the suspension of a shared mount, for as long as `progress` changes.
async fn settled<T>(
    step: impl Future<Output = Result<T, SharedError>>,
    progress: impl Fn() -> u64,
) -> Result<T, SuspendError> {
    let mut step = std::pin::pin!(step);
    loop {
        let before = progress();
        match tokio::time::timeout(SETTLE_MAX, &mut step).await {
            Ok(Ok(done)) => return Ok(done),
            Err(_) if progress() != before => {}
            _ => return Err(SuspendError::Unsettled),
        }
    }
}

fn cannot_continue(dir: &StateDir, why: &str) -> MountError {
    MountError::StateFile {
        step: "continue the mount with state directory",
        path: dir.root().to_owned(),
        reason: format!("{why}; mount the volume again"),
    }
}

impl SuspendedSession {
    /// Fails if another client may have written since. A failed attempt to continue raises the epoch too, but keeps
    /// the lease.
    pub(in crate::session) fn check_lease(
        &self,
        volume: &Volume,
        holder: ClientId,
        dir: &StateDir,
    ) -> Result<(), MountError> {
        let is_held = volume
            .lease
            .as_ref()
            .is_some_and(|lease| lease.client == holder);
        match !self.is_writer || is_held || volume.epoch.0 == self.epoch {
            true => Ok(()),
            false => Err(cannot_continue(
                dir,
                "another client has taken the volume over",
            )),
        }
    }
}

impl Session {
    /// Does the part of [`Self::suspend`] for which programs need not wait.
    pub async fn prepare_suspension(&self) -> Result<(), SuspendError> {
        self.check_suspension()?;
        if let Some(mount) = self.shared_mount() {
            settled(mount.prepare_suspension(), || mount.report().buffered_bytes).await?;
        }
        if self.mount.role.get() == Role::Writer {
            return block_in_place(|| self.local().sync()).map_err(SuspendError::Store);
        }
        // The next session of a follower needs the backends, so this session must still reach them.
        let asked = Instant::now();
        let mut age = self.following.age.subscribe();
        let looked = age.wait_for(|age| age.current_at >= asked || !age.problem.is_empty());
        if tokio::time::timeout(CATCH_UP_STALL_MAX, looked)
            .await
            .is_err()
        {
            return Err(SuspendError::Stopped);
        }
        self.check_suspension()
    }

    fn check_suspension(&self) -> Result<(), SuspendError> {
        match self.mount.role.get() {
            Role::Writer if !self.succession.is_handing_over() => {}
            Role::Follower { .. } if self.is_following() => {}
            Role::Follower { .. } | Role::Outdated | Role::Halted | Role::Fenced => {
                return Err(SuspendError::Stopped);
            }
            _ => return Err(SuspendError::RoleChanges),
        }
        if self.local().full_disk().is_some() {
            return Err(SuspendError::DiskFull);
        }
        if self.mount.deferred.missing_bytes().is_some() {
            return Err(SuspendError::FetchesCheckpoint);
        }
        match self.filesystem.uses_retained_files() {
            true => Err(SuspendError::RetainedFiles),
            false => Ok(()),
        }
    }

    fn is_following(&self) -> bool {
        !self.filesystem.is_exclusive()
            && self.mount.gap.is_none()
            && !self.rollbacks.is_abandoned()
            && self.following.age.borrow().problem.is_empty()
    }

    /// Refuses further changes, saves the earlier ones on the local disk, and renews the lease. The front end must be
    /// idle. The process must then end without closing the volume, or call [`Self::cancel_suspension`].
    pub async fn suspend(&self) -> Result<SuspendedSession, SuspendError> {
        let suspended = self.try_suspend().await;
        suspended.inspect_err(|_| self.cancel_suspension())
    }

    async fn try_suspend(&self) -> Result<SuspendedSession, SuspendError> {
        let shared = match self.shared_mount() {
            Some(mount) => Some(settled(mount.suspend(), || 0).await?),
            None => None,
        };
        self.check_suspension()?;
        let is_writer = self.mount.role.get() == Role::Writer;
        let in_use = self.filesystem.inodes_in_use();
        if is_writer {
            block_in_place(|| self.filesystem.stop_writing());
            self.save_and_renew().await?;
        }
        Ok(SuspendedSession {
            is_writer,
            epoch: self.epoch().0,
            last_break: self.rollbacks.last_rollback_or_start().0,
            sequence: self.filesystem.namespace().applied_sequence(),
            in_use,
            limits: self.commanded_limits(),
            shared,
            can_change_role: !self.filesystem.is_exclusive() && !self.filesystem.is_read_only(),
        })
    }

    async fn save_and_renew(&self) -> Result<(), SuspendError> {
        block_in_place(|| self.local().sync()).map_err(SuspendError::Store)?;
        let renewal = Mutation::RenewLease {
            volume: self.volume.id,
            epoch: self.epoch(),
            report: self.mount.client_report(),
        };
        let renewed = self
            .context
            .cluster
            .mutate(renewal, lease::ACQUIRE_DEADLINE);
        renewed.await.map_err(SuspendError::Lease)?;
        self.check_suspension()
    }

    /// Undoes [`Self::suspend`].
    pub fn cancel_suspension(&self) {
        if self.mount.role.get() == Role::Writer {
            self.filesystem.resume_writing();
        }
        if let Some(mount) = self.shared_mount() {
            mount.cancel_suspension();
        }
    }

    /// Takes the open files of the suspended session, unless recovery has led to another state.
    pub(in crate::session) fn adopt(
        &self,
        suspended: &SuspendedSession,
        is_writer: bool,
    ) -> Result<(), MountError> {
        let continues = match is_writer {
            // A failed attempt to continue may have added operations of its own, such as those of compaction.
            true => self.recovery.sequence >= suspended.sequence,
            false => self.rollbacks.last_rollback_or_start().0 == suspended.last_break,
        };
        if !continues || self.mount.gap.is_some() {
            let why = "the volume is no longer in the state that programs have seen";
            return Err(cannot_continue(self.local().dir(), why));
        }
        self.filesystem.adopt(&suspended.in_use);
        Ok(())
    }

    /// Waits until a follower has read the tail again, so that programs never see the volume go back.
    pub(in crate::session) async fn catch_up_with(
        &self,
        suspended: &SuspendedSession,
    ) -> Result<(), MountError> {
        let namespace = self.filesystem.namespace();
        let mut reached = namespace.applied_sequence();
        let mut moved_at = Instant::now();
        while reached < suspended.sequence {
            tokio::time::sleep(CATCH_UP_LOOK_EVERY).await;
            if namespace.applied_sequence() > reached {
                reached = namespace.applied_sequence();
                moved_at = Instant::now();
            } else if moved_at.elapsed() > CATCH_UP_STALL_MAX {
                let why = "changes that programs have seen cannot be read from the tail";
                return Err(cannot_continue(self.local().dir(), why));
            }
        }
        Ok(())
    }
}
