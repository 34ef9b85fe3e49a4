//! Answers the requests of the control socket.

use super::shared::commands::{self, Reads};
use super::watchers::Watchers;
use super::{DetachError, Frontend};
use crate::access_grants::confirm::Confirmation;
use crate::access_keys::AccessKeyAction;
use crate::backlog::WaitLimit;
use crate::control::server::{Handler, Refusal};
use crate::control::{
    Answer, BUSY, DAMAGED, LEFT_BELOW_POLICY, Progress, Request, STRANDED, SnapshotAction,
};
use crate::error::MountError;
use crate::pins::{PinError, Pins};
use crate::push::SettleError;
use crate::session::{Session, SyncError, snapshot_error};
use crate::stranded::queued::unexported_trees;
use async_trait::async_trait;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::namespace::ApplyError;
use qsfs_proto::ErrorKind;
use qsfs_shared::{SharedError, SharedMount};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// How long a sync waits without progress if the request specifies no timeout.
const SYNC_LIMIT: WaitLimit = WaitLimit::NoProgressFor(Duration::from_secs(600));
/// Upper limit of requested timeouts.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// For how long the unmount of a busy mount is retried. Programs such as `df` and file managers use every mount for a
/// moment.
const BUSY_PATIENCE: Duration = Duration::from_secs(1);
/// Pause between two attempts to unmount.
const BUSY_LOOK_EVERY: Duration = Duration::from_millis(50);

/// Time between two signs of life during a scan of the snapshots.
const SCAN_PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Answers requests for one mount.
pub(super) struct ControlHandler {
    pub(super) session: Arc<Session>,
    pub(super) frontend: Arc<dyn Frontend>,
    pub(super) pins: Arc<Pins>,
    pub(super) watchers: Watchers,
}

