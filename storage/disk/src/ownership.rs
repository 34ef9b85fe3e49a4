//! Keeps the files of a service usable when root works on them.
//!
//! Services run as users of their own, but root joins, repairs and recovers them. Two rules cover all such commands:
//!
//! - A file that root replaces keeps its owner ([`keep_owner`]).
//! - When root releases the lock of another user's directory, that user gets what root has created in the directory
//!   ([`OwnerGuard`]).
//!
//! The user of the service can change the directory meanwhile. So no symbolic link is followed, and a file with a
//! second hard link keeps its owner.

use nix::unistd::geteuid;
use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, Uid, chownat, openat};
use std::fs::{File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

/// Maximum depth of a tree that is given to its owner. The directories of services are much flatter.
const DEPTH_MAX: u32 = 16;
/// This directory belongs to the filesystem of a disk.
const LOST_AND_FOUND: &[u8] = b"lost+found";

fn parent_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Gives a new file of root to the user or the group for whom the file at `replaced` was made.
pub(crate) fn keep_owner(new: &File, replaced: &Path) -> io::Result<()> {
    if !geteuid().is_root() {
        return Ok(());
    }
    let old = replaced.symlink_metadata()?;
    let dir = parent_of(replaced).metadata()?;
    // In a directory such as /tmp, anybody could have put a file there in order to get the new content.
    let could_be_planted = dir.mode() & 0o022 != 0 && old.uid() != dir.uid();
    if !old.is_file() || could_be_planted {
        return Ok(());
    }
    if old.uid() != 0 {
        return fchown(new, Some(old.uid()), Some(old.gid()));
    }
    // A service reads this file of root through its group.
    if old.gid() != 0 && old.mode() & 0o047 == 0o040 {
        fchown(new, None, Some(old.gid()))?;
        new.set_permissions(Permissions::from_mode(0o640))?;
    }
    Ok(())
}

/// When this is dropped, the user of a service gets the files that root has created in the service's directory.
#[derive(Debug, Default)]
pub struct OwnerGuard(Option<File>);

impl OwnerGuard {
    /// Guards the directory that contains `file`. The guard does nothing unless this process is root, and the directory
    /// and the file both belong to one other user. A service that root has set up in a user's directory stays root's.
    pub fn beside(file: &Path) -> Self {
        let open = || {
            let dir = File::open(parent_of(file)).ok()?;
            let owner = dir.metadata().ok()?.uid();
            (owner != 0 && file.symlink_metadata().ok()?.uid() == owner).then_some(dir)
        };
        Self(geteuid().is_root().then(open).flatten())
    }
}

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        if let Some(dir) = &self.0 {
            // If the filesystem refuses, the service names the file that it cannot open.
            drop(give_root_files_to_owner(dir));
        }
    }
}

/// Gives everything of root below a directory to the owner of that directory.
pub fn give_root_files_to_owner(dir: &File) -> io::Result<()> {
    give_entries(dir, &dir.metadata()?, DEPTH_MAX)
}

fn give_entries(dir: &File, top: &Metadata, depth: u32) -> io::Result<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if [&b"."[..], b"..", LOST_AND_FOUND].contains(&name.to_bytes()) {
            continue;
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = match openat(dir, name, flags, Mode::empty()) {
            Err(rustix::io::Errno::NOENT) => continue,
            opened => File::from(opened?),
        };
        let found = file.metadata()?;
        if found.is_dir() {
            if found.dev() != top.dev() || depth == 0 {
                continue;
            }
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let below = File::from(openat(&file, ".", flags, Mode::empty())?);
            give_entries(&below, top, depth - 1)?;
        }
        if found.uid() == 0 && (found.is_dir() || found.nlink() == 1) {
            let user = Uid::from_raw(top.uid());
            let group = Gid::from_raw(top.gid());
            chownat(&file, "", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
        }
    }
    Ok(())
}
