//! Entries that were appended but are not yet visible, because their sync has not finished. Only
//! decisions about later writes see them.

use super::commit::PlannedEntry;
use super::store::DatafileStore;
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};

/// Entries between append and publication. Changed only under the lock of the index, so that both
/// together are always consistent.
#[derive(Debug, Default)]
pub(super) struct PendingEntries {
    /// The newest pending entry of each key. Filled only if further writes are decided before the
    /// entry is published.
    keys: HashMap<Bytes, PendingKey>,
    /// Number and size of the pending entries per datafile.
    files: BTreeMap<u32, PendingFile>,
    live_bytes_change: i64,
}

/// The future state of a key.
#[derive(Debug)]
pub(super) struct PendingKey {
    /// `None` if the key will be deleted.
    pub(super) value: Option<Bytes>,
    pub(super) version: u64,
}

#[derive(Debug, Default)]
struct PendingFile {
    entries: u64,
    bytes: u64,
}

impl PendingEntries {
    /// Add appended entries, all of one datafile.
    pub(super) fn add(&mut self, file: u32, run: &[PlannedEntry]) {
        let file = self.files.entry(file).or_default();
        for entry in run {
            file.entries += 1;
            file.bytes += entry.frame_bytes();
            self.live_bytes_change += entry.live_bytes_change;
        }
    }

    /// Make entries visible to decisions about later writes.
    pub(super) fn add_keys(&mut self, entries: &[PlannedEntry]) {
        for entry in entries {
            let key = PendingKey {
                value: (!entry.deleted).then(|| entry.value.clone()),
                version: entry.version,
            };
            self.keys.insert(entry.key.clone(), key);
        }
    }

    pub(super) fn remove(&mut self, entry: &PlannedEntry) {
        let newest = self.keys.get(&entry.key).map(|key| key.version);
        if newest == Some(entry.version) {
            self.keys.remove(&entry.key);
        }
        if let Some(file) = self.files.get_mut(&entry.location.file) {
            file.entries -= 1;
            file.bytes -= entry.frame_bytes();
            if file.entries == 0 {
                self.files.remove(&entry.location.file);
            }
        }
        self.live_bytes_change -= entry.live_bytes_change;
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&PendingKey> {
        self.keys.get(key)
    }

    /// Bytes of pending entries in a datafile, which the index does not count yet.
    pub(super) fn bytes_in(&self, file: u32) -> u64 {
        self.files.get(&file).map_or(0, |file| file.bytes)
    }

    /// Live bytes after all pending entries are published, given the current number.
    pub(super) fn live_bytes(&self, now: u64) -> u64 {
        now.saturating_add_signed(self.live_bytes_change)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }
}

impl DatafileStore {
    /// Wait until no entry is pending or the store has stopped. The caller must hold the writer, so
    /// that nothing more is appended.
    pub(super) fn wait_for_pending(&self) {
        let mut guard = self.pending_lock.lock();
        while !self.state.read().pending.is_empty() && self.check_running().is_ok() {
            self.pending_done.wait(&mut guard);
        }
    }

    /// Wake the threads in [`DatafileStore::wait_for_pending`].
    pub(super) fn notify_pending(&self) {
        // Taking the lock ensures that a thread between its check and its wait gets the signal.
        drop(self.pending_lock.lock());
        self.pending_done.notify_all();
    }
}
