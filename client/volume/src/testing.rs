//! A cluster in memory for tests: the behaviour of metad that matters to a mount, and backends that can be made to
//! fail.

#![expect(clippy::unwrap_used, reason = "tests")]

pub mod sessions;

use crate::backends::{Connector, PieceStore};
use crate::cluster::Cluster;
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use qsfs_disk::media::SimMedia;
use qsfs_proto::api::{
    Applied, Backend, BackendAddress, BackendFacts, ClusterSettings, Head, Intent, Lease,
    MetadError, Mutation, PlacementAnswer, ShardReport, Verdict, Volume, VolumeSettings,
};
use qsfs_proto::api::{FollowerReport, Retention, VolumeTail};
use qsfs_tail::protocol;
use qsfs_tail::replica::{ReplicaLimits, ReplicaStore};
use qsfs_zdb::client::ClientError;
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, Epoch, KeyId, Stream, VolumeId, VolumeName};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::PieceKey;
use qsfs_zstor::placement::{Candidate, choose};
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A fault of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    /// Refuses all requests at once.
    Down,
    /// Refuses to store anything.
    Full,
    /// Does not answer until the fault ends.
    Hangs,
    /// Stops answering after this number of further values was stored.
    DiesAfter(usize),
}

#[derive(Default)]
pub struct World {
    pub volume: Option<Volume>,
    pub records: BTreeMap<DatafileId, EncodingRecord>,
    pub reports: Vec<ShardReport>,
    pub released: Vec<DatafileId>,
    pub tombstones: BTreeMap<DatafileId, EncodingRecord>,
    pub pieces: BTreeMap<(BackendId, Vec<u8>), Bytes>,
    pub trouble: BTreeMap<BackendId, Trouble>,
    pub backends: Vec<Backend>,
    pub facts: Vec<BackendFacts>,
    /// Number of further commits that are applied but whose answers are lost.
    pub lose_commit_answers: usize,
    pub unreachable: bool,
    pub refuse_commits: bool,
    /// A datafile that a copy of the writer has committed. Any other second commit of a datafile is a bug.
    pub committed_by_twin: Option<DatafileId>,
    /// Refuses to list the records of both streams from the beginning.
    pub refuse_full_lists: bool,
    /// Where the last listing of meta datafiles began.
    pub metas_listed_after: DatafileId,
    pub commits: usize,
    pub began_anew: u64,
    pub rollback_epoch: Epoch,
    pub tail: VolumeTail,
    pub followers: Vec<FollowerReport>,
    pub replicas: BTreeMap<BackendId, ReplicaStore>,
}

/// The volume's records in metad at the time of a backup.
pub struct Backup {
    volume: Option<Volume>,
    records: BTreeMap<DatafileId, EncodingRecord>,
}

/// Implements metad and all backends.
#[derive(Clone)]
pub struct FakeCluster(pub Arc<Mutex<World>>);

pub const KEY: [u8; 32] = [0x5a; 32];

impl Backup {
    pub fn head(&self) -> DatafileId {
        self.volume.as_ref().unwrap().head.datafile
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
        let volume = Volume {
            id: VolumeId::from_bytes([9; 16]),
            name: "dev".parse().unwrap(),
            policy,
            key_id: KeyId::from_bytes([8; 16]),
            epoch: Epoch(0),
            lease: None,
            head: Head::default(),
            settings: VolumeSettings {
                push_interval_ms: 3_600_000,
                datafile_bytes: 3 << 20,
                quota_bytes: 0,
            },
            // In the future, so that no scheduled snapshot is due.
            created_ms: u64::MAX,
        };
        Self(Arc::new(Mutex::new(World {
            volume: Some(volume),
            backends,
            ..World::default()
        })))
    }

    /// Makes the backends hosted ones, which store tails. Those that they had are lost.
    pub fn host_tails(&self) {
        let world = &mut *self.0.lock();
        for backend in &mut world.backends {
            backend.address.tls = true;
            let store = ReplicaStore::open(
                Arc::new(SimMedia::new()),
                "/tails".into(),
                ReplicaLimits::default(),
            );
            world.replicas.insert(backend.id, store.unwrap());
        }
    }

    pub fn key() -> VolumeKey {
        VolumeKey::from_bytes(KEY)
    }

    pub fn volume_now(&self) -> Volume {
        self.0.lock().volume.clone().unwrap()
    }

    pub fn back_up(&self) -> Backup {
        let world = self.0.lock();
        Backup {
            volume: world.volume.clone(),
            records: world.records.clone(),
        }
    }

