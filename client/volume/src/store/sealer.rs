//! The sealer: a thread that seals closed datafiles in order, syncs in the background and reports when a seal is due.

use super::append::OpenData;
use super::catalog::LocalFile;
use super::layout::{DatafileName, Stage};
use super::resume::RESUME_EVERY;
use super::synced_point::SyncedPoint;
use super::{LocalStore, StoreEvent, datafile_error, io_error, pages};
use parking_lot::{Condvar, Mutex};
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileReader, SyncHandle};
use qsfs_disk::media::OpenMode;
use qsfs_fs::store_api::StoreError;
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Pause before the next attempt when a datafile could not be sealed because the disk is full.
const RETRY: Duration = Duration::from_millis(500);
/// Longest time for which the sealer sleeps without being woken.
const SLEEP_MAX: Duration = Duration::from_secs(5);

/// A closed datafile that is to be sealed.
#[derive(Debug)]
pub(super) enum Close {
    Data(Arc<OpenData>),
    Meta {
        id: DatafileId,
        file: Datafile,
        first_byte_ms: u64,
        barrier: DatafileId,
        checkpoint: bool,
        dead: Vec<DatafileId>,
    },
}

/// A meta datafile that waits in the sealer's queue.
#[derive(Debug)]
struct ClosingMeta {
    id: DatafileId,
    bytes: u64,
    first_byte_ms: u64,
    checkpoint: bool,
    sync: SyncHandle,
    reader: DatafileReader,
}

#[derive(Debug, Default)]
struct SealerState {
    /// The closed datafiles. The next datafile to seal is at the front, and is removed only once it is sealed.
    queue: VecDeque<Arc<Mutex<Option<Close>>>>,
    /// The meta datafiles in the queue.
    journals: VecDeque<ClosingMeta>,
    stop: bool,
    /// Counts the wake-ups, so that the thread notices a wake-up that comes just before it sleeps.
    wakes: u64,
    sealed: u64,
    queued: u64,
}

/// The queue of closed datafiles, and the thread that seals them.
#[derive(Debug, Default)]
pub(super) struct Sealer {
    state: Mutex<SealerState>,
    changed: Condvar,
    progress: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Sealer {
    pub(super) fn close(&self, close: Close) {
        let mut state = self.state.lock();
        if let Close::Meta {
            id,
            file,
            first_byte_ms,
            checkpoint,
            ..
        } = &close
        {
            state.journals.push_back(ClosingMeta {
                id: *id,
                bytes: file.len(),
                first_byte_ms: *first_byte_ms,
                checkpoint: *checkpoint,
                sync: file.sync_handle(),
                reader: file.reader(),
            });
        }
        state.queue.push_back(Arc::new(Mutex::new(Some(close))));
        state.queued += 1;
        state.wakes += 1;
        self.changed.notify_all();
    }

    pub(super) fn wake(&self) {
        self.state.lock().wakes += 1;
        self.changed.notify_all();
    }

    /// Ends the thread after its current step. Datafiles in the queue stay `.open`.
    pub(super) fn stop(&self) {
        self.state.lock().stop = true;
        self.changed.notify_all();
        self.progress.notify_all();
        let thread = self.thread.lock().take();
        // The thread must not join itself. It gets here if it drops the last reference to the store.
        let other = thread.filter(|thread| thread.thread().id() != std::thread::current().id());
        if other.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the sealer of the local store panicked");
        }
    }

    pub(super) fn journals_at_risk(&self) -> Vec<(u64, u64)> {
        self.state
            .lock()
            .journals
            .iter()
            .map(|meta| (meta.bytes, meta.first_byte_ms))
            .collect()
    }

    pub(super) fn journal_readers(&self) -> Vec<DatafileReader> {
        let state = self.state.lock();
        let journals = state.journals.iter().filter(|meta| !meta.checkpoint);
        journals.map(|meta| meta.reader.clone()).collect()
    }

    fn has_checkpoint(&self) -> bool {
        let state = self.state.lock();
        state.journals.iter().any(|meta| meta.checkpoint)
    }

    /// Writes the queued journals again after a failed sync. See [`Datafile::resume`].
    pub(super) fn resume_journals(&self) -> Result<(), DatafileError> {
        let queue = self.state.lock().queue.clone();
        for slot in queue {
            if let Some(Close::Meta { file, .. }) = &mut *slot.lock() {
                file.resume()?;
            }
        }
        Ok(())
    }

    /// Wakes the callers that wait for a seal, because nothing is sealed until the store resumes.
    pub(super) fn tell_failed(&self) {
        // Taking the lock ensures that no caller is between its check and its wait.
        drop(self.state.lock());
        self.progress.notify_all();
    }

