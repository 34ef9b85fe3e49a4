//! Creates the directories of the destination. A directory that was there before keeps its attributes.
//!
//! A new directory gets its attributes when it is filled. Until then it has an extended attribute with the time of its
//! original, by which a later run recognises it. The original may have lost that time when files were removed from it.

use super::batch::Kept;
use super::copy;
use rustix::fs::{CWD, RenameFlags, Timespec, Timestamps, XattrFlags};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

const UNFINISHED: &str = "user.qsfs.move";

/// A directory of the destination.
pub(super) enum Directory {
    /// A move has created it, and it must end with this time of modification.
    Unfinished(Timespec),
    Existing {
        has_other_rights: bool,
    },
}

impl Directory {
    /// Finds or creates `to`. Whatever has the name `incomplete` is left from an interrupted run.
    pub(super) fn prepare(original: &Metadata, to: &Path, incomplete: &str) -> Result<Self, Kept> {
        let remove = |path: &Path| drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
        match to.symlink_metadata() {
            Ok(found) if found.is_dir() => {
                remove(&to.join(incomplete));
                let rights = |of: &Metadata| (of.uid(), of.gid(), of.mode());
                let has_other_rights = rights(&found) != rights(original);
                Ok(noted_time(to).map_or(Self::Existing { has_other_rights }, Self::Unfinished))
            }
            Ok(_) => Err(Kept::Conflict),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let incomplete = to.with_file_name(incomplete);
                remove(&incomplete);
                create(original, &incomplete, to).inspect_err(|_| remove(&incomplete))?;
                Ok(Self::Unfinished(Timespec {
                    tv_sec: original.mtime(),
                    tv_nsec: original.mtime_nsec(),
                }))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Gives a new directory the attributes of its original.
    pub(super) fn finish(&self, from: &Path, original: &Metadata, to: &Path) -> io::Result<()> {
        let Self::Unfinished(time) = *self else {
            return Ok(());
        };
        copy::copy_attributes(from, original, to)?;
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        rustix::fs::utimensat(CWD, to, &times, rustix::fs::AtFlags::SYMLINK_NOFOLLOW)?;
        // Only root can do this for a directory that is not writable.
        let _ = rustix::fs::lremovexattr(to, UNFINISHED);
        Ok(())
    }
}

fn create(original: &Metadata, incomplete: &Path, to: &Path) -> io::Result<()> {
    let mode = original.mode() & 0o777 | 0o700;
    fs::DirBuilder::new().mode(mode).create(incomplete)?;
    let time = format!("{} {}", original.mtime(), original.mtime_nsec());
    rustix::fs::lsetxattr(incomplete, UNFINISHED, time.as_bytes(), XattrFlags::empty())?;
    copy::copy_owner(original, incomplete)?;
    Ok(rustix::fs::renameat_with(
        CWD,
        incomplete,
        CWD,
        to,
        RenameFlags::NOREPLACE,
    )?)
}

fn noted_time(dir: &Path) -> Option<Timespec> {
    let mut value = [0; 64];
    let bytes = rustix::fs::lgetxattr(dir, UNFINISHED, &mut value).ok()?;
    let (seconds, nanoseconds) = str::from_utf8(&value[..bytes]).ok()?.split_once(' ')?;
    Some(Timespec {
        tv_sec: seconds.parse().ok()?,
        tv_nsec: nanoseconds.parse().ok()?,
    })
}
