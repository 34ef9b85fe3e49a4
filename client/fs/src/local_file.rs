//! Gives a file on another filesystem its owner, rights and times. Extractions, exports and `qsfs move` all use this.
//!
//! Invariant: whatever cannot be set, the file admits nobody whom its original keeps out, except the user who has
//! written it. A filesystem without permissions is the only exception.

use crate::filesystem::is_acl;
use crate::namespace::{Attributes, Time};
use rustix::fs::{AtFlags, CWD, Gid, Mode, Stat, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::fmt;
use std::fs::Metadata;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The extended attribute with the ACL that says who may use a file.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// The extended attribute with the ACL that new files in a directory get.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// Names and values of extended attributes.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// What a local file should have beside its contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAttributes {
    /// The type and the permissions.
    pub mode: u32,
    /// The owner, if it is known.
    pub uid: Option<u32>,
    /// The group, if it is known.
    pub gid: Option<u32>,
    /// The extended attributes, with the ACLs.
    pub xattrs: Xattrs,
    /// The times of the last access and of the last change of the contents, unless they stay as they are.
    pub times: Option<(Time, Time)>,
}

impl LocalAttributes {
    /// Returns those of a file of a volume.
    pub const fn of(file: &Attributes, xattrs: Xattrs) -> Self {
        Self {
            mode: file.mode,
            uid: Some(file.uid),
            gid: Some(file.gid),
            xattrs,
            times: Some((file.atime, file.mtime)),
        }
    }

    /// Returns those of another local file.
    pub fn like(file: &Metadata, xattrs: Xattrs) -> Self {
        let time = |seconds, nanos: i64| Time {
            seconds,
            nanos: nanos.try_into().unwrap_or(0),
        };
        Self {
            mode: file.mode(),
            uid: Some(file.uid()),
            gid: Some(file.gid()),
            xattrs,
            times: Some((
                time(file.atime(), file.atime_nsec()),
                time(file.mtime(), file.mtime_nsec()),
            )),
        }
    }

    /// Takes all rights from everybody but the owner.
    pub fn close_to_others(&mut self) {
        self.mode &= !0o077;
        self.xattrs.retain(|(name, _)| name != ACCESS_ACL);
    }
}

/// A local file that gets attributes.
#[derive(Debug, Clone, Copy)]
pub enum LocalFile<'a> {
    /// An open file or directory.
    Open(BorrowedFd<'a>),
    /// If the path ends in a symlink, the symlink itself is meant.
    At(&'a Path),
}

/// An attribute that a local file did not get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lacking {
    /// The owner or the group.
    Owner,
    /// The extended attribute with this name.
    Xattr(Vec<u8>),
    /// The permissions.
    Mode,
    /// The times.
    Times,
}

impl fmt::Display for Lacking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Owner => f.write_str("its owner"),
            Self::Xattr(name) => write!(f, "its attribute {}", name.escape_ascii()),
            Self::Mode => f.write_str("its permissions"),
            Self::Times => f.write_str("its times"),
        }
    }
}

/// Returns the mode for a file that has another group than its original. A member of either group may be a stranger to
/// the other one, so the group and all others get only the rights that both have.
const fn mode_for_other_group(mode: u32) -> u32 {
    let common = mode >> 3 & mode & 0o007;
    mode & !0o077 | common << 3 | common
}

/// Returns the extended attributes of a local file. A symlink is not followed.
pub fn local_xattrs(path: &Path) -> Result<Xattrs, Errno> {
    // The kernel limits a list of names, and each value, to this size.
    let mut list = vec![0; 64 << 10];
    let mut value = list.clone();
    let bytes = match rustix::fs::llistxattr(path, &mut list[..]) {
        Err(Errno::NOTSUP) => 0,
        listed => listed?,
    };
    let names = list[..bytes]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty());
    let with_value = |name: &[u8]| {
        let bytes = rustix::fs::lgetxattr(path, name, &mut value[..])?;
        Ok((name.to_vec(), value[..bytes].to_vec()))
    };
    names.map(with_value).collect()
}

