//! Answers the requests of the control socket.

use crate::fuse::{FuseError, MountHandle};
use async_trait::async_trait;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::namespace::ApplyError;
use qsfs_volume::backlog::WaitLimit;
use qsfs_volume::control::server::{Handler, Refusal};
use qsfs_volume::control::{Answer, BUSY, Progress, Request};
use qsfs_volume::error::MountError;
use qsfs_volume::push::SettleError;
use qsfs_volume::session::{Session, SyncError, snapshot_error};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// The limit of a sync without a timeout.
const SYNC_LIMIT: WaitLimit = WaitLimit::NoProgressFor(Duration::from_secs(600));
/// Upper limit of requested timeouts.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Time during which a busy mount is tried again. Programs such as `df` and file managers use every mount for a moment.
const BUSY_PATIENCE: Duration = Duration::from_secs(1);
/// Pause between two attempts to unmount.
const BUSY_LOOK_EVERY: Duration = Duration::from_millis(50);

/// Answers requests for one mount.
pub(super) struct ControlHandler {
    pub(super) session: Arc<Session>,
    pub(super) handle: Arc<MountHandle>,
}

#[async_trait]
impl Handler for ControlHandler {
    async fn handle(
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
            Request::Info { path } => self.info(&path).await,
            Request::Report => Ok(self.report()),
            Request::Metrics => Ok(Answer::Metrics {
                text: qsfs_metrics::render(),
            }),
            Request::Limit { change } => {
                self.session.change_limits(&change);
                tracing::info!(limits = ?self.session.limits(), "the limits of the mount were changed");
                Ok(self.report())
            }
            Request::Snapshots { action } => {
                let done = self.session.snapshots(action).await;
                done.map(Answer::Snapshots)
                    .map_err(|error| snapshot_refusal(&error))
            }
            Request::Space => match self.session.space_report().await {
                Ok(report) => Ok(Answer::Space(report)),
                Err(error) => Err(failed(error.to_string())),
            },
            Request::Quota { path, change } => match self.session.quota(path, change).await {
                Ok(quota) => Ok(Answer::Quota { quota }),
                Err(error) => Err(failed(error.to_string())),
            },
            Request::Changes { from, to } => match self.session.changes(from, to).await {
                Ok(changes) => Ok(Answer::Changes { changes }),
                Err(error) => Err(snapshot_refusal(&error)),
            },
            Request::Unmount { timeout_ms } => match self.sync(timeout_ms, true, progress).await {
                Err(refusal) if refusal.code != "READ_ONLY" => Err(refusal),
                _ => self.unmount().await,
            },
        }
    }
}

impl ControlHandler {
    fn report(&self) -> Answer {
        let mut report = self.session.report();
        report.mountpoint = self.handle.mount_point().to_owned();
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

    /// Unmounts unless the mount is in use. The process then ends, as it does after any other unmount.
    async fn unmount(&self) -> Result<Answer, Refusal> {
        let deadline = Instant::now() + BUSY_PATIENCE;
        loop {
            let handle = Arc::clone(&self.handle);
            let unmounted = tokio::task::spawn_blocking(move || handle.unmount(false)).await;
            match unmounted.map_err(|error| failed(error.to_string()))? {
                Ok(()) => return Ok(Answer::Unmounting),
                Err(FuseError::Busy(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(BUSY_LOOK_EVERY).await;
                }
                Err(error @ FuseError::Busy(_)) => {
                    return Err(Refusal {
                        code: BUSY,
                        text: error.to_string(),
                        exit_code: 1,
                    });
                }
                Err(error) => return Err(failed(error.to_string())),
            }
        }
    }

    async fn evict(&self) -> Result<Answer, Refusal> {
        let session = Arc::clone(&self.session);
        let handle = Arc::clone(&self.handle);
        let evict = move || {
            let mut evicted = session.evict_all();
            match handle.drop_kernel_pages() {
                Ok(files) => evicted.kernel_files = files as u64,
                Err(error) => evicted.kept.push(format!("pages in the kernel: {error}")),
            }
            evicted
        };
        let evicted = tokio::task::spawn_blocking(evict).await;
        evicted
            .map(Answer::Evicted)
            .map_err(|error| failed(error.to_string()))
    }

    async fn info(&self, path: &Path) -> Result<Answer, Refusal> {
        match self.session.info(path).await {
            Ok(Some(info)) => Ok(Answer::Info(info)),
            Ok(None) => Err(Refusal {
                code: "NOT_FOUND",
                text: format!("no such file in the volume: {}", path.display()),
                exit_code: 1,
            }),
            Err(error) => Err(failed(error.to_string())),
        }
    }
}

fn snapshot_refusal(error: &FsError) -> Refusal {
    let code = match error {
        FsError::NotFound => "NOT_FOUND",
        FsError::Apply(ApplyError::Exists) => "EXISTS",
        FsError::ReadOnly(_) => "READ_ONLY",
        _ => "FAILED",
    };
    Refusal {
        code,
        text: snapshot_error(error),
        exit_code: 1,
    }
}

fn mount_refusal(error: &MountError) -> Refusal {
    Refusal {
        exit_code: error.exit_code(),
        ..failed(error.to_string())
    }
}

const fn failed(text: String) -> Refusal {
    Refusal {
        code: "FAILED",
        text,
        exit_code: 1,
    }
}

fn refusal(error: &SyncError) -> Refusal {
    let (code, exit_code) = match error {
        SyncError::ReadOnly => ("READ_ONLY", 1),
        SyncError::Seal(_) => ("FAILED", 1),
        SyncError::Settle(SettleError::Fenced(_)) => ("FENCED", 11),
        SyncError::Settle(SettleError::Deadline { .. }) => ("DEADLINE", 1),
        SyncError::Settle(SettleError::Ended) => ("FAILED", 1),
        SyncError::BelowPolicy { .. } => ("POLICY", 15),
        SyncError::Policy(_) => ("POLICY", 13),
        SyncError::Missing(_) => ("POLICY", 14),
    };
    Refusal {
        code,
        text: error.to_string(),
        exit_code,
    }
}
