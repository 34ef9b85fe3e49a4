//! A cluster in memory for tests: the fake metad with faults of its own, and backends that can be made to fail.

#![expect(clippy::unwrap_used, reason = "tests")]

pub mod sessions;

use crate::backends::{Connector, PieceStore};
use crate::cluster::Cluster;
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use qsfs_disk::media::SimMedia;
use qsfs_link::Class;
use qsfs_metad_state::internal::{FakeMetad, VolumeRows};
use qsfs_proto::api::{
    Applied, Backend, BackendAddress, BackendFacts, ClusterSettings, FollowerReport, Intent,
    MetadError, Mutation, PlacementAnswer, Retention, Verdict, Volume, VolumeSettings, VolumeTail,
};
use qsfs_tail::protocol;
use qsfs_tail::replica::{ReplicaLimits, ReplicaStore};
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{ShardHashes, Stripe, StripeEncoder};
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, Epoch, Stream, VolumeId, VolumeName};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, PieceKey};
use qsfs_zstor::placement::{Candidate, choose};
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

/// A fault of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    /// Refuses all requests at once.
    Down,
    /// Refuses to store anything.
    Full,
    /// Finds a wrong hash in every piece that it gets.
    DamagesPieces,
    /// Does not answer until the fault ends.
    Hangs,
    /// Stops answering after this number of further values was stored.
    DiesAfter(usize),
}

#[derive(Default)]
pub struct World {
    pub metad: FakeMetad,
    /// The datafiles whose release was asked for.
    pub released: Vec<DatafileId>,
    pub pieces: BTreeMap<(BackendId, Vec<u8>), Bytes>,
    pub trouble: BTreeMap<BackendId, Trouble>,
    pub facts: Vec<BackendFacts>,
    /// Number of further commits that are applied but whose answers are lost.
    pub lose_commit_answers: usize,
    pub unreachable: bool,
    pub refuse_commits: bool,
    /// Refuses to list the records of both streams from the beginning.
    pub refuse_full_lists: bool,
    /// Where the last listing of meta datafiles began.
    pub metas_listed_after: DatafileId,
    pub commits: usize,
    pub began_anew: u64,
    pub rollback_epoch: Epoch,
    pub followers: Vec<FollowerReport>,
    pub replicas: BTreeMap<BackendId, ReplicaStore>,
    /// The backends whose tails are on an absent disk.
    pub absent_tails: BTreeSet<BackendId>,
    /// So many further requests about tails get the answer of an absent disk.
    pub absent_tail_answers: usize,
    /// Answers with the records of chosen datafiles wait while this is locked for writing.
    pub records_gate: Arc<tokio::sync::RwLock<()>>,
    /// The same for the answers to releases.
    pub releases_gate: Arc<tokio::sync::RwLock<()>>,
    /// Pieces that were stored as background traffic.
    pub background_pieces: usize,
    /// Further background traffic waits while that number has reached this one.
    pub background_pieces_max: Option<usize>,
}

/// The volume's records in metad at the time of a backup.
pub struct Backup(VolumeRows);

/// The rows of the volume in metad. Changes take effect when this is dropped.
pub struct EditedRows<'a> {
    world: MutexGuard<'a, World>,
    rows: VolumeRows,
    is_changed: bool,
}

impl Deref for EditedRows<'_> {
    type Target = VolumeRows;

    fn deref(&self) -> &VolumeRows {
        &self.rows
    }
}

impl DerefMut for EditedRows<'_> {
    fn deref_mut(&mut self) -> &mut VolumeRows {
        self.is_changed = true;
        &mut self.rows
    }
}

impl Drop for EditedRows<'_> {
    fn drop(&mut self) {
        if self.is_changed {
            self.world
                .metad
                .edit(VOLUME, |rows| std::mem::swap(rows, &mut self.rows));
        }
    }
}

/// Implements metad and all backends.
#[derive(Clone)]
pub struct FakeCluster(pub Arc<Mutex<World>>);

