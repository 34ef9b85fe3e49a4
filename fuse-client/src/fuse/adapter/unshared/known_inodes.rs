//! Takes the place of the requests to open and close, which the kernel does not send with the mount option `noopen`.
//!
//! Any inode that the kernel knows may be open. So a file counts as open from its first lookup, and a directory from
//! its first listing, until the kernel forgets the inode. The kernel forgets an unlinked file at its last close.

use parking_lot::Mutex;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{Ino, Time};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// There are at most as many entries as the kernel has inodes in memory.
#[derive(Debug, Default)]
pub(in crate::fuse) struct KnownInodes {
    /// The lookups of each regular file that the kernel has not forgotten. They are counted because a new lookup can
    /// overtake the request that forgets the earlier lookups.
    lookups: Mutex<HashMap<Ino, u64>>,
    /// The handle through which all programs list a directory. They must share it, because they all fill one cache in
    /// the kernel, and an older handle would leave out newer entries.
    listings: Mutex<HashMap<Ino, u64>>,
}

/// The contents of [`KnownInodes`], for the process that replaces this one.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::fuse) struct SavedKnownInodes {
    lookups: HashMap<Ino, u64>,
    listings: HashMap<Ino, u64>,
}

impl KnownInodes {
    pub(in crate::fuse) fn save(&self) -> SavedKnownInodes {
        SavedKnownInodes {
            lookups: self.lookups.lock().clone(),
            listings: self.listings.lock().clone(),
        }
    }

    pub(in crate::fuse) fn restore(&self, saved: &SavedKnownInodes) {
        self.lookups.lock().clone_from(&saved.lookups);
        self.listings.lock().clone_from(&saved.listings);
    }

    /// Counts the first lookup of a file that was opened when it was created.
    pub(super) fn created(&self, file: Ino) {
        *self.lookups.lock().entry(file).or_default() += 1;
    }

    /// Counts a lookup of a regular file. Call this before the kernel gets the answer.
    pub(super) fn looked_up(&self, filesystem: &FileSystem, file: Ino) -> Result<(), FsError> {
        match self.lookups.lock().entry(file) {
            Entry::Occupied(mut known) => *known.get_mut() += 1,
            Entry::Vacant(unknown) => {
                filesystem.open(file)?;
                unknown.insert(1);
            }
        }
        Ok(())
    }

    /// Returns the handle for listing a directory.
    pub(super) fn listing(&self, filesystem: &FileSystem, directory: Ino) -> Result<u64, FsError> {
        Ok(match self.listings.lock().entry(directory) {
            Entry::Occupied(open) => *open.get(),
            Entry::Vacant(closed) => *closed.insert(filesystem.opendir(directory)?),
        })
    }

    /// Takes back `count` lookups, and closes the inode if none remain. Returns whether none remain.
    pub(super) fn forget(&self, filesystem: &FileSystem, ino: Ino, count: u64) -> bool {
        if let Some(handle) = self.listings.lock().remove(&ino) {
            filesystem.releasedir(handle);
        }
        match self.lookups.lock().entry(ino) {
            Entry::Vacant(_) => return true,
            Entry::Occupied(mut known) if *known.get() > count => {
                *known.get_mut() -= count;
                return false;
            }
            Entry::Occupied(known) => known.remove(),
        };
        if let Err(error) = filesystem.release(ino, Time::now()) {
            tracing::warn!(ino = ino.0, %error, "cannot free the space of a removed file; the next mount tries again");
        }
        true
    }
}
