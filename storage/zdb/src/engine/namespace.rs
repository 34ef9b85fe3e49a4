//! The public API of a namespace. It combines the store, the settings and the commit thread.

use super::commit::{WriteAction, WriteOperation};
use super::damage::DamageReport;
use super::disk_events::DiskEvents;
use super::disk_waits::DiskWaits;
use super::index::OrderedKey;
use super::lifecycle::{load_settings, remove_deleted};
use super::pipeline::Pipeline;
use super::queue::{CommitQueue, WriteAnswer};
use super::read::{KeyVersion, RawEntry, ReadMode, ReadPattern};
use super::series::WantedBytes;
use super::settings::{DELETED, MARKER, NamespaceSettings, restore_missing};
use super::shared_disk::SharedDisk;
use super::store::{DatafileStore, lock_directory};
use super::threads::{Maintenance, NamespaceInner};
use super::{EngineError, EngineOptions, KEY_BYTES_MAX, Mode, VALUE_BYTES_MAX};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// How to open a namespace.
#[derive(Debug, Clone)]
pub struct NamespaceOptions {
    /// The name with which clients select the namespace.
    pub name: String,
    /// The directory of the namespace, which must have no other files.
    pub dir: PathBuf,
    /// Create the namespace if it does not exist in the directory. Otherwise a missing namespace is
    /// [`EngineError::Gone`].
    pub create: bool,
    /// Settings of a new namespace, and with `replace_settings` also of an existing one.
    pub settings: NamespaceSettings,
    /// Replace the stored settings of an existing namespace by `settings`.
    pub replace_settings: bool,
}

impl NamespaceOptions {
    /// Open the namespace, or create it with default settings.
    pub fn new(name: impl Into<String>, dir: impl Into<PathBuf>) -> Self {
        Self {
            name: name.into(),
            dir: dir.into(),
            create: true,
            settings: NamespaceSettings::default(),
            replace_settings: false,
        }
    }

    /// Open a namespace that must exist.
    pub fn existing(name: impl Into<String>, dir: impl Into<PathBuf>) -> Self {
        Self {
            create: false,
            ..Self::new(name, dir)
        }
    }
}

/// Usage counters of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Live keys.
    pub keys: u64,
    /// Bytes of live values. The quota applies to this number.
    pub used_bytes: u64,
    /// Bytes of the older versions that are kept.
    pub history_bytes: u64,
    /// Bytes that can still be stored: the smaller of quota and disk.
    pub free_bytes: u64,
    /// Free bytes of the disk, without the reserve.
    pub disk_free_bytes: u64,
    /// Bytes of all datafiles, including garbage.
    pub datafile_bytes: u64,
    /// The next id of a sequential namespace.
    pub next_id: u64,
}

/// Metadata of a key, available without reading its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyStat {
    /// The key, as raw bytes.
    pub key: Bytes,
    /// Length of the value.
    pub bytes: u32,
    /// When the key was set, in Unix seconds.
    pub timestamp: u32,
    /// Position in scan order.
    pub position: u64,
}

/// A page of keys in scan order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyPage {
    /// The keys of this page, with their metadata.
    pub keys: Vec<KeyStat>,
    /// Position to pass to the next call; `None` at the end.
    pub next: Option<u64>,
}

/// A namespace of an [`super::Engine`].
pub struct Namespace {
    pub(super) shared: Arc<NamespaceInner>,
    commit_thread: Mutex<Option<JoinHandle<()>>>,
    /// Serializes changes of the settings, flushes and reloads.
    pub(super) admin_lock: Mutex<()>,
}

impl std::fmt::Debug for Namespace {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Namespace")
            .field("name", &self.shared.name)
            .field("dir", &self.shared.store.dir)
            .finish_non_exhaustive()
    }
}

