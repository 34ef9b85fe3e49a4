//! Caches recent reads of blocks: rows that every entry reads and few write (backends, the volume), and gaps without
//! rows, because a new record is looked up before it is written.
//!
//! Without it, every commit finds, verifies and searches these blocks again: 64 callers then commit 0.6 times as much.
//!
//! The cache belongs to the blocks of one directory. It is cleared when another directory replaces that one.

use qsfs_metad_state::state::kv::RowKey;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

/// Maximum number of cached rows.
const ROWS_MAX: usize = 1_024;

/// Maximum size of a cached value.
const VALUE_BYTES_MAX: usize = 4 << 10;

/// Maximum number of cached gaps, which are ranges of keys without rows.
const GAPS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct ReadCache {
    rows: HashMap<RowKey, Vec<u8>>,
    /// There are no rows between the two keys.
    gaps: BTreeMap<RowKey, RowKey>,
}

impl ReadCache {
    /// `None` if the key is not cached; `Some(None)` if it is known to have no row.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        if let Some(value) = self.rows.get(key) {
            return Some(Some(value));
        }
        let below = (Bound::Unbounded, Bound::Excluded(key));
        let (_, end) = self.gaps.range::<[u8], _>(below).next_back()?;
        (key < &**end).then_some(None)
    }

    pub(super) fn row(&mut self, key: &[u8], value: &[u8]) {
        if value.len() > VALUE_BYTES_MAX {
            return;
        }
        if self.rows.len() >= ROWS_MAX {
            self.rows.clear();
        }
        self.rows.insert(RowKey::from_slice(key), value.to_vec());
    }

    pub(super) fn gap(&mut self, from: RowKey, until: RowKey) {
        if self.gaps.len() >= GAPS_MAX {
            self.gaps.clear();
        }
        self.gaps.insert(from, until);
    }

    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.gaps.clear();
    }
}