const VOLUME: VolumeId = VolumeId::from_bytes([9; 16]);
pub const KEY: [u8; 32] = [0x5a; 32];

impl Backup {
    pub fn head(&self) -> DatafileId {
        self.0.volume.head.datafile
    }
}

impl World {
    fn volume(&self) -> Volume {
        self.metad.state().volume(VOLUME).unwrap().unwrap()
    }
}

impl FakeCluster {
    /// Creates two locations with two nodes each and `per_node` backends per node.
    pub fn new(geometry: &str, survive_locations: u32, per_node: u64) -> Self {
        let geometry: Geometry = geometry.parse().unwrap();
        let policy = Policy {
            geometry,
            survive_locations,
            survive_nodes: survive_locations,
        };
        let mut backends = Vec::new();
        for node in 0..4_u64 {
            for slot in 0..per_node {
                let id = BackendId(node * per_node + slot + 1);
                backends.push(Backend {
                    id,
                    agent: AgentId(node + 1),
                    location: format!("loc{}", node / 2 + 1).parse().unwrap(),
                    node: format!("n{}", node + 1).parse().unwrap(),
                    address: BackendAddress {
                        endpoint: format!("127.0.0.1:{}", id.0),
                        namespace: "shards".to_owned(),
                        password: None,
                        tls: false,
                    },
                    capacity_bytes: 1 << 40,
                    verdict: Verdict::Up,
                    verdict_since_ms: 0,
                    intent: Intent::Serve,
                });
            }
        }
        let mut world = World::default();
        world.metad.edit(VOLUME, |rows| {
            rows.backends = backends;
            rows.volume.name = "dev".parse().unwrap();
            rows.volume.policy = policy;
            rows.volume.settings = VolumeSettings {
                push_interval_ms: 3_600_000,
                datafile_bytes: 3 << 20,
                quota_bytes: 0,
            };
            // In the future, so that no scheduled snapshot is due.
            rows.volume.created_ms = u64::MAX;
        });
        Self(Arc::new(Mutex::new(world)))
    }

