//! Applies operations to the rows, both in normal operation and when the journal is replayed.
//!
//! Checks that the result is a valid filesystem: names exist or do not, removed directories are empty, and directories
//! form a tree. An operation that fails has no effect. Permissions are checked before, by the kernel and the
//! filesystem.

mod attributes;
mod contents;
mod lost;
mod quotas;
mod relocate;
mod restore;
mod snapshots;

pub(crate) use attributes::FLAGS_KEPT;
pub use attributes::XATTR_LIST_BYTES_MAX;

use super::operation::{Action, FORMAT_FIRST_LINK, Ino, Operation, RenameMode, Time};
use super::quotas::count_usage;
use super::rows::{
    self, CookieEntry, Dirent, Inode, MetaRow, RowError, cookie_key, dirent_key, inode_key,
    live_key, member_key, orphan_key, quota_key, xattr_end, xattr_key,
};
use super::snapshots::SNAPSHOT_NUMBER_MAX;
use super::table::{Draft, ReadRows, TableError};
use super::{extents, history, members, owners};
use qsfs_types::ErrorKind;
use qsfs_zstor::id::DatafileId;
use std::ops::ControlFlow;

/// Maximum size of a file. It follows from offsets being signed in POSIX.
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;
/// Maximum number of hard links to one inode.
pub(crate) const LINKS_MAX: u32 = i32::MAX as u32;
/// Maximum number of extents of a removed file that one operation frees; further operations free the rest.
pub(crate) const REAP_EXTENTS: usize = 8192;

/// Why an operation cannot be applied. An operation that fails has no effect.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The name, inode or attribute does not exist. ENOENT.
    #[error("no such file or directory")]
    NotFound,
    /// The name or inode exists. EEXIST.
    #[error("file exists")]
    Exists,
    /// The inode is not a directory. ENOTDIR.
    #[error("not a directory")]
    NotDirectory,
    /// The inode is a directory. EISDIR.
    #[error("is a directory")]
    IsDirectory,
    /// The directory to remove is not empty. ENOTEMPTY.
    #[error("directory not empty")]
    NotEmpty,
    /// The inode has the greatest possible number of names. EMLINK.
    #[error("too many links")]
    TooManyLinks,
    /// A directory would become its own ancestor. EINVAL.
    #[error("a directory cannot be moved into itself")]
    Loop,
    /// A range would be copied onto itself. EINVAL.
    #[error("the ranges overlap")]
    Overlap,
    /// The operation works only on regular files. EINVAL.
    #[error("not a regular file")]
    NotRegular,
    /// The range exceeds the largest file size. EFBIG.
    #[error("file too big")]
    TooBig,
    /// Directories cannot have hard links. EPERM.
    #[error("directories cannot have hard links")]
    LinkToDirectory,
    /// The extended attribute does not exist. ENODATA.
    #[error("no such extended attribute")]
    NoXattr,
    /// The names of the extended attributes would not fit into one `listxattr` answer. ENOSPC.
    #[error("too many extended attributes on one file: their names take more than 64 KiB")]
    TooManyXattrs,
    /// The volume has used up its inode numbers. ENOSPC.
    #[error(
        "no more files: the volume has used up its inode numbers. Copy its files to a new volume"
    )]
    TooManyFiles,
    /// The volume has used up its snapshot numbers. ENOSPC.
    #[error("no more snapshots: the volume has had {SNAPSHOT_NUMBER_MAX} of them")]
    TooManySnapshots,
    /// The snapshot has a hold, so it cannot be removed. EBUSY.
    #[error("the snapshot has a hold: `qsfs snapshot release` allows its removal")]
    SnapshotHeld,
    /// The change would exceed the quota of a directory. EDQUOT.
    #[error(
        "the quota of the directory is used up: remove files or raise it with `qsfs quota set`"
    )]
    OverQuota,
    /// The new name is below a directory with another quota. EXDEV, which makes programs copy instead.
    #[error("the directories have different quotas")]
    OtherQuota,
    /// Quotas cannot be nested, and an ancestor or descendant of the directory already has a quota. EINVAL.
    #[error("a directory above or below it has a quota, and quotas cannot be nested")]
    NestedQuota,
    /// The inode belongs to a snapshot, which never changes. EROFS.
    #[error("snapshots are read-only")]
    InSnapshot,
    /// The rows contradict each other or the operation. EIO.
    #[error("the namespace is inconsistent: {0}")]
    Inconsistent(&'static str),
    /// The rows cannot be read. EIO.
    #[error(transparent)]
    Table(#[from] TableError),
}

impl ApplyError {
    /// Returns the kind, from which a front end derives its errno or exit code.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound => ErrorKind::NotFound,
            Self::Exists => ErrorKind::Exists,
            Self::NotDirectory => ErrorKind::NotDirectory,
            Self::IsDirectory => ErrorKind::IsDirectory,
            Self::NotEmpty => ErrorKind::NotEmpty,
            Self::TooManyLinks => ErrorKind::TooManyLinks,
            Self::Loop | Self::NotRegular | Self::Overlap | Self::NestedQuota => {
                ErrorKind::InvalidInput
            }
            Self::TooBig => ErrorKind::FileTooLarge,
            Self::LinkToDirectory => ErrorKind::NotPermitted,
            Self::NoXattr => ErrorKind::NoXattr,
            Self::TooManyXattrs | Self::TooManyFiles | Self::TooManySnapshots => ErrorKind::NoSpace,
            Self::SnapshotHeld => ErrorKind::Busy,
            Self::InSnapshot => ErrorKind::ReadOnly,
            Self::OverQuota => ErrorKind::OverQuota,
            Self::OtherQuota => ErrorKind::CrossesQuota,
            Self::Inconsistent(_) => ErrorKind::Other,
            Self::Table(error) => error.kind(),
        }
    }
}

