//! Directory entries: lookup, creation, links, removal, renaming and listing.

use super::{Caller, FileSystem, FsError, NAME_BYTES_MAX, TARGET_BYTES_MAX, acl};
use crate::namespace::apply::REAP_EXTENTS;
use crate::namespace::{
    Action, ActionGroup, Attributes, DatedInode, Ino, NamespaceEntry, PlanContext, RenameMode, Time,
};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// Cookies (positions in a directory listing) of `.` and `..`. These two entries have no rows.
const DOT_COOKIE: u64 = 1;
const DOT_DOT_COOKIE: u64 = 2;

/// An entry returned by `readdir`.
#[derive(Debug)]
pub struct DirectoryEntry {
    /// Name, inode, type and the cookie after which the next page starts.
    pub entry: NamespaceEntry,
    /// The attributes of the entry's inode. Set for `readdirplus`, except for `.` and `..`.
    pub attributes: Option<Attributes>,
}

/// Requested mode of a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMode {
    /// Permission bits; for `mknod` also the type.
    pub mode: u32,
    /// Permission bits to remove, unless the directory has a default ACL.
    pub umask: u32,
}

impl From<u32> for NewMode {
    fn from(mode: u32) -> Self {
        Self { mode, umask: 0 }
    }
}

/// Properties of a new inode, except its name and owner.
#[derive(Default)]
pub(super) struct NewInode<'a> {
    mode: u32,
    umask: u32,
    rdev: u32,
    target: &'a [u8],
}

impl NewInode<'_> {
    pub(super) fn of(kind: u32, NewMode { mode, umask }: NewMode) -> Self {
        Self {
            mode: kind | (mode & 0o7777),
            umask,
            ..Self::default()
        }
    }

    /// Returns the actions that create the inode under this name, with the ACLs that it inherits.
    pub(super) fn actions(
        &self,
        plan: &PlanContext<'_, '_>,
        (parent, name): (Ino, &[u8]),
        caller: Caller,
    ) -> Result<ActionGroup, FsError> {
        let (mode, acls) = acl::inherited(plan, parent, self.mode, self.umask)?;
        let created = created(plan, (parent, name), mode, self.rdev, self.target, caller)?;
        Ok(ActionGroup::new(created, acls))
    }
}

pub(super) fn check_name(name: &[u8]) -> Result<(), FsError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(FsError::NameTooLong);
    }
    if name.is_empty() || name == b"." || name == b".." {
        return Err(FsError::Invalid("name"));
    }
    if name.iter().any(|byte| matches!(byte, b'/' | 0)) {
        return Err(FsError::Invalid("the name contains / or NUL"));
    }
    Ok(())
}

/// Returns the action that creates an inode. In a set-group-id directory the inode gets the directory's group, and a
/// new directory also gets the set-group-id bit.
fn created(
    plan: &PlanContext<'_, '_>,
    (parent, name): (Ino, &[u8]),
    mode: u32,
    rdev: u32,
    target: &[u8],
    caller: Caller,
) -> Result<Action, FsError> {
    let directory = plan.attributes(parent)?.ok_or(FsError::NotFound)?;
    let inherits = directory.mode & libc::S_ISGID != 0;
    let is_dir = mode & libc::S_IFMT == libc::S_IFDIR;
    Ok(Action::Create {
        parent,
        name: name.to_vec(),
        ino: plan.new_ino,
        mode: if inherits && is_dir {
            mode | libc::S_ISGID
        } else {
            mode
        },
        uid: caller.uid,
        gid: if inherits { directory.gid } else { caller.gid },
        rdev,
        target: target.to_vec(),
    })
}

impl FileSystem {
    /// Finds the inode of a name in a directory.
    pub fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Option<Attributes>, FsError> {
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        match name {
            // The lookup of `.` is also used to open file handles, which must fail for inodes without a name.
            b"." if parent.is_snapshot_list() => self.snapshot_list(parent),
            b"." => Ok(self.namespace.attributes(parent)?),
            b".." => match self.parent_of(parent)? {
                Some(ino) => Ok(Some(self.getattr(ino)?)),
                None => Err(FsError::NotDirectory),
            },
            _ if parent.is_snapshot_list() => self.lookup_snapshot(parent, name),
            _ => match self.namespace.lookup(parent, name)? {
                None => self
                    .check_not_stale(parent)
                    .and_then(|()| self.lookup_hidden(parent, name)),
                found => Ok(found),
            },
        }
    }

