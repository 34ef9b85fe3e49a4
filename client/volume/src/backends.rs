//! The backends as this client sees them: their addresses and health according to metad, connections, free space and
//! recent failures.
//!
//! After a failure a backend is avoided for a time that doubles up to a limit, so that reads and pushes do not run into
//! its timeout again and again. Backends that metad considers down are read from only if nothing else is left.

mod free_space_estimate;
mod home;
mod limited_space;

use crate::cluster::Cluster;
use crate::space_check::VolumeSpace;
use crate::store::LocalStore;
use async_trait::async_trait;
use bytes::Bytes;
use free_space_estimate::FreeSpaceEstimate;
use futures::stream::FuturesUnordered;
use limited_space::LimitedSpace;
use parking_lot::{Mutex, RwLock};
use qsfs_link::Class;
use qsfs_proto::api::{Backend, Intent, MetadError, Verdict};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::internal::{VolumeLocations, expected_shares};
use qsfs_zdb::client::{ClientConfig, ClientError, ClientTls, Password, Traffic, ZdbClient};
use qsfs_zdb::internal::WantedBytes;
use qsfs_zstor::id::{BackendId, LocationName, Stream, VolumeId};
use qsfs_zstor::internal::{DiskShares, SizedBackend, VolumePolicy};
use qsfs_zstor::placement::{Candidate, Site, capacity_per_shard, narrowed_geometry};
use qsfs_zstor::policy::{Geometry, Policy};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedSemaphorePermit;

#[doc(hidden)]
pub use crate::compat::backends::*;

/// This much free space is more than a new writer can fill before it next asks for the free space.
const PLENTY_BYTES: u64 = 16 << 30;
/// Longest time that a new mount waits for fresh measurements of the free space. It covers several heartbeats.
const MEASUREMENTS_WAIT_MAX: Duration = Duration::from_secs(5);
const MEASUREMENTS_LOOK_EVERY: Duration = Duration::from_millis(100);
/// Time for which a backend is avoided after its first failure.
pub const AVOID_FIRST: Duration = Duration::from_secs(2);
/// Longest time for which a failed backend is avoided.
pub const AVOID_MAX: Duration = Duration::from_secs(30);
/// Time for which a full backend gets no new shards.
pub const AVOID_FULL: Duration = Duration::from_secs(20);
/// A backend that damages pieces of two uploads within this time is left out.
const DAMAGE_REPEATS_WITHIN: Duration = Duration::from_secs(600);
/// Timeout of connecting to a backend, in addition to a few round trips.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A request times out if its backend sends and receives no byte for this long.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Connections per backend and class of traffic.
pub const CONNECTIONS: usize = 2;
/// Limit on the bytes being sent to or received from one backend, per class of traffic.
pub const INFLIGHT_BYTES: usize = 8 << 20;

/// Key-value operations of a backend. Implemented by [`ZdbClient`]; tests inject faults here.
#[async_trait]
pub trait PieceStore: Send + Sync + 'static {
    /// Reads the value of a key.
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ClientError>;
    /// Stores a value durably.
    async fn set(&self, key: &[u8], value: Bytes) -> Result<(), ClientError>;
    /// Deletes a key; returns false if it did not exist.
    async fn delete(&self, key: &[u8]) -> Result<bool, ClientError>;
    /// Whether a key has a value.
    async fn exists(&self, key: &[u8]) -> Result<bool, ClientError> {
        Ok(self.get(key).await?.is_some())
    }
    /// Sends a request about a tail. Only backends that an agent hosts store tails.
    async fn tail(&self, _key: &[u8], _request: &[u8]) -> Result<Bytes, ClientError> {
        Err(ClientError::Refused {
            endpoint: String::new(),
            text: "it stores no tails".to_owned(),
        })
    }
    /// Like [`Self::get`], as traffic of this class.
    async fn get_as(&self, _class: Class, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        self.get(key).await
    }
    /// Like [`Self::get_as`], but returns only a part of the value, cut at its end.
    async fn get_part(
        &self,
        class: Class,
        key: &[u8],
        part: Range<usize>,
    ) -> Result<Option<Bytes>, ClientError> {
        let value = self.get_as(class, key).await?;
        Ok(value.map(|value| qsfs_zdb::part_of(&value, &part)))
    }
    /// Like [`Self::get_as`] or [`Self::get_part`], and tells the disk which bytes of the shard to read in one run. A
    /// part may be damaged.
    #[doc(hidden)]
    async fn get_wanted(
        &self,
        class: Class,
        key: &[u8],
        part: Option<Range<usize>>,
        _wanted: WantedBytes,
    ) -> Result<Option<Bytes>, ClientError> {
        match part {
            Some(part) => self.get_part(class, key, part).await,
            None => self.get_as(class, key).await,
        }
    }
    /// Like [`Self::get_as`], but may also return a damaged value.
    #[doc(hidden)]
    async fn get_unverified(&self, class: Class, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        self.get_as(class, key).await
    }
    /// Like [`Self::set`], as traffic of this class.
    async fn set_as(&self, _class: Class, key: &[u8], value: Bytes) -> Result<(), ClientError> {
        self.set(key, value).await
    }
    /// Like [`Self::set_as`], but drops `memory` when the value is no longer needed, which may be long before it is
    /// durable. The request is not repeated if the connection breaks.
    #[doc(hidden)]
    async fn set_and_release(
        &self,
        class: Class,
        key: &[u8],
        value: Bytes,
        _memory: Arc<OwnedSemaphorePermit>,
    ) -> Result<(), ClientError> {
        self.set_as(class, key, value).await
    }
    /// Like [`Self::tail`], but fails if the backend is silent for this long.
    async fn tail_within(
        &self,
        silence: Duration,
        key: &[u8],
        request: &[u8],
    ) -> Result<Bytes, ClientError> {
        let late = |_| ClientError::Timeout {
            endpoint: String::new(),
            reason: format!("no answer within {silence:?}"),
        };
        tokio::time::timeout(silence, self.tail(key, request))
            .await
            .map_err(late)?
    }
    /// Opens a connection for this class, unless there is one.
    async fn connect(&self, _class: Class) -> Result<(), ClientError> {
        Ok(())
    }
    /// Checks that the backend answers.
    async fn ping(&self) -> Result<(), ClientError> {
        self.exists(&[]).await.map(drop)
    }
    /// Returns the measurements of the connections to the backend.
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
    /// Whether the backend is known to run on this machine.
    #[doc(hidden)]
    fn is_same_machine(&self) -> bool {
        false
    }
}