impl From<RowError> for ApplyError {
    fn from(error: RowError) -> Self {
        TableError::from(error).into()
    }
}

type Outcome = Result<(), ApplyError>;

/// The draft and the meta row that one operation changes, with the time and sequence number of that operation.
pub(super) struct Application<'a, 'd> {
    draft: &'d mut Draft<'a>,
    meta: &'d mut MetaRow,
    time: Time,
    sequence: u64,
    cookies: u64,
    /// The actions that follow the running one.
    later: &'d [Action],
}

/// Applies the operation to the draft (the uncommitted changes of rows) and updates the meta row. After an error the
/// draft must be discarded.
pub(super) fn apply(draft: &mut Draft<'_>, meta: &mut MetaRow, operation: &Operation) -> Outcome {
    if operation.sequence != meta.applied_sequence + 1 {
        return Err(ApplyError::Inconsistent(
            "operation number does not follow the last one",
        ));
    }
    let before = meta.latest;
    let mut application = Application {
        draft,
        meta,
        time: operation.time,
        sequence: operation.sequence,
        cookies: 0,
        later: &[],
    };
    for (index, action) in operation.actions().enumerate() {
        application.later = &operation.also[index..];
        application.run(action)?;
    }
    if meta.quotas {
        count_usage(draft)?;
    }
    // These actions change no contents, so snapshots can keep using the current rows.
    if !matches!(
        operation.action,
        Action::Relocate { .. } | Action::JoinExtents { .. } | Action::MarkLost { .. }
    ) {
        history::keep_former_rows(draft, &before)?;
    }
    meta.format = meta.format.max(operation.version());
    meta.applied_sequence = operation.sequence;
    // The clock of another machine may be ahead.
    if !operation.is_queued() {
        meta.clock = meta.clock.max(operation.time);
    }
    draft.put(rows::META_KEY.to_vec(), meta.encode());
    Ok(())
}

