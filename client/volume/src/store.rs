//! The local store: file contents and the journal in append-only datafiles on the client's disk.
//!
//! ```text
//! append_data    -> active data datafile --full or rotated--> closing --sealer--> .sealed --push--> .pushed
//! append_journal -> active meta datafile ----- rotated ----->    "      (after all data it refers to)
//! ```
//!
//! The store depends on no other part of the mount. It reports what happened as [`StoreEvent`]s; the session decides
//! what follows.
//!
//! Invariants:
//! - `sync` makes data durable before the journal that refers to it. One round of fdatasync serves all callers that
//!   wait.
//! - A meta datafile becomes `.sealed` only after all data that it refers to: the sealer closes datafiles in order.
//! - After a failed fsync the store stops until everything that may be lost was written and synced again
//!   (`store/resume.rs`).
//! - Bytes are returned only if the checksum of their page verifies.
//! - One damaged page of an unpushed datafile is rebuilt from its parity (`store/parity.rs`).
//! - After a crash the store holds a prefix of the operations that were done ([`open`]).

pub mod append;
mod bursts;
pub mod catalog;
pub mod copies;
mod disk_space;
mod events;
pub mod fenced_data;
pub mod handles;
pub(crate) mod ids;
pub mod layout;
pub mod open;
pub mod pages;
pub(crate) mod parity;
pub(crate) mod received;
mod resume;
pub(crate) mod saved_headers;
pub(crate) mod saved_records;
mod sealer;
pub(crate) mod staging;
mod streaming;
mod sync;
pub mod synced_point;
#[cfg(test)]
mod tests;
mod unpushed;
mod unreadable;
pub(crate) mod unrecorded;
pub(crate) mod usage;

use crate::backlog::Backlog;
use append::{Active, CheckpointGate, OpenData};
use catalog::{AtRisk, Catalog, LocalFile};
use events::EventSender;
use handles::{DatafileHandles, LocalReadError};
use layout::{DatafileName, Stage, StateDir};
use parking_lot::{Mutex, RwLock};
use qsfs_disk::datafile::DatafileError;
use qsfs_disk::media::{Media, is_disk_full};
use qsfs_fs::store_api::StoreError;
use qsfs_proto::clock::now_ms;
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use sealer::Sealer;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use events::{StoreEvent, StoreEvents};

#[doc(hidden)]
pub use crate::compat::store::*;

/// Time limit for a write that waits for local disk space which no push is about to free. After this time the write
/// fails with ENOSPC.
pub const WRITER_WAIT_MAX: Duration = qsfs_shared::internal::DISK_PATIENCE;

/// When the store seals and syncs its datafiles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreSettings {
    /// Size at which a data datafile is sealed.
    pub datafile_bytes: u64,
    /// A datafile is sealed when its first byte has reached this age.
    pub push_interval: Duration,
    /// Written bytes are synced after at most this time, even if no program asks for a sync.
    pub sync_interval: Duration,
    /// Size at which a journal is sealed.
    pub journal_bytes: u64,
}

impl Default for StoreSettings {
    fn default() -> Self {
        Self {
            datafile_bytes: 64 << 20,
            push_interval: Duration::from_secs(15 * 60),
            sync_interval: Duration::from_secs(5),
            journal_bytes: 16 << 20,
        }
    }
}

/// Counters since the mount began.
#[derive(Debug, Default)]
pub struct StoreCounters {
    /// Number of damaged local copies that were dropped, because their data can be read from the shards.
    pub damaged_dropped: AtomicU64,
    /// Rounds of fdatasync.
    pub sync_rounds: AtomicU64,
    /// Bytes of file contents that were written.
    pub written_bytes: AtomicU64,
}

