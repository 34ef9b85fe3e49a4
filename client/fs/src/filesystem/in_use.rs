//! Passes the open files of a mount to the process that replaces the mount's process.

use super::FileSystem;
use super::open_files::SavedHandles;
use crate::namespace::Attributes;
use serde::{Deserialize, Serialize};

/// What a filesystem keeps only in memory about the inodes that programs use. Other versions of the program read the
/// serialized form.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct InodesInUse {
    handles: SavedHandles,
    removed: Vec<Attributes>,
    /// The number of write periods, without the current one.
    past_periods: u64,
}

impl FileSystem {
    /// Returns what [`Self::adopt`] needs. No request may be in progress.
    pub fn inodes_in_use(&self) -> InodesInUse {
        InodesInUse {
            handles: self.open_files.save(),
            removed: self.removed.all(),
            past_periods: self.past_periods(),
        }
    }

    /// Continues with the open files of another process. Call this before [`Self::start_writing`], which then keeps
    /// the open files that have no name, and begins the write period in which the other process was.
    pub fn adopt(&self, in_use: &InodesInUse) {
        self.open_files.restore(&in_use.handles);
        for (ino, directory) in in_use.handles.each() {
            self.snapshot_opened(ino, directory);
        }
        self.removed.restore(&in_use.removed);
        self.set_past_periods(in_use.past_periods);
    }
}
