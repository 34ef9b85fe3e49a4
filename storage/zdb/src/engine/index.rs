//! The index of a namespace: the current entry of every key, the older entries kept as history, and
//! the live bytes of every datafile.
//!
//! Memory per key: in user mode at most 72 bytes plus the key, and about 10 bytes in all for the
//! piece of a shard ([`group`]); in sequential mode none,
//! because the records are in pages of a file with a bounded cache ([`paged`]). Every version kept
//! as history takes about 40 bytes plus the key.
//!
//! Invariant: every key has `stale + 1` physical entries on disk (values, tombstones and copies). A
//! tombstone is needed exactly while `stale` is not 0, because those entries would reappear without
//! it.

mod group;
mod history;
mod order;
mod paged;
mod record;
#[cfg(test)]
mod tests;
mod user;

pub(super) use paged::id_of;
pub(super) use record::{EntryLocation, IndexEntry, OFFSET_MAX, crc_byte};

use super::EngineError;
use bytes::Bytes;
use paged::SequentialKeyTable;
use qsfs_disk::media::Media;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use user::UserKeyTable;

/// An entry as stored in a datafile.
#[derive(Debug, Clone, Copy)]
pub(super) struct PhysicalEntry {
    pub(super) version: u64,
    /// The previous version, if the entry refers to one.
    pub(super) previous: Option<u64>,
    pub(super) location: EntryLocation,
    pub(super) value_bytes: u32,
    pub(super) value_crc: u32,
    pub(super) timestamp: u32,
    pub(super) deleted: bool,
}

