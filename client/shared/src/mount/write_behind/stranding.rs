//! Moves queued work that can never be sent into the state directory, and refuses to confirm it.

use super::Stage;
use super::aside::{StrandedInodes, TreePlace, stranded_trees};
use super::export::{INCOMPLETE_SUFFIX, TreeExport, histories};
use super::queue::{Entry, Queue};
use super::waits::QueueFailure;
use crate::blocking;
use crate::error::SharedError;
use crate::mount::{FileHandle, Result, SharedMount, WRITE_BYTES_MAX};
use crate::seeded_bugs::SeededBug;
use qsfs_fs::filesystem::{FsError, Seek};
use qsfs_fs::namespace::{Action, Ino};
use qsfs_fs::store_api::StoreError;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Why queued work can never be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Cause {
    #[error(
        "another machine has taken over their directory, or one with earlier work, while this mount was cut off"
    )]
    Taken,
    #[error("the volume has no space for them, and another change needs their directory")]
    NoSpace,
    #[error("the volume has gone back to an earlier state")]
    Rollback,
    #[error("the queue is damaged; check the disk of the state directory")]
    Damage,
}

/// The stranded work of one tree, until the user has exported or discarded it.
#[derive(Debug)]
pub(super) struct StrandedWork {
    dir: PathBuf,
    is_written: bool,
    inodes: StrandedInodes,
}

/// A tree whose work is on its way into the state directory.
struct Stranding {
    root: Ino,
    name: Vec<u8>,
    place: TreePlace,
    export: TreeExport,
    /// The files of which the export needs what the volume has. They are open, so that nobody can remove their bytes.
    bases: Vec<FileHandle>,
}

fn cannot_keep(aside: &Path, source: io::Error) -> SharedError {
    let path = aside.display().to_string();
    FsError::from(StoreError::Io {
        step: "keep unsent changes in",
        path,
        source,
    })
    .into()
}

fn may_destroy(entry: &Entry, sources: &BTreeSet<Ino>) -> bool {
    entry
        .operation()
        .is_some_and(|operation| match operation.action {
            Action::Unlink { .. }
            | Action::Rmdir { .. }
            | Action::Rename { .. }
            | Action::SetAttr { size: Some(_), .. } => true,
            Action::Write { ino, .. } | Action::Punch { ino, .. } => sources.contains(&ino),
            _ => false,
        })
}

/// Returns the trees that must be stranded with these, each with the position of its first operation. A tree in which
/// something is removed behind stranded work is among them, because that work may have been the copy, unless the tree
/// is `independent`.
fn with_dependents(
    queue: &Queue,
    roots: &BTreeSet<Ino>,
    (independent, sources): (&BTreeSet<Ino>, &BTreeSet<Ino>),
) -> BTreeMap<Ino, u64> {
    let mut entries = queue.entries_after(0, |_| true);
    entries.retain(|entry| !entry.is_cancelled());
    let behind = entries
        .iter()
        .skip_while(|entry| !roots.contains(&entry.root));
    let stranded = behind.filter(|entry| {
        roots.contains(&entry.root)
            || (!independent.contains(&entry.root) && may_destroy(entry, sources))
    });
    let stranded = BTreeSet::from_iter(stranded.map(|entry| entry.root));
    let of_stranded = entries
        .iter()
        .filter(|entry| stranded.contains(&entry.root));
    of_stranded
        .rev()
        .map(|entry| (entry.root, entry.position))
        .collect()
}

impl SharedMount {
    /// Learns of the stranded work that earlier processes have left. Blocking.
    pub(in crate::mount) fn load_stranded(&self) {
        let trees = self
            .host
            .queue_place()
            .map(|place| stranded_trees(&place.aside));
        for (dir, _) in trees.into_iter().flatten() {
            if let Some(inodes) = StrandedInodes::load(&dir) {
                let work = StrandedWork {
                    dir,
                    is_written: true,
                    inodes,
                };
                self.write_behind.state.lock().stranded.push(work);
                self.write_behind.has_failed.store(true, Ordering::Release);
            }
        }
    }

