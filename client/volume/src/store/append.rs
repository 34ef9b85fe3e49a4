//! Appending: the active data datafile and the active journal, and how they are closed.

use super::handles::{LocalReadError, read_verified};
use super::layout::{DatafileName, Stage};
use super::pages::{PAGE_BYTES, PageSums};
use super::sealer::{Close, Sealer};
use super::synced_point::SyncedPoint;
use super::{LocalStore, StoreEvent, UNCOMMITTED, datafile_error, io_error, read_error};
use parking_lot::{Condvar, Mutex};
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileHeader, DatafileReader, SyncHandle};
use qsfs_disk::media::{Media, MediaFile, OpenMode};
use qsfs_disk::page_parity::PageParity;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_proto::clock::now_ms;
use qsfs_zstor::id::{DatafileId, Stream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// Purpose in the header of meta datafiles.
pub const META_PURPOSE: [u8; 4] = *b"QSMJ";
/// Frame kind of a journal record.
pub const KIND_RECORD: u8 = 1;
/// Frame kind of the start of a checkpoint. The payload is the sequence number at which the checkpoint was taken.
pub const KIND_CHECKPOINT_BEGIN: u8 = 2;
/// Frame kind of rows of a checkpoint.
pub const KIND_CHECKPOINT_ROWS: u8 = 3;
/// Frame kind of the end of a checkpoint; the payload is the number of row frames.
pub const KIND_CHECKPOINT_END: u8 = 4;

/// Size of the buffer with which a datafile is written again after a failed sync.
const STORE_AGAIN_BYTES: usize = 1 << 20;

/// More zeros are written after the end of an active datafile when fewer than this many are left.
const ZEROS_MIN: usize = 32 << 10;
/// Number of zeros that are written ahead at once.
const ZEROS_BYTES: usize = 256 << 10;

/// Header of the meta datafile with this id.
pub const fn meta_header(id: DatafileId) -> DatafileHeader {
    DatafileHeader {
        purpose: META_PURPOSE,
        id: id.0,
    }
}

/// A data datafile that is appended to, or closing.
#[derive(Debug)]
pub struct OpenData {
    pub(super) id: DatafileId,
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn MediaFile>,
    pub(super) sums: Mutex<PageSums>,
    /// The parity of all appended bytes. It is locked after `sums`.
    parity: Mutex<PageParity>,
    /// Where each sync stores the parity. Data that was received from another writer has none.
    parity_file: OnceLock<Box<dyn MediaFile>>,
    first_byte_ms: u64,
    synced: AtomicU64,
    /// Whether a sync failed. The lock is held while syncing, because the kernel reports a failed write to only one of
    /// two concurrent syncs.
    sync_failed: Mutex<bool>,
    pub(super) name_durable: AtomicBool,
    /// Whether the datafile holds only copies of committed data, which compaction has made.
    pub(super) copies: bool,
    /// Whether compaction is still writing the datafile. No journal refers to it yet, so the syncs of programs skip it.
    pub(super) unfinished_copy: AtomicBool,
}

impl OpenData {
    pub(super) fn create(
        media: &dyn Media,
        id: DatafileId,
        path: PathBuf,
        copies: bool,
    ) -> Result<Arc<Self>, StoreError> {
        let file = media
            .open(&path, OpenMode::CreateNew)
            .map_err(|source| io_error("create", &path, source))?;
        Ok(Arc::new(Self {
            id,
            path,
            file,
            sums: Mutex::new(PageSums::new()),
            parity: Mutex::default(),
            parity_file: OnceLock::new(),
            first_byte_ms: now_ms(),
            synced: AtomicU64::new(0),
            sync_failed: Mutex::new(false),
            name_durable: AtomicBool::new(false),
            copies,
            unfinished_copy: AtomicBool::new(copies),
        }))
    }

    /// Appends `data` and updates the page checksums. Only one thread may append at a time.
    pub(super) fn append(&self, data: &[u8]) -> Result<(), StoreError> {
        let written = self.file.write_all_at(data, self.bytes());
        written.map_err(|source| io_error("append to", &self.path, source))?;
        let mut sums = self.sums.lock();
        sums.append(data);
        let known_sum = |page| sums.page(usize::try_from(page).ok()?);
        self.parity.lock().append(data, &known_sum);
        Ok(())
    }

    /// The parity of the bytes that were appended so far.
    pub(super) fn parity(&self) -> PageParity {
        // An append that has changed the length is complete once this lock is free.
        let _sums = self.sums.lock();
        self.parity.lock().clone()
    }

    fn note_synced(&self, parity: &PageParity) {
        self.synced.fetch_max(parity.bytes(), Ordering::AcqRel);
        if let Some(file) = self.parity_file.get() {
            parity.store(&**file);
        }
    }

    /// Bytes appended so far.
    pub fn bytes(&self) -> u64 {
        self.sums.lock().bytes()
    }

    /// When the first byte was written.
    pub const fn first_byte_ms(&self) -> u64 {
        self.first_byte_ms
    }

    /// Whether bytes were appended since the last sync.
    pub fn dirty(&self) -> bool {
        self.unsynced_bytes() > 0
    }

    pub(super) fn unsynced_bytes(&self) -> u64 {
        let synced = self.synced.load(Ordering::Acquire);
        self.bytes() - synced
    }

    /// Makes the bytes that were appended before the call durable. After a failure, every call fails until
    /// `store_again` has succeeded, because the kernel marks pages as clean even if it could not write them.
    pub fn sync(&self) -> std::io::Result<()> {
        let mut failed = self.sync_failed.lock();
        if *failed {
            return Err(std::io::Error::other(
                "an earlier sync of this datafile failed",
            ));
        }
        if self.dirty() {
            let parity = self.parity();
            self.file.sync_data().inspect_err(|_| *failed = true)?;
            self.note_synced(&parity);
        }
        Ok(())
    }

    /// Cuts off the zeros that were written ahead. The datafile must be closed.
    pub(super) fn trim(&self) -> std::io::Result<()> {
        let bytes = self.bytes();
        if self.file.length()? > bytes {
            let _no_sync_runs = self.sync_failed.lock();
            self.file.truncate(bytes)?;
            // Count a byte as unsynced, so that the next sync makes the new length durable.
            self.synced
                .fetch_min(bytes.saturating_sub(1), Ordering::AcqRel);
        }
        Ok(())
    }

    /// Repairs the datafile after a failed sync: reads and verifies the bytes that may be missing on the disk, writes
    /// them again and syncs them.
    pub(super) fn store_again(&self) -> Result<(), StoreError> {
        let mut failed = self.sync_failed.lock();
        if !*failed {
            return Ok(());
        }
        let parity = self.parity();
        let bytes = parity.bytes();
        let synced = self.synced.load(Ordering::Acquire);
        // Begin at the start of a page, because the kernel loses whole pages.
        let from = synced - synced % PAGE_BYTES as u64;
        let mut buf = vec![0; STORE_AGAIN_BYTES];
        for at in (from..bytes).step_by(STORE_AGAIN_BYTES) {
            let part = usize::try_from(bytes - at).map_or(buf.len(), |rest| rest.min(buf.len()));
            let part = &mut buf[..part];
            self.read(at, part)
                .map_err(|error| read_error(error, UNCOMMITTED))?;
            let written = self.file.write_all_at(part, at);
            written.map_err(|source| io_error("write again", &self.path, source))?;
        }
        let synced = self.file.sync_data();
        synced.map_err(|source| io_error("sync", &self.path, source))?;
        self.note_synced(&parity);
        *failed = false;
        Ok(())
    }

    /// Fills `buf` from this offset, and verifies the checksums of all pages that the range touches.
    pub fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), LocalReadError> {
        // Take the checksums and the length under one lock, because the last page may grow during the read.
        let snapshot = {
            let sums = self.sums.lock();
            let first = usize::try_from(offset / PAGE_BYTES as u64).unwrap_or(usize::MAX);
            let last = buf.len().div_ceil(PAGE_BYTES) + 1;
            let taken: Vec<u32> = (first..=first.saturating_add(last))
                .map_while(|page| sums.page(page))
                .collect();
            (sums.bytes(), first, taken)
        };
        let (bytes, first, taken) = snapshot;
        let sums = |pages: std::ops::Range<usize>| {
            let from = pages.start.checked_sub(first)?;
            taken
                .get(from..taken.len().min(pages.end.saturating_sub(first)))
                .map(<[u32]>::to_vec)
        };
        read_verified(&self.path, self.file.as_ref(), bytes, &sums, offset, buf)
    }
}

