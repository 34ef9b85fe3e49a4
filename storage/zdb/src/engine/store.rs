//! The datafiles and the index of a namespace: opening, closing, reloading and flushing.
//!
//! [`DatafileStore`] is the shared state; the modules next to this one implement its operations:
//! [`super::commit`] and [`super::append`] write, [`super::read`] reads, [`super::compact`]
//! reclaims space.

use super::compact::CompactionOutput;
use super::damage::DamageReport;
use super::directory::identities;
use super::disk_events::DiskObserver;
use super::disk_pace::DiskPace;
use super::disk_space::{FreeSpace, fit_to_disk};
use super::entry::{KIND_COUNTERS, NamespaceCounters, PURPOSE};
use super::header_copies::HeaderCopies;
use super::index::KeyIndex;
use super::load::{self, LoadedNamespace};
use super::manifest::ManifestEntry;
use super::packs::Packs;
use super::pending::PendingEntries;
use super::read::ReadAhead;
use super::recent_entries::{CompletedDatafile, RecentEntries};
use super::settings::StoredSettings;
use super::spacing::PieceSpacing;
use super::{EngineError, EngineOptions, SyncPolicy, snapshot};
use parking_lot::{Condvar, Mutex, RwLock};
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileHeader, DatafileReader, FrameParts};
use qsfs_disk::internal::OpenFiles;
use qsfs_disk::media::{FileIdentity, Media, MediaLock};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Instant;

const LOCK: &str = "lock";
/// Number of complete datafiles of a namespace that are kept open.
pub(super) const OPEN_DATAFILES_MAX: usize = 128;

#[derive(Debug)]
pub(super) struct DatafileStore {
    pub(super) media: Arc<dyn Media>,
    pub(super) dir: PathBuf,
    pub(super) datafile_bytes: u64,
    /// Space that SETs leave free. The part above one datafile is reserved for deletions.
    pub(super) reserve_bytes: u64,
    /// Free bytes of the disk at the last measurement.
    pub(super) last_free_bytes: AtomicU64,
    /// When a write last found the disk full, in milliseconds since `opened`; 0: never.
    pub(super) disk_full_at_ms: AtomicU64,
    /// Bytes that compaction has copied while the originals still exist. They use the space
    /// reserved for compaction, not that of SETs.
    pub(super) copied_bytes: AtomicU64,
    /// Like `copied_bytes`, without the copies that are being written.
    pub(super) written_copy_bytes: AtomicU64,
    /// Free space needed by the writes that currently wait for it.
    pub(super) requested_bytes: AtomicU64,
    /// The last write to this namespace found little free space. Only then are older versions of
    /// keys dropped: they are not given up for the writes of others.
    pub(super) needs_space: AtomicBool,
    /// The datafiles that the stored manifest lists.
    pub(super) manifest_files: Mutex<BTreeMap<u32, ManifestEntry>>,
    pub(super) packs: Mutex<Packs>,
    pub(super) open_files: Arc<OpenFiles>,
    pub(super) state: RwLock<StoreState>,
    pub(super) writer: Mutex<ActiveDatafile>,
    pub(super) next_file: AtomicU32,
    pub(super) sync: SyncPolicy,
    /// Entries with lower versions were deleted by FLUSH and are ignored.
    pub(super) flushed_before: AtomicU64,
    /// The error that stopped writing.
    pub(super) stopped: RwLock<Option<String>>,
    /// The lock for the condition variable `pending_done`, which signals that pending entries were published or failed.
    pub(super) pending_lock: Mutex<()>,
    pub(super) pending_done: Condvar,
    pub(super) damaged: Mutex<Vec<DamageReport>>,
    /// Identities of the directory and of the settings file in it.
    pub(super) identity: RwLock<(FileIdentity, FileIdentity)>,
    /// When the directory was last checked successfully, in milliseconds since `opened`.
    pub(super) directory_checked_ms: AtomicU64,
    pub(super) opened: Instant,
    pub(super) pace: DiskPace,
    pub(super) observer: DiskObserver,
    pub(super) read_ahead: ReadAhead,
    /// Released by `close`, even if connections still refer to the namespace.
    lock: Mutex<Option<Box<dyn MediaLock>>>,
}

