//! Remembers what was read once from the disks of this machine, so that only a second read is copied to the cache.

use super::ChunksKey;
use std::collections::HashSet;

/// Limit on the reads of one generation, which then takes less than 2 MB.
const READS_MAX: usize = 50_000;

/// The latest reads, in two generations. The older generation is forgotten when the newer one is full.
#[derive(Debug, Default)]
pub(super) struct FirstReads {
    newer: HashSet<ChunksKey>,
    newer_bytes: u64,
    older: HashSet<ChunksKey>,
}

impl FirstReads {
    /// Notes a read, and returns whether it repeats one that a cache of this size could still have. So a nightly backup
    /// of a large volume is never copied.
    pub(super) fn is_repeated(&mut self, key: ChunksKey, cache_bytes: u64) -> bool {
        if self.newer.contains(&key) || self.older.contains(&key) {
            return true;
        }
        if self.newer_bytes >= cache_bytes / 2 || self.newer.len() >= READS_MAX {
            *self = Self {
                older: std::mem::take(&mut self.newer),
                ..Self::default()
            };
        }
        self.newer_bytes += key.1.end - key.1.start;
        self.newer.insert(key);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_zstor::id::DatafileId;

    #[test]
    fn a_second_pass_is_cached_only_if_it_fits() {
        for (groups, second_pass) in [(80, 80), (300, 0)] {
            let mut reads = FirstReads::default();
            let mut pass = || {
                (0..groups)
                    .filter(|id| reads.is_repeated((DatafileId(*id), 0..10), 1_000))
                    .count()
            };
            assert_eq!([pass(), pass()], [0, second_pass]);
        }
    }
}
