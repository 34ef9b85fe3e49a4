//! Removes a file in two steps: it is renamed aside, and unlinked only after a last check.
//!
//! `unlink` takes whatever has the name at that moment, which may be a file that somebody has just saved. Nobody saves
//! under the new name. That name contains the former one, so the next run can undo the step of a killed run.

use super::kept::{Kept, require};
use super::stamp;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// Comes before the former name. If the result is too long or taken, the file goes into a directory of this name.
const PREFIX: &str = ".qsfs-aside-";
/// Keeps the threads from sharing that directory.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Renames a file, unless the new name is taken.
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    Ok(qsfs_recovery::internal::publish(
        from,
        rustix::fs::CWD,
        to.as_os_str(),
    )?)
}

pub(super) fn is_aside(name: &OsStr) -> bool {
    name.as_bytes().starts_with(PREFIX.as_bytes())
}

/// Removes `path` if it is the expected file, and if `confirm` passes while the file does not have that name.
pub(super) fn remove(
    path: &Path,
    expected: &Metadata,
    confirm: impl FnOnce() -> Result<(), Kept>,
) -> Result<(), Kept> {
    let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    // An overlay may give a file another inode number when it is renamed. The handle then shows that number too.
    let handle = stamp::handle(path)?;
    require(
        stamp::is_same_version(&handle.metadata()?, expected),
        Kept::Changed,
    )?;
    let decide = |aside: PathBuf| {
        let remove = || -> Result<(), Kept> {
            let found = aside.symlink_metadata()?;
            let is_expected = stamp::is_same_version(&found, &handle.metadata()?)
                && stamp::looks_alike(&found, expected);
            drop(handle);
            require(is_expected, Kept::Changed)?;
            confirm()?;
            Ok(fs::remove_file(&aside)?)
        };
        // If the name was taken meanwhile, both files stay.
        remove().inspect_err(|_| drop(rename(&aside, path)))
    };
    let name = path.file_name().unwrap_or_default();
    let aside = path.with_file_name(OsString::from_iter([OsStr::new(PREFIX), name]));
    match rename(path, &aside) {
        Ok(()) => decide(aside),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::InvalidFilename | ErrorKind::AlreadyExists
            ) =>
        {
            let dir = path.with_file_name(PREFIX);
            fs::DirBuilder::new()
                .mode(0o700)
                .create(&dir)
                .map_err(why_not_renamed)?;
            let aside = dir.join(name);
            let removed = rename(path, &aside)
                .map_err(why_not_renamed)
                .and_then(|()| decide(aside));
            drop(fs::remove_dir(dir));
            removed
        }
        Err(error) => Err(why_not_renamed(error)),
    }
}

fn why_not_renamed(error: io::Error) -> Kept {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Kept::SourceFull,
        _ => error.into(),
    }
}

/// Gives the files that a killed run has left aside in a directory their names back, as far as these are free.
pub(super) fn restore(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_name().as_bytes().strip_prefix(PREFIX.as_bytes()) {
            Some([]) if entry.file_type()?.is_dir() => {
                for file in fs::read_dir(entry.path())?.flatten() {
                    drop(rename(&file.path(), &dir.join(file.file_name())));
                }
                drop(fs::remove_dir(entry.path()));
            }
            Some([]) | None => {}
            Some(name) => drop(rename(&entry.path(), &dir.join(OsStr::from_bytes(name)))),
        }
    }
    Ok(())
}
