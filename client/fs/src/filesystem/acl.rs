//! POSIX ACLs. The kernel uses them to check access; this module stores them, keeps them consistent with the mode, and
//! applies default ACLs to new files.
//!
//! An ACL is stored as the kernel sends it, in the extended attributes `system.posix_acl_access` and
//! `system.posix_acl_default`: version 2 (u32), then tag (u16), permissions (u16) and id (u32) of every entry,
//! little-endian and ordered by tag. An access ACL without named users, named groups and a mask is equivalent to a
//! mode, so only the mode is stored.

use super::{Caller, FileSystem, FsError};
use crate::namespace::{Action, ActionGroup, Attributes, Ino, PlanContext, XattrMode};

/// The extended attribute with the ACL of the file itself.
pub(super) const ACCESS: &[u8] = b"system.posix_acl_access";
/// The extended attribute with the ACL that new files in a directory inherit.
pub(super) const DEFAULT: &[u8] = b"system.posix_acl_default";

const VERSION: [u8; 4] = 2u32.to_le_bytes();
const ENTRY_BYTES: usize = 8;

const USER_OBJ: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP_OBJ: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AclEntry {
    tag: u16,
    permissions: u16,
    id: u32,
}

/// A valid ACL: one entry each for owner, owning group and others, and a mask if there are named users or groups.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Acl(Vec<AclEntry>);

impl Acl {
    /// Parses and validates the value of an ACL attribute. Returns `None` for a value without entries, which is a
    /// request to remove the ACL.
    fn decode(value: &[u8]) -> Result<Option<Self>, FsError> {
        let refused = || FsError::Invalid("POSIX ACL");
        let entries = value.strip_prefix(&VERSION).ok_or_else(refused)?;
        if entries.is_empty() {
            return Ok(None);
        }
        let (entries, rest) = entries.as_chunks::<ENTRY_BYTES>();
        let acl = Self(
            entries
                .iter()
                .map(|&[t0, t1, p0, p1, i0, i1, i2, i3]| AclEntry {
                    tag: u16::from_le_bytes([t0, t1]),
                    permissions: u16::from_le_bytes([p0, p1]),
                    id: u32::from_le_bytes([i0, i1, i2, i3]),
                })
                .collect(),
        );
        if rest.is_empty() && acl.is_valid() {
            Ok(Some(acl))
        } else {
            Err(refused())
        }
    }

    fn is_valid(&self) -> bool {
        let count = |tag| self.0.iter().filter(|entry| entry.tag == tag).count();
        let named = count(USER) + count(GROUP);
        self.0.is_sorted_by_key(|entry| entry.tag)
            && self.0.iter().all(|entry| entry.permissions <= 7)
            && [USER_OBJ, GROUP_OBJ, OTHER].map(count) == [1; 3]
            && count(MASK) <= 1
            && (named == 0 || count(MASK) == 1)
            && named + count(MASK) + 3 == self.0.len()
    }

    fn encode(&self) -> Vec<u8> {
        let mut value = VERSION.to_vec();
        for entry in &self.0 {
            value.extend_from_slice(&entry.tag.to_le_bytes());
            value.extend_from_slice(&entry.permissions.to_le_bytes());
            value.extend_from_slice(&entry.id.to_le_bytes());
        }
        value
    }

    /// Whether the ACL has entries that a mode cannot express.
    fn is_extended(&self) -> bool {
        self.0.len() > 3
    }

    /// The entries that correspond to the permission bits, each with its position in the mode. The group bits
    /// correspond to the mask if there is one.
    fn of_the_mode(&mut self) -> impl Iterator<Item = (&mut AclEntry, u32)> {
        let group = if self.is_extended() { MASK } else { GROUP_OBJ };
        self.0.iter_mut().filter_map(move |entry| {
            let shift = match entry.tag {
                USER_OBJ => 6,
                tag if tag == group => 3,
                OTHER => 0,
                _ => return None,
            };
            Some((entry, shift))
        })
    }