#[async_trait]
impl Handler for ControlHandler {
    async fn handle(
        &self,
        request: Request,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Answer, Refusal> {
        let shared = self.session.shared_mount();
        let Some(mount) = shared else {
            return self.handle_here(request, progress).await;
        };
        if let Request::Unmount { timeout_ms } = request {
            return self.unmount_shared(&mount, timeout_ms, progress).await;
        }
        // A request must not keep a session alive that is to be replaced.
        tokio::select! {
            biased;
            answer = self.handle_shared(&mount, request, progress) => answer,
            () = self.session.until_stopped() => Err(failed("the mount ends or recovers; repeat the command")),
        }
    }
}

impl ControlHandler {
    async fn handle_shared(
        &self,
        mount: &Arc<SharedMount>,
        request: Request,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Answer, Refusal> {
        match commands::reads(&request) {
            Reads::Nothing => {}
            Reads::OwnChanges => mount.settle_answered().await.map_err(failed)?,
            Reads::AllChanges => {
                commands::with_progress(mount, &progress, mount.catch_up_with_all())
                    .await
                    .map(drop)
                    .map_err(failed)?
            }
            Reads::ReleasedTrees => commands::with_progress(mount, &progress, mount.recall_all())
                .await
                .map_err(failed)?,
        }
        if !commands::needs_leader(&request) {
            return self.handle_here(request, progress).await;
        }
        if let Err(error) = commands::with_progress(mount, &progress, mount.flush_all()).await
            && commands::follows_changes(&request)
        {
            return Err(unsent(mount, &error));
        }
        let is_sync = matches!(request, Request::Sync { .. });
        let answer = if mount.leads() {
            let answer = self.handle_here(request, progress).await?;
            mount.settle().await.map_err(failed)?;
            answer
        } else {
            commands::send(mount, &request, progress).await?
        };
        match self.stranded().filter(|_| is_sync) {
            Some(refusal) => Err(refusal),
            None => Ok(answer),
        }
    }

    /// A refusal makes `qsfs umount` unmount by itself, and fail.
    async fn unmount_shared(
        &self,
        mount: &Arc<SharedMount>,
        timeout_ms: Option<u64>,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Answer, Refusal> {
        // Without a queue, even a mount that is cut off ends at once.
        if mount.queue_backlog().0 > 0 {
            let limit = timeout_ms.map_or(TIMEOUT_MAX, Duration::from_millis);
            let sending = commands::with_progress(mount, &progress, mount.settle_answered());
            let sent = tokio::select! {
                sent = tokio::time::timeout(limit, sending) => sent,
                () = self.session.until_stopped() => return Err(failed("the mount ends or recovers")),
            };
            let late = "the changes that --write-behind has queued are not sent yet";
            let sent = sent.map_err(|_| Refusal::new("DEADLINE", ErrorKind::Other, late))?;
            sent.map_err(|error| unsent(mount, &error))?;
        }
        let Some(refusal) = self.stranded() else {
            return self
                .handle_here(Request::Unmount { timeout_ms }, progress)
                .await;
        };
        match self.sync(timeout_ms, true, progress).await {
            Err(unpushed) if unpushed.code != "READ_ONLY" => Err(unpushed),
            _ => Err(refusal),
        }
    }

    /// Returns the refusal to confirm all changes, if some are stranded and the user has not dealt with them.
    fn stranded(&self) -> Option<Refusal> {
        let dir = self.session.local().dir();
        let tree = unexported_trees(dir).into_iter().next()?;
        let text = format!(
            "the volume lacks changes that --write-behind could not send, for example those in {}; get them with \
             `qsfs cache export --state-dir {root} --to DIR`, or give them up with `qsfs cache discard --state-dir \
             {root}`",
            tree.display(),
            root = dir.root().display()
        );
        Some(Refusal::new(STRANDED, ErrorKind::Other, text))
    }

    /// Answers a request without asking the leader of shared mounts.
    pub(super) async fn handle_here(
        &self,
        request: Request,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Answer, Refusal> {
        match request {
            Request::Sync {
                timeout_ms,
                allow_degraded,
            } => self.sync(timeout_ms, allow_degraded, progress).await,
            Request::Evict => self.evict().await,
            Request::UseKit { path } => self
                .session
                .use_kit(&path)
                .await
                .map(|()| Answer::KitInUse)
                .map_err(|error| mount_refusal(&error)),
            Request::Reencrypt => {
                let tell = move |step| drop(progress.try_send(step));
                let done = self.session.reencrypt(&tell).await;
                done.map(|bytes| Answer::Reencrypted { bytes })
                    .map_err(|error| mount_refusal(&error))
            }
            Request::AcceptLoss { consent } => {
                let tell = move |step| drop(progress.try_send(step));
                let done = self.session.accept_loss(&consent, &tell).await;
                done.map(Answer::LossAccepted)
                    .map_err(|error| Refusal::new("FAILED", error.kind(), error))
            }
            Request::Info { path } => self.info(&path).await,
            Request::LocalParts { path } => self.local_parts(path).await,
            Request::Warm { path } => {
                let tell = move |step| drop(progress.try_send(step));
                Ok(Answer::Warmed(self.pins.warm(path, &tell).await?))
            }
            Request::Pin { path } => Ok(Answer::Pins(self.pins.pin(path).await?)),
            Request::Unpin { path } => Ok(Answer::Pins(self.pins.unpin(path).await?)),
            Request::Pins => Ok(Answer::Pins(self.pins.list().await?)),
            Request::AccessKeys { action } => self.access_keys(action).await,
            Request::ConfirmGrants { confirmation } => self.confirm_grants(confirmation).await,
            Request::Watch { path, since, waits } => self
                .watchers
                .next(&self.session, &path, since, waits)
                .await
                .map(Answer::Watched),
            Request::Report => Ok(self.report()),
            Request::Metrics => Ok(Answer::Metrics {
                text: qsfs_metrics::render(),
            }),
            Request::Limit { change } => {
                self.session.command_limits(&change);
                tracing::info!(limits = ?self.session.limits(), "the limits of the mount were changed");
                Ok(self.report())
            }
            Request::Snapshots {
                action: action @ SnapshotAction::List,
            } => {
                let listing = self.session.snapshots(action);
                self.scan(listing, &progress).await.map(Answer::Snapshots)
            }
            Request::Snapshots { action } => {
                let done = self.session.snapshots(action).await;
                done.map(Answer::Snapshots)
                    .map_err(|error| snapshot_refusal(&error))
            }
            Request::SnapshotSettings => {
                let done = self.session.snapshot_settings().await;
                done.map(Answer::Snapshots)
                    .map_err(|error| snapshot_refusal(&error))
            }
            Request::SnapshotRemoval { names } => {
                let measuring = self.session.snapshot_removal(names);
                let effect = self.scan(measuring, &progress).await;
                effect.map(Answer::SnapshotRemoval)
            }
            Request::FindVersions { pattern, limit } => {
                let search = self.session.find_versions(pattern, limit);
                self.scan(search, &progress).await.map(Answer::Versions)
            }
            Request::Space => match self.session.space_report().await {
                Ok(report) => Ok(Answer::Space(report)),
                Err(error) => Err(failed(error)),
            },
            Request::Quota { path, change } => match self.session.quota(path, change).await {
                Ok(quota) => Ok(Answer::Quota { quota }),
                Err(error) => Err(failed(error)),
            },
            Request::Changes { from, to } => match self.session.changes(from, to).await {
                Ok(changes) => Ok(Answer::Changes { changes }),
                Err(error) => Err(snapshot_refusal(&error)),
            },
            Request::Unmount { timeout_ms } => self.push_and_unmount(timeout_ms, progress).await,
        }
    }

    /// Runs a scan of the snapshots. Reports progress meanwhile, because only then does the server notice that the
    /// command has ended.
    async fn scan<T>(
        &self,
        scan: impl Future<Output = Result<T, FsError>>,
        progress: &mpsc::Sender<Progress>,
    ) -> Result<T, Refusal> {
        let mut scan = std::pin::pin!(scan);
        loop {
            tokio::select! {
                found = &mut scan => return found.map_err(|error| snapshot_refusal(&error)),
                () = self.session.until_stopped() => {
                    return Err(failed("the mount ends or recovers; repeat the command"));
                }
                () = tokio::time::sleep(SCAN_PROGRESS_EVERY) => drop(progress.try_send(Progress::default())),
            }
        }
    }

    fn report(&self) -> Answer {
        let mut report = self.session.report();
        report.mountpoint = self
            .frontend
            .mount_point()
            .map(Path::to_owned)
            .unwrap_or_default();
        Answer::Report(Box::new(report))
    }

    async fn sync(
        &self,
        timeout_ms: Option<u64>,
        allow_degraded: bool,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Answer, Refusal> {
        let limit = timeout_ms.map_or(SYNC_LIMIT, |ms| {
            WaitLimit::Until(Instant::now() + Duration::from_millis(ms).min(TIMEOUT_MAX))
        });
        let tell = move |step| {
            // Progress is dropped if the client does not read it.
            let _ = progress.try_send(step);
        };
        let synced = self.session.sync_within(limit, allow_degraded, &tell).await;
        synced.map(Answer::Synced).map_err(|error| refusal(&error))
    }

    async fn push_and_unmount(
        &self,
        timeout_ms: Option<u64>,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Answer, Refusal> {
        match self.sync(timeout_ms, true, progress.clone()).await {
            Err(refusal) if refusal.code != "READ_ONLY" => return Err(refusal),
            Ok(Answer::Synced(synced)) if synced.below_policy > 0 => {
                let last = Progress {
                    blocked: LEFT_BELOW_POLICY.to_owned(),
                    ..Progress::default()
                };
                let _ = progress.send(last).await;
            }
            _ => {}
        }
        self.unmount().await
    }

    /// Unmounts unless the mount is in use. The process then ends, as it does after any other unmount.
    async fn unmount(&self) -> Result<Answer, Refusal> {
        let deadline = Instant::now() + BUSY_PATIENCE;
        loop {
            let frontend = Arc::clone(&self.frontend);
            let unmounted = tokio::task::spawn_blocking(move || frontend.detach()).await;
            match unmounted.map_err(failed)? {
                Ok(()) => return Ok(Answer::Unmounting),
                Err(DetachError::Busy(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(BUSY_LOOK_EVERY).await;
                }
                Err(DetachError::Busy(error)) => {
                    return Err(Refusal::new(BUSY, ErrorKind::Busy, error));
                }
                Err(error) => return Err(failed(error)),
            }
        }
    }

    async fn evict(&self) -> Result<Answer, Refusal> {
        self.pins.catch_up().await;
        let session = Arc::clone(&self.session);
        let frontend = Arc::clone(&self.frontend);
        let evict = move || {
            let mut evicted = session.evict_all();
            match frontend.flush() {
                Ok(files) => evicted.kernel_files = files as u64,
                Err(error) => evicted.kept.push(format!("pages in the kernel: {error}")),
            }
            evicted
        };
        let evicted = tokio::task::spawn_blocking(evict).await;
        evicted.map(Answer::Evicted).map_err(failed)
    }

    async fn access_keys(&self, action: AccessKeyAction) -> Result<Answer, Refusal> {
        let keys = action
            .run_with_rules(&self.session.filesystem, &*self.session)
            .await
            .map_err(|error| Refusal::new("FAILED", error.kind(), error))?;
        Ok(Answer::AccessKeys { keys })
    }

    async fn confirm_grants(&self, confirmation: Confirmation) -> Result<Answer, Refusal> {
        let done = confirmation
            .run(&self.session.filesystem, &*self.session)
            .await;
        let buckets = done.map_err(|error| Refusal::new("FAILED", error.kind(), error))?;
        Ok(Answer::SuspendedGrants { buckets })
    }

    async fn local_parts(&self, path: PathBuf) -> Result<Answer, Refusal> {
        let session = Arc::clone(&self.session);
        let parts = tokio::task::spawn_blocking(move || session.local_parts(&path)).await;
        let parts = parts.map_err(failed)?.map_err(failed)?;
        Ok(Answer::LocalParts { parts })
    }

    async fn info(&self, path: &Path) -> Result<Answer, Refusal> {
        match self.session.info(path).await {
            Ok(Some(info)) => Ok(Answer::Info(info)),
            Ok(None) => Err(Refusal::new(
                "NOT_FOUND",
                ErrorKind::NotFound,
                format!("no such file in the volume: {}", path.display()),
            )),
            Err(error) => Err(failed(error)),
        }
    }
}

impl From<PinError> for Refusal {
    fn from(error: PinError) -> Self {
        // `INVALID` is left to requests that the mount does not know, so that commands recognise an older mount.
        let code = match error.kind() {
            ErrorKind::NotFound => "NOT_FOUND",
            _ => "FAILED",
        };
        Self::new(code, error.kind(), error)
    }
}

/// Returns the refusal of a request that has waited in vain for the changes of its mount.
fn unsent(mount: &SharedMount, error: &SharedError) -> Refusal {
    match mount.report().problem {
        problem if problem.is_empty() => failed(error),
        problem => failed(problem),
    }
}

fn snapshot_refusal(error: &FsError) -> Refusal {
    let code = match error {
        FsError::NotFound => "NOT_FOUND",
        FsError::Apply(ApplyError::Exists) => "EXISTS",
        FsError::ReadOnly(_) => "READ_ONLY",
        _ => "FAILED",
    };
    Refusal::new(code, ErrorKind::Other, snapshot_error(error))
}

fn mount_refusal(error: &MountError) -> Refusal {
    Refusal::new("FAILED", error.kind(), error)
}

pub(super) fn failed(error: impl ToString) -> Refusal {
    Refusal::new("FAILED", ErrorKind::Other, error)
}

fn refusal(error: &SyncError) -> Refusal {
    let code = match error {
        SyncError::ReadOnly => "READ_ONLY",
        SyncError::Seal(_) | SyncError::Settle(SettleError::Ended) => "FAILED",
        SyncError::Settle(SettleError::Fenced(_)) => "FENCED",
        SyncError::Settle(SettleError::Deadline { .. }) => "DEADLINE",
        SyncError::Damaged(_) => DAMAGED,
        SyncError::BelowPolicy { .. } | SyncError::Policy(_) | SyncError::Missing(_) => "POLICY",
    };
    Refusal::new(code, error.kind(), error)
}