impl Application<'_, '_> {
    fn run(&mut self, action: &Action) -> Outcome {
        match action {
            Action::Create { parent, name, .. } => self.create(action, *parent, name),
            Action::Link { ino, parent, name } => self.link(*ino, *parent, name),
            Action::Unlink { parent, name, reap } => self.unlink(*parent, name, *reap),
            Action::Rmdir { parent, name } => self.rmdir(*parent, name),
            Action::Rename { .. } => self.rename(action),
            Action::SetAttr { ino, .. } => self.set_attr(*ino, action),
            Action::Write {
                ino,
                offset,
                extents,
                clear_privileges,
            } => self.write(*ino, *offset, extents, *clear_privileges),
            Action::Punch {
                ino,
                offset,
                bytes,
                extend_to,
                clear_privileges,
            } => self.punch(*ino, *offset, *bytes, *extend_to, *clear_privileges),
            Action::SetXattr {
                ino,
                name,
                value,
                mode,
            } => self.set_xattr(*ino, name, value, *mode),
            Action::RemoveXattr { ino, name } => self.remove_xattr(*ino, name),
            Action::Reap { ino } => self.reap(*ino),
            Action::Released { datafiles } => self.released(datafiles),
            Action::SetFlags { ino, flags } => self.set_flags(*ino, *flags),
            Action::Share { .. } => self.share(action),
            Action::Relocate {
                copies,
                sources,
                files,
                former,
            } => self.relocate(copies, sources, files, former),
            Action::MarkLost {
                datafile,
                lost,
                ino,
                start,
            } => self.mark_lost(*datafile, lost, (*ino, *start)),
            Action::JoinExtents { range } => self.join_extents(*range),
            Action::CreateSnapshot { name, scheduled } => self.create_snapshot(name, *scheduled),
            Action::RemoveSnapshot { number } => self.remove_snapshot(*number),
            Action::PruneSnapshot { number } => self.prune_snapshot(*number),
            Action::BeginRestore { number } => self.begin_restore(*number),
            Action::RestartRestore => self.restart_restore(),
            Action::HoldSnapshot { number, held } => self.hold_snapshot(*number, *held),
            Action::SetSnapshotDirectory { name } => {
                self.draft
                    .put(rows::SNAPSHOT_DIRECTORY_KEY.to_vec(), rows::encode(name));
                Ok(())
            }
            Action::ContinueRestore => self.continue_restore(),
            Action::SetQuota {
                directory,
                limits,
                counting,
            } => self.set_quota(*directory, *limits, *counting),
            Action::JoinQuota { directory, members } => self.join_quota(*directory, members),
            Action::LeaveQuota { directory, members } => self.leave_quota(*directory, members),
            Action::SetMember { mount, record } => {
                Ok(members::set(self.draft, *mount, record.as_ref())?)
            }
            Action::NoteResult { call, result } => {
                members::note_result(self.draft, *call, *result);
                Ok(())
            }
            &Action::OwnTree {
                root,
                mount,
                inodes,
            } => {
                let tree = owners::OwnedTree { root, mount };
                owners::reserve(self.draft, self.meta, tree, inodes)
            }
            Action::ReleaseTree { root } => {
                Ok(owners::release(self.draft, |tree| tree.root == *root)?)
            }
            Action::BeginTerm { term } => {
                self.draft.put(rows::TERM_KEY.to_vec(), rows::encode(term));
                Ok(())
            }
            Action::SetKeepRule { rule } => {
                self.draft
                    .put(rows::KEEP_RULE_KEY.to_vec(), rows::encode(rule));
                Ok(())
            }
        }
    }

    fn inode(&self, ino: Ino) -> Result<Inode, ApplyError> {
        if ino.snapshot() != 0 {
            return Err(ApplyError::InSnapshot);
        }
        self.draft
            .get_as(&inode_key(ino))?
            .ok_or(ApplyError::NotFound)
    }

    fn directory(&self, ino: Ino) -> Result<Inode, ApplyError> {
        let inode = self.inode(ino)?;
        if inode.is_dir() {
            Ok(inode)
        } else {
            Err(ApplyError::NotDirectory)
        }
    }

    fn put_inode(&mut self, ino: Ino, inode: &Inode) {
        self.draft.put(inode_key(ino), rows::encode(inode));
    }

    fn entry(&self, parent: Ino, name: &[u8]) -> Result<Option<Dirent>, ApplyError> {
        if parent.snapshot() != 0 {
            return Err(ApplyError::InSnapshot);
        }
        Ok(self.draft.get_as(&dirent_key(parent, name))?)
    }

