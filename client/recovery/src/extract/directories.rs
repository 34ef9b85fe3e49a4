//! Makes the directories of the target, and gives them their attributes.
//!
//! A directory that was there before keeps its rights, because those of the volume could open its other files. If it
//! admits somebody whom the volume keeps out, what is put into it is closed to all but its owner.

use super::Extraction;
use super::plan::{DIRECTORIES, PlannedDirectory};
use super::report::FileFault;
use super::target::split;
use super::written::WrittenPath;
use crate::disks::DiskError;
use crate::local_file::xattrs_of;
use qsfs_fs::filesystem::is_acl;
use qsfs_fs::internal::{ACCESS_ACL, LocalAttributes, LocalFile, Xattrs};
use qsfs_fs::namespace::Attributes;
use rustix::fs::{AtFlags, Mode, Stat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

/// The bits of a mode that let the group and all others list and enter a directory.
const PUBLIC_BITS: u32 = 0o055;
/// The limit of Linux on the value of an extended attribute.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// What an extraction may change of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DirectoryOrigin {
    /// This run has created it, so that nothing can be in the way.
    New,
    /// An earlier run has created it, or it was empty. It gets the attributes of the volume too.
    Own,
    /// It keeps its rights, among them this mode.
    Foreign {
        mode: u32,
        /// Whether these are the rights that it has in the volume.
        has_same_rights: bool,
        /// Whether it admits somebody whom the volume keeps away from its entries.
        exposes: bool,
    },
}

impl DirectoryOrigin {
    pub(super) const fn exposes(self) -> bool {
        matches!(self, Self::Foreign { exposes: true, .. })
    }
}

/// The owner, the group, the permissions and the ACL of a directory.
#[derive(Debug, PartialEq, Eq)]
struct DirectoryRights {
    uid: u32,
    gid: u32,
    mode: u32,
    acl: Option<Vec<u8>>,
}

impl DirectoryRights {
    /// Whether this directory may admit somebody whom `original` keeps out. `user` extracts, and so has the files.
    fn is_more_open_than(&self, original: &Self, user: u32) -> bool {
        if original.acl.is_none() && original.mode & PUBLIC_BITS == PUBLIC_BITS {
            return false;
        }
        let admitted = self.mode & PUBLIC_BITS;
        let has_other_users = self.gid != original.gid || self.acl != original.acl;
        ![original.uid, user, 0].contains(&self.uid)
            || admitted & !original.mode != 0
            || (admitted != 0 && has_other_users)
    }
}

