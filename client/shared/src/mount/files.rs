//! The open files of a mount, and reading them.

use super::calls::failure;
use super::catching_up::Need;
use super::programs::calling_thread;
use super::replica::Subject;
use super::write_buffer::WriteBuffer;
use super::{Result, SharedMount};
use crate::error::SharedError;
use crate::locks::LockFamily;
use crate::protocol::{Answer, Request};
use futures::future::join_all;
use parking_lot::Mutex;
use qsfs_fs::filesystem::{FileSystem, FsError, Missing, Seek};
use qsfs_fs::namespace::{Attributes, Ino, Time};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::watch;

/// The open files, each with the number of its handles.
pub(super) type OpenFiles = BTreeMap<Ino, (Arc<OpenFile>, usize)>;

/// What all handles of a file on this mount have in common.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub(super) ino: Ino,
    /// The directory in which the file was last seen, if that is known.
    pub(super) parent: Mutex<Option<Ino>>,
    pub(super) buffer: Mutex<WriteBuffer>,
    /// The number of batches of writes that are settled or have failed.
    pub(super) finished: watch::Sender<u64>,
    /// Counts how often the mount has lost its locks on this file.
    lock_losses: Arc<AtomicU64>,
    /// The owners that have asked for locks, each with the number of the handle that it has used last. The kernel
    /// gives the id of an owner that has ended to the next one at once, perhaps before its handle is released.
    pub(super) lock_owners: Mutex<BTreeMap<(LockFamily, u64), u64>>,
    /// The number of handles that are being closed and may still give up locks.
    pub(super) closing: watch::Sender<usize>,
    last_handle: AtomicU64,
    /// Whether the file was created here without a name, and has not got one yet.
    is_unnamed: AtomicBool,
}

/// An [`OpenFile`] without buffered writes, on its way to another process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedFile {
    ino: Ino,
    handles: usize,
    parent: Option<Ino>,
    failures: u64,
    errno: i32,
    lock_losses: u64,
    lock_owners: Vec<((LockFamily, u64), u64)>,
    last_handle: u64,
    is_unnamed: bool,
}

impl OpenFile {
    fn new(ino: Ino) -> Self {
        Self {
            ino,
            parent: Mutex::default(),
            buffer: Mutex::default(),
            finished: watch::Sender::default(),
            lock_losses: Arc::default(),
            lock_owners: Mutex::default(),
            closing: watch::Sender::default(),
            last_handle: AtomicU64::default(),
            is_unnamed: AtomicBool::default(),
        }
    }

    fn save(&self, handles: usize) -> SavedFile {
        let parent = *self.parent.lock();
        let lock_owners = self.lock_owners.lock().clone();
        let buffer = self.buffer.lock();
        SavedFile {
            ino: self.ino,
            handles,
            parent,
            failures: buffer.failures,
            errno: buffer.errno,
            lock_losses: self.lock_losses.load(Ordering::Acquire),
            lock_owners: lock_owners.into_iter().collect(),
            last_handle: self.last_handle.load(Ordering::Relaxed),
            is_unnamed: self.is_unnamed(),
        }
    }

    fn restore(saved: &SavedFile) -> Self {
        let mut buffer = WriteBuffer::default();
        (buffer.failures, buffer.errno) = (saved.failures, saved.errno);
        Self {
            parent: saved.parent.into(),
            buffer: buffer.into(),
            lock_losses: Arc::new(saved.lock_losses.into()),
            lock_owners: Mutex::new(saved.lock_owners.iter().copied().collect()),
            last_handle: saved.last_handle.into(),
            is_unnamed: saved.is_unnamed.into(),
            ..Self::new(saved.ino)
        }
    }

    pub(super) fn witness(&self) -> LockWitness {
        LockWitness {
            losses: Arc::clone(&self.lock_losses),
            seen: self.lock_losses.load(Ordering::Acquire),
        }
    }

