//! The bytes on each backend that wait for deletion as tombstones. Clients count them as space that returns.
//!
//! ```text
//! sum  =  scan of the tombstones when the term began  +  changes since then
//! ```
//!
//! The scan runs in the background on a copy of the state, so that nothing is counted twice. Until it ends, the sums
//! are 0.

use crate::placement::stored_shard_bytes;
use crate::state::kv::{Kv, KvError, RowKey};
use crate::state::{ChangedKeys, State};
use qsfs_zstor::id::BackendId;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

/// Tombstones read in one step.
const PAGE: usize = 512;

type Sums = BTreeMap<BackendId, u64>;

/// The bytes that wait for deletion on each backend, as counted during one leader term.
#[derive(Debug, Default)]
pub struct DeletingBytes {
    /// What the scan found.
    scanned: Arc<OnceLock<Sums>>,
    /// What was added and removed since the term began.
    changed: BTreeMap<BackendId, i64>,
}

impl DeletingBytes {
    /// Creates the scan that initializes these sums. The scan must read the state as it was before the first change
    /// that `follow` records.
    pub fn scan(&self) -> TombstoneScan {
        TombstoneScan {
            result: Arc::downgrade(&self.scanned),
            sums: Sums::new(),
            after: None,
        }
    }

    /// Records the changes of `apply`.
    pub fn follow(&mut self, changes: &ChangedKeys) {
        for (backend, bytes) in &changes.deleting_bytes {
            *self.changed.entry(*backend).or_default() += bytes;
        }
    }

    /// Whether the scan has ended.
    pub(super) fn is_counted(&self) -> bool {
        self.scanned.get().is_some()
    }

    /// The bytes that wait on a backend. 0 while the scan is running.
    pub fn on(&self, backend: BackendId) -> u64 {
        let Some(scanned) = self.scanned.get() else {
            return 0;
        };
        let scanned = scanned.get(&backend).copied().unwrap_or(0);
        let changed = self.changed.get(&backend).copied().unwrap_or(0);
        scanned.saturating_add_signed(changed)
    }
}

/// A scan of all tombstones in steps.
#[derive(Debug)]
pub struct TombstoneScan {
    result: Weak<OnceLock<Sums>>,
    sums: Sums,
    /// The last tombstone that was read.
    after: Option<RowKey>,
}

impl TombstoneScan {
    /// Reads the next tombstones. Returns whether any are left. After the last one, the sums are complete. If the term
    /// has ended, nothing is left to do.
    pub fn advance<K: Kv>(&mut self, state: &State<K>) -> Result<bool, KvError> {
        let Some(result) = self.result.upgrade() else {
            return Ok(false);
        };
        let page = state.tombstones_after(self.after.as_ref(), PAGE)?;
        for (_, tombstone) in &page {
            let bytes = stored_shard_bytes(&tombstone.record);
            for (backend, _) in tombstone.places.keys() {
                *self.sums.entry(*backend).or_default() += bytes;
            }
        }
        if page.len() < PAGE {
            // Setting the sums cannot fail, because only this scan sets them.
            drop(result.set(std::mem::take(&mut self.sums)));
            return Ok(false);
        }
        self.after = page.into_iter().last().map(|(key, _)| key);
        Ok(true)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::state::apply;
    use crate::state::command::{Command, Entry};
    use crate::testing::{MemoryCluster, VOLUME, record};
    use qsfs_types::api::Mutation;
    use qsfs_zstor::id::{DatafileId, Epoch, Stream};

    fn scanned(cluster: &MemoryCluster) -> DeletingBytes {
        let sums = DeletingBytes::default();
        let mut scan = sums.scan();
        while scan.advance(&cluster.state()).unwrap() {}
        sums
    }

    fn release(epoch: Epoch, datafiles: impl IntoIterator<Item = u64>) -> Mutation {
        Mutation::ReleaseDatafiles {
            volume: VOLUME,
            epoch,
            datafiles: datafiles.into_iter().map(DatafileId).collect(),
        }
    }

    #[test]
    fn sums_are_those_of_the_scan_and_of_the_changes_after_it_began() {
        const FILES: u64 = 1_100;
        let mut cluster = MemoryCluster::new();
        let epoch = cluster.acquire(1, false).unwrap();
        let files: Vec<u64> = (1..=FILES).collect();
        for files in files.chunks(100) {
            let records = files
                .iter()
                .map(|id| record(*id, Stream::Data, &[1, 2, 3, 4]));
            let commit = Mutation::CommitDatafiles {
                volume: VOLUME,
                epoch,
                records: records.collect(),
                head: None,
            };
            cluster.mutate(commit).unwrap();
        }
        let one = stored_shard_bytes(&record(1, Stream::Data, &[1, 2, 3, 4]));
        cluster.mutate(release(epoch, 1..FILES)).unwrap();
        let mut sums = DeletingBytes::default();
        let mut scan = sums.scan();
        assert!(scan.advance(&cluster.state()).unwrap());
        assert_eq!(sums.on(BackendId(1)), 0, "the scan has not ended");
        // A change after the term began, which the scan does not see.
        let mut state = cluster.state();
        let entry = Entry::internal(cluster.now_ms, Command::Mutation(release(epoch, [FILES])));
        apply(&mut state, &entry).unwrap().unwrap();
        let (_, changes) = state.into_changes();
        sums.follow(&changes);
        while scan.advance(&cluster.state()).unwrap() {}
        assert_eq!(sums.on(BackendId(1)), FILES * one);
        assert_eq!(sums.on(BackendId(5)), 0);
        assert_eq!(scanned(&cluster).on(BackendId(4)), (FILES - 1) * one);
        // The scan of a term that has ended stops.
        let mut scan = DeletingBytes::default().scan();
        assert!(!scan.advance(&cluster.state()).unwrap());
    }

    #[test]
    fn a_refused_command_changes_no_sum() {
        let mut cluster = MemoryCluster::new();
        let epoch = cluster.acquire(1, false).unwrap();
        let records = [(1, Stream::Data), (2, Stream::Meta)];
        let records = records.map(|(id, stream)| record(id, stream, &[1, 2, 3, 4]));
        let commit = Mutation::CommitDatafiles {
            volume: VOLUME,
            epoch,
            records: records.to_vec(),
            head: None,
        };
        cluster.mutate(commit).unwrap();
        let mut state = cluster.state();
        // The first datafile is released before the second one is refused.
        let entry = Entry::internal(cluster.now_ms, Command::Mutation(release(epoch, [1, 2])));
        assert!(apply(&mut state, &entry).unwrap().is_err());
        let (_, changes) = state.into_changes();
        assert!(changes.deleting_bytes.is_empty());
    }
}
