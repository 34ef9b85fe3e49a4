//! A session: everything that a mounted volume needs besides the kernel's mount.
//!
//! ```text
//! begin: acquire the lease -> recover -> take over the tail -> take the inventory -> start the push
//! end:   push the backlog -> stop -> set aside what is left if fenced -> release the lease
//! ```
//!
//! Every session begins from a `plan`. Calls go one way: the session calls the parts in `mount`, and the parts never
//! call the session. The store sends its events to the `event_loop`, which decides about sealing, pushing, eviction and
//! checkpoints. A separate task renews the lease (`renewal`). The `role` says whether the session follows or writes. A
//! session can also begin without the cluster (`offline`). It never continues across a `rollback` of its volume.
//!
//! | folder | subject |
//! | --- | --- |
//! | `start` | how a session begins |
//! | `role` | who writes, and how that changes |
//! | `history` | restores, rollbacks and stranded data |
//! | `damage` | datafiles that the cluster has lost |
//! | `requests` | what commands and other machines ask for |
//! | `snapshots` | snapshots and their schedule |

mod checkpoints;
pub(crate) mod damage;
mod deferred_checkpoint;
mod event_loop;
mod follower;
mod history;
mod maintenance;
mod mount;
pub(crate) mod requests;
mod retention_watch;
pub(crate) mod role;
mod snapshots;
mod start;
mod stored_names;
mod task;
#[cfg(test)]
mod tests;
mod view;

use crate::backends::{Backends, Connector};
use crate::backlog::WaitLimit;
use crate::cache::{Cache, Evicted};
use crate::cluster::Cluster;
use crate::control::{Limits, LimitsChange, Progress, Report};
use crate::error::MountError;
use crate::fetch::Fetcher;
use crate::fetch::reach::Reach;
use crate::lease::{self, HeldLease};
use crate::pins::Pins;
use crate::push::Pusher;
use crate::push::transfer::TransferContext;
use crate::recover::RecoveryReport;
use crate::recover::taken_back::take_back_from;
use crate::state::ClientFile;
use crate::store::layout::StateDir;
use crate::store::{LocalStore, StoreEvents, StoreSettings};
use crate::tail::TailOptions;
use crate::volume_store::VolumeStore;
use event_loop::EventLoop;
use follower::Following;
use history::rollback::RollbackWatch;
use history::stranded::StrandedReporter;
use mount::Mount;
use parking_lot::Mutex;
use qsfs_disk::media::Media;
use qsfs_fs::filesystem::{Caller, FileSystem};
use qsfs_link::scheduler;
use qsfs_proto::api::{Volume, VolumeSettings};
use qsfs_shared::SharedMount;
use qsfs_zstor::id::{ClientId, Epoch};
use qsfs_zstor::key::VolumeKey;
pub use requests::sync::SyncError;
use role::failover::Succession;
pub use snapshots::snapshot_error;
use start::plan::SessionTerms;
pub(crate) use start::plan::{SessionPlan, Start};
pub use start::suspension::{SuspendError, SuspendedSession};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use task::SessionTask;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use view::VolumeView;

/// The maximum time for which a front end may cache the names and attributes of a follower.
pub const FOLLOWER_CACHE_MAX: Duration = Duration::from_millis(500);

/// How long an ending session waits for jobs on the local disk.
const JOBS_END_MAX: Duration = Duration::from_secs(10);

/// Input of [`Session::begin`].
pub struct SessionParts {
    /// Calls to metad.
    pub cluster: Arc<dyn Cluster>,
    /// Connections to backends.
    pub connector: Arc<dyn Connector>,
    /// The volume, as first looked up.
    pub volume: Volume,
    /// The key of the volume.
    pub key: VolumeKey,
    /// State directory, locked by the caller.
    pub dir: StateDir,
    /// The local disk.
    pub media: Arc<dyn Media>,
    /// The client that the state directory belongs to.
    pub client: ClientId,
    /// `client.toml` of the state directory.
    pub client_file: ClientFile,
    /// Take the lease over from its current holder.
    pub takeover: bool,
    /// Mount read-only, as a follower.
    pub read_only: bool,
    /// Limit of the cache; `None` for the default.
    pub cache_limit_bytes: Option<u64>,
    /// Owner of the root directory of a new volume.
    pub founder: Caller,
    /// Show this snapshot instead of the present state; only if `read_only`.
    pub snapshot: Option<String>,
    /// Whether to leave out the hidden entry `.snapshots` of directories.
    pub hide_snapshots: bool,
}

