//! Mounts a volume and serves it until it is unmounted or cancelled.
//!
//! ```text
//! start: lock state directory -> check kit, volume, certificate -> session (lease, recovery) -> FUSE -> control socket
//! end:   unmount -> push what is at risk while time permits -> release the lease
//! ```

#![expect(clippy::result_large_err, reason = "a mount fails once")]

mod control_handler;
mod report;

use crate::fuse::{self, MoreMountFlags, MountFlags, MountHandle};
use control_handler::ControlHandler;
use qsfs_disk::media::DiskMedia;
use qsfs_fs::filesystem::Caller;
use qsfs_proto::api::{MetadError, Volume};
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::renewal::{ClusterFile, IdentityStore, Renewal};
use qsfs_volume::backends::ZdbConnector;
use qsfs_volume::backlog::WaitLimit;
use qsfs_volume::certificate::{self, KitIdentityStore};
use qsfs_volume::cluster::Cluster;
use qsfs_volume::control::{LimitsChange, Progress, server};
use qsfs_volume::error::MountError;
use qsfs_volume::kit::{KitError, RecoveryKit};
use qsfs_volume::session::{Session, SessionParts};
use qsfs_volume::state::{ClientFile, StateLock, lock, set_aside_deleted};
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::tail::TailOptions;
use qsfs_zstor::id::{ClientId, Epoch, VolumeName};
use report::MountReporter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Default of [`MountOptions::shutdown_timeout`]. systemd kills a service that takes longer than 90 s to stop.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// One part of the shutdown time is for the unmount, in which programs may close their files, and one for stopping the
/// local store and releasing the lease. The rest is for the push.
const SHUTDOWN_PART: u32 = 6;

/// Receives the progress of the push during shutdown.
pub type OnProgress = Arc<dyn Fn(Progress) + Send + Sync>;

/// Options of a mount.
#[derive(Clone)]
pub struct MountOptions {
    /// Name of the volume.
    pub volume: VolumeName,
    /// An empty directory to mount at.
    pub mountpoint: PathBuf,
    /// Directory of the local store, the namespace and the control socket.
    pub state_dir: PathBuf,
    /// Cluster and identity; taken from the kit if `None`.
    pub context: Option<Context>,
    /// File that `context` was read from. A renewed certificate is written there, or, if `None`, to the state
    /// directory's copy of the kit.
    pub cluster_file: Option<PathBuf>,
    /// Recovery kit; needed only for the first mount with a state directory.
    pub kit: Option<PathBuf>,
    /// Take over the volume even if another writer holds the lease.
    pub takeover: bool,
    /// Mount read-only, as a follower.
    pub read_only: bool,
    /// Mount this snapshot instead of the present state; only if `read_only`.
    pub snapshot: Option<String>,
    /// Directories have no hidden entry `.snapshots`.
    pub hide_snapshots: bool,
    /// Options for tail and failover.
    pub tail: TailOptions,
    /// Options of mount(8).
    pub flags: MountFlags,
    /// Most bytes of local datafiles; a default if `None`.
    pub cache_limit_bytes: Option<u64>,
    /// Longest time from the request to stop to the end of the process.
    pub shutdown_timeout: Duration,
    /// When cancelled, the shutdown stops pushing.
    pub end_at_once: CancellationToken,
    /// Receives the progress of the push during shutdown.
    pub on_progress: Option<OnProgress>,
}

impl std::fmt::Debug for MountOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MountOptions")
            .field("volume", &self.volume)
            .field("mountpoint", &self.mountpoint)
            .field("state_dir", &self.state_dir)
            .finish_non_exhaustive()
    }
}

impl MountOptions {
    /// Defaults for everything else.
    pub fn new(
        volume: VolumeName,
        mountpoint: impl Into<PathBuf>,
        state_dir: impl Into<PathBuf>,
    ) -> Self {
        Self {
            volume,
            mountpoint: mountpoint.into(),
            state_dir: state_dir.into(),
            context: None,
            cluster_file: None,
            kit: None,
            takeover: false,
            read_only: false,
            snapshot: None,
            hide_snapshots: false,
            tail: TailOptions::default(),
            flags: MountFlags::default(),
            cache_limit_bytes: None,
            shutdown_timeout: SHUTDOWN_TIMEOUT,
            end_at_once: CancellationToken::new(),
            on_progress: None,
        }
    }
}

/// Options of a mount beside [`MountOptions`].
#[derive(Debug, Clone, Default)]
pub struct RunOptions {
    /// The limits that differ from the defaults.
    pub limits: LimitsChange,
    /// Count [`MountOptions::shutdown_timeout`] from the last progress of the push, so that a slow push finishes.
    pub finish_slow_push: bool,
    /// Further options of mount(8).
    pub flags: MoreMountFlags,
}