    fn create_inode(
        &self,
        parent: Ino,
        name: &[u8],
        new: NewInode<'_>,
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        check_name(name)?;
        let mut made = None;
        self.execute(caller.now, |plan| {
            made = Some(plan.new_ino);
            new.actions(plan, (parent, name), caller)
        })?;
        self.getattr(made.ok_or(FsError::NotFound)?)
    }

    /// Runs actions that create a file, and opens the file before any other operation can see it.
    pub(super) fn create_open(
        &self,
        caller: Caller,
        actions: impl FnOnce(&PlanContext<'_, '_>) -> Result<ActionGroup, FsError>,
    ) -> Result<Attributes, FsError> {
        let mut opened = None;
        let made = self.execute(caller.now, |plan| {
            let actions = actions(plan)?;
            self.open_files.open(plan.new_ino);
            opened = Some(plan.new_ino);
            Ok(actions)
        });
        let made = made.and_then(|()| self.getattr(opened.ok_or(FsError::NotFound)?));
        if let (Err(_), Some(ino)) = (&made, opened) {
            // Undo the open with a full release: another thread's new file may have got this inode number in the
            // meantime, and this may be the last close of that file.
            self.release(ino, caller.now)?;
        }
        made
    }

    /// Creates a regular file and opens it.
    pub fn create(
        &self,
        parent: Ino,
        name: &[u8],
        permissions: impl Into<NewMode>,
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        check_name(name)?;
        let new = NewInode::of(libc::S_IFREG, permissions.into());
        self.create_open(caller, |plan| new.actions(plan, (parent, name), caller))
    }

    /// Creates a regular or special file without opening it.
    pub fn mknod(
        &self,
        parent: Ino,
        name: &[u8],
        mode: impl Into<NewMode>,
        rdev: u32,
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        let NewMode { mode, umask } = mode.into();
        match mode & libc::S_IFMT {
            libc::S_IFREG | libc::S_IFIFO | libc::S_IFSOCK | libc::S_IFCHR | libc::S_IFBLK => {
                let new = NewInode {
                    mode,
                    umask,
                    rdev,
                    target: b"",
                };
                self.create_inode(parent, name, new, caller)
            }
            _ => Err(FsError::Invalid("type of mknod")),
        }
    }

    /// Creates an empty directory with the name `name` in `parent`.
    pub fn mkdir(
        &self,
        parent: Ino,
        name: &[u8],
        permissions: impl Into<NewMode>,
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        let new = NewInode::of(libc::S_IFDIR, permissions.into());
        self.create_inode(parent, name, new, caller)
    }

    /// Creates a symlink with the name `name` in `parent` that points to `target`.
    pub fn symlink(
        &self,
        parent: Ino,
        name: &[u8],
        target: &[u8],
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        if target.len() > TARGET_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        let new = NewInode {
            target,
            ..NewInode::of(libc::S_IFLNK, 0o777_u32.into())
        };
        self.create_inode(parent, name, new, caller)
    }

    /// Returns the target of a symlink.
    pub fn readlink(&self, ino: Ino) -> Result<Vec<u8>, FsError> {
        if ino.dated() == Some(DatedInode::Link) {
            return self.dated_target(ino)?.ok_or(FsError::NotFound);
        }
        self.namespace
            .target(ino)?
            .or_else(|| self.retained(ino)?.target.clone())
            .ok_or_else(|| self.stale_or(ino, FsError::Invalid("not a symlink")))
    }

    /// Adds a name to a file. A file that has lost its last name cannot get a new name.
    pub fn link(
        &self,
        ino: Ino,
        parent: Ino,
        name: &[u8],
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        self.link_as(ino, (parent, name), false, caller)
    }

