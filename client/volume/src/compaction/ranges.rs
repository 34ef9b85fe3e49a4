//! Counts the used bytes of datafiles, each byte once, however many files and snapshots share it. Pure: no I/O.

use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::Range;

/// Limit on the ranges in memory, which take 32 bytes each. Ranges that touch are merged.
const RANGES_MAX: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UsedRange {
    datafile: DatafileId,
    of_snapshot: bool,
    start: u64,
    end: u64,
}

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
    ranges: Vec<UsedRange>,
    first: DatafileId,
    /// The first datafile that does not fit.
    next: Option<DatafileId>,
    limit: usize,
}

impl UsedRanges {
    /// Creates an empty set that ignores the datafiles before `first`.
    pub(super) const fn starting_at(first: DatafileId) -> Self {
        Self {
            ranges: Vec::new(),
            first,
            next: None,
            limit: RANGES_MAX,
        }
    }

    pub(super) fn add(
        &mut self,
        datafile: DatafileId,
        Range { start, end }: Range<u64>,
        of_snapshot: bool,
    ) {
        if datafile < self.first || self.next.is_some_and(|next| datafile >= next) {
            return;
        }
        self.ranges.push(UsedRange {
            datafile,
            of_snapshot,
            start,
            end,
        });
        if self.ranges.len() >= self.limit {
            self.make_room();
        }
    }

    fn make_room(&mut self) {
        self.merge();
        let Some(surplus) = self.ranges.get(self.limit / 4 * 3) else {
            return;
        };
        // One datafile is always counted, so that every scan makes progress.
        let next = surplus.datafile.max(self.ranges[0].datafile.next());
        self.ranges.retain(|range| range.datafile < next);
        self.next = Some(next);
        self.limit = self.limit.max(self.ranges.len().div_ceil(3) * 4);
    }

    fn merge(&mut self) {
        self.ranges.sort_unstable();
        self.ranges.dedup_by(|range, kept| {
            let touches = (range.datafile, range.of_snapshot) == (kept.datafile, kept.of_snapshot)
                && range.start <= kept.end;
            if touches {
                kept.end = kept.end.max(range.end);
            }
            touches
        });
    }

    /// Returns the used bytes of each datafile, and the first datafile that is left to another scan.
    pub(super) fn finish(mut self) -> (BTreeMap<DatafileId, UsedBytes>, Option<DatafileId>) {
        let mut used = BTreeMap::<DatafileId, UsedBytes>::new();
        self.merge();
        for range in &mut self.ranges {
            if !std::mem::take(&mut range.of_snapshot) {
                used.entry(range.datafile).or_default().files += range.end - range.start;
            }
        }
        self.merge();
        for range in &self.ranges {
            used.entry(range.datafile).or_default().all += range.end - range.start;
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