/// Description of a mount that is ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mounted {
    /// Mount point.
    pub mountpoint: PathBuf,
    /// Path of the control socket.
    pub control_socket: PathBuf,
    /// Epoch of the lease.
    pub epoch: Epoch,
    /// Unpushed datafiles of this client that recovery kept separately, because another writer had taken over in the
    /// meantime.
    pub set_aside: Vec<PathBuf>,
}

/// Opens a volume without mounting it, for a command that changes or reads it. What `command` changes is pushed before
/// this returns.
pub async fn run_unmounted<T>(
    options: MountOptions,
    command: impl AsyncFnOnce(&Session) -> T,
) -> Result<T, MountError> {
    let (dir, _held) = lock_state(&options).await?;
    let (parts, ..) = prepare(&options, &dir).await?;
    let session = Session::begin(parts).await?;
    let done = command(&session).await;
    let limit = WaitLimit::NoProgressFor(options.shutdown_timeout);
    session.end_within(limit, &|_| {}).await?;
    Ok(done)
}

/// Locks the state directory until the returned lock is dropped.
async fn lock_state(options: &MountOptions) -> Result<(StateDir, StateLock), MountError> {
    // Commands that ask for the socket run in other directories, so the path must be absolute.
    let state_dir =
        std::path::absolute(&options.state_dir).map_err(|error| MountError::StateFile {
            step: "find",
            path: options.state_dir.clone(),
            reason: error.to_string(),
        })?;
    let dir = StateDir::new(state_dir);
    let locking = dir.clone();
    let held = tokio::task::spawn_blocking(move || lock(&locking)).await;
    let held = held.map_err(|error| MountError::Task(error.to_string()))??;
    Ok((dir, held))
}

/// Mounts a volume and returns after it was unmounted. Sends to `ready` when the mount accepts requests. Must run in a
/// multi-threaded runtime.
pub async fn run(
    options: MountOptions,
    ready: oneshot::Sender<Mounted>,
    shutdown: CancellationToken,
) -> Result<(), MountError> {
    run_with(options, RunOptions::default(), ready, shutdown).await
}

/// As [`run`], with further options.
pub async fn run_with(
    options: MountOptions,
    more: RunOptions,
    ready: oneshot::Sender<Mounted>,
    shutdown: CancellationToken,
) -> Result<(), MountError> {
    // Recovery already fetches data.
    more.limits.set_rates();
    let mountpoint = fuse::check_mount_point(&options.mountpoint)?.path;
    let (dir, _held) = lock_state(&options).await?;
    let (parts, renewal, reporter) = prepare(&options, &dir).await?;
    let session = tokio::select! {
        session = Session::begin_with(parts, options.tail) => Arc::new(session?),
        () = shutdown.cancelled() => return Ok(()),
    };
    session.change_limits(&more.limits);
    let mounted = mount(&options, more.flags, mountpoint, &session).await;
    let handle = match mounted {
        Ok(handle) => handle,
        Err(error) => {
            let _ = session
                .end(Instant::now() + Duration::from_secs(1), &|_| {})
                .await;
            return Err(error);
        }
    };
    let stop = shutdown.child_token();
    let renewing = CancellationToken::new();
    let _renewed_to_the_end = renewing.clone().drop_guard();
    tokio::spawn(renewal.run(|_| {}, renewing));
    let served = serve_control(&dir, &session, &handle, &stop);
    if let Err(error) = served {
        shut_down(&options, &more, &session, &handle).await?;
        return Err(error);
    }
    tokio::spawn(
        stop.clone()
            .run_until_cancelled_owned(reporter.run(Arc::clone(&session))),
    );
    qsfs_proto::process::notify_ready();
    let _ = ready.send(Mounted {
        mountpoint: handle.mount_point().to_owned(),
        control_socket: dir.control_socket(),
        epoch: session.epoch(),
        set_aside: session.recovery.set_aside.clone(),
    });
    let ending = stop.child_token();
    let serving = async {
        ending.run_until_cancelled(handle.ended()).await;
        ending.cancel();
    };
    let write_back = || {
        if let Err(error) = handle.drop_kernel_pages() {
            tracing::warn!(%error, "changes through mappings may miss a handover or a snapshot");
        }
    };
    tokio::join!(
        serving,
        session.change_roles(write_back, &ending),
        ending.run_until_cancelled(session.serve_snapshot_requests(write_back))
    );
    let outcome = shut_down(&options, &more, &session, &handle).await;
    stop.cancel();
    let _ = std::fs::remove_file(dir.control_socket());
    outcome
}

