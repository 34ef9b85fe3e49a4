//! Tells how a path leads to its file, and whether it still leads to the file that it led to earlier.

use std::fs::{File, Metadata};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// The limit of Linux on the symlinks in one lookup.
const SYMLINKS_MAX: usize = 40;

/// Returns a handle on a file of any type, which does not count as opening it.
pub(super) fn handle(path: &Path) -> std::io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(libc::O_PATH | libc::O_NOFOLLOW)
        .open(path)
}

/// Whether these are the same file. The type and the time of birth tell it from a successor with its inode number.
pub(super) fn is_same_file(now: &Metadata, then: &Metadata) -> bool {
    let identity = |of: &Metadata| (of.dev(), of.ino(), of.file_type(), of.created().ok());
    identity(now) == identity(then)
}

/// Whether the size, the time of modification and the rights are the same.
pub(super) fn looks_alike(now: &Metadata, then: &Metadata) -> bool {
    let version = |of: &Metadata| (of.size(), of.mtime(), of.mtime_nsec());
    version(now) == version(then) && super::attributes::has_rights_of(now, then)
}

/// Whether nothing has happened to a file, except perhaps to its names. The time of birth does not count, because an
/// overlay makes a new file when it renames one of a lower layer.
pub(super) fn is_same_version(now: &Metadata, then: &Metadata) -> bool {
    (now.dev(), now.ino()) == (then.dev(), then.ino()) && looks_alike(now, then)
}

/// Whether a file is still as it was. The change time also moves when a program sets the modification time back.
pub(super) fn is_unchanged(path: &Path, then: &Metadata) -> bool {
    let changed = |of: &Metadata| (of.ctime(), of.ctime_nsec());
    path.symlink_metadata()
        .is_ok_and(|now| is_same_version(&now, then) && changed(&now) == changed(then))
}

/// Returns all entries that the lookup of a path passes, also inside of symlinks. They need not exist.
pub(super) fn way_to(path: &Path) -> Vec<PathBuf> {
    let mut way = Vec::new();
    let mut pending = vec![path.to_owned()];
    for _ in 0..=SYMLINKS_MAX {
        let Some(path) = pending.pop() else { break };
        // A slash at the end would hide a symlink.
        for step in path.components().as_path().ancestors() {
            if !way.iter().any(|known| known == step) {
                pending.extend(step.read_link().map(|target| step.with_file_name(target)));
                way.push(step.to_owned());
            }
        }
    }
    way
}
