//! Keeps the files from being removed here whose copies may be in work that has failed.
//!
//! In `cp -r old new && rm -r old`, the first removal waits for the queue, and fails with it. But `rm` goes on with the
//! next file, and may even begin after the failure. Refusing all removals would keep a full volume full. So the mount
//! refuses those of its *sources*: the files that programs here have read while the work was made.

use super::waits::QueueFailure;
use crate::mount::{Result, SharedMount};
use crate::seeded_bugs::SeededBug;
use qsfs_fs::namespace::Ino;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// A file counts as a source if it was read at most this long before the oldest queued operation.
const READ_BEFORE_MAX: Duration = Duration::from_secs(60);
/// The limit on the remembered files. A queue holds a tenth as many.
const SOURCES_MAX: usize = 1 << 20;

/// When each file was last read.
#[derive(Debug, Default)]
pub(super) struct Sources(HashMap<Ino, Duration>);

impl Sources {
    /// Forgets the files that cannot be sources of operations that were made from `oldest` on.
    pub(super) fn forget_before(&mut self, oldest: Duration) {
        self.0
            .retain(|_, read_at| *read_at + READ_BEFORE_MAX > oldest);
    }

    pub(super) fn all(&self) -> BTreeSet<Ino> {
        self.0.keys().copied().collect()
    }
}

impl SharedMount {
    /// Notes that a program has read a file, or has found one that has no contents to read.
    pub(in crate::mount) fn note_source(&self, ino: Ino) {
        if self.options.write_behind {
            let (now, sources) = (self.host.now(), &mut self.write_behind.sources.lock().0);
            if sources.len() < SOURCES_MAX {
                sources.insert(ino, now);
            }
        }
    }

    /// Whether queued work may hold a copy of this file.
    pub(in crate::mount) fn may_be_source(&self, ino: Ino) -> bool {
        let sources = &self.write_behind.sources.lock().0;
        sources.contains_key(&ino) || sources.len() >= SOURCES_MAX
    }

    /// Notes that a queued change removes or empties a file in the tree with this root.
    pub(super) fn note_destroyed(&self, root: Ino, ino: Ino) {
        let is_source = self.write_behind.sources.lock().0.contains_key(&ino);
        if let Some(tree) = self.write_behind.state.lock().trees.get_mut(&root) {
            tree.may_have_removed_source |= is_source;
        }
    }

    /// Fails if a change must not remove or empty this file. One that `is_queued` cannot overtake blocked work.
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
            "a file is not removed, because it was read here just before write-behind could not send what may be its \
             copy; see `qsfs cache status`, or remove the file on another machine"
        );
        Err(failure.into())
    }
}
