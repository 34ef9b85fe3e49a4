//! A session: everything that a mounted volume needs besides the kernel's mount.
//!
//! ```text
//! begin: acquire the lease -> read the records -> recover -> start cache, filesystem, push    (then `run` mounts the filesystem)
//! end:   push what is at risk -> stop -> set aside what is left if fenced -> release the lease
//! ```
//!
//! Calls go one way: the session knows the parts of the `mount`, and they do not know it. What the store reports reaches the
//! `event_loop`, which decides about sealing, pushing, eviction and checkpoints. The lease is renewed beside it (`renewal`).

mod comparison;
mod event_loop;
mod follower;
mod info;
mod inputs;
mod keys;
mod lost;
mod mount;
mod quotas;
mod renewal;
mod snapshot_schedule;
mod snapshots;
mod space_report;
mod sync;
#[cfg(test)]
mod tests;

use crate::backends::{Backends, Connector};
use crate::cache::{Cache, Evicted};
use crate::cluster::Cluster;
use crate::compaction::Compaction;
use crate::control::{Progress, Report};
use crate::error::MountError;
use crate::fetch::Fetcher;
use crate::filesystem::{Caller, FileSystem, FileSystemOptions};
use crate::lease::{self, HeldEpoch, HeldLease};
use crate::namespace::Namespace;
use crate::push::Pusher;
use crate::push::committed_data::CommittedData;
use crate::push::policy::meets_policy;
use crate::push::saved_records::SavedRecords;
use crate::push::transfer::TransferContext;
use crate::recover::{Recovered, RecoveryReport};
use crate::state::ClientFile;
use crate::store::layout::StateDir;
use crate::store::{LocalStore, StoreSettings};
use crate::store_api::Store;
use crate::volume_store::VolumeStore;
use comparison::Comparison;
use event_loop::EventLoop;
use inputs::{MountInputs, save_records};
use lost::LostContents;
use mount::{Mount, report_gap};
use parking_lot::Mutex;
use qsfs_disk::media::Media;
use qsfs_proto::api::{Volume, VolumeSettings};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use renewal::LeaseRenewal;
pub use snapshots::snapshot_error;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
pub use sync::SyncError;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Time between reads of the volume's settings, and so the longest time until a new quota applies.
const SETTINGS_EVERY: Duration = Duration::from_secs(3);
/// Time that a session that ends waits for jobs on the local disk.
const JOBS_END_MAX: Duration = Duration::from_secs(10);

/// Input of [`Session::begin`].
pub struct SessionParts {
    /// Calls to metad.
    pub cluster: Arc<dyn Cluster>,
    /// Connections to backends.
    pub connector: Arc<dyn Connector>,
    /// The volume, as first looked up.
    pub volume: Volume,
    /// Its key.
    pub key: VolumeKey,
    /// State directory, locked by the caller.
    pub dir: StateDir,
    /// The local disk.
    pub media: Arc<dyn Media>,
    /// The client that holds the lease.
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
    /// Directories have no hidden entry `.snapshots`.
    pub hide_snapshots: bool,
}

/// See the module.
pub struct Session {
    /// The filesystem to mount.
    pub filesystem: Arc<FileSystem>,
    /// What recovery did.
    pub recovery: RecoveryReport,
    context: TransferContext,
    store: Arc<VolumeStore>,
    fetcher: Arc<Fetcher>,
    mount: Arc<Mount>,
    renewal: Arc<LeaseRenewal>,
    push_task: Mutex<Option<JoinHandle<()>>>,
    event_loop: Mutex<Option<JoinHandle<()>>>,
    lease: Option<HeldLease>,
    volume: Volume,
    tasks: CancellationToken,
    pushing: CancellationToken,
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

fn filesystem_options(parts: &SessionParts, read_only: bool) -> FileSystemOptions {
    FileSystemOptions {
        read_only,
        control_socket: Some(parts.dir.control_socket()),
        hide_snapshots: parts.hide_snapshots || parts.snapshot.is_some(),
    }
}

/// Whether journals are missing whose operations this machine has.
fn must_close_gap(report: &RecoveryReport) -> bool {
    if report.gap.is_some() {
        tracing::warn!("journals of this volume are missing; a checkpoint takes their place");
    }
    report.gap.is_some()
}

impl Session {
    /// Acquires the lease, recovers the volume and starts all tasks. Must be called within a multi-thread runtime.
    pub async fn begin(mut parts: SessionParts) -> Result<Self, MountError> {
        let tasks = CancellationToken::new();
        let cluster = Arc::clone(&parts.cluster);
        let lease = if parts.read_only {
            None
        } else {
            let (volume, client) = (parts.volume.id, parts.client);
            Some(lease::acquire(cluster.as_ref(), volume, client, parts.takeover).await?)
        };
        let renewal = Arc::new(LeaseRenewal::new(Arc::clone(&cluster)));
        if let Some(lease) = &lease {
            start_renewal(&cluster, lease.clone(), &renewal, &tasks);
        }
        // Releases the lease if anything below fails.
        let mut undo = Undo {
            cluster,
            lease: lease.clone(),
            tasks: tasks.clone(),
            armed: true,
        };
        if let Some(lease) = &lease {
            keys::announce(parts.cluster.as_ref(), lease, &parts.dir, &parts.key).await?;
        }
        let inputs = MountInputs::gather(&mut parts, lease.as_ref()).await?;
        let session = Self::assemble(parts, inputs, lease, renewal, tasks).await?;
        undo.armed = false;
        session.follow_settings();
        Ok(session)
    }

