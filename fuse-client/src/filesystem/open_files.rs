//! State of open files and directories.
//!
//! Contains the number of handles per inode, because an unlinked file exists until its last close, the position of
//! sequential readers, and how far an open directory is listed. Like the kernel's handles, it is lost when the process
//! ends.

use crate::namespace::Ino;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default, Clone, Copy)]
struct OpenFile {
    /// The file began without a name, and may get one.
    unnamed: bool,
    count: u64,
    /// The file lost its last name while it was open.
    orphan: bool,
    /// End of the last read.
    read_end: u64,
    /// Number of successive reads that continued the previous one.
    sequential: u32,
    /// End of the range that was already requested as read-ahead.
    ahead: u64,
}

/// Open files by inode, open directories by handle.
#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    files: Mutex<HashMap<Ino, OpenFile>>,
    /// Greatest cookie that each directory handle lists.
    directories: Mutex<HashMap<u64, u64>>,
    next_directory: AtomicU64,
}

impl OpenFiles {
    pub(super) fn open(&self, ino: Ino) {
        self.files.lock().entry(ino).or_default().count += 1;
    }

    /// Marks an open file that was created without a name.
    pub(super) fn mark_unnamed(&self, ino: Ino) {
        if let Some(file) = self.files.lock().get_mut(&ino) {
            (file.orphan, file.unnamed) = (true, true);
        }
    }

    /// Whether the file is open, was created without a name, and has not lost one since.
    pub(super) fn is_unnamed(&self, ino: Ino) -> bool {
        self.files.lock().get(&ino).is_some_and(|file| file.unnamed)
    }

    /// Closes a handle. Returns true if it was the last one of a file without names.
    pub(super) fn close(&self, ino: Ino) -> bool {
        let mut files = self.files.lock();
        let Some(file) = files.get_mut(&ino) else {
            return false;
        };
        file.count = file.count.saturating_sub(1);
        if file.count > 0 {
            return false;
        }
        files.remove(&ino).is_some_and(|file| file.orphan)
    }

    /// Marks a file that loses its last name. Returns true if it is not open and can be removed at once.
    pub(super) fn orphan(&self, ino: Ino) -> bool {
        match self.files.lock().get_mut(&ino) {
            Some(file) => {
                (file.orphan, file.unnamed) = (true, false);
                false
            }
            None => true,
        }
    }

    /// Records a read of data that was not local. Returns the range to read ahead if the file is read sequentially.
    pub(super) fn read_ahead(
        &self,
        ino: Ino,
        start: u64,
        end: u64,
        window: u64,
    ) -> Option<(u64, u64)> {
        let mut files = self.files.lock();
        let file = files.get_mut(&ino)?;
        // The kernel's own read-ahead sends several requests at once, in any order.
        let near = start <= file.read_end.saturating_add(window)
            && end.saturating_add(window) >= file.read_end;
        file.sequential = if near {
            file.sequential.saturating_add(1)
        } else {
            file.ahead = 0;
            0
        };
        file.read_end = if near { file.read_end.max(end) } else { end };
        if file.sequential < 2 {
            return None;
        }
        let (from, to) = (
            file.read_end.max(file.ahead),
            file.read_end.saturating_add(window),
        );
        // At least half a window at a time, so that hints are few and large.
        (to.saturating_sub(from) >= window / 2).then(|| {
            file.ahead = to;
            (from, to)
        })
    }

    pub(super) fn open_directory(&self, limit: u64) -> u64 {
        let handle = self.next_directory.fetch_add(1, Ordering::Relaxed);
        self.directories.lock().insert(handle, limit);
        handle
    }

    pub(super) fn close_directory(&self, handle: u64) {
        self.directories.lock().remove(&handle);
    }

    /// Returns the greatest cookie that the handle lists. Rewinding the directory updates it.
    pub(super) fn directory_limit(&self, handle: u64, offset: u64, newest: u64) -> u64 {
        match self.directories.lock().get_mut(&handle) {
            Some(limit) => {
                if offset == 0 {
                    *limit = newest;
                }
                *limit
            }
            None => newest,
        }
    }
}
