//! Recognises a program that reads the files of a tree one after the other, such as `tar` or `grep -r`, and says which
//! files it will read next.
//!
//! Such programs go depth first, in the order in which directories list their entries. A *walk* lays the files out in
//! that order, one behind the other, so that the store can treat the program like the reader of one long file.

use super::{READ_AHEAD_BYTES_MAX, ReaderPosition, SAMPLED_BYTES};
use crate::namespace::{Ino, Namespace, NamespaceError};
use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Limit on the walks that are followed at once.
const WALKS_MAX: usize = 8;
/// Limit on the listed directories that are remembered as possible roots of a walk.
const ROOTS_MAX: usize = 16;
/// A walk or a possible root is forgotten after this time without a read.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Limit on the directory entries that one read visits.
const ENTRIES_PER_READ: usize = 512;
/// The files that a walk lists in advance at least, so that it recognises its reader after files that were skipped.
const LISTED_FILES_MIN: usize = 256;
/// A read of local data is compared with only this many files of a walk, so that it stays cheap.
const LOCAL_SEARCH_FILES: usize = 8;
/// Limit on the files that are read ahead.
const FILES_MAX: usize = 8192;
/// Files that must be read in order before anything is read ahead.
const PROOF_FILES: usize = 2;
/// Each further file that is read in order lets this many more files be read ahead.
const FILES_PER_PROOF: usize = 4;
/// Only this much of each file is read ahead. From there on, the read-ahead of the file itself is fast enough.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// A read of a program.
#[derive(Debug, Clone)]
pub(crate) struct FileRead {
    pub(crate) ino: Ino,
    pub(crate) range: Range<u64>,
    /// Whether all bytes were local. Such a read continues a walk, but begins none.
    pub(crate) is_local: bool,
    pub(crate) now: Instant,
}

/// A file and its place in a walk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WalkedFile {
    pub(crate) ino: Ino,
    /// The total size of the files before this one.
    pub(crate) start: u64,
    /// The bytes to read ahead, from the beginning of the file on.
    pub(crate) bytes: u64,
}

impl WalkedFile {
    const fn is_large(&self) -> bool {
        self.bytes == FILE_BYTES_MAX
    }
}

#[derive(Debug)]
struct Walk {
    /// The directories from the root to the entry that was listed last, each with the cookie at which it continues.
    path: Vec<(Ino, u64)>,
    /// The file that is being read, followed by the files that were listed in advance.
    files: VecDeque<WalkedFile>,
    /// The total size of all files that were listed.
    end: u64,
    /// How many of `files` need not be announced to the store any more.
    announced: usize,
    /// Bytes that were read of the first of `files`.
    read_bytes: u64,
    /// Rises with each file that was mostly read, and is halved when the reader skips more than it reads.
    proof: usize,
    /// Whether the reader wanted more than a sample of the last large file. A media scanner reads the pictures between
    /// the films whole, so these say nothing about the films.
    reads_large_files: bool,
    position: Arc<ReaderPosition>,
    last_read: Instant,
}

impl Walk {
    fn new(root: Ino, now: Instant) -> Self {
        Self {
            path: vec![(root, 0)],
            files: VecDeque::new(),
            end: 0,
            announced: 1,
            read_bytes: 0,
            proof: 0,
            reads_large_files: false,
            position: Arc::new(ReaderPosition::new(0, now)),
            last_read: now,
        }
    }

    /// Lists further files until there are `wanted`, the tree ends, or [`ENTRIES_PER_READ`] were visited.
    fn list(&mut self, namespace: &Namespace, wanted: usize) -> Result<(), NamespaceError> {
        let mut visited = 0;
        while let Some((directory, cookie)) = self.path.last_mut()
            && self.files.len() < wanted
            && visited < ENTRIES_PER_READ
        {
            let mut child = None;
            let mut is_done = true;
            namespace.entries(*directory, *cookie, true, &mut |entry, attributes| {
                *cookie = entry.cookie;
                visited += 1;
                let size = attributes.map_or(0, |file| file.size);
                if entry.kind == libc::S_IFDIR {
                    child = Some(entry.ino);
                } else if entry.kind == libc::S_IFREG && size > 0 {
                    self.files.push_back(WalkedFile {
                        ino: entry.ino,
                        start: self.end,
                        bytes: size.min(FILE_BYTES_MAX),
                    });
                    self.end = self.end.saturating_add(size);
                }
                is_done = child.is_none() && visited < ENTRIES_PER_READ;
                match is_done {
                    true => ControlFlow::Continue(()),
                    false => ControlFlow::Break(()),
                }
            })?;
            if is_done {
                self.path.pop();
            }
            self.path.extend(child.map(|child| (child, 0)));
        }
        Ok(())
    }

