//! The filesystem: POSIX operations, independent of FUSE.
//!
//! ```text
//! fuse --calls--> FileSystem --Operation--> Namespace (rows)
//!                     \--bytes, records--> Store (datafiles, journal)
//! ```
//!
//! A write first appends its data to the store without a lock. Then, under the namespace's lock, its operation is
//! planned, checked, appended to the journal and made visible. The journal therefore has the order in which changes
//! became visible, and the state after a crash is always a prefix of the operations. The kernel checks permissions
//! (`default_permissions`) with the modes and ACLs stored here; everything else is checked here.

mod access_time;
mod acl;
mod attributes;
mod contents;
mod copy;
mod flags;
mod following;
mod in_use;
pub(crate) mod incomplete;
pub(crate) mod lost;
mod names;
pub(crate) mod objects;
mod open_files;
mod owned_trees;
mod paths;
mod quota_moves;
mod quotas;
mod removed_inodes;
mod role;
mod sharing;
pub mod snapshots;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod unnamed;

pub use acl::is_acl;
pub use attributes::{AttributeChange, TimeChange, XATTR_VALUE_BYTES_MAX};
pub use contents::{ContentsRead, Missing, Seek};
pub use following::{Following, OutdatedFile, OutdatedFiles};
pub use in_use::InodesInUse;
pub use names::{DirectoryEntry, NewMode};
pub use paths::{ExpectedFile, FileVersion, PathContents, PathTarget, PutPath, RemovePath};
pub use sharing::WriteRange;

use crate::namespace::{
    Action, ActionGroup, ApplyError, Attributes, FileRange, FormerExtent, Ino, Namespace,
    NamespaceError, Owner, PlanContext, Time,
};
use crate::read_ahead::tree::TreeWalks;
use crate::store_api::{Capacity, DataExtent, Store, StoreError};
use open_files::OpenFiles;
use parking_lot::{Mutex, RwLock};
use qsfs_types::ErrorKind;
use qsfs_zstor::id::DatafileId;
use quota_moves::QuotaMoves;
use removed_inodes::RemovedInodes;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Maximum length of the name of a directory entry.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a symlink target.
pub const TARGET_BYTES_MAX: usize = 4095;

/// Extended attribute of the root directory that contains the path of the control socket. It is never listed.
pub const CONTROL_XATTR: &[u8] = b"user.qsfs.control";

