//! The options of opening and closing a volume.

use crate::backlog::WaitLimit;
use crate::control::{LimitsChange, Progress};
use crate::session::SuspendedSession;
use crate::session::role::main_home::{HomeMountKind, HomeRule};
use crate::tail::TailOptions;
use qsfs_proto::context::Context;
use qsfs_zstor::id::VolumeName;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The default of [`VolumeOptions::shutdown_timeout`]. systemd kills a service that takes longer than 90 s to stop.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// Which volume to open, and how.
#[derive(Clone)]
#[non_exhaustive]
pub struct VolumeOptions {
    /// The name of the volume.
    pub volume: VolumeName,
    /// The directory of the local store, the namespace and the control socket.
    pub state_dir: PathBuf,
    /// The cluster and the identity of this client. If `None`, they are taken from the recovery kit.
    pub context: Option<Context>,
    /// The file that `context` was read from. A renewed certificate is written there, or, if this is `None`, to the
    /// copy of the recovery kit in the state directory.
    pub cluster_file: Option<PathBuf>,
    /// The recovery kit. It is needed only when a state directory is used for the first time.
    pub kit: Option<PathBuf>,
    /// Whether to take the volume over even if another writer holds the lease.
    pub takeover: bool,
    /// Whether to open the volume read-only, as a follower.
    pub read_only: bool,
    /// Whether to open the volume from the state directory alone if the cluster does not answer. The volume is then
    /// read-only until the cluster answers again. This has no effect together with `takeover`, or in
    /// [`super::Volume::open_for_command`].
    pub allow_offline: bool,
    /// A snapshot to show instead of the present state. It needs `read_only`.
    pub snapshot: Option<String>,
    /// The number of a retained state to show instead of the present state. It is always read-only, and needs the
    /// cluster and a state directory that no writer has used. `takeover`, `allow_offline` and `tail` have no effect.
    pub retained_state: Option<u64>,
    /// Whether to leave out the hidden entry `.snapshots` of directories.
    pub hide_snapshots: bool,
    /// The options for the tail and for failover.
    pub tail: TailOptions,
    /// The limit on the total size of local datafiles. If `None`, a default applies.
    pub cache_limit_bytes: Option<u64>,
    /// The time after which unused copies of committed data are evicted. If `None`, they stay while there is room.
    pub cache_max_age: Option<Duration>,
    /// The limits of rates and of the backlog that differ from the defaults.
    pub limits: LimitsChange,
    /// How long [`super::Volume::close`] waits for a push that makes no progress.
    pub shutdown_timeout: Duration,
    /// Cancelling this token ends the control socket, the reports and the changes of the role, before the volume is
    /// closed.
    pub stop_serving: CancellationToken,
    /// The volume of another process, which this volume continues. `takeover` and `allow_offline` have no effect.
    pub inherited: Option<Arc<InheritedVolume>>,
    /// Makes the volume a standby that writes while its home is the main one.
    #[doc(hidden)]
    pub home: Option<HomeRule>,
    /// A standby cancels this token if it cannot continue, so that it must be closed and opened again.
    #[doc(hidden)]
    pub dead_end: Option<CancellationToken>,
    /// Set if the volume belongs to a [`super::SharedVolume`].
    pub(super) shared: Option<qsfs_shared::SharedOptions>,
}

/// A volume that another process has suspended and no longer uses.
#[derive(Debug)]
pub struct InheritedVolume {
    pub(super) session: SuspendedSession,
    pub(super) lock: File,
}

impl InheritedVolume {
    /// Joins the results of [`crate::session::Session::suspend`] and [`super::Volume::share_lock`].
    pub const fn new(session: SuspendedSession, lock: File) -> Self {
        Self { session, lock }
    }

    /// Returns the kind in which the mount of a home continues this volume. `wants_sharing` is what its options say.
    #[doc(hidden)]
    pub const fn home_kind(&self, wants_sharing: bool) -> HomeMountKind {
        match (
            self.session.shared.is_some(),
            wants_sharing,
            self.session.can_change_role,
        ) {
            (true, ..) => HomeMountKind::Shared,
            (false, true, _) => HomeMountKind::AwaitsLeader,
            (false, false, true) => HomeMountKind::InPlace,
            (false, false, false) => HomeMountKind::Fixed,
        }
    }
}

impl std::fmt::Debug for VolumeOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VolumeOptions")
            .field("volume", &self.volume)
            .field("state_dir", &self.state_dir)
            .finish_non_exhaustive()
    }
}

impl VolumeOptions {
    /// Whether the front end is told of each role.
    pub(super) fn shows_role(&self) -> bool {
        self.home
            .as_ref()
            .is_some_and(|home| home.kind == HomeMountKind::InPlace)
    }

    /// Returns the options of a writer that has the default settings.
    pub fn new(volume: VolumeName, state_dir: impl Into<PathBuf>) -> Self {
        Self {
            volume,
            state_dir: state_dir.into(),
            context: None,
            cluster_file: None,
            kit: None,
            takeover: false,
            read_only: false,
            allow_offline: false,
            snapshot: None,
            retained_state: None,
            hide_snapshots: false,
            tail: TailOptions::default(),
            cache_limit_bytes: None,
            cache_max_age: None,
            limits: LimitsChange::default(),
            shutdown_timeout: SHUTDOWN_TIMEOUT,
            stop_serving: CancellationToken::new(),
            inherited: None,
            home: None,
            dead_end: None,
            shared: None,
        }
    }
}

/// The time limits of the last push of a volume, and the means to watch or abort that push.
#[non_exhaustive]
pub struct CloseOptions {
    /// When the push is given up. What is not pushed then stays in the state directory.
    pub limit: WaitLimit,
    /// How long the local disk and metad may take after the limit. If `None`, only their own deadlines apply.
    pub grace: Option<Duration>,
    /// Cancelling this token gives the push up at once.
    pub abort: CancellationToken,
    /// Receives the progress of the push.
    pub on_progress: Option<Arc<dyn Fn(Progress) + Send + Sync>>,
}

impl CloseOptions {
    /// Returns options with this limit, without a grace period and without a progress callback.
    pub fn new(limit: WaitLimit) -> Self {
        Self {
            limit,
            grace: None,
            abort: CancellationToken::new(),
            on_progress: None,
        }
    }
}
