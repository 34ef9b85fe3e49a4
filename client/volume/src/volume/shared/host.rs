//! Implements [`SharedHost`] with the session of a volume.

use super::commands;
use super::relays::Relays;
use crate::backlog::MaxAtRisk;
use crate::error::MountError;
use crate::lease;
use crate::session::Session;
use crate::store::layout::StateDir;
use crate::volume::control_handler::ControlHandler;
use crate::volume::{DetachError, Frontend};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::{Mutex, RwLock};
use qsfs_fs::store_api::StoreError;
use qsfs_link::{Class, scheduler};
use qsfs_proto::identity::LiveIdentity;
use qsfs_shared::internal::{AccessRules, AtRiskLimit, QueueLimits, QueuePlace};
use qsfs_shared::{ByteStream, DatafileState, Lane, Leadership, SharedHost, StagedData};
use qsfs_zstor::id::{ClientId, DatafileId, Epoch, VolumeId};
use qsfs_zstor::key::VolumeKey;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// A new link to the leader may mean that the machine has moved, but its uplink is not measured again this soon.
const UPLINK_KNOWN_FOR: Duration = Duration::from_secs(15 * 60);

/// The host of a shared mount. It outlives the sessions, of which it has one at a time.
pub(super) struct VolumeHost {
    volume: VolumeId,
    clock: qsfs_proto::internal::ClusterClock,
    /// The key of the last session, for the time without a session.
    last_key: Mutex<VolumeKey>,
    attached: RwLock<Option<Attached>>,
    dir: StateDir,
    /// The rate of the uplink, and when it was measured.
    uplink: Mutex<Option<(u64, Duration)>>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) frontend: Arc<LateFrontend>,
}

#[derive(Clone)]
struct Attached {
    handler: Arc<ControlHandler>,
    relays: Arc<Relays>,
}

/// Stands for a front end that starts after the services of the volume, because it needs the leader.
#[derive(Default)]
pub(super) struct LateFrontend(OnceLock<Arc<dyn Frontend>>);

impl LateFrontend {
    pub(super) fn set(&self, frontend: Arc<dyn Frontend>) {
        let _ = self.0.set(frontend);
    }
}

impl Frontend for LateFrontend {
    fn mount_point(&self) -> Option<&Path> {
        self.0.get()?.mount_point()
    }

    fn flush(&self) -> io::Result<usize> {
        self.0.get().map_or(Ok(0), |frontend| frontend.flush())
    }

    fn detach(&self) -> Result<(), DetachError> {
        let frontend = self.0.get();
        frontend
            .ok_or_else(|| DetachError::Busy("the mount is still starting".into()))?
            .detach()
    }
}

impl VolumeHost {
    pub(super) fn new(session: &Session) -> Self {
        Self {
            volume: session.context.volume,
            clock: session.context.cluster.clock(),
            last_key: Mutex::new(session.context.key.lock().clone()),
            attached: RwLock::default(),
            dir: session.local().dir().clone(),
            uplink: Mutex::default(),
            leadership: watch::Sender::new(Leadership::Vacant),
            frontend: Arc::default(),
        }
    }

    /// Begins to use the session of this handler.
    pub(super) fn attach(
        &self,
        handler: Arc<ControlHandler>,
        identity: &LiveIdentity,
    ) -> Result<(), MountError> {
        let tls = qsfs_proto::tls::client_config(identity)
            .map_err(|error| MountError::Identity(error.to_string()))?;
        let relays = Arc::new(Relays::new(
            &handler.session.context.backends,
            self.volume,
            tls,
        ));
        *self.attached.write() = Some(Attached { handler, relays });
        Ok(())
    }

    /// Drops the session.
    pub(super) fn detach(&self) {
        self.leadership.send_replace(Leadership::Vacant);
        let attached = self.attached.write().take();
        if let Some(attached) = attached {
            *self.last_key.lock() = attached.handler.session.context.key.lock().clone();
        }
    }

    fn session(&self) -> Option<Arc<Session>> {
        Some(Arc::clone(&self.attached.read().as_ref()?.handler.session))
    }

    fn relays(&self) -> Option<Arc<Relays>> {
        Some(Arc::clone(&self.attached.read().as_ref()?.relays))
    }
}

#[async_trait]
impl SharedHost for VolumeHost {
    fn clock(&self) -> qsfs_proto::internal::ClusterClock {
        self.clock
    }

    fn key(&self) -> (VolumeId, VolumeKey) {
        let key = self
            .session()
            .map(|session| session.context.key.lock().clone());
        (
            self.volume,
            key.unwrap_or_else(|| self.last_key.lock().clone()),
        )
    }