#[derive(Debug)]
pub(super) struct StoreState {
    pub(super) index: KeyIndex,
    /// Entries that were appended but are not yet in the index, because they are not yet durable.
    pub(super) pending: PendingEntries,
    pub(super) readers: BTreeMap<u32, DatafileReader>,
    /// The datafile that the commit thread appends to. It is never compacted.
    pub(super) active: u32,
    /// The datafile that compaction appends copies to; `None` while a compaction uses it.
    pub(super) output: Option<CompactionOutput>,
    /// Datafiles that cannot be compacted because live entries in them are damaged, with their live
    /// bytes at that time.
    pub(super) blocked: BTreeMap<u32, u64>,
    /// The length covered by the snapshot of each datafile. Also set if writing a snapshot failed,
    /// so that it is not repeated.
    pub(super) snapshots: BTreeMap<u32, u64>,
    pub(super) completed: Option<CompletedDatafile>,
    /// Datafiles written to since the last reset.
    pub(super) dirty: BTreeSet<u32>,
    /// Datafiles with entries that were replaced or deleted since the last reset.
    pub(super) replaced: BTreeSet<u32>,
}

impl StoreState {
    /// True if entries may still be appended to this datafile.
    pub(super) fn is_written_to(&self, file: u32) -> bool {
        let output = self.output.as_ref();
        file == self.active || output.is_some_and(|output| output.number == file)
    }

    /// From now on, open a complete datafile only when it is read.
    pub(super) fn close_datafile(&mut self, file: u32, open_files: &Arc<OpenFiles>) {
        if let Some(reader) = self.readers.get_mut(&file) {
            *reader = reader.to_on_demand(open_files);
        }
    }
}

#[derive(Debug)]
pub(super) struct ActiveDatafile {
    pub(super) active: Datafile,
    pub(super) counters: NamespaceCounters,
    pub(super) free_space: FreeSpace,
    pub(super) header_copies: HeaderCopies,
    pub(super) spacing: PieceSpacing,
    pub(super) recent_entries: RecentEntries,
    /// Small appends that must still come before the datafile is extended ahead again.
    pub(super) appends_until_fill: u8,
}

impl ActiveDatafile {
    /// Finish the datafile: write the header copies and counters that the next open needs, and a
    /// mark that everything in it is durable.
    pub(super) fn complete(&mut self) -> Result<(), DatafileError> {
        self.write_copies();
        self.active.trim()?;
        append_counters(&mut self.active, self.counters)?;
        self.active.mark()
    }
}

pub(super) fn file_name(file: u32) -> String {
    format!("{file:08x}.zdb")
}

/// Parse the number in a file name of 8 hexadecimal digits and this suffix.
pub(super) fn number_before(name: &str, ending: &str) -> Option<u32> {
    let digits = name.strip_suffix(ending)?;
    (digits.len() == 8)
        .then(|| u32::from_str_radix(digits, 16).ok())
        .flatten()
}

pub(super) fn file_number(name: &str) -> Option<u32> {
    number_before(name, ".zdb")
}

/// True if the directory has datafiles of a namespace.
pub(super) fn has_datafiles(media: &Arc<dyn Media>, dir: &Path) -> bool {
    let names = media.list(dir).unwrap_or_default();
    names.iter().any(|name| file_number(name).is_some())
}

pub(super) fn file_header(file: u32) -> DatafileHeader {
    DatafileHeader {
        purpose: PURPOSE,
        id: u64::from(file),
    }
}

