//! Caches recent reads of blocks: rows that every entry reads and few write (backends, the volume), and gaps without
//! rows, because a new record is looked up before it is written.
//!
//! Without it, every commit finds, verifies and searches these blocks again: 64 callers then commit 0.6 times as much.
//!
//! The cache belongs to the blocks of one directory. It is cleared when another directory replaces that one. Each
//! entry has a checksum, and one that has changed in memory is read from its block again.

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
    rows: HashMap<RowKey, (Vec<u8>, u32)>,
    /// There are no rows between the two keys.
    gaps: BTreeMap<RowKey, (RowKey, u32)>,
}

fn crc_of(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

fn is_intact(key: &[u8], value: &[u8], crc: u32) -> bool {
    let is_intact = crc_of(key, value) == crc;
    if !is_intact {
        qsfs_disk::memory_errors::note(&super::rows::CHANGED_ROW);
    }
    is_intact
}

impl ReadCache {
    /// `None` if the key is not cached; `Some(None)` if it is known to have no row.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        if let Some((value, crc)) = self.rows.get(key) {
            return is_intact(key, value, *crc).then_some(Some(value));
        }
        let below = (Bound::Unbounded, Bound::Excluded(key));
        let (from, (end, crc)) = self.gaps.range::<[u8], _>(below).next_back()?;
        (key < &**end && is_intact(from, end, *crc)).then_some(None)
    }

    pub(super) fn row(&mut self, key: &[u8], value: &[u8]) {
        if value.len() > VALUE_BYTES_MAX {
            return;
        }
        if self.rows.len() >= ROWS_MAX {
            self.rows.clear();
        }
        self.rows.insert(
            RowKey::from_slice(key),
            (value.to_vec(), crc_of(key, value)),
        );
    }

    pub(super) fn gap(&mut self, from: RowKey, until: RowKey) {
        if self.gaps.len() >= GAPS_MAX {
            self.gaps.clear();
        }
        let crc = crc_of(&from, &until);
        self.gaps.insert(from, (until, crc));
    }

    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.gaps.clear();
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_entry_that_has_changed_is_not_used() {
        let mut cache = ReadCache::default();
        cache.row(b"a", b"value");
        cache.gap(RowKey::from_slice(b"a"), RowKey::from_slice(b"d"));
        assert_eq!(cache.get(b"a"), Some(Some(&b"value"[..])));
        assert_eq!(cache.get(b"c"), Some(None));
        cache.rows.values_mut().next().unwrap().0[0] ^= 1;
        cache.gaps.values_mut().next().unwrap().0[0] ^= 1;
        assert_eq!([cache.get(b"a"), cache.get(b"d")], [None, None]);
    }
}
