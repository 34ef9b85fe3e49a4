//! Attributes of removed inodes that the kernel still uses: open or current directories, and unlinked files held with
//! `O_PATH`.
//!
//! Keeping these attributes lets `fstat` work as on other filesystems. An entry is dropped when the kernel forgets the
//! inode. Open files without a name are not listed here, because they still exist in the namespace.

use super::{AttributeChange, Caller, TimeChange};
use crate::namespace::{Attributes, Ino};
use parking_lot::Mutex;
use std::collections::HashMap;

/// The attributes of removed inodes. There are at most as many entries as the kernel has inodes in memory.
#[derive(Debug, Default)]
pub(super) struct RemovedInodes(Mutex<HashMap<Ino, Attributes>>);

impl RemovedInodes {
    /// Records the attributes of an inode that is about to lose its last name. If the removal fails, the entry does no
    /// harm, because the namespace is searched first.
    pub(super) fn note(&self, last: &Attributes, caller: Caller) {
        let gone = Attributes {
            nlink: 0,
            ctime: caller.now,
            ..*last
        };
        self.0.lock().insert(last.ino, gone);
    }

    pub(super) fn all(&self) -> Vec<Attributes> {
        self.0.lock().values().copied().collect()
    }

    pub(super) fn restore(&self, all: &[Attributes]) {
        *self.0.lock() = all.iter().map(|gone| (gone.ino, *gone)).collect();
    }

    pub(super) fn get(&self, ino: Ino) -> Option<Attributes> {
        self.0.lock().get(&ino).copied()
    }

    pub(super) fn change(
        &self,
        ino: Ino,
        change: &AttributeChange,
        caller: Caller,
    ) -> Option<Attributes> {
        let time = |change: TimeChange| match change {
            TimeChange::Now => caller.now,
            TimeChange::At(time) => time,
        };
        let mut removed = self.0.lock();
        let gone = removed.get_mut(&ino)?;
        if let Some(mode) = change.mode {
            gone.mode = gone.kind() | (mode & 0o7777);
        }
        gone.uid = change.uid.unwrap_or(gone.uid);
        gone.gid = change.gid.unwrap_or(gone.gid);
        gone.atime = change.atime.map_or(gone.atime, time);
        gone.mtime = change.mtime.map_or(gone.mtime, time);
        gone.ctime = caller.now;
        Some(*gone)
    }

    pub(super) fn forget(&self, ino: Ino) {
        self.0.lock().remove(&ino);
    }
}