/// The local store of one mount.
pub struct LocalStore {
    media: Arc<dyn Media>,
    dir: StateDir,
    settings: RwLock<StoreSettings>,
    /// A limit of this process on the size of datafiles, which the push holds in memory.
    pub(crate) datafile_bytes_max: AtomicU64,
    next_id: AtomicU64,
    active: Active,
    checkpoint_gate: CheckpointGate,
    /// Datafiles to which the journal may still come to refer, although they may be committed.
    staged: Mutex<BTreeSet<DatafileId>>,
    /// Data datafiles that are open or closing, for reads and syncs.
    open_data: RwLock<BTreeMap<DatafileId, Arc<OpenData>>>,
    /// Data from the tail of another writer.
    received: RwLock<BTreeMap<DatafileId, Arc<OpenData>>>,
    /// The present id of each received datafile that has got another one. Reads that are under way have the former id.
    renamed: RwLock<BTreeMap<DatafileId, DatafileId>>,
    catalog: Catalog,
    handles: DatafileHandles,
    sealer: Sealer,
    rounds: sync::Rounds,
    synced: synced_point::SyncedPointFile,
    failed: Mutex<Option<String>>,
    fenced: Mutex<Option<Epoch>>,
    space: disk_space::DiskSpace,
    backlog: Backlog,
    streaming: streaming::Streaming,
    events: EventSender,
    /// Sealed datafiles that the push queue has not taken yet.
    newly_sealed: Mutex<Vec<Arc<LocalFile>>>,
    /// Committed data datafiles that no file refers to any more. The next journal that is closed takes this list.
    dead: Mutex<Vec<DatafileId>>,
    /// If set, each journal that is closed also carries the dead datafiles that this function returns.
    pub(crate) dead_source: OnceLock<Box<dyn Fn() -> Vec<DatafileId> + Send + Sync>>,
    read_only: AtomicBool,
    unreadable: unreadable::Unreadable,
    counters: StoreCounters,
    /// When a program last used the mount, ms since the Unix epoch.
    last_request_ms: AtomicU64,
}

impl std::fmt::Debug for LocalStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalStore")
            .field("dir", &self.dir.root())
            .finish_non_exhaustive()
    }
}

impl LocalStore {
    fn assemble(
        media: Arc<dyn Media>,
        dir: StateDir,
        settings: StoreSettings,
        next_id: DatafileId,
        catalog: Catalog,
    ) -> (Arc<Self>, StoreEvents) {
        let (events, receiver) = events::channel();
        let store = Arc::new(Self {
            handles: DatafileHandles::new(Arc::clone(&media)),
            media,
            dir,
            settings: RwLock::new(settings),
            datafile_bytes_max: AtomicU64::new(u64::MAX),
            next_id: AtomicU64::new(next_id.0),
            active: Active::default(),
            checkpoint_gate: CheckpointGate::default(),
            staged: Mutex::default(),
            open_data: RwLock::default(),
            received: RwLock::default(),
            renamed: RwLock::default(),
            catalog,
            sealer: Sealer::default(),
            rounds: sync::Rounds::default(),
            synced: synced_point::SyncedPointFile::default(),
            failed: Mutex::new(None),
            fenced: Mutex::new(None),
            space: disk_space::DiskSpace::default(),
            backlog: Backlog::default(),
            streaming: streaming::Streaming::default(),
            events,
            newly_sealed: Mutex::default(),
            dead: Mutex::default(),
            dead_source: OnceLock::new(),
            read_only: AtomicBool::new(false),
            unreadable: unreadable::Unreadable::default(),
            counters: StoreCounters::default(),
            last_request_ms: AtomicU64::new(0),
        });
        sealer::start(&store);
        (store, receiver)
    }

    /// The state directory.
    pub const fn dir(&self) -> &StateDir {
        &self.dir
    }

    /// Returns the access to the local disk, which tests replace by a simulation.
    pub const fn media(&self) -> &Arc<dyn Media> {
        &self.media
    }

    /// Sealed and pushed datafiles.
    pub const fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the counters since the mount began.
    pub const fn counters(&self) -> &StoreCounters {
        &self.counters
    }

    /// Current settings.
    pub fn settings(&self) -> StoreSettings {
        *self.settings.read()
    }

