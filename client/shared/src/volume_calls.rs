//! The calls that FUSE, S3 and the library make, which are the same on a shared and an unshared volume.

use crate::change::{Change, NewFile};
use crate::error::SharedError;
use crate::mount::{FileHandle, SharedMount, Subject, WriteMode};
use qsfs_fs::filesystem::{AttributeChange, Caller, FileSystem, FsError, NewMode};
use qsfs_fs::namespace::{Attributes, Ino, Time};
use qsfs_types::internal::ClusterClock;
use std::sync::Arc;

type Result<T> = std::result::Result<T, SharedError>;

/// The future of a call.
pub trait Pending<T>: Future<Output = Result<T>> + Send {}

impl<T, F: Future<Output = Result<T>> + Send> Pending<T> for F {}

/// Each method without a description has that of [`SharedMount`].
///
/// A new kind of change needs only a new variant of [`Change`].
#[expect(missing_docs, reason = "the methods are those of `SharedMount`")]
pub trait VolumeCalls: Clone + Send + Sync + 'static {
    /// An open file.
    type Handle: Send + Sync;

    /// Returns the filesystem as it is now, even if that may be outdated.
    fn filesystem(&self) -> Option<Arc<FileSystem>>;

    /// As [`Self::filesystem`], but returns the filesystem that has the newest state of this inode.
    fn filesystem_of(&self, _ino: Ino) -> Option<Arc<FileSystem>> {
        self.filesystem()
    }

    /// Returns the clock of the volume's cluster.
    fn clock(&self) -> ClusterClock;

    /// Returns the time with which a change of a file is dated.
    fn now(&self) -> Time {
        Time::for_files(self.clock())
    }

    /// Returns the filesystem for one read, once it may be read. By then it shows all changes of the subject.
    fn readable(&self, subject: Option<Subject<'_>>) -> impl Pending<Arc<FileSystem>>;

    fn lookup(&self, parent: Ino, name: &[u8]) -> impl Pending<Option<Attributes>>;

    fn lookup_on_path(&self, parent: Ino, name: &[u8]) -> impl Pending<Option<Attributes>> {
        self.lookup(parent, name)
    }

    fn getattr(&self, ino: Ino) -> impl Pending<Attributes>;

    fn catch_up_with_tree(&self, _ino: Ino) -> impl Pending<bool> {
        async { Ok(true) }
    }

    fn check_listing_whole(&self, ino: Ino) -> Result<()> {
        let filesystem = self.filesystem();
        Ok(filesystem.map_or(Ok(()), |filesystem| filesystem.check_whole(ino))?)
    }

    fn change(
        &self,
        change: Change,
        caller: Caller,
        through: Option<&Self::Handle>,
    ) -> impl Pending<u64>;

    fn setattr(
        &self,
        change: (Ino, AttributeChange),
        caller: Caller,
        through: Option<&Self::Handle>,
    ) -> impl Pending<Attributes>;

    fn create(&self, name: (Ino, &[u8]), file: NewFile, caller: Caller)
    -> impl Pending<Attributes>;

    fn link(&self, ino: Ino, name: (Ino, &[u8]), caller: Caller) -> impl Pending<Attributes>;

    fn open(&self, ino: Ino, flags: i32) -> impl Pending<Self::Handle>;

    fn create_unnamed(
        &self,
        parent: Ino,
        mode: NewMode,
        caller: Caller,
    ) -> impl Pending<(Attributes, Self::Handle)>;

    fn read(&self, handle: &Self::Handle, offset: u64, bytes: usize) -> impl Pending<Vec<u8>>;

    /// Writes at most [`crate::WRITE_BYTES_MAX`] bytes. An error may only show at a later call with the handle.
    fn write(&self, handle: &Self::Handle, offset: u64, data: &[u8]) -> impl Pending<()>;

    fn flush(&self, handle: &Self::Handle) -> impl Pending<()>;

    fn release(&self, handle: &Self::Handle) -> impl Future<Output = ()> + Send;

    /// Whether a change is answered before it is durable, so that only [`FileSystem::sync`] makes it so.
    fn answers_early(&self) -> bool;

    /// Runs `read` on what [`Self::readable`] returns.
    fn look_at<T>(
        &self,
        subject: Option<Subject<'_>>,
        read: impl FnOnce(&FileSystem) -> std::result::Result<T, FsError> + Send,
    ) -> impl Pending<T> {
        async move { Ok(read(&*self.readable(subject).await?)?) }
    }
}