    /// Returns the rows of the volume, and holds up the cluster until they are dropped.
    pub fn metad(&self) -> EditedRows<'_> {
        let world = self.0.lock();
        EditedRows {
            rows: world.metad.rows(VOLUME),
            world,
            is_changed: false,
        }
    }

    /// Makes the backends hosted ones, which store tails. Those that they had are lost.
    pub fn host_tails(&self) {
        let world = &mut *self.0.lock();
        world.metad.edit(VOLUME, |rows| {
            for backend in &mut rows.backends {
                backend.address.tls = true;
                let store = ReplicaStore::open(
                    Arc::new(SimMedia::new()),
                    "/tails".into(),
                    ReplicaLimits::default(),
                );
                world.replicas.insert(backend.id, store.unwrap());
            }
        });
    }

    fn apply(&self, mutation: Mutation) -> Result<Applied, MetadError> {
        let mut world = self.reachable()?;
        let commit = matches!(mutation, Mutation::CommitDatafiles { .. });
        if commit && world.refuse_commits {
            return Err(MetadError::NoQuorum("on purpose".to_owned()));
        }
        let applied = world.metad.mutate(mutation.clone());
        if applied.is_ok() {
            Self::follow(&mut world, mutation);
        }
        if commit && world.lose_commit_answers > 0 {
            world.lose_commit_answers -= 1;
            return Err(MetadError::Unknown("on purpose".to_owned()));
        }
        applied
    }

    pub fn key() -> VolumeKey {
        VolumeKey::from_bytes(KEY)
    }

    pub fn volume_now(&self) -> Volume {
        self.0.lock().volume()
    }

    pub fn back_up(&self) -> Backup {
        Backup(self.metad().clone())
    }

    /// Restores the cluster from a backup. The new epoch is higher than all before.
    pub fn restore(&self, Backup(backup): &Backup) {
        let world = &mut *self.0.lock();
        world.began_anew = world.began_anew.max(1_000_000) + 1_000;
        world.metad.edit(VOLUME, |rows| {
            rows.records.clone_from(&backup.records);
            rows.tombstones.clear();
            rows.volume.clone_from(&backup.volume);
            rows.volume.epoch = Epoch(world.began_anew);
        });
    }

    /// Recovers the cluster from backends that have lost the oldest data datafile.
    pub fn recover_without_first_datafile(&self) {
        self.restore(&self.lose_first_datafile());
    }

    /// Creates the volume again in this cluster, from a mirror that has lost the oldest data datafile.
    pub fn recreate_without_first_datafile(&self) {
        self.roll_back(&self.lose_first_datafile());
        let mut rows = self.metad();
        rows.tombstones.clear();
        rows.volume.created_ms = rows.volume.epoch.0 * 1_000;
    }

    /// Deletes the pieces of the oldest data datafile, and returns a backup without its record.
    fn lose_first_datafile(&self) -> Backup {
        let mut backup = self.back_up();
        let mut records = backup.0.records.values();
        let lost = records
            .find(|record| record.stream == Stream::Data)
            .unwrap()
            .datafile;
        backup.0.records.remove(&lost);
        self.0
            .lock()
            .pieces
            .retain(|(_, key), _| PieceKey::from_bytes(key).unwrap().datafile != lost);
        backup
    }

    /// Makes the state of a backup the present, as a rollback with a takeover does.
    pub fn roll_back(&self, Backup(backup): &Backup) {
        let world = &mut *self.0.lock();
        world.rollback_epoch = world.volume().epoch.next();
        world.metad.edit(VOLUME, |rows| {
            let mut abandoned = std::mem::replace(&mut rows.records, backup.records.clone());
            abandoned.retain(|id, _| !backup.records.contains_key(id));
            rows.tombstones.extend(abandoned);
            rows.tail.log.segments.clear();
            rows.volume.clone_from(&backup.volume);
            (rows.volume.epoch, rows.volume.lease) = (world.rollback_epoch, None);
        });
    }

    pub fn set_trouble(&self, backends: &[u64], trouble: Option<Trouble>) {
        let mut world = self.0.lock();
        for backend in backends {
            match trouble {
                Some(trouble) => world.trouble.insert(BackendId(*backend), trouble),
                None => world.trouble.remove(&BackendId(*backend)),
            };
        }
    }

    pub fn set_verdict(&self, backends: &[u64], verdict: Verdict) {
        for backend in &mut self.metad().backends {
            if backends.contains(&backend.id.0) {
                backend.verdict = verdict;
            }
        }
    }

    /// Deletes all pieces of these shards, for every stripe.
    pub fn lose_shards(&self, shards: &[u32]) {
        self.0
            .lock()
            .pieces
            .retain(|(_, key), _| !shards.contains(&PieceKey::from_bytes(key).unwrap().shard));
    }

    /// Moves one shard of every stripe to a backend without a shard of that stripe, as a rebuild does.
    pub fn move_shard(&self, shard: usize) {
        let EditedRows {
            world,
            rows,
            is_changed,
        } = &mut self.metad();
        *is_changed = true;
        for record in rows.records.values_mut() {
            let taken = |id| record.shards.iter().any(|shard| shard.backend == id);
            let free = rows.backends.iter().find(|backend| !taken(backend.id));
            let from = record.shards[shard].backend;
            let to = free.unwrap().id;
            let stripe = Stripe::of(record).unwrap();
            for key in stripe.shard_keys(u32::try_from(shard).unwrap()) {
                let key = key.to_bytes().to_vec();
                let piece = world.pieces.remove(&(from, key.clone())).unwrap();
                world.pieces.insert((to, key), piece);
            }
            record.shards[shard].backend = to;
            record.version += 1;
        }
    }

    /// Flips a bit in every piece of a shard.
    pub fn rot_shard(&self, shard: u32) {
        for ((_, key), value) in &mut self.0.lock().pieces {
            if PieceKey::from_bytes(key).unwrap().shard == shard {
                let mut raw = value.to_vec();
                let at = raw.len() - 1;
                raw[at] ^= 1;
                *value = Bytes::from(raw);
            }
        }
    }

    /// Flips a bit in the object of a datafile, and gives all shards fitting parity and hashes.
    pub fn seal_damage(&self, datafile: DatafileId) {
        let EditedRows {
            world,
            rows,
            is_changed,
        } = &mut self.metad();
        *is_changed = true;
        let record = rows.records.get_mut(&datafile).unwrap();
        let stripe = Stripe::of(record).unwrap();
        let place = |key: PieceKey| {
            (
                record.shards[key.shard as usize].backend,
                key.to_bytes().to_vec(),
            )
        };
        let mut object = Vec::new();
        for slice in stripe.layout().locate(0..record.object_bytes) {
            let key = stripe.piece_key(u32::try_from(slice.shard).unwrap(), slice.piece);
            object.extend(&world.pieces[&place(key)][PIECE_HEADER_BYTES..][slice.range]);
        }
        *object.last_mut().unwrap() ^= 1;
        let read = |offset: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(&object[usize::try_from(offset)?..][..buffer.len()]);
            Ok::<_, std::num::TryFromIntError>(())
        };
        let (encoder, mut hashes) = (StripeEncoder::new(stripe), ShardHashes::new(&stripe));
        for piece in (0..encoder.rows()).flat_map(|row| encoder.encode_row(row, read).unwrap()) {
            hashes.add(&piece.header);
            world.pieces.insert(place(piece.header.key()), piece.value);
        }
        for (shard, hash) in record.shards.iter_mut().zip(hashes.all().unwrap()) {
            shard.hash = hash;
        }
    }

    /// Stored pieces that belong to no committed record.
    pub fn orphans(&self) -> usize {
        let EditedRows { world, rows, .. } = &self.metad();
        let placed = |(backend, key): &&(BackendId, Vec<u8>)| {
            let key = PieceKey::from_bytes(key).unwrap();
            let record = rows.records.get(&key.datafile);
            record.is_some_and(|record| {
                record.salt == key.salt && record.shards[key.shard as usize].backend == *backend
            })
        };
        world.pieces.keys().filter(|key| !placed(key)).count()
    }

    /// Checks that every committed record has all its pieces on the right backends and that they are valid.
    pub fn check_stored(&self) {
        let EditedRows { world, rows, .. } = &self.metad();
        for record in rows.records.values() {
            let stripe = Stripe::of(record).unwrap();
            for (index, shard) in record.shards.iter().enumerate() {
                for key in stripe.shard_keys(u32::try_from(index).unwrap()) {
                    let value = world.pieces.get(&(shard.backend, key.to_bytes().to_vec()));
                    qsfs_zstor::piece::verify_piece(value.expect("a piece is missing")).unwrap();
                }
            }
        }
    }

    /// Notes what an accepted change does outside of metad.
    fn follow(world: &mut World, mutation: Mutation) {
        match mutation {
            Mutation::CommitDatafiles { .. } => world.commits += 1,
            Mutation::ReleaseDatafiles { datafiles, .. } => world.released.extend(datafiles),
            // The agents delete the pieces at once.
            Mutation::AbandonStripes { records, .. } => {
                for record in records {
                    let committed = world.metad.records(VOLUME, &[record.datafile]);
                    if committed
                        .iter()
                        .all(|committed| committed.salt != record.salt)
                    {
                        world.pieces.retain(|(backend, key), _| {
                            let key = PieceKey::from_bytes(key).unwrap();
                            key.salt != record.salt
                                || record.shards[key.shard as usize].backend != *backend
                        });
                    }
                }
            }
            _ => {}
        }
    }

    fn reachable(&self) -> Result<MutexGuard<'_, World>, MetadError> {
        let world = self.0.lock();
        if world.unreachable {
            Err(MetadError::Unreachable("on purpose".to_owned()))
        } else {
            Ok(world)
        }
    }
}

