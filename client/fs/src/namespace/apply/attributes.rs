//! Applies changes of owner, mode, times, flags and extended attributes.

use super::{Application, ApplyError, Outcome};
use crate::namespace::operation::{Action, FORMAT_GROUPS, Ino, XattrMode};
use crate::namespace::rows::{Inode, xattr_end, xattr_key};
use crate::namespace::table::ReadRows;
use std::ops::ControlFlow;

/// Maximum total length of the names of an inode's extended attributes, each with its final NUL. This is the limit of a
/// `listxattr` answer on Linux; further attributes could not be listed.
pub const XATTR_LIST_BYTES_MAX: usize = 64 << 10;
/// This many attribute names always fit into `XATTR_LIST_BYTES_MAX`, whatever their length. Format version 1 allowed no
/// more attributes than this.
const XATTRS_ALWAYS: u32 = 255;
/// Flags of `chattr` that can be set: immutable, append-only, no dump.
pub(crate) const FLAGS_KEPT: u32 = 0x10 | 0x20 | 0x40;

/// File capabilities, which are removed together with the set-user-id bit.
const CAPABILITY_XATTR: &[u8] = b"security.capability";

impl Application<'_, '_> {
    pub(super) fn set_attr(&mut self, ino: Ino, action: &Action) -> Outcome {
        let &Action::SetAttr {
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
            clear_privileges,
            ..
        } = action
        else {
            return Err(ApplyError::Inconsistent("not a setattr"));
        };
        let mut inode = self.inode(ino)?;
        if let Some(size) = size {
            self.resize(ino, &mut inode, size)?;
            inode.mtime = self.time;
        }
        inode.uid = uid.unwrap_or(inode.uid);
        inode.gid = gid.unwrap_or(inode.gid);
        if clear_privileges {
            self.clear_privileges(ino, &mut inode)?;
        }
        if let Some(mode) = mode {
            inode.set_permissions(mode);
        }
        // No operation creates the root, so it gets its creation time from the first operation of a volume, which sets
        // the root's owner.
        if ino == Ino::ROOT && self.sequence == 1 {
            inode.btime = self.time;
        }
        inode.atime = atime.unwrap_or(inode.atime);
        inode.mtime = mtime.unwrap_or(inode.mtime);
        inode.ctime = self.time;
        self.put_inode(ino, &inode);
        Ok(())
    }

    /// Removes the privileges that the kernel removes when a process without CAP_FSETID writes to a file.
    pub(super) fn clear_privileges(&mut self, ino: Ino, inode: &mut Inode) -> Outcome {
        if inode.is_dir() {
            return Ok(());
        }
        let mut kept = inode.mode() & !libc::S_ISUID;
        if kept & libc::S_IXGRP != 0 {
            kept &= !libc::S_ISGID;
        }
        inode.set_permissions(kept);
        let key = xattr_key(ino, CAPABILITY_XATTR);
        if inode.xattrs > 0 && self.draft.get(&key)?.is_some() {
            self.draft.delete(key);
            inode.xattrs -= 1;
        }
        Ok(())
    }

    pub(super) fn set_flags(&mut self, ino: Ino, flags: u32) -> Outcome {
        let mut inode = self.inode(ino)?;
        if !inode.is_dir() && !inode.is_file() {
            return Err(ApplyError::NotRegular);
        }
        if flags & !FLAGS_KEPT != 0 {
            return Err(ApplyError::Inconsistent("unknown flags of a file"));
        }
        inode.set_flags(flags);
        inode.ctime = self.time;
        self.put_inode(ino, &inode);
        Ok(())
    }

    pub(super) fn set_xattr(
        &mut self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Outcome {
        let mut inode = self.inode(ino)?;
        let key = xattr_key(ino, name);
        let exists = inode.xattrs > 0 && self.draft.get(&key)?.is_some();
        match (mode, exists) {
            (XattrMode::Create, true) => return Err(ApplyError::Exists),
            (XattrMode::Replace, false) => return Err(ApplyError::NoXattr),
            (_, false) => {
                self.check_room(ino, &inode, name)?;
                inode.xattrs += 1;
            }
            (_, true) => {}
        }
        inode.ctime = self.time;
        self.draft.put(key, value.into());
        self.put_inode(ino, &inode);
        Ok(())
    }

    pub(super) fn remove_xattr(&mut self, ino: Ino, name: &[u8]) -> Outcome {
        let mut inode = self.inode(ino)?;
        let key = xattr_key(ino, name);
        if inode.xattrs == 0 || self.draft.get(&key)?.is_none() {
            return Err(ApplyError::NoXattr);
        }
        inode.xattrs -= 1;
        inode.ctime = self.time;
        self.draft.delete(key);
        self.put_inode(ino, &inode);
        Ok(())
    }

    /// Checks that a further name fits into the list of extended attributes.
    fn check_room(&mut self, ino: Ino, inode: &Inode, name: &[u8]) -> Outcome {
        if inode.xattrs < XATTRS_ALWAYS {
            return Ok(());
        }
        // Raise the format version, because older versions of qsfs do not support so many attributes.
        self.meta.format = self.meta.format.max(FORMAT_GROUPS);
        let mut bytes = name.len() + 1;
        self.draft
            .scan(&xattr_key(ino, b""), &xattr_end(ino), &mut |key, _| {
                // A key consists of the type, the inode number and the name.
                bytes += key.len() - 9 + 1;
                Ok(ControlFlow::Continue(()))
            })?;
        if bytes > XATTR_LIST_BYTES_MAX {
            return Err(ApplyError::TooManyXattrs);
        }
        Ok(())
    }
}