/// The journal that is appended to.
#[derive(Debug)]
pub(super) struct ActiveJournal {
    pub(super) id: DatafileId,
    pub(super) file: Datafile,
    pub(super) first_byte_ms: u64,
    pub(super) since: Instant,
}

#[derive(Debug)]
struct ActiveData {
    open: Arc<OpenData>,
    since: Instant,
    /// End of the zeros that were written ahead.
    zeros_end: u64,
}

/// A gate that is closed while a checkpoint is taken, because no later journal may be sealed before the checkpoint.
#[derive(Debug, Default)]
pub(super) struct CheckpointGate {
    closed: Mutex<bool>,
    changed: Condvar,
}

impl CheckpointGate {
    fn wait_open(&self) {
        let mut closed = self.closed.lock();
        while *closed {
            self.changed.wait(&mut closed);
        }
    }

    fn close(&self) {
        let mut closed = self.closed.lock();
        while *closed {
            self.changed.wait(&mut closed);
        }
        *closed = true;
    }

    fn open(&self) {
        *self.closed.lock() = false;
        self.changed.notify_all();
    }
}

/// The active datafiles of both streams. Lock order: journal, then data.
#[derive(Debug, Default)]
pub(super) struct Active {
    journal: Mutex<Option<ActiveJournal>>,
    /// Size of the journal and time of its first byte, readable without waiting for an append.
    journal_at_risk: Mutex<Option<(u64, u64)>>,
    /// A reader of the journal, which is also available without waiting for an append.
    journal_reader: Mutex<Option<DatafileReader>>,
    data: Mutex<Option<ActiveData>>,
}

