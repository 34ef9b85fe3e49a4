//! Chooses the datafile to compact next.

use crate::engine::disk_space::is_worth_compacting;
use crate::engine::index::FileUsage;
use crate::engine::store::DatafileStore;
use std::sync::atomic::Ordering;

/// A complete datafile below this fraction of the full size is small. If there are more than
/// `SMALL_MAX` small ones, they are merged.
const SMALL_PART: u64 = 8;
const SMALL_MAX: usize = 16;

impl DatafileStore {
    /// The datafile that is most worth compacting, if there is one and there is space for the
    /// copies.
    pub(in crate::engine) fn compaction_victim(&self) -> Option<u32> {
        let state = self.state.read();
        let keeps_history =
            state.index.history_bytes() == 0 || !self.needs_space.load(Ordering::Relaxed);
        let short = self.was_low_on_space() && keeps_history;
        let possible = |(file, usage): &(u32, FileUsage)| {
            let blocked = state
                .blocked
                .get(file)
                .is_some_and(|&live| live == usage.live_bytes);
            // Pending entries are not in the index and would look like garbage.
            let is_published = state.pending.bytes_in(*file) == 0;
            *file != state.active
                && is_published
                && !blocked
                && self.had_space_to_copy(usage.live_bytes)
        };
        let files = || state.index.files().filter(possible);
        let worst = files()
            .filter(|(_, usage)| is_worth_compacting(usage, short))
            .min_by_key(|(_, usage)| (usage.live_bytes << 20) / usage.total_bytes.max(1));
        let limit = self.datafile_bytes / SMALL_PART;
        let is_small = |(file, usage): &(u32, FileUsage)| {
            usage.total_bytes < limit && !state.is_written_to(*file)
        };
        let small = || files().filter(is_small);
        let smallest = || {
            let many = small().nth(SMALL_MAX).is_some();
            many.then(|| small().min_by_key(|(_, usage)| usage.total_bytes))?
        };
        worst.or_else(smallest).map(|(file, _)| file)
    }

    /// True if disk space is so short that older versions of keys must be dropped.
    pub(in crate::engine) fn must_drop_history(&self) -> bool {
        self.was_low_on_space()
            && self.needs_space.load(Ordering::Relaxed)
            && self.state.read().index.history_bytes() > 0
    }
}