impl PhysicalEntry {
    fn entry(&self) -> IndexEntry {
        IndexEntry {
            version: self.version,
            location: self.location,
            value_bytes: self.value_bytes,
            crc_byte: crc_byte(self.value_crc),
            timestamp: self.timestamp,
            deleted: self.deleted,
            linked: self.previous.is_some(),
            stale: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct FileUsage {
    /// Bytes of all frames in the datafile.
    pub(super) total_bytes: u64,
    /// Bytes of the frames that are needed.
    pub(super) live_bytes: u64,
}

/// A live key in scan order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OrderedKey {
    pub(super) position: u64,
    pub(super) key: Bytes,
    pub(super) entry: IndexEntry,
}

#[derive(Debug)]
enum KeyTable {
    User(Box<UserKeyTable>),
    Sequential(SequentialKeyTable),
}

impl KeyTable {
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, EngineError> {
        match self {
            Self::User(table) => Ok(table.get(key)),
            Self::Sequential(table) => table.get(key),
        }
    }

    fn put(&mut self, key: &[u8], entry: &IndexEntry) -> Result<(), EngineError> {
        match self {
            Self::User(table) => {
                table.set(key, Some(*entry));
                Ok(())
            }
            Self::Sequential(table) => table.put(key, entry),
        }
    }

    /// Sets the entry of a key, and returns its former entry.
    fn swap(&mut self, key: &[u8], entry: &IndexEntry) -> Result<Option<IndexEntry>, EngineError> {
        match self {
            Self::User(table) => Ok(table.set(key, Some(*entry))),
            Self::Sequential(table) => {
                let old = table.get(key)?;
                table.put(key, entry)?;
                Ok(old)
            }
        }
    }

    fn remove(&mut self, key: &[u8]) -> Result<(), EngineError> {
        match self {
            Self::User(table) => {
                table.set(key, None);
                Ok(())
            }
            Self::Sequential(table) => table.remove(key),
        }
    }
}

/// A possible part of a key's history, with its previous version.
type HistoryCandidate = (IndexEntry, Option<u64>);

#[derive(Debug)]
pub(super) struct KeyIndex {
    table: KeyTable,
    /// Older versions kept as history, newest first. Has only keys with a history.
    older: HashMap<Box<[u8]>, VecDeque<IndexEntry>>,
    /// Candidates for the history of each key. Used only while loading.
    history_candidates: HashMap<Box<[u8]>, Vec<HistoryCandidate>>,
    history_versions: usize,
    files: BTreeMap<u32, FileUsage>,
    live_keys: u64,
    live_value_bytes: u64,
    /// Bytes of the live entries of pieces with their frames, by the start of their keys.
    volume_bytes: BTreeMap<VolumePrefix, u64>,
    history_bytes: u64,
}

/// The start of a piece's key, which names its volume.
pub(super) type VolumePrefix = [u8; 18];

fn volume_prefix(key: &[u8]) -> Option<&VolumePrefix> {
    key.first_chunk()
        .filter(|_| key.len() == 48 && key.starts_with(b"q1"))
}

/// Length of the frame of an entry.
pub(super) fn entry_bytes_of(header_bytes: usize, value_bytes: u32) -> u64 {
    qsfs_disk::datafile::frame_bytes(header_bytes as u64 + u64::from(value_bytes))
}

fn entry_bytes(key: &[u8], entry: &IndexEntry) -> u64 {
    let header_bytes = super::entry::header_bytes(key.len(), entry.linked);
    entry_bytes_of(header_bytes, entry.value_bytes)
}

impl KeyIndex {
    pub(super) fn new_user(history_versions: u32) -> Self {
        Self::with(
            KeyTable::User(Box::new(UserKeyTable::new())),
            history_versions,
        )
    }

    pub(super) fn new_sequential(
        media: &Arc<dyn Media>,
        dir: &Path,
        history_versions: u32,
    ) -> Result<Self, EngineError> {
        let table = SequentialKeyTable::create(media, dir)?;
        Ok(Self::with(KeyTable::Sequential(table), history_versions))
    }

    fn with(table: KeyTable, history_versions: u32) -> Self {
        Self {
            table,
            older: HashMap::new(),
            history_candidates: HashMap::new(),
            history_versions: history_versions as usize,
            files: BTreeMap::new(),
            live_keys: 0,
            live_value_bytes: 0,
            volume_bytes: BTreeMap::new(),
            history_bytes: 0,
        }
    }

    pub(super) fn is_sequential(&self) -> bool {
        matches!(self.table, KeyTable::Sequential(_))
    }

    /// True if a key can exist in this namespace.
    pub(super) fn accepts(&self, key: &[u8]) -> bool {
        !self.is_sequential() || paged::id_of(key).is_some()
    }

    /// The current entry of a key, unless it is deleted.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, EngineError> {
        Ok(self.table.get(key)?.filter(|entry| !entry.deleted))
    }

    /// True if the entry at this location is needed.
    pub(super) fn is_needed(
        &self,
        key: &[u8],
        location: EntryLocation,
    ) -> Result<bool, EngineError> {
        let Some(entry) = self.table.get(key)? else {
            return Ok(false);
        };
        let kept = || {
            let mut older = self.older.get(key).into_iter().flatten();
            older.any(|entry| entry.location == location)
        };
        Ok((entry.location == location && entry.is_needed()) || kept())
    }

    fn count_needed(&mut self, key: &[u8], entry: &IndexEntry) {
        let file = self.files.entry(entry.location.file).or_default();
        file.live_bytes += entry_bytes(key, entry);
    }

    fn uncount_needed(&mut self, key: &[u8], entry: &IndexEntry) {
        if let Some(file) = self.files.get_mut(&entry.location.file) {
            file.live_bytes = file.live_bytes.saturating_sub(entry_bytes(key, entry));
        }
    }

    fn count(&mut self, key: &[u8], entry: &IndexEntry) {
        if entry.is_needed() {
            self.count_needed(key, entry);
        }
        if !entry.deleted {
            self.live_keys += 1;
            self.live_value_bytes += u64::from(entry.value_bytes);
            if let Some(volume) = volume_prefix(key) {
                *self.volume_bytes.entry(*volume).or_default() += entry_bytes(key, entry);
            }
        }
    }

    fn uncount(&mut self, key: &[u8], entry: &IndexEntry) {
        if entry.is_needed() {
            self.uncount_needed(key, entry);
        }
        if !entry.deleted {
            self.live_keys -= 1;
            self.live_value_bytes -= u64::from(entry.value_bytes);
            if let Some(volume) = volume_prefix(key)
                && let Some(bytes) = self.volume_bytes.get_mut(volume)
            {
                *bytes -= entry_bytes(key, entry);
                if *bytes == 0 {
                    self.volume_bytes.remove(volume);
                }
            }
        }
    }

    fn replace(
        &mut self,
        key: &[u8],
        old: &IndexEntry,
        new: &IndexEntry,
    ) -> Result<(), EngineError> {
        self.table.put(key, new)?;
        self.uncount(key, old);
        self.count(key, new);
        Ok(())
    }

    pub(super) fn volume_bytes(&self, volume: &VolumePrefix) -> u64 {
        self.volume_bytes.get(volume).copied().unwrap_or(0)
    }

    /// Count a frame in the total bytes of its datafile.
    pub(super) fn add_bytes(&mut self, file: u32, bytes: u64) {
        self.files.entry(file).or_default().total_bytes += bytes;
    }

    /// Add an entry and return the live entry that it replaces. With `loading`, entries may come in
    /// any order, and the history is built later.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        physical: &PhysicalEntry,
        loading: bool,
    ) -> Result<Option<IndexEntry>, EngineError> {
        let new = physical.entry();
        self.add_bytes(new.location.file, entry_bytes(key, &new));
        // Most keys are new, and then one lookup is enough. The entry of any other key is corrected below.
        let Some(old) = self.table.swap(key, &new)? else {
            self.count(key, &new);
            return Ok(None);
        };
        // Copies of the same version are equivalent; use the one in the newer file, which is the
        // compacted one.
        let newer = (new.version, new.location) > (old.version, old.location);
        let stale = old.stale.saturating_add(1);
        let current = if newer { new } else { old };
        self.replace(key, &old, &IndexEntry { stale, ..current })?;
        if !loading && newer && self.history_versions > 0 {
            self.keep_older(key, &new, old);
        }
        Ok((newer && !old.deleted).then_some(old))
    }