impl Active {
    pub(super) fn journal_reader(&self) -> Option<DatafileReader> {
        self.journal_reader.lock().clone()
    }

    pub(super) fn journal_at_risk(&self) -> Option<(u64, u64)> {
        *self.journal_at_risk.lock()
    }

    /// Returns the sync handles of all journals that are not sealed, and how far the newest journal is written. Holds
    /// the lock of the active journal, so that no journal is missed on its way to the sealer.
    pub(super) fn journals_to_sync(
        &self,
        sealer: &Sealer,
    ) -> (Vec<SyncHandle>, Option<SyncedPoint>) {
        let active = self.journal.lock();
        let (mut handles, mut newest) = sealer.journals_to_sync();
        if let Some(journal) = active.as_ref() {
            handles.push(journal.file.sync_handle());
            if !journal.file.is_empty() {
                newest = Some(SyncedPoint {
                    journal: journal.id,
                    offset: journal.file.len(),
                });
            }
        }
        (handles, newest)
    }

    /// Writes zeros after the ends of both datafiles. Appending then changes neither length nor blocks, which halves
    /// the time of a small sync. This is only an optimisation, so errors are ignored; the next append reports them.
    pub(super) fn fill_ahead(&self) {
        if let Some(journal) = self.journal.lock().as_mut()
            && journal.file.ahead_bytes() < ZEROS_MIN as u64
        {
            let _ = journal.file.fill_ahead(ZEROS_BYTES as u64);
        }
        if let Some(data) = self.data.lock().as_mut()
            && data.zeros_end < data.open.bytes() + ZEROS_MIN as u64
        {
            let from = data.zeros_end.max(data.open.bytes());
            let _ = data.open.file.write_all_at(&vec![0; ZEROS_BYTES], from);
            data.zeros_end = from + ZEROS_BYTES as u64;
        }
    }

    /// Writes the active journal again after a failed sync. See [`Datafile::resume`].
    pub(super) fn resume_journal(&self) -> Result<(), DatafileError> {
        match self.journal.lock().as_mut() {
            Some(journal) => journal.file.resume(),
            None => Ok(()),
        }
    }

