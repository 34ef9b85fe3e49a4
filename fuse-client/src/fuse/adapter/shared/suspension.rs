//! Passes what the adapter of a shared mount knows to the process that replaces this one.

use super::Shared;
use super::directories::{Directories, SavedNode};
use super::locks::{AskedLock, answer_inherited};
use crate::fuse::invalidator::outdate_mappings;
use crate::replace::InheritedMount;
use fuser::Errno;
use qsfs_shared::internal::SavedHandle;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::fuse) struct SavedShared {
    directories: Vec<SavedNode>,
    handles: Vec<(u64, SavedHandle)>,
    last_handle: u64,
    asked_locks: Vec<AskedLock>,
    #[serde(default)]
    local_listings: Vec<u64>,
}

impl Shared {
    /// The mount must be paused.
    pub(in crate::fuse) fn save(&self) -> SavedShared {
        let handles = self.handles.lock();
        let handles = handles
            .iter()
            .map(|(number, handle)| (*number, SavedHandle::of(handle)));
        SavedShared {
            directories: self.directories.lock().save(),
            handles: handles.collect(),
            last_handle: self.last_handle.load(Ordering::Relaxed),
            asked_locks: self.lock_requests.save(),
            local_listings: self.listings.save(),
        }
    }

    /// Continues the mount of another process. No request may have been read yet.
    pub(in crate::fuse) fn resume(&self, inherited: &Arc<InheritedMount>) {
        let Some(saved) = &inherited.connection.shared else {
            return;
        };
        *self.directories.lock() = Directories::restore(&saved.directories);
        let handles = saved
            .handles
            .iter()
            .filter_map(|(number, handle)| Some((*number, Arc::new(handle.restore(&self.mount)?))));
        *self.handles.lock() = handles.collect();
        self.last_handle.store(saved.last_handle, Ordering::Relaxed);
        self.listings.restore(&saved.local_listings);
        if let Some(filesystem) = self.mount.filesystem() {
            outdate_mappings(&filesystem);
        }
        for asked in saved.asked_locks.iter().copied() {
            let inherited = Arc::clone(inherited);
            let answer = move |outcome| answer_inherited(&inherited.device, asked.source, outcome);
            match self.handle(fuser::FileHandle(asked.handle)) {
                Ok(handle) => self.lock_requests.begin(asked, handle, answer),
                Err(_) => answer(Err(Errno::EBADF)),
            }
        }
    }
}
