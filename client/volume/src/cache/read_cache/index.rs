//! What the read cache knows about its segments without reading them.

use super::segment::{BLOCKS, HEADER_BYTES, SEGMENT_BYTES, SegmentFile, blocks_of};
use crate::store::usage::{BLOCK_BYTES, Usage};
use qsfs_zstor::id::DatafileId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Limit on the segments, which bounds the memory of the index. A segment counts as at least this part of the cache.
pub(super) const SEGMENTS_MAX: u64 = 1 << 19;

/// Identifies a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentKey {
    pub(crate) datafile: DatafileId,
    /// Position of the segment in the datafile.
    pub(super) number: u64,
}

impl SegmentKey {
    /// Splits a range of a datafile into its parts in each segment. The parts are relative to their segments.
    pub(super) fn split(
        datafile: DatafileId,
        range: Range<u64>,
    ) -> impl Iterator<Item = (Self, Range<u64>)> {
        let numbers = range.start / SEGMENT_BYTES..range.end.div_ceil(SEGMENT_BYTES);
        let parts = numbers.map(move |number| {
            let key = Self { datafile, number };
            (key, key.part_of(&range))
        });
        parts.filter(|(_, part)| !part.is_empty())
    }

    /// The bytes of the datafile that the segment covers.
    pub(crate) const fn range(self) -> Range<u64> {
        self.number * SEGMENT_BYTES..(self.number + 1) * SEGMENT_BYTES
    }

    /// Returns the part of a datafile's range that lies in this segment, relative to the segment.
    pub(super) fn part_of(self, range: &Range<u64>) -> Range<u64> {
        let inside = |offset: u64| offset.saturating_sub(self.range().start).min(SEGMENT_BYTES);
        inside(range.start)..inside(range.end)
    }

    pub(super) fn file_name(self) -> String {
        format!("{:016x}-{:04x}", self.datafile.0, self.number)
    }

    /// Parses a [`Self::file_name`]; `None` for all other names.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (datafile, number) = name.split_once('-')?;
        let key = Self {
            datafile: DatafileId(u64::from_str_radix(datafile, 16).ok()?),
            number: u32::from_str_radix(number, 16).ok()?.into(),
        };
        (key.file_name() == name).then_some(key)
    }
}

/// A set of the blocks of one segment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Blocks([u64; BLOCKS / 64]);

impl FromIterator<usize> for Blocks {
    fn from_iter<I: IntoIterator<Item = usize>>(blocks: I) -> Self {
        let mut set = Self::default();
        for block in blocks {
            set.0[block / 64] |= 1 << (block % 64);
        }
        set
    }
}

impl Blocks {
    /// The blocks in which a file holds any bytes.
    pub(super) fn held_by(file: &SegmentFile) -> Self {
        (0..BLOCKS)
            .filter(|block| !file.valid(*block).is_empty())
            .collect()
    }

    pub(super) const fn contains(self, block: usize) -> bool {
        self.0[block / 64] & (1 << (block % 64)) != 0
    }

    pub(super) fn covers(self, part: &Range<u64>) -> bool {
        blocks_of(part).all(|block| self.contains(block))
    }

    /// The size of a segment file with these blocks, or 0 if there are none.
    pub(super) fn file_bytes(self) -> u64 {
        match self.0.iter().map(|word| u64::from(word.count_ones())).sum() {
            0 => 0,
            blocks => HEADER_BYTES as u64 + blocks * BLOCK_BYTES,
        }
    }
}

/// One segment of the index.
#[derive(Debug, Clone)]
pub(super) struct Segment {
    pub(super) blocks: Blocks,
    pub(super) usage: Usage,
}

/// The segments and their total size.
#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) segments: BTreeMap<SegmentKey, Segment>,
    /// Files from an earlier mount whose headers were not read yet.
    pub(super) unread: BTreeSet<SegmentKey>,
    /// The sum of [`Self::size_of`] over all segments.
    pub(super) bytes: u64,
    pub(super) segment_bytes_min: u64,
}

impl Index {
    /// The size with which a segment counts against the limit of the cache.
    pub(super) fn size_of(&self, blocks: Blocks) -> u64 {
        match blocks.file_bytes() {
            0 => 0,
            bytes => bytes.max(self.segment_bytes_min),
        }
    }

    /// Adds or replaces a segment.
    pub(super) fn insert(&mut self, key: SegmentKey, segment: Segment) {
        self.remove(key);
        self.bytes += self.size_of(segment.blocks);
        self.segments.insert(key, segment);
    }

    /// Removes a segment and returns its size.
    pub(super) fn remove(&mut self, key: SegmentKey) -> u64 {
        self.unread.remove(&key);
        let removed = self.segments.remove(&key);
        let bytes = removed.map_or(0, |segment| self.size_of(segment.blocks));
        self.bytes -= bytes;
        bytes
    }
}