    /// As [`Self::link`]. `is_unnamed` says that another machine has created the file without a name and has it open,
    /// so that the file may get its first name.
    pub fn link_as(
        &self,
        ino: Ino,
        (parent, name): (Ino, &[u8]),
        is_unnamed: bool,
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        check_name(name)?;
        self.execute(caller.now, |plan| {
            let unlinked = plan.attributes(ino)?.is_some_and(|file| file.nlink == 0);
            if unlinked && !is_unnamed && !self.open_files.is_unnamed(ino) {
                return Err(FsError::NotFound);
            }
            Ok(Action::Link {
                ino,
                parent,
                name: name.to_vec(),
            })
        })?;
        self.getattr(ino)
    }

    /// Prepares the removal of a name. The first result says whether the inode can be removed together with the name.
    /// The second result is the inode number if the file may be too large to be removed in one operation.
    pub(super) fn prepare_removal(
        &self,
        plan: &PlanContext<'_, '_>,
        parent: Ino,
        name: &[u8],
        caller: Caller,
    ) -> Result<(bool, Option<Ino>), FsError> {
        if self.is_shared() {
            return Ok((false, None));
        }
        let Some((ino, kind)) = plan.entry(parent, name)? else {
            return Ok((true, None));
        };
        let Some(last) = plan.attributes(ino)? else {
            return Ok((true, None));
        };
        if kind == libc::S_IFDIR {
            self.removed.note(&last, caller);
            return Ok((true, None));
        }
        if last.nlink > 1 {
            return Ok((true, None));
        }
        let reap = self.open_files.orphan(ino);
        if reap {
            self.removed.note(&last, caller);
        }
        let large = last.allocated > REAP_EXTENTS as u64;
        Ok((reap, (reap && large).then_some(ino)))
    }