    /// Records a read, and returns false if the file is not among those that come next.
    fn note(&mut self, read: &FileRead) -> bool {
        let searched = if read.is_local {
            LOCAL_SEARCH_FILES
        } else {
            usize::MAX
        };
        let Some(index) = self
            .files
            .iter()
            .take(searched)
            .position(|file| file.ino == read.ino)
        else {
            return false;
        };
        let start = self.files[index].start;
        if index > 0 {
            if self.files[0].is_large() {
                self.reads_large_files = self.read_bytes >= FILE_BYTES_MAX / 2;
            }
            let passed_bytes = start - self.files[0].start;
            let was_mostly_read = std::mem::take(&mut self.read_bytes) >= passed_bytes.div_ceil(2);
            self.proof = if was_mostly_read {
                self.proof + 1
            } else {
                self.proof / 2
            };
            self.files.drain(..index);
            self.announced = self.announced.saturating_sub(index).max(1);
        }
        self.read_bytes += read.range.end - read.range.start;
        self.position
            .advance(start.saturating_add(read.range.start), read.now);
        self.last_read = read.now;
        true
    }

    /// Returns the files that have come within reach of a reader at `offset` of the current file.
    fn next_files(
        &mut self,
        namespace: &Namespace,
        offset: u64,
    ) -> Result<Vec<WalkedFile>, NamespaceError> {
        let files_ahead =
            (self.proof.saturating_sub(PROOF_FILES - 1) * FILES_PER_PROOF).min(FILES_MAX);
        self.list(namespace, files_ahead + LISTED_FILES_MIN)?;
        let reach = self.files[0]
            .start
            .saturating_add(offset)
            .saturating_add(READ_AHEAD_BYTES_MAX);
        let within_reach = self.files.partition_point(|file| file.start < reach);
        let end = within_reach
            .min(files_ahead + 1)
            .min(self.announced + ENTRIES_PER_READ);
        // Files are announced in groups, because each announcement makes the store plan its requests again.
        let is_last = end == self.files.len() && self.path.is_empty();
        if end <= self.announced
            || (end - self.announced < (end / 8).min(ENTRIES_PER_READ) && !is_last)
        {
            return Ok(Vec::new());
        }
        let first = std::mem::replace(&mut self.announced, end);
        let wanted_part = |file: &WalkedFile| match file.is_large() && !self.reads_large_files {
            true => WalkedFile {
                bytes: SAMPLED_BYTES,
                ..*file
            },
            false => *file,
        };
        Ok(self.files.range(first..end).map(wanted_part).collect())
    }
}

/// A directory that a program has listed.
#[derive(Debug, Clone, Copy)]
struct Root {
    ino: Ino,
    handle: u64,
    listed: Instant,
}

/// The walks of all programs on a filesystem.
#[derive(Debug, Default)]
pub(crate) struct TreeWalks {
    /// The directories that were listed and may become the roots of walks, oldest first.
    roots: VecDeque<Root>,
    /// The walk that was continued last is at the front.
    walks: VecDeque<Walk>,
}

impl TreeWalks {
    /// Records that a program has begun to list a directory. `is_open` says whether a handle is still open.
    pub(crate) fn note_directory(
        &mut self,
        ino: Ino,
        handle: u64,
        is_open: impl Fn(u64) -> bool,
        now: Instant,
    ) {
        if self.roots.len() == ROOTS_MAX {
            let closed = self.roots.iter().position(|root| !is_open(root.handle));
            self.roots.remove(closed.unwrap_or(0));
        }
        self.roots.push_back(Root {
            ino,
            handle,
            listed: now,
        });
    }

    /// Records a read. If it continues a walk, returns the position of the reader and the files to read ahead.
    pub(crate) fn note_read(
        &mut self,
        namespace: &Namespace,
        read: &FileRead,
        is_open: impl Fn(u64) -> bool,
    ) -> Option<(Arc<ReaderPosition>, Vec<WalkedFile>)> {
        self.walks
            .retain(|walk| read.now - walk.last_read < IDLE_MAX);
        let mut walk = match self.walks.iter_mut().position(|walk| walk.note(read)) {
            Some(index) => self.walks.remove(index)?,
            None if read.range.start == 0 && !read.is_local => {
                self.begin_walk(namespace, read, is_open)?
            }
            None => return None,
        };
        // A walk ends if its tree cannot be listed. The program meets the same error, and reports it.
        let files = walk.next_files(namespace, read.range.end).ok()?;
        let position = Arc::clone(&walk.position);
        self.walks.push_front(walk);
        self.walks.truncate(WALKS_MAX);
        Some((position, files))
    }

    /// Looks for a directory whose tree begins with the file. Programs keep the directories open that they are within,
    /// so the outermost open directory is tried first. Of the closed directories, the newest is tried first.
    fn begin_walk(
        &mut self,
        namespace: &Namespace,
        read: &FileRead,
        is_open: impl Fn(u64) -> bool,
    ) -> Option<Walk> {
        self.roots.retain(|root| read.now - root.listed < IDLE_MAX);
        let (open, closed): (Vec<&Root>, Vec<&Root>) =
            self.roots.iter().partition(|root| is_open(root.handle));
        let found = open
            .into_iter()
            .chain(closed.into_iter().rev())
            .find_map(|root| {
                let mut walk = Walk::new(root.ino, read.now);
                walk.list(namespace, LISTED_FILES_MIN).ok()?;
                walk.note(read).then_some((root.handle, walk))
            });
        // Other programs may be about to read the other directories. But if no directory fits, the reads are probably
        // random, and must not search all directories each time.
        let (handle, walk) = found.unzip();
        self.roots
            .retain(|root| handle.is_some_and(|handle| root.handle != handle));
        walk
    }
}