impl VolumeCalls for Arc<SharedMount> {
    type Handle = FileHandle;

    fn clock(&self) -> ClusterClock {
        self.cluster_clock()
    }

    fn filesystem(&self) -> Option<Arc<FileSystem>> {
        SharedMount::filesystem(self)
    }

    fn filesystem_of(&self, ino: Ino) -> Option<Arc<FileSystem>> {
        SharedMount::filesystem_of(self, ino)
    }

    fn readable(&self, subject: Option<Subject<'_>>) -> impl Pending<Arc<FileSystem>> {
        self.replica_of(subject)
    }

    fn lookup(&self, parent: Ino, name: &[u8]) -> impl Pending<Option<Attributes>> {
        SharedMount::lookup(self, parent, name)
    }

    fn lookup_on_path(&self, parent: Ino, name: &[u8]) -> impl Pending<Option<Attributes>> {
        SharedMount::lookup_on_path(self, parent, name)
    }

    fn getattr(&self, ino: Ino) -> impl Pending<Attributes> {
        SharedMount::getattr(self, ino)
    }

    fn catch_up_with_tree(&self, ino: Ino) -> impl Pending<bool> {
        SharedMount::catch_up_with_tree(self, ino)
    }

    fn check_listing_whole(&self, ino: Ino) -> Result<()> {
        SharedMount::check_listing_whole(self, ino)
    }

    fn change(
        &self,
        change: Change,
        caller: Caller,
        through: Option<&FileHandle>,
    ) -> impl Pending<u64> {
        SharedMount::change(self, change, caller, through)
    }

    fn setattr(
        &self,
        change: (Ino, AttributeChange),
        caller: Caller,
        through: Option<&FileHandle>,
    ) -> impl Pending<Attributes> {
        SharedMount::setattr(self, change, caller, through)
    }

    fn create(
        &self,
        name: (Ino, &[u8]),
        file: NewFile,
        caller: Caller,
    ) -> impl Pending<Attributes> {
        SharedMount::create(self, name, file, caller)
    }

    fn link(&self, ino: Ino, name: (Ino, &[u8]), caller: Caller) -> impl Pending<Attributes> {
        SharedMount::link(self, ino, name, caller)
    }

    fn open(&self, ino: Ino, flags: i32) -> impl Pending<FileHandle> {
        SharedMount::open(self, ino, flags)
    }

    fn create_unnamed(
        &self,
        parent: Ino,
        mode: NewMode,
        caller: Caller,
    ) -> impl Pending<(Attributes, FileHandle)> {
        SharedMount::create_unnamed(self, parent, mode, caller)
    }

    fn read(&self, handle: &FileHandle, offset: u64, bytes: usize) -> impl Pending<Vec<u8>> {
        SharedMount::read(self, handle, offset, bytes)
    }

    fn write(&self, handle: &FileHandle, offset: u64, data: &[u8]) -> impl Pending<()> {
        let mode = WriteMode {
            offset: Some(offset),
            clear_privileges: false,
            is_synchronous: false,
        };
        SharedMount::write(self, handle, mode, data)
    }

    fn flush(&self, handle: &FileHandle) -> impl Pending<()> {
        SharedMount::flush(self, handle)
    }

    fn release(&self, handle: &FileHandle) -> impl Future<Output = ()> + Send {
        SharedMount::release(self, handle)
    }

    fn answers_early(&self) -> bool {
        SharedMount::answers_early(self)
    }
}
