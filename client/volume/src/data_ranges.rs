//! A set of bytes of datafiles, kept as sorted and merged ranges.

use crate::store::usage::whole_blocks;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::Range;

/// The number of ranges above which neighbours in a datafile are joined, including the bytes between them. A range
/// needs about 45 bytes.
const RANGES_MAX: usize = 250_000;
/// The largest gap that the first attempt to join ranges closes.
const FIRST_GAP_BYTES: u64 = 4 << 10;

/// Ranges that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DataRanges {
    /// The end of each range, by its datafile and start.
    ends: BTreeMap<(DatafileId, u64), u64>,
    bytes: u64,
    /// Gaps of at most this length are closed. It stays 0 unless there are too many ranges.
    gap_bytes: u64,
}

impl FromIterator<(DatafileId, Range<u64>)> for DataRanges {
    fn from_iter<I: IntoIterator<Item = (DatafileId, Range<u64>)>>(ranges: I) -> Self {
        let mut set = Self::default();
        for (datafile, range) in ranges {
            set.insert(datafile, range);
        }
        set
    }
}

impl DataRanges {
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn range_count(&self) -> usize {
        self.ends.len()
    }

    /// Drops this datafile and all later ones.
    pub(crate) fn truncate(&mut self, datafile: DatafileId) {
        let dropped = self.ends.split_off(&(datafile, 0));
        self.bytes -= dropped
            .iter()
            .map(|((_, start), end)| end - start)
            .sum::<u64>();
    }