#[async_trait]
impl Cluster for FakeCluster {
    async fn tail(&self, _: VolumeId) -> Result<VolumeTail, MetadError> {
        Ok(self.reachable()?.metad.state().tail(VOLUME).unwrap())
    }

    async fn retention(&self, _: VolumeId) -> Result<Retention, MetadError> {
        Ok(Retention {
            rollback_epoch: self.reachable()?.rollback_epoch,
            ..Retention::default()
        })
    }

    async fn followers(&self, _: VolumeId) -> Result<Vec<FollowerReport>, MetadError> {
        Ok(self.reachable()?.followers.clone())
    }

    async fn volume(&self, _: &VolumeName) -> Result<Volume, MetadError> {
        Ok(self.reachable()?.volume())
    }

    async fn volume_by_id(&self, _: VolumeId) -> Result<Volume, MetadError> {
        Ok(self.reachable()?.volume())
    }

    async fn records(
        &self,
        _: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        let gate = Arc::clone(&self.0.lock().records_gate);
        drop(gate.read().await);
        Ok(self.reachable()?.metad.records(VOLUME, datafiles))
    }

    async fn released_record(
        &self,
        _: VolumeId,
        datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, MetadError> {
        Ok(self
            .reachable()?
            .metad
            .state()
            .released_record(VOLUME, datafile)
            .unwrap())
    }

    async fn list_records(
        &self,
        _: VolumeId,
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        let mut world = self.reachable()?;
        if stream == Some(Stream::Meta) {
            world.metas_listed_after = after;
        }
        if world.refuse_full_lists && (stream, after) == (None, DatafileId(0)) {
            return Err(MetadError::Unreachable("on purpose".to_owned()));
        }
        let mut records = world
            .metad
            .state()
            .records_after(VOLUME, after, usize::MAX)
            .unwrap();
        records.retain(|record| stream.is_none_or(|stream| record.stream == stream));
        records.truncate(limit as usize);
        Ok(records)
    }

    async fn backends(&self) -> Result<Vec<Backend>, MetadError> {
        Ok(self.reachable()?.metad.state().backends().unwrap())
    }

    async fn backend_facts(&self) -> Result<Vec<BackendFacts>, MetadError> {
        Ok(self.reachable()?.facts.clone())
    }

    async fn placement(
        &self,
        _: VolumeId,
        shard_bytes: u64,
    ) -> Result<PlacementAnswer, MetadError> {
        let world = self.reachable()?;
        let (policy, backends) = (
            world.volume().policy,
            world.metad.state().backends().unwrap(),
        );
        let up = backends
            .iter()
            .filter(|backend| backend.verdict == Verdict::Up);
        let candidates: Vec<Candidate> = up
            .map(|backend| Candidate {
                backend: backend.id,
                location: backend.location.clone(),
                node: backend.node.clone(),
                free_bytes: backend.capacity_bytes,
            })
            .collect();
        let none = vec![None; policy.geometry.total()];
        let placement = choose(&policy, policy.geometry, shard_bytes, &candidates, &none)
            .map_err(|unplaceable| MetadError::PolicyUnmet(unplaceable.missing))?;
        let backends = placement.backends;
        let full_policy = placement.full_policy;
        let missing = placement.missing;
        Ok(PlacementAnswer {
            backends,
            full_policy,
            missing,
        })
    }

    async fn settings(&self) -> Result<ClusterSettings, MetadError> {
        let _up = self.reachable()?;
        Ok(ClusterSettings {
            lease_ttl_ms: 600,
            ..ClusterSettings::default()
        })
    }

    async fn mutate(&self, mutation: Mutation, _: Duration) -> Result<Applied, MetadError> {
        let is_release = matches!(mutation, Mutation::ReleaseDatafiles { .. });
        let applied = self.apply(mutation);
        if is_release {
            let gate = Arc::clone(&self.0.lock().releases_gate);
            drop(gate.read().await);
        }
        applied
    }

    fn began_anew(&self) -> u64 {
        self.0.lock().began_anew
    }
}

struct FakeBackend {
    world: Arc<Mutex<World>>,
    id: BackendId,
}

impl FakeBackend {
    async fn admit(&self, storing: bool) -> Result<(), ClientError> {
        let endpoint = format!("backend {}", self.id);
        let dead = || ClientError::Unreachable {
            endpoint: endpoint.clone(),
            reason: "on purpose".to_owned(),
        };
        let trouble = {
            let mut world = self.world.lock();
            match world.trouble.get_mut(&self.id) {
                Some(Trouble::DiesAfter(left)) if storing && *left > 0 => {
                    *left -= 1;
                    return Ok(());
                }
                _ => {}
            }
            world.trouble.get(&self.id).copied()
        };
        match trouble {
            None => Ok(()),
            Some(Trouble::Full | Trouble::DamagesPieces) if !storing => Ok(()),
            Some(Trouble::DamagesPieces) => Err(ClientError::Refused {
                endpoint: endpoint.clone(),
                text: "The piece was damaged in memory, and does not count as stored".to_owned(),
            }),
            Some(Trouble::Full) => Err(ClientError::Full {
                endpoint: endpoint.clone(),
            }),
            Some(Trouble::Down | Trouble::DiesAfter(_)) => Err(dead()),
            Some(Trouble::Hangs) => {
                while self.world.lock().trouble.contains_key(&self.id) {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(dead())
            }
        }
    }
}

#[async_trait]
impl PieceStore for FakeBackend {
    async fn tail(&self, _: &[u8], request: &[u8]) -> Result<Bytes, ClientError> {
        self.admit(true).await?;
        let mut world = self.world.lock();
        if world.absent_tail_answers > 0 || world.absent_tails.contains(&self.id) {
            world.absent_tail_answers = world.absent_tail_answers.saturating_sub(1);
            let absent = protocol::ReplicaError::absent("/ssd".as_ref());
            return Ok(protocol::encode(&Err::<(), _>(absent)));
        }
        Ok(protocol::encode(
            &world.replicas[&self.id].handle(VOLUME, protocol::decode(request).unwrap()),
        ))
    }

    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ClientError> {
        self.admit(false).await?;
        Ok(self
            .world
            .lock()
            .pieces
            .get(&(self.id, key.to_vec()))
            .cloned())
    }