    /// Makes all present handles and batches of the file fail.
    pub(super) fn lose_locks(&self) {
        self.lock_losses.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn is_unnamed(&self) -> bool {
        self.is_unnamed.load(Ordering::Acquire)
    }

    pub(super) fn mark_unnamed(&self, is_unnamed: bool) {
        self.is_unnamed.store(is_unnamed, Ordering::Release);
    }
}

/// Tells whether the mount has lost its locks on a file since this was created.
#[derive(Debug)]
pub(super) struct LockWitness {
    losses: Arc<AtomicU64>,
    seen: u64,
}

impl LockWitness {
    pub(super) fn check(&self) -> Result<()> {
        match self.losses.load(Ordering::Acquire) == self.seen {
            true => Ok(()),
            false => Err(SharedError::LocksLost),
        }
    }
}

/// An open file description. It must be ended with [`SharedMount::release`].
#[derive(Debug)]
pub struct FileHandle {
    pub(super) file: Arc<OpenFile>,
    pub(super) witness: LockWitness,
    /// The number of failed batches of writes that this handle has reported, or that are older than the handle.
    pub(super) failures_seen: AtomicU64,
    /// The number of failed batches when a write through this handle was last refused because of them.
    pub(super) failures_at_refusal: AtomicU64,
    /// Whether a program has written through this handle.
    pub(super) has_written: AtomicBool,
    /// Tells the handles of one file apart.
    pub(super) number: u64,
    /// The thread that has opened the file.
    pub(super) opener: Option<u32>,
}

impl FileHandle {
    /// Returns the inode of the file.
    pub fn ino(&self) -> Ino {
        self.file.ino
    }
}

/// A [`FileHandle`] of a suspended mount.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedHandle {
    ino: Ino,
    lock_losses_seen: u64,
    failures_seen: u64,
    has_written: bool,
    number: u64,
    opener: Option<u32>,
}

impl SavedHandle {
    /// Describes a handle through which no call is in progress.
    pub fn of(handle: &FileHandle) -> Self {
        Self {
            ino: handle.ino(),
            lock_losses_seen: handle.witness.seen,
            failures_seen: handle.failures_seen.load(Ordering::Acquire),
            has_written: handle.has_written.load(Ordering::Acquire),
            number: handle.number,
            opener: handle.opener,
        }
    }

    /// Returns the handle in the mount that continues the suspended one, or `None` in another mount.
    pub fn restore(&self, mount: &SharedMount) -> Option<FileHandle> {
        let file = mount.open_file(self.ino)?;
        Some(FileHandle {
            witness: LockWitness {
                seen: self.lock_losses_seen,
                ..file.witness()
            },
            file,
            failures_seen: self.failures_seen.into(),
            failures_at_refusal: AtomicU64::default(),
            has_written: self.has_written.into(),
            number: self.number,
            opener: self.opener,
        })
    }
}

impl SharedMount {
    /// Opens a file with the flags of `open(2)`. The file stays until the handle is released, even without a name.
    pub async fn open(&self, ino: Ino, flags: i32) -> Result<FileHandle> {
        // Opening waits for an operation in progress, so the table of files must not be locked yet.
        if let Some(tree) = self.own_tree(ino).await? {
            tree.filesystem.check_open(ino, flags)?;
            tree.filesystem.getattr(ino)?;
            tree.view.filesystem.open_queued(ino);
        } else {
            // A program that only writes takes the tree from its owner with its first change.
            if flags & libc::O_ACCMODE != libc::O_WRONLY {
                self.catch_up(ino, Need::Contents).await?.check_whole().inspect_err(|_| {
                    tracing::warn!(
                        ino = ino.0,
                        "a file is not opened, because a mount with --write-behind is gone or blocked and may have \
                         more of it; `touch -a` accepts what has arrived"
                    );
                })?;
            }
            let filesystem = self.view_of(Subject::File(ino)).await?.filesystem;
            filesystem.check_open(ino, flags)?;
            filesystem.open(ino)?;
        }
        Ok(self.add_handle(ino))
    }