#[async_trait]
impl PieceStore for ZdbClient {
    async fn set_and_release(
        &self,
        class: Class,
        key: &[u8],
        value: Bytes,
        memory: Arc<OwnedSemaphorePermit>,
    ) -> Result<(), ClientError> {
        Self::set_and_release(&self.with_class(class), key, value, memory).await
    }

    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        Self::get(self, key).await
    }

    async fn set(&self, key: &[u8], value: Bytes) -> Result<(), ClientError> {
        Self::set(self, key, value).await
    }

    async fn delete(&self, key: &[u8]) -> Result<bool, ClientError> {
        Self::delete(self, key).await
    }

    async fn exists(&self, key: &[u8]) -> Result<bool, ClientError> {
        Self::exists(self, key).await
    }

    async fn tail(&self, key: &[u8], request: &[u8]) -> Result<Bytes, ClientError> {
        Self::tail(self, key, request).await
    }

    async fn get_as(&self, class: Class, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        Self::get(&self.with_class(class), key).await
    }

    async fn get_part(
        &self,
        class: Class,
        key: &[u8],
        part: Range<usize>,
    ) -> Result<Option<Bytes>, ClientError> {
        Self::get_part(&self.with_class(class), key, part).await
    }

    async fn get_wanted(
        &self,
        class: Class,
        key: &[u8],
        part: Option<Range<usize>>,
        wanted: WantedBytes,
    ) -> Result<Option<Bytes>, ClientError> {
        Self::get_wanted(&self.with_class(class), key, part, wanted).await
    }

    async fn get_unverified(&self, class: Class, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        Self::get_unverified(&self.with_class(class), key).await
    }

    async fn set_as(&self, class: Class, key: &[u8], value: Bytes) -> Result<(), ClientError> {
        Self::set(&self.with_class(class), key, value).await
    }

    async fn tail_within(
        &self,
        silence: Duration,
        key: &[u8],
        request: &[u8],
    ) -> Result<Bytes, ClientError> {
        Self::tail(&self.with_request_timeout(silence), key, request).await
    }

    async fn connect(&self, class: Class) -> Result<(), ClientError> {
        Self::connect(self, class).await
    }

    async fn ping(&self) -> Result<(), ClientError> {
        Self::ping(self).await
    }

    fn traffic(&self) -> Traffic {
        Self::traffic(self)
    }

    fn is_same_machine(&self) -> bool {
        Self::is_same_machine(self)
    }
}

/// Makes connections to backends.
pub trait Connector: Send + Sync + 'static {
    /// Returns a client of this backend, which connects when it is first used.
    fn connect(&self, backend: &Backend) -> Arc<dyn PieceStore>;
}

/// Connects to backends over TLS with the cluster's CA. Connects without TLS to a 0-db server that is attached from
/// outside.
#[derive(Debug, Clone)]
pub struct ZdbConnector {
    /// TLS configuration of this client's identity.
    pub tls: Arc<rustls::ClientConfig>,
}

impl Connector for ZdbConnector {
    fn connect(&self, backend: &Backend) -> Arc<dyn PieceStore> {
        let address = &backend.address;
        Arc::new(ZdbClient::new(ClientConfig {
            password: address
                .password
                .as_ref()
                .map(|password| Password::new(password.0.clone())),
            tls: address.tls.then(|| ClientTls {
                config: Arc::clone(&self.tls),
                server_name: qsfs_proto::tls::AGENT_SERVER_NAME.to_owned(),
            }),
            connect_timeout: CONNECT_TIMEOUT,
            request_timeout: REQUEST_TIMEOUT,
            connections: CONNECTIONS,
            inflight_bytes: INFLIGHT_BYTES,
            ..ClientConfig::new(address.endpoint.clone(), address.namespace.clone())
        }))
    }
}

struct ConnectedBackend {
    backend: Backend,
    client: Arc<dyn PieceStore>,
}

#[derive(Debug, Clone, Copy)]
struct Avoidance {
    until: Instant,
    /// Gives the time for which the backend is avoided after its next failure.
    backoff: Backoff,
}

