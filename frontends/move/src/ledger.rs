//! What one run remembers: its totals, the paths that stay, its directories, and the names of files with hard links.
//!
//! The lists grow with the tree, so they are in a temporary table in the state directory of the mount.

use super::copied::MovedName;
use super::kept::Kept;
use super::reporter::MoveReporter;
use qsfs_admin::internal::TemporaryDir;
use qsfs_recovery::internal::ScratchTable;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

/// The first bytes of the keys of the three lists.
const STAYING: &[u8] = b"s";
const DIRECTORIES: &[u8] = b"d";
const LINKS: &[u8] = b"l";

/// The counts of one run.
#[derive(Debug, Clone, Copy, Default)]
pub struct MoveTotals {
    /// The moved files. Each hard link counts.
    pub moved: u64,
    /// The bytes of the moved files.
    pub moved_bytes: u64,
    /// The paths that stay because of a problem.
    pub left: u64,
}

/// A name that the walk has passed, with the file that it led to.
#[derive(Serialize, Deserialize)]
pub(super) struct NotedName {
    from: OsString,
    to: OsString,
    pub(super) device: u64,
    pub(super) inode: u64,
}

impl NotedName {
    pub(super) fn name(&self) -> MovedName {
        MovedName {
            from: self.from.clone().into(),
            to: self.to.clone().into(),
        }
    }
}

pub(super) struct MoveLedger<'a> {
    pub(super) reporter: &'a dyn MoveReporter,
    table: ScratchTable,
    /// The number of noted names, which keeps them in their order.
    noted: Cell<u64>,
    totals: Cell<MoveTotals>,
    _dir: TemporaryDir,
}

impl<'a> MoveLedger<'a> {
    pub(super) fn create(state_dir: &Path, reporter: &'a dyn MoveReporter) -> anyhow::Result<Self> {
        let dir = TemporaryDir::new(state_dir)?;
        // The directory above remains. After a move by root, the user of the mount must still be able to write it.
        if let (Some(parent), Ok(owner)) = (dir.path().parent(), state_dir.metadata()) {
            drop(lchown(parent, Some(owner.uid()), Some(owner.gid())));
        }
        Ok(Self {
            reporter,
            table: ScratchTable::create(&dir.path().join("move"))?,
            noted: Cell::default(),
            totals: Cell::default(),
            _dir: dir,
        })
    }

    pub(super) fn totals(&self) -> MoveTotals {
        self.totals.get()
    }

    pub(super) fn count_moved(&self, names: usize, bytes: u64) {
        self.totals.update(|totals| MoveTotals {
            moved: totals.moved + names as u64,
            moved_bytes: totals.moved_bytes + bytes,
            ..totals
        });
    }

    /// Notes that a path needs no further explanation when it is still there in the end.
    pub(super) fn note_staying(&self, path: &Path) -> anyhow::Result<()> {
        Ok(self.table.insert(&staying_key(path), &true)?)
    }

    pub(super) fn is_staying(&self, path: &Path) -> anyhow::Result<bool> {
        Ok(self.table.get(&staying_key(path))?.unwrap_or(false))
    }

    /// Reports a path that stays, without counting it as a problem.
    pub(super) fn skip(&self, path: &Path, why: impl Display) -> anyhow::Result<()> {
        self.reporter
            .notice(&format!("{} stays: {why}", path.display()));
        self.note_staying(path)
    }

    /// Reports a path that stays, and counts it if the reason is a problem.
    pub(super) fn leave(&self, path: &Path, why: &Kept) -> anyhow::Result<()> {
        self.totals.update(|totals| MoveTotals {
            left: totals.left + u64::from(!matches!(why, Kept::Configured)),
            ..totals
        });
        self.skip(path, why)
    }

    /// Reports the remaining names of a file that stays.
    pub(super) fn leave_file(&self, names: &[MovedName], why: &Kept) -> anyhow::Result<()> {
        let mut remaining = names
            .iter()
            .filter(|name| name.from.symlink_metadata().is_ok());
        let first = &remaining.next().unwrap_or(&names[0]).from;
        self.leave(first, why)?;
        let why = Kept::HardLink(first.clone());
        remaining.try_for_each(|name| self.leave(&name.from, &why))
    }

    pub(super) fn note_directory(&self, name: MovedName, found: &Metadata) -> anyhow::Result<()> {
        self.note(DIRECTORIES, name, found)
    }

    /// Returns the directories in the order in which they were noted.
    pub(super) fn directories(&self) -> impl Iterator<Item = anyhow::Result<NotedName>> {
        self.table.with_prefix(DIRECTORIES).map(|row| Ok(row?.1))
    }

    /// Notes a hard link in the source tree with this number.
    pub(super) fn note_link(
        &self,
        tree: usize,
        name: MovedName,
        found: &Metadata,
    ) -> anyhow::Result<()> {
        let file = [found.dev().to_be_bytes(), found.ino().to_be_bytes()].concat();
        self.note(&[LINKS, &tree.to_be_bytes(), &file].concat(), name, found)
    }

    /// Returns the hard links of a source tree. The links of one file follow each other.
    pub(super) fn links(&self, tree: usize) -> impl Iterator<Item = anyhow::Result<NotedName>> {
        let prefix = [LINKS, &tree.to_be_bytes()].concat();
        self.table.with_prefix(&prefix).map(|row| Ok(row?.1))
    }

    fn note(&self, prefix: &[u8], name: MovedName, found: &Metadata) -> anyhow::Result<()> {
        self.noted.update(|count| count + 1);
        let key = [prefix, &self.noted.get().to_be_bytes()].concat();
        let row = NotedName {
            from: name.from.into(),
            to: name.to.into(),
            device: found.dev(),
            inode: found.ino(),
        };
        Ok(self.table.insert(&key, &row)?)
    }
}

fn staying_key(path: &Path) -> Vec<u8> {
    [STAYING, path.as_os_str().as_bytes()].concat()
}
