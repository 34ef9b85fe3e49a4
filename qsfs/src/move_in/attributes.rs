//! Copies and compares owners, modes, times and extended attributes, which include ACLs.

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, XattrFlags};
use rustix::io::Errno;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::Path;

/// The limit of Linux on a list of extended attributes, and on one value.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The extended attribute of a directory that a move is filling.
pub(super) const UNFINISHED: &str = "user.qsfs.move";
/// Extended attributes with these prefixes describe the filesystem, and not the file. NFSv4 shows every mode as an
/// ACL in a format of its own, which [`super::nfs4_acl`] judges.
const LOCAL_XATTRS: [&str; 3] = ["btrfs.", "security.selinux", "system.nfs4_"];
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// The bits of a mode that let the group and all others list and enter a directory.
const PUBLIC_BITS: u32 = 0o055;
const UNCHANGED_TIME: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: UTIME_OMIT,
};

/// How the extended attributes of a copy relate to those of its original.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum XattrMatch {
    /// The copy has all of them, and perhaps more.
    Complete,
    Lacking,
    /// The copy has another value for one of them.
    Different,
}

pub(super) fn copy_owner(original: &Metadata, to: &Path) -> io::Result<()> {
    let present = to.symlink_metadata()?;
    if (present.uid(), present.gid()) == (original.uid(), original.gid()) {
        return Ok(());
    }
    lchown(to, Some(original.uid()), Some(original.gid())).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("its owner cannot be kept ({error}); run the command as root"),
        )
    })
}