    fn need_entry(&self, parent: Ino, name: &[u8]) -> Result<Dirent, ApplyError> {
        self.entry(parent, name)?.ok_or(ApplyError::NotFound)
    }

    /// Adds a directory entry. Its cookie is greater than all existing cookies, so that a listing in progress finds the
    /// entry at the end.
    fn put_entry(&mut self, parent: Ino, name: &[u8], ino: u64, kind: u32) {
        let cookie = self.sequence * 4 + self.cookies;
        self.cookies += 1;
        self.draft.put(
            dirent_key(parent, name),
            rows::encode(&Dirent { ino, kind, cookie }),
        );
        self.draft.put(
            cookie_key(parent, cookie),
            rows::encode(&CookieEntry {
                ino,
                kind,
                name: name.to_vec(),
            }),
        );
    }

    fn delete_entry(&mut self, parent: Ino, name: &[u8], entry: &Dirent) {
        self.draft.delete(dirent_key(parent, name));
        self.draft.delete(cookie_key(parent, entry.cookie));
    }

    /// Updates the times and the numbers of entries and subdirectories of a directory.
    fn touch_directory(&mut self, ino: Ino, entries: i64, subdirectories: i32) -> Outcome {
        let mut inode = self.directory(ino)?;
        inode.entries =
            inode
                .entries
                .checked_add_signed(entries)
                .ok_or(ApplyError::Inconsistent(
                    "entries of a directory below zero",
                ))?;
        inode.nlink = inode
            .nlink
            .checked_add_signed(subdirectories)
            .ok_or(ApplyError::Inconsistent("links of a directory below zero"))?;
        if inode.nlink > LINKS_MAX {
            return Err(ApplyError::TooManyLinks);
        }
        inode.mtime = self.time;
        inode.ctime = self.time;
        self.put_inode(ino, &inode);
        Ok(())
    }

    fn create(&mut self, action: &Action, parent: Ino, name: &[u8]) -> Outcome {
        let &Action::Create {
            ino,
            mode,
            uid,
            gid,
            rdev,
            ref target,
            ..
        } = action
        else {
            return Err(ApplyError::Inconsistent("not a create"));
        };
        if ino.0 < self.meta.next_ino && !self.is_reserved(ino)? {
            return Err(ApplyError::Inconsistent("inode number used before"));
        }
        // Higher numbers are reserved for files in snapshots.
        if ino != ino.today() {
            return Err(ApplyError::TooManyFiles);
        }
        self.directory(parent)?;
        if self.entry(parent, name)?.is_some() {
            return Err(ApplyError::Exists);
        }
        let is_dir = mode & libc::S_IFMT == libc::S_IFDIR;
        let inode = Inode {
            nlink: if is_dir { 2 } else { 1 },
            rdev,
            size: target.len() as u64,
            parent: if is_dir { parent.0 } else { 0 },
            target: target.clone(),
            ..Inode::new(mode, (uid, gid), self.time)
        };
        self.meta.next_ino = self.meta.next_ino.max(ino.0 + 1);
        self.meta.inodes += 1;
        self.put_inode(ino, &inode);
        self.put_entry(parent, name, ino.0, inode.kind());
        self.inherit_quota(ino, parent)?;
        self.touch_directory(parent, 1, i32::from(is_dir))
    }

    /// Whether the owner of a tree may give this number to a new inode.
    fn is_reserved(&self, ino: Ino) -> Result<bool, ApplyError> {
        Ok(owners::read(self.draft)?.of(ino).is_some()
            && self.draft.get(&inode_key(ino))?.is_none())
    }

