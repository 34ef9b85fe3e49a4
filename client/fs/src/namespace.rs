//! The namespace: which files exist, their names and attributes, and where their bytes are.
//!
//! ```text
//! filesystem --plan--> Operation --apply--> rows (draft) --append to journal--> commit
//! recovery  --record-> Operation --apply--> rows (draft) ---------------------> commit
//! ```
//!
//! The rows are a cache of the journal. Every change is an [`Operation`]; operations are numbered without gaps, and
//! only `apply` changes rows, both in normal operation and in recovery. It leaves the rest of a long cut to steps.
//!
//! Invariants: the journal is written before rows become visible; the rows always match
//! [`Namespace::applied_sequence`]; replaying a record twice has no effect.

pub(crate) mod apply;
mod changes;
mod checkpoint;
mod consistency;
pub mod copies;
mod edits;
mod extent_hints;
pub(crate) mod extents;
pub(crate) mod feed;
pub(crate) mod fragments;
mod history;
mod long_cuts;
mod losses;
mod members;
mod observer;
pub(crate) mod operation;
pub(crate) mod owners;
mod plan_context;
mod quotas;
mod read;
mod references;
pub(crate) mod renaming;
mod repair;
mod rows;
pub(crate) mod snapshots;
mod table;
mod terms;
mod time;
mod undo;

pub(crate) use apply::FLAGS_KEPT;
pub use apply::{ApplyError, FILE_BYTES_MAX, XATTR_LIST_BYTES_MAX};
pub use changes::{CHANGES_MAX, Change};
pub use checkpoint::{BATCH_BYTES_MAX, DumpCheck, LoadCheck, Loader, RowDump};
pub use edits::Edits;
pub use extents::{EXTENT_BYTES_MAX, FileExtent};
#[cfg(test)]
pub(crate) use long_cuts::TESTED_STEP_EXTENTS;
pub use losses::Losses;
pub use members::{CallId, MemberRecord, MemberRole, MountId};
pub use observer::OperationListener;
pub(crate) use observer::{ReplayObserver, ReplayStep};
pub(crate) use operation::ActionGroup;
pub use operation::{
    Action, FileRange, FormerExtent, Ino, KeepRule, Operation, QuotaLimits, RECORD_BYTES_MAX,
    RECORD_VERSION, RecordError, RenameMode, Time, XattrMode,
};
pub(crate) use plan_context::PlanContext;
pub use quotas::DirectoryQuota;
pub use references::{LiveBytes, Owner};
pub use rows::RowError;
pub(crate) use snapshots::DatedInode;
pub use snapshots::{SnapshotInfo, sizes::SnapshotSize};
pub use table::TableError;
#[cfg(test)]
pub(crate) use table::{LARGEST_COMMIT_ROWS, ROWS_PASSED};
pub use terms::WriterTerm;

use crate::store_api::DataExtent;
use operation::FORMAT_FIRST;
use parking_lot::Mutex;
use qsfs_types::ErrorKind;
use rows::{Inode, META_KEY, MetaRow, SnapshotLimit, inode_key};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use table::{Draft, Layer, NamespaceTable, ReadRows};

#[doc(hidden)]
pub use crate::compat::namespace::*;

/// Why the namespace cannot be opened, read, replayed or loaded from a checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum NamespaceError {
    /// The rows on disk cannot be used. Call [`Namespace::reset`], then load a checkpoint and replay the journal.
    #[error("open the namespace: {0}")]
    Unusable(&'static str),
    /// The directory of the namespace cannot be removed.
    #[error("remove the namespace directory {path}: {source}")]
    Reset {
        /// Path of the directory.
        path: String,
        /// Error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// Rows cannot be read or written.
    #[error(transparent)]
    Table(#[from] TableError),
    /// A journal record cannot be decoded.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// Records are missing between the last applied record and this record.
    #[error("journal record {found} follows {applied}: records between them are missing")]
    Gap {
        /// Number of the last applied record.
        applied: u64,
        /// Number of this record.
        found: u64,
    },
    /// A record is valid but does not fit the state of the namespace.
    #[error("journal record {sequence} does not apply: {source}")]
    Replay {
        /// Number of the record.
        sequence: u64,
        /// Why the record does not fit.
        #[source]
        source: ApplyError,
    },
    /// A checkpoint batch is empty or has an unknown version.
    #[error(
        "checkpoint batch has version {version}, this program reads versions up to {RECORD_VERSION}: use the version \
         of qsfs that wrote it, or newer"
    )]
    Batch {
        /// The version byte of the batch, or 0 if the batch is empty.
        version: u8,
    },
    /// A checkpoint is incomplete or damaged.
    #[error("checkpoint is not whole: {0}")]
    Checkpoint(&'static str),
}

impl NamespaceError {
    /// Returns the kind, from which a front end derives its errno or exit code.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Table(TableError::SnapshotRemoved) => ErrorKind::Stale,
            // A full disk is `Other` here. A lack of space is reported only when a change is refused, and that error is
            // an `ApplyError`.
            Self::Table(_)
            | Self::Unusable(_)
            | Self::Reset { .. }
            | Self::Record(_)
            | Self::Gap { .. }
            | Self::Replay { .. }
            | Self::Batch { .. }
            | Self::Checkpoint(_) => ErrorKind::Other,
        }
    }
}