/// Why an operation failed. [`Self::kind`] classifies the error, and [`crate::errno`] gives its errno.
#[derive(Debug, thiserror::Error)]
pub enum FsError {
    /// The inode or name does not exist.
    #[error("no such file or directory")]
    NotFound,
    /// The writer has removed the inode, and this follower has kept no copy of it. On this error, the kernel looks the
    /// path up again.
    #[error("the writer has removed the file")]
    Stale,
    /// The operation needs a directory.
    #[error("not a directory")]
    NotDirectory,
    /// The operation does not work on directories.
    #[error("is a directory")]
    IsDirectory,
    /// A name or symlink target is too long.
    #[error("name too long")]
    NameTooLong,
    /// An argument is invalid.
    #[error("invalid argument: {0}")]
    Invalid(&'static str),
    /// The operation works only on regular files.
    #[error("not a regular file")]
    NotRegular,
    /// The offset exceeds the largest file size.
    #[error("file too big")]
    TooBig,
    /// `lseek` found neither data nor a hole.
    #[error("no data or hole at or after this offset")]
    NoDataThere,
    /// The extended attribute does not exist.
    #[error("no such extended attribute")]
    NoXattr,
    /// The operation is not implemented; see `docs/reference/semantics.md`.
    #[error("not supported: {0}")]
    NotSupported(&'static str),
    /// The operation is forbidden for every user, including root.
    #[error("not permitted: {0}")]
    NotPermitted(&'static str),
    /// The operation is not possible for this type of file.
    #[error("no access: {0}")]
    NoAccess(&'static str),
    /// The mount is a follower, or another writer took over.
    #[error("read-only: {0}")]
    ReadOnly(&'static str),
    /// A shared mount owns the tree with this root, and must give it up first. A read also gets this error for an inode
    /// of which that mount has sent only a part.
    #[error(
        "a mount with --write-behind has not sent all its changes of these files; wait for it, or accept what has \
         arrived with `touch -a`"
    )]
    Owned(Ino),
    /// The operation does not fit the state of the namespace.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The namespace cannot be read.
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
}

impl FsError {
    /// Returns the kind, from which a front end derives its errno or exit code.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound => ErrorKind::NotFound,
            Self::Stale => ErrorKind::Stale,
            Self::NotDirectory => ErrorKind::NotDirectory,
            Self::IsDirectory => ErrorKind::IsDirectory,
            Self::NameTooLong => ErrorKind::NameTooLong,
            Self::Invalid(_) | Self::NotRegular => ErrorKind::InvalidInput,
            Self::TooBig => ErrorKind::FileTooLarge,
            Self::NoDataThere => ErrorKind::NoDataAfterOffset,
            Self::NoXattr => ErrorKind::NoXattr,
            Self::NotSupported(_) => ErrorKind::Unsupported,
            Self::NotPermitted(_) => ErrorKind::NotPermitted,
            Self::NoAccess(_) => ErrorKind::AccessDenied,
            Self::ReadOnly(_) => ErrorKind::ReadOnly,
            Self::Owned(_) => ErrorKind::Busy,
            Self::Apply(error) => error.kind(),
            Self::Store(error) => error.kind(),
            Self::Namespace(error) => error.kind(),
        }
    }
}

/// The user who made a request, and the time of the request.
#[derive(Debug, Clone, Copy)]
pub struct Caller {
    /// Effective user.
    pub uid: u32,
    /// Effective group.
    pub gid: u32,
    /// Time of the request.
    pub now: Time,
}

impl Caller {
    /// Returns the user and group of this process, with the current time.
    pub fn current() -> Self {
        Self {
            uid: nix::unistd::geteuid().as_raw(),
            gid: nix::unistd::getegid().as_raw(),
            now: Time::now(),
        }
    }
}

/// Options of [`FileSystem::new`].
#[derive(Debug, Clone, Default)]
pub struct FileSystemOptions {
    /// Whether every change fails with EROFS, as on a follower.
    pub read_only: bool,
    /// Value of [`CONTROL_XATTR`].
    pub control_socket: Option<PathBuf>,
    /// Whether to leave out the hidden entry `.snapshots`, through which directories give access to snapshots.
    pub hide_snapshots: bool,
}

/// Data that compaction has copied, with the fields of [`Action::Relocate`].
#[derive(Debug, Clone, Default)]
pub struct Relocation {
    /// The new places of the copied bytes.
    pub copies: Vec<DataExtent>,
    /// Where the bytes of each copy were before.
    pub sources: Vec<(DatafileId, u64)>,
    /// The parts of files that used these bytes.
    pub files: Vec<FileRange>,
    /// The extents of snapshots that used these bytes.
    pub former: Vec<FormerExtent>,
}

impl Relocation {
    /// Adds a copy. `source` is the datafile and offset from which it was copied, and `owners` are the files and
    /// snapshots that used the bytes there.
    pub fn add(&mut self, source: (DatafileId, u64), copy: DataExtent, owners: &[Owner]) {
        self.sources.push(source);
        self.copies.push(copy);
        for owner in owners {
            match owner {
                Owner::File(range) => self.files.push(*range),
                Owner::Snapshot(former) => self.former.push(*former),
            }
        }
    }

