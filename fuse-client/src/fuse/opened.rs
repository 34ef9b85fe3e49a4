//! Tracks the files whose pages the kernel may have cached: all files that were opened and that the kernel has not
//! forgotten since.

use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum number of tracked files. Beyond it, every file of the volume counts as opened.
const OPENED_MAX: usize = 1 << 20;

/// Set of opened inodes with a limited size.
#[derive(Debug, Default)]
pub(super) struct OpenedInodes {
    inodes: Mutex<HashSet<u64>>,
    overflowed: AtomicBool,
}

impl OpenedInodes {
    pub(super) fn insert(&self, ino: u64) {
        let mut inodes = self.inodes.lock();
        if inodes.len() < OPENED_MAX || inodes.contains(&ino) {
            inodes.insert(ino);
        } else {
            self.overflowed.store(true, Ordering::Release);
        }
    }

    pub(super) fn contains(&self, ino: u64) -> bool {
        self.overflowed.load(Ordering::Acquire) || self.inodes.lock().contains(&ino)
    }

    pub(super) fn forget(&self, ino: u64) {
        self.inodes.lock().remove(&ino);
    }

    /// Takes what [`Self::all`] has returned in another process.
    pub(super) fn restore(&self, all: Option<&[u64]>) {
        self.overflowed.store(all.is_none(), Ordering::Release);
        self.inodes.lock().extend(all.unwrap_or_default());
    }

    /// Returns all opened inodes, or `None` if there were too many.
    pub(super) fn all(&self) -> Option<Vec<u64>> {
        if self.overflowed.load(Ordering::Acquire) {
            return None;
        }
        Some(self.inodes.lock().iter().copied().collect())
    }
}