    /// Returns the permission bits of the mode that corresponds to this ACL.
    fn permissions(&mut self) -> u32 {
        self.of_the_mode()
            .map(|(entry, shift)| u32::from(entry.permissions) << shift)
            .sum()
    }

    /// Overwrites the entries for owner, group and others with the permission bits of `mode`, as `chmod` does.
    fn set_permissions(&mut self, mode: u32) {
        for (entry, shift) in self.of_the_mode() {
            entry.permissions = bits(mode, shift);
        }
    }

    /// Removes permissions that the mode given to `open` or `mkdir` does not contain.
    fn restrict(&mut self, mode: u32) {
        for (entry, shift) in self.of_the_mode() {
            entry.permissions &= bits(mode, shift);
        }
    }
}

fn bits(mode: u32, shift: u32) -> u16 {
    u16::try_from((mode >> shift) & 7).expect("three bits fit")
}

fn set(ino: Ino, name: &[u8], value: Vec<u8>) -> Action {
    Action::SetXattr {
        ino,
        name: name.to_vec(),
        value,
        mode: XattrMode::Any,
    }
}

/// Returns an action that changes only the permission bits.
fn chmod(ino: Ino, mode: u32) -> Action {
    Action::SetAttr {
        ino,
        mode: Some(mode),
        uid: None,
        gid: None,
        size: None,
        atime: None,
        mtime: None,
        clear_privileges: false,
    }
}

/// Returns the mode of a new file in `parent`, and the actions that set its inherited ACLs. If the directory has a
/// default ACL, the umask is ignored.
pub(super) fn inherited(
    plan: &PlanContext<'_, '_>,
    parent: Ino,
    mode: u32,
    umask: u32,
) -> Result<(u32, Vec<Action>), FsError> {
    let kind = mode & libc::S_IFMT;
    if kind == libc::S_IFLNK {
        return Ok((mode, Vec::new()));
    }
    let Some(default) = plan.xattr(parent, DEFAULT)? else {
        return Ok((mode & !(umask & 0o777), Vec::new()));
    };
    let Some(mut access) = Acl::decode(&default)? else {
        return Ok((mode & !(umask & 0o777), Vec::new()));
    };
    access.restrict(mode);
    let mut acls = Vec::new();
    if access.is_extended() {
        acls.push(set(plan.new_ino, ACCESS, access.encode()));
    }
    if kind == libc::S_IFDIR {
        acls.push(set(plan.new_ino, DEFAULT, default));
    }
    Ok(((mode & !0o777) | access.permissions(), acls))
}

/// Returns the actions that keep the access ACL consistent with a new mode.
pub(super) fn follow_mode(
    plan: &PlanContext<'_, '_>,
    ino: Ino,
    mode: Option<u32>,
) -> Result<Vec<Action>, FsError> {
    let (Some(mode), Some(access)) = (mode, plan.xattr(ino, ACCESS)?) else {
        return Ok(Vec::new());
    };
    let Some(mut acl) = Acl::decode(&access)? else {
        return Ok(Vec::new());
    };
    acl.set_permissions(mode);
    Ok(vec![set(ino, ACCESS, acl.encode())])
}

fn set_access(
    plan: &PlanContext<'_, '_>,
    file: &Attributes,
    mut acl: Acl,
    clear_setgid: bool,
) -> Result<ActionGroup, FsError> {
    let mut mode = (file.mode & 0o7000) | acl.permissions();
    if clear_setgid {
        mode &= !libc::S_ISGID;
    }
    let chmod = chmod(file.ino, mode);
    if acl.is_extended() {
        return Ok(ActionGroup::new(
            set(file.ino, ACCESS, acl.encode()),
            vec![chmod],
        ));
    }
    let removed = plan
        .xattr(file.ino, ACCESS)?
        .map(|_| remove(file.ino, ACCESS));
    Ok(ActionGroup::new(chmod, removed.into_iter().collect()))
}