    async fn assemble(
        parts: SessionParts,
        inputs: MountInputs,
        lease: Option<HeldLease>,
        renewal: Arc<LeaseRenewal>,
        tasks: CancellationToken,
    ) -> Result<Self, MountError> {
        let MountInputs {
            volume,
            mut records,
            began_anew,
            backends,
            fetcher,
            recovered,
        } = inputs;
        let Recovered {
            opened,
            namespace,
            report,
        } = recovered;
        let local = opened.store;
        let context = transfer_context(&parts, &volume, lease.as_ref(), &local, &backends);
        let mut lost = LostContents::default();
        // Operations after a gap cannot be read, and must not be overwritten.
        let gap = report.gap.filter(|gap| !gap.known_here);
        let read_only = parts.read_only || gap.is_some();
        if read_only {
            local.set_read_only();
        } else {
            let epoch = context.epoch.get();
            lost = comparison::complete(&context, epoch, &mut records, &namespace).await?;
            save_records(&context, &mut records).await?;
        }
        let cache = Arc::new(Cache::new(
            Arc::clone(&local),
            Arc::clone(&context.cluster),
            parts.cache_limit_bytes,
        ));
        cache.compared(began_anew);
        let store = Arc::new(VolumeStore::new(
            Arc::clone(&local),
            Arc::clone(&cache),
            Arc::clone(&fetcher),
            Arc::clone(&backends),
            volume.policy.geometry,
            volume.settings.quota_bytes,
            tokio::runtime::Handle::current(),
        ));
        let committed = Arc::new(CommittedData::new(Arc::clone(&namespace), &records));
        store.count_contents(&namespace, &committed);
        let gap = gap.map(|gap| report_gap(gap, &namespace));
        let options = filesystem_options(&parts, read_only);
        let filesystem = make_filesystem(namespace, &store, options, parts.founder).await?;
        let pushing = CancellationToken::new();
        let push = (!read_only).then(|| {
            let (context, committed) = (context.clone(), Arc::clone(&committed));
            let below = below_now(&context, &records);
            Pusher::start(context, volume.head, below, committed, pushing.clone())
        });
        let (pusher, push_task) = push.unzip();
        let checkpoint_wanted = !read_only && must_close_gap(&report);
        let (files, data) = (Arc::clone(&filesystem), Arc::clone(&committed));
        let compaction = Compaction::new(files, Arc::clone(&store), data);
        let mount = Arc::new(Mount {
            compaction,
            volume: volume.id,
            created_ms: volume.created_ms,
            store: local,
            filesystem: Arc::clone(&filesystem),
            cache,
            committed,
            pusher: pusher.clone(),
            lost: Mutex::new(lost),
            gap,
            checkpoint_wanted: AtomicBool::new(checkpoint_wanted),
        });
        let comparison = pusher.map(|pusher| Comparison {
            context: context.clone(),
            client: parts.client,
            client_file: Mutex::new(parts.client_file),
            mount: Arc::clone(&mount),
            pusher,
        });
        renewal.attach(Arc::clone(&mount), comparison);
        let event_loop = EventLoop::new(&mount, &context, opened.events).run(tasks.clone());
        let session = Self {
            filesystem,
            recovery: report,
            context,
            store,
            fetcher,
            mount,
            renewal,
            push_task: Mutex::new(push_task),
            event_loop: Mutex::new(Some(tokio::spawn(event_loop))),
            lease,
            volume,
            tasks,
            pushing,
            rotating: tokio::sync::Mutex::default(),
        };
        if read_only && session.mount.gap.is_none() {
            tokio::spawn(session.following().run(session.tasks.clone()));
        }
        Ok(session)
    }