    /// Moves the queued work of these trees aside, and makes all that waits for it or has written it fail. Nothing of
    /// the queue may be on its way to the leader.
    pub(super) async fn strand(self: &Arc<Self>, roots: BTreeSet<Ino>, cause: Cause) -> Result<()> {
        let queue = self.write_behind.state.lock().queue.clone();
        let (Some(queue), Some(place)) = (queue, self.host.queue_place()) else {
            return Ok(());
        };
        let mut strandings = Vec::new();
        let mut outcome = self
            .begin_strandings((&queue, &place.aside), roots, cause, &mut strandings)
            .await;
        self.write_behind.state.lock().stranding_sources = None;
        for stranding in strandings {
            let Stranding {
                root,
                name,
                place: tree,
                mut export,
                bases,
            } = stranding;
            for base in bases {
                if outcome.is_ok() {
                    outcome = self.copy_base(&base, &mut export).await;
                }
                self.release(&base).await;
            }
            // Nothing is dropped before it is on the disk.
            outcome = outcome.and_then(|()| {
                let finish = || {
                    export
                        .finish(&queue, &name)
                        .and_then(|n| tree.publish().map(|()| n))
                };
                let incomplete =
                    blocking(finish).map_err(|error| cannot_keep(&place.aside, error))?;
                queue.cancel(root);
                self.note_kept(&tree.dir, incomplete, cause);
                Ok(())
            });
        }
        outcome
    }