    /// Returns the backlog, which measures the push and slows down writers that outrun it.
    pub const fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    /// Returns the size at which a data datafile is currently closed. The size is below the configured size if the
    /// backlog must stay small.
    pub(crate) fn datafile_bytes(&self) -> u64 {
        let own_max = self.datafile_bytes_max.load(Ordering::Relaxed);
        self.usual_datafile_bytes().min(own_max)
    }

    /// As [`Self::datafile_bytes`], without the limit of this process, which says nothing about what is small.
    pub(crate) fn usual_datafile_bytes(&self) -> u64 {
        let setting = self.settings().datafile_bytes;
        let most = self.backlog.datafile_bytes_max();
        // With whole groups, the large reads of a file that continues in the next datafile each touch one group.
        let group = u64::from(qsfs_zstor::codec::CHUNK_BYTES);
        setting.min(if most >= 8 * group {
            most - most % group
        } else {
            most
        })
    }

    /// Asks for a seal if the open journal would otherwise be committed too late, behind the backlog.
    pub(crate) fn seal_if_late(&self) {
        let Some((_, first_byte_ms)) = self.active.journal_at_risk() else {
            return;
        };
        let age = Duration::from_millis(now_ms().saturating_sub(first_byte_ms));
        if self.backlog.seal_is_due(age, self.settings().push_interval) {
            self.ask_for_seal();
        }
    }

    /// Asks the event loop of the session for a seal.
    pub(crate) fn ask_for_seal(&self) {
        self.events.send(StoreEvent::SealDue);
    }

    /// Changes the settings, from the next datafile on.
    pub fn set_settings(&self, settings: StoreSettings) {
        let before = std::mem::replace(&mut *self.settings.write(), settings);
        if before != settings {
            self.sealer.wake();
        }
    }

    /// Sets the list of committed data datafiles that no file refers to any more. The next journal that is closed
    /// carries the list, and the datafiles are released when that journal is committed. So every operation that made
    /// the datafiles dead must have been appended before this call.
    pub fn list_dead(&self, datafiles: Vec<DatafileId>) {
        *self.dead.lock() = datafiles;
    }

    /// Returns the list of the last [`Self::list_dead`], or nothing if a journal has taken it.
    pub fn listed_dead(&self) -> Vec<DatafileId> {
        self.dead.lock().clone()
    }

    /// Datafiles that were sealed since the last call, in the order in which they may be committed.
    pub fn take_sealed(&self) -> Vec<Arc<LocalFile>> {
        std::mem::take(&mut *self.newly_sealed.lock())
    }

    fn announce_sealed(&self, file: Arc<LocalFile>) {
        self.newly_sealed.lock().push(file);
        self.events.send(StoreEvent::Sealed);
    }

    /// Refuses all writes from now on: the mount is read-only.
    pub fn set_read_only(&self) {
        self.read_only.store(true, Ordering::Release);
    }

    /// Refuses all writes from now on: another writer took over at this epoch.
    pub fn fence(&self, epoch: Epoch) {
        *self.fenced.lock() = Some(epoch);
        self.space.made();
    }

    /// Refuses all writes from now on: a copy of this process has committed changes under the same epoch.
    pub(crate) fn stop_as_twin(&self, epoch: Epoch) {
        if self.fenced().is_none() {
            tracing::error!(
                "the volume has changes that this mount has not made: its machine was put back to an earlier image, \
                 or cloned. Writing stops. Mount the volume again; what was not pushed is then kept aside for \
                 `qsfs cache export`"
            );
            self.fence(epoch);
        }
    }

    /// The epoch of the writer that took over, if one did.
    pub fn fenced(&self) -> Option<Epoch> {
        *self.fenced.lock()
    }

    /// Why the store is stopped, if it is.
    pub fn failure(&self) -> Option<String> {
        self.failed.lock().clone()
    }

    /// Acknowledged bytes that no committed datafile holds.
    pub fn at_risk(&self) -> AtRisk {
        self.unpushed(false)
    }

