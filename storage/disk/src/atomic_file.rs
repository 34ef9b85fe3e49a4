//! Atomic replacement of files: after a crash the old content is there or the new one, never a mix.
//!
//! The new content goes to a temporary file beside the old one (the same name with `.new` appended), which is synced
//! and renamed over it; then the directory is synced. A temporary file that a crash left behind is removed by the next
//! replacement.
//!
//! | function | for |
//! | --- | --- |
//! | [`replace`] | a small file at a path, with a choice of who may read it |
//! | [`replace_on`] | the same on a [`Media`] |
//! | [`replace_with`] | content that the caller writes itself, such as a datafile |
//! | [`rename`] | a finished file that only needs its final name |
//!
//! Callers that may replace the same file at the same time must exclude each other.

use crate::media::{DiskMedia, Media, OpenMode};
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};

/// The permissions of a replaced file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileMode {
    /// Only the owner may access the file (0600). Use this for files with keys or passwords.
    Private,
    /// The default of the process's umask.
    Umask,
}

/// Why a file could not be replaced. The old content is still there, unless only the last step, syncing the directory,
/// failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {step} {path}: {source}", path = path.display())]
pub struct ReplaceError {
    /// The step that failed, as a verb phrase.
    pub step: &'static str,
    /// The file or directory on which the step failed.
    pub path: PathBuf,
    /// The error of the operating system.
    #[source]
    pub source: io::Error,
}

impl ReplaceError {
    fn at(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self {
            step,
            path: path.to_owned(),
            source,
        }
    }
}

/// Keeps the error kind. The message includes the step and the path.
impl From<ReplaceError> for io::Error {
    fn from(error: ReplaceError) -> Self {
        Self::new(error.source.kind(), error)
    }
}

/// Replaces a file with this content, durably. If root replaces the file of a service, that service can still use it.
pub fn replace(path: &Path, content: &[u8], mode: FileMode) -> Result<(), ReplaceError> {
    replace_with(&DiskMedia, path, |temporary| {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true);
        if mode == FileMode::Private {
            options.mode(0o600);
        }
        let mut file = options
            .open(temporary)
            .map_err(ReplaceError::at("create", temporary))?;
        // There may be no old file, and some filesystems have no owners.
        drop(crate::ownership::keep_owner(&file, path));
        file.write_all(content)
            .map_err(ReplaceError::at("write", temporary))?;
        file.sync_all().map_err(ReplaceError::at("sync", temporary))
    })
}

/// Replaces a file on a [`Media`] with this content, durably. On a real disk only its owner may read it.
pub fn replace_on(media: &dyn Media, path: &Path, content: &[u8]) -> Result<(), ReplaceError> {
    replace_with(media, path, |temporary| {
        let file = media
            .open(temporary, OpenMode::CreateNew)
            .map_err(ReplaceError::at("create", temporary))?;
        file.write_all_at(content, 0)
            .map_err(ReplaceError::at("write", temporary))?;
        file.sync_data()
            .map_err(ReplaceError::at("sync", temporary))
    })
}

/// Replaces a file with what `write` stores under the temporary path it is given. `write` must create the file and sync
/// it.
pub fn replace_with<E: From<ReplaceError>>(
    media: &dyn Media,
    path: &Path,
    write: impl FnOnce(&Path) -> Result<(), E>,
) -> Result<(), E> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);
    if media.exists(&temporary) {
        media
            .remove(&temporary)
            .map_err(ReplaceError::at("remove", &temporary))?;
    }
    write(&temporary)?;
    Ok(rename(media, &temporary, path)?)
}

/// Renames a synced file within its directory, replacing what has the new name, and makes that durable.
pub fn rename(media: &dyn Media, from: &Path, to: &Path) -> Result<(), ReplaceError> {
    media
        .rename(from, to)
        .map_err(ReplaceError::at("rename", from))?;
    sync_parent(media, to)
}

/// Makes names that were created, renamed or removed beside this path durable.
pub fn sync_parent(media: &dyn Media, path: &Path) -> Result<(), ReplaceError> {
    // A path of one component has an empty parent.
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = parent.unwrap_or(Path::new("."));
    media
        .sync_dir(dir)
        .map_err(ReplaceError::at("sync the directory", dir))
}

/// Gives a file that root has made to the owner of its directory, so that a service with a user of its own can use the
/// file. Follows no symbolic link, and does nothing for other users.
pub fn give_to_directory_owner(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let owner = dir.unwrap_or(Path::new(".")).metadata()?;
    if path.symlink_metadata()?.uid() == 0 && owner.uid() != 0 {
        lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::{FileMode, replace, replace_on};
    use crate::media::{DiskFault, Media, SimMedia};
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    #[test]
    fn a_crash_anywhere_leaves_the_old_content_or_the_new() {
        let path = Path::new("/d/f");
        for crash in 0..8 {
            for seed in 0..8 {
                let sim = SimMedia::new();
                sim.create_dir_all(Path::new("/d")).unwrap();
                replace_on(&sim, path, b"old").unwrap();
                sim.inject(DiskFault::CrashAfter(crash));
                let replaced = replace_on(&sim, path, b"newer").is_ok();
                let sim = sim.restart(seed);
                let found = sim.contents(path).unwrap();
                assert!(found == b"newer" || (!replaced && found == b"old"));
                replace_on(&sim, path, b"again").unwrap();
                assert_eq!(sim.contents(path).unwrap(), b"again");
            }
        }
    }

    #[test]
    fn a_private_file_is_private_despite_a_readable_leftover() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        fs::write(dir.path().join("key.pem.new"), "left over, and longer").unwrap();
        fs::write(&path, "old").unwrap();
        replace(&path, b"secret", FileMode::Private).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"secret");
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_error_names_the_step_and_the_path() {
        let error = replace(Path::new("/missing/f"), b"", FileMode::Umask).unwrap_err();
        let text = std::io::Error::from(error).to_string();
        assert!(text.starts_with("cannot create /missing/f.new: "), "{text}");
    }
}