    fn link(&mut self, ino: Ino, parent: Ino, name: &[u8]) -> Outcome {
        let mut inode = self.inode(ino)?;
        if inode.is_dir() {
            return Err(ApplyError::LinkToDirectory);
        }
        if inode.nlink >= LINKS_MAX {
            return Err(ApplyError::TooManyLinks);
        }
        self.directory(parent)?;
        if self.entry(parent, name)?.is_some() {
            return Err(ApplyError::Exists);
        }
        let is_first = inode.nlink == 0;
        self.enter_directory(ino, parent, is_first)?;
        if is_first {
            self.draft.delete(orphan_key(ino));
            self.meta.format = self.meta.format.max(FORMAT_FIRST_LINK);
        }
        inode.nlink += 1;
        inode.ctime = self.time;
        self.put_inode(ino, &inode);
        self.put_entry(parent, name, ino.0, inode.kind());
        self.touch_directory(parent, 1, 0)
    }

    fn unlink(&mut self, parent: Ino, name: &[u8], reap: bool) -> Outcome {
        let entry = self.need_entry(parent, name)?;
        if entry.kind == libc::S_IFDIR {
            return Err(ApplyError::IsDirectory);
        }
        self.delete_entry(parent, name, &entry);
        self.touch_directory(parent, -1, 0)?;
        self.drop_link(Ino(entry.ino), reap)
    }

    /// Removes a link from an inode that is not a directory.
    fn drop_link(&mut self, ino: Ino, reap: bool) -> Outcome {
        let mut inode = self.inode(ino)?;
        inode.nlink = inode
            .nlink
            .checked_sub(1)
            .ok_or(ApplyError::Inconsistent("links of a file below zero"))?;
        inode.ctime = self.time;
        self.put_inode(ino, &inode);
        if inode.nlink == 0 {
            self.draft.put(orphan_key(ino), rows::encode(&()));
            if reap {
                self.reap(ino)?;
            }
        }
        Ok(())
    }

    fn rmdir(&mut self, parent: Ino, name: &[u8]) -> Outcome {
        let entry = self.need_entry(parent, name)?;
        if entry.kind != libc::S_IFDIR {
            return Err(ApplyError::NotDirectory);
        }
        self.delete_entry(parent, name, &entry);
        self.touch_directory(parent, -1, -1)?;
        self.remove_directory(Ino(entry.ino))
    }

    fn remove_directory(&mut self, ino: Ino) -> Outcome {
        let inode = self.directory(ino)?;
        if inode.entries != 0 {
            return Err(ApplyError::NotEmpty);
        }
        self.remove_inode(ino, &inode)
    }

    fn remove_inode(&mut self, ino: Ino, inode: &Inode) -> Outcome {
        if inode.xattrs > 0 {
            let mut keys = Vec::new();
            self.draft
                .scan(&xattr_key(ino, b""), &xattr_end(ino), &mut |key, _| {
                    keys.push(key.to_vec());
                    Ok(ControlFlow::Continue(()))
                })?;
            keys.into_iter().for_each(|key| self.draft.delete(key));
        }
        self.draft.delete(inode_key(ino));
        if self.meta.quotas {
            self.draft.delete(member_key(ino));
            self.draft.delete(quota_key(ino));
        }
        self.meta.inodes = self.meta.inodes.saturating_sub(1);
        Ok(())
    }

    fn reap(&mut self, ino: Ino) -> Outcome {
        if self.draft.get(&orphan_key(ino))?.is_none() {
            return Err(ApplyError::NotFound);
        }
        let mut inode = self.inode(ino)?;
        if extents::drain(self.draft, ino, &mut inode, REAP_EXTENTS)? {
            self.draft.delete(orphan_key(ino));
            self.remove_inode(ino, &inode)
        } else {
            self.put_inode(ino, &inode);
            Ok(())
        }
    }

