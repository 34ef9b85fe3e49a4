//! The bytes that the cache keeps for as long as it can.

use crate::store::usage::{BLOCK_BYTES, whole_blocks};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::Range;

/// The pinned ranges of each datafile. They are sorted, do not overlap, and consist of whole blocks, because a block of
/// the read cache cannot hold two separate ranges. The last block may extend beyond the end of its datafile.
#[derive(Debug, Default)]
pub(crate) struct PinnedRanges(BTreeMap<DatafileId, Vec<Range<u64>>>);

impl PinnedRanges {
    /// Pins the blocks that these sorted ranges touch.
    pub(crate) fn new(mut pinned: BTreeMap<DatafileId, Vec<Range<u64>>>) -> Self {
        for ranges in pinned.values_mut() {
            for range in ranges.iter_mut() {
                *range = whole_blocks(range, BLOCK_BYTES);
            }
            ranges.dedup_by(|next, joined| {
                let touches = next.start <= joined.end;
                if touches {
                    joined.end = next.end;
                }
                touches
            });
        }
        Self(pinned)
    }

    /// Returns the pinned ranges that overlap a range of a datafile.
    pub(crate) fn within(&self, datafile: DatafileId, range: Range<u64>) -> &[Range<u64>] {
        let all = self.0.get(&datafile).map_or(&[][..], Vec::as_slice);
        let first = all.partition_point(|pinned| pinned.end <= range.start);
        let end = all.partition_point(|pinned| pinned.start < range.end);
        &all[first..end.max(first)]
    }
}