/// Loads the kit, context, volume and state directory, and checks that they belong together.
async fn prepare(
    options: &MountOptions,
    dir: &StateDir,
) -> Result<(SessionParts, Renewal, MountReporter), MountError> {
    let kit = newest_kit(load_kit(options, dir)?, dir);
    let context = options.context.clone().unwrap_or_else(|| kit.context());
    let context = if kit.identity.supersedes(context.identity()) {
        context.with_identity(kit.identity.clone())
    } else {
        context
    };
    certificate::check(context.identity())?;
    let identity = LiveIdentity::from(context.identity());
    if context.cluster() != kit.cluster {
        return Err(MountError::Foreign {
            path: options.kit.clone().unwrap_or_else(|| dir.kit()),
            what: "cluster",
            found: kit.cluster.to_string(),
            wanted: context.cluster().to_string(),
        });
    }
    let known = ClientFile::load(dir)?;
    let client = match &known {
        Some(file) => file.client(&dir.client_file())?,
        None => ClientId::random(&mut rand::rng()),
    };
    let metad = MetadClient::new(context.endpoints().to_vec(), &identity, client)
        .map_err(MountError::metad("connect to metad"))?;
    let signer = Arc::new(metad.clone());
    let reporter = MountReporter {
        metad: metad.clone(),
        kit: kit.identity.client_name().unwrap_or_default(),
    };
    let cluster: Arc<dyn Cluster> = Arc::new(metad);
    let volume = cluster
        .volume(&options.volume)
        .await
        .map_err(MountError::metad("look up the volume"))?;
    check_kit(&kit, &volume)?;
    let client_file = match known {
        Some(file) if !belongs_to_deleted_volume(&file, cluster.as_ref(), &volume, dir).await? => {
            file
        }
        _ => ClientFile::new(client, context.cluster(), volume.id, &volume.name),
    };
    client_file.check(dir, context.cluster(), volume.id)?;
    client_file.save(dir)?;
    if options.kit.is_some() {
        kit.save(&dir.kit())?;
    }
    let tls = qsfs_proto::tls::client_config(&identity)
        .map_err(|error| MountError::Identity(error.to_string()))?;
    let home: Arc<dyn IdentityStore> = match &options.cluster_file {
        Some(file) => Arc::new(ClusterFile(file.clone())),
        None => Arc::new(KitIdentityStore(dir.kit())),
    };
    let renewal = Renewal::new(identity, home, signer, certificate::ADVICE);
    let parts = SessionParts {
        cluster,
        connector: Arc::new(ZdbConnector { tls }),
        volume,
        key: kit.key,
        dir: dir.clone(),
        media: Arc::new(DiskMedia),
        client,
        client_file,
        takeover: options.takeover,
        read_only: options.read_only,
        cache_limit_bytes: options.cache_limit_bytes,
        founder: Caller::current(),
        snapshot: options.snapshot.clone(),
        hide_snapshots: options.hide_snapshots,
    };
    Ok((parts, renewal, reporter))
}

/// Whether the state directory belongs to a deleted volume whose name was used again. If so, its contents are moved to
/// a subdirectory.
async fn belongs_to_deleted_volume(
    file: &ClientFile,
    cluster: &dyn Cluster,
    volume: &Volume,
    dir: &StateDir,
) -> Result<bool, MountError> {
    let Some(former) = file.namesake(volume) else {
        return Ok(false);
    };
    if !matches!(
        cluster.volume_by_id(former).await,
        Err(MetadError::NoSuchVolume(_))
    ) {
        return Ok(false);
    }
    let kept = set_aside_deleted(dir, former)?;
    tracing::warn!(
        path = %kept.display(),
        "the state directory belonged to a deleted volume of the same name; its contents were moved to this path, which you can remove if you do not need them"
    );
    Ok(true)
}

/// Returns the kit with the newest key and certificate. An earlier mount may have replaced them in the state
/// directory's copy of the kit.
fn newest_kit(kit: RecoveryKit, dir: &StateDir) -> RecoveryKit {
    match RecoveryKit::load(&dir.kit()) {
        Ok(kept) if kept.key_id != kit.key_id && kept.has_key_of(&kit) => kept,
        Ok(kept) if kept.identity.supersedes(&kit.identity) => RecoveryKit {
            identity: kept.identity,
            ..kit
        },
        _ => kit,
    }
}

fn load_kit(options: &MountOptions, dir: &StateDir) -> Result<RecoveryKit, MountError> {
    let path = options.kit.clone().unwrap_or_else(|| dir.kit());
    match RecoveryKit::load(&path) {
        Err(KitError::Io { reason, .. })
            if options.kit.is_none() && reason.kind() == std::io::ErrorKind::NotFound =>
        {
            Err(MountError::NoKey {
                volume: options.volume.to_string(),
                state_dir: dir.root().to_owned(),
            })
        }
        loaded => Ok(loaded?),
    }
}