impl Namespace {
    pub(super) fn open(
        engine: &EngineOptions,
        options: NamespaceOptions,
        shared_disk: Arc<SharedDisk>,
    ) -> Result<Self, EngineError> {
        let media = &engine.media;
        let dir = &options.dir;
        if options.create && media.exists(&dir.join(DELETED)) && !media.exists(&dir.join(MARKER)) {
            // A crash interrupted the deletion of this namespace.
            remove_deleted(media, dir)?;
        }
        restore_missing(media, dir)?;
        if options.create {
            media
                .create_dir_all(dir)
                .map_err(EngineError::io("create directory", dir))?;
        } else if !media.exists(&dir.join(MARKER)) {
            return Err(EngineError::Gone { dir: dir.clone() });
        }
        let lock = lock_directory(media, dir)?;
        let stored = load_settings(media, &options)?;
        let store = DatafileStore::open(engine, dir, &stored, lock)?;
        let shared = Arc::new(NamespaceInner {
            name: options.name,
            store,
            settings: RwLock::new(stored.settings),
            queue: CommitQueue::default(),
            pipeline: Pipeline::default(),
            disk_waits: DiskWaits::default(),
            closing: AtomicBool::new(false),
            on_close: tokio::sync::Notify::new(),
            compaction: engine.compaction,
            shared_disk,
            maintenance: Maintenance::default(),
        });
        let committing = Arc::clone(&shared);
        let committer = std::thread::Builder::new()
            .name("zdb-commit".to_owned())
            .spawn(move || committing.commit_loop())
            .map_err(EngineError::io("start the commit thread for", dir))?;
        shared.shared_disk.add(&shared);
        shared.start_maintenance();
        Ok(Self {
            shared,
            commit_thread: Mutex::new(Some(committer)),
            admin_lock: Mutex::new(()),
        })
    }

    /// The name of the namespace.
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// The directory of the namespace.
    pub fn dir(&self) -> &Path {
        &self.shared.store.dir
    }

    /// The current settings.
    pub fn settings(&self) -> NamespaceSettings {
        self.shared.settings.read().clone()
    }

    /// True if nothing was ever written.
    pub fn is_unused(&self) -> bool {
        self.shared.store.writer.lock().counters.next_version <= 1
    }

    /// True if this version number was already assigned.
    pub fn has_reached(&self, version: u64) -> bool {
        version < self.shared.store.writer.lock().counters.next_version
    }

