//! Files that the writer has removed, and that programs on this follower may still use.
//!
//! A file is retained in memory for as long as it is open, and for [`RETAIN_FOR`] in any case, because the kernel may
//! have cached its name. If a file is not retained, the kernel gets ESTALE and looks the path up again. ESTALE alone
//! would not be enough: the kernel retries only once, and by then the writer may have removed the next file of this
//! name as well.

use super::local_copy::LocalCopy;
use crate::filesystem::open_files::OpenFiles;
use crate::namespace::apply::REAP_EXTENTS;
use crate::namespace::{Attributes, FileExtent, Ino, Namespace, NamespaceError};
use parking_lot::RwLock;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Minimum time for which a removed file is retained, even if it is not open.
const RETAIN_FOR: Duration = Duration::from_secs(5);
/// Memory limit for retained files. Above it, a file is retained only if it is open or is removed in several steps.
const MEMORY_BYTES_MAX: usize = 64 << 20;

/// Everything that the namespace knew about a file, directory or symlink before its removal.
#[derive(Debug)]
pub(in crate::filesystem) struct RetainedFile {
    attributes: Attributes,
    pub(in crate::filesystem) target: Option<Vec<u8>>,
    pub(in crate::filesystem) xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    extents: Vec<FileExtent>,
    /// Whether the file is known to be removed. False for a file that was retained as a precaution, until the
    /// checkpoint is loaded or the snapshot is restored.
    is_removed: AtomicBool,
    since: Instant,
    pub(super) copy: OnceLock<LocalCopy>,
}

impl RetainedFile {
    fn read(
        namespace: &Namespace,
        attributes: Attributes,
        is_removed: bool,
    ) -> Result<Self, NamespaceError> {
        let ino = attributes.ino;
        let mut xattrs = BTreeMap::new();
        for name in namespace.xattrs(ino)? {
            let value = namespace.xattr(ino, &name)?;
            xattrs.insert(name, value.unwrap_or_default());
        }
        Ok(Self {
            attributes,
            target: namespace.target(ino)?,
            xattrs,
            extents: namespace.extents_of(ino)?,
            is_removed: is_removed.into(),
            since: Instant::now(),
            copy: OnceLock::new(),
        })
    }

    pub(in crate::filesystem) fn attributes(&self) -> Attributes {
        match self.is_removed() {
            true => Attributes {
                nlink: 0,
                ..self.attributes
            },
            false => self.attributes,
        }
    }

    /// Returns at most `limit` extents that overlap `start..end`, in order.
    pub(in crate::filesystem) fn extents(
        &self,
        start: u64,
        end: u64,
        limit: usize,
    ) -> Vec<FileExtent> {
        let first = self.extents.partition_point(|extent| extent.end() <= start);
        let later = self.extents[first..].iter().copied();
        let overlapping = later.take_while(|extent| extent.start < end);
        overlapping.take(limit).collect()
    }

    /// Fills the buffer from the local copy, and returns false if the copy does not have these bytes.
    pub(in crate::filesystem) fn read_copy(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let copy = self.copy.get();
        copy.is_some_and(|copy| copy.read(offset, buffer))
    }

    fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }

    /// Whether the namespace removes the file in several steps. Between these steps, the namespace shows holes instead
    /// of the file's data.
    fn is_reaped_in_steps(&self) -> bool {
        self.extents.len() >= REAP_EXTENTS
    }

    fn memory_bytes(&self) -> usize {
        let xattrs = self.xattrs.iter();
        size_of::<Self>()
            + size_of_val(self.extents.as_slice())
            + self.target.as_ref().map_or(0, Vec::len)
            + xattrs
                .map(|(name, value)| name.len() + value.len())
                .sum::<usize>()
    }
}

#[derive(Debug, Default)]
struct Files {
    by_inode: HashMap<Ino, Arc<RetainedFile>>,
    memory_bytes: usize,
}

impl Files {
    fn insert(&mut self, file: RetainedFile) {
        self.memory_bytes += file.memory_bytes();
        self.by_inode.insert(file.attributes.ino, Arc::new(file));
    }

    fn remove(&mut self, ino: Ino) {
        let removed = self.by_inode.remove(&ino);
        self.memory_bytes -= removed.map_or(0, |file| file.memory_bytes());
    }
}

/// The retained files of a follower, by inode, with a limit on their memory.
#[derive(Debug, Default)]
pub(super) struct RetainedFiles(RwLock<Files>);

impl RetainedFiles {
    pub(super) fn get(&self, ino: Ino) -> Option<Arc<RetainedFile>> {
        self.0.read().by_inode.get(&ino).cloned()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.read().by_inode.is_empty()
    }

    fn all(&self) -> Vec<Arc<RetainedFile>> {
        self.0.read().by_inode.values().cloned().collect()
    }

    /// Returns the retained files that are known to be removed and are still open.
    pub(super) fn in_use(&self, open_files: &OpenFiles) -> Vec<Arc<RetainedFile>> {
        let mut files = self.all();
        files.retain(|file| file.is_removed() && open_files.is_open(file.attributes.ino));
        files
    }

    /// Retains a file that the namespace is about to remove.
    pub(super) fn retain_removed(
        &self,
        namespace: &Namespace,
        attributes: Attributes,
        is_open: bool,
    ) -> Result<(), NamespaceError> {
        if self.get(attributes.ino).is_none() {
            let file = RetainedFile::read(namespace, attributes, true)?;
            let mut files = self.0.write();
            if is_open || file.is_reaped_in_steps() || files.memory_bytes < MEMORY_BYTES_MAX {
                files.insert(file);
            }
        }
        Ok(())
    }

    /// Retains a file as a precaution. The next [`Self::settle`] finds out whether the file was really removed.
    pub(super) fn retain_until_settled(
        &self,
        namespace: &Namespace,
        attributes: Attributes,
    ) -> Result<(), NamespaceError> {
        if self.get(attributes.ino).is_none() {
            let file = RetainedFile::read(namespace, attributes, false)?;
            self.0.write().insert(file);
        }
        Ok(())
    }

    pub(super) fn is_unsettled(&self) -> bool {
        self.all().iter().any(|file| !file.is_removed())
    }

    /// Drops the retained files that have a name in the namespace, and marks the other retained files as removed. Even
    /// a file that was removed earlier can have a name again after a snapshot is restored.
    pub(super) fn settle(&self, namespace: &Namespace) -> Result<(), NamespaceError> {
        for file in self.all() {
            match namespace.attributes(file.attributes.ino)? {
                Some(found) if found.nlink > 0 => self.0.write().remove(found.ino),
                _ => file.is_removed.store(true, Ordering::Release),
            }
        }
        Ok(())
    }

    /// Drops the files that nobody needs any more. This call blocks.
    pub(super) fn expire(&self, namespace: &Namespace, open_files: &OpenFiles) {
        let mut due = self.all();
        due.retain(|file| {
            let is_gone = || matches!(namespace.attributes(file.attributes.ino), Ok(None));
            file.is_removed()
                && file.since.elapsed() > RETAIN_FOR
                && (!file.is_reaped_in_steps() || is_gone())
        });
        if due.is_empty() {
            return;
        }
        // Files are opened under this lock, so no file can be opened while we drop it. `due` outlives the lock, so that
        // local copies are deleted after the lock is released.
        namespace.while_locked(|| {
            let open = open_files.inodes();
            let mut files = self.0.write();
            let inodes = due.iter().map(|file| file.attributes.ino);
            for ino in inodes.filter(|ino| !open.contains(ino)) {
                files.remove(ino);
            }
        });
    }
}
