//! What differs between an unshared and a shared mount: what the kernel may cache, and how open files work.
//!
//! The contents of files take different ways. An unshared mount uses the kernel's page cache, and answers from the
//! local store. A shared mount bypasses that cache, and buffers writes for the leading mount.

use super::kernel::KernelChecks;
use super::serving::{Outcome, Refusable, Serving};
use crate::fuse::signals::WaitKind;
use fuser::{
    Errno, FileAttr, FileHandle, FopenFlags, INodeNo, KernelConfig, LockOwner, LockType, OpenFlags,
    ReplyData, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyWrite,
    WriteFlags,
};
use qsfs_fs::filesystem::{AttributeChange, Caller, FileSystem, FsError, NewMode, Seek};
use qsfs_fs::namespace::{Attributes, Ino, RenameMode};
use qsfs_shared::FileLock;
use qsfs_shared::internal::VolumeCalls;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

/// A name in a directory, which the kernel knows by this node id.
#[derive(Clone)]
pub(super) struct Name {
    pub(super) parent: INodeNo,
    pub(super) bytes: Vec<u8>,
}

impl Name {
    pub(super) fn new(parent: INodeNo, name: &OsStr) -> Self {
        let bytes = name.as_bytes().to_vec();
        Self { parent, bytes }
    }
}

/// A place in an open file or directory.
#[derive(Clone, Copy)]
pub(super) struct Position {
    pub(super) file: INodeNo,
    pub(super) handle: FileHandle,
    pub(super) offset: u64,
}

/// What the kernel is told of a file that it has opened.
pub(super) type Opened = (FileHandle, FopenFlags);

/// A filesystem, and its handle of an open directory.
pub(super) type Listing = (Arc<FileSystem>, u64);

/// A request for a lock.
pub(super) struct LockRequest {
    pub(super) handle: FileHandle,
    pub(super) lock: FileLock,
    pub(super) kind: LockType,
}

/// The reply to a lookup, whose failure needs care.
pub(super) struct LookupReply<K> {
    pub(super) kind: Arc<K>,
    pub(super) name: Name,
    pub(super) reply: ReplyEntry,
}

impl<K: MountKind> Refusable for LookupReply<K> {
    fn refuse(self, errno: Errno) {
        self.kind.refuse_lookup(&self.name, errno, self.reply);
    }
}

pub(super) trait MountKind: Sized + Send + Sync + 'static {
    type Calls: VolumeCalls;
    /// What a request usually waits for, if it waits.
    const WAIT: WaitKind;

    fn calls(&self) -> &Self::Calls;

    /// Chooses the capabilities of the kernel.
    fn negotiate(&self, config: &mut KernelConfig) -> std::io::Result<KernelChecks>;

    /// Returns the inode for which a node id stands.
    fn ino(node: INodeNo) -> Ino;

    /// Called at the beginning of every request that has an answer.
    fn note_request(&self, _op: &str, _thread: u32) {}

    /// Answers a request that has found or created a name, or has found it missing.
    fn answer_name(&self, name: &Name, found: Option<Attributes>, reply: ReplyEntry);

    fn refuse_lookup(&self, _name: &Name, errno: Errno, reply: ReplyEntry) {
        reply.error(errno);
    }

    fn note_rename(&self, _from: Name, _to: Name, _mode: RenameMode) {}

    /// Drops the state of a node that the kernel has forgotten.
    fn forget(&self, node: INodeNo, lookups: u64);

    /// Returns the attributes for which this thread asks, and how long the kernel may cache them.
    fn attributes(
        &self,
        node: INodeNo,
        thread: u32,
    ) -> impl Future<Output = Outcome<(Attributes, Duration)>> + Send;

    fn attribute_ttl(&self, node: INodeNo, file: &Attributes) -> Duration;

    /// Returns how long the kernel may cache the name and the attributes of a file that it has created and opened.
    fn created_ttl(&self, _parent: INodeNo, file: &Attributes) -> Duration {
        self.attribute_ttl(INodeNo(file.ino.0), file)
    }

    /// Converts attributes for the kernel.
    fn attr(&self, file: &Attributes) -> FileAttr;

    /// Refuses a change of attributes after which the kernel would have wrong ones.
    fn check_change(&self, _file: INodeNo, _change: AttributeChange) -> Outcome<()> {
        Ok(())
    }

    /// Called when a file has lost its set-id bits without the kernel's knowledge.
    fn note_cleared_privileges(&self, _file: INodeNo) {}

    /// Returns the value of an extended attribute of the root that the mount itself answers.
    fn root_xattr(&self, name: &[u8]) -> Option<Vec<u8>>;

    fn open(&self, file: INodeNo, flags: OpenFlags)
    -> impl Future<Output = Outcome<Opened>> + Send;

    /// Creates a regular file and opens it. With an empty name, the file gets none.
    fn create(
        &self,
        name: Name,
        mode: NewMode,
        flags: i32,
        caller: Caller,
    ) -> impl Future<Output = Outcome<(Attributes, Opened)>> + Send;

    /// Returns the open file for which the kernel has this handle.
    fn opened(
        &self,
        file: INodeNo,
        handle: FileHandle,
    ) -> Outcome<Arc<<Self::Calls as VolumeCalls>::Handle>>;

    /// `owner` is set if a program reads, and not the kernel for its cache.
    fn read(
        &self,
        serving: Serving<'_, Self, ReplyData>,
        at: Position,
        bytes: u32,
        how: (OpenFlags, Option<LockOwner>),
    );

    fn write(
        &self,
        serving: Serving<'_, Self, ReplyWrite>,
        at: Position,
        data: &[u8],
        how: (OpenFlags, WriteFlags),
    );

    fn seek(&self, serving: Serving<'_, Self, ReplyLseek>, from: Position, what: Seek);

    /// Completes when the data that programs have stored through mappings of this file is written.
    fn write_back(&self, _file: INodeNo) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Syncs an open file, or a directory if there is no handle.
    fn sync(
        &self,
        serving: Serving<'_, Self, ReplyEmpty>,
        file: INodeNo,
        handle: Option<FileHandle>,
    );

    /// Called for every `close`. After ENOSYS, which it treats as success, the kernel stops sending the request.
    fn flush(
        &self,
        serving: Serving<'_, Self, ReplyEmpty>,
        _handle: FileHandle,
        _owner: LockOwner,
    ) {
        serving.reply.error(Errno::ENOSYS);
    }

    fn release(&self, file: INodeNo, handle: FileHandle, flags: OpenFlags) -> Result<(), FsError>;

    /// Opens a directory, and returns its handle for the kernel.
    fn open_listing(
        &self,
        directory: INodeNo,
        flags: OpenFlags,
    ) -> impl Future<Output = Outcome<u64>> + Send;

    /// Returns where an open directory is read from this position on.
    fn listing(&self, at: Position) -> impl Future<Output = Outcome<Listing>> + Send;

    fn close_listing(&self, handle: FileHandle);

    /// Like the next two, this is called only if [`Self::negotiate`] has asked for it.
    fn list_with_attributes(&self, serving: Serving<'_, Self, ReplyDirectoryPlus>, _at: Position) {
        serving.reply.error(Errno::ENOSYS);
    }

    fn test_lock(&self, serving: Serving<'_, Self, ReplyLock>, _asked: LockRequest) {
        serving.reply.error(Errno::ENOSYS);
    }

    fn set_lock(&self, serving: Serving<'_, Self, ReplyEmpty>, _asked: LockRequest, _waits: bool) {
        serving.reply.error(Errno::ENOSYS);
    }
}