    /// Returns the bytes that still need space on the backends: all uncommitted datafiles, including the copies of
    /// compaction.
    pub fn unpushed_bytes(&self) -> u64 {
        self.unpushed(true).bytes
    }

    fn unpushed(&self, with_copies: bool) -> AtRisk {
        // Count the stages in the order in which datafiles pass through them, so that no datafile is missed. A datafile
        // that moves on meanwhile may count twice.
        let mut risk = AtRisk::default();
        for file in self.open_data.read().values() {
            if file.bytes() > 0 && (with_copies || !file.copies) {
                risk.add(file.bytes(), file.first_byte_ms());
            }
        }
        if let Some((bytes, first_byte_ms)) = self.active.journal_at_risk() {
            risk.add(bytes, first_byte_ms);
        }
        for (bytes, first_byte_ms) in self.sealer.journals_at_risk() {
            risk.add(bytes, first_byte_ms);
        }
        let sealed = self.catalog.unpushed(with_copies);
        if let Some(oldest_ms) = sealed.oldest_ms {
            risk.add(sealed.bytes, oldest_ms);
        }
        risk
    }

    /// Bytes of all local datafiles.
    pub fn local_bytes(&self) -> u64 {
        self.catalog.bytes()
            + self
                .open_data
                .read()
                .values()
                .map(|file| file.bytes())
                .sum::<u64>()
    }

    /// Bytes of data datafiles that are open or closing.
    pub fn open_bytes(&self) -> u64 {
        self.open_data
            .read()
            .values()
            .map(|file| file.bytes())
            .sum()
    }

    /// Whether this is a data datafile that is open or closing.
    pub fn is_open(&self, id: DatafileId) -> bool {
        self.open_data.read().contains_key(&id)
    }

    /// The highest datafile id allocated so far.
    pub fn last_id(&self) -> DatafileId {
        DatafileId(self.next_id.load(Ordering::Acquire).saturating_sub(1))
    }

    fn allocate_id(&self) -> DatafileId {
        DatafileId(self.next_id.fetch_add(1, Ordering::AcqRel))
    }

    /// Path of a sealed or pushed datafile.
    pub fn path_of(&self, file: &LocalFile) -> PathBuf {
        match file.staged_in {
            Some(_) => self.dir.part(file.name.id),
            None => self.dir.datafile(file.name),
        }
    }