/// A recovered volume with its lease and its tasks. Front ends get one from [`crate::Volume`].
pub struct Session {
    /// The filesystem to mount.
    pub filesystem: Arc<FileSystem>,
    /// What recovery did.
    pub recovery: RecoveryReport,
    /// The connections and the key, for tools that read the volume's shards directly.
    pub context: TransferContext,
    store: Arc<VolumeStore>,
    fetcher: Arc<Fetcher>,
    mount: Arc<Mount>,
    stranded: Arc<StrandedReporter>,
    volume: Volume,
    client_file: Arc<Mutex<ClientFile>>,
    terms: SessionTerms,
    following: Following,
    succession: Succession,
    /// The shared mount that runs on this session, if any.
    pub(crate) shared: OnceLock<Weak<SharedMount>>,
    rollbacks: Arc<RollbackWatch>,
    views: watch::Sender<VolumeView>,
    event_loop: Mutex<Option<SessionTask<StoreEvents>>>,
    /// Cancelling this token ends the background tasks, such as the one that polls the volume from metad.
    tasks: CancellationToken,
    /// The limits that `qsfs limit` has set, which a process that replaces this one keeps.
    commanded_limits: Mutex<LimitsChange>,
    /// Held while the key is replaced.
    rotating: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session")
            .field("volume", &self.volume.name)
            .finish_non_exhaustive()
    }
}

/// Settings of the local store for a volume.
pub fn store_settings(settings: &VolumeSettings) -> StoreSettings {
    StoreSettings {
        datafile_bytes: settings.datafile_bytes.max(1 << 12),
        push_interval: Duration::from_millis(settings.push_interval_ms.max(100)),
        ..StoreSettings::default()
    }
}

/// As [`store_settings`], with smaller datafiles on a small volume.
fn fitted_settings(volume: &Volume, backends: &Backends) -> StoreSettings {
    let mut settings = store_settings(&volume.settings);
    if let Some(space) = backends
        .plain_room(volume.policy.geometry)
        .filter(|space| space.total_bytes > 0)
    {
        settings.datafile_bytes = settings.datafile_bytes.min(space.datafile_bytes_max());
    }
    settings
}

/// Whether the cluster lacks journals whose operations this machine has, so that a checkpoint must replace them. Logs a
/// warning if so.
fn must_close_gap(report: &RecoveryReport) -> bool {
    if report.gap.is_some() {
        tracing::warn!("journals of this volume are missing; a checkpoint takes their place");
    }
    report.gap.is_some()
}

impl Session {
    /// Acquires the lease, recovers the volume and starts all tasks. Must be called within a multi-thread runtime.
    pub async fn begin(parts: SessionParts) -> Result<Self, MountError> {
        Self::begin_with(parts, TailOptions::default()).await
    }

    /// As [`Self::begin`], with these options. A standby must also run [`Self::change_roles`].
    pub async fn begin_with(parts: SessionParts, options: TailOptions) -> Result<Self, MountError> {
        let plan = SessionPlan {
            awaits_pins: false,
            ..SessionPlan::new(parts, options)
        };
        plan.begin().await
    }

    fn start_event_loop(&self, events: StoreEvents) {
        let event_loop = EventLoop::new(&self.mount, &self.context, events);
        *self.event_loop.lock() = Some(SessionTask::spawn(|cancelled| event_loop.run(cancelled)));
    }

    /// Stops the event loop, and waits for its running jobs to finish.
    async fn stop_event_loop(&self) -> Option<StoreEvents> {
        let task = self.event_loop.lock().take();
        task?.stop().await
    }

    /// Returns the lease, or `None` if this session is not the writer.
    pub(crate) fn lease(&self) -> Option<HeldLease> {
        self.mount.role.lease()
    }

    /// Whether programs can write, apart from the pause of a handover.
    pub(crate) fn is_writer(&self) -> bool {
        matches!(
            self.mount.role.get(),
            role::Role::Writer | role::Role::HandingOver
        )
    }

    pub(crate) fn role_changes(&self) -> watch::Receiver<()> {
        self.mount.role.changes.subscribe()
    }

    /// Returns the epoch of the lease. A follower returns the epoch of the volume.
    pub fn epoch(&self) -> Epoch {
        self.context.epoch.get()
    }

    /// The volume as it was when the session began. If the session began offline, the policy and the settings are
    /// placeholders.
    pub const fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Returns the store of the datafiles on the local disk.
    pub fn local(&self) -> &Arc<LocalStore> {
        self.store.local()
    }