    async fn set(&self, key: &[u8], value: Bytes) -> Result<(), ClientError> {
        self.admit(true).await?;
        self.world
            .lock()
            .pieces
            .insert((self.id, key.to_vec()), value);
        Ok(())
    }

    async fn set_as(&self, class: Class, key: &[u8], value: Bytes) -> Result<(), ClientError> {
        let may_pass = || {
            let mut world = self.world.lock();
            let may_pass =
                world.background_pieces < world.background_pieces_max.unwrap_or(usize::MAX);
            world.background_pieces += usize::from(may_pass);
            may_pass
        };
        while class == Class::Background && !may_pass() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.set(key, value).await
    }

    async fn delete(&self, key: &[u8]) -> Result<bool, ClientError> {
        self.admit(true).await?;
        Ok(self
            .world
            .lock()
            .pieces
            .remove(&(self.id, key.to_vec()))
            .is_some())
    }
}

impl Connector for FakeCluster {
    fn connect(&self, backend: &Backend) -> Arc<dyn PieceStore> {
        Arc::new(FakeBackend {
            world: Arc::clone(&self.0),
            id: backend.id,
        })
    }
}

/// The backends that hold shards of committed records.
pub fn used_backends(cluster: &FakeCluster) -> BTreeSet<u64> {
    cluster
        .metad()
        .records
        .values()
        .flat_map(|record| record.shards.iter().map(|shard| shard.backend.0))
        .collect()
}