    /// Restores the cluster from a backup. The new epoch is higher than all before.
    pub fn restore(&self, backup: &Backup) {
        let mut world = self.0.lock();
        world.began_anew = world.began_anew.max(1_000_000) + 1_000;
        world.records.clone_from(&backup.records);
        world.tombstones.clear();
        let epoch = Epoch(world.began_anew);
        world.volume = backup
            .volume
            .clone()
            .map(|volume| Volume { epoch, ..volume });
    }

    /// Makes the state of a backup the present, as a rollback with a takeover does.
    pub fn roll_back(&self, backup: &Backup) {
        let world = &mut *self.0.lock();
        let epoch = world.volume.as_ref().unwrap().epoch.next();
        world.rollback_epoch = epoch;
        let abandoned = std::mem::replace(&mut world.records, backup.records.clone());
        world.tombstones.extend(abandoned);
        world.tail.log.segments.clear();
        world.volume = backup.volume.clone().map(|volume| Volume {
            epoch,
            lease: None,
            ..volume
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
        let mut world = self.0.lock();
        for backend in &mut world.backends {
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
        let mut world = self.0.lock();
        let world = &mut *world;
        for record in world.records.values_mut() {
            let taken = |id| record.shards.iter().any(|shard| shard.backend == id);
            let free = world.backends.iter().find(|backend| !taken(backend.id));
            let from = record.shards[shard].backend;
            let to = free.unwrap().id;
            let stripe = qsfs_zstor::codec::Stripe::of(record).unwrap();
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

    /// Stored pieces that belong to no committed record.
    pub fn orphans(&self) -> usize {
        let world = self.0.lock();
        let placed = |(backend, key): &&(BackendId, Vec<u8>)| {
            let key = PieceKey::from_bytes(key).unwrap();
            let record = world.records.get(&key.datafile);
            record.is_some_and(|record| {
                record.salt == key.salt && record.shards[key.shard as usize].backend == *backend
            })
        };
        world.pieces.keys().filter(|key| !placed(key)).count()
    }

    /// Checks that every committed record has all its pieces on the right backends and that they are valid.
    pub fn check_stored(&self) {
        let world = self.0.lock();
        for record in world.records.values() {
            let stripe = qsfs_zstor::codec::Stripe::of(record).unwrap();
            for (index, shard) in record.shards.iter().enumerate() {
                for key in stripe.shard_keys(u32::try_from(index).unwrap()) {
                    let value = world.pieces.get(&(shard.backend, key.to_bytes().to_vec()));
                    qsfs_zstor::piece::verify_piece(value.expect("a piece is missing")).unwrap();
                }
            }
        }
    }

    fn check_epoch(world: &World, epoch: Epoch) -> Result<(), MetadError> {
        let current = world.volume.as_ref().unwrap().epoch;
        if epoch == current {
            Ok(())
        } else {
            Err(MetadError::Fenced { current })
        }
    }

    fn commit(
        world: &mut World,
        records: Vec<EncodingRecord>,
        head: Option<Head>,
    ) -> Result<Applied, MetadError> {
        if records
            .iter()
            .any(|one| Some(one.datafile) == world.committed_by_twin)
        {
            return Err(MetadError::Exists("the datafile".to_owned()));
        }
        if let Some(head) = head {
            let old = world.volume.as_ref().unwrap().head;
            if head.datafile <= old.datafile || head.recover_from < old.recover_from {
                return Err(MetadError::Invalid("the head goes back".to_owned()));
            }
            world.volume.as_mut().unwrap().head = head;
        }
        world.commits += 1;
        for record in records {
            assert!(
                !world.records.contains_key(&record.datafile),
                "committed twice"
            );
            world.records.insert(record.datafile, record);
        }
        Ok(Applied::Done)
    }

    fn apply(world: &mut World, mutation: Mutation) -> Result<Applied, MetadError> {
        match mutation {
            Mutation::AcquireLease {
                client,
                holder,
                takeover,
                ..
            } => {
                let volume = world.volume.as_mut().unwrap();
                if let Some(lease) = volume
                    .lease
                    .as_ref()
                    .filter(|lease| lease.client != client && !takeover)
                {
                    return Err(MetadError::Held {
                        holder: lease.holder.clone(),
                        epoch: volume.epoch,
                    });
                }
                volume.epoch = volume.epoch.next();
                volume.lease = Some(Lease {
                    client,
                    holder,
                    expires_ms: u64::MAX,
                });
                Ok(Applied::Epoch(volume.epoch))
            }
            Mutation::RenewLease { epoch, .. } => {
                Self::check_epoch(world, epoch).map(|()| Applied::Done)
            }
            Mutation::ReleaseLease { epoch, .. } => {
                Self::check_epoch(world, epoch)?;
                world.volume.as_mut().unwrap().lease = None;
                Ok(Applied::Done)
            }
            Mutation::CommitDatafiles {
                epoch,
                records,
                head,
                ..
            } => {
                Self::check_epoch(world, epoch)?;
                Self::commit(world, records, head)
            }
            Mutation::ReleaseDatafiles {
                epoch, datafiles, ..
            } => {
                Self::check_epoch(world, epoch)?;
                if datafiles.len() > qsfs_proto::client::RECORDS_MAX {
                    return Err(MetadError::Invalid("too many datafiles".to_owned()));
                }
                for id in datafiles {
                    let record = world.records.remove(&id);
                    world.tombstones.extend(record.map(|record| (id, record)));
                    world.released.push(id);
                }
                Ok(Applied::Done)
            }
            Mutation::AbandonStripes { epoch, records, .. } => {
                Self::check_epoch(world, epoch)?;
                for record in records {
                    let committed = world.records.get(&record.datafile);
                    if committed.is_none_or(|committed| committed.salt != record.salt) {
                        world.pieces.retain(|(backend, key), _| {
                            let key = PieceKey::from_bytes(key).unwrap();
                            key.salt != record.salt
                                || record.shards[key.shard as usize].backend != *backend
                        });
                    }
                }
                Ok(Applied::Done)
            }
            Mutation::SetTailLog { log, .. } => Self::check_epoch(world, log.epoch).map(|()| {
                world.tail.log = log;
                Applied::Done
            }),
            Mutation::SetHandover { handover, .. } => {
                world.tail.handover = handover;
                Ok(Applied::Done)
            }
            Mutation::ReplaceRecord { epoch, mut record } => {
                Self::check_epoch(world, epoch)?;
                let old = &world.records[&record.datafile];
                assert_eq!((old.version, old.epoch), (record.version, record.epoch));
                record.version += 1;
                world.records.insert(record.datafile, record);
                Ok(Applied::Done)
            }
            Mutation::ReportShards { reports } => {
                world.reports.extend(reports);
                Ok(Applied::Done)
            }
            other => Err(MetadError::Invalid(format!("not for a mount: {other:?}"))),
        }
    }

    fn reachable(&self) -> Result<parking_lot::MutexGuard<'_, World>, MetadError> {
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
        Ok(self.reachable()?.tail.clone())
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
        Ok(self.reachable()?.volume.clone().unwrap())
    }

    async fn volume_by_id(&self, _: VolumeId) -> Result<Volume, MetadError> {
        Ok(self.reachable()?.volume.clone().unwrap())
    }

    async fn records(
        &self,
        _: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        let world = self.reachable()?;
        Ok(datafiles
            .iter()
            .filter_map(|id| world.records.get(id).cloned())
            .collect())
    }

    async fn released_record(
        &self,
        _: VolumeId,
        datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, MetadError> {
        Ok(self.reachable()?.tombstones.get(&datafile).cloned())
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
        let wanted = |record: &&EncodingRecord| stream.is_none_or(|stream| record.stream == stream);
        Ok(world
            .records
            .range(after.next()..)
            .map(|(_, record)| record)
            .filter(wanted)
            .take(limit as usize)
            .cloned()
            .collect())
    }

    async fn backends(&self) -> Result<Vec<Backend>, MetadError> {
        Ok(self.reachable()?.backends.clone())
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
        let policy = world.volume.as_ref().unwrap().policy;
        let up = world
            .backends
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
        let mut world = self.reachable()?;
        let commit = matches!(mutation, Mutation::CommitDatafiles { .. });
        if commit && world.refuse_commits {
            return Err(MetadError::NoQuorum("on purpose".to_owned()));
        }
        let applied = Self::apply(&mut world, mutation);
        if commit && world.lose_commit_answers > 0 {
            world.lose_commit_answers -= 1;
            return Err(MetadError::Unknown("on purpose".to_owned()));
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
            Some(Trouble::Full) if !storing => Ok(()),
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
        let world = self.world.lock();
        let volume = world.volume.as_ref().unwrap().id;
        Ok(protocol::encode(
            &world.replicas[&self.id].handle(volume, protocol::decode(request).unwrap()),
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
    let world = cluster.0.lock();
    world
        .records
        .values()
        .flat_map(|record| record.shards.iter().map(|shard| shard.backend.0))
        .collect()
}