    /// Returns the number of extents that the relocation may change.
    pub fn owners(&self) -> usize {
        self.files.len() + self.former.len()
    }
}

/// A volume's files, stored in a namespace and a store.
pub struct FileSystem {
    namespace: Arc<Namespace>,
    store: Arc<dyn Store>,
    options: FileSystemOptions,
    open_files: Arc<OpenFiles>,
    walks: Mutex<TreeWalks>,
    removed: RemovedInodes,
    /// The state that keeps files usable while another client changes them. Set when a follower or standby is mounted.
    following: OnceLock<Arc<Following>>,
    quota_moves: QuotaMoves,
    fenced: AtomicBool,
    /// See [`Self::take_change_attempt`].
    change_attempted: AtomicBool,
    /// The number of the incomplete inode that the log has named last.
    last_refused: AtomicU64,
    role: role::WriteRole,
    snapshot_state: snapshots::SnapshotState,
    /// Each write holds this lock in shared mode from storing its data until the journal refers to that data. Taking
    /// the lock exclusively therefore waits for all writes in progress.
    writes: RwLock<()>,
}

impl std::fmt::Debug for FileSystem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileSystem")
            .field("namespace", &self.namespace)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl FileSystem {
    /// Creates a filesystem on a recovered namespace. Unless the filesystem is read-only, this also removes files that
    /// were unlinked but open when the last mount ended, and makes `founder` the owner of a new volume's root.
    pub fn new(
        namespace: Arc<Namespace>,
        store: Arc<dyn Store>,
        options: FileSystemOptions,
        founder: Caller,
    ) -> Result<Self, FsError> {
        let filesystem = Self {
            role: role::WriteRole::default(),
            snapshot_state: snapshots::SnapshotState::default(),
            namespace,
            store,
            options,
            open_files: Arc::default(),
            walks: Mutex::default(),
            following: OnceLock::new(),
            quota_moves: QuotaMoves::default(),
            removed: RemovedInodes::default(),
            fenced: AtomicBool::new(false),
            change_attempted: AtomicBool::new(false),
            last_refused: AtomicU64::default(),
            writes: RwLock::default(),
        };
        if !filesystem.options.read_only {
            filesystem.start_writing(founder)?;
        }
        Ok(filesystem)
    }

    fn init_root(&self, founder: Caller) -> Result<(), FsError> {
        self.execute(founder.now, |_| {
            Ok(Action::SetAttr {
                ino: Ino::ROOT,
                mode: None,
                uid: Some(founder.uid),
                gid: Some(founder.gid),
                size: None,
                atime: Some(founder.now),
                mtime: Some(founder.now),
                clear_privileges: false,
            })
        })
    }

    /// Returns the namespace, which holds names, attributes and extents.
    pub fn namespace(&self) -> &Arc<Namespace> {
        &self.namespace
    }

    /// Returns the store, which holds file contents and the journal.
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Makes every further change fail with EROFS, because another writer took over. Reads still work.
    pub fn fence(&self) {
        self.fenced.store(true, Ordering::Release);
    }

    /// Returns the capacity and the number of inodes for `statfs`. Never waits for the network.
    pub fn statfs(&self) -> (Capacity, u64) {
        (self.store.capacity(), self.namespace.inodes())
    }

    /// Blocks until all changes so far are durable.
    pub fn sync(&self) -> Result<(), FsError> {
        if self.is_read_only() {
            return Ok(());
        }
        Ok(self.store.sync()?)
    }

    /// Returns the attributes of an inode. This also works for removed files and directories that are still in use.
    pub fn getattr(&self, ino: Ino) -> Result<Attributes, FsError> {
        if ino.is_snapshot_list() {
            return self.snapshot_list(ino)?.ok_or(FsError::NotFound);
        }
        self.attributes(ino)?
            .or_else(|| self.removed.get(ino))
            .ok_or_else(|| self.stale_or(ino, FsError::NotFound))
    }

    /// Returns the attributes of an inode that exists, or that this follower has retained after the writer removed it.
    fn attributes(&self, ino: Ino) -> Result<Option<Attributes>, FsError> {
        let found = self.namespace.attributes(ino)?;
        Ok(self.retained(ino).map(|file| file.attributes()).or(found))
    }

    /// Keeps the last attributes of an inode that a program here has removed through the leading mount, until
    /// [`Self::forget`].
    #[doc(hidden)]
    pub fn note_removed(&self, last: &Attributes, caller: Caller) {
        self.removed.note(last, caller);
    }

    /// Changes the attributes of an inode that exists only in the memory of this mount, if this is such an inode.
    #[doc(hidden)]
    pub fn change_removed(
        &self,
        ino: Ino,
        change: &AttributeChange,
        caller: Caller,
    ) -> Option<Attributes> {
        self.removed.change(ino, change, caller)
    }

    /// Whether a program on this machine has this file open.
    #[doc(hidden)]
    pub fn is_open(&self, ino: Ino) -> bool {
        self.open_files.is_open(ino)
    }

    /// Notes that the kernel no longer uses this inode, so that the attributes of a removed inode can be dropped.
    pub fn forget(&self, ino: Ino) {
        self.removed.forget(ino);
    }

    /// Removes datafiles that the store has deleted from the list of dead datafiles.
    pub fn datafiles_released(&self, datafiles: Vec<DatafileId>, now: Time) -> Result<(), FsError> {
        self.execute(now, |_| Ok(Action::Released { datafiles }))
    }

    /// Points files to data that compaction has copied.
    pub fn relocate(&self, relocation: Relocation, now: Time) -> Result<(), FsError> {
        self.execute_after_cut(now, |_| {
            Ok(Action::Relocate {
                copies: relocation.copies,
                sources: relocation.sources,
                files: relocation.files,
                former: relocation.former,
            })
        })
    }

    /// Joins the extents in a part of a file that follow each other in one datafile.
    #[doc(hidden)]
    pub fn join_extents(&self, range: FileRange, now: Time) -> Result<(), FsError> {
        if self.is_restoring() || !self.namespace.can_join(range)? {
            return Ok(());
        }
        self.execute_after_cut(now, |_| Ok(Action::JoinExtents { range }))
    }

    /// Waits until the journal refers to all data that was stored before the call. Returns false if that takes longer
    /// than `at_most`.
    pub fn wait_for_writes(&self, at_most: Duration) -> bool {
        self.writes.try_write_for(at_most).is_some()
    }

    /// Whether a change has begun since the last call, whatever its outcome.
    #[doc(hidden)]
    pub fn take_change_attempt(&self) -> bool {
        self.change_attempted.swap(false, Ordering::Relaxed)
    }

    fn writable(&self) -> Result<(), FsError> {
        if self.fenced.load(Ordering::Acquire) {
            Err(FsError::ReadOnly("another writer took over"))
        } else if self.write_period().is_none() {
            Err(FsError::ReadOnly("mounted as a follower"))
        } else {
            // Writing the flag only once keeps it in the caches of all processors.
            if !self.change_attempted.load(Ordering::Relaxed) {
                self.change_attempted.store(true, Ordering::Relaxed);
            }
            Ok(())
        }
    }

    /// Plans an operation, appends it to the journal and applies it. Operations run one after the other.
    fn execute<A: Into<ActionGroup>>(
        &self,
        now: Time,
        plan: impl FnOnce(&PlanContext<'_, '_>) -> Result<A, FsError>,
    ) -> Result<(), FsError> {
        self.writable()?;
        self.namespace.execute(
            now,
            |found| {
                // Check again under the lock, because a handover may have begun.
                self.writable()?;
                let mut together: ActionGroup = plan(found)?.into();
                self.settle_ownership(found, &mut together)?;
                together.also.extend(sharing::note_result(&together.action));
                for action in std::iter::once(&together.action).chain(&together.also) {
                    flags::check(found, action)?;
                    self.check_restore(action)?;
                }
                // This comes after the checks, because an append-only file can grow although it keeps its attributes.
                let outdating = objects::outdate_description(found, &together)?;
                together.also.extend(outdating);
                Ok(together)
            },
            |record| self.store.append_journal(record).map_err(FsError::from),
        )
    }

    /// Like [`Self::execute`], for a routine job that cannot run beside a long cut. Programs do not wait with it.
    fn execute_after_cut(
        &self,
        now: Time,
        plan: impl FnOnce(&PlanContext<'_, '_>) -> Result<Action, FsError>,
    ) -> Result<(), FsError> {
        self.namespace.finish_cut();
        self.execute(now, plan)
    }

    /// Frees the remaining extents of a large file that lost its last name. A failure is only logged: the removal of
    /// the name is already in the journal, so the next mount frees the rest.
    fn reap_rest(&self, rest: Option<Ino>, now: Time) {
        if let Some(ino) = rest
            && let Err(error) = self.reap(ino, now)
        {
            tracing::warn!(ino = ino.0, %error, "cannot free the space of a removed file; the next mount tries again");
        }
    }

    /// Removes an inode without names, in steps of limited size. Does nothing if the inode has a name, or is open on
    /// this machine.
    pub fn reap(&self, ino: Ino, now: Time) -> Result<(), FsError> {
        // The lock is needed because the unlink that deferred this removal until the last close may not be applied yet.
        while self
            .namespace
            .while_locked(|| self.namespace.is_orphan(ino))?
        {
            let mut opened_again = false;
            let step = self.execute(now, |_| {
                // A process that looked the file up before the unlink may have opened it since. Then closing it removes
                // the file.
                opened_again = !self.open_files.orphan(ino);
                if opened_again {
                    return Err(FsError::NotFound);
                }
                Ok(Action::Reap { ino })
            });
            if opened_again {
                return Ok(());
            }
            step?;
        }
        Ok(())
    }
}