fn check_kit(kit: &RecoveryKit, volume: &Volume) -> Result<(), MountError> {
    kit.verify(volume).map_err(|error| MountError::WrongKey {
        volume: volume.name.to_string(),
        reason: error.to_string(),
    })
}

async fn mount(
    options: &MountOptions,
    more: MoreMountFlags,
    mountpoint: PathBuf,
    session: &Arc<Session>,
) -> Result<Arc<MountHandle>, MountError> {
    let fuse_options = fuse::FuseOptions {
        mount_point: mountpoint,
        volume: match &options.snapshot {
            Some(snapshot) => format!("{}@{snapshot}", options.volume),
            None => options.volume.to_string(),
        },
        // Nobody can remove or repair a program or a device in a snapshot.
        flags: MountFlags {
            suid: options.flags.suid && options.snapshot.is_none(),
            dev: options.flags.dev && options.snapshot.is_none(),
            ..options.flags
        },
    };
    let filesystem = Arc::clone(&session.filesystem);
    let runtime = tokio::runtime::Handle::current();
    let mount = move || fuse::mount_with(&fuse_options, more, filesystem, runtime);
    let mounted = tokio::task::spawn_blocking(mount)
        .await
        .map_err(|error| MountError::Task(error.to_string()))?;
    Ok(Arc::new(mounted?))
}

fn serve_control(
    dir: &StateDir,
    session: &Arc<Session>,
    handle: &Arc<MountHandle>,
    stop: &CancellationToken,
) -> Result<(), MountError> {
    let path = dir.control_socket();
    let bind = |path: &Path| server::bind(path);
    let listener = bind(&path).map_err(|error| MountError::StateFile {
        step: "bind the control socket",
        path,
        reason: error.to_string(),
    })?;
    let handler = ControlHandler {
        session: Arc::clone(session),
        handle: Arc::clone(handle),
    };
    tokio::spawn(server::serve(listener, Arc::new(handler), stop.clone()));
    Ok(())
}

/// Unmounts, pushes what is at risk and ends the session, within the shutdown timeout. It unmounts first, because the
/// push may wait for an unreachable cluster, and a process killed during that time must not leave a dead mount.
async fn shut_down(
    options: &MountOptions,
    more: &RunOptions,
    session: &Arc<Session>,
    handle: &Arc<MountHandle>,
) -> Result<(), MountError> {
    let begun = Instant::now();
    let part = options.shutdown_timeout / SHUTDOWN_PART;
    let unmounting = async {
        unmount(handle).await;
        handle.ended().await;
    };
    let unmounted = tokio::select! {
        () = unmounting => true,
        () = tokio::time::sleep(part) => false,
        () = options.end_at_once.cancelled() => false,
    };
    if !unmounted {
        tracing::warn!(
            mountpoint = %handle.mount_point().display(),
            "programs still have files open; access to them will fail when this process ends"
        );
    }
    let on_progress = options.on_progress.clone();
    let progress = move |step: Progress| {
        if let Some(tell) = &on_progress {
            tell(step);
        }
    };
    let push_time = options.shutdown_timeout - part;
    let limit = match more.finish_slow_push {
        true => WaitLimit::NoProgressFor(push_time.saturating_sub(begun.elapsed())),
        false => WaitLimit::Until(begun + push_time),
    };
    let pushing = Instant::now();
    let overdue = async {
        let deadline = || limit.deadline(session.local().backlog().progressed(pushing)) + part;
        while Instant::now() < deadline() {
            tokio::time::sleep_until(deadline().into()).await;
        }
    };
    let ending = async {
        tokio::select! {
            ended = session.end_within(limit, &progress) => ended,
            () = options.end_at_once.cancelled() => {
                tracing::warn!("asked again to stop: the push is aborted");
                session.end(Instant::now(), &progress).await
            }
        }
    };
    tokio::select! {
        biased;
        ended = ending => ended,
        () = overdue => Err(MountError::StateFile {
            step: "shut down the mount with state directory",
            path: options.state_dir.clone(),
            reason: format!(
                "the local store or the cluster did not finish within {} s; data that is not pushed remains there and is pushed by the next mount",
                options.shutdown_timeout.as_secs()
            ),
        }),
    }
}

/// Unmounts, lazily if files are open. Failures are only logged, so that the push still happens.
async fn unmount(handle: &Arc<MountHandle>) {
    let handle = Arc::clone(handle);
    let unmount = move || match handle.unmount(false) {
        Err(fuse::FuseError::Busy(path)) => {
            tracing::warn!(
                path = %path.display(),
                "the mount is in use and is unmounted lazily; open files remain usable during the push"
            );
            handle.unmount(true)
        }
        outcome => outcome,
    };
    match tokio::task::spawn_blocking(unmount).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "cannot unmount"),
        Err(error) => tracing::warn!(%error, "cannot unmount"),
    }
}