    /// Returns a handle for a file that was just opened in the replica.
    pub(super) fn add_handle(&self, ino: Ino) -> FileHandle {
        let mut files = self.files.lock();
        let new = || (Arc::new(OpenFile::new(ino)), 0);
        let (file, handles) = files.entry(ino).or_insert_with(new);
        *handles += 1;
        if let Some(parent) = self.recent_parents.lock().of(ino) {
            *file.parent.lock() = Some(parent);
        }
        let failures = file.buffer.lock().failures;
        FileHandle {
            file: Arc::clone(file),
            witness: file.witness(),
            failures_seen: failures.into(),
            failures_at_refusal: AtomicU64::default(),
            has_written: AtomicBool::default(),
            number: file.last_handle.fetch_add(1, Ordering::Relaxed),
            opener: calling_thread(),
        }
    }

    /// Ends a handle, together with the locks that belong to it.
    pub async fn release(self: &Arc<Self>, handle: &FileHandle) {
        let ino = handle.ino();
        // Pages that were changed through a mapping are written after `close`. Nobody is left to hear of an error.
        let _ = self
            .flush_and_unlock(handle, |_, last_handle| last_handle == handle.number)
            .await;
        let mut files = self.files.lock();
        if let Some((_, handles)) = files.get_mut(&ino) {
            *handles -= 1;
            if *handles == 0 {
                files.remove(&ino);
            }
        }
        drop(files);
        if let Some(Err(error)) = self
            .filesystem()
            .map(|filesystem| filesystem.release(ino, Time::now()))
        {
            tracing::warn!(%error, "cannot close a file");
        }
    }

    /// Begins to use this filesystem, in which the open files are opened again.
    pub(super) fn attach(&self, filesystem: &Arc<FileSystem>) {
        let files = self.files.lock();
        let are_adopted = std::mem::take(&mut self.state.lock().are_files_adopted);
        for (ino, (_, handles)) in files.iter().filter(|_| !are_adopted) {
            for _ in 0..*handles {
                // If the file was removed in the meantime, calls with its handles fail.
                let _ = filesystem.open(*ino);
            }
        }
        self.update(|state| state.contact.filesystem = Some(Arc::clone(filesystem)));
    }

    pub(super) fn save_files(&self) -> Vec<SavedFile> {
        let files = self.files.lock();
        let saved = files.values().map(|(file, handles)| file.save(*handles));
        saved.collect()
    }

    pub(super) fn restore_files(&self, saved: &[SavedFile]) {
        let restore =
            |file: &SavedFile| (file.ino, (Arc::new(OpenFile::restore(file)), file.handles));
        *self.files.lock() = saved.iter().map(restore).collect();
    }

    pub(super) fn open_file(&self, ino: Ino) -> Option<Arc<OpenFile>> {
        self.files
            .lock()
            .get(&ino)
            .map(|(file, _)| Arc::clone(file))
    }

    pub(super) fn open_files(&self) -> Vec<Arc<OpenFile>> {
        self.files
            .lock()
            .values()
            .map(|(file, _)| Arc::clone(file))
            .collect()
    }

    /// Returns the files without a name that are open, or that have queued changes.
    pub(super) fn open_orphans(&self, filesystem: &FileSystem) -> Vec<Ino> {
        let files = self.open_files();
        let inodes = files.iter().map(|file| file.ino);
        // After an error the file is listed, because it must rather stay too long.
        crate::blocking(|| {
            inodes
                .filter(|ino| !filesystem.getattr(*ino).is_ok_and(|file| file.nlink > 0))
                // The queue is read second, because a file is written before it is closed.
                .chain(self.queued_orphans(filesystem))
                .collect()
        })
    }

    /// Returns the attributes of a file as they will be when the buffered writes are settled.
    pub(super) fn attributes(
        &self,
        filesystem: &FileSystem,
        ino: Ino,
    ) -> std::result::Result<Attributes, FsError> {
        // The buffer is read first, because a write leaves it after it has reached the replica.
        let buffered = self
            .open_file(ino)
            .and_then(|file| file.buffer.lock().summary());
        let found = filesystem.getattr(ino)?;
        Ok(buffered.map_or(found, |buffered| buffered.applied_to(found)))
    }

