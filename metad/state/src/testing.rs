#![expect(clippy::unwrap_used, reason = "sample values are valid")]
//! Sample state for tests: a small cluster in memory.

use crate::state::command::{Command, Entry, Genesis, MemberRow, Reply};
use crate::state::kv::MemoryKv;
use crate::state::{Outcome, State, apply};
use qsfs_types::api::{
    Applied, BackendAddress, ClusterSettings, Mutation, RequestId, VolumeSettings,
};
use qsfs_zstor::id::{
    AgentId, BackendId, ClientId, ClusterId, DatafileId, Epoch, KeyId, MetadId, Salt, ShardHash,
    Stream, VolumeId,
};
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};

/// The replicated state of a cluster in memory, with its own clock and client.
pub struct MemoryCluster {
    /// Its rows.
    pub kv: MemoryKv,
    /// Its time of day.
    pub now_ms: u64,
    sequence: u64,
    /// All applied entries.
    log: Vec<Entry>,
}

/// The volume that [`MemoryCluster::new`] creates.
pub const VOLUME: VolumeId = VolumeId::from_bytes([7; 16]);

/// The client id with all bytes equal to `number`.
pub fn client(number: u8) -> ClientId {
    ClientId::from_bytes([number; 16])
}

/// 2+2 shards that survive the loss of a location and of a node.
pub fn policy() -> Policy {
    Policy {
        geometry: Geometry::new(2, 2).unwrap(),
        survive_locations: 1,
        survive_nodes: 1,
    }
}

/// The record of a small datafile with one shard on each of these backends.
pub fn record(datafile: u64, stream: Stream, backends: &[u64]) -> EncodingRecord {
    let shards = backends.iter().map(|backend| Shard {
        backend: BackendId(*backend),
        hash: ShardHash::from_bytes([1; 32]),
        state: ShardState::Stored,
    });
    EncodingRecord {
        volume: VOLUME,
        datafile: DatafileId(datafile),
        stream,
        epoch: Epoch(1),
        salt: Salt::from_bytes([u8::try_from(datafile % 251).unwrap(); 16]),
        geometry: policy().geometry,
        chunk_bytes: 1 << 20,
        plain_bytes: 100,
        object_bytes: 200,
        shard_bytes: 100,
        piece_bytes: 1 << 20,
        shards: shards.collect(),
        version: 0,
    }
}

/// The name of a client's request.
pub fn request(number: u8, sequence: u64) -> RequestId {
    RequestId {
        client: client(number),
        session: 1,
        sequence,
        oldest_pending: sequence.saturating_sub(3),
    }
}

/// The first command of a cluster.
pub fn genesis() -> Command {
    Command::Initialize(Genesis {
        cluster: ClusterId::from_bytes([1; 16]),
        ca_pem: "ca".into(),
        settings: ClusterSettings::default(),
        member: MemberRow {
            id: MetadId(1),
            name: "m1".parse().unwrap(),
            location: "loc1".parse().unwrap(),
            address: "a:1".into(),
            removed: false,
        },
        tokens: vec![],
    })
}

impl Default for MemoryCluster {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryCluster {
    /// A cluster with a 2+2 volume and one agent per location with two backends each (ids 1 to 4).
    pub fn new() -> Self {
        let mut cluster = Self::empty();
        for location in ["loc1", "loc2"] {
            let agent = cluster.register_agent(location, "n1");
            for namespace in ["a", "b"] {
                cluster.register_backend(agent, namespace);
            }
        }
        let created = Mutation::CreateVolume {
            id: VOLUME,
            name: "dev".parse().unwrap(),
            policy: policy(),
            key_id: KeyId::from_bytes([3; 16]),
            settings: VolumeSettings::default(),
        };
        cluster.mutate(created).unwrap();
        cluster
    }

    pub(crate) fn empty() -> Self {
        let mut cluster = Self {
            kv: MemoryKv::default(),
            now_ms: 1_000,
            sequence: 0,
            log: Vec::new(),
        };
        cluster.internal(genesis()).unwrap();
        cluster
    }

    /// Adds an agent.
    pub fn register_agent(&mut self, location: &str, node: &str) -> AgentId {
        let mutation = Mutation::RegisterAgent {
            location: location.parse().unwrap(),
            node: node.parse().unwrap(),
        };
        match self.mutate(mutation).unwrap() {
            Applied::Agent(id) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Adds a backend of 1 TiB to an agent.
    pub fn register_backend(&mut self, agent: AgentId, namespace: &str) -> BackendId {
        let mutation = Mutation::RegisterBackend {
            agent,
            address: BackendAddress {
                endpoint: format!("host-{agent}:9900"),
                namespace: namespace.into(),
                password: None,
                tls: true,
            },
            capacity_bytes: 1 << 40,
        };
        match self.mutate(mutation).unwrap() {
            Applied::Backend(id) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Applies an entry and commits its changes.
    pub fn apply(&mut self, entry: &Entry) -> Outcome {
        let mut state = State::new(&self.kv);
        let outcome = apply(&mut state, entry).unwrap();
        let (batch, _) = state.into_changes();
        self.kv.commit(batch);
        self.log.push(entry.clone());
        outcome
    }

    /// The rows after applying the same entries again, this many per view.
    pub fn replayed(&self, in_a_view: usize) -> MemoryKv {
        let mut kv = MemoryKv::default();
        for entries in self.log.chunks(in_a_view) {
            let mut state = State::new(&kv);
            for entry in entries {
                drop(apply(&mut state, entry).unwrap());
            }
            let (batch, _) = state.into_changes();
            kv.commit(batch);
        }
        kv
    }

    /// Applies a command of the cluster itself.
    pub fn internal(&mut self, command: Command) -> Outcome {
        self.apply(&Entry::internal(self.now_ms, command))
    }

    /// Applies a client's change as a new request.
    pub fn mutate(&mut self, mutation: Mutation) -> Result<Applied, qsfs_types::api::MetadError> {
        self.sequence += 1;
        let entry = Entry {
            time_ms: self.now_ms,
            request: Some(request(99, self.sequence)),
            command: Command::Mutation(mutation),
        };
        self.apply(&entry).map(|reply| match reply {
            Reply::Applied(applied) => applied,
            other => panic!("{other:?}"),
        })
    }

    /// Asks for the lease of the volume. `None` if it is refused.
    pub fn acquire(&mut self, number: u8, takeover: bool) -> Option<Epoch> {
        let mutation = Mutation::AcquireLease {
            volume: VOLUME,
            client: client(number),
            holder: format!("host:{number}"),
            takeover,
        };
        match self.mutate(mutation) {
            Ok(Applied::Epoch(epoch)) => Some(epoch),
            Ok(other) => panic!("{other:?}"),
            Err(_) => None,
        }
    }

    /// The current state.
    pub fn state(&self) -> State<&MemoryKv> {
        State::new(&self.kv)
    }
}