    /// Returns the reader of the datafiles on the backends.
    pub const fn fetcher(&self) -> &Arc<Fetcher> {
        &self.fetcher
    }

    /// Completes when another writer took over and all writes are stopped.
    pub async fn fenced(&self) -> Epoch {
        match self.mount.role.renewal() {
            Some(renewal) => renewal.until_fenced().await,
            None => std::future::pending().await,
        }
    }

    /// Evicts all local datafiles that may be evicted, and clears what is cached in memory. Blocking.
    pub fn evict_all(&self) -> Evicted {
        self.fetcher.clear();
        self.shared_mount().inspect(|mount| mount.evict_sent_data());
        self.mount.cache.evict_all()
    }

    /// Returns the cache, which decides which local datafiles are evicted.
    pub fn cache(&self) -> &Arc<Cache> {
        &self.mount.cache
    }

    /// Starts to keep the pinned paths of the state directory local, until the session stops.
    pub(crate) fn start_pins(&self) -> Arc<Pins> {
        let cancelled = self.tasks.child_token();
        Pins::start(&self.filesystem, &self.store, self.cache(), cancelled)
    }

    /// The state of the mount, without the mount point.
    pub fn report(&self) -> Report {
        let pusher = self.mount.pusher();
        let status = pusher.as_ref().map(Pusher::status).unwrap_or_default();
        let client = self.mount.client_report();
        let counters = self.fetcher.counters();
        let (queued_bytes, queued_for) = self
            .shared_mount()
            .map(|mount| mount.queue_backlog())
            .unwrap_or_default();
        Report {
            volume: self.volume.name.to_string(),
            mountpoint: PathBuf::new(),
            state_dir: self.local().dir().root().to_owned(),
            pid: std::process::id(),
            read_only: self.filesystem.write_period().is_none(),
            tail: client.tail,
            follower: self.follower_report(),
            epoch: self.epoch().0,
            fenced_by: self.local().fenced().map(|epoch| epoch.0),
            head: status.head.datafile.0,
            at_risk_bytes: client.at_risk_bytes + queued_bytes,
            at_risk_age_s: client.at_risk_age_s.max(queued_for.as_secs()),
            datafiles_waiting: status.waiting.len() as u64,
            below_policy: status.below_policy.len() as u64,
            push_blocked: client.push_blocked,
            store_failure: self.local().failure().unwrap_or_default(),
            writers_held: self.local().held().unwrap_or(client.disk_full),
            cache: self.mount.cache.status(),
            pieces_fetched: counters.pieces.load(Ordering::Relaxed),
            reconstructed: counters.reconstructed.load(Ordering::Relaxed),
            shards_reported: counters.reported.load(Ordering::Relaxed),
            backlog: self.local().backlog().status(),
            limits: Some(self.limits()),
            shared: self.shared_mount().map(|mount| mount.report()),
            offline: self.offline_problem().or_else(|| {
                let text = match self.fetcher.reach() {
                    Reach::Cluster => return None,
                    Reach::CutOffNode => {
                        "most metadata nodes do not answer; data that is neither local nor on the disks that answer \
                         cannot be read, and nothing is pushed"
                    }
                    _ => "the cluster does not answer; data that is not local cannot be read, and nothing is pushed",
                };
                Some(text.to_owned())
            }),
        }
    }

    /// Returns the limits of the mount. The limits on rates hold for the whole process.
    pub fn limits(&self) -> Limits {
        Limits {
            upload: scheduler().upload().limit(),
            download: scheduler().download().limit(),
            max_at_risk: self.local().backlog().max_at_risk(),
            compaction: Some(self.mount.compaction.limit()),
        }
    }

    /// Changes limits at once.
    pub fn change_limits(&self, change: &LimitsChange) {
        change.set_rates();
        if let Some(limit) = change.max_at_risk {
            self.local().backlog().set_max_at_risk(limit);
        }
        if let Some(limit) = &change.compaction {
            self.mount.compaction.set_limit(limit.clone());
        }
        // Wake the push task, so that it samples the backlog again with the new upload limit.
        self.mount.notify_pusher();
    }

    /// As [`Self::change_limits`], for a command. These limits go before the options of the next process.
    pub(crate) fn command_limits(&self, change: &LimitsChange) {
        self.commanded_limits.lock().add(change.clone());
        self.change_limits(change);
    }

    pub(crate) fn commanded_limits(&self) -> LimitsChange {
        self.commanded_limits.lock().clone()
    }

