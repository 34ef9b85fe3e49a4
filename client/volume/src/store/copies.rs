//! Datafiles for the data that compaction copies. They are separate from the datafiles that programs write to, because
//! copied data changes less often.

use super::append::OpenData;
use super::layout::Stage;
use super::sealer::Close;
use super::{LocalStore, io_error};
use crate::space_check::reserve_bytes;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_proto::clock::now_ms;
use qsfs_zstor::id::Stream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The mount counts as in use for this long after a request.
const IN_USE_MS: u64 = 200;
/// A pause is this many times as long as the step of copying or pushing before it.
const PAUSE_FACTOR: u32 = 8;
/// Upper limit of a pause. A step that would cause a longer pause has waited for the network.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Returns how long to pause after a step of copying or of pushing copies, so that programs get the processor and the
/// disk.
pub(crate) fn pause_after(step_begun: Instant) -> Duration {
    (step_begun.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)
}

/// A datafile that compaction writes. It is deleted if it is dropped before [`CopyWriter::close`].
#[derive(Debug)]
pub struct CopyWriter {
    store: Arc<LocalStore>,
    /// The datafile that is being written. `None` once the datafile is closed.
    open: Option<Arc<OpenData>>,
}

impl LocalStore {
    pub(crate) fn note_request(&self) {
        self.last_request_ms.store(now_ms(), Ordering::Relaxed);
    }

    /// Returns whether programs are using the mount. Copying at full speed would then slow them down.
    pub(crate) fn is_in_use(&self) -> bool {
        now_ms().abs_diff(self.last_request_ms.load(Ordering::Relaxed)) < IN_USE_MS
    }

    /// Returns the bytes of sealed datafiles that wait to be pushed, not counting the copies that compaction wrote.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.catalog.unpushed(false).bytes
    }

    /// Returns whether sealed copies wait to be pushed.
    pub(crate) fn has_queued_copies(&self) -> bool {
        self.catalog.unpushed(true).bytes > self.queued_bytes()
    }

    /// Returns whether compaction must wait: a copy is still open, or copies are more than half of the bytes that wait
    /// to be pushed. So compaction gets at most half of the link.
    pub(crate) fn copies_must_wait(&self) -> bool {
        if self.open_data.read().values().any(|open| open.copies) {
            return true;
        }
        self.catalog.unpushed(true).bytes > 2 * self.queued_bytes()
    }

    /// Bytes of the copies that are open or closing.
    pub(crate) fn open_copy_bytes(&self) -> u64 {
        let open = self.open_data.read();
        let copies = open.values().filter(|open| open.copies);
        copies.map(|open| open.bytes()).sum()
    }

    /// Bytes of the disk that data could take if all committed data were evicted. `None` if that is unknown.
    pub(crate) fn disk_room(&self) -> Option<u64> {
        let space = self.media.space(self.dir.root()).ok()?;
        let committed = self.catalog.at(Stream::Data, Stage::Pushed);
        let evictable_bytes: u64 = committed.iter().map(|file| file.bytes).sum();
        Some((space.free_bytes + evictable_bytes).saturating_sub(reserve_bytes(space.total_bytes)))
    }

    /// Creates a datafile for copies of committed data. Its bytes do not count as unpushed.
    pub fn write_copies(self: &Arc<Self>) -> Result<CopyWriter, StoreError> {
        self.check_writable()?;
        Ok(CopyWriter {
            open: Some(self.new_data(true)?),
            store: Arc::clone(self),
        })
    }
}

impl CopyWriter {
    fn open(&self) -> &Arc<OpenData> {
        self.open.as_ref().expect("only `close` takes it")
    }

    /// Bytes written so far.
    pub fn bytes(&self) -> u64 {
        self.open().bytes()
    }

    /// Appends `data`, which must not be empty. The cache limit does not apply: an extent is copied whole, however
    /// large it is.
    pub fn append(&mut self, data: &[u8]) -> Result<DataExtent, StoreError> {
        self.store.check_writable()?;
        self.store
            .asking_for_room(self.store.check_disk(data.len() as u64))?;
        let open = self.open();
        let offset = open.bytes();
        open.append(data)?;
        Ok(DataExtent {
            datafile: open.id,
            offset,
            bytes: u32::try_from(data.len()).unwrap_or(u32::MAX),
            crc: crc32fast::hash(data),
        })
    }

    /// Writes what was appended to the disk now, so that little is left for the sync. After an error, the datafile must
    /// be dropped.
    pub fn write_out(&self) -> Result<(), StoreError> {
        let open = self.open();
        let written = open.file.write_out(0, open.bytes());
        written.map_err(|source| io_error("write", &open.path, source))
    }

    /// Closes the datafile, which is then sealed and pushed. Journal records that refer to it must be appended after
    /// this.
    pub fn close(mut self) -> Result<(), StoreError> {
        let open = Arc::clone(self.open());
        open.sync()
            .map_err(|source| io_error("sync", &open.path, source))?;
        open.unfinished_copy.store(false, Ordering::Release);
        self.open = None;
        self.store.sealer.close(Close::Data(open));
        Ok(())
    }
}

impl Drop for CopyWriter {
    fn drop(&mut self) {
        let Some(open) = self.open.take() else { return };
        self.store.open_data.write().remove(&open.id);
        if let Err(error) = self.store.media.remove(&open.path) {
            tracing::warn!(path = %open.path.display(), %error, "cannot remove an unfinished copy");
        }
    }
}