    /// Reads and verifies bytes of a local data datafile. Returns `Ok(false)` if it is not local, or if it is committed
    /// and these bytes are damaged. For meta datafiles see [`Self::read_meta`].
    pub fn read_data(
        &self,
        id: DatafileId,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<bool, StoreError> {
        let id = self.present_id(id);
        let at = (offset, buf.len());
        let mut read = self.read_verified(id, offset, buf);
        if read.is_err() && !self.is_known_unreadable(id) {
            self.repair_unpushed(id);
            read = self.read_verified(id, offset, buf);
        }
        read.inspect_err(|error| self.note_unreadable(id, at, error))
    }

    /// Whether the local disk has a data datafile up to this offset. The bytes are not verified.
    pub(crate) fn has_data(&self, id: DatafileId, end: u64) -> bool {
        // Look in the order in which a datafile passes through the stages, so that it is not missed.
        self.received_up_to(id, end).is_some()
            || self.open_data.read().contains_key(&id)
            || self.catalog.get(id).is_some()
    }

    fn read_verified(
        &self,
        id: DatafileId,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<bool, StoreError> {
        let received = self.received_up_to(id, offset + buf.len() as u64);
        if let Some(open) = received.or_else(|| self.open_data.read().get(&id).cloned()) {
            return open
                .read(offset, buf)
                .map(|()| true)
                .map_err(|error| read_error(error, UNCOMMITTED));
        }
        // The file may be renamed once between look-up and open (from sealed to pushed), hence the second attempt.
        for _ in 0..2 {
            let Some(file) = self
                .catalog
                .get(id)
                .filter(|file| file.name.stream == Stream::Data)
            else {
                return Ok(false);
            };
            file.usage
                .lock()
                .note_read(offset..offset + buf.len() as u64);
            let read = self
                .handles
                .get(&self.dir, id, &self.path_of(&file))
                .and_then(
                    |handle| match self.streaming.reads_uncached(id, buf.len()) {
                        true => handle.read_uncached(offset, buf),
                        false => handle.read(offset, buf),
                    },
                );
            match read {
                Ok(()) => return Ok(true),
                Err(LocalReadError::Io { source, .. })
                    if source.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) if self.committed(id) => {
                    // The file stays for now, because the cluster may be unable to replace its intact pages.
                    if self.catalog.note_damaged(id) {
                        tracing::error!(
                            datafile = %id, %error,
                            "the local copy of a datafile is damaged; it is dropped if its shards can replace it"
                        );
                    }
                    self.handles.forget(id);
                    return Ok(false);
                }
                Err(error) => {
                    // Close the handle, so that the next read opens the file again if a user has restored it.
                    self.handles.forget(id);
                    return Err(read_error(error, UNCOMMITTED));
                }
            }
        }
        Ok(false)
    }

    fn committed(&self, id: DatafileId) -> bool {
        self.catalog
            .get(id)
            .is_none_or(|file| file.name.stage == Stage::Pushed)
    }

    /// Reads raw bytes of a sealed meta datafile. Its frames have checksums of their own.
    pub fn read_meta(
        &self,
        file: &LocalFile,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), StoreError> {
        let path = self.path_of(file);
        let open = self.media.open(&path, qsfs_disk::media::OpenMode::Read);
        let read = open.and_then(|open| open.read_exact_at(buf, offset));
        read.map_err(|source| io_error("read", &path, source))
    }

    /// Marks datafiles as committed: renames them from `.sealed` to `.pushed`, durably.
    pub fn mark_pushed(&self, ids: &[DatafileId]) -> Result<(), StoreError> {
        for id in ids {
            let Some(file) = self
                .catalog
                .get(*id)
                .filter(|file| file.name.stage == Stage::Sealed)
            else {
                continue;
            };
            let from = self.path_of(&file);
            let to = self.dir.datafile(DatafileName {
                stage: Stage::Pushed,
                ..file.name
            });
            self.media
                .rename(&from, &to)
                .map_err(|source| io_error("rename", &from, source))?;
            self.catalog.set_pushed(*id);
            parity::remove(&*self.media, &self.dir, *id);
        }
        self.events.send(StoreEvent::Committed);
        let dir = self.dir.datafiles();
        self.media
            .sync_dir(&dir)
            .map_err(|source| io_error("sync directory", &dir, source))
    }

    /// Like [`Self::mark_pushed`], for datafiles that an earlier mount has committed. Call this before the push starts.
    pub(crate) fn adopt_committed(&self, ids: &[DatafileId]) -> Result<(), StoreError> {
        let marked = self.mark_pushed(ids);
        let mut sealed = self.newly_sealed.lock();
        sealed.retain(|file| !self.committed(file.name.id));
        marked
    }

    /// Reverses [`Self::mark_pushed`] for datafiles whose records metad lost, durably, so that they are pushed again
    /// and not evicted. Returns the datafiles that are still local.
    pub fn mark_unpushed(&self, ids: &[DatafileId]) -> Result<Vec<Arc<LocalFile>>, StoreError> {
        let mut taken_back = Vec::new();
        for id in ids {
            let rename = |file: &LocalFile| {
                let sealed = DatafileName {
                    stage: Stage::Sealed,
                    ..file.name
                };
                self.media
                    .rename(&self.path_of(file), &self.dir.datafile(sealed))
            };
            let taken = self.catalog.set_sealed(*id, rename);
            taken_back.extend(taken.map_err(|source| io_error("rename", self.dir.root(), source))?);
        }
        let dir = self.dir.datafiles();
        self.media
            .sync_dir(&dir)
            .map_err(|source| io_error("sync directory", &dir, source))?;
        Ok(taken_back)
    }

    /// Drops the local copy of a datafile, which must be committed or dead.
    pub fn drop_local(&self, id: DatafileId) {
        if let Some(file) = self.catalog.remove(id) {
            self.remove_files(&file);
        }
    }

    /// Drops the local copy of a datafile if it is committed, and returns its size.
    pub fn evict(&self, id: DatafileId) -> Option<u64> {
        let file = self.catalog.remove_pushed(id)?;
        self.remove_files(&file);
        Some(file.bytes)
    }

    fn remove_files(&self, file: &LocalFile) {
        let id = file.name.id;
        self.handles.forget(id);
        if self.catalog.forget_damaged(id) {
            self.counters
                .damaged_dropped
                .fetch_add(1, Ordering::Relaxed);
        }
        if file.name.stage != Stage::Pushed {
            parity::remove(&*self.media, &self.dir, id);
        }
        let mut paths = vec![self.path_of(file)];
        if file.name.stream == Stream::Data {
            paths.push(self.dir.page_sums(id));
        }
        for path in paths {
            if let Err(error) = self.media.remove(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove a local datafile");
            }
        }
        self.space.made();
    }

    /// Moves everything that is not committed to `aside/LABEL/`, for a writer that was superseded. Returns the paths.
    pub fn set_aside(&self, label: &str) -> Result<Vec<PathBuf>, StoreError> {
        fenced_data::set_aside(&self.media, &self.dir, label, |_| false)
    }

    fn check_writable(&self) -> Result<(), StoreError> {
        if self.read_only.load(Ordering::Acquire) {
            return Err(StoreError::ReadOnly);
        }
        if let Some(epoch) = self.fenced() {
            return Err(StoreError::Fenced(epoch));
        }
        self.check_running()
    }

    fn check_running(&self) -> Result<(), StoreError> {
        match self.failure() {
            Some(why) => Err(StoreError::Io {
                step: "write to",
                path: self.dir.datafiles().display().to_string(),
                source: std::io::Error::other(why),
            }),
            None => Ok(()),
        }
    }

    /// Stops the store until [`Self::resume`] succeeds.
    fn fail(&self, error: &StoreError) {
        let why = format!("{error}; writes fail until the local disk accepts them again");
        let mut failed = self.failed.lock();
        if failed.is_some() {
            return;
        }
        *failed = Some(why);
        drop(failed);
        tracing::error!(%error, "the local store stopped");
        self.events.send(StoreEvent::Failed);
        self.sealer.tell_failed();
    }

    /// Ends the background thread. Nothing is written any more.
    pub fn stop(&self) {
        self.sealer.stop();
    }
}

impl Drop for LocalStore {
    fn drop(&mut self) {
        self.sealer.stop();
    }
}

const UNCOMMITTED: &str = "it is not committed yet, so no shard can replace it; copy what else is needed, then \
     stop the mount, and run `qsfs cache set-aside --state-dir DIR --apply` for its state directory. The next mount \
     then has all that has reached the cluster, and keeps the unpushed changes for an export";

fn read_error(error: LocalReadError, advice: &str) -> StoreError {
    match error {
        LocalReadError::Damaged { path, offset, what } => StoreError::Damaged {
            path: path.display().to_string(),
            offset,
            advice: format!("{what}; {advice}"),
        },
        LocalReadError::Io { path, source } => io_error("read", &path, source),
    }
}

/// Wraps an I/O error. A full disk becomes [`StoreError::NoSpace`].
pub fn io_error(step: &'static str, path: &Path, source: std::io::Error) -> StoreError {
    if is_disk_full(&source) {
        return StoreError::NoSpace(format!("{step} {}: the local disk is full", path.display()));
    }
    StoreError::Io {
        step,
        path: path.display().to_string(),
        source,
    }
}

fn datafile_error(step: &'static str, path: &Path, error: DatafileError) -> StoreError {
    match error {
        DatafileError::Io { source, .. } => io_error(step, path, source),
        other => io_error(step, path, std::io::Error::other(other)),
    }
}
