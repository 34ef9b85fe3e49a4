//! Reads and changes attributes and extended attributes.

use super::objects::{self, OBJECT_XATTR, SETTER_XATTR};
use super::{CONTROL_XATTR, Caller, FileSystem, FsError, NAME_BYTES_MAX, acl, incomplete};
use crate::namespace::{Action, ActionGroup, ApplyError, Attributes, Ino, Time, XattrMode};
use serde::{Deserialize, Serialize};
use std::os::unix::ffi::OsStrExt;

/// Maximum length of the value of an extended attribute. Linux has the same limit.
pub const XATTR_VALUE_BYTES_MAX: usize = 64 << 10;

/// Prefixes of supported extended attributes.
const XATTR_PREFIXES: [&[u8]; 3] = [b"user.", b"security.", b"trusted."];

/// New value of a timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimeChange {
    /// The time of the request.
    Now,
    /// A given time.
    At(Time),
}

/// The changes that `chmod`, `chown`, `truncate` or `utimensat` requests. A field that is `None` requests no change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttributeChange {
    /// New permission bits.
    pub mode: Option<u32>,
    /// User id of the new owner.
    pub uid: Option<u32>,
    /// Id of the new group.
    pub gid: Option<u32>,
    /// New size, which truncates the file or extends it with a hole.
    pub size: Option<u64>,
    /// New time of the last access.
    pub atime: Option<TimeChange>,
    /// New time of the last modification.
    pub mtime: Option<TimeChange>,
}

impl FileSystem {
    /// Changes attributes. A change of the owner, and a change of the size by anybody but root, clears set-user-id,
    /// set-group-id and file capabilities, as on other filesystems. A new mode also changes the access ACL.
    pub fn setattr(
        &self,
        ino: Ino,
        change: AttributeChange,
        caller: Caller,
    ) -> Result<Attributes, FsError> {
        if change != AttributeChange::default() {
            let time = |change: TimeChange| match change {
                TimeChange::Now => caller.now,
                TimeChange::At(time) => time,
            };
            let owner = change.uid.is_some() || change.gid.is_some();
            let changed = self.execute(caller.now, |plan| {
                let set = Action::SetAttr {
                    ino,
                    mode: change.mode,
                    uid: change.uid,
                    gid: change.gid,
                    size: change.size,
                    atime: change.atime.map(time),
                    mtime: change.mtime.map(time),
                    clear_privileges: owner || (change.size.is_some() && caller.uid != 0),
                };
                let mut also = acl::follow_mode(plan, ino, change.mode)?;
                also.extend(incomplete::follow_change(plan, ino, change)?);
                Ok(ActionGroup::new(set, also))
            });
            if matches!(changed, Err(FsError::Apply(ApplyError::NotFound)))
                && let Some(removed) = self.removed.change(ino, &change, caller)
            {
                return Ok(removed);
            }
            changed?;
        }
        self.getattr(ino)
    }

    pub(super) fn check_xattr(name: &[u8]) -> Result<(), FsError> {
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::Invalid("name of an extended attribute too long"));
        }
        let kept = |prefix: &&[u8]| name.starts_with(prefix) && name.len() > prefix.len();
        if XATTR_PREFIXES.iter().any(kept) || acl::is_acl(name) {
            Ok(())
        } else {
            Err(FsError::NotSupported(
                "extended attributes other than user., security., trusted. and POSIX ACLs",
            ))
        }
    }

    /// Sets an extended attribute. `mode` says whether the attribute must or must not exist already. POSIX ACLs ignore
    /// `mode`.
    pub fn setxattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
        caller: Caller,
    ) -> Result<(), FsError> {
        Self::check_xattr(name)?;
        if value.len() > XATTR_VALUE_BYTES_MAX {
            return Err(FsError::Invalid("value of an extended attribute too long"));
        }
        if (ino == Ino::ROOT && name == CONTROL_XATTR)
            || name == incomplete::INCOMPLETE_XATTR.as_bytes()
        {
            return Err(FsError::NotPermitted("this attribute is read-only"));
        }
        if acl::is_acl(name) {
            return self.set_acl(ino, name, value, false, caller);
        }
        self.execute(caller.now, |_| {
            let set = Action::SetXattr {
                ino,
                name: name.to_vec(),
                value: value.to_vec(),
                mode,
            };
            let setter = (name == OBJECT_XATTR.as_bytes())
                .then(|| objects::set_number(ino, SETTER_XATTR, caller.uid));
            Ok(ActionGroup::new(set, Vec::from_iter(setter)))
        })
    }

    /// Returns the value of an extended attribute.
    pub fn getxattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>, FsError> {
        if ino == Ino::ROOT && name == CONTROL_XATTR {
            let socket = self.options.control_socket.as_ref();
            return socket
                .map(|path| path.as_os_str().as_bytes().to_vec())
                .ok_or(FsError::NoXattr);
        }
        if name == super::lost::LOST_XATTR.as_bytes() {
            return self.lost_ranges(ino);
        }
        Self::check_xattr(name)?;
        self.namespace
            .xattr(ino, name)?
            .or_else(|| self.retained(ino)?.xattrs.get(name).cloned())
            .ok_or_else(|| self.stale_or(ino, FsError::NoXattr))
    }

    /// Returns the names of the extended attributes, each followed by NUL. The settings of S3 gateways are left out.
    pub fn listxattr(&self, ino: Ino) -> Result<Vec<u8>, FsError> {
        let mut names = self.namespace.xattrs(ino)?;
        if let Some(file) = self.retained(ino) {
            names = file.xattrs.keys().cloned().collect();
        }
        let mut list = Vec::new();
        for name in names.iter().filter(|name| objects::is_listed(name)) {
            list.extend_from_slice(name);
            list.push(0);
        }
        Ok(list)
    }

    /// Removes an extended attribute. A missing attribute is an error, unless it is a POSIX ACL.
    pub fn removexattr(&self, ino: Ino, name: &[u8], caller: Caller) -> Result<(), FsError> {
        Self::check_xattr(name)?;
        if acl::is_acl(name) {
            return self.remove_acl(ino, name, caller);
        }
        self.execute(caller.now, |_| {
            Ok(Action::RemoveXattr {
                ino,
                name: name.to_vec(),
            })
        })
    }
}