    /// Sync handles of all meta datafiles in the queue, and the end of the newest journal among them.
    pub(super) fn journals_to_sync(&self) -> (Vec<SyncHandle>, Option<SyncedPoint>) {
        let state = self.state.lock();
        let handles = state.journals.iter().map(|meta| meta.sync.clone());
        let ends = state.journals.iter().filter(|meta| !meta.checkpoint);
        let newest = ends
            .map(|meta| SyncedPoint {
                journal: meta.id,
                offset: meta.bytes,
            })
            .max();
        (handles.collect(), newest)
    }
}

/// Starts the sealer thread, which ends when the store is stopped or dropped.
pub(super) fn start(store: &Arc<LocalStore>) {
    let weak = Arc::downgrade(store);
    let spawned = std::thread::Builder::new()
        .name("store-sealer".to_owned())
        .spawn(move || run(&weak));
    match spawned {
        Ok(thread) => *store.sealer.thread.lock() = Some(thread),
        Err(error) => store.fail(&io_error("start the sealer of", store.dir.root(), error)),
    }
}

fn run(weak: &Weak<LocalStore>) {
    let mut synced = Instant::now();
    loop {
        let Some(store) = weak.upgrade() else { return };
        let mut state = store.sealer.state.lock();
        if state.stop {
            return;
        }
        let wakes = state.wakes;
        let next = state.queue.front().cloned();
        if store.failure().is_some() {
            store.sealer.changed.wait_for(&mut state, RESUME_EVERY);
            let wanted = !state.stop && store.failure().is_some();
            drop(state);
            if wanted && let Err(error) = store.resume() {
                tracing::warn!(%error, "the local store cannot resume yet");
            }
            continue;
        }
        drop(state);
        let settings = store.settings();
        let until_seal = store
            .active
            .oldest()
            .map(|oldest| settings.push_interval.saturating_sub(oldest.elapsed()));
        if until_seal.is_some_and(|left| left.is_zero()) {
            store.events.send(StoreEvent::SealDue);
        }
        if let Some(next) = next {
            store.close_one(&next);
        } else if synced.elapsed() >= settings.sync_interval {
            if store.dirty() {
                // A failure stops the store, and the next write returns it.
                let _ = store.sync();
            }
            synced = Instant::now();
        } else {
            let until_sync = settings.sync_interval.saturating_sub(synced.elapsed());
            // If a seal is due, the rotation that follows wakes this thread.
            let until_seal = until_seal.filter(|left| !left.is_zero());
            let sleep = until_sync
                .min(until_seal.unwrap_or(SLEEP_MAX))
                .min(SLEEP_MAX);
            let mut state = store.sealer.state.lock();
            if state.wakes == wakes && !state.stop {
                store.sealer.changed.wait_for(&mut state, sleep);
            }
        }
    }
}

impl LocalStore {
    fn close_one(&self, slot: &Mutex<Option<Close>>) {
        let mut datafile = DatafileId(0);
        let outcome = match &mut *slot.lock() {
            Some(Close::Data(open)) => {
                datafile = open.id;
                self.seal_data(open)
            }
            Some(Close::Meta {
                id,
                file,
                first_byte_ms,
                barrier,
                checkpoint,
                dead,
            }) => {
                datafile = *id;
                let sealed = SealedMeta {
                    id: *id,
                    first_byte_ms: *first_byte_ms,
                    barrier: *barrier,
                    checkpoint: *checkpoint,
                    dead,
                };
                self.seal_meta(file, &sealed)
            }
            None => Ok(None),
        };
        match outcome {
            Ok(sealed) => {
                // Announce the file first, so that a caller that waits for the seal finds it with `take_sealed`.
                if let Some(file) = &sealed {
                    self.announce_sealed(Arc::clone(file));
                }
                let mut state = self.sealer.state.lock();
                state.queue.pop_front();
                state.sealed += 1;
                if let Some(file) = &sealed {
                    state.journals.retain(|meta| meta.id != file.name.id);
                }
                drop(state);
                self.sealer.progress.notify_all();
            }
            Err(StoreError::NoSpace(why)) => {
                tracing::warn!(%datafile, %why, "a datafile cannot be sealed yet");
                self.ask_for_room();
                let mut state = self.sealer.state.lock();
                self.sealer.changed.wait_for(&mut state, RETRY);
            }
            Err(error) => {
                // The datafile stays in the queue until the store resumes. If that never happens, the next mount seals
                // the datafile.
                self.fail(&error);
            }
        }
    }