    /// Removes a name of a file that is not a directory.
    pub fn unlink(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<(), FsError> {
        let mut rest = None;
        self.execute(caller.now, |plan| {
            let (reap, more) = self.prepare_removal(plan, parent, name, caller)?;
            rest = more;
            Ok(Action::Unlink {
                parent,
                name: name.to_vec(),
                reap,
            })
        })?;
        self.reap_rest(rest, caller.now);
        Ok(())
    }

    /// Removes an empty directory.
    pub fn rmdir(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<(), FsError> {
        self.execute(caller.now, |plan| {
            self.prepare_removal(plan, parent, name, caller)?;
            Ok(Action::Rmdir {
                parent,
                name: name.to_vec(),
            })
        })
    }

    /// Renames a file. `mode` decides what happens if the new name exists.
    pub fn rename(
        &self,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<(), FsError> {
        self.move_name(from, to, mode, false, caller)
    }

    /// Renames a file and leaves a whiteout under the old name: the device 0:0, which tells overlayfs that a file of a
    /// lower layer was removed.
    pub fn rename_whiteout(
        &self,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<(), FsError> {
        if mode == RenameMode::Exchange {
            return Err(FsError::Invalid("an exchange cannot leave a whiteout"));
        }
        self.move_name(from, to, mode, true, caller)
    }

    fn move_name(
        &self,
        (parent, name): (Ino, &[u8]),
        (new_parent, new_name): (Ino, &[u8]),
        mode: RenameMode,
        whiteout: bool,
        caller: Caller,
    ) -> Result<(), FsError> {
        check_name(name)?;
        check_name(new_name)?;
        let mut rest = None;
        self.execute(caller.now, |plan| {
            if self.namespace.has_quotas() {
                self.quota_moves
                    .check(plan, (parent, name), (new_parent, new_name), mode)?;
            }
            let from = plan.entry(parent, name)?.map(|(ino, _)| ino);
            let same = from == plan.entry(new_parent, new_name)?.map(|(ino, _)| ino);
            let (reap, more) = if mode == RenameMode::Replace && !same {
                self.prepare_removal(plan, new_parent, new_name, caller)?
            } else {
                (true, None)
            };
            rest = more;
            let moved = Action::Rename {
                parent,
                name: name.to_vec(),
                new_parent,
                new_name: new_name.to_vec(),
                mode,
                reap,
            };
            // A rename between two names of the same file changes nothing, so it leaves no whiteout. The rename itself
            // refuses a missing name.
            let left = if whiteout && from.is_some() && !same {
                let place = (parent, name);
                vec![created(plan, place, libc::S_IFCHR, 0, b"", caller)?]
            } else {
                Vec::new()
            };
            Ok(ActionGroup::new(moved, left))
        })?;
        self.reap_rest(rest, caller.now);
        Ok(())
    }

    /// Opens a file. It then exists until [`FileSystem::release`], even without a name.
    pub fn open(&self, ino: Ino) -> Result<Attributes, FsError> {
        if ino.dated() == Some(DatedInode::Marker) {
            return self.getattr(ino).inspect(|_| self.open_files.open(ino));
        }
        // The lock prevents an unlink between the lookup and the open.
        let found = self.namespace.while_locked(|| {
            let found = self.attributes(ino);
            if matches!(found, Ok(Some(_))) {
                self.open_files.open(ino);
                self.snapshot_opened(ino, None);
            }
            found
        })?;
        found.ok_or_else(|| self.stale_or(ino, FsError::NotFound))
    }

    /// Closes a file. If it has no names, the last close removes it.
    pub fn release(&self, ino: Ino, now: Time) -> Result<(), FsError> {
        if self.open_files.is_last_without_access(ino) {
            self.note_read_from_page_cache(ino);
        }
        self.snapshot_file_closed(ino);
        if self.open_files.close(ino) && !self.is_shared() {
            self.reap(ino, now)?;
        }
        Ok(())
    }

    /// Opens a directory and returns its handle.
    pub fn opendir(&self, ino: Ino) -> Result<u64, FsError> {
        if self.getattr(ino)?.kind() != libc::S_IFDIR {
            return Err(FsError::NotDirectory);
        }
        let handle = self
            .open_files
            .open_directory(ino, self.namespace.newest_cookie());
        self.snapshot_opened(ino, Some(handle));
        Ok(handle)
    }

    /// Closes a directory handle.
    pub fn releasedir(&self, handle: u64) {
        self.open_files.close_directory(handle);
        self.snapshot_directory_closed(handle);
    }

    /// Passes the entries after the cookie `offset` to `visit`, in the order of their creation, until `visit` returns
    /// `Break`. Entries created after the handle was opened or rewound are left out, so that a listing always ends.
    /// If write-behind has not sent all names, the listing ends with [`FsError::Owned`].
    pub fn readdir(
        &self,
        ino: Ino,
        handle: u64,
        offset: u64,
        with_attributes: bool,
        visit: &mut dyn FnMut(DirectoryEntry) -> ControlFlow<()>,
    ) -> Result<(), FsError> {
        let is_removed = self.namespace.attributes(ino)?.is_none()
            && (self.removed.get(ino).is_some() || self.retained(ino).is_some());
        if is_removed {
            return Ok(());
        }
        // Opening alone does not make a directory the root of a walk: `tar -C` opens one, and reads only a part of it.
        if offset == 0 {
            let is_open = |handle| self.open_files.is_directory_open(handle);
            self.walks
                .lock()
                .note_directory(ino, handle, is_open, std::time::Instant::now());
        }
        let newest = self.namespace.newest_cookie();
        let limit = self.open_files.directory_limit(handle, offset, newest);
        let dots: [(&[u8], u64); 2] = [(b".", DOT_COOKIE), (b"..", DOT_DOT_COOKIE)];
        for (name, cookie) in dots {
            if offset < cookie {
                let target = if cookie == DOT_COOKIE {
                    ino
                } else {
                    self.parent_of(ino)?.ok_or(FsError::NotFound)?
                };
                let entry = NamespaceEntry {
                    name: name.to_vec(),
                    ino: target,
                    kind: libc::S_IFDIR,
                    cookie,
                };
                let line = DirectoryEntry {
                    entry,
                    attributes: None,
                };
                if visit(line).is_break() {
                    return Ok(());
                }
            }
        }
        let after = offset.max(DOT_DOT_COOKIE);
        if ino.is_snapshot_list() {
            return self.list_snapshots(ino, after, visit);
        }
        // This is read first, because the operation that adds the last name removes the mark.
        let whole = self.check_whole(ino);
        let mut flow = ControlFlow::Continue(());
        self.namespace
            .entries(ino, after, with_attributes, &mut |entry, attributes| {
                if entry.cookie > limit {
                    return ControlFlow::Break(());
                }
                flow = visit(DirectoryEntry { entry, attributes });
                flow
            })?;
        if flow.is_break() { Ok(()) } else { whole }
    }
}
