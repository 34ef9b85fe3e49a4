//! Remembers where recently used extents begin, to speed up searches.
//!
//! Small extents that are merged or overwritten leave deleted rows in the store until it is compacted. A search
//! backwards for an extent passes over them, which may take milliseconds. A hint leads directly to the extent. Hints
//! may be outdated, so the caller must check the row.

use super::operation::Ino;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// Maximum number of hints, which take about 32 bytes each. When the limit is reached, all hints are dropped.
const HINTS_MAX: usize = 1 << 16;

/// A bounded set of the offsets at which extents begin, by file.
#[derive(Default)]
pub(super) struct ExtentHints(Mutex<BTreeSet<(Ino, u64)>>);

impl ExtentHints {
    /// Returns the start of the last known extent that begins before this offset of the file.
    pub(super) fn before(&self, ino: Ino, offset: u64) -> Option<u64> {
        let hints = self.0.lock();
        let (_, start) = hints.range((ino, 0)..(ino, offset)).next_back()?;
        Some(*start)
    }

    pub(super) fn add(&self, ino: Ino, start: u64) {
        let mut hints = self.0.lock();
        if hints.len() >= HINTS_MAX {
            hints.clear();
        }
        hints.insert((ino, start));
    }

    pub(super) fn remove(&self, ino: Ino, start: u64) {
        self.0.lock().remove(&(ino, start));
    }
}