    /// Pushes the backlog until the deadline, stops all tasks and releases the lease. An error says what could not be
    /// pushed: it stays in the state directory, and the next mount pushes it.
    pub async fn end(
        &self,
        deadline: Instant,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), MountError> {
        self.end_within(WaitLimit::Until(deadline), progress).await
    }

    /// As [`Self::end`], but the limit can be a deadline or a maximum time without progress.
    pub async fn end_within(
        &self,
        limit: WaitLimit,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), MountError> {
        let pushed = match self.sync_within(limit, true, progress).await {
            Ok(_) | Err(SyncError::ReadOnly) => Ok(()),
            Err(SyncError::Settle(error)) => Err(MountError::Settle(error)),
            Err(error) => Err(MountError::Task(error.to_string())),
        };
        self.report_rewrite().await;
        self.stop_pushing(pushed.is_ok()).await;
        self.stop().await;
        if let Err(error) = &pushed
            && !self.stranded.awaits_term()
        {
            let risk = self.local().at_risk();
            tracing::error!(%error, bytes = risk.bytes, "the mount ends before everything was pushed");
        }
        let release = async {
            if let Some(epoch) = self.local().fenced() {
                match self.take_back_unknown().await {
                    Ok(()) => self.set_aside(epoch),
                    Err(error) => {
                        tracing::warn!(%error, "the next mount sets aside what the volume lacks")
                    }
                }
            } else if let Some(lease) = &self.mount.role.acquired_lease() {
                lease::release(self.context.cluster.as_ref(), lease).await;
            }
        };
        tokio::join!(release, self.stranded.update(Duration::ZERO));
        pushed
    }

    /// Stops all tasks without pushing.
    pub async fn stop(&self) {
        self.tasks.cancel();
        self.stop_role().await;
        let local = Arc::clone(self.local());
        let filesystem = Arc::clone(&self.filesystem);
        let replica = Arc::clone(&self.following.replica);
        let stopped = tokio::task::spawn_blocking(move || {
            local.stop();
            // A follower that is still replaying must not hold up the end.
            if let Some(receiver) = replica.receiver.try_lock_for(JOBS_END_MAX) {
                receiver.save_undo();
            }
            filesystem.namespace().flush()
        });
        // The next mount may begin as soon as this one has ended, so no job may work in the state directory after that.
        let (stopped, jobs) = tokio::join!(
            stopped,
            tokio::time::timeout(JOBS_END_MAX, self.stop_event_loop())
        );
        match stopped {
            Ok(Ok(())) => {}
            // The next mount replays the journal.
            Ok(Err(error)) => tracing::warn!(%error, "the namespace could not be flushed"),
            Err(error) => tracing::warn!(%error, "the local store could not be stopped"),
        }
        if jobs.is_err() {
            tracing::warn!("the local disk does not answer; the mount ends without waiting for it");
        }
    }

    /// If the cluster has started again from an older state, the volume may also lack what this writer has pushed.
    /// Those datafiles must count as not pushed before they are set aside, or an export would leave their files out.
    async fn take_back_unknown(&self) -> Result<(), MountError> {
        let undone = Vec::from_iter(self.stranded.undone());
        if !undone.is_empty() {
            tokio::task::block_in_place(|| self.local().mark_unpushed(&undone))?;
        }
        let cluster = self.context.cluster.as_ref();
        if cluster.began_anew() <= self.client_file.lock().began_anew() {
            return Ok(());
        }
        let (media, dir) = (self.local().media(), self.local().dir());
        let volume = cluster.volume_by_id(self.volume.id).await;
        let volume = volume.map_err(MountError::metad("look up the volume"))?;
        let records = start::inputs::records_for_recovery(cluster, media, dir, &volume).await?;
        tokio::task::block_in_place(|| {
            take_back_from(
                media,
                dir,
                (volume.head.recover_from, &records),
                self.epoch(),
            )
        })
        .map(drop)
    }

    fn set_aside(&self, epoch: Epoch) {
        match self.local().set_aside(&format!("epoch-{}", self.epoch())) {
            Ok(_) if self.stranded.awaits_term() => {}
            Ok(paths) => {
                for path in paths {
                    tracing::error!(
                        path = %path.display(), taken_over_at = %epoch,
                        "this datafile was not pushed before another writer took over; it is kept aside"
                    );
                }
            }
            Err(error) => {
                tracing::error!(%error, "datafiles that were not pushed cannot be moved aside; they stay where they \
                    are")
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.tasks.cancel();
        self.mount.role.abandon();
        self.store.local().stop();
    }
}