impl Extraction<'_> {
    fn directory_xattrs(&self, attributes: &Attributes) -> Result<Xattrs, DiskError> {
        Ok(match attributes.ino.is_snapshot_list() {
            true => Xattrs::new(),
            false => xattrs_of(&self.volume.filesystem, attributes)?,
        })
    }

    /// Makes a directory that only this user can enter until it gets its attributes, or looks at the one that is there.
    /// Returns `None` if that has failed, and was reported.
    pub(super) fn make_directory(
        &mut self,
        parent: DirectoryOrigin,
        path: &Path,
        attributes: &Attributes,
    ) -> Result<Option<DirectoryOrigin>, DiskError> {
        let found = match parent {
            DirectoryOrigin::New => Ok(None),
            _ => self.target.stat(path),
        };
        let origin = match found {
            Ok(Some(found)) if found.st_mode & libc::S_IFMT == libc::S_IFDIR => {
                self.look_at_directory(parent.exposes(), path, attributes, &found)?
            }
            Ok(Some(_)) => Err(Errno::EXIST),
            Ok(None) => {
                self.written.add(WrittenPath::Directory(path));
                self.written.flush()?;
                let (dir, name) = split(path);
                let made = self
                    .target
                    .directory(dir)
                    .and_then(|dir| rustix::fs::mkdirat(dir, name, Mode::RWXU));
                made.map(|()| DirectoryOrigin::New)
            }
            Err(errno) => Err(errno),
        };
        self.reporter.check(path, origin)
    }

    /// Looks at the target itself. `is_new` says that an extraction has created it.
    pub(super) fn look_at_root(
        &mut self,
        attributes: &Attributes,
        is_new: bool,
    ) -> Result<DirectoryOrigin, DiskError> {
        let path = Path::new("");
        if is_new {
            self.written.add(WrittenPath::Directory(path));
            return self.written.flush().map(|()| DirectoryOrigin::Own);
        }
        let origin = match rustix::fs::fstat(self.target.root()) {
            Ok(found) => self.look_at_directory(false, path, attributes, &found)?,
            Err(errno) => Err(errno),
        };
        origin.map_err(|errno| self.reporter.stopped(errno))
    }

    fn look_at_directory(
        &mut self,
        is_exposed: bool,
        path: &Path,
        attributes: &Attributes,
        found: &Stat,
    ) -> Result<Result<DirectoryOrigin, Errno>, DiskError> {
        let user = nix::unistd::geteuid().as_raw();
        let (is_root, mode) = (path.as_os_str().is_empty(), found.st_mode & 0o7777);
        // An earlier extraction may have made it read-only. Root needs no permissions, and must not risk a symlink.
        if mode & libc::S_IRWXU != libc::S_IRWXU && user != 0 && user == found.st_uid && !is_root {
            let (dir, name) = split(path);
            let opened = Mode::from_raw_mode(mode) | Mode::RWXU;
            let _ = self
                .target
                .directory(dir)
                .and_then(|dir| rustix::fs::chmodat(dir, name, opened, AtFlags::empty()));
        }
        if self.written.has(WrittenPath::Directory(path))? {
            return Ok(Ok(DirectoryOrigin::Own));
        }
        let mut acl = vec![0; XATTR_BYTES_MAX];
        let acl_bytes = match self.target.directory(path) {
            Ok(dir) => rustix::fs::fgetxattr(dir, ACCESS_ACL, &mut acl[..]).ok(),
            Err(errno) => return Ok(Err(errno)),
        };
        let present = DirectoryRights {
            uid: found.st_uid,
            gid: found.st_gid,
            mode,
            acl: acl_bytes.map(|bytes| acl[..bytes].to_vec()),
        };
        let mut xattrs = self.directory_xattrs(attributes)?.into_iter();
        let original = DirectoryRights {
            uid: attributes.uid,
            gid: attributes.gid,
            mode: attributes.mode & 0o7777,
            acl: xattrs
                .find(|(name, _)| name == ACCESS_ACL)
                .map(|(_, acl)| acl),
        };
        let has_permissions = self.target.features.has_permissions;
        let is_more_open = has_permissions && present.is_more_open_than(&original, user);
        // The target may be a directory such as `/tmp`, so it changes only if it must.
        let may_change = !is_root || (is_more_open && mode & libc::S_ISVTX == 0);
        if may_change && [0, found.st_uid].contains(&user) && self.target.is_empty(path) {
            self.written.add(WrittenPath::Directory(path));
            self.written.flush()?;
            let closed = self
                .target
                .directory(path)
                .and_then(|dir| rustix::fs::fchmod(dir, Mode::RWXU));
            if closed.is_ok() || !has_permissions {
                return Ok(Ok(DirectoryOrigin::Own));
            }
        }
        if is_more_open && self.follows_other_state && !is_root {
            self.reporter.problem(path, FileFault::MoreOpen)?;
        }
        let has_same_rights = present == original || !has_permissions;
        self.reporter.report.kept_directories += u64::from(!has_same_rights);
        Ok(Ok(DirectoryOrigin::Foreign {
            mode,
            has_same_rights,
            exposes: is_more_open
                || (is_exposed && (mode & 0o077 != 0 || ![user, 0].contains(&found.st_uid))),
        }))
    }

    /// Returns the attributes that a directory gets, if it is the extraction's own.
    pub(super) fn directory_attributes(
        &self,
        dir: &PlannedDirectory,
    ) -> Result<LocalAttributes, DiskError> {
        let mut wanted =
            LocalAttributes::of(&dir.attributes, self.directory_xattrs(&dir.attributes)?);
        if dir.is_closed {
            wanted.close_to_others();
        }
        Ok(wanted)
    }

    /// Sets the attributes of the directories, children before their parents. This comes last, because adding a file
    /// changes the times, and because other users must not enter a directory that root still writes to.
    pub(super) fn finish_directories(&mut self) -> Result<(), DiskError> {
        let plan = Arc::clone(&self.plan);
        for row in plan.with_prefix::<PlannedDirectory>(&[DIRECTORIES]).rev() {
            let (_, planned) = row?;
            let path = planned.path.path();
            if path.as_os_str().is_empty() {
                continue;
            }
            let mut wanted = self.directory_attributes(&planned)?;
            let lacking = self.target.directory(path).map(|dir| {
                let DirectoryOrigin::Foreign {
                    mode,
                    has_same_rights,
                    ..
                } = planned.origin
                else {
                    return LocalFile::Open(dir).restore(&wanted);
                };
                // Nothing is reported, because the directory may be somebody else's.
                if has_same_rights {
                    wanted.xattrs.retain(|(name, _)| !is_acl(name));
                    LocalFile::Open(dir).add_xattrs(&wanted.xattrs);
                    let _ = LocalFile::Open(dir)
                        .set_times(planned.attributes.atime, planned.attributes.mtime);
                }
                if mode & libc::S_IRWXU != libc::S_IRWXU {
                    let _ = rustix::fs::fchmod(dir, Mode::from_raw_mode(mode));
                }
                Vec::new()
            });
            if let Some(lacking) = self.reporter.check(path, lacking)? {
                self.reporter.lacking(path, lacking)?;
            }
        }
        self.parts.sync()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_more_open_if_it_admits_any_other_user() {
        let rights = |uid, gid, mode| DirectoryRights {
            uid,
            gid,
            mode,
            acl: None,
        };
        let is_more_open =
            |found: DirectoryRights, original| found.is_more_open_than(&original, 500);
        assert!(!is_more_open(rights(7, 7, 0o777), rights(1, 1, 0o755)));
        assert!(!is_more_open(rights(500, 9, 0o700), rights(1, 1, 0o700)));
        assert!(!is_more_open(rights(0, 1, 0o750), rights(1, 1, 0o750)));
        assert!(is_more_open(rights(0, 2, 0o750), rights(1, 1, 0o750)));
        assert!(is_more_open(rights(1, 1, 0o711), rights(1, 1, 0o700)));
        assert!(is_more_open(rights(7, 1, 0o700), rights(1, 1, 0o700)));
    }
}
