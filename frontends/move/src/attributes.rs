//! Copies and compares owners, modes, times and extended attributes, which include ACLs.

use qsfs_fs::internal::{ACCESS_ACL, DEFAULT_ACL, Lacking, LocalAttributes, LocalFile, Xattrs};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The limit of Linux on a list of extended attributes, and on one value.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The extended attribute of a directory that a move is filling.
pub(super) const UNFINISHED: &str = "user.qsfs.move";
/// Extended attributes with these prefixes describe the filesystem, and not the file. NFSv4 shows every mode as an
/// ACL in a format of its own, which [`super::nfs4_acl`] judges.
const LOCAL_XATTRS: [&str; 3] = ["btrfs.", "security.selinux", "system.nfs4_"];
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

/// Fails at the first attribute that a copy did not get.
fn require_all(lacking: Vec<(Lacking, Errno)>) -> io::Result<()> {
    let Some((what, errno)) = lacking.into_iter().next() else {
        return Ok(());
    };
    let error = io::Error::from(errno);
    let advice = match what {
        Lacking::Owner => "; run the command as root",
        _ => "",
    };
    Err(io::Error::new(
        error.kind(),
        format!("{what} cannot be kept ({error}){advice}"),
    ))
}

/// Copies the owner and the extended attributes to a new file or directory, and sets its mode.
pub(super) fn copy_rights(
    from: &Path,
    original: &Metadata,
    to: &Path,
    mode: u32,
) -> io::Result<()> {
    require_all(LocalFile::At(to).restore(&LocalAttributes {
        mode,
        times: None,
        ..LocalAttributes::like(original, xattrs(from)?)
    }))
}

/// Gives a new directory the owner of `from`, who can always fill it. If `is_model`, it also admits the same users. It
/// remains closed if this user cannot give it away.
pub(super) fn copy_access(
    from: &Path,
    original: &Metadata,
    to: &Path,
    is_model: bool,
) -> io::Result<()> {
    let acl = xattr(from, ACCESS_ACL)?.map(|acl| (ACCESS_ACL.to_vec(), acl));
    let open = LocalAttributes {
        mode: original.mode() | libc::S_IRWXU,
        times: None,
        ..LocalAttributes::like(original, Vec::from_iter(acl))
    };
    let mut closed = open.clone();
    closed.close_to_others();
    match LocalFile::At(to).restore(&closed).is_empty() && is_model {
        true => require_all(LocalFile::At(to).restore(&open)),
        false => Ok(()),
    }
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

/// Returns the names of the extended attributes that a move keeps.
fn xattr_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let is_wanted = |name: &&[u8]| {
        !name.is_empty()
            && *name != UNFINISHED.as_bytes()
            && !LOCAL_XATTRS
                .iter()
                .any(|prefix| name.starts_with(prefix.as_bytes()))
    };
    Ok(xattr_list(path)?
        .split(|byte| *byte == 0)
        .filter(is_wanted)
        .map(<[u8]>::to_vec)
        .collect())
}

pub(super) fn xattr(path: &Path, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0; XATTR_BYTES_MAX];
    match rustix::fs::lgetxattr(path, name, &mut value[..]) {
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        bytes => Ok(Some(value[..bytes?].to_vec())),
    }
}

fn xattrs(path: &Path) -> io::Result<Xattrs> {
    let with_value = |name: Vec<u8>| {
        let value = xattr(path, &name)?.ok_or(Errno::NODATA)?;
        Ok((name, value))
    };
    xattr_names(path)?.into_iter().map(with_value).collect()
}

pub(super) fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    require_all(LocalFile::At(to).add_xattrs(&xattrs(from)?))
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