    fn following(&self) -> follower::Follower {
        follower::Follower {
            context: self.context.clone(),
            fetcher: Arc::clone(&self.fetcher),
            namespace: Arc::clone(self.filesystem.namespace()),
            volume: self.volume.clone(),
        }
    }

    /// Applies changes of the volume's settings.
    fn follow_settings(&self) {
        let (context, store, cancelled) = (
            self.context.clone(),
            Arc::clone(&self.store),
            self.tasks.clone(),
        );
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    () = cancelled.cancelled() => return,
                    () = tokio::time::sleep(SETTINGS_EVERY) => {}
                }
                // Without an answer the old settings apply.
                if let Ok(volume) = context.cluster.volume_by_id(context.volume).await {
                    store.set_quota(volume.settings.quota_bytes);
                    store.set_geometry(volume.policy.geometry);
                    *context.policy.lock() = volume.policy;
                    context
                        .store
                        .set_settings(fitted_settings(&volume, &context.backends));
                }
            }
        });
    }

    /// The epoch held; for a follower, that of the volume.
    pub fn epoch(&self) -> Epoch {
        self.context.epoch.get()
    }

    /// The volume as it was when the session began.
    pub const fn volume(&self) -> &Volume {
        &self.volume
    }

    /// The local store.
    pub fn local(&self) -> &Arc<LocalStore> {
        self.store.local()
    }

    /// The fetcher.
    pub const fn fetcher(&self) -> &Arc<Fetcher> {
        &self.fetcher
    }

    /// Completes when another writer took over and all writes are stopped.
    pub async fn fenced(&self) -> Epoch {
        self.renewal.until_fenced().await
    }

    /// Evicts all local datafiles that may be evicted, and clears what is cached in memory. Blocking.
    pub fn evict_all(&self) -> Evicted {
        self.fetcher.clear();
        self.mount.cache.evict_all()
    }

    /// The cache.
    pub fn cache(&self) -> &Arc<Cache> {
        &self.mount.cache
    }

    /// The state of the mount, without the mount point.
    pub fn report(&self) -> Report {
        let pusher = self.mount.pusher.as_ref();
        let status = pusher.map(Pusher::status).unwrap_or_default();
        let client = self.mount.client_report();
        let counters = self.fetcher.counters();
        Report {
            volume: self.volume.name.to_string(),
            mountpoint: PathBuf::new(),
            state_dir: self.local().dir().root().to_owned(),
            pid: std::process::id(),
            read_only: pusher.is_none(),
            epoch: self.epoch().0,
            fenced_by: self.local().fenced().map(|epoch| epoch.0),
            head: status.head.datafile.0,
            at_risk_bytes: client.at_risk_bytes,
            at_risk_age_s: client.at_risk_age_s,
            datafiles_waiting: status.waiting.len() as u64,
            below_policy: status.below_policy.len() as u64,
            push_blocked: client.push_blocked,
            store_failure: self.local().failure().unwrap_or_default(),
            writers_held: self.local().held().unwrap_or_default(),
            cache: self.mount.cache.status(),
            pieces_fetched: counters.pieces.load(Ordering::Relaxed),
            reconstructed: counters.reconstructed.load(Ordering::Relaxed),
            shards_reported: counters.reported.load(Ordering::Relaxed),
        }
    }

    /// Pushes what is at risk until the deadline, stops all tasks and releases the lease. An error says what could not be pushed: it stays in
    /// the state directory, and the next mount pushes it.
    pub async fn end(
        &self,
        deadline: Instant,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), MountError> {
        let pushed = match self.sync(deadline, true, progress).await {
            Ok(_) | Err(SyncError::ReadOnly) => Ok(()),
            Err(SyncError::Settle(error)) => Err(MountError::Settle(error)),
            Err(error) => Err(MountError::Task(error.to_string())),
        };
        self.stop().await;
        if let Err(error) = &pushed {
            let risk = self.local().at_risk();
            tracing::error!(%error, bytes = risk.bytes, "the mount ends before everything was pushed");
        }
        if let Some(epoch) = self.local().fenced() {
            self.set_aside(epoch);
        } else if let Some(lease) = &self.lease {
            lease::release(self.context.cluster.as_ref(), lease).await;
        }
        pushed
    }

    /// Stops all tasks without pushing.
    pub async fn stop(&self) {
        self.tasks.cancel();
        self.pushing.cancel();
        let task = self.push_task.lock().take();
        if let Some(task) = task {
            let _ = task.await;
        }
        let (local, filesystem) = (Arc::clone(self.local()), Arc::clone(&self.filesystem));
        let stopped = tokio::task::spawn_blocking(move || {
            local.stop();
            filesystem.namespace().flush()
        });
        match stopped.await {
            Ok(Ok(())) => {}
            // The next mount replays the journal.
            Ok(Err(error)) => tracing::warn!(%error, "the namespace could not be flushed"),
            Err(error) => tracing::warn!(%error, "the local store could not be stopped"),
        }
        // The next mount may begin as soon as this one has ended: nothing of it may work in the state directory then.
        let event_loop = self.event_loop.lock().take();
        if let Some(event_loop) = event_loop
            && tokio::time::timeout(JOBS_END_MAX, event_loop)
                .await
                .is_err()
        {
            tracing::warn!("the local disk does not answer; the mount ends without waiting for it");
        }
    }

    fn set_aside(&self, epoch: Epoch) {
        match self.local().set_aside(&format!("epoch-{}", self.epoch())) {
            Ok(paths) => {
                for path in paths {
                    tracing::error!(
                        path = %path.display(), taken_over_at = %epoch,
                        "this datafile was not pushed before another writer took over; it is kept aside"
                    );
                }
            }
            Err(error) => {
                tracing::error!(%error, "datafiles that were not pushed cannot be moved aside; they stay where they are")
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.tasks.cancel();
        self.pushing.cancel();
        self.store.local().stop();
    }
}

/// Releases the lease if [`Session::begin`] fails.
struct Undo {
    cluster: Arc<dyn Cluster>,
    lease: Option<HeldLease>,
    tasks: CancellationToken,
    armed: bool,
}

impl Drop for Undo {
    fn drop(&mut self) {
        if !self.armed {
            return;
        }
        self.tasks.cancel();
        if let (Some(lease), Ok(runtime)) =
            (self.lease.take(), tokio::runtime::Handle::try_current())
        {
            let cluster = Arc::clone(&self.cluster);
            runtime.spawn(async move { lease::release(cluster.as_ref(), &lease).await });
        }
    }
}

fn start_renewal(
    cluster: &Arc<dyn Cluster>,
    lease: HeldLease,
    renewal: &Arc<LeaseRenewal>,
    tasks: &CancellationToken,
) {
    let (reported, refusing, outdated) = (
        Arc::clone(renewal),
        Arc::clone(renewal),
        Arc::clone(renewal),
    );
    let refused = move |current| {
        let refusing = Arc::clone(&refusing);
        async move { refusing.refused(current).await }
    };
    tokio::spawn(lease::keep(
        Arc::clone(cluster),
        lease,
        move || reported.client_report(),
        move || outdated.is_outdated(),
        refused,
        tasks.clone(),
    ));
}

fn transfer_context(
    parts: &SessionParts,
    volume: &Volume,
    lease: Option<&HeldLease>,
    store: &Arc<LocalStore>,
    backends: &Arc<Backends>,
) -> TransferContext {
    TransferContext {
        store: Arc::clone(store),
        cluster: Arc::clone(&parts.cluster),
        backends: Arc::clone(backends),
        volume: volume.id,
        policy: Arc::new(volume.policy.into()),
        key: Arc::new(parts.key.clone().into()),
        epoch: lease.map_or_else(|| HeldEpoch::new(volume.epoch), |lease| lease.epoch.clone()),
        saved_records: Arc::new(SavedRecords::default()),
        stored_bytes: Arc::new(AtomicU64::new(0)),
    }
}

async fn make_filesystem(
    namespace: Arc<Namespace>,
    store: &Arc<VolumeStore>,
    options: FileSystemOptions,
    founder: Caller,
) -> Result<Arc<FileSystem>, MountError> {
    let store = Arc::clone(store) as Arc<dyn Store>;
    let make = move || FileSystem::new(namespace, store, options, founder);
    let made = tokio::task::spawn_blocking(make).await;
    let made = made.map_err(|error| MountError::Task(error.to_string()))?;
    Ok(Arc::new(made?))
}

/// Committed datafiles that do not meet the policy now.
fn below_now(context: &TransferContext, records: &[EncodingRecord]) -> BTreeSet<DatafileId> {
    records
        .iter()
        .filter(|record| !meets_policy(context, record))
        .map(|record| record.datafile)
        .collect()
}