    /// When the older of the two active datafiles got its first byte.
    pub(super) fn oldest(&self) -> Option<Instant> {
        let journal = self.journal.lock().as_ref().map(|journal| journal.since);
        let data = self.data.lock().as_ref().map(|data| data.since);
        journal.into_iter().chain(data).min()
    }
}

impl LocalStore {
    /// Appends file contents without waiting for the disk. Implements [`qsfs_fs::store_api::Store::append_data`].
    pub fn append_data(&self, data: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        self.asking_for_room(self.append_whole(data))
    }

    /// Appends all of `data`. If that fails halfway, no journal record refers to the appended part, and its space is
    /// freed with the datafile.
    fn append_whole(&self, data: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        self.check_writable()?;
        self.check_room(data.len() as u64)?;
        self.streaming.note_write(data.len());
        let mut extents = Vec::new();
        let mut rest = data;
        while !rest.is_empty() {
            let (extent, taken) = self.append_some(rest)?;
            extents.push(extent);
            rest = &rest[taken..];
        }
        self.counters
            .written_bytes
            .fetch_add(data.len() as u64, Ordering::Relaxed);
        Ok(extents)
    }

    /// Appends as much of `data` as fits into the active datafile. Returns the extent and the number of bytes appended.
    fn append_some(&self, data: &[u8]) -> Result<(DataExtent, usize), StoreError> {
        let limit = self.datafile_bytes().max(1);
        let mut active = self.active.data.lock();
        if active.is_none() {
            *active = Some(ActiveData {
                open: self.new_data(false)?,
                zeros_end: 0,
                since: Instant::now(),
            });
        }
        let Some(current) = active.as_ref() else {
            unreachable!("made above")
        };
        let open = Arc::clone(&current.open);
        let offset = open.bytes();
        let room = usize::try_from(limit.saturating_sub(offset))
            .unwrap_or(usize::MAX)
            .max(1);
        let taken = data.len().min(room).min(u32::MAX as usize);
        let now = &data[..taken];
        open.append(now)?;
        if offset + taken as u64 >= limit {
            *active = None;
            self.streaming.note_full(open.id);
            self.sealer.close(Close::Data(Arc::clone(&open)));
        }
        let bytes = u32::try_from(taken).unwrap_or(u32::MAX);
        Ok((
            DataExtent {
                datafile: open.id,
                offset,
                bytes,
                crc: crc32fast::hash(now),
            },
            taken,
        ))
    }

    /// Creates an empty data datafile.
    pub(super) fn new_data(&self, copies: bool) -> Result<Arc<OpenData>, StoreError> {
        let id = self.allocate_id();
        let path = self.dir.datafile(DatafileName {
            id,
            stream: Stream::Data,
            stage: Stage::Open,
        });
        let open = OpenData::create(self.media.as_ref(), id, path, copies)?;
        if let Some(file) = super::parity::open(&*self.media, &self.dir, id) {
            open.parity_file.get_or_init(|| file);
        }
        self.streaming.note_created(id);
        self.open_data.write().insert(id, Arc::clone(&open));
        self.sealer.wake();
        Ok(open)
    }

    /// Appends one record to the active journal. Implements [`qsfs_fs::store_api::Store::append_journal`].
    pub fn append_journal(&self, record: &[u8]) -> Result<(), StoreError> {
        self.check_writable()?;
        let mut active = self.active.journal.lock();
        if active.is_none() {
            let id = self.allocate_id();
            let file = self.create_meta(id)?;
            *self.active.journal_reader.lock() = Some(file.reader());
            *active = Some(ActiveJournal {
                id,
                file,
                first_byte_ms: now_ms(),
                since: Instant::now(),
            });
            self.sealer.wake();
        }
        let Some(journal) = active.as_mut() else {
            unreachable!("made above")
        };
        let appended = journal.file.append(KIND_RECORD, &[record]);
        let full = journal.file.len() >= self.settings.read().journal_bytes;
        let path = journal.file.path().to_owned();
        if appended.is_ok() {
            *self.active.journal_at_risk.lock() = Some((journal.file.len(), journal.first_byte_ms));
        }
        drop(active);
        if full {
            self.events.send(StoreEvent::SealDue);
        }
        let stopped = matches!(appended, Err(DatafileError::Stopped { .. }));
        let outcome = appended.map_err(|error| datafile_error("append to", &path, error));
        if let (true, Err(error)) = (stopped, &outcome) {
            // The file has a partial record at its end that could not be removed.
            self.fail(error);
        }
        outcome.map(drop)
    }