/// Attributes of an inode, as in `stat(2)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Attributes {
    /// Inode number.
    pub ino: Ino,
    /// Type and permission bits.
    pub mode: u32,
    /// Number of names (directories: 2 + subdirectories).
    pub nlink: u32,
    /// User id of the owner.
    pub uid: u32,
    /// Id of the owning group.
    pub gid: u32,
    /// Device number of special files.
    pub rdev: u32,
    /// Size in bytes.
    pub size: u64,
    /// Bytes outside of holes.
    pub allocated: u64,
    /// Last access, if it was recorded.
    pub atime: Time,
    /// Last change of the contents.
    pub mtime: Time,
    /// Last change of contents or attributes.
    pub ctime: Time,
    /// Time of creation. [`Time::default`] if it is unknown, as for the root of a volume that an older version of qsfs
    /// has created.
    pub btime: Time,
    /// Flags of `chattr`, with the bit values of `FS_IOC_GETFLAGS`.
    pub flags: u32,
}

impl Attributes {
    fn new(ino: Ino, inode: &Inode) -> Self {
        Self {
            ino,
            mode: inode.mode(),
            nlink: inode.nlink,
            uid: inode.uid,
            gid: inode.gid,
            rdev: inode.rdev,
            size: inode.size,
            allocated: inode.allocated,
            atime: inode.atime,
            mtime: inode.mtime,
            ctime: inode.ctime,
            btime: inode.btime,
            flags: inode.flags(),
        }
    }

    /// Returns the file type: the `S_IFMT` bits of the mode.
    pub const fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceEntry {
    /// Name of the entry within its directory.
    pub name: Vec<u8>,
    /// The inode that the name refers to.
    pub ino: Ino,
    /// The file type, as `S_IFMT` bits.
    pub kind: u32,
    /// Position in the directory; the next page starts after it. It never changes while the entry exists.
    pub cookie: u64,
}

/// Result of replaying a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replayed {
    /// The record was applied.
    Applied,
    /// The record had been applied before.
    Known,
}

/// The files of a volume, stored as rows in a table.
pub struct Namespace {
    table: NamespaceTable,
    /// The current meta row, which holds the counters of the namespace. Its lock also makes operations run one after
    /// the other.
    writer: Mutex<MetaRow>,
    /// Copies of fields of the meta row that can be read without the lock.
    applied: AtomicU64,
    /// Notified when `applied` has been set.
    advanced: tokio::sync::Notify,
    inodes: AtomicU64,
    clock: Mutex<Time>,
    /// Whether there may be quotas of directories.
    quotas: AtomicBool,
    /// The snapshot that is shown instead of the present state; 0 for none.
    shown: AtomicU64,
    observer: OnceLock<Arc<dyn ReplayObserver>>,
    listener: OnceLock<Arc<dyn OperationListener>>,
    edit_log: edits::EditLog,
    loss_log: losses::LossLog,
    undo_log: undo::UndoLog,
    feed: Mutex<Option<feed::Feed>>,
    owners: Mutex<Arc<owners::Owners>>,
}

impl std::fmt::Debug for Namespace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Namespace")
            .field("applied_sequence", &self.applied_sequence())
            .finish_non_exhaustive()
    }
}

const EMPTY_META: MetaRow = MetaRow {
    applied_sequence: 0,
    next_ino: Ino::ROOT.0 + 1,
    inodes: 1,
    clock: Time {
        seconds: 0,
        nanos: 0,
    },
    format: FORMAT_FIRST,
    latest: SnapshotLimit {
        number: 0,
        next_ino: 0,
        sequence: 0,
    },
    quotas: false,
    pending_cut: None,
};