/// The bytes that wait for deletion on each backend, as metad last reported them.
#[derive(Debug, Default)]
struct PendingDeletions {
    /// Number of the answer from metad. It grows with each answer.
    answer: u64,
    bytes: BTreeMap<BackendId, u64>,
    /// Whether an agent delays deletions, so that its bytes are not listed.
    is_any_delayed: bool,
}

/// Without a measurement, the capacity is the best guess.
fn free_bytes(estimates: &BTreeMap<BackendId, FreeSpaceEstimate>, backend: &Backend) -> u64 {
    let estimate = estimates
        .get(&backend.id)
        .and_then(FreeSpaceEstimate::free_bytes);
    estimate.unwrap_or(backend.capacity_bytes)
}

/// The room for a stream on a backend, once `freed_bytes` are deleted there.
fn room_bytes(
    estimates: &BTreeMap<BackendId, FreeSpaceEstimate>,
    backend: &Backend,
    freed_bytes: u64,
    stream: Stream,
) -> u64 {
    let reserve_bytes = estimates
        .get(&backend.id)
        .filter(|_| stream == Stream::Data)
        .map_or(0, |estimate| estimate.names_reserve_bytes);
    let free_bytes = free_bytes(estimates, backend).saturating_add(freed_bytes);
    free_bytes
        .min(backend.capacity_bytes)
        .saturating_sub(reserve_bytes)
}

/// Known backends with their connections, free space and recent failures.
pub struct Backends {
    pub(crate) cluster: Arc<dyn Cluster>,
    connector: Arc<dyn Connector>,
    known: RwLock<BTreeMap<BackendId, ConnectedBackend>>,
    free_space: RwLock<BTreeMap<BackendId, FreeSpaceEstimate>>,
    deleting: RwLock<PendingDeletions>,
    /// For each backend, the backend that stands for its disk.
    disks: Mutex<BTreeMap<BackendId, BackendId>>,
    /// The number of backends whose disks wait for their time of maintenance.
    pub(crate) resting: Mutex<usize>,
    /// The volume whose storage limit and locations apply.
    volume: Option<VolumeId>,
    /// New shards go only to these locations, and only their space counts.
    locations: Mutex<VolumeLocations>,
    /// The number of disks that the volume must be able to lose.
    required_disks: Mutex<u32>,
    /// The location of this client, if the user has named it.
    named_home: Option<LocationName>,
    limited: Mutex<LimitedSpace>,
    failed: Mutex<BTreeMap<BackendId, Avoidance>>,
    full: Mutex<BTreeMap<BackendId, Instant>>,
    /// When each backend has last refused a piece that did not have its hash.
    damaged_pieces: Mutex<BTreeMap<BackendId, Instant>>,
    refreshed: tokio::sync::Mutex<Option<Instant>>,
    /// The confirmed index of metad's log before the last refresh.
    refreshed_index: Mutex<Option<u64>>,
    /// Held by the upload that is sending a large datafile.
    pub(crate) sending: Arc<tokio::sync::Mutex<()>>,
}

impl std::fmt::Debug for Backends {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backends").finish_non_exhaustive()
    }
}

impl Backends {
    /// Starts without any backends; [`Backends::refresh`] requests the list.
    pub fn new(cluster: Arc<dyn Cluster>, connector: Arc<dyn Connector>) -> Self {
        Self {
            cluster,
            connector,
            known: RwLock::default(),
            free_space: RwLock::default(),
            deleting: RwLock::default(),
            disks: Mutex::default(),
            resting: Mutex::default(),
            volume: None,
            locations: Mutex::default(),
            required_disks: Mutex::new(1),
            named_home: None,
            limited: Mutex::default(),
            failed: Mutex::default(),
            full: Mutex::default(),
            damaged_pieces: Mutex::default(),
            refreshed: tokio::sync::Mutex::new(None),
            refreshed_index: Mutex::new(None),
            sending: Arc::default(),
        }
    }

    /// Makes all figures of space obey the storage limit and the locations of this volume.
    pub(crate) fn for_volume(self, volume: VolumeId) -> Self {
        Self {
            volume: Some(volume),
            ..self
        }
    }

    /// Requests the list of backends from metad unless it is younger than `max_age`. Concurrent callers share one
    /// request.
    pub async fn refresh(&self, max_age: Duration) -> Result<(), MetadError> {
        let mut refreshed = self.refreshed.lock().await;
        if refreshed.is_some_and(|at| at.elapsed() < max_age) {
            return Ok(());
        }
        let index = self.cluster.confirmed_index();
        let listed = self.cluster.backends().await?;
        // Placement works without these facts, so a failure is ignored. A new leader has no facts yet; then the facts
        // from the old leader remain in use.
        let asked = Instant::now();
        let (facts, (), (), locations) = tokio::join!(
            self.cluster.backend_facts(),
            self.refresh_storage_limit(),
            self.refresh_required_disks(),
            self.read_locations(&listed)
        );
        // A new location must not become known before the client knows whether the volume may use it.
        *self.locations.lock() = locations?;
        let facts = facts.unwrap_or_default();
        let ids: BTreeSet<BackendId> = listed.iter().map(|backend| backend.id).collect();
        if !facts.is_empty() {
            *self.resting.lock() = facts.iter().filter(|facts| facts.is_resting).count();
            self.disks
                .lock()
                .extend(facts.iter().map(|one| (one.backend, one.disk())));
            let mut deleting = self.deleting.write();
            deleting.answer += 1;
            let bytes = facts.iter().map(|one| (one.backend, one.deleting_bytes));
            deleting.bytes = bytes.collect();
            deleting.is_any_delayed = facts.iter().any(|one| one.delete_delay_ms > 0);
        }
        {
            let mut free_space = self.free_space.write();
            // A backend that starts or has failed cannot measure its space. It counts like one that is silent.
            for facts in facts.into_iter().filter(|facts| facts.problem.is_empty()) {
                let age = facts.age_ms.map(Duration::from_millis);
                let free_space = free_space.entry(facts.backend).or_default();
                free_space.update(facts.free_bytes, age, asked);
                free_space.names_reserve_bytes = facts.names_reserve_bytes;
            }
            free_space.retain(|id, _| ids.contains(id));
        }
        let mut known = self.known.write();
        known.retain(|id, _| ids.contains(id));
        for backend in listed {
            match known.get_mut(&backend.id) {
                Some(old) if old.backend.address == backend.address => old.backend = backend,
                _ => {
                    let client = self.connector.connect(&backend);
                    known.insert(backend.id, ConnectedBackend { backend, client });
                }
            }
        }
        *refreshed = Some(Instant::now());
        *self.refreshed_index.lock() = index;
        Ok(())
    }

