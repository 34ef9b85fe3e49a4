//! Makes large writes and reads cheap for a mount whose files the kernel caches.
//!
//! Such a mount would have each byte in the page cache twice, as a part of its file and of its datafile. So the pages
//! of a datafile that a burst has filled are dropped, and long reads of datafiles that are not cached bypass the cache.
//!
//! Invariant: pages are dropped only after the datafile is sealed, because the repair of a failed sync needs them.

use super::LocalStore;
use super::bursts::{LARGE_WRITE_BYTES, WriteBurst};
use super::catalog::LocalFile;
use parking_lot::Mutex;
use qsfs_disk::media::OpenMode;
use qsfs_proto::clock::now_ms;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// Shorter reads use the page cache, because they need its read-ahead.
const LONG_READ_BYTES: usize = 512 << 10;
/// Only this many of the newest datafiles are assumed to be still in the page cache.
const CACHED_DATAFILES_MAX: usize = 256;

/// How often the bytes of a datafile are probably in the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CachedCopies {
    /// The kernel does not keep the parts of pages that small writes fill, so reads still need the datafile.
    One,
    Two,
}

#[derive(Debug, Default)]
pub(super) struct Streaming {
    is_enabled: AtomicBool,
    burst: Mutex<WriteBurst>,
    /// The datafiles that this process has written, and whose pages it has not dropped.
    cached: Mutex<BTreeMap<DatafileId, CachedCopies>>,
}

impl Streaming {
    pub(super) fn note_write(&self, bytes: usize) {
        if bytes >= LARGE_WRITE_BYTES && self.is_enabled.load(Ordering::Relaxed) {
            self.burst.lock().note_write(now_ms(), bytes as u64);
        }
    }

    pub(super) fn note_created(&self, id: DatafileId) {
        let mut cached = self.cached.lock();
        cached.insert(id, CachedCopies::One);
        if cached.len() > CACHED_DATAFILES_MAX {
            cached.pop_first();
        }
    }

    pub(super) fn note_full(&self, id: DatafileId) {
        if self.burst.lock().is_running(now_ms()) {
            self.cached.lock().insert(id, CachedCopies::Two);
        }
    }

    /// Whether a read of a sealed datafile should bypass the page cache.
    pub(super) fn reads_uncached(&self, id: DatafileId, bytes: usize) -> bool {
        bytes >= LONG_READ_BYTES
            && self.is_enabled.load(Ordering::Relaxed)
            && !self.cached.lock().contains_key(&id)
    }
}

impl LocalStore {
    /// Declares that the kernel keeps the contents of files, and that no write waits for another machine.
    pub(crate) fn enable_streaming(&self) {
        self.streaming.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Notes that somebody waits for the push of all that is written so far.
    pub(crate) fn hurry_push(&self) {
        self.streaming.burst.lock().note_awaited(self.last_id());
    }

    /// Whether the push of this datafile should not begin yet, in favour of a program that writes.
    pub(crate) fn push_gives_way(&self, file: &LocalFile) -> bool {
        self.backlog.may_give_way()
            && self
                .streaming
                .burst
                .lock()
                .goes_before(now_ms(), file.name.id, file.first_byte_ms)
    }

    /// Whether [`Self::push_gives_way`] may be true for any datafile.
    pub(crate) fn push_may_give_way(&self) -> bool {
        self.backlog.may_give_way() && self.streaming.burst.lock().is_young(now_ms())
    }

    /// Drops the pages of a sealed datafile if the kernel has its bytes twice. Blocking.
    pub(crate) fn drop_second_copy(&self, file: &LocalFile) {
        let mut cached = self.streaming.cached.lock();
        if cached.get(&file.name.id) != Some(&CachedCopies::Two) {
            return;
        }
        cached.remove(&file.name.id);
        drop(cached);
        if let Ok(open) = self.media.open(&self.path_of(file), OpenMode::Read) {
            open.drop_cached();
        }
    }
}