impl Namespace {
    /// Opens the namespace in `dir`, or creates it. If this fails, call [`Namespace::reset`] and rebuild it.
    pub fn open(dir: &Path) -> Result<Self, NamespaceError> {
        let table = NamespaceTable::open(dir)?;
        let meta = table.view().get(META_KEY)?;
        let meta = meta.map(|row| MetaRow::decode(&row)).transpose();
        let meta = meta.map_err(TableError::from)?;
        let namespace = Self {
            table,
            writer: Mutex::new(EMPTY_META),
            applied: AtomicU64::default(),
            advanced: tokio::sync::Notify::new(),
            inodes: AtomicU64::default(),
            clock: Mutex::default(),
            quotas: AtomicBool::default(),
            shown: AtomicU64::default(),
            observer: OnceLock::new(),
            listener: OnceLock::new(),
            edit_log: edits::EditLog::default(),
            loss_log: losses::LossLog::default(),
            undo_log: undo::UndoLog::default(),
            feed: Mutex::default(),
            owners: Mutex::default(),
        };
        match meta {
            Some(meta) => namespace.set_meta(meta)?,
            None => namespace.init_root()?,
        }
        Ok(namespace)
    }

    /// Creates the rows of an empty namespace, which has only a root directory.
    fn init_root(&self) -> Result<(), NamespaceError> {
        let mut used = false;
        self.table.view().scan(b"", &[0xff], &mut |_, _| {
            used = true;
            Ok(ControlFlow::Break(()))
        })?;
        if used {
            return Err(NamespaceError::Unusable(
                "loading a checkpoint was interrupted",
            ));
        }
        self.table.commit(empty_rows());
        self.set_meta(EMPTY_META)
    }

    /// Adopts this meta row as the current state. It must match the meta row in the table.
    fn set_meta(&self, meta: MetaRow) -> Result<(), NamespaceError> {
        let meta = self.completed(meta)?;
        self.publish(&meta);
        *self.writer.lock() = meta;
        Ok(())
    }

    /// Adds what other rows say to a meta row that was just read, and reads the owners of trees.
    fn completed(&self, meta: MetaRow) -> Result<MetaRow, NamespaceError> {
        let (latest, quotas) = {
            let view = self.table.view();
            *self.owners.lock() = Arc::new(owners::read(&view)?);
            let latest = snapshots::newest_snapshot(&view, u64::MAX)?;
            (latest, view.last(b"q", b"r")?.is_some())
        };
        Ok(MetaRow {
            latest: latest.unwrap_or_default(),
            quotas,
            ..meta
        })
    }

    fn publish(&self, meta: &MetaRow) {
        self.applied.store(meta.applied_sequence, Ordering::Release);
        self.inodes.store(meta.inodes, Ordering::Release);
        self.quotas.store(meta.quotas, Ordering::Release);
        *self.clock.lock() = meta.clock;
        self.advanced.notify_one();
    }

    /// Whether a read has met damage in the namespace's files. The next [`Namespace::open`] then fails.
    #[doc(hidden)]
    pub fn is_damaged(&self) -> bool {
        self.table.damage().is_set()
    }