impl DatafileStore {
    /// Open the datafiles of a directory that has a settings file.
    pub(super) fn open(
        options: &EngineOptions,
        dir: &Path,
        stored: &StoredSettings,
        lock: Box<dyn MediaLock>,
    ) -> Result<Self, EngineError> {
        let media = Arc::clone(&options.media);
        let space = media
            .space(dir)
            .map_err(EngineError::io("measure the disk of", dir))?;
        let options = fit_to_disk(options, space.total_bytes);
        let mut loaded = load::load(&media, dir, stored)?;
        let (number, active) =
            match choose_active(&media, dir, options.datafile_bytes / 2, &mut loaded) {
                Err(full) if full.is_disk_full() => {
                    tracing::warn!(
                        dir = %dir.display(),
                        "the disk is full; removing the snapshots of datafiles to free space"
                    );
                    // Snapshots hold no data of their own.
                    if !loaded.packs.free_space(&media, dir) {
                        for file in std::mem::take(&mut loaded.snapshots).into_keys() {
                            snapshot::remove(&media, dir, file)?;
                        }
                    }
                    choose_active(&media, dir, u64::MAX, &mut loaded)?
                }
                begun => begun?,
            };
        loaded.readers.insert(number, active.reader());
        loaded.packs.forget(&media, dir, number);
        Self::assemble(&options, dir, stored, lock, loaded, (number, active))
    }

    /// `options` must already be adapted to the disk.
    fn assemble(
        options: &EngineOptions,
        dir: &Path,
        stored: &StoredSettings,
        lock: Box<dyn MediaLock>,
        loaded: LoadedNamespace,
        (number, active): (u32, Datafile),
    ) -> Result<Self, EngineError> {
        let media = Arc::clone(&options.media);
        let space = media
            .space(dir)
            .map_err(EngineError::io("measure the disk of", dir))?;
        Ok(Self {
            identity: RwLock::new(identities(&media, dir)?),
            directory_checked_ms: AtomicU64::new(0),
            opened: Instant::now(),
            pace: DiskPace::default(),
            observer: DiskObserver::default(),
            read_ahead: ReadAhead::default(),
            media,
            dir: dir.to_owned(),
            datafile_bytes: options.datafile_bytes,
            reserve_bytes: options.reserve_bytes,
            last_free_bytes: AtomicU64::new(space.free_bytes),
            disk_full_at_ms: AtomicU64::new(0),
            copied_bytes: AtomicU64::new(0),
            written_copy_bytes: AtomicU64::new(0),
            requested_bytes: AtomicU64::new(0),
            needs_space: AtomicBool::new(false),
            manifest_files: Mutex::new(loaded.manifest_files),
            packs: Mutex::new(loaded.packs),
            open_files: loaded.open_files,
            state: RwLock::new(StoreState {
                index: loaded.index,
                pending: PendingEntries::default(),
                readers: loaded.readers,
                active: number,
                output: None,
                blocked: BTreeMap::new(),
                snapshots: loaded.snapshots,
                completed: None,
                dirty: BTreeSet::new(),
                replaced: BTreeSet::new(),
            }),
            writer: Mutex::new(ActiveDatafile {
                recent_entries: RecentEntries::starting_at(active.len()),
                active,
                counters: loaded.counters,
                free_space: FreeSpace::default(),
                header_copies: loaded.header_copies,
                spacing: PieceSpacing::default(),
                appends_until_fill: 0,
            }),
            next_file: AtomicU32::new(loaded.next_file),
            sync: options.sync,
            flushed_before: AtomicU64::new(stored.flushed_before),
            stopped: RwLock::new(None),
            pending_lock: Mutex::default(),
            pending_done: Condvar::new(),
            damaged: Mutex::new(loaded.damaged),
            lock: Mutex::new(Some(lock)),
        })
    }

    pub(super) fn check_running(&self) -> Result<(), EngineError> {
        match &*self.stopped.read() {
            Some(reason) => Err(EngineError::Stopped {
                reason: reason.clone(),
            }),
            None => Ok(()),
        }
    }

    pub(super) fn stop(&self, reason: String) {
        let mut stopped = self.stopped.write();
        if stopped.is_none() {
            tracing::error!(dir = %self.dir.display(), %reason, "the namespace stopped writing");
            self.observer.note_failure(&reason);
            *stopped = Some(reason);
        }
    }

