//! The metad of the tests of agents and mounts: the real state, without Raft, network or planner. Its clock stands
//! still, so no lease expires.
#![expect(clippy::unwrap_used, reason = "the state is in memory")]

use crate::state::State;
use crate::state::kv::MemoryKv;
use crate::state::volume_rows::VolumeRows;
use crate::testing::{MemoryCluster, policy};
use qsfs_types::api::{Applied, Head, MetadError, Mutation, ShardReport, Volume, VolumeSettings};
use qsfs_zstor::id::{BackendId, DatafileId, Epoch, KeyId, VolumeId};
use qsfs_zstor::record::EncodingRecord;

/// A cluster that has no agents and no volumes at first.
pub struct FakeMetad {
    cluster: MemoryCluster,
    /// All reports of damaged shards, also those that have changed nothing.
    pub reports: Vec<ShardReport>,
}

impl Default for FakeMetad {
    fn default() -> Self {
        Self {
            cluster: MemoryCluster::empty(),
            reports: Vec::new(),
        }
    }
}

impl FakeMetad {
    /// Applies a change by the rules of metad.
    pub fn mutate(&mut self, mutation: Mutation) -> Result<Applied, MetadError> {
        if let Mutation::ReportShards { reports } = &mutation {
            self.reports.extend_from_slice(reports);
        }
        self.cluster.mutate(mutation)
    }

    /// Returns the state, for reads.
    pub fn state(&self) -> State<&MemoryKv> {
        self.cluster.state()
    }

    /// Returns a copy of the rows of a volume. If there is no such volume, it is an empty one.
    pub fn rows(&self, id: VolumeId) -> VolumeRows {
        let state = self.state();
        state
            .volume_rows(id)
            .unwrap()
            .unwrap_or_else(|| VolumeRows {
                volume: Volume {
                    id,
                    name: format!("v{}", id.as_bytes()[0]).parse().unwrap(),
                    policy: policy(),
                    key_id: KeyId::from_bytes([8; 16]),
                    epoch: Epoch(0),
                    lease: None,
                    head: Head::default(),
                    settings: VolumeSettings::default(),
                    created_ms: 0,
                },
                records: Default::default(),
                tombstones: Default::default(),
                tail: Default::default(),
                backends: state.backends().unwrap(),
            })
    }

    /// Changes the rows of a volume past the rules. The volume is created if need be.
    pub fn edit<T>(&mut self, id: VolumeId, change: impl FnOnce(&mut VolumeRows) -> T) -> T {
        let old = self.rows(id);
        let mut new = old.clone();
        let outcome = change(&mut new);
        let mut state = self.state();
        state
            .write_past_rules(|state| state.put_volume_rows(&old, &new))
            .unwrap();
        let (changes, _) = state.into_changes();
        self.cluster.kv.commit(changes);
        outcome
    }

    /// Adds or replaces a record past the rules.
    pub fn put_record(&mut self, record: &EncodingRecord) {
        self.edit(record.volume, |rows| {
            rows.records.insert(record.datafile, record.clone())
        });
    }

    /// Returns those of these records that exist.
    pub fn records(&self, volume: VolumeId, datafiles: &[DatafileId]) -> Vec<EncodingRecord> {
        let state = self.state();
        let find = |datafile: &DatafileId| state.record(volume, *datafile).unwrap();
        datafiles.iter().filter_map(find).collect()
    }

    /// Returns the next shards on a backend, each as its record and its index.
    pub fn backend_shards(
        &self,
        backend: BackendId,
        (volume, datafile): (VolumeId, DatafileId),
        limit: u32,
    ) -> Vec<(EncodingRecord, u32)> {
        let (state, after) = (self.state(), Some((volume, datafile, u32::MAX)));
        let shards = state.shards_on(backend, after, limit as usize).unwrap();
        let with_record =
            |(volume, datafile, shard)| (state.record(volume, datafile).unwrap().unwrap(), shard);
        shards.into_iter().map(with_record).collect()
    }
}
