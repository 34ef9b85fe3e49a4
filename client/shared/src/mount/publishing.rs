//! Keeps a file from getting a name before its writes are settled, or after they have failed.
//!
//! Shells ignore the result of `close`. In `printf … >new && mv new file`, only the rename can tell that `new` is
//! incomplete. So a failure outlives the handles of its file, until `write` or `fsync` has reported it or the file is
//! emptied.

use super::files::OpenFile;
use super::{Result, SharedMount};
use crate::change::Change;
use crate::error::SharedError;
use qsfs_fs::filesystem::FileSystem;
use qsfs_fs::namespace::{Attributes, Ino, RenameMode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The limit on the files whose failures are remembered. Beyond it, the oldest files are forgotten.
const FAILED_FILES_MAX: usize = 1 << 16;
/// The number of files for which [`RecentParents`] has room.
const RECENT_FILES: usize = 1024;

/// The files that lack writes of which no program has been told.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct FailedFiles(BTreeMap<Ino, Failure>);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Failure {
    errno: i32,
    parent: Option<Ino>,
}

impl FailedFiles {
    pub(super) fn add(&mut self, file: &OpenFile, errno: i32) {
        self.add_in(file.ino, *file.parent.lock(), errno);
    }

    pub(super) fn add_in(&mut self, ino: Ino, parent: Option<Ino>, errno: i32) {
        self.0.insert(ino, Failure { errno, parent });
        if self.0.len() > FAILED_FILES_MAX {
            self.0.pop_first();
        }
    }

    /// Forgets the failure of a file, and returns its errno.
    pub(super) fn take(&mut self, ino: Ino) -> Option<i32> {
        self.0.remove(&ino).map(|failure| failure.errno)
    }

    /// Returns the errno of a file that exists below this directory. Each failure refuses only one move of a directory,
    /// because the user could not tell which file stands in the way.
    fn take_below(&mut self, filesystem: &FileSystem, directory: Ino) -> Option<i32> {
        let exists = |ino| filesystem.getattr(ino).is_ok_and(|file| file.nlink > 0);
        let mut errno = None;
        for (ino, failure) in &mut self.0 {
            let parent = &mut failure.parent;
            if parent
                .take_if(|parent| is_within(filesystem, *parent, directory))
                .is_some()
                && exists(*ino)
            {
                errno = Some(failure.errno);
            }
        }
        errno
    }
}

/// The directories in which files were last found. The namespace does not know the directory of a file, but a program
/// looks a file up just before it opens it.
#[derive(Debug)]
pub(super) struct RecentParents(Vec<Option<(Ino, Ino)>>);

impl Default for RecentParents {
    fn default() -> Self {
        Self(vec![None; RECENT_FILES])
    }
}

impl RecentParents {
    fn entry(&mut self, file: Ino) -> &mut Option<(Ino, Ino)> {
        let index = usize::try_from(file.0 % RECENT_FILES as u64).expect("it is small");
        &mut self.0[index]
    }

    pub(super) fn note(&mut self, file: Ino, parent: Ino) {
        *self.entry(file) = Some((file, parent));
    }

    pub(super) fn of(&mut self, file: Ino) -> Option<Ino> {
        let (known, parent) = (*self.entry(file))?;
        (known == file).then_some(parent)
    }
}

/// Whether `directory` is `top` or lies below it.
fn is_within(filesystem: &FileSystem, directory: Ino, top: Ino) -> bool {
    let parent = |directory: &Ino| match *directory {
        Ino::ROOT => None,
        _ => filesystem.namespace().parent(*directory).ok().flatten(),
    };
    std::iter::successors(Some(directory), parent).any(|above| above == top)
}

/// Returns what gets a name by this change, each with the directory of the name.
fn published(change: &Change, filesystem: &FileSystem) -> Vec<(Attributes, Ino)> {
    let named = |(parent, name): &(Ino, Vec<u8>)| filesystem.lookup(*parent, name).ok().flatten();
    match change {
        Change::Link { ino, parent, .. } => {
            Vec::from_iter(filesystem.getattr(*ino).ok().zip(Some(*parent)))
        }
        Change::Rename { from, to, mode, .. } => {
            let exchanged = (*mode == RenameMode::Exchange).then(|| named(to)).flatten();
            let moved = named(from).zip(Some(to.0));
            moved
                .into_iter()
                .chain(exchanged.zip(Some(from.0)))
                .collect()
        }
        _ => Vec::new(),
    }
}

impl SharedMount {
    /// Waits for the writes to all that gets a name by this change, and fails if some of them have failed.
    pub(super) async fn prepare_publishing(self: &Arc<Self>, change: &Change) -> Result<()> {
        let published = published(change, &self.view().await?.filesystem);
        for (file, parent) in published {
            let errno = match file.kind() {
                libc::S_IFDIR => self.failure_below(file.ino).await?,
                _ => {
                    if let Some(open) = self.open_file(file.ino) {
                        self.flush_file(&open).await;
                        *open.parent.lock() = Some(parent);
                    }
                    let failed = self.failed_files.lock();
                    failed.0.get(&file.ino).map(|failure| failure.errno)
                }
            };
            if let Some(errno) = errno {
                tracing::warn!(
                    ino = file.ino.0,
                    error = %SharedError::Refused(errno),
                    "a new name is refused, because writes to the file have failed; write the file again or remove it"
                );
                return Err(SharedError::Refused(errno));
            }
        }
        Ok(())
    }

    /// Waits for the writes to the files below a directory, and returns the errno if some have failed.
    async fn failure_below(self: &Arc<Self>, directory: Ino) -> Result<Option<i32>> {
        let mut written = self.open_files();
        written.retain(|file| file.buffer.lock().summary().is_some());
        let filesystem = self.view().await?.filesystem;
        written.retain(|file| {
            let parent = *file.parent.lock();
            parent.is_none_or(|parent| is_within(&filesystem, parent, directory))
        });
        // The filesystem is not kept during a wait, because it may have to be replaced.
        drop(filesystem);
        futures::future::join_all(written.iter().map(|file| self.flush_file(file))).await;
        let filesystem = self.view().await?.filesystem;
        Ok(self.failed_files.lock().take_below(&filesystem, directory))
    }
}
