//! Tracks the files whose pages the kernel may have cached: all files that were opened and that the kernel has not
//! forgotten since.
//!
//! The kernel also sends FORGET for an inode that it keeps, such as when it finds that inode under the name of another.
//! So an open file stays in the set, and the pages of a file that is not in the set must be dropped when it is opened.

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
    /// Adds a file, and returns whether it was in the set already.
    pub(super) fn insert(&self, ino: u64) -> bool {
        let mut inodes = self.inodes.lock();
        if inodes.len() < OPENED_MAX || inodes.contains(&ino) {
            return !inodes.insert(ino);
        }
        self.overflowed.store(true, Ordering::Release);
        false
    }

    pub(super) fn contains(&self, ino: u64) -> bool {
        self.overflowed.load(Ordering::Acquire) || self.inodes.lock().contains(&ino)
    }

    /// Removes a file unless it is open. That is asked under the lock, because an open can overtake the FORGET.
    pub(super) fn forget(&self, ino: u64, is_open: impl FnOnce() -> bool) {
        let mut inodes = self.inodes.lock();
        if inodes.contains(&ino) && !is_open() {
            inodes.remove(&ino);
        }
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