/// Copies the owner and the extended attributes to a new file or directory, and sets its mode. A change of the owner
/// would clear some of the others, so it comes first.
pub(super) fn copy_rights(
    from: &Path,
    original: &Metadata,
    to: &Path,
    mode: u32,
) -> io::Result<()> {
    copy_owner(original, to)?;
    remove_acls(to)?;
    copy_xattrs(from, to)?;
    if !original.is_symlink() {
        fs::set_permissions(to, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Makes a new directory admit the same users as `from`, which has the same owner. That owner can always fill it.
pub(super) fn copy_access(from: &Path, original: &Metadata, to: &Path) -> io::Result<()> {
    remove_acls(to)?;
    if let Some(acl) = xattr(from, ACCESS_ACL)? {
        rustix::fs::lsetxattr(to, ACCESS_ACL, &acl, XattrFlags::empty())?;
    }
    fs::set_permissions(
        to,
        fs::Permissions::from_mode(original.mode() | libc::S_IRWXU),
    )
}

/// An ACL that is inherited from the directory would admit users whom the original keeps out.
fn remove_acls(path: &Path) -> io::Result<()> {
    for name in xattr_names(path)? {
        if name == ACCESS_ACL || name == DEFAULT_ACL {
            rustix::fs::lremovexattr(path, &name[..])?;
        }
    }
    Ok(())
}

pub(super) fn accessed(of: &Metadata) -> Timespec {
    Timespec {
        tv_sec: of.atime(),
        tv_nsec: of.atime_nsec(),
    }
}

pub(super) fn modified(of: &Metadata) -> Timespec {
    Timespec {
        tv_sec: of.mtime(),
        tv_nsec: of.mtime_nsec(),
    }
}

/// Sets the time of access, and the time of modification if one is given. This always moves the change time.
pub(super) fn set_times(
    path: &Path,
    accessed: Timespec,
    modified: Option<Timespec>,
) -> io::Result<()> {
    let times = Timestamps {
        last_access: accessed,
        last_modification: modified.unwrap_or(UNCHANGED_TIME),
    };
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

pub(super) fn copy_times(original: &Metadata, to: &Path) -> io::Result<()> {
    set_times(to, accessed(original), Some(modified(original)))
}

/// Returns the names of all extended attributes, each followed by a zero byte.
pub(super) fn xattr_list(path: &Path) -> io::Result<Vec<u8>> {
    let mut list = vec![0; XATTR_BYTES_MAX];
    let bytes = match rustix::fs::llistxattr(path, &mut list[..]) {
        Err(Errno::NOTSUP) => 0,
        listed => listed?,
    };
    list.truncate(bytes);
    Ok(list)
}

/// Returns the names of the extended attributes that a move keeps, in the order in which they can be set.
fn xattr_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let is_wanted = |name: &&[u8]| {
        !name.is_empty()
            && *name != UNFINISHED.as_bytes()
            && !LOCAL_XATTRS
                .iter()
                .any(|prefix| name.starts_with(prefix.as_bytes()))
    };
    let mut names: Vec<_> = xattr_list(path)?
        .split(|byte| *byte == 0)
        .filter(is_wanted)
        .map(<[u8]>::to_vec)
        .collect();
    // `user.*` must come before an ACL, which may take the right to set it away.
    names.sort_unstable_by(|a, b| b.cmp(a));
    Ok(names)
}

pub(super) fn xattr(path: &Path, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0; XATTR_BYTES_MAX];
    match rustix::fs::lgetxattr(path, name, &mut value[..]) {
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        bytes => Ok(Some(value[..bytes?].to_vec())),
    }
}

pub(super) fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    for name in xattr_names(from)? {
        let value = xattr(from, &name)?.ok_or(Errno::NODATA);
        let set = value
            .and_then(|value| rustix::fs::lsetxattr(to, &name[..], &value, XattrFlags::empty()));
        set.map_err(|errno| {
            let error = io::Error::from(errno);
            io::Error::new(
                error.kind(),
                format!(
                    "its attribute {} cannot be kept ({error})",
                    name.escape_ascii()
                ),
            )
        })?;
    }
    Ok(())
}

pub(super) fn compare_xattrs(from: &Path, copy: &Path) -> io::Result<XattrMatch> {
    let mut found = XattrMatch::Complete;
    for name in xattr_names(from)? {
        match xattr(copy, &name)? {
            None => found = XattrMatch::Lacking,
            value if value != xattr(from, &name)? => return Ok(XattrMatch::Different),
            Some(_) => {}
        }
    }
    Ok(found)
}

pub(super) fn has_acls(path: &Path) -> io::Result<bool> {
    Ok(xattr(path, ACCESS_ACL)?.is_some() || xattr(path, DEFAULT_ACL)?.is_some())
}

/// Whether a copy has an ACL although its original has none.
pub(super) fn has_foreign_acl(from: &Path, copy: &Path) -> io::Result<bool> {
    Ok(xattr(copy, ACCESS_ACL)?.is_some() && xattr(from, ACCESS_ACL)?.is_none())
}

/// Whether two files have the same type, mode and owner.
pub(super) fn has_rights_of(found: &Metadata, original: &Metadata) -> bool {
    let rights = |of: &Metadata| (of.mode(), of.uid(), of.gid());
    rights(found) == rights(original)
}

/// Whether everybody can list and enter a directory. An ACL may keep single users out.
pub(super) fn is_public(dir: &Path) -> io::Result<bool> {
    Ok(dir.metadata()?.mode() & PUBLIC_BITS == PUBLIC_BITS && xattr(dir, ACCESS_ACL)?.is_none())
}

/// Whether the directory `to` may admit somebody whom the directory `from` keeps out.
pub(super) fn is_more_open(from: &Path, original: &Metadata, to: &Path) -> io::Result<bool> {
    let acl = xattr(from, ACCESS_ACL)?;
    if acl.is_none() && original.mode() & PUBLIC_BITS == PUBLIC_BITS {
        return Ok(false);
    }
    let found = to.symlink_metadata()?;
    let admitted = found.mode() & PUBLIC_BITS;
    let has_other_owner = found.uid() != original.uid() && found.uid() != 0;
    let has_other_users = found.gid() != original.gid() || xattr(to, ACCESS_ACL)? != acl;
    Ok(has_other_owner || admitted & !original.mode() != 0 || admitted != 0 && has_other_users)
}