    /// Record that compaction copied the entry at `from`; `bytes` is the length of its frame.
    pub(super) fn add_copy(
        &mut self,
        key: &[u8],
        from: EntryLocation,
        to: EntryLocation,
        bytes: u64,
    ) -> Result<(), EngineError> {
        self.add_bytes(to.file, bytes);
        let Some(old) = self.table.get(key)? else {
            return Ok(());
        };
        let mut entry = old;
        entry.stale = entry.stale.saturating_add(1);
        if entry.location == from {
            entry.location = to;
        }
        self.replace(key, &old, &entry)?;
        let mut older = self.older.get_mut(key).into_iter().flatten();
        if let Some(kept) = older.find(|kept| kept.location == from) {
            let moved = IndexEntry {
                location: to,
                ..*kept
            };
            let was = std::mem::replace(kept, moved);
            self.uncount_needed(key, &was);
            self.count_needed(key, &moved);
        }
        Ok(())
    }

    /// Record that the entry at a location no longer exists on disk.
    pub(super) fn forget(
        &mut self,
        key: &[u8],
        location: EntryLocation,
    ) -> Result<(), EngineError> {
        let Some(old) = self.table.get(key)? else {
            return Ok(());
        };
        if old.location == location {
            // A current entry can be removed only if it is a tombstone that is no longer needed.
            debug_assert!(!old.is_needed(), "a needed entry was removed");
            self.table.remove(key)?;
            self.uncount(key, &old);
            return Ok(());
        }
        let mut entry = old;
        entry.stale = entry.stale.saturating_sub(1);
        self.replace(key, &old, &entry)
    }

    pub(super) fn forget_file(&mut self, file: u32) {
        self.files.remove(&file);
    }

    pub(super) fn file_usage(&self, file: u32) -> FileUsage {
        self.files.get(&file).copied().unwrap_or_default()
    }

    pub(super) fn files(&self) -> impl Iterator<Item = (u32, FileUsage)> + '_ {
        self.files.iter().map(|(file, usage)| (*file, *usage))
    }

    pub(super) fn live_keys(&self) -> u64 {
        self.live_keys
    }

    pub(super) fn live_value_bytes(&self) -> u64 {
        self.live_value_bytes
    }

    pub(super) fn history_bytes(&self) -> u64 {
        self.history_bytes
    }

    /// Live keys after (`up`) or before a position in scan order.
    pub(super) fn walk(
        &self,
        position: Option<u64>,
        up: bool,
        keys_max: usize,
    ) -> Result<Vec<OrderedKey>, EngineError> {
        match &self.table {
            KeyTable::User(table) => Ok(table.walk(position, up, keys_max)),
            KeyTable::Sequential(table) => {
                let from = match (position, up) {
                    (None, true) => Some(0),
                    (None, false) => Some(u64::MAX),
                    (Some(position), true) => position.checked_add(1),
                    (Some(position), false) => position.checked_sub(1),
                };
                let found = table.walk(from, up, keys_max)?;
                let listed = |(id, entry): (u64, IndexEntry)| OrderedKey {
                    position: id,
                    key: Bytes::copy_from_slice(&id.to_le_bytes()),
                    entry,
                };
                Ok(found.into_iter().map(listed).collect())
            }
        }
    }

    /// The position of a live key in scan order.
    pub(super) fn position(&self, key: &[u8], entry: &IndexEntry) -> u64 {
        match &self.table {
            KeyTable::Sequential(_) => paged::id_of(key).unwrap_or(u64::MAX),
            KeyTable::User(_) => entry.version,
        }
    }
}
