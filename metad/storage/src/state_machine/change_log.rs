//! The recent changes of the state by log entry. Watches are served from here.
//!
//! ```text
//! floor .. [index, rows] [index, rows] ... .. applied        everything after `floor` is here
//! ```
//!
//! The change log is in memory only. It begins when the node starts or installs a snapshot, and drops its oldest
//! entries beyond [`CHANGE_LOG_BYTES_MAX`]. A watcher that needs older changes lists the objects again, or asks another
//! node.

use parking_lot::Mutex;
use qsfs_metad_state::state::kv::Changed;
use std::collections::VecDeque;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::change_log::*;

/// Most memory of the change log, including overhead.
pub const CHANGE_LOG_BYTES_MAX: usize = 16 << 20;
/// Entries returned at once.
const PAGE_ENTRIES: usize = 256;
/// Approximate overhead of a row and of an entry.
const OVERHEAD_BYTES: usize = 96;

/// The watched rows that a log entry changed, as they were after it. Each appears once; `None` means deleted.
#[derive(Debug, PartialEq, Eq)]
pub struct EntryChanges {
    /// The log index.
    pub index: u64,
    /// The changed rows, in key order.
    pub rows: Vec<Changed>,
}

impl EntryChanges {
    fn bytes(&self) -> usize {
        let rows = self.rows.iter();
        let row = |(key, value): &Changed| {
            key.len() + value.as_ref().map_or(0, Vec::len) + OVERHEAD_BYTES
        };
        rows.map(row).sum::<usize>() + OVERHEAD_BYTES
    }
}

/// One page of changes, as a watcher reads it.
#[derive(Debug)]
pub struct Page {
    /// The changes, in log order.
    pub entries: Vec<Arc<EntryChanges>>,
    /// The page has all changes up to this index.
    pub through: u64,
}

/// A ring of recent changes.
#[derive(Debug)]
pub struct ChangeLog {
    ring: Mutex<Ring>,
}

#[derive(Debug)]
struct Ring {
    floor: u64,
    applied: u64,
    entries: VecDeque<Arc<EntryChanges>>,
    bytes: usize,
    bytes_max: usize,
}

impl ChangeLog {
    /// Records changes after index `applied`.
    pub fn new(applied: u64) -> Self {
        Self::with_limit(applied, CHANGE_LOG_BYTES_MAX)
    }

    /// Like [`Self::new`], with another memory limit.
    pub fn with_limit(applied: u64, bytes_max: usize) -> Self {
        let ring = Ring {
            floor: applied,
            applied,
            entries: VecDeque::new(),
            bytes: 0,
            bytes_max,
        };
        Self {
            ring: Mutex::new(ring),
        }
    }

    pub(super) fn set_limit(&self, bytes_max: usize) {
        self.ring.lock().bytes_max = bytes_max;
    }

    /// Adds the entries that changed watched rows. Everything up to `applied` has been applied.
    pub fn extend(&self, entries: impl IntoIterator<Item = EntryChanges>, applied: u64) {
        let mut ring = self.ring.lock();
        for noted in entries {
            ring.bytes += noted.bytes();
            ring.entries.push_back(Arc::new(noted));
        }
        ring.applied = applied;
        while ring.bytes > ring.bytes_max
            && let Some(oldest) = ring.entries.pop_front()
        {
            ring.bytes -= oldest.bytes();
            ring.floor = oldest.index;
        }
    }

    /// Drops all changes, because the state was replaced.
    pub fn restart(&self, applied: u64) {
        let mut ring = self.ring.lock();
        ring.entries.clear();
        (ring.floor, ring.applied, ring.bytes) = (applied, applied, 0);
    }

    /// The changes after an index. The error is the oldest index that can be asked about.
    pub fn after(&self, index: u64) -> Result<Page, u64> {
        let ring = self.ring.lock();
        if index < ring.floor {
            return Err(ring.floor);
        }
        let from = ring.entries.partition_point(|noted| noted.index <= index);
        let entries: Vec<_> = ring
            .entries
            .range(from..)
            .take(PAGE_ENTRIES)
            .cloned()
            .collect();
        let through = match entries.last() {
            Some(last) if from + entries.len() < ring.entries.len() => last.index,
            // The index may not be applied on this node yet.
            _ => ring.applied.max(index),
        };
        Ok(Page { entries, through })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use proptest::prelude::*;
    use qsfs_metad_state::state::kv::RowKey;

    fn noted(index: u64, bytes: usize) -> EntryChanges {
        let rows = [(
            RowKey::from_slice(&index.to_be_bytes()),
            Some(vec![7; bytes]),
        )];
        EntryChanges {
            index,
            rows: rows.into(),
        }
    }

    fn all_after(change_log: &ChangeLog, mut index: u64) -> Result<Vec<u64>, u64> {
        let mut found = Vec::new();
        loop {
            let page = change_log.after(index)?;
            found.extend(page.entries.iter().map(|noted| noted.index));
            if page.through == index {
                return Ok(found);
            }
            index = page.through;
        }
    }

    proptest! {
        /// An answer holds exactly the later changes. A refusal gives an index for which there is an answer.
        #[test]
        fn nothing_is_skipped_and_nothing_comes_twice(
            steps in proptest::collection::vec((1..4_u64, any::<bool>(), 0..400_usize), 0..600),
            ask in 0..1_500_u64,
        ) {
            let change_log = ChangeLog::with_limit(10, 40_000);
            let mut applied = 10;
            let mut model = Vec::new();
            for (step, changes, bytes) in steps {
                applied += step;
                let entry = changes.then(|| noted(applied, bytes));
                model.extend(entry.as_ref().map(|noted| noted.index));
                change_log.extend(entry, applied);
            }
            match all_after(&change_log, ask) {
                Ok(found) => {
                    let wanted: Vec<_> = model.into_iter().filter(|index| *index > ask).collect();
                    prop_assert_eq!(found, wanted);
                }
                Err(oldest) => {
                    prop_assert!(oldest > ask);
                    prop_assert!(all_after(&change_log, oldest).is_ok());
                }
            }
            prop_assert!(change_log.ring.lock().bytes <= 40_000);
        }
    }

    #[test]
    fn what_led_to_a_replaced_state_is_not_known() {
        let change_log = ChangeLog::new(0);
        change_log.extend([noted(1, 1), noted(2, 1)], 2);
        assert_eq!(all_after(&change_log, 0).unwrap(), [1, 2]);
        change_log.restart(9);
        assert_eq!(change_log.after(2).unwrap_err(), 9);
        assert_eq!(all_after(&change_log, 9).unwrap(), [0; 0]);
        change_log.extend([noted(12, 1)], 12);
        assert_eq!(all_after(&change_log, 9).unwrap(), [12]);
    }
}
