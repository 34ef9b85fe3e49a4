//! Finds the version that an earlier state has of a file, and decides whether the contents have changed since.
//!
//! The size and the mtime prove nothing, because some programs set the mtime back after they have written. No program
//! can set the ctime, but a rename changes it too. In that case, the journals between the two states decide.

use super::DiskError;
use super::volume::DiskVolume;
use crate::salvage::chain::MetaSpan;
use crate::scratch_table::{ScratchError, ScratchTable};
use qsfs_fs::namespace::{Action, Attributes, Ino, NamespaceError, Operation, TableError};
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::path::Path;

/// Stands for the files that a restore of a snapshot changes, which its operations do not name.
const UNNAMED_FILES: Ino = Ino(0);

/// Whether the contents of a file have changed since an earlier state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ContentChange {
    Unchanged,
    /// The file has its former size and mtime, but something was done to it, and no journal says what.
    Unknown,
    /// The file was written or replaced.
    Changed,
}

/// Returns the files whose contents an operation changes.
pub(super) fn written_by(operation: &Operation) -> impl Iterator<Item = Ino> {
    operation.actions().filter_map(|action| match action {
        Action::Write { ino, .. }
        | Action::Punch { ino, .. }
        | Action::Share { to: ino, .. }
        | Action::SetAttr {
            ino, size: Some(_), ..
        } => Some(*ino),
        Action::ContinueRestore => Some(UNNAMED_FILES),
        _ => None,
    })
}

/// Which files each journal has written. A journal is known by the sequence number of its last operation.
pub(crate) struct LaterWrites {
    table: ScratchTable,
    last_added: Option<(Ino, u64)>,
    /// The table has the writes of all operations after this one.
    known_after: u64,
}

fn key_of(ino: Ino, sequence: u64) -> Vec<u8> {
    [ino.0.to_be_bytes(), sequence.to_be_bytes()].concat()
}

impl LaterWrites {
    /// `head` is the last operation of the newest journal.
    pub(super) fn create(dir: &Path, head: u64) -> Result<Self, ScratchError> {
        Ok(Self {
            table: ScratchTable::create(dir)?,
            last_added: None,
            known_after: head,
        })
    }

    pub(super) fn add(&mut self, ino: Ino, journal_end: u64) -> Result<(), ScratchError> {
        if self.last_added.replace((ino, journal_end)) == Some((ino, journal_end)) {
            return Ok(());
        }
        self.table.insert(&key_of(ino, journal_end), &())
    }

    pub(super) fn add_operation(
        &mut self,
        operation: &Operation,
        journal_end: u64,
    ) -> Result<(), ScratchError> {
        written_by(operation).try_for_each(|ino| self.add(ino, journal_end))
    }

    /// Notes that all operations of a chain were added. Chains come from the newest to the oldest.
    pub(super) fn add_chain(&mut self, chain: &[MetaSpan]) {
        for span in chain.iter().rev() {
            if let Some(first) = span.first.filter(|_| span.last == self.known_after) {
                self.known_after = first - 1;
            }
        }
    }

    fn has_after(&self, ino: Ino, sequence: u64) -> Result<bool, ScratchError> {
        let from = Bound::Excluded(key_of(ino, sequence));
        let to = Bound::Included(key_of(ino, u64::MAX));
        Ok(self.table.first_key((from, to))?.is_some())
    }

    /// Compares an inode with what it was after the operation `sequence`.
    fn compare(
        &self,
        now: &Attributes,
        then: &Attributes,
        sequence: u64,
    ) -> Result<ContentChange, ScratchError> {
        let outline = |file: &Attributes| (file.size, file.allocated);
        Ok(if outline(now) != outline(then) {
            ContentChange::Changed
        } else if (now.ctime, now.mtime) == (then.ctime, then.mtime) {
            ContentChange::Unchanged
        } else if self.has_after(now.ino.today(), sequence)? {
            ContentChange::Changed
        } else if self.known_after <= sequence && !self.has_after(UNNAMED_FILES, sequence)? {
            ContentChange::Unchanged
        } else if now.mtime == then.mtime {
            ContentChange::Unknown
        } else {
            ContentChange::Changed
        })
    }
}

/// The files of a complete state, and what was written since.
pub(crate) struct EarlierFiles {
    pub(crate) volume: DiskVolume,
    pub(super) writes: LaterWrites,
}

const fn is_regular(file: &Attributes) -> bool {
    file.kind() == libc::S_IFREG
}

impl EarlierFiles {
    /// Returns what this state has under the inode of a later file.
    pub(crate) fn same_inode(
        &self,
        file: &Attributes,
    ) -> Result<Option<(Attributes, ContentChange)>, DiskError> {
        let namespace = self.volume.filesystem.namespace();
        let found = match namespace.attributes(file.ino) {
            // The file is in a snapshot that was made later.
            Err(NamespaceError::Table(TableError::SnapshotRemoved)) => {
                namespace.attributes(file.ino.today())?
            }
            found => found?,
        };
        // After a rollback, another file may have got the number.
        let Some(then) = found.filter(|found| is_regular(found) && found.btime == file.btime)
        else {
            return Ok(None);
        };
        let sequence = namespace.applied_sequence();
        Ok(Some((then, self.writes.compare(file, &then, sequence)?)))
    }

    /// Returns the version that this state has of a later file, which is at `path` in the directory `parent`.
    pub(crate) fn version_of(
        &self,
        file: &Attributes,
        parent: Ino,
        path: &Path,
    ) -> Result<Option<(Attributes, ContentChange)>, DiskError> {
        let namespace = self.volume.filesystem.namespace();
        let same_inode = match self.same_inode(file)? {
            Some((then, ContentChange::Changed)) => Some(then),
            None => None,
            found => return Ok(found),
        };
        // The name comes first, because the inode may have been the half-written temporary file of an editor.
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        let mut same_name = namespace.lookup(parent.today(), name)?.filter(is_regular);
        if same_name.is_none() {
            same_name = namespace.lookup_path(path)?.filter(is_regular);
        }
        Ok(same_name
            .or(same_inode)
            .map(|then| (then, ContentChange::Changed)))
    }
}
