//! Serves reads from the read cache, and fills it within the limit.

use super::Cache;
use super::eviction::high_water;
use crate::store::usage::Usage;
use qsfs_fs::store_api::DataExtent;
use qsfs_zstor::id::DatafileId;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// Limit on the bytes that are copied at once.
const PART_BYTES: usize = 1 << 20;

/// Splits a range into parts that are small enough for a buffer.
pub(super) fn in_parts(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let starts = (range.start..range.end).step_by(PART_BYTES);
    starts.map(move |start| start..range.end.min(start + PART_BYTES as u64))
}

/// Returns a buffer for a part from [`in_parts`].
pub(super) fn buffer_for(part: &Range<u64>) -> Vec<u8> {
    vec![0; usize::try_from(part.end - part.start).expect("a part is small")]
}

impl Cache {
    /// Adds fetched bytes to the read cache, and evicts other copies for them if necessary. The bytes are not kept if
    /// unpushed or pinned data leaves no room. Blocking.
    pub(crate) fn keep(&self, datafile: DatafileId, offset: u64, bytes: &[u8]) {
        self.keep_with(datafile, offset, bytes, &Usage::new());
    }

    /// Whether an answer of metad is on its way that may permit an eviction. Reads do not wait for it.
    pub(crate) fn awaits_metad(&self) -> bool {
        self.last_copies.get().is_some_and(|last| last.is_late())
    }

    /// As [`Self::keep`], for bytes that have this usage.
    fn keep_with(&self, datafile: DatafileId, offset: u64, bytes: &[u8], usage: &Usage) {
        let Some(read_cache) = self.read_cache() else {
            return;
        };
        let needed = bytes.len() as u64;
        let fits = |extra_bytes: u64| {
            read_cache.bytes() + needed
                <= self
                    .read_room_bytes
                    .load(Ordering::Relaxed)
                    .saturating_add(extra_bytes)
        };
        if !fits(0) && !self.is_deferred() && !self.awaits_metad() {
            let limit_bytes = self.limit_bytes.min(self.room_on_disk());
            // Lower the limit by enough that the bytes fit below its high water mark.
            self.shrink(limit_bytes.saturating_sub(2 * needed));
        }
        // The room above the high water mark takes what is fetched until metad permits the eviction.
        let above_high_water = || {
            let limit_bytes = self.limit_bytes.min(self.room_on_disk());
            limit_bytes - high_water(limit_bytes)
        };
        if fits(0) || (self.awaits_metad() && fits(above_high_water())) {
            read_cache.put_with(datafile, offset, bytes, usage);
        }
    }

    /// Copies what the read cache has of bytes that compaction has moved, so that they are found at their new place.
    /// They keep their place in the order of eviction. Blocking.
    pub(crate) fn follow_move(&self, (datafile, offset): (DatafileId, u64), copy: &DataExtent) {
        let Some(read_cache) = self.read_cache() else {
            return;
        };
        let held = read_cache.held(datafile, offset..offset + u64::from(copy.bytes));
        for part in held.into_iter().flat_map(in_parts) {
            let mut buffer = buffer_for(&part);
            if read_cache.read(datafile, part.start, &mut buffer)
                && let Some(usage) = read_cache.usage_at(datafile, part.start)
            {
                self.keep_with(
                    copy.datafile,
                    copy.offset + (part.start - offset),
                    &buffer,
                    &usage,
                );
            }
        }
    }

    /// Counts the bytes of a program's read that were local, and the bytes that had to be fetched.
    pub(crate) fn count_read(&self, hit_bytes: u64, miss_bytes: u64) {
        self.hit_bytes.fetch_add(hit_bytes, Ordering::Relaxed);
        self.miss_bytes.fetch_add(miss_bytes, Ordering::Relaxed);
    }
}
