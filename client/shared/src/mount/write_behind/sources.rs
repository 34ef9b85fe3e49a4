//! Keeps the files from being removed or overwritten here whose copies may be in work that has failed.
//!
//! In `cp -r old new && rm -r old`, the first removal waits for the queue, and fails with it. But `rm` goes on with the
//! next file, and may even begin after the failure. Refusing all removals would keep a full volume full. So the mount
//! refuses those of its *sources*: the files that programs here have read while the work was made.

use super::waits::QueueFailure;
use crate::mount::{Result, SharedMount};
use crate::seeded_bugs::SeededBug;
use qsfs_fs::namespace::Ino;
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

/// A file counts as a source if it was read at most this long before the oldest queued operation.
const READ_BEFORE_MAX: Duration = Duration::from_secs(60);
/// The limit on the remembered files. A queue holds a tenth as many.
const SOURCES_MAX: usize = 1 << 20;
/// The file beside the queue in which the next process finds the sources. It has 8 bytes for each.
const SOURCES_FILE: &str = "sources";
/// That file is written anew when it has twice as many numbers as it needs, and this many more.
const SAVED_SURPLUS: usize = 1024;

/// The files that were read lately.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// When each was last read.
    read_at: HashMap<Ino, Duration>,
    /// Those that [`SOURCES_FILE`] lacks.
    unsaved: Vec<Ino>,
    /// How many numbers that file has, or `None` if it must be written anew.
    saved: Option<usize>,
}

impl Sources {
    fn add(&mut self, ino: Ino, now: Duration) {
        if self.read_at.len() < SOURCES_MAX
            && self.read_at.insert(ino, now).is_none()
            && let Some(saved) = self.saved
        {
            self.unsaved.push(ino);
            if saved + self.unsaved.len() > 2 * self.read_at.len() + SAVED_SURPLUS {
                self.forget_file();
            }
        }
    }

    /// Forgets the files that cannot be sources of operations that were made from `oldest` on.
    pub(super) fn forget_before(&mut self, oldest: Duration) {
        self.read_at
            .retain(|_, read_at| *read_at + READ_BEFORE_MAX > oldest);
    }

    pub(super) fn all(&self) -> BTreeSet<Ino> {
        self.read_at.keys().copied().collect()
    }

    /// Makes the next [`Self::save`] write all sources, as a new queue needs.
    pub(super) fn forget_file(&mut self) {
        (self.saved, self.unsaved) = (None, Vec::new());
    }

    /// Keeps the sources in the directory of the queue. Like the queue, they are not synced. Blocking.
    pub(super) fn save(&mut self, dir: &Path) -> io::Result<()> {
        if self.saved.is_some() && self.unsaved.is_empty() {
            return Ok(());
        }
        let (path, unsaved) = (dir.join(SOURCES_FILE), std::mem::take(&mut self.unsaved));
        let encode = |ino: &Ino| ino.0.to_le_bytes();
        // After a failure, the file is written anew.
        self.saved = Some(match self.saved.take() {
            Some(saved) => {
                let bytes = Vec::from_iter(unsaved.iter().flat_map(encode));
                File::options().append(true).open(path)?.write_all(&bytes)?;
                saved + unsaved.len()
            }
            None => {
                let new = path.with_extension("new");
                fs::write(&new, Vec::from_iter(self.read_at.keys().flat_map(encode)))?;
                fs::rename(new, path)?;
                self.read_at.len()
            }
        });
        Ok(())
    }

    /// Takes over the sources of the queue that a former process has left. Blocking.
    pub(super) fn load(&mut self, dir: &Path, now: Duration) -> io::Result<()> {
        let bytes = match fs::read(dir.join(SOURCES_FILE)) {
            // Version 0.10.0 did not keep them.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        for number in bytes.as_chunks().0 {
            self.add(Ino(u64::from_le_bytes(*number)), now);
        }
        Ok(())
    }
}

impl SharedMount {
    /// Notes that a program has read a file, or has found one that has no contents to read.
    pub(in crate::mount) fn note_source(&self, ino: Ino) {
        if self.options.write_behind {
            self.write_behind.sources.lock().add(ino, self.host.now());
        }
    }

    /// Whether queued work may hold a copy of this file.
    pub(in crate::mount) fn may_be_source(&self, ino: Ino) -> bool {
        let sources = &self.write_behind.sources.lock().read_at;
        sources.contains_key(&ino) || sources.len() >= SOURCES_MAX
    }

    /// Whether a write at this offset replaces bytes of a file that may be a source. `None` appends. Blocking.
    pub(in crate::mount) fn overwrites_source(&self, ino: Ino, offset: Option<u64>) -> bool {
        let size = || Some(self.filesystem_of(ino)?.getattr(ino).ok()?.size);
        offset.is_some_and(|offset| {
            (self.may_be_source(ino) || self.is_source_of_stranded(ino))
                && size().is_none_or(|size| offset < size)
        })
    }

    /// Fails if a write at this offset must not be sent.
    pub(in crate::mount) fn check_write(&self, ino: Ino, offset: Option<u64>) -> Result<()> {
        match self.write_behind.has_failed() && self.overwrites_source(ino, offset) {
            true => self.check_not_source(ino, false),
            false => Ok(()),
        }
    }

    /// Notes that a queued change removes, empties or overwrites a file in the tree with this root.
    pub(super) fn note_destroyed(&self, root: Ino, ino: Ino) {
        let is_source = self.write_behind.sources.lock().read_at.contains_key(&ino);
        if let Some(tree) = self.write_behind.state.lock().trees.get_mut(&root) {
            tree.may_have_removed_source |= is_source;
        }
    }

    /// Fails if a change must not destroy this file. One that `is_queued` cannot overtake blocked work.
    pub(in crate::mount) fn check_not_source(&self, ino: Ino, is_queued: bool) -> Result<()> {
        if !self.write_behind.has_failed() || SeededBug::RemovesSources.is_seeded() {
            return Ok(());
        }
        let blocked = {
            let state = self.write_behind.state.lock();
            (state.blocked).filter(|_| !is_queued && state.blocked_sources.contains(&ino))
        };
        let failure = match blocked {
            _ if self.is_source_of_stranded(ino) => QueueFailure::Stranded,
            Some(errno) => QueueFailure::Blocked(errno),
            None => return Ok(()),
        };
        tracing::warn!(
            ino = ino.0,
            "a file is not removed or overwritten, because it was read here just before write-behind could not send \
             what may be its copy; see `qsfs cache status`, or change the file on another machine"
        );
        Err(failure.into())
    }
}