    /// Creates an empty meta datafile.
    pub fn create_meta(&self, id: DatafileId) -> Result<Datafile, StoreError> {
        let path = self.dir.datafile(DatafileName {
            id,
            stream: Stream::Meta,
            stage: Stage::Open,
        });
        let file = Datafile::create(&self.media, &path, meta_header(id)).map_err(|error| {
            // On a full disk the file may exist without its header, and every attempt would leave another one.
            if self.media.exists(&path)
                && let Err(error) = self.media.remove(&path)
            {
                tracing::warn!(path = %path.display(), %error, "cannot remove an unfinished datafile");
            }
            datafile_error("create", &path, error)
        })?;
        file.keep_parity(&*self.media, &self.dir.parity(id));
        Ok(file)
    }

    /// Closes both active datafiles, which the sealer then seals: the journal first, then data, so that no sealed
    /// journal refers to data that is not sealed.
    ///
    /// Waits while a checkpoint is taken: no later journal may be committed before it.
    pub fn rotate(&self) {
        self.checkpoint_gate.wait_open();
        self.rotate_journal(false);
    }

    /// As [`Self::rotate`]. Returns an id for the checkpoint that is taken next, lower than that of any later journal.
    /// Must be followed by [`Self::close_checkpoint`] or [`Self::abandon_checkpoint`].
    pub fn rotate_for_checkpoint(&self) -> DatafileId {
        self.checkpoint_gate.close();
        self.rotate_and_reserve()
    }

    /// As [`Self::rotate_for_checkpoint`], for a checkpoint that later journals do not wait for. No other checkpoint
    /// may be taken meanwhile.
    pub(crate) fn rotate_and_reserve(&self) -> DatafileId {
        self.rotate_journal(true)
            .unwrap_or_else(|| self.allocate_id())
    }

    fn rotate_journal(&self, reserve: bool) -> Option<DatafileId> {
        // Get the dead datafiles before taking the journal, so that the journal contains every operation that made them
        // dead.
        let mut dead = self.dead_source.get().map_or_else(Vec::new, |ask| ask());
        let mut active = self.active.journal.lock();
        let journal = active.take();
        let reserved = reserve.then(|| self.allocate_id());
        let barrier = self.rotate_data();
        if let Some(journal) = journal {
            dead.append(&mut self.dead.lock());
            self.sealer.close(Close::Meta {
                id: journal.id,
                file: journal.file,
                first_byte_ms: journal.first_byte_ms,
                barrier,
                checkpoint: false,
                dead,
            });
            // Clear this only after the sealer has the journal, so that its bytes count as unpushed all the time.
            *self.active.journal_at_risk.lock() = None;
            *self.active.journal_reader.lock() = None;
        }
        reserved
    }

    /// Closes the active data datafile. All data appended before the call is in datafiles up to the returned id.
    pub fn rotate_data(&self) -> DatafileId {
        let mut active = self.active.data.lock();
        if let Some(data) = active.take() {
            self.sealer.close(Close::Data(data.open));
        }
        self.last_id()
    }

    /// Closes a complete checkpoint. `barrier` is the result of [`Self::rotate_data`] after the rows were dumped.
    pub fn close_checkpoint(&self, id: DatafileId, file: Datafile, barrier: DatafileId) {
        let first_byte_ms = now_ms();
        self.sealer.close(Close::Meta {
            id,
            file,
            first_byte_ms,
            barrier,
            checkpoint: true,
            dead: Vec::new(),
        });
        self.checkpoint_gate.open();
    }

    /// Gives up a checkpoint that failed, so that journals can be closed again.
    pub fn abandon_checkpoint(&self) {
        self.checkpoint_gate.open();
    }
}