    async fn read_locations(&self, listed: &[Backend]) -> Result<VolumeLocations, MetadError> {
        match self.volume {
            Some(volume) if listed.iter().any(|one| one.location != listed[0].location) => {
                self.cluster.locations(volume).await
            }
            _ => Ok(VolumeLocations::default()),
        }
    }

    /// After a failure, the former number stays in use. metad places most stripes, and judges all of them.
    async fn refresh_required_disks(&self) {
        if let Some(volume) = self.volume
            && let Ok(disks) = self.cluster.required_disks(volume).await
        {
            *self.required_disks.lock() = disks;
        }
    }

    /// Completes the policy of the volume with the number of disks that it must be able to lose.
    pub(crate) fn with_disks(&self, policy: &Policy) -> VolumePolicy {
        policy.with_disks(*self.required_disks.lock())
    }

    /// The locations at which the volume stays.
    pub(crate) fn locations(&self) -> VolumeLocations {
        self.locations.lock().clone()
    }

    /// Whether a backend is at a location of the volume.
    pub(crate) fn is_own(&self, id: BackendId) -> bool {
        self.describe(id)
            .is_some_and(|backend| self.locations().allows(&backend.location))
    }

    /// Those of the `known` backends that are at the locations of the volume.
    fn own<'a>(
        &self,
        known: &'a BTreeMap<BackendId, ConnectedBackend>,
    ) -> impl Iterator<Item = &'a Backend> + use<'a> {
        let locations = self.locations();
        let all = known.values().map(|known| &known.backend);
        all.filter(move |backend| locations.allows(&backend.location))
    }

    /// Adds the unknown backends of a list that may be outdated. The next refresh corrects them.
    pub(crate) fn add_unknown(&self, listed: Vec<Backend>) {
        let mut known = self.known.write();
        for backend in listed {
            known.entry(backend.id).or_insert_with(|| ConnectedBackend {
                client: self.connector.connect(&backend),
                backend,
            });
        }
    }

    /// Whether all backends of some location of the volume are down or lost, and are still expected to serve.
    pub(crate) fn is_any_location_absent(&self) -> bool {
        let known = self.known.read();
        let backends = || {
            self.own(&known)
                .filter(|backend| backend.intent == Intent::Serve)
        };
        let up = backends().filter(|backend| backend.verdict < Verdict::Down);
        let present: BTreeSet<_> = up.map(|backend| &backend.location).collect();
        backends().any(|backend| !present.contains(&backend.location))
    }

    /// Whether metad's log has not grown since the last refresh, so that only the facts of the backends can differ.
    pub(crate) fn is_list_current(&self) -> bool {
        let index = self.cluster.confirmed_index();
        index.is_some() && index == *self.refreshed_index.lock()
    }

    /// Reads the storage limit of the volume. Without an answer, the former figures stay.
    pub(crate) async fn refresh_storage_limit(&self) {
        let asked = Instant::now();
        if let Some(volume) = self.volume
            && let Ok(storage) = self.cluster.storage_limit(volume).await
        {
            self.limited.lock().update(storage, asked);
        }
    }

    /// Whether the storage limit of the volume leaves less room than this.
    pub(crate) fn is_limited_below(&self, bytes: u64) -> bool {
        self.limited.lock().is_below(bytes)
    }

    /// If space is short, waits for measurements of the free space that were taken after `since`. An older measurement
    /// omits what the previous writer stored last, so this writer would acknowledge writes that never fit.
    pub(crate) async fn wait_for_measurements(
        &self,
        since: Instant,
        geometry: Geometry,
    ) -> Result<(), MetadError> {
        let deadline = Instant::now() + MEASUREMENTS_WAIT_MAX;
        let is_short = self.is_short_of_room(geometry);
        while is_short && self.has_measurement_before(since) && Instant::now() < deadline {
            tokio::time::sleep(MEASUREMENTS_LOOK_EVERY).await;
            self.refresh(Duration::ZERO).await?;
        }
        Ok(())
    }

    /// Returns whether so little space is left that an outdated measurement could hide that the backends are full.
    pub(crate) fn is_short_of_room(&self, geometry: Geometry) -> bool {
        let room = self.plain_room(geometry);
        room.is_some_and(|room| room.left_bytes < PLENTY_BYTES)
    }

    fn has_measurement_before(&self, since: Instant) -> bool {
        let free_space = self.free_space.read();
        let known = self.known.read();
        let up = known.values().filter(|known| {
            known.backend.verdict == Verdict::Up && known.backend.intent == Intent::Serve
        });
        up.filter_map(|known| free_space.get(&known.backend.id))
            .any(|estimate| estimate.is_older_than(since))
    }

    /// Returns a client of the backend. Requests the list of backends if the backend is not in it.
    pub async fn client(&self, id: BackendId) -> Option<Arc<dyn PieceStore>> {
        if let Some(known) = self.known.read().get(&id) {
            return Some(Arc::clone(&known.client));
        }
        if let Err(error) = self.refresh(Duration::from_secs(1)).await {
            tracing::warn!(backend = %id, %error, "cannot get the address of a backend from metad");
        }
        self.known
            .read()
            .get(&id)
            .map(|known| Arc::clone(&known.client))
    }

    /// Cost of reading from this backend: 0 if it is healthy, higher if it is suspect, down, lost or has failed
    /// recently.
    pub fn cost(&self, id: BackendId) -> u64 {
        let troubled = self
            .failed
            .lock()
            .get(&id)
            .is_some_and(|avoidance| avoidance.until > Instant::now());
        let verdict = self
            .known
            .read()
            .get(&id)
            .map(|known| known.backend.verdict);
        let verdict_cost = match verdict {
            Some(Verdict::Up) => 0,
            Some(Verdict::Suspect) => 1,
            Some(Verdict::Down) => 4,
            Some(Verdict::Lost) | None => 8,
        };
        verdict_cost + if troubled { 4 } else { 0 }
    }

    /// Returns the measurements of the connections to a backend. They are empty if the backend is unknown.
    pub(crate) fn traffic(&self, id: BackendId) -> Traffic {
        let known = self.known.read();
        known
            .get(&id)
            .map(|known| known.client.traffic())
            .unwrap_or_default()
    }

    /// Begins to connect to backends that will soon get requests of this class. A handshake takes three round trips.
    pub(crate) fn connect_ahead(&self, class: Class, ids: impl IntoIterator<Item = BackendId>) {
        for id in ids.into_iter().filter(|id| !self.avoided(*id)) {
            if let Some(known) = self.known.read().get(&id) {
                let client = Arc::clone(&known.client);
                // A failure is ignored here, because the request that follows reports it.
                tokio::spawn(async move { client.connect(class).await.ok() });
            }
        }
    }

    /// Finds out for each known backend whether it answers now. A refusal is an answer too.
    pub(crate) fn ping_all(
        &self,
    ) -> impl futures::Stream<Item = (BackendId, bool)> + Unpin + use<> {
        let ping = |known: &ConnectedBackend| {
            let (id, client) = (known.backend.id, Arc::clone(&known.client));
            async move {
                let answer = client.ping().await;
                (
                    id,
                    !matches!(
                        answer,
                        Err(ClientError::Unreachable { .. } | ClientError::Timeout { .. })
                    ),
                )
            }
        };
        self.known
            .read()
            .values()
            .map(ping)
            .collect::<FuturesUnordered<_>>()
    }

    /// Whether to read from this backend only if nothing else is left.
    pub fn avoided(&self, id: BackendId) -> bool {
        self.cost(id) >= 4
    }

    /// Ends the avoidance of a backend that has answered.
    pub fn note_ok(&self, id: BackendId) {
        self.failed.lock().remove(&id);
    }

    /// Avoids a backend that was unreachable or did not answer in time.
    pub fn note_failed(&self, id: BackendId) {
        let mut failed = self.failed.lock();
        let now = Instant::now();
        let mut backoff = match failed.get(&id) {
            // Many requests fail at the same time; they count as one failure.
            Some(known) if known.until > now => return,
            Some(known) => known.backoff,
            None => Backoff::new(AVOID_FIRST, AVOID_MAX),
        };
        let wait = backoff.next_pause();
        let until = now + wait;
        failed.insert(id, Avoidance { until, backoff });
        drop(failed);
        tracing::info!(backend = %id, ?wait, "backend does not answer: avoiding it for a while");
    }

    /// Notes that a backend has refused a piece that did not have its hash. If it has done that lately too, its agent
    /// may damage every piece: the backend is avoided, and the result is true.
    pub(crate) fn note_damaged_piece(&self, id: BackendId) -> bool {
        let before = self.damaged_pieces.lock().insert(id, Instant::now());
        let is_repeated = before.is_some_and(|at| at.elapsed() < DAMAGE_REPEATS_WITHIN);
        if is_repeated {
            self.note_failed(id);
        }
        is_repeated
    }

    /// Keeps new shards away from a full backend for `AVOID_FULL`.
    pub fn note_full(&self, id: BackendId) {
        self.full.lock().insert(id, Instant::now() + AVOID_FULL);
    }

    /// Backends that should not get new shards because they failed or were full recently.
    pub fn unfit(&self) -> BTreeSet<BackendId> {
        let now = Instant::now();
        let full = self.full.lock();
        let failed = self.failed.lock();
        let full = full
            .iter()
            .filter(|(_, until)| **until > now)
            .map(|(id, _)| *id);
        full.chain(
            failed
                .iter()
                .filter(|(_, avoidance)| avoidance.until > now)
                .map(|(id, _)| *id),
        )
        .collect()
    }

    /// Backends that may get new shards, except `without`.
    pub fn candidates(&self, without: &BTreeSet<BackendId>) -> Vec<Candidate> {
        self.sized_candidates(without)
            .into_iter()
            .map(Candidate::from)
            .collect()
    }

    /// The backend that stands for the disk of this one.
    pub(crate) fn disk_of(&self, id: BackendId) -> BackendId {
        self.disks.lock().get(&id).copied().unwrap_or(id)
    }

    /// Like [`Self::candidates`], as inputs of placement.
    pub(crate) fn sized_candidates(&self, without: &BTreeSet<BackendId>) -> Vec<SizedBackend> {
        self.locations().select(&self.candidates_anywhere(without))
    }

    /// Like [`Self::sized_candidates`], but also beyond the locations of the volume, where repairs may put its shards.
    pub(crate) fn candidates_anywhere(&self, without: &BTreeSet<BackendId>) -> Vec<SizedBackend> {
        self.candidates_for(Stream::Data, without)
    }

    /// The backends at all locations that take shards, each with the room that this stream may take.
    pub(crate) fn candidates_for(
        &self,
        stream: Stream,
        without: &BTreeSet<BackendId>,
    ) -> Vec<SizedBackend> {
        let free_space = self.free_space.read();
        self.known
            .read()
            .values()
            .map(|known| &known.backend)
            .filter(|backend| backend.verdict == Verdict::Up && backend.intent == Intent::Serve)
            .filter(|backend| !without.contains(&backend.id))
            .map(|backend| {
                let bytes = room_bytes(&free_space, backend, 0, stream);
                backend.sized(self.disk_of(backend.id), bytes)
            })
            .collect()
    }

    /// The backends that have less than `bytes` free, or that have just refused a piece as full.
    pub(crate) fn full_for(&self, bytes: u64) -> BTreeSet<BackendId> {
        let all = self.candidates_for(Stream::Meta, &BTreeSet::new());
        let mut full = BTreeSet::from_iter(
            all.iter()
                .filter(|one| one.free_bytes < bytes)
                .map(|one| one.backend),
        );
        // At its storage limit, a volume is refused by one backend after the other.
        if !self.is_limited_below(bytes.saturating_mul(2)) {
            let now = Instant::now();
            full.extend(
                self.full
                    .lock()
                    .iter()
                    .filter(|(_, until)| **until > now)
                    .map(|(id, _)| *id),
            );
        }
        full
    }

    /// Whether an agent delays deletions, so that more room may return than [`Self::returning_room`] says.
    pub(crate) fn delays_deletions(&self) -> bool {
        self.deleting.read().is_any_delayed
    }

    /// Returns the only backend in service that is up or suspect, if all others are `full`, or metad counts them as
    /// down or lost.
    pub(crate) fn only_one_left(&self, full: &BTreeSet<BackendId>) -> Option<BackendId> {
        let known = self.known.read();
        let mut living = self.own(&known).filter(|backend| {
            backend.intent == Intent::Serve
                && !full.contains(&backend.id)
                && matches!(backend.verdict, Verdict::Up | Verdict::Suspect)
        });
        let first = living.next()?;
        living.next().is_none().then_some(first.id)
    }

    /// The backends in service that agents host, reachable or not. An attached 0-db cannot store tails.
    pub(crate) fn hosted(&self) -> Vec<BackendId> {
        let known = self.known.read();
        let all = known.values().map(|known| &known.backend);
        all.filter(|backend| backend.address.tls && backend.intent == Intent::Serve)
            .map(|backend| backend.id)
            .collect()
    }

    /// Location and node of a backend that metad considers reachable.
    pub fn living_site(&self, id: BackendId) -> Option<Site> {
        let known = self.known.read();
        let backend = &known.get(&id)?.backend;
        let lives = matches!(backend.verdict, Verdict::Up | Verdict::Suspect)
            && backend.intent != Intent::Retire;
        lives.then(|| Site {
            backend: id,
            location: backend.location.clone(),
            node: backend.node.clone(),
        })
    }

    /// Location and node of a backend, reachable or not; `None` if it is lost or being retired.
    pub fn site(&self, id: BackendId) -> Option<Site> {
        let known = self.known.read();
        let backend = &known.get(&id)?.backend;
        let there = backend.verdict != Verdict::Lost && backend.intent != Intent::Retire;
        there.then(|| Site {
            backend: id,
            location: backend.location.clone(),
            node: backend.node.clone(),
        })
    }

    /// The backend as metad last described it.
    pub fn describe(&self, id: BackendId) -> Option<Backend> {
        self.known
            .read()
            .get(&id)
            .map(|known| known.backend.clone())
    }

    /// Calculates the volume's space on the backends; `None` while no backend is known.
    pub(crate) fn volume_space(
        &self,
        local: &LocalStore,
        geometry: Geometry,
    ) -> Option<VolumeSpace> {
        // Read the unpushed bytes first, so that data that is pushed meanwhile is not missed.
        let unpushed_bytes = local.unpushed_bytes();
        let known = self.plain_room(geometry)?;
        let taken =
            unpushed_bytes.saturating_add(known.reserve_bytes(local.settings().datafile_bytes));
        Some(VolumeSpace {
            left_bytes: known.left_bytes.saturating_sub(taken),
            ..known
        })
    }

    /// Returns how much plaintext fits at this geometry, according to the newest known free space. Counts all backends
    /// that are neither lost nor being retired, reachable or not. Returns `None` while no backend is known.
    pub fn plain_room(&self, geometry: Geometry) -> Option<VolumeSpace> {
        self.plain_room_after(geometry, &BTreeMap::new(), Stream::Data)
    }

    /// Like [`Self::plain_room`], including the reserve for names.
    pub(crate) fn plain_room_with_reserve(&self, geometry: Geometry) -> Option<VolumeSpace> {
        self.plain_room_after(geometry, &BTreeMap::new(), Stream::Meta)
    }

    /// Returns the space for plaintext at this geometry that becomes free when all pending deletions are done. Also
    /// returns the number of the answer from metad that this figure is based on. Datafiles that were released after
    /// that answer are not included.
    pub fn returning_room(&self, geometry: Geometry) -> (u64, u64) {
        let deleting = self.deleting.read();
        let left = |freed: &BTreeMap<BackendId, u64>| {
            let room = self.plain_room_after(geometry, freed, Stream::Data);
            room.map_or(0, |room| room.left_bytes)
        };
        let returning = left(&deleting.bytes).saturating_sub(left(&BTreeMap::new()));
        (returning, deleting.answer)
    }

    /// Like [`Self::plain_room`], but assumes that the bytes in `freed` have been freed on the backends.
    fn plain_room_after(
        &self,
        geometry: Geometry,
        freed: &BTreeMap<BackendId, u64>,
        stream: Stream,
    ) -> Option<VolumeSpace> {
        let free_space = self.free_space.read();
        let known = self.known.read();
        let mut total = Vec::new();
        let mut free = Vec::new();
        let staying = self
            .own(&known)
            .filter(|backend| backend.verdict != Verdict::Lost && backend.intent == Intent::Serve);
        for backend in staying {
            let freed_bytes = freed.get(&backend.id).copied().unwrap_or(0);
            total.push(backend.capacity_bytes);
            free.push(room_bytes(&free_space, backend, freed_bytes, stream));
        }
        let geometry = narrowed_geometry(geometry, total.len());
        let plain = |bytes: &[u64]| {
            capacity_per_shard(bytes, geometry).saturating_mul(geometry.data() as u64)
        };
        let space = (!total.is_empty()).then(|| VolumeSpace {
            total_bytes: plain(&total),
            left_bytes: plain(&free),
        })?;
        Some(self.limited.lock().cut(space, geometry, !freed.is_empty()))
    }

    /// Returns what the disks give this policy once all pending deletions are done.
    pub(crate) fn shares(&self, policy: &Policy) -> DiskShares {
        self.shares_after(policy, &self.deleting.read().bytes)
    }

    /// Returns what the disks give this policy if the bytes in `freed` are freed on the backends.
    pub(crate) fn shares_after(
        &self,
        policy: &Policy,
        freed: &BTreeMap<BackendId, u64>,
    ) -> DiskShares {
        let free_space = self.free_space.read();
        let known = self.known.read();
        expected_shares(
            self.with_disks(policy),
            &Vec::from_iter(self.own(&known)),
            |backend| {
                let freed = freed.get(&backend.id).copied().unwrap_or(0);
                backend.sized(
                    self.disk_of(backend.id),
                    room_bytes(&free_space, backend, freed, Stream::Data),
                )
            },
        )
    }

    /// Estimates the room for data that stopgaps take, and give back when it is needed. The shards that they replace
    /// wait for deletion on the lost backends.
    pub(crate) fn stopgap_room(&self, policy: &Policy) -> u64 {
        let deleting = self.deleting.read();
        let known = self.known.read();
        let serving = self.own(&known).filter(|one| one.intent == Intent::Serve);
        let (lost, others): (Vec<_>, Vec<_>) =
            serving.partition(|one| one.verdict == Verdict::Lost);
        let replaced_bytes: u64 = lost
            .iter()
            .filter_map(|one| deleting.bytes.get(&one.id))
            .sum();
        let others = Vec::from_iter(others.iter().map(|one| one.sized(self.disk_of(one.id), 0)));
        // A rebuild that restores the policy is no stopgap.
        match replaced_bytes > 0
            && DiskShares::of(self.with_disks(policy), &others).total_bytes() == 0
        {
            true => replaced_bytes / policy.geometry.total() as u64 * policy.geometry.data() as u64,
            false => 0,
        }
    }

    /// Reduces the known free space of a backend by bytes that were just stored there.
    pub fn note_stored(&self, id: BackendId, bytes: u64) {
        self.limited.lock().add_stored(bytes);
        let mut free_space = self.free_space.write();
        free_space
            .entry(id)
            .or_default()
            .add_stored(bytes, Instant::now());
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::testing::FakeCluster;
    use qsfs_proto::api::BackendFacts;

    const FREE: u64 = 1 << 30;

    fn facts(backend: u64, free_bytes: u64, age_ms: u64) -> BackendFacts {
        BackendFacts {
            backend: BackendId(backend),
            healthy: true,
            free_bytes,
            age_ms: Some(age_ms),
            ..BackendFacts::default()
        }
    }

    fn free(backends: &Backends) -> Vec<u64> {
        let all = backends.candidates(&BTreeSet::new());
        all.iter().map(|candidate| candidate.free_bytes).collect()
    }

    /// A mount that followed a killed mount relied on a measurement from before the last push, and filled the backends
    /// for good.
    #[tokio::test]
    async fn a_new_writer_waits_for_a_new_measurement() {
        let fake = FakeCluster::new("2+2", 1, 1);
        let backends = Backends::new(Arc::new(fake.clone()), Arc::new(fake.clone()));
        let begun = Instant::now();
        fake.0.lock().facts = (1..=4).map(|id| facts(id, FREE, 60_000)).collect();
        backends.refresh(Duration::ZERO).await.unwrap();
        fake.0.lock().facts = (1..=4).map(|id| facts(id, 1_000, 0)).collect();
        backends
            .wait_for_measurements(begun, "2+2".parse().unwrap())
            .await
            .unwrap();
        assert_eq!(free(&backends), [1_000; 4]);
    }

    /// While an agent opened a large backend, its 0 free bytes made every write to a 2+1 volume fail with ENOSPC.
    #[tokio::test]
    async fn a_backend_that_cannot_measure_its_space_does_not_count_as_full() {
        let fake = FakeCluster::new("2+2", 1, 1);
        let backends = Backends::new(Arc::new(fake.clone()), Arc::new(fake.clone()));
        fake.0.lock().facts = (1..=4).map(|id| facts(id, FREE, 0)).collect();
        backends.refresh(Duration::ZERO).await.unwrap();
        fake.0.lock().facts[0] = BackendFacts {
            healthy: false,
            problem: "it is starting".to_owned(),
            ..facts(1, 0, 0)
        };
        backends.refresh(Duration::ZERO).await.unwrap();
        assert_eq!(free(&backends), [FREE; 4]);
    }

    /// Free space that metad reported right after a push was older than the push, and replaced what the client had
    /// subtracted.
    #[tokio::test]
    async fn bytes_stored_since_an_old_measurement_are_subtracted() {
        let fake = FakeCluster::new("2+2", 1, 1);
        let backends = Backends::new(Arc::new(fake.clone()), Arc::new(fake.clone()));
        fake.0.lock().facts = (1..=4).map(|id| facts(id, FREE, 0)).collect();
        backends.refresh(Duration::ZERO).await.unwrap();
        assert_eq!(free(&backends), [FREE; 4]);
        let geometry: Geometry = "2+2".parse().unwrap();
        let room = backends.plain_room(geometry).unwrap().left_bytes;
        for id in 1..=4 {
            backends.note_stored(BackendId(id), 1_000);
        }
        assert_eq!(free(&backends), [FREE - 1_000; 4]);
        // Facts from an hour ago, and one backend without any.
        fake.0.lock().facts = (1..=3).map(|id| facts(id, FREE, 3_600_000)).collect();
        backends.refresh(Duration::ZERO).await.unwrap();
        assert_eq!(free(&backends), [FREE - 1_000; 4]);
        let left = backends.plain_room(geometry).unwrap().left_bytes;
        assert!(left < room, "{left} of {room}");
    }

    #[tokio::test]
    async fn the_room_that_returns_is_that_of_the_geometry() {
        const PART: u64 = FREE / 4;
        let fake = FakeCluster::new("2+2", 1, 1);
        let backends = Backends::new(Arc::new(fake.clone()), Arc::new(fake.clone()));
        let geometry: Geometry = "2+2".parse().unwrap();
        assert_eq!(backends.returning_room(geometry), (0, 0));
        let set = |deleting: [u64; 4]| {
            let all = (1..)
                .zip(deleting)
                .map(|(id, deleting_bytes)| BackendFacts {
                    deleting_bytes,
                    ..facts(id, FREE, 0)
                });
            fake.0.lock().facts = all.collect();
        };
        set([PART; 4]);
        backends.refresh(Duration::ZERO).await.unwrap();
        // Two of four shards hold data.
        assert_eq!(backends.returning_room(geometry), (2 * PART, 1));
        let room = backends.plain_room(geometry).unwrap().left_bytes;
        assert_eq!(room, 2 * FREE);
        // A stripe has at most two shards on one backend, so that one alone cannot use all that it gets back.
        set([8 * FREE, 0, 0, 0]);
        backends.refresh(Duration::ZERO).await.unwrap();
        assert_eq!(backends.returning_room(geometry), (FREE, 2));
        // metad does not know: the newest answer stays in use.
        fake.0.lock().facts.clear();
        backends.refresh(Duration::ZERO).await.unwrap();
        assert_eq!(backends.returning_room(geometry), (FREE, 2));
    }

    /// While a new leader had not heard from the agents yet, or did not answer, full backends were considered empty.
    #[tokio::test]
    async fn a_metad_without_facts_does_not_erase_known_ones() {
        let fake = FakeCluster::new("2+2", 1, 1);
        let backends = Backends::new(Arc::new(fake.clone()), Arc::new(fake.clone()));
        fake.0.lock().facts = (1..=4).map(|id| facts(id, FREE, 0)).collect();
        backends.refresh(Duration::ZERO).await.unwrap();
        fake.0.lock().facts.clear();
        backends.refresh(Duration::ZERO).await.unwrap();
        assert_eq!(free(&backends), [FREE; 4]);
        // Nothing is kept about a backend that is no longer listed.
        fake.metad().backends.pop();
        backends.note_stored(BackendId(4), 1);
        backends.refresh(Duration::ZERO).await.unwrap();
        assert_eq!(free(&backends), [FREE; 3]);
        assert_eq!(backends.free_space.read().len(), 3);
    }
}