    fn rename(&mut self, action: &Action) -> Outcome {
        let Action::Rename {
            parent,
            name,
            new_parent,
            new_name,
            mode,
            reap,
        } = action
        else {
            return Err(ApplyError::Inconsistent("not a rename"));
        };
        let parent = *parent;
        let new_parent = *new_parent;
        let from = self.need_entry(parent, name)?;
        self.directory(new_parent)?;
        let to = self.entry(new_parent, new_name)?;
        let from_is_dir = from.kind == libc::S_IFDIR;
        if from_is_dir && self.is_within(new_parent, Ino(from.ino))? {
            return Err(ApplyError::Loop);
        }
        match (mode, to) {
            (RenameMode::NoReplace, Some(_)) => return Err(ApplyError::Exists),
            (RenameMode::Exchange, None) => return Err(ApplyError::NotFound),
            (RenameMode::Exchange, Some(to)) => {
                return self.exchange((parent, name, from), (new_parent, new_name, to));
            }
            (_, Some(to)) if to.ino == from.ino => return Ok(()),
            (RenameMode::Replace, Some(to)) => {
                self.replace_entry(new_parent, new_name, &to, from_is_dir, *reap)?;
            }
            (RenameMode::Replace | RenameMode::NoReplace, None) => {}
        }
        self.enter_directory(Ino(from.ino), new_parent, true)?;
        self.delete_entry(parent, name, &from);
        self.touch_directory(parent, -1, -i32::from(from_is_dir))?;
        self.put_entry(new_parent, new_name, from.ino, from.kind);
        self.touch_directory(new_parent, 1, i32::from(from_is_dir))?;
        self.moved(Ino(from.ino), new_parent)
    }

    /// Removes the entry that a rename replaces.
    fn replace_entry(
        &mut self,
        parent: Ino,
        name: &[u8],
        old: &Dirent,
        by_directory: bool,
        reap: bool,
    ) -> Outcome {
        let is_dir = old.kind == libc::S_IFDIR;
        match (by_directory, is_dir) {
            (true, false) => return Err(ApplyError::NotDirectory),
            (false, true) => return Err(ApplyError::IsDirectory),
            (true, true) | (false, false) => {}
        }
        self.delete_entry(parent, name, old);
        self.touch_directory(parent, -1, -i32::from(is_dir))?;
        if is_dir {
            self.remove_directory(Ino(old.ino))
        } else {
            self.drop_link(Ino(old.ino), reap)
        }
    }

    fn exchange(
        &mut self,
        (parent, name, from): (Ino, &[u8], Dirent),
        (new_parent, new_name, to): (Ino, &[u8], Dirent),
    ) -> Outcome {
        if from.ino == to.ino {
            return Ok(());
        }
        let directory = |entry: &Dirent| i32::from(entry.kind == libc::S_IFDIR);
        if directory(&to) == 1 && self.is_within(parent, Ino(to.ino))? {
            return Err(ApplyError::Loop);
        }
        self.enter_directory(Ino(from.ino), new_parent, true)?;
        self.enter_directory(Ino(to.ino), parent, true)?;
        self.delete_entry(parent, name, &from);
        self.delete_entry(new_parent, new_name, &to);
        self.put_entry(parent, name, to.ino, to.kind);
        self.put_entry(new_parent, new_name, from.ino, from.kind);
        self.touch_directory(parent, 0, directory(&to) - directory(&from))?;
        self.touch_directory(new_parent, 0, directory(&from) - directory(&to))?;
        self.moved(Ino(from.ino), new_parent)?;
        self.moved(Ino(to.ino), parent)
    }

    /// Updates an inode that was renamed: its ctime and, for a directory, its parent.
    fn moved(&mut self, ino: Ino, parent: Ino) -> Outcome {
        let mut inode = self.inode(ino)?;
        inode.ctime = self.time;
        if inode.is_dir() {
            inode.parent = parent.0;
        }
        self.put_inode(ino, &inode);
        Ok(())
    }

    /// Whether `ino` is `ancestor` or a descendant of it.
    fn is_within(&self, mut ino: Ino, ancestor: Ino) -> Result<bool, ApplyError> {
        loop {
            if ino == ancestor {
                return Ok(true);
            }
            if ino == Ino::ROOT {
                return Ok(false);
            }
            ino = Ino(self.directory(ino)?.parent);
        }
    }

    fn released(&mut self, datafiles: &[DatafileId]) -> Outcome {
        for &datafile in datafiles {
            let key = live_key(datafile);
            if self.draft.get_as::<u64>(&key)? == Some(0) {
                self.draft.delete(key);
            }
        }
        Ok(())
    }
}