    /// Returns the ranges in the order of their datafiles and offsets.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (DatafileId, Range<u64>)> {
        let ranges = self.ends.iter();
        ranges.map(|(&(datafile, start), &end)| (datafile, start..end))
    }

    /// Returns the blocks that the ranges touch.
    pub(crate) fn in_blocks(&self, block_bytes: u64) -> Self {
        let ranges = self.iter();
        ranges
            .map(|(datafile, range)| (datafile, whole_blocks(&range, block_bytes)))
            .collect()
    }

    pub(crate) fn insert(&mut self, datafile: DatafileId, range: Range<u64>) {
        self.insert_exactly(datafile, range);
        self.limit_ranges(RANGES_MAX);
    }

    pub(crate) fn insert_all(&mut self, other: &Self) {
        for (datafile, range) in other.iter() {
            self.insert(datafile, range);
        }
    }

    /// Inserts the bytes of `other` in their order, until this set has `bytes_max`. Returns whether all of them fit.
    pub(crate) fn insert_up_to(&mut self, other: &Self, bytes_max: u64) -> bool {
        for (datafile, range) in other.iter() {
            let mut start = range.start;
            loop {
                start = self.first_absent(datafile, start);
                if start >= range.end {
                    break;
                }
                let room = bytes_max.saturating_sub(self.bytes);
                if room == 0 {
                    return false;
                }
                self.insert(datafile, start..range.end.min(start.saturating_add(room)));
            }
        }
        true
    }

    /// Returns the ranges of this set without the bytes of `other`.
    pub(crate) fn without<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (DatafileId, Range<u64>)> {
        self.iter().flat_map(move |(datafile, mut rest)| {
            std::iter::from_fn(move || {
                let start = other.first_absent(datafile, rest.start);
                if start >= rest.end {
                    return None;
                }
                let next = other
                    .ends
                    .range((datafile, start)..(datafile, rest.end))
                    .next();
                rest.start = next.map_or(rest.end, |(&(_, start), _)| start);
                Some((datafile, start..rest.start))
            })
        })
    }

    /// Returns the first offset from `offset` on that is not in the set.
    fn first_absent(&self, datafile: DatafileId, offset: u64) -> u64 {
        let mut before = self.ends.range((datafile, 0)..=(datafile, offset));
        before
            .next_back()
            .map_or(offset, |(_, &end)| end.max(offset))
    }

    pub(crate) fn by_datafile(&self) -> BTreeMap<DatafileId, Vec<Range<u64>>> {
        let mut grouped = BTreeMap::<_, Vec<_>>::new();
        for (datafile, range) in self.iter() {
            grouped.entry(datafile).or_default().push(range);
        }
        grouped
    }

    /// Inserts without a limit on the number of ranges.
    pub(crate) fn insert_exactly(&mut self, datafile: DatafileId, mut range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let reach = (datafile, 0)..=(datafile, range.end.saturating_add(self.gap_bytes));
        while let Some((&key, &end)) = self.ends.range(reach.clone()).next_back()
            && end.saturating_add(self.gap_bytes) >= range.start
        {
            self.ends.remove(&key);
            self.bytes -= end - key.1;
            range = range.start.min(key.1)..range.end.max(end);
        }
        self.bytes += range.end - range.start;
        self.ends.insert((datafile, range.start), range.end);
    }

    /// Closes ever larger gaps until at most `ranges_max` ranges are left, or one for each datafile.
    fn limit_ranges(&mut self, ranges_max: usize) {
        while self.ends.len() > ranges_max && self.gap_bytes < u64::MAX {
            self.gap_bytes = self.gap_bytes.saturating_mul(2).max(FIRST_GAP_BYTES);
            self.bytes = 0;
            for ((datafile, start), end) in std::mem::take(&mut self.ends) {
                self.insert_exactly(datafile, start..end);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use std::collections::BTreeSet;

    /// Makes a set from datafiles, starts and lengths, and the same set as single bytes.
    fn build(parts: &[(u64, u64, u64)]) -> (DataRanges, BTreeSet<(u64, u64)>) {
        let mut ranges = DataRanges::default();
        let mut model = BTreeSet::new();
        for &(datafile, start, bytes) in parts {
            ranges.insert(DatafileId(datafile), start..start + bytes);
            model.extend((start..start + bytes).map(|at| (datafile, at)));
        }
        (ranges, model)
    }

    fn single_bytes(ranges: &DataRanges) -> BTreeSet<(u64, u64)> {
        let spread = |(id, range): (DatafileId, Range<u64>)| range.map(move |at| (id.0, at));
        ranges.iter().flat_map(spread).collect()
    }

    fn parts() -> impl Strategy<Value = Vec<(u64, u64, u64)>> {
        prop::collection::vec((0..3_u64, 0..200_u64, 0..30_u64), 0..30)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn ranges_hold_exactly_the_inserted_bytes_and_never_touch(parts in parts()) {
            let (ranges, model) = build(&parts);
            prop_assert_eq!(ranges.bytes(), model.len() as u64);
            prop_assert_eq!(single_bytes(&ranges), model);
            for list in ranges.by_datafile().values() {
                prop_assert!(list.windows(2).all(|pair| pair[0].end < pair[1].start));
            }
        }

        #[test]
        fn a_difference_has_the_bytes_of_only_the_first_set(first in parts(), second in parts()) {
            let (ranges, model) = build(&first);
            let (other, other_model) = build(&second);
            let difference: DataRanges = ranges.without(&other).collect();
            prop_assert_eq!(single_bytes(&difference), &model - &other_model);
        }

        #[test]
        fn a_limit_admits_the_first_new_bytes(first in parts(), second in parts(), room in 0..400_usize) {
            let (mut ranges, mut model) = build(&first);
            let (more, offered) = build(&second);
            let new: Vec<_> = offered.difference(&model).copied().collect();
            let fits = ranges.insert_up_to(&more, (model.len() + room) as u64);
            prop_assert_eq!(fits, new.len() <= room);
            model.extend(new.into_iter().take(room));
            prop_assert_eq!(single_bytes(&ranges), model);
        }
    }

    #[test]
    fn too_many_ranges_are_joined_over_their_smallest_gaps() {
        let (mut ranges, _) = build(&[(1, 0, 10), (1, 100, 10), (1, 1 << 20, 10), (2, 5, 10)]);
        ranges.limit_ranges(3);
        assert_eq!((ranges.iter().count(), ranges.bytes()), (3, 130));
        ranges.limit_ranges(1);
        assert_eq!((ranges.iter().count(), ranges.bytes()), (2, (1 << 20) + 20));
    }
}
