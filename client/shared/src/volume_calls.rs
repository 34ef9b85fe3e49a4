//! The calls on names and attributes, which are the same on a shared and an unshared volume.

use crate::change::{Change, NewFile};
use crate::error::SharedError;
use crate::mount::{FileHandle, SharedMount};
use qsfs_fs::filesystem::{AttributeChange, Caller, FileSystem, FsError};
use qsfs_fs::namespace::{Attributes, Ino};
use std::sync::Arc;

type Result<T> = std::result::Result<T, SharedError>;

/// Each method is described at [`SharedMount`]. On a [`FileSystem`], every future is ready when it is first polled.
///
/// A new kind of change needs only a new variant of [`Change`].
#[expect(missing_docs, reason = "the methods are those of `SharedMount`")]
pub trait VolumeCalls: Send + Sync + 'static {
    /// An open file, through which a program makes a change.
    type Handle: Send + Sync;

    /// Returns the filesystem as it is now, even if that may be outdated.
    fn filesystem(&self) -> Option<Arc<FileSystem>>;

    /// Returns the filesystem for one read, once it may be read. With a directory, that has all its names by then.
    fn readable(&self, listed: Option<Ino>)
    -> impl Future<Output = Result<Arc<FileSystem>>> + Send;

    fn lookup(
        &self,
        parent: Ino,
        name: &[u8],
    ) -> impl Future<Output = Result<Option<Attributes>>> + Send;

    fn getattr(&self, ino: Ino) -> impl Future<Output = Result<Attributes>> + Send;

    fn change(
        &self,
        change: Change,
        caller: Caller,
        through: Option<&Self::Handle>,
    ) -> impl Future<Output = Result<u64>> + Send;

    fn setattr(
        &self,
        change: (Ino, AttributeChange),
        caller: Caller,
        through: Option<&Self::Handle>,
    ) -> impl Future<Output = Result<Attributes>> + Send;

    fn create(
        &self,
        name: (Ino, &[u8]),
        file: NewFile,
        caller: Caller,
    ) -> impl Future<Output = Result<Attributes>> + Send;

    fn link(
        &self,
        ino: Ino,
        name: (Ino, &[u8]),
        caller: Caller,
    ) -> impl Future<Output = Result<Attributes>> + Send;
}

impl VolumeCalls for Arc<SharedMount> {
    type Handle = FileHandle;

    fn filesystem(&self) -> Option<Arc<FileSystem>> {
        SharedMount::filesystem(self)
    }

    async fn readable(&self, listed: Option<Ino>) -> Result<Arc<FileSystem>> {
        let share = |filesystem: &Arc<FileSystem>| Ok(Arc::clone(filesystem));
        match listed {
            Some(directory) => self.list(directory, share).await,
            None => self.inspect(share).await,
        }
    }

    async fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Option<Attributes>> {
        SharedMount::lookup(self, parent, name).await
    }

    async fn getattr(&self, ino: Ino) -> Result<Attributes> {
        SharedMount::getattr(self, ino).await
    }

    async fn change(
        &self,
        change: Change,
        caller: Caller,
        through: Option<&FileHandle>,
    ) -> Result<u64> {
        SharedMount::change(self, change, caller, through).await
    }

    async fn setattr(
        &self,
        change: (Ino, AttributeChange),
        caller: Caller,
        through: Option<&FileHandle>,
    ) -> Result<Attributes> {
        SharedMount::setattr(self, change, caller, through).await
    }

    async fn create(
        &self,
        name: (Ino, &[u8]),
        file: NewFile,
        caller: Caller,
    ) -> Result<Attributes> {
        SharedMount::create(self, name, file, caller).await
    }

    async fn link(&self, ino: Ino, name: (Ino, &[u8]), caller: Caller) -> Result<Attributes> {
        SharedMount::link(self, ino, name, caller).await
    }
}

fn check_period(
    filesystem: &FileSystem,
    opened_in: Option<&u64>,
) -> std::result::Result<(), FsError> {
    opened_in.map_or(Ok(()), |period| filesystem.check_period(*period))
}

impl VolumeCalls for Arc<FileSystem> {
    /// The [write period](FileSystem::write_period) in which the file was opened.
    type Handle = u64;

    fn filesystem(&self) -> Option<Self> {
        Some(Self::clone(self))
    }

    async fn readable(&self, _listed: Option<Ino>) -> Result<Self> {
        Ok(Self::clone(self))
    }

    async fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Option<Attributes>> {
        Ok(FileSystem::lookup(self, parent, name)?)
    }

    async fn getattr(&self, ino: Ino) -> Result<Attributes> {
        Ok(FileSystem::getattr(self, ino)?)
    }

    async fn change(&self, change: Change, caller: Caller, through: Option<&u64>) -> Result<u64> {
        check_period(self, through)?;
        Ok(change.run(self, caller)?)
    }

    async fn setattr(
        &self,
        (ino, change): (Ino, AttributeChange),
        caller: Caller,
        through: Option<&u64>,
    ) -> Result<Attributes> {
        check_period(self, through)?;
        Ok(FileSystem::setattr(self, ino, change, caller)?)
    }

    async fn create(
        &self,
        name: (Ino, &[u8]),
        file: NewFile,
        caller: Caller,
    ) -> Result<Attributes> {
        Ok(file.create(self, name, caller)?)
    }

    async fn link(
        &self,
        ino: Ino,
        (parent, name): (Ino, &[u8]),
        caller: Caller,
    ) -> Result<Attributes> {
        Ok(FileSystem::link(self, ino, parent, name, caller)?)
    }
}
