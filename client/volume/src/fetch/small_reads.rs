//! Decides when a read fetches only its own chunks instead of whole groups.

use super::range::pieces_of;
use super::{Chunks, Fetcher, Object};
use qsfs_link::Class;
use std::ops::Range;

/// Limit on the size of a small read.
const SMALL_READ_BYTES_MAX: u64 = 128 << 10;
/// Once reads have advanced by this many chunks in order, whole groups are fetched for them.
const CHUNKS_IN_ORDER_MIN: u32 = 3;
/// A longer run of chunks is more than the beginning of one file.
const SAMPLE_CHUNKS_MAX: usize = 32;

/// What a read fetches if its bytes are not on their way yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FetchUnit {
    /// Whole groups, unless the read is small and at a random place.
    Groups,
    /// Only its own chunks.
    Chunks,
}

/// The chunks of a datafile that the latest reads have passed in order. The first of these reads does not count.
#[derive(Debug, Default)]
pub(super) struct ChunkRun(Option<Chunks>);

impl ChunkRun {
    /// Records the chunks of a read, and returns whether the latest reads went through enough chunks in order.
    fn note(&mut self, reading: &Chunks) -> bool {
        let run = match &self.0 {
            Some(run) if reading.start.abs_diff(run.end) <= 1 => {
                run.start..run.end.max(reading.end)
            }
            _ => reading.end..reading.end,
        };
        let is_long = run.end - run.start >= CHUNKS_IN_ORDER_MIN;
        self.0 = Some(run);
        is_long
    }

    /// Whether the latest reads may be part of a walk through the datafile, even if they have fetched single chunks.
    pub(super) fn is_walk(&self) -> bool {
        (self.0.as_ref()).is_some_and(|run| run.len() > SAMPLE_CHUNKS_MAX)
    }
}

impl Fetcher {
    /// Records a read, and returns what it loads. These are single chunks if a program waits for a few bytes at a
    /// random place or for a sample, or if only these chunks are read ahead. All other reads load groups, and so do
    /// those whose group is in memory or on its way.
    pub(super) fn units_of_read(
        &self,
        (class, unit): (Class, FetchUnit),
        object: &Object,
        range: Range<u64>,
    ) -> Vec<Chunks> {
        let groups = object.groups_covering(range.clone());
        if class != Class::Read || object.group_chunks() == 1 {
            return groups.map(|group| object.group(group)).collect();
        }
        let chunks = object.header().chunks_covering(range.clone());
        let is_in_order = object.chunk_run().lock().note(&chunks);
        let is_random = range.end - range.start <= SMALL_READ_BYTES_MAX && !is_in_order;
        let mut units = Vec::new();
        for index in groups {
            let group = object.group(index);
            let own = chunks.start.max(group.start)..chunks.end.min(group.end);
            let own = own.map(|chunk| chunk..chunk + 1);
            let is_small = !self.expects_group(object, index)
                && (is_random
                    || unit == FetchUnit::Chunks
                    || own.clone().all(|chunk| self.expects_chunk(object, &chunk)));
            match is_small {
                true => units.extend(own),
                false => units.push(group),
            }
        }
        units
    }

    /// Whether a chunk is in memory, on its way, or read ahead.
    fn expects_chunk(&self, object: &Object, chunk: &Chunks) -> bool {
        if self.is_loaded_or_loading(object, chunk) {
            return true;
        }
        let slices = object.stripe().layout().locate(object.cipher_range(chunk));
        let schedule = self.pieces.schedule.lock();
        (slices.iter()).all(|slice| schedule.is_read_ahead(object, slice.piece_ref(), &slice.range))
    }

    /// Whether a group, or else each of its pieces, is in memory or on its way.
    fn expects_group(&self, object: &Object, group: u32) -> bool {
        let chunks = object.group(group);
        if self.is_loaded_or_loading(object, &chunks) {
            return true;
        }
        let schedule = self.pieces.schedule.lock();
        pieces_of(object, object.cipher_range(&chunks)).all(|piece| schedule.expects(object, piece))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_reads_are_in_order_only_after_several_neighbouring_chunks() {
        let in_order = |chunks: [u32; 6]| {
            let mut run = ChunkRun::default();
            chunks.map(|chunk| u8::from(run.note(&(chunk..chunk + 1))))
        };
        assert_eq!(in_order([7, 8, 8, 9, 10, 11]), [0, 0, 0, 0, 1, 1]);
        assert_eq!(in_order([0, 2, 4, 5, 30, 31]), [0, 0, 1, 1, 0, 0]);
        assert_eq!(in_order([5, 6, 3, 4, 9, 10]), [0; 6]);
    }
}