    /// Reads at most `bytes` bytes, including what programs here have written.
    pub async fn read(
        self: &Arc<Self>,
        handle: &FileHandle,
        offset: u64,
        bytes: usize,
    ) -> Result<Vec<u8>> {
        self.note_source(handle.ino());
        match self.read_in_tree(handle, offset, bytes).await? {
            Some(data) => Ok(data),
            None => self.read_replica(handle, offset, bytes).await,
        }
    }

    pub(super) async fn read_replica(
        self: &Arc<Self>,
        handle: &FileHandle,
        offset: u64,
        bytes: usize,
    ) -> Result<Vec<u8>> {
        // Only the leader knows where appended bytes end up.
        if handle.file.buffer.lock().has_appends() {
            self.flush_file(&handle.file).await;
        }
        loop {
            if let Some(data) = self.try_read(handle, offset, bytes).await? {
                return Ok(data);
            }
            // The filesystem is not kept during this wait, because it may have to be replaced.
            match self.linked().await {
                // A writer that is not shared has taken over, and pushes the data.
                Err(SharedError::Refused(_)) => self.state.lock().replica.fresh.clear(),
                linked => drop(linked?),
            }
        }
    }

    /// Returns `None` if the read needs the leader, and there is no link.
    async fn try_read(
        &self,
        handle: &FileHandle,
        offset: u64,
        bytes: usize,
    ) -> Result<Option<Vec<u8>>> {
        let file = &handle.file;
        let filesystem = self.view().await?.filesystem;
        handle.witness.check()?;
        let overlay = file.buffer.lock().overlay(offset, bytes);
        let mut data = vec![0; bytes];
        let mut read = filesystem.read(file.ino, offset, &mut data)?;
        qsfs_metrics::cache_read(read.missing.is_empty());
        let missing = std::mem::take(&mut read.missing);
        let answers = join_all(missing.iter().map(|part| self.read_fresh(*part))).await;
        for (part, answer) in missing.into_iter().zip(answers) {
            match answer {
                None => return Ok(None),
                Some(Answer::Committed) => read.missing.push(part),
                Some(Answer::Data(bytes)) if bytes.len() == part.bytes as usize => {
                    data[part.at..][..bytes.len()].copy_from_slice(&bytes);
                }
                Some(other) => return Err(failure(&other)),
            }
        }
        data.truncate(read.bytes);
        if !read.missing.is_empty() {
            data = filesystem
                .complete_read(file.ino, offset, data, read)
                .await?;
        }
        overlay.apply(&mut data);
        Ok(Some(data))
    }

    /// Asks the leader for bytes, unless they are known to be committed. Returns `None` if there is no link.
    async fn read_fresh(
        &self,
        Missing {
            datafile,
            offset,
            bytes,
            ..
        }: Missing,
    ) -> Option<Answer> {
        let link = match &*self.state.lock() {
            state if state.replica.fresh.contains(&datafile) => state.contact.link.clone()?,
            _ => return Some(Answer::Committed),
        };
        let answer = link
            .ask(Request::Read {
                datafile,
                offset,
                bytes,
            })
            .await?
            .answer;
        if matches!(answer, Answer::Committed) {
            self.state.lock().replica.fresh.remove(&datafile);
        }
        Some(answer)
    }

    /// Implements `SEEK_DATA` and `SEEK_HOLE`. A file that `is_mapped` shows no holes, because the kernel may have data
    /// for them.
    pub async fn seek(
        self: &Arc<Self>,
        handle: &FileHandle,
        (offset, what): (u64, Seek),
        is_mapped: bool,
    ) -> Result<u64> {
        self.flush_file(&handle.file).await;
        let ino = handle.ino();
        let filesystem = self.replica_of(Some(Subject::Owner(ino))).await?;
        Ok(match is_mapped {
            true => filesystem.seek_without_holes(ino, offset, what)?,
            false => filesystem.seek(ino, offset, what)?,
        })
    }
}