    /// Read and verify the value of a key.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_as(key, ReadPattern::Series).await
    }

    /// Like [`Namespace::get`], which assumes that a series is read.
    pub(crate) async fn get_as(
        &self,
        key: &[u8],
        pattern: ReadPattern,
    ) -> Result<Option<Bytes>, EngineError> {
        if let Some(known) = self.shared.get_cached(key, pattern)? {
            return Ok(known);
        }
        let shared = Arc::clone(&self.shared);
        let key = key.to_vec();
        let read = tokio::task::spawn_blocking(move || shared.get(&key, pattern)).await;
        read.unwrap_or(Err(EngineError::Closed))
    }

    /// Read a part of a value, which may not be verified. Blocks the current thread.
    pub(crate) fn get_part(
        &self,
        key: &[u8],
        part: &std::ops::Range<usize>,
        wanted: WantedBytes,
    ) -> Result<Option<Bytes>, EngineError> {
        (self.shared).read_from_disk(|store| store.read_part(key, part, wanted))
    }

    /// Read the first bytes of a value without verifying them. Blocks the current thread.
    pub(crate) fn peek(&self, key: &[u8], bytes: usize) -> Result<Option<Bytes>, EngineError> {
        let store = &self.shared.store;
        store
            .peek(key, bytes)
            .inspect_err(|error| store.observer.note_error(error))
    }

    /// Read what is left of a value, without verifying it. Blocks the current thread.
    pub(crate) fn get_unverified(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let shared = &self.shared;
        shared.check_readable()?;
        shared
            .disk_waits
            .during(|| shared.store.get_unverified(key))
    }

    /// The length of a value, or 0 if its datafile is known to have lost it. Reads no datafile.
    pub(crate) fn readable_bytes(&self, key: &[u8]) -> Result<Option<u32>, EngineError> {
        self.shared.store.readable_bytes(key)
    }

    /// Like [`Namespace::get`], but blocks the current thread.
    pub fn get_blocking(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.shared.get(key, ReadPattern::Series)
    }

    /// Read and verify the value of a key if that needs no disk access; otherwise `None`.
    pub fn get_cached(&self, key: &[u8]) -> Option<Result<Option<Bytes>, EngineError>> {
        self.shared.get_cached(key, ReadPattern::Single).transpose()
    }

    /// Read and verify a version of a key, `None` for the current one. Returns `Ok(None)` if the
    /// key does not exist, and [`EngineError::UnknownVersion`] if it has no such version or the
    /// version is no longer kept.
    pub fn history(
        &self,
        key: &[u8],
        version: Option<u64>,
    ) -> Result<Option<KeyVersion>, EngineError> {
        self.shared.check_readable()?;
        self.shared.store.version(key, version)
    }

    /// Set a key. The write is durable when this returns. Returns the key, which in sequential mode
    /// may be new, or `None` if the value was already the same.
    pub async fn set(&self, key: &[u8], value: Bytes) -> Result<Option<Bytes>, EngineError> {
        let key = Bytes::copy_from_slice(key);
        self.submit_set(key, value, None)?.stored().await
    }

    /// Delete a key; `false` if it did not exist. The deletion is durable when this returns.
    pub async fn delete(&self, key: &[u8]) -> Result<bool, EngineError> {
        let key = Bytes::copy_from_slice(key);
        match self.submit_delete(key, None)?.deleted().await {
            Ok(()) => Ok(true),
            Err(EngineError::KeyNotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Queue a SET.
    pub(crate) fn submit_set(
        &self,
        key: Bytes,
        value: Bytes,
        timestamp: Option<u32>,
    ) -> Result<WriteAnswer, EngineError> {
        self.submit_value(key, value, timestamp, false)
    }

    /// Queue a SET that fails with [`EngineError::Worm`] if the key has another value. A value that fails its checksum
    /// is replaced.
    pub(crate) fn submit_set_once(
        &self,
        key: Bytes,
        value: Bytes,
    ) -> Result<WriteAnswer, EngineError> {
        self.submit_value(key, value, None, true)
    }

    fn submit_value(
        &self,
        key: Bytes,
        value: Bytes,
        timestamp: Option<u32>,
        once: bool,
    ) -> Result<WriteAnswer, EngineError> {
        let sequential = self.shared.settings.read().mode == Mode::Sequential;
        if key.len() > KEY_BYTES_MAX || (key.is_empty() && !sequential) {
            return Err(EngineError::KeySize { bytes: key.len() });
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(EngineError::ValueSize { bytes: value.len() });
        }
        let crc = crc32fast::hash(&value);
        let action = WriteAction::Set {
            value,
            crc,
            timestamp,
            restores: false,
            once,
        };
        self.shared.queue.submit(WriteOperation { key, action })
    }

    /// Queue a DEL.
    pub(crate) fn submit_delete(
        &self,
        key: Bytes,
        timestamp: Option<u32>,
    ) -> Result<WriteAnswer, EngineError> {
        let action = WriteAction::Delete { timestamp };
        self.shared.queue.submit(WriteOperation { key, action })
    }

    /// True if the key exists.
    pub fn exists(&self, key: &[u8]) -> Result<bool, EngineError> {
        Ok(self.stat(key)?.is_some())
    }

    /// Metadata of a key, without reading its value.
    pub fn stat(&self, key: &[u8]) -> Result<Option<KeyStat>, EngineError> {
        let state = self.shared.store.state.read();
        let entry = state.index.get(key)?;
        Ok(entry.map(|entry| KeyStat {
            key: Bytes::copy_from_slice(key),
            bytes: entry.value_bytes,
            timestamp: entry.timestamp,
            position: state.index.position(key, &entry),
        }))
    }

    /// Read and verify a value without returning it: `None` if there is no such key, `Some(false)`
    /// if it is corrupt.
    pub async fn check(&self, key: &[u8]) -> Result<Option<bool>, EngineError> {
        match self.get(key).await {
            Ok(Some(_)) => Ok(Some(true)),
            Ok(None) => Ok(None),
            Err(EngineError::Corrupt(_)) => Ok(Some(false)),
            Err(error) => Err(error),
        }
    }

    /// Keys after a position (`None`: from the first) in scan order: by last write in user mode, by
    /// id in sequential mode.
    pub fn keys_after(
        &self,
        position: Option<u64>,
        keys_max: usize,
    ) -> Result<KeyPage, EngineError> {
        let state = self.shared.store.state.read();
        Ok(page(state.index.walk(position, true, keys_max)?))
    }

    /// Keys before a position (`None`: from the last), in reverse scan order.
    pub fn keys_before(
        &self,
        position: Option<u64>,
        keys_max: usize,
    ) -> Result<KeyPage, EngineError> {
        let state = self.shared.store.state.read();
        Ok(page(state.index.walk(position, false, keys_max)?))
    }

    /// Number of live keys.
    pub fn key_count(&self) -> u64 {
        self.shared.store.state.read().index.live_keys()
    }

    /// Bytes on the disk of all pieces whose keys begin with the prefix of a volume.
    #[doc(hidden)]
    pub fn volume_bytes(&self, prefix: &[u8; 18]) -> u64 {
        self.shared.store.state.read().index.volume_bytes(prefix)
    }

    /// The bytes that must be deleted before a SET gets any room, because other files have taken the reserve.
    #[doc(hidden)]
    pub fn overdrawn_bytes(&self) -> u64 {
        self.shared.store.overdrawn_bytes()
    }

    /// Current usage of the quota and the disk.
    pub fn usage(&self) -> Result<Usage, EngineError> {
        let store = &self.shared.store;
        let space = store
            .media
            .space(&store.dir)
            .map_err(EngineError::io("measure the disk of", &store.dir))?;
        let disk_free_bytes = space.free_bytes.saturating_sub(store.reserve_bytes);
        let next_id = store.writer.lock().counters.next_id;
        let quota = self.shared.settings.read().maxsize_bytes;
        let state = store.state.read();
        let used_bytes = state.index.live_value_bytes();
        let quota_free = match quota {
            0 => u64::MAX,
            quota => quota.saturating_sub(used_bytes),
        };
        Ok(Usage {
            keys: state.index.live_keys(),
            used_bytes,
            history_bytes: state.index.history_bytes(),
            free_bytes: disk_free_bytes.min(quota_free),
            disk_free_bytes,
            datafile_bytes: state
                .readers
                .values()
                .map(qsfs_disk::datafile::DatafileReader::len)
                .sum(),
            next_id,
        })
    }

    /// Damage found so far at start, by reads and by compaction, without what was repaired since.
    pub fn damaged(&self) -> Vec<DamageReport> {
        self.shared.store.damaged()
    }

    /// Check that the namespace is open, its directory exists and writing has not stopped.
    pub fn is_alive(&self) -> Result<(), EngineError> {
        if self.is_closed() {
            return Err(EngineError::Closed);
        }
        self.shared.store.check_directory()?;
        self.shared.store.check_running()
    }

    /// For how long the oldest read or sync in progress has waited for the disk.
    #[doc(hidden)]
    pub fn longest_disk_wait(&self) -> std::time::Duration {
        self.shared.disk_waits.longest()
    }

    /// Returns what the disk has done since the last call. It does not touch the disk.
    #[doc(hidden)]
    pub fn take_disk_events(&self) -> DiskEvents {
        self.shared.store.observer.take()
    }

    /// Wait until the namespace is closed.
    pub async fn closed(&self) {
        let notified = self.shared.on_close.notified();
        if !self.is_closed() {
            notified.await;
        }
    }

    /// True once the namespace was closed.
    pub fn is_closed(&self) -> bool {
        self.shared.is_closing()
    }

    /// Compact until nothing is worth it, for tests and tools. The background thread does this on
    /// its own.
    pub fn compact_now(&self) -> Result<(), EngineError> {
        while self.shared.step(false)? {}
        Ok(())
    }

    /// The first entry at or after an offset of a datafile; 0 is the start. `None` at the end, or
    /// if the datafile does not exist.
    pub fn raw_entry(&self, file: u32, offset: u64) -> Result<Option<RawEntry>, EngineError> {
        self.shared.check_readable()?;
        self.shared.store.raw_entry(file, offset)
    }

    /// Number and length of the active datafile.
    pub fn active_datafile(&self) -> (u32, u64) {
        let writer = self.shared.store.writer.lock();
        let file = self.shared.store.state.read().active;
        (file, writer.active.len())
    }

    /// Datafiles written to since the start or the last reset.
    pub fn dirty_datafiles(&self) -> Vec<u32> {
        let state = self.shared.store.state.read();
        state.dirty.iter().copied().collect()
    }

    /// Datafiles with values that were replaced or deleted since the start or the last reset. The
    /// original 0-db would have changed their index files.
    pub fn replaced_datafiles(&self) -> Vec<u32> {
        let state = self.shared.store.state.read();
        state.replaced.iter().copied().collect()
    }

    /// Reset the lists of written and replaced datafiles.
    pub fn reset_dirty_datafiles(&self) {
        let mut state = self.shared.store.state.write();
        state.dirty.clear();
        state.replaced.clear();
    }

    /// True if a datafile with this number exists.
    pub fn has_datafile(&self, file: u32) -> bool {
        let state = self.shared.store.state.read();
        state.readers.contains_key(&file)
    }

    /// Answer all queued writes, then stop the threads. Can be called repeatedly.
    pub(super) fn close(&self) {
        self.shared.closing.store(true, Ordering::Release);
        self.shared.on_close.notify_waiters();
        self.shared.queue.close();
        self.shared.maintenance.wake();
        if let Some(committer) = self.commit_thread.lock().take() {
            let _ = committer.join();
            // A running compaction stops after its current batch.
            let exclusive = self.shared.maintenance.interrupt();
            self.shared.store.close();
            drop(exclusive);
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.close();
    }
}

fn page(keys: Vec<OrderedKey>) -> KeyPage {
    let keys: Vec<KeyStat> = keys
        .into_iter()
        .map(|listed| KeyStat {
            key: listed.key,
            bytes: listed.entry.value_bytes,
            timestamp: listed.entry.timestamp,
            position: listed.position,
        })
        .collect();
    KeyPage {
        next: keys.last().map(|key| key.position),
        keys,
    }
}

impl NamespaceInner {
    fn check_readable(&self) -> Result<(), EngineError> {
        if self.is_closing() {
            return Err(EngineError::Closed);
        }
        if self.settings.read().frozen {
            return Err(EngineError::Frozen);
        }
        // A removed directory stays readable through open files. Answering from them would hide the
        // loss.
        self.store.check_directory_recently()
    }

    fn get(&self, key: &[u8], pattern: ReadPattern) -> Result<Option<Bytes>, EngineError> {
        self.read_from_disk(|store| {
            let stored = store.read(key, ReadMode::Wait, pattern)?;
            Ok(stored.flatten().map(|stored| stored.value))
        })
    }

    /// Runs a read that may wait for the disk, and notes how the disk has done.
    fn read_from_disk(
        &self,
        read: impl FnOnce(&DatafileStore) -> Result<Option<Bytes>, EngineError>,
    ) -> Result<Option<Bytes>, EngineError> {
        self.check_readable()?;
        let observer = &self.store.observer;
        let began = std::time::Instant::now();
        let value = self
            .disk_waits
            .during(|| read(&self.store))
            .inspect_err(|error| observer.note_error(error))?;
        if let Some(value) = &value {
            observer.note_request(value.len(), began..std::time::Instant::now());
        }
        Ok(value)
    }

    fn get_cached(
        &self,
        key: &[u8],
        pattern: ReadPattern,
    ) -> Result<Option<Option<Bytes>>, EngineError> {
        self.check_readable()?;
        let read = self.store.read(key, ReadMode::Cached, pattern);
        let read = read.inspect_err(|error| self.store.observer.note_error(error))?;
        Ok(read.map(|found| found.map(|stored| stored.value)))
    }
}