impl LocalFile<'_> {
    /// Sets all attributes as far as that is possible, and removes inherited ACLs. Returns what is lacking, and why.
    pub fn restore(self, wanted: &LocalAttributes) -> Vec<(Lacking, Errno)> {
        let mut lacking = Vec::new();
        let mut wanted = wanted.clone();
        // A change of the owner clears set-id bits and capabilities, so it comes first.
        if let Err(errno) = self.set_owner(wanted.uid, wanted.gid) {
            lacking.push((Lacking::Owner, errno));
            // The file would run with the rights of this user, not of its owner.
            wanted.mode &= !(libc::S_ISUID | libc::S_ISGID);
            // A user who is not root may still give the file to one of their groups.
            if self.set_owner(None, wanted.gid).is_err() {
                wanted.mode = mode_for_other_group(wanted.mode);
                if wanted.xattrs.iter().any(|(name, _)| name == ACCESS_ACL) {
                    lacking.push((Lacking::Xattr(ACCESS_ACL.to_vec()), errno));
                    wanted.close_to_others();
                }
            }
        }
        let is_symlink = wanted.mode & libc::S_IFMT == libc::S_IFLNK;
        if !is_symlink && let Err(errno) = self.remove_acls() {
            lacking.push((Lacking::Mode, errno));
            wanted.mode &= !0o077;
        }
        lacking.extend(self.add_xattrs(&wanted.xattrs));
        // Without its ACL, the mode gives the group the rights of the mask, and admits the users whom the ACL refuses.
        if lacking
            .iter()
            .any(|(what, _)| matches!(what, Lacking::Xattr(name) if name == ACCESS_ACL))
        {
            wanted.mode &= !0o077;
        }
        if !is_symlink && let Err(errno) = self.set_mode(Mode::from_raw_mode(wanted.mode & 0o7777))
        {
            lacking.push((Lacking::Mode, errno));
        }
        if let Some((accessed, modified)) = wanted.times
            && let Err(errno) = self.set_times(accessed, modified)
        {
            lacking.push((Lacking::Times, errno));
        }
        lacking
    }

    /// Sets these extended attributes, and leaves all others. Returns what is lacking, and why.
    pub fn add_xattrs(self, xattrs: &Xattrs) -> Vec<(Lacking, Errno)> {
        // An ACL may take away the right to write, which the other attributes need.
        let (acls, others): (Vec<_>, Vec<_>) = xattrs.iter().partition(|(name, _)| is_acl(name));
        let set = |(name, value): &(Vec<u8>, Vec<u8>)| {
            let flags = XattrFlags::empty();
            let outcome = match self {
                Self::Open(file) => rustix::fs::fsetxattr(file, &name[..], value, flags),
                Self::At(path) => rustix::fs::lsetxattr(path, &name[..], value, flags),
            };
            outcome
                .err()
                .map(|errno| (Lacking::Xattr(name.clone()), errno))
        };
        others.into_iter().chain(acls).filter_map(set).collect()
    }

    /// Whether the file has an extended attribute with this name.
    pub fn has_xattr(self, name: &[u8]) -> bool {
        let size = match self {
            Self::Open(file) => rustix::fs::fgetxattr(file, name, &mut [0u8; 0][..]),
            Self::At(path) => rustix::fs::lgetxattr(path, name, &mut [0u8; 0][..]),
        };
        size.is_ok()
    }

    fn remove_acls(self) -> Result<(), Errno> {
        let mut present = [ACCESS_ACL, DEFAULT_ACL]
            .into_iter()
            .filter(|name| self.has_xattr(name));
        present.try_for_each(|name| match self {
            Self::Open(file) => rustix::fs::fremovexattr(file, name),
            Self::At(path) => rustix::fs::lremovexattr(path, name),
        })
    }

    fn stat(self) -> Result<Stat, Errno> {
        match self {
            Self::Open(file) => rustix::fs::fstat(file),
            Self::At(path) => rustix::fs::lstat(path),
        }
    }

    /// Changes nothing that is right already, because some filesystems refuse every change of the owner.
    fn set_owner(self, uid: Option<u32>, gid: Option<u32>) -> Result<(), Errno> {
        let found = self.stat()?;
        let uid = uid.filter(|uid| *uid != found.st_uid);
        let gid = gid.filter(|gid| *gid != found.st_gid);
        // To the kernel, the highest id means that nothing is changed.
        if [uid, gid].contains(&Some(u32::MAX)) {
            return Err(Errno::INVAL);
        }
        match (self, uid.map(Uid::from_raw), gid.map(Gid::from_raw)) {
            (_, None, None) => Ok(()),
            (Self::Open(file), uid, gid) => rustix::fs::fchown(file, uid, gid),
            (Self::At(path), uid, gid) => {
                rustix::fs::chownat(CWD, path, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
            }
        }
    }

    fn set_mode(self, mode: Mode) -> Result<(), Errno> {
        match self {
            Self::Open(file) => rustix::fs::fchmod(file, mode),
            Self::At(path) => rustix::fs::chmod(path, mode),
        }
    }

    /// Sets the times of the last access and of the last change of the contents.
    pub fn set_times(self, accessed: Time, modified: Time) -> Result<(), Errno> {
        let timespec = |time: Time| Timespec {
            tv_sec: time.seconds,
            tv_nsec: time.nanos.into(),
        };
        let times = Timestamps {
            last_access: timespec(accessed),
            last_modification: timespec(modified),
        };
        match self {
            Self::Open(file) => rustix::fs::futimens(file, &times),
            Self::At(path) => rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_group_gets_no_right_that_the_original_withholds_from_anybody() {
        let modes = [0o640, 0o664, 0o604, 0o1775].map(mode_for_other_group);
        assert_eq!(modes, [0o600, 0o644, 0o600, 0o1755]);
    }
}
