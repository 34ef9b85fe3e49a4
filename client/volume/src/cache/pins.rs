//! The bytes that the cache keeps for as long as it can.

use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::Range;

/// The pinned ranges of each datafile. They are sorted and do not overlap.
#[derive(Debug, Default)]
pub(crate) struct PinnedRanges(pub(crate) BTreeMap<DatafileId, Vec<Range<u64>>>);

impl PinnedRanges {
    /// Returns the pinned ranges that overlap a range of a datafile.
    pub(crate) fn within(&self, datafile: DatafileId, range: Range<u64>) -> &[Range<u64>] {
        let all = self.0.get(&datafile).map_or(&[][..], Vec::as_slice);
        let first = all.partition_point(|pinned| pinned.end <= range.start);
        let end = all.partition_point(|pinned| pinned.start < range.end);
        &all[first..end.max(first)]
    }
}