    /// Makes the contents durable, then the checksums, then renames the file.
    fn seal_data(&self, open: &Arc<OpenData>) -> Result<Option<Arc<LocalFile>>, StoreError> {
        self.check_running()?;
        open.trim()
            .map_err(|source| io_error("trim", &open.path, source))?;
        open.sync()
            .map_err(|source| match io_error("sync", &open.path, source) {
                // After a failed fsync, unlike on a full disk, trying again is not enough: see `resume`.
                StoreError::NoSpace(why) => StoreError::Io {
                    step: "sync",
                    path: open.path.display().to_string(),
                    source: std::io::Error::other(why),
                },
                other => other,
            })?;
        let (bytes, sums) = {
            let sums = open.sums.lock();
            (sums.bytes(), sums.to_vec())
        };
        self.write_page_sums(open.id, bytes, &sums)?;
        let name = DatafileName {
            id: open.id,
            stream: Stream::Data,
            stage: Stage::Sealed,
        };
        self.rename_sealed(&open.path, name)?;
        let file = self.catalog.insert(LocalFile {
            name,
            bytes,
            first_byte_ms: open.first_byte_ms(),
            barrier: DatafileId(0),
            checkpoint: false,
            dead: Vec::new(),
            copies: open.copies,
            is_new: !open.copies,
            staged_in: None,
            usage: Mutex::default(),
        });
        self.open_data.write().remove(&open.id);
        // The burst can then reuse the pages. Otherwise they stay until the push has read them.
        if self.push_gives_way(&file) {
            self.drop_second_copy(&file);
        }
        Ok(Some(file))
    }

    fn seal_meta(
        &self,
        file: &mut Datafile,
        meta: &SealedMeta<'_>,
    ) -> Result<Option<Arc<LocalFile>>, StoreError> {
        self.check_running()?;
        let path = file.path().to_owned();
        file.trim()
            .and_then(|()| file.mark())
            .map_err(|error| datafile_error("seal", &path, error))?;
        let name = DatafileName {
            id: meta.id,
            stream: Stream::Meta,
            stage: Stage::Sealed,
        };
        self.rename_sealed(&path, name)?;
        Ok(Some(self.catalog.insert(LocalFile {
            name,
            bytes: file.len(),
            first_byte_ms: meta.first_byte_ms,
            barrier: meta.barrier,
            checkpoint: meta.checkpoint,
            dead: meta.dead.to_vec(),
            copies: false,
            is_new: false,
            staged_in: None,
            usage: Mutex::default(),
        })))
    }

    fn rename_sealed(&self, from: &std::path::Path, name: DatafileName) -> Result<(), StoreError> {
        let to = self.dir.datafile(name);
        let dir = self.dir.datafiles();
        // The file is already renamed if an earlier attempt could not sync the directory.
        if self.media.exists(from) || !self.media.exists(&to) {
            self.media
                .rename(from, &to)
                .map_err(|source| io_error("rename", from, source))?;
        }
        self.media
            .sync_dir(&dir)
            .map_err(|source| io_error("sync directory", &dir, source))
    }

    fn write_page_sums(&self, id: DatafileId, bytes: u64, sums: &[u32]) -> Result<(), StoreError> {
        super::open::write_page_sums(&self.media, &self.dir, id, bytes, sums)
    }

    /// Returns whether a complete checkpoint still waits to be sealed. A sealed checkpoint is in the catalog instead.
    pub fn is_sealing_checkpoint(&self) -> bool {
        self.sealer.has_checkpoint()
    }

    /// Waits until everything that was closed before the call is sealed. Returns false if the deadline passed or the
    /// store is stopping.
    pub fn wait_sealed(&self, deadline: Instant) -> Result<bool, StoreError> {
        let mut state = self.sealer.state.lock();
        let wanted = state.queued;
        while state.sealed < wanted {
            if state.stop || self.failure().is_some() {
                drop(state);
                self.check_running()?;
                return Ok(false);
            }
            if self
                .sealer
                .progress
                .wait_until(&mut state, deadline)
                .timed_out()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

struct SealedMeta<'a> {
    id: DatafileId,
    first_byte_ms: u64,
    barrier: DatafileId,
    checkpoint: bool,
    dead: &'a [DatafileId],
}

/// Writes the file of page checksums, replacing the file of an earlier attempt.
pub(super) fn write_side_file(
    media: &Arc<dyn qsfs_disk::media::Media>,
    path: &std::path::Path,
    bytes: u64,
    sums: &[u32],
) -> std::io::Result<()> {
    if media.exists(path) {
        media.remove(path)?;
    }
    let file = media.open(path, OpenMode::CreateNew)?;
    file.write_all_at(&pages::encode(bytes, sums), 0)?;
    file.sync_data()
}
