//! A store in memory, for tests of the layers above.

use crate::filesystem::Caller;
use crate::namespace::{Namespace, Time};
use crate::store_api::{Capacity, DataExtent, Store, StoreError};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use qsfs_zstor::id::DatafileId;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Keeps datafiles and journal records in memory. Most tests use small datafiles, so that files span several of them.
pub struct MemoryStore {
    datafile_bytes: usize,
    /// Datafile n is at index n - 1.
    data: Mutex<Vec<Vec<u8>>>,
    journal: Mutex<Vec<Vec<u8>>>,
    keep_journal: bool,
    /// If set, no data is local and reads must fetch it.
    pub remote: AtomicBool,
    /// Fetches hang while this is set.
    pub away: Arc<AtomicBool>,
    /// If set, data is refused, and room is said to be coming.
    pub full: AtomicBool,
    /// If set, the answers to writes are delayed for an hour.
    pub slow: AtomicBool,
    /// Attempts to append data.
    pub appends: AtomicU64,
    /// If set, all changes are refused as after a takeover.
    pub fenced: AtomicBool,
    /// Counts the fetches.
    pub fetches: AtomicU64,
    /// Counts the bytes that were requested as read-ahead.
    pub prefetched: AtomicU64,
    /// Counts the syncs.
    pub syncs: AtomicU64,
    /// Syncs hang while this is locked.
    pub disk: Mutex<()>,
}

impl MemoryStore {
    /// Creates an empty store whose datafiles have this size.
    pub fn new(datafile_bytes: usize) -> Self {
        Self {
            datafile_bytes,
            data: Mutex::new(vec![Vec::new()]),
            journal: Mutex::default(),
            keep_journal: true,
            remote: AtomicBool::new(false),
            away: Arc::default(),
            full: AtomicBool::new(false),
            slow: AtomicBool::new(false),
            appends: AtomicU64::new(0),
            fenced: AtomicBool::new(false),
            fetches: AtomicU64::new(0),
            prefetched: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            disk: Mutex::default(),
        }
    }

    /// All journal records so far.
    pub fn journal(&self) -> Vec<Vec<u8>> {
        self.journal.lock().clone()
    }

    /// Copies bytes to a new datafile, as compaction does.
    pub fn copy(&self, datafile: DatafileId, offset: u64, bytes: u64) -> DataExtent {
        let length = usize::try_from(bytes).expect("test data is small");
        let copy = self
            .bytes(datafile, offset, length)
            .expect("data that exists");
        let crc = crc32fast::hash(&copy);
        let mut datafiles = self.data.lock();
        datafiles.push(copy);
        let datafile = DatafileId(datafiles.len() as u64);
        // Files are written to the last datafile.
        datafiles.push(Vec::new());
        DataExtent {
            datafile,
            offset: 0,
            bytes: u32::try_from(length).expect("test data is small"),
            crc,
        }
    }

    /// Copies the bytes of these extents one after the other, as the join of a fragment does.
    #[cfg(test)]
    pub(crate) fn copy_together(
        &self,
        extents: &[crate::namespace::FileExtent],
    ) -> Vec<DataExtent> {
        let mut together = Vec::new();
        let datafile = DatafileId(self.data.lock().len() as u64 + 1);
        let mut copy = |extent: &crate::namespace::FileExtent| {
            let bytes = u32::try_from(extent.bytes).expect("test data is small");
            let data = self
                .bytes(extent.datafile, extent.offset, bytes as usize)
                .expect("data that exists");
            let offset = together.len() as u64;
            together.extend_from_slice(&data);
            DataExtent {
                datafile,
                offset,
                bytes,
                crc: crc32fast::hash(&data),
            }
        };
        let copies = extents.iter().map(&mut copy).collect();
        // Files are written to the last datafile.
        self.data.lock().extend([together, Vec::new()]);
        copies
    }