    /// Stops the namespace if a failed write has stopped the active datafile, which only reopening cures.
    pub(super) fn note_write_error(
        &self,
        writer: &ActiveDatafile,
        error: DatafileError,
    ) -> EngineError {
        if writer.active.is_stopped() {
            self.stop(error.to_string());
        }
        let error = error.into();
        self.observer.note_error(&error);
        error
    }

    pub(super) fn new_file_number(&self) -> u32 {
        self.next_file.fetch_add(1, Ordering::Relaxed)
    }

    /// Record in the active datafile that all of it is durable, so that damage is recognized as
    /// such after a crash. Called while nothing is written.
    pub(super) fn mark_idle(&self) {
        if self.check_running().is_ok() && self.check_directory().is_ok() {
            let mut writer = self.writer.lock();
            // Any appended frame records that everything before it is durable.
            if writer.active.is_durable() && writer.write_copies() {
                return;
            }
            if let Err(error) = writer.active.mark_idle() {
                tracing::debug!(%error, "cannot write the idle mark to the active datafile");
                self.note_write_error(&writer, error);
            }
        }
    }

    /// Make all acknowledged writes durable ([`SyncPolicy::Interval`]).
    pub(super) fn sync_active(&self) -> Result<(), EngineError> {
        self.check_running()?;
        let handle = self.writer.lock().active.sync_handle();
        match handle.sync() {
            Ok(_) => Ok(()),
            Err(error) => {
                self.stop(error.to_string());
                Err(error.into())
            }
        }
    }

    /// Complete the active datafile and release the lock on the directory.
    pub(super) fn close(&self) {
        if self.check_running().is_ok() && self.check_directory().is_ok() {
            let mut writer = self.writer.lock();
            if !writer.active.is_empty() {
                match writer.complete() {
                    Ok(()) => {
                        if let Err(error) = self.write_manifest_with(writer.counters, |_| true) {
                            tracing::info!(%error, "cannot write the manifest of the datafiles");
                        }
                        self.write_last_snapshots(&writer.active.reader());
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot complete the active datafile");
                    }
                }
            }
        }
        if self.check_directory().is_ok()
            && let Err(error) = self.writer.lock().active.cut_unsynced()
        {
            tracing::info!(%error, "cannot cut the writes that were never acknowledged");
        }
        *self.lock.lock() = None;
    }

    /// Call this before a datafile is removed, so that reads which have already looked up an entry in it succeed.
    pub(super) fn keep_open(&self, file: u32) -> Result<(), DatafileError> {
        let reader = self.state.read().readers.get(&file).cloned();
        reader.map_or(Ok(()), |reader| reader.keep_open())
    }

    /// Drop all state of a datafile whose file was removed.
    pub(super) fn forget_file(&self, file: u32) {
        let mut state = self.state.write();
        state.index.forget_file(file);
        state.readers.remove(&file);
        state.blocked.remove(&file);
        state.output.take_if(|output| output.number == file);
        drop(state);
        self.remove_snapshot(file);
    }

    /// Rebuild the index from the datafiles. Reads use the old index meanwhile; writes wait.
    pub(super) fn reload(&self, stored: &StoredSettings) -> Result<(), EngineError> {
        self.check_running()?;
        self.check_directory()?;
        let writer = self.writer.lock();
        self.wait_for_pending();
        self.check_running()?;
        writer.active.sync()?;
        let readers = self.state.read().readers.clone();
        let listed = self.manifest_files.lock().clone();
        let (index, damaged) = load::reload(&self.media, &self.dir, stored, &readers, &listed)?;
        for report in damaged {
            self.report(report);
        }
        let mut state = self.state.write();
        state.index = index;
        state.blocked.clear();
        drop(writer);
        Ok(())
    }