    /// Adds to `strandings`, and lets other machines have the trees.
    async fn begin_strandings(
        self: &Arc<Self>,
        (queue, aside): (&Queue, &Path),
        roots: BTreeSet<Ino>,
        cause: Cause,
        strandings: &mut Vec<Stranding>,
    ) -> Result<()> {
        let behind = &self.write_behind;
        let sources = Arc::new(behind.sources.lock().all());
        behind.has_failed.store(true, Ordering::Release);
        // From here on, no source can be removed in any tree.
        behind.state.lock().stranding_sources = Some(Arc::clone(&sources));
        // A removal that has passed its check is in the queue after this.
        blocking(|| drop(behind.changing.lock()));
        let independent = {
            let trees = &behind.state.lock().trees;
            let independent = trees
                .iter()
                .filter(|(_, tree)| !tree.may_have_removed_source);
            independent.map(|(root, _)| *root).collect()
        };
        let firsts = blocking(|| with_dependents(queue, &roots, (&independent, &sources)));
        self.end_trees(&Vec::from_iter(firsts.keys().copied()))
            .await;
        self.fail_waits(firsts.values().min().copied(), QueueFailure::Stranded);
        self.renew_link().await;
        // Other machines must not take what has arrived for the whole, once they have the trees.
        match self.send_marks().await {
            Err(error @ SharedError::Unavailable(_)) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "the parts of stranded files are not marked as incomplete")
            }
            Ok(()) => {}
        }
        let replica = self.view().await?.filesystem;
        let sent = behind.state.lock().done;
        let trees = blocking(|| histories(queue, &firsts.keys().copied().collect()));
        let mut trees = trees.map_err(|error| cannot_keep(aside, error))?;
        for (&root, &first) in &firsts {
            let place = TreePlace::new(aside, queue, first);
            let (tree, dir) = (
                (root, trees.remove(&root).unwrap_or_default()),
                place.unfinished.clone(),
            );
            let export = blocking(|| TreeExport::begin(tree, sent, Some(replica.namespace()), dir));
            let export = export.map_err(|error| cannot_keep(aside, error))?;
            let is_usable = |ino: &Ino| {
                let is_base = |file| cause != Cause::Taken || export.is_unchanged(&file);
                replica.getattr(*ino).is_ok_and(is_base) && replica.open(*ino).is_ok()
            };
            // After a rollback, the files of the volume lack more than the queue has.
            let usable = export.missing_bases().into_iter();
            let usable = usable.filter(|ino| cause != Cause::Rollback && is_usable(ino));
            let inodes = export.unsent_inodes();
            for &ino in &inodes {
                if replica
                    .getattr(ino)
                    .is_ok_and(|file| file.kind() == libc::S_IFDIR)
                {
                    continue;
                }
                self.failed_files.lock().add_in(ino, Some(root), libc::EIO);
                self.open_file(ino).inspect(|file| file.lose_locks());
            }
            let bases = usable.map(|ino| self.add_handle(ino)).collect();
            let inodes = StrandedInodes {
                unsent: inodes,
                sources: Arc::clone(&sources),
            };
            if let Err(error) = blocking(|| inodes.save(&place.dir)) {
                tracing::warn!(%error, "the next mount will not know which files have stranded changes");
            }
            let state = &mut *behind.state.lock();
            state.stranded.retain(|work| work.dir != place.dir);
            state.stranded.push(StrandedWork {
                dir: place.dir.clone(),
                is_written: false,
                inodes,
            });
            let mut name = Vec::new();
            if let Some(tree) = state.trees.get_mut(&root) {
                (tree.stage, tree.last) = (Stage::Absent, 0);
                name.clone_from(&tree.name);
            }
            strandings.push(Stranding {
                root,
                name,
                place,
                export,
                bases,
            });
        }
        behind.endable.notify_one();
        Ok(())
    }

    /// Ends the link, because the leader may hold calls that would run as soon as the queue has passed their position.
    async fn renew_link(&self) {
        let link = self.state.lock().contact.link.clone();
        self.greet_again();
        if let Some(link) = link {
            link.closed.cancelled().await;
        }
    }

    /// Copies what the volume has of a file into the export, unless it does not fit or cannot be read.
    async fn copy_base(self: &Arc<Self>, base: &FileHandle, export: &mut TreeExport) -> Result<()> {
        let ino = base.ino();
        let copying = async {
            let file = self.view().await?.filesystem.getattr(ino)?;
            if file.allocated > blocking(|| self.host.queue_limits()).disk_bytes {
                return Err(SharedError::Refused(libc::ENOSPC));
            }
            let failed = |error| cannot_keep(Path::new(""), error);
            let copy = export.open(ino).map_err(failed)?;
            let mut offset = 0;
            while offset < file.size {
                offset = match self.view().await?.filesystem.seek(ino, offset, Seek::Data) {
                    Err(FsError::NoDataThere) => break,
                    found => found?,
                };
                let data = self.read_replica(base, offset, WRITE_BYTES_MAX).await?;
                blocking(|| copy.write_all_at(&data, offset)).map_err(failed)?;
                offset += data.len().max(1) as u64;
            }
            copy.set_len(file.size).map_err(failed)?;
            // Another machine may have got the tree, and have written to the file.
            let after = self.view().await?.filesystem.getattr(ino)?;
            Ok((after.mtime, after.size) == (file.mtime, file.size))
        };
        match copying.await {
            Ok(true) => export.note_base(ino),
            Ok(false) => {}
            Err(error @ SharedError::Unavailable(_)) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, ino = ino.0, "cannot fetch the sent part of a file")
            }
        }
        Ok(())
    }

    fn note_kept(&self, dir: &Path, incomplete: usize, cause: Cause) {
        for work in &mut self.write_behind.state.lock().stranded {
            work.is_written |= work.dir == dir;
        }
        let dir = dir.display();
        tracing::error!(%dir, "changes that write-behind had queued are stranded, because {cause}");
        if incomplete > 0 {
            tracing::error!(%dir, "{incomplete} of these files lack bytes, and end with {INCOMPLETE_SUFFIX}");
        }
    }

    /// Whether there is stranded work that the user has not dealt with, and that `concerns` says something of.
    fn has_stranded(&self, concerns: impl Fn(&StrandedWork) -> bool) -> bool {
        let behind = &self.write_behind;
        if !behind.has_failed() {
            return false;
        }
        let stranded = &mut behind.state.lock().stranded;
        stranded.retain(|work| !(concerns(work) && work.is_written && !work.dir.exists()));
        stranded.iter().any(concerns)
    }

    /// Fails if changes of this file or directory are stranded.
    pub(in crate::mount) fn check_not_stranded(&self, ino: Ino) -> Result<()> {
        match self.has_stranded(|work| work.inodes.unsent.contains(&ino))
            && !SeededBug::ConfirmsStranded.is_seeded()
        {
            true => Err(QueueFailure::Stranded.into()),
            false => Ok(()),
        }
    }

    /// Notes that a file was emptied, so that its stranded changes do not matter to its next `fsync`.
    pub(in crate::mount) fn forget_stranded(&self, ino: Ino) {
        if self.write_behind.has_failed() {
            for work in &mut self.write_behind.state.lock().stranded {
                work.inodes.unsent.remove(&ino);
            }
        }
    }

    /// Whether a copy of this file may be stranded.
    pub(super) fn is_source_of_stranded(&self, ino: Ino) -> bool {
        let sources = self.write_behind.state.lock().stranding_sources.clone();
        sources.is_some_and(|sources| sources.contains(&ino))
            || self.has_stranded(|work| work.inodes.sources.contains(&ino))
    }
}
