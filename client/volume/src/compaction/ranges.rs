//! Counts the used bytes of datafiles, each byte once, however many files and snapshots share it. Pure: no I/O.

use crate::data_ranges::DataRanges;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::Range;

/// Limit on the ranges in memory. Ranges that touch are merged.
const RANGES_MAX: usize = 1 << 20;

/// How many bytes of a datafile are in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UsedBytes {
    /// Bytes that the current files use.
    pub files: u64,
    /// Bytes that the current files or snapshots use.
    pub all: u64,
}

/// The used byte ranges of as many datafiles as fit into memory.
#[derive(Debug)]
pub(super) struct UsedRanges {
    of_files: DataRanges,
    of_snapshots: DataRanges,
    first: DatafileId,
    /// The first datafile that does not fit.
    next: Option<DatafileId>,
    limit: usize,
}

impl UsedRanges {
    /// Creates an empty set that ignores the datafiles before `first`.
    pub(super) fn starting_at(first: DatafileId) -> Self {
        Self {
            of_files: DataRanges::default(),
            of_snapshots: DataRanges::default(),
            first,
            next: None,
            limit: RANGES_MAX,
        }
    }

    pub(super) fn add(&mut self, datafile: DatafileId, range: Range<u64>, of_snapshot: bool) {
        if datafile < self.first || self.next.is_some_and(|next| datafile >= next) {
            return;
        }
        match of_snapshot {
            true => self.of_snapshots.insert_exactly(datafile, range),
            false => self.of_files.insert_exactly(datafile, range),
        }
        if self.range_count() >= self.limit {
            self.make_room();
        }
    }

    fn range_count(&self) -> usize {
        self.of_files.range_count() + self.of_snapshots.range_count()
    }

    fn make_room(&mut self) {
        let ranges = self.of_files.iter().chain(self.of_snapshots.iter());
        let mut datafiles: Vec<_> = ranges.map(|(datafile, _)| datafile).collect();
        datafiles.sort();
        // One datafile is always counted, so that every scan makes progress.
        let next = datafiles[self.limit / 4 * 3].max(datafiles[0].next());
        self.of_files.truncate(next);
        self.of_snapshots.truncate(next);
        self.next = Some(next);
        self.limit = self.limit.max(self.range_count().div_ceil(3) * 4);
    }

    /// Returns the used bytes of each datafile, and the first datafile that is left to another scan.
    pub(super) fn finish(self) -> (BTreeMap<DatafileId, UsedBytes>, Option<DatafileId>) {
        let mut used = BTreeMap::<DatafileId, UsedBytes>::new();
        for (datafile, range) in self.of_files.iter() {
            let used = used.entry(datafile).or_default();
            used.files += range.end - range.start;
            used.all = used.files;
        }
        for (datafile, range) in self.of_snapshots.without(&self.of_files) {
            used.entry(datafile).or_default().all += range.end - range.start;
        }
        (used, self.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_used_byte_counts_once_with_any_memory(
            extents in prop::collection::vec((1..6_u64, 0..300_u64, 1..30_u64, any::<bool>()), 0..80),
            limit in 4..100_usize,
        ) {
            let mut in_file = BTreeMap::new();
            for &(datafile, start, bytes, of_snapshot) in &extents {
                for at in start..start + bytes {
                    *in_file.entry((datafile, at)).or_insert(false) |= !of_snapshot;
                }
            }
            let mut expected = BTreeMap::<DatafileId, UsedBytes>::new();
            for ((datafile, _), in_file) in in_file {
                let used = expected.entry(DatafileId(datafile)).or_default();
                used.all += 1;
                used.files += u64::from(in_file);
            }
            let mut found = BTreeMap::new();
            let mut next = Some(DatafileId(0));
            while let Some(first) = next {
                let mut ranges = UsedRanges { limit, ..UsedRanges::starting_at(first) };
                for &(datafile, start, bytes, of_snapshot) in &extents {
                    ranges.add(DatafileId(datafile), start..start + bytes, of_snapshot);
                }
                let (used, rest) = ranges.finish();
                found.extend(used);
                next = rest;
            }
            prop_assert_eq!(found, expected);
        }
    }
}
