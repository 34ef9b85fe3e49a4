//! Tracks which snapshots the programs of this machine are reading.
//!
//! A snapshot is being read while a file or directory in it is open, and for a while afterwards, because a backup has
//! nothing open between two files. Looking at the list of snapshots does not count.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// How long a snapshot counts as being read after its last file was closed.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long the name of a snapshot is remembered after its last use, so that a slow reader learns that the snapshot was
/// removed.
const NAME_LIFE: Duration = Duration::from_secs(600);

#[derive(Debug)]
struct SnapshotRead {
    name: Vec<u8>,
    handles: u64,
    last_used: Instant,
}

impl SnapshotRead {
    fn is_within(&self, pause: Duration, now: Instant) -> bool {
        self.handles > 0 || now.duration_since(self.last_used) < pause
    }
}

/// The open handles of each snapshot. Like the kernel's handles, they are lost when the process ends.
#[derive(Debug, Default)]
pub(super) struct SnapshotReads {
    /// The open handles and the last use of each snapshot, by snapshot number.
    reads: Mutex<BTreeMap<u64, SnapshotRead>>,
    /// For each open directory in a snapshot: its handle, and the number of the snapshot.
    directories: Mutex<HashMap<u64, u64>>,
}

impl SnapshotReads {
    pub(super) fn open(&self, number: u64, name: Vec<u8>, now: Instant) {
        let mut reads = self.reads.lock();
        if !reads.contains_key(&number) {
            reads.retain(|_, read| read.is_within(NAME_LIFE, now));
        }
        let unread = SnapshotRead {
            name,
            handles: 0,
            last_used: now,
        };
        reads.entry(number).or_insert(unread).handles += 1;
    }

    pub(super) fn close(&self, number: u64, now: Instant) {
        if let Some(read) = self.reads.lock().get_mut(&number) {
            read.handles = read.handles.saturating_sub(1);
            read.last_used = now;
        }
    }

    /// Records which snapshot a directory handle belongs to. Call this after [`Self::open`].
    pub(super) fn add_directory(&self, handle: u64, number: u64) {
        self.directories.lock().insert(handle, number);
    }

    pub(super) fn close_directory(&self, handle: u64, now: Instant) {
        let number = self.directories.lock().remove(&handle);
        if let Some(number) = number {
            self.close(number, now);
        }
    }

    /// The numbers of the snapshots that are being read.
    pub(super) fn current(&self, now: Instant) -> BTreeSet<u64> {
        let reads = self.reads.lock();
        let current = reads
            .iter()
            .filter(|(_, read)| read.is_within(PAUSE_MAX, now));
        current.map(|(number, _)| *number).collect()
    }

    /// Whether a snapshot of this name is open or was read within `NAME_LIFE`.
    pub(super) fn remembers(&self, name: &[u8], now: Instant) -> bool {
        let is_it = |read: &SnapshotRead| read.name == name && read.is_within(NAME_LIFE, now);
        self.reads.lock().values().any(is_it)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_being_read_until_a_pause_after_its_last_handle() {
        let reads = SnapshotReads::default();
        let begun = Instant::now();
        reads.open(3, b"s".to_vec(), begun);
        reads.open(3, b"s".to_vec(), begun);
        reads.add_directory(7, 3);
        reads.close(3, begun);
        let closed = begun + NAME_LIFE * 2;
        assert_eq!(reads.current(closed), [3].into());
        reads.close_directory(7, closed);
        assert_eq!(reads.current(closed + PAUSE_MAX / 2), [3].into());
        assert_eq!(reads.current(closed + PAUSE_MAX), [].into());
        assert!(reads.remembers(b"s", closed + PAUSE_MAX));
        assert!(!reads.remembers(b"s", closed + NAME_LIFE));
    }
}
