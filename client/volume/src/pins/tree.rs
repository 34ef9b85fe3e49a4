//! Finds the data of a file or tree in the namespace, and adds the data that operations give it later.
//!
//! A [`TreeData`] only grows. What was removed or overwritten stays in it until the tree is scanned again.
//! Invariant: once all edits are applied, the children of every known directory are known too.

use super::PinError;
use crate::data_ranges::DataRanges;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::namespace::{Attributes, Edits, FileExtent, Ino, Namespace, NamespaceError};
use qsfs_proto::ErrorKind;
use std::collections::HashMap;
use std::ops::ControlFlow;
use std::path::{Component, Path};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The maximum number of rows that are read at once, because operations wait in the meantime.
const PAGE_ROWS: usize = 512;

/// Finds a path relative to the root, also below the hidden directory of the snapshots. Symlinks are not followed.
pub(crate) fn resolve(filesystem: &FileSystem, path: &Path) -> Result<Option<Attributes>, FsError> {
    let mut found = filesystem.namespace().attributes(Ino::ROOT)?;
    for component in path.components() {
        if let (Component::Normal(name), Some(parent)) = (component, found) {
            found = match filesystem.lookup(parent.ino, name.as_encoded_bytes()) {
                Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NameTooLong) => {
                    None
                }
                found => found?,
            };
        }
    }
    Ok(found)
}

/// A set of inodes with one bit each, because the numbers within a tree are mostly consecutive.
#[derive(Debug, Default)]
struct InodeSet(HashMap<u64, u64>);

impl InodeSet {
    fn contains(&self, ino: Ino) -> bool {
        let word = self.0.get(&(ino.0 / 64));
        word.is_some_and(|word| word & (1 << (ino.0 % 64)) != 0)
    }

    /// Returns whether the inode is new.
    fn insert(&mut self, ino: Ino) -> bool {
        let is_new = !self.contains(ino);
        *self.0.entry(ino.0 / 64).or_default() |= 1 << (ino.0 % 64);
        is_new
    }
}

/// What is left to do in a scan.
enum ScanStep {
    /// Add an inode of this type.
    Inode(Ino, u32),
    /// Add the entries of a directory that come after this cookie.
    Entries(Ino, u64),
}

/// The inodes of a tree, and the data that its files refer to.
#[derive(Debug, Default)]
pub(super) struct TreeData {
    inodes: InodeSet,
    pub(super) files: u64,
    /// The bytes whose loss was accepted. They are not in `ranges`.
    pub(super) lost_bytes: u64,
    pub(super) ranges: Arc<DataRanges>,
}

impl TreeData {
    /// Scans the tree below `root`. Blocking.
    pub(super) fn scan(
        namespace: &Namespace,
        root: Ino,
        cancelled: &CancellationToken,
    ) -> Result<Self, PinError> {
        let mut tree = Self::default();
        tree.add(namespace, root, cancelled)?;
        Ok(tree)
    }

    /// Adds what the edits have given to this tree, and returns whether any of them concerns it. Blocking.
    pub(super) fn apply(
        &mut self,
        namespace: &Namespace,
        edits: &Edits,
        cancelled: &CancellationToken,
    ) -> Result<bool, PinError> {
        let mut is_concerned = false;
        // The extents come first, because a file that joins the tree below is read in its newest state anyway.
        for ((file, _), extent) in &edits.extents {
            if self.inodes.contains(*file) {
                is_concerned = true;
                extent.iter().for_each(|extent| self.add_extent(extent));
            }
        }
        for (directory, child) in &edits.names {
            if self.inodes.contains(*directory) {
                is_concerned = true;
                child.map_or(Ok(()), |child| self.add(namespace, child, cancelled))?;
            }
        }
        Ok(is_concerned)
    }

    fn add(
        &mut self,
        namespace: &Namespace,
        top: Ino,
        cancelled: &CancellationToken,
    ) -> Result<(), PinError> {
        let found = namespace.attributes(top)?;
        let mut steps = Vec::from_iter(found.map(|found| ScanStep::Inode(top, found.kind())));
        while let Some(step) = steps.pop() {
            if cancelled.is_cancelled() {
                return Err(PinError::Interrupted);
            }
            match step {
                ScanStep::Inode(ino, _) if !self.inodes.insert(ino) => {}
                ScanStep::Inode(ino, libc::S_IFDIR) => steps.push(ScanStep::Entries(ino, 0)),
                ScanStep::Inode(ino, libc::S_IFREG) => self.add_file(namespace, ino)?,
                ScanStep::Inode(..) => {}
                ScanStep::Entries(ino, after) => steps.extend(entries(namespace, ino, after)?),
            }
        }
        Ok(())
    }

    fn add_file(&mut self, namespace: &Namespace, file: Ino) -> Result<(), NamespaceError> {
        self.files += 1;
        let mut start = 0;
        loop {
            let page = namespace.extents(file, start, u64::MAX, PAGE_ROWS)?;
            page.iter().for_each(|extent| self.add_extent(extent));
            match page.get(PAGE_ROWS - 1) {
                Some(last) => start = last.end(),
                None => return Ok(()),
            }
        }
    }

    fn add_extent(&mut self, extent: &FileExtent) {
        if extent.is_lost() {
            self.lost_bytes += extent.bytes;
            return;
        }
        let range = extent.offset..extent.offset + extent.bytes;
        Arc::make_mut(&mut self.ranges).insert(extent.datafile, range);
    }
}

/// Returns the steps for one page of a directory, in the reverse order of their execution.
fn entries(
    namespace: &Namespace,
    directory: Ino,
    after: u64,
) -> Result<Vec<ScanStep>, NamespaceError> {
    let mut steps = Vec::new();
    namespace.entries(directory, after, false, &mut |entry, _| {
        steps.push(ScanStep::Inode(entry.ino, entry.kind));
        if steps.len() < PAGE_ROWS {
            return ControlFlow::Continue(());
        }
        steps.push(ScanStep::Entries(directory, entry.cookie));
        ControlFlow::Break(())
    })?;
    steps.reverse();
    Ok(steps)
}