    /// Remove all entries after a flush. The settings must already record the flush, and the caller
    /// holds the writer.
    pub(super) fn clear(&self, counters: NamespaceCounters, index: KeyIndex) {
        let flushed_before = counters.next_version;
        self.flushed_before.store(flushed_before, Ordering::Release);
        let mut state = self.state.write();
        let active = state.active;
        let old = std::mem::replace(&mut state.index, index);
        let files: Vec<u32> = state.readers.keys().copied().collect();
        for file in &files {
            let bytes = old.file_usage(*file).total_bytes;
            state.index.add_bytes(*file, bytes);
        }
        // Datafiles that could not be read have no reader; the manifest still lists them.
        let unreadable: Vec<u32> = self.manifest_files.lock().keys().copied().collect();
        state.blocked.clear();
        drop(state);
        drop(old);
        if let Err(error) = self.write_manifest_with(counters, |file| file == active) {
            // Flushed entries are ignored everywhere, and compaction removes their datafiles later.
            tracing::warn!(
                %error,
                "cannot write the manifest of the datafiles; the flushed datafiles are removed later"
            );
            return;
        }
        let all: BTreeSet<u32> = files.into_iter().chain(unreadable).collect();
        for file in all.into_iter().filter(|file| *file != active) {
            let path = self.dir.join(file_name(file));
            // After a failure, only a read of a flushed key fails.
            let _ = self.keep_open(file);
            match self.media.remove(&path) {
                Ok(()) => self.forget_file(file),
                Err(error) if error.kind() == ErrorKind::NotFound => self.forget_file(file),
                // Compaction finds the datafile without live entries and tries again.
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot remove a flushed datafile");
                }
            }
        }
        if let Err(error) = self.media.sync_dir(&self.dir) {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot sync the directory after a flush");
        }
    }
}

/// Choose the active datafile: the last one if it is shorter than `shorter_than` and can be
/// written, else a new one.
fn choose_active(
    media: &Arc<dyn Media>,
    dir: &Path,
    shorter_than: u64,
    loaded: &mut LoadedNamespace,
) -> Result<(u32, Datafile), DatafileError> {
    // Repeat the counters, so that they survive the compaction of older datafiles.
    let counters = loaded.counters;
    let write_counters = |datafile: &mut Datafile| {
        append_counters(datafile, counters)?;
        datafile.sync()
    };
    let goes_on = match &mut loaded.last {
        Some((_, last)) if last.len() < shorter_than => match write_counters(last) {
            // On a disk with bad sectors, appending to this file can fail while a new file works.
            Err(error) if !error.is_disk_full() && !last.is_stopped() => {
                tracing::warn!(%error, "cannot append to the last datafile; starting a new one");
                false
            }
            written => written.map(|()| true)?,
        },
        _ => false,
    };
    if !goes_on {
        let number = loaded.next_file;
        let path = dir.join(file_name(number));
        let made = Datafile::create(media, &path, file_header(number));
        let made = made.and_then(|mut fresh| write_counters(&mut fresh).map(|()| fresh));
        if made.is_err() {
            // The file can be removed, because it has no acknowledged entry.
            let _ = media.remove(&path);
        }
        loaded.last = Some((number, made?));
        loaded.next_file += 1;
        loaded.header_copies = HeaderCopies::default();
    }
    Ok(loaded.last.take().expect("it was there or made above"))
}

pub(super) fn lock_directory(
    media: &Arc<dyn Media>,
    dir: &Path,
) -> Result<Box<dyn MediaLock>, EngineError> {
    let path = dir.join(LOCK);
    media.lock(&path).map_err(|error| {
        if error.kind() == std::io::ErrorKind::WouldBlock {
            EngineError::InUse {
                dir: dir.to_owned(),
            }
        } else {
            EngineError::io("lock", &path)(error)
        }
    })
}

pub(super) fn append_counters(
    datafile: &mut Datafile,
    counters: NamespaceCounters,
) -> Result<(), DatafileError> {
    datafile
        .append_batch(&[FrameParts {
            kind: KIND_COUNTERS,
            prefix: &counters.encode(),
            parts: &[],
        }])
        .map(|_| ())
}