fn remove(ino: Ino, name: &[u8]) -> Action {
    Action::RemoveXattr {
        ino,
        name: name.to_vec(),
    }
}

/// Whether an extended attribute is a POSIX ACL.
pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

impl FileSystem {
    /// Sets the POSIX ACL with this attribute name. An access ACL also changes the mode. `clear_setgid` removes the
    /// set-group-id bit; it must be set if the caller is not in the file's group and lacks CAP_FSETID.
    pub fn set_acl(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        clear_setgid: bool,
        caller: Caller,
    ) -> Result<(), FsError> {
        if !is_acl(name) {
            return Err(FsError::Invalid("name of a POSIX ACL"));
        }
        let Some(acl) = Acl::decode(value)? else {
            return self.remove_acl(ino, name, caller);
        };
        self.execute(caller.now, |plan| {
            let file = plan.attributes(ino)?.ok_or(FsError::NotFound)?;
            match (file.kind(), name == DEFAULT) {
                (libc::S_IFLNK, _) => Err(FsError::NotSupported("POSIX ACLs of symlinks")),
                (libc::S_IFDIR, true) => Ok(set(ino, DEFAULT, acl.encode()).into()),
                (_, true) => Err(FsError::NoAccess("only directories have a default ACL")),
                (_, false) => set_access(plan, &file, acl, clear_setgid),
            }
        })
    }

    /// Removes a POSIX ACL if there is one. The mode does not change.
    pub(super) fn remove_acl(&self, ino: Ino, name: &[u8], caller: Caller) -> Result<(), FsError> {
        let mut none = false;
        let removed = self.execute(caller.now, |plan| {
            none = plan.xattr(ino, name)?.is_none();
            if none {
                return Err(FsError::NoXattr);
            }
            Ok(remove(ino, name))
        });
        if none { Ok(()) } else { removed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let entry = |&(tag, permissions, id)| AclEntry {
            tag,
            permissions,
            id,
        };
        Acl(entries.iter().map(entry).collect()).encode()
    }

    const NOBODY: u32 = u32::MAX;

    #[test]
    fn only_whole_and_ordered_lists_are_taken() {
        let minimal = [
            (USER_OBJ, 7, NOBODY),
            (GROUP_OBJ, 5, NOBODY),
            (OTHER, 0, NOBODY),
        ];
        let named = [
            (USER_OBJ, 6, NOBODY),
            (USER, 7, 1000),
            (GROUP_OBJ, 4, NOBODY),
            (GROUP, 7, 100),
            (MASK, 5, NOBODY),
            (OTHER, 1, NOBODY),
        ];
        for (entries, permissions) in [(&minimal[..], 0o750), (&named[..], 0o651)] {
            let value = acl(entries);
            let mut decoded = Acl::decode(&value).ok().flatten().expect("valid");
            assert_eq!(decoded.encode(), value);
            assert_eq!(decoded.permissions(), permissions);
            // Every entry except those of named users and groups is required.
            for gone in 0..entries.len() {
                let mut fewer = entries.to_vec();
                let (tag, ..) = fewer.remove(gone);
                let valid = matches!(tag, USER | GROUP);
                assert_eq!(Acl::decode(&acl(&fewer)).is_ok(), valid, "without {tag}");
            }
            for bytes in 1..value.len() {
                assert!(bytes == 4 || Acl::decode(&value[..bytes]).is_err());
            }
        }
        assert!(matches!(Acl::decode(&VERSION), Ok(None)));
        let mut swapped = minimal;
        swapped.swap(0, 1);
        assert!(Acl::decode(&acl(&swapped)).is_err());
        let mut eight = minimal;
        eight[0].1 = 8;
        assert!(Acl::decode(&acl(&eight)).is_err());
    }
}