    fn access_rules(&self) -> Option<Arc<dyn AccessRules>> {
        Some(self.session()?)
    }

    fn now(&self) -> Duration {
        lease::boot_time()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn lease_left(&self) -> Duration {
        self.session()
            .map_or(Duration::ZERO, |session| session.lease_left())
    }

    fn replicated(&self) -> watch::Receiver<u64> {
        self.session()
            .map_or_else(|| watch::channel(0).1, |session| session.replicated())
    }

    fn replicate_now(&self) {
        if let Some(session) = self.session() {
            session.replicate_now();
        }
    }

    fn apply(&self, sequence: u64, record: Bytes) -> bool {
        self.session()
            .is_some_and(|session| session.apply_settled(sequence, record))
    }

    async fn dial(&self, epoch: Epoch, lane: Lane) -> io::Result<Box<dyn ByteStream>> {
        self.relays()
            .ok_or(io::ErrorKind::NotConnected)?
            .dial(epoch, lane)
            .await
    }

    fn accept(&self, epoch: Epoch) -> BoxStream<'static, Box<dyn ByteStream>> {
        self.relays().map_or_else(
            || futures::stream::empty().boxed(),
            |relays| relays.accept(epoch),
        )
    }

    async fn admit_upload(&self, bytes: usize) {
        scheduler().upload().admit(Class::Push, bytes as u64).await;
    }

    fn prepare_push(&self) {
        if let Some(session) = self.session() {
            session.prepare_push();
        }
    }

    fn stage(&self, parts: &[&[u8]]) -> Result<StagedData, StoreError> {
        let (extents, datafiles) = self.session().ok_or(StoreError::ReadOnly)?.stage(parts)?;
        Ok(StagedData {
            extents,
            protection: Box::new(datafiles),
        })
    }

    fn datafile_state(&self, datafile: DatafileId) -> DatafileState {
        self.session().map_or(DatafileState::Blocked, |session| {
            session.datafile_state(datafile)
        })
    }

    async fn hand_over(&self, to: ClientId) {
        if let Some(session) = self.session() {
            session.request_handover(to).await;
        }
    }

    async fn run_command(&self, command: Bytes) -> Bytes {
        let attached = self.attached.read().clone();
        match attached {
            Some(attached) => commands::run(&attached.handler, &command).await,
            None => Bytes::new(),
        }
    }

    async fn are_all_mounts_recent(&self) -> bool {
        let Some((cluster, volume)) = self
            .session()
            .map(|session| (Arc::clone(&session.context.cluster), self.volume))
        else {
            return false;
        };
        // Joins and owned trees have come with the same version.
        cluster
            .mounts_can_replay_joins(volume)
            .await
            .unwrap_or(false)
    }

    async fn measure_uplink(&self) -> Option<u64> {
        let now = self.now();
        let known = self
            .uplink
            .lock()
            .filter(|(_, at)| now < *at + UPLINK_KNOWN_FOR);
        if let Some((rate, _)) = known {
            return Some(rate);
        }
        // The measurement would exceed a limit that the user has set.
        scheduler().upload().limit().is_off().then_some(())?;
        let rate = self.relays()?.measure_uplink().await?;
        tracing::info!(bytes_per_s = rate, "this mount has measured its uplink");
        *self.uplink.lock() = Some((rate, now));
        Some(rate)
    }

    fn queue_place(&self) -> Option<QueuePlace> {
        Some(QueuePlace {
            queue: self.dir.write_behind(),
            aside: self.dir.aside(),
        })
    }

    fn queue_limits(&self) -> QueueLimits {
        let session = self.session();
        let local = session.as_ref().map(|session| session.local());
        QueueLimits {
            at_risk: match local
                .map(|local| local.backlog().max_at_risk())
                .unwrap_or_default()
            {
                MaxAtRisk::Seconds(seconds) => AtRiskLimit::Time(Duration::from_secs(seconds)),
                MaxAtRisk::Bytes(bytes) => AtRiskLimit::Bytes(bytes),
                MaxAtRisk::Off => AtRiskLimit::Bytes(u64::MAX),
            },
            // The leader needs the other half for the datafiles that it makes of the queue.
            disk_bytes: local.map_or(0, |local| local.disk_bytes_left().unwrap_or(u64::MAX) / 2),
            cache_bytes: (session.as_ref()).map_or(0, |session| session.cache().queue_bytes_max()),
        }
    }

    fn note_queue_bytes(&self, bytes: u64) {
        self.session()
            .inspect(|session| session.cache().set_queue_bytes(bytes));
    }
}