    /// Removes the namespace's files, so that the next [`Namespace::open`] creates an empty one.
    pub fn reset(dir: &Path) -> Result<(), NamespaceError> {
        match std::fs::remove_dir_all(dir) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(NamespaceError::Reset {
                    path: dir.display().to_string(),
                    source,
                })
            }
            _ => Ok(()),
        }
    }

    /// Number of the last operation that the rows contain; 0 if there is none.
    pub fn applied_sequence(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Completes when an operation has been applied since the last call. A namespace can have one such caller.
    #[doc(hidden)]
    pub async fn advanced(&self) {
        self.advanced.notified().await;
    }

    /// Time of the newest operation.
    pub fn clock(&self) -> Time {
        *self.clock.lock()
    }

    /// Number of inodes, including the root.
    pub fn inodes(&self) -> u64 {
        self.inodes.load(Ordering::Acquire)
    }

    /// Whether there may be quotas of directories.
    pub(crate) fn has_quotas(&self) -> bool {
        self.quotas.load(Ordering::Acquire)
    }

    /// Returns the operation number of a journal record.
    pub fn record_sequence(record: &[u8]) -> Result<u64, RecordError> {
        Ok(Operation::decode(record)?.sequence)
    }

    /// Returns the extents that a journal record refers to. Their data must exist before the record may be replayed.
    pub fn record_extents(record: &[u8]) -> Result<Vec<DataExtent>, RecordError> {
        Ok(Operation::decode(record)?.all_extents())
    }

    /// Applies a journal record. Skips a record that was applied before, and refuses a record if earlier records are
    /// missing.
    pub fn replay(&self, record: &[u8]) -> Result<Replayed, NamespaceError> {
        self.replay_as(record, false)
    }

    fn replay_as(&self, record: &[u8], is_undoable: bool) -> Result<Replayed, NamespaceError> {
        let operation = Operation::decode(record)?;
        let mut meta = self.writer.lock();
        if operation.sequence <= meta.applied_sequence {
            return Ok(Replayed::Known);
        }
        if operation.sequence != meta.applied_sequence + 1 {
            return Err(NamespaceError::Gap {
                applied: meta.applied_sequence,
                found: operation.sequence,
            });
        }
        self.table.check()?;
        let applied = self.apply_beside_cut(Draft::new(self.table.view()), &mut meta, &operation);
        let (draft, next) = applied.map_err(|source| NamespaceError::Replay {
            sequence: operation.sequence,
            source,
        })?;
        let changes = draft.finish();
        self.observed(ReplayStep::Operation(&operation), || {
            self.tell_listener(&operation, record);
            self.note_edits(&operation, &changes);
            self.note_owners(&changes);
            self.note_in_feed(&operation);
            if is_undoable {
                self.begin_undo(operation.sequence, &changes);
            }
            self.table.commit(changes);
            Ok(())
        })?;
        let has_begun_cut = next.pending_cut != meta.pending_cut;
        *meta = next;
        self.publish(&meta);
        drop(meta);
        if has_begun_cut {
            self.finish_cut();
        }
        Ok(Replayed::Applied)
    }

    /// Plans an operation, appends it to the journal with `journal`, and applies it, while no other operation runs. If
    /// `plan` or `journal` fails, nothing changes.
    pub(crate) fn execute<E: From<ApplyError>, A: Into<ActionGroup>>(
        &self,
        now: Time,
        plan: impl FnOnce(&PlanContext<'_, '_>) -> Result<A, E>,
        journal: impl FnOnce(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut meta = self.writer.lock();
        self.table.check().map_err(ApplyError::from)?;
        let draft = Draft::new(self.table.view());
        let ActionGroup { action, also } =
            plan(&PlanContext::new(&draft, Ino(meta.next_ino), now))?.into();
        let operation = Operation {
            sequence: meta.applied_sequence + 1,
            time: now,
            action,
            also,
        };
        let (draft, next) = self.apply_beside_cut(draft, &mut meta, &operation)?;
        // Limits are checked only here, not during replay, because the journal holds only accepted operations. A
        // restore may always bring back what a snapshot had, and a queued operation was accepted before the quota.
        if next.quotas
            && !matches!(operation.action, Action::ContinueRestore)
            && !operation.is_queued()
        {
            quotas::check_limits(&draft)?;
        }
        let changes = draft.finish();
        let record = operation.encode_as(next.format);
        journal(&record)?;
        self.tell_listener(&operation, &record);
        self.note_edits(&operation, &changes);
        self.note_owners(&changes);
        self.note_in_feed(&operation);
        self.note_losses(&operation, &changes);
        self.table.commit(changes);
        let has_begun_cut = next.pending_cut != meta.pending_cut;
        *meta = next;
        self.publish(&meta);
        self.observe_forwarded(&operation);
        drop(meta);
        if has_begun_cut {
            self.finish_cut();
        }
        Ok(())
    }

    /// Runs `check` while no operation can run.
    pub(crate) fn while_locked<T>(&self, check: impl FnOnce() -> T) -> T {
        let _meta = self.writer.lock();
        check()
    }

    /// Returns a consistent dump of all rows. Operations continue in the meantime.
    pub fn dump(&self) -> Result<RowDump, NamespaceError> {
        self.dump_after(|| ()).map(|((), rows)| rows)
    }

    /// Like [`Self::dump`]. No operation runs between `first` and the state of the dump.
    #[doc(hidden)]
    pub fn dump_after<T>(&self, first: impl FnOnce() -> T) -> Result<(T, RowDump), NamespaceError> {
        let meta = self.lock_without_cut()?;
        self.table.flush()?;
        self.table.drop_former_values();
        Ok((first(), RowDump::new(&meta, &self.table)))
    }

    /// Begins to load a checkpoint. Until the load is finished, readers see the former state, and no operation may be
    /// applied.
    pub fn load(&self) -> Result<Loader<'_>, NamespaceError> {
        let _meta = self.lock_without_cut()?;
        Ok(Loader::new(self, self.table.replacement()?))
    }

    /// Writes everything applied so far to the disk.
    pub fn flush(&self) -> Result<(), NamespaceError> {
        let _meta = self.writer.lock();
        self.table.flush()?;
        Ok(self.table.persist()?)
    }
}

/// The rows of a namespace at sequence 0.
fn empty_rows() -> Layer {
    let root = Inode {
        nlink: 2,
        parent: Ino::ROOT.0,
        ..Inode::new(libc::S_IFDIR | 0o755, (0, 0), Time::default())
    };
    Layer::from([
        (inode_key(Ino::ROOT), Some(rows::encode(&root))),
        (META_KEY.to_vec(), Some(EMPTY_META.encode())),
    ])
}