    fn bytes(&self, datafile: DatafileId, offset: u64, bytes: usize) -> Option<Vec<u8>> {
        let data = self.data.lock();
        let datafile = data.get(usize::try_from(datafile.0).ok()?.checked_sub(1)?)?;
        let offset = usize::try_from(offset).ok()?;
        Some(datafile.get(offset..offset + bytes)?.to_vec())
    }
}

impl Store for MemoryStore {
    fn append_data(&self, mut data: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        self.appends.fetch_add(1, Ordering::Relaxed);
        if self.full.load(Ordering::Relaxed) {
            return Err(StoreError::NoSpace("the test has filled the disk".into()));
        }
        let mut datafiles = self.data.lock();
        let mut extents = Vec::new();
        while !data.is_empty() {
            let id = DatafileId(datafiles.len() as u64);
            let last = datafiles.last_mut().expect("there is always one");
            let room = self.datafile_bytes - last.len();
            if room == 0 {
                datafiles.push(Vec::with_capacity(self.datafile_bytes));
                continue;
            }
            let (part, rest) = data.split_at(room.min(data.len()));
            extents.push(DataExtent {
                datafile: id,
                offset: last.len() as u64,
                bytes: u32::try_from(part.len()).expect("test data is small"),
                crc: crc32fast::hash(part),
            });
            last.extend_from_slice(part);
            data = rest;
        }
        Ok(extents)
    }

    fn append_journal(&self, record: &[u8]) -> Result<(), StoreError> {
        if self.fenced.load(Ordering::Relaxed) {
            return Err(StoreError::Fenced(qsfs_zstor::id::Epoch(2)));
        }
        if self.keep_journal {
            self.journal.lock().push(record.to_vec());
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        drop(self.disk.lock());
        Ok(())
    }

    fn read_local(
        &self,
        datafile: DatafileId,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<bool, StoreError> {
        if self.remote.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let data = self.data.lock();
        let start = usize::try_from(offset).expect("test data is small");
        let index = usize::try_from(datafile.0).expect("few datafiles") - 1;
        buf.copy_from_slice(&data[index][start..start + buf.len()]);
        Ok(true)
    }

    fn fetch(
        &self,
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, StoreError>> {
        self.fetches.fetch_add(1, Ordering::Relaxed);
        let found = self.bytes(datafile, offset, bytes as usize);
        let away = Arc::clone(&self.away);
        async move {
            tokio::task::yield_now().await;
            while away.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            found
                .map(Bytes::from)
                .ok_or_else(|| StoreError::Unavailable {
                    datafile,
                    reason: "no such bytes".into(),
                })
        }
        .boxed()
    }

    fn room_is_coming(&self) -> bool {
        true
    }

    fn write_delay(&self, _bytes: u64) -> Duration {
        Duration::from_secs(3600 * u64::from(self.slow.load(Ordering::Relaxed)))
    }

    fn capacity(&self) -> Capacity {
        Capacity {
            total_bytes: 1 << 40,
            free_bytes: 1 << 39,
        }
    }

    fn prefetch(&self, _datafile: DatafileId, _offset: u64, bytes: u32) {
        self.prefetched
            .fetch_add(u64::from(bytes), Ordering::Relaxed);
    }
}

/// A caller at this time.
pub fn at(seconds: i64) -> Caller {
    Caller {
        uid: 1000,
        gid: 100,
        now: Time { seconds, nanos: 7 },
    }
}

/// A namespace after replaying the records.
pub fn replayed(dir: &std::path::Path, records: &[Vec<u8>]) -> Namespace {
    let namespace = Namespace::open(dir).expect("open");
    for record in records {
        namespace.replay(record).expect("replay");
    }
    namespace
}

/// A temporary directory, in memory if possible, because these tests do not depend on the disk.
pub fn scratch() -> tempfile::TempDir {
    let memory = std::path::Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).expect("make a directory in /dev/shm")
    } else {
        tempfile::tempdir().expect("make a temporary directory")
    }
}
