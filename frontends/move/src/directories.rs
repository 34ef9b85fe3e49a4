//! Creates the directories of the destination, and removes those of the source in the end.
//!
//! A new directory has the rights of its original before it gets its name. Until it is filled, it has an extended
//! attribute with the time and the mode that it must end with, by which a later run recognises it. The original may
//! have lost that time when files were removed from it. A directory that was there before keeps its owner and mode.

use super::aside;
use super::attributes::{self, UNFINISHED, XattrMatch};
use super::copied::MovedName;
use super::destination::Destination;
use super::kept::{Kept, require};
use super::ledger::{MoveLedger, NotedName};
use super::reporter::MoveReporter;
use super::source::SourceTree;
use rustix::fs::{Timespec, XattrFlags};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

const OWNER_BITS: u32 = 0o700;

/// The value of the attribute [`UNFINISHED`].
struct UnfinishedMark {
    modified: Timespec,
    /// Version 0.9.0 noted no mode, and gave a directory its rights only in the end.
    mode: Option<u32>,
}

impl UnfinishedMark {
    fn read(dir: &Path) -> Option<Self> {
        let value = attributes::xattr(dir, UNFINISHED.as_bytes()).ok()??;
        let mut words = str::from_utf8(&value).ok()?.split(' ');
        let modified = Timespec {
            tv_sec: words.next()?.parse().ok()?,
            tv_nsec: words.next()?.parse().ok()?,
        };
        let mode = words.next().and_then(|mode| mode.parse().ok());
        Some(Self { modified, mode })
    }
}

/// Finds or creates the copy of a directory. Fails if the contents of the original must not go there.
pub(super) fn prepare(
    name: &MovedName,
    original: &Metadata,
    destination: &Destination,
    reporter: &dyn MoveReporter,
) -> Result<(), Kept> {
    // Whatever has the name of an incomplete copy is left from an interrupted run.
    let remove = |path: &Path| drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
    match destination.find(&name.to) {
        Ok(found) if found.is_dir() => {
            remove(&name.to.join(&destination.incomplete_name));
            aside::restore(&name.to)?;
            adopt(name, original, &found, destination, reporter)
        }
        Ok(_) => Err(Kept::Conflict),
        Err(Kept::Failed(error)) if error.kind() == ErrorKind::NotFound => {
            let incomplete = name.to.with_file_name(&destination.incomplete_name);
            remove(&incomplete);
            let create = || -> Result<(), Kept> {
                fs::DirBuilder::new().mode(OWNER_BITS).create(&incomplete)?;
                destination.find(&incomplete)?;
                begin(
                    &name.from,
                    original,
                    &incomplete,
                    attributes::modified(original),
                )?;
                Ok(aside::rename(&incomplete, &name.to)?)
            };
            create().inspect_err(|_| remove(&incomplete))
        }
        Err(why) => Err(why),
    }
}

/// Gives a directory the rights of its original, and marks it as unfinished.
fn begin(from: &Path, original: &Metadata, to: &Path, modified: Timespec) -> io::Result<()> {
    // Only root can fill a directory that is not writable.
    let added = if nix::unistd::geteuid().is_root() {
        0
    } else {
        OWNER_BITS
    };
    attributes::copy_rights(from, original, to, original.mode() | added)?;
    mark(to, modified, original.mode())
}

fn mark(dir: &Path, modified: Timespec, mode: u32) -> io::Result<()> {
    let value = format!("{} {} {mode}", modified.tv_sec, modified.tv_nsec);
    Ok(rustix::fs::lsetxattr(
        dir,
        UNFINISHED,
        value.as_bytes(),
        XattrFlags::empty(),
    )?)
}

/// Prepares a directory that the volume has already.
fn adopt(
    name: &MovedName,
    original: &Metadata,
    found: &Metadata,
    destination: &Destination,
    reporter: &dyn MoveReporter,
) -> Result<(), Kept> {
    let MovedName { from, to } = name;
    let noted = UnfinishedMark::read(to);
    if let Some(UnfinishedMark {
        modified,
        mode: None,
    }) = noted
    {
        return Ok(begin(from, original, to, modified)?);
    }
    let has_rights = attributes::has_rights_of(found, original);
    let is_earlier_copy =
        has_rights && found.mtime() == original.mtime() && *to != destination.volume_root;
    // In any other directory, a new ACL would change who can read other people's files.
    let may_add = is_earlier_copy || *to != destination.root && !attributes::has_acls(from)?;
    if may_add && attributes::compare_xattrs(from, to)? == XattrMatch::Lacking {
        attributes::copy_xattrs(from, to)?;
    }
    require(
        !attributes::is_more_open(from, original, to)?,
        Kept::MoreOpen(to.clone()),
    )?;
    if noted.is_none() && is_earlier_copy {
        // A user who cannot mark the directory cannot change its time either.
        drop(mark(to, attributes::modified(original), original.mode()));
    } else if noted.is_none() && !has_rights && *to != destination.volume_root {
        reporter.notice(&format!(
            "{} exists already, and keeps its owner and mode, which differ from those of {}",
            to.display(),
            from.display()
        ));
    }
    Ok(())
}

/// Gives the filled directories their final times and modes.
pub(super) fn finish_copies(
    ledger: &MoveLedger<'_>,
    destination: &Destination,
) -> anyhow::Result<()> {
    for noted in ledger.directories() {
        let name = noted?.name();
        if let Err(why) = finish(&name.to, destination) {
            ledger.leave(&name.from, &why)?;
        }
    }
    Ok(())
}

fn finish(dir: &Path, destination: &Destination) -> Result<(), Kept> {
    let Some(UnfinishedMark {
        modified,
        mode: Some(mode),
    }) = UnfinishedMark::read(dir)
    else {
        return Ok(());
    };
    let present = destination.find(dir)?.mode();
    attributes::set_times(dir, modified, Some(modified))?;
    // The other bits stay as they are, because somebody may have changed them meanwhile.
    let added = present & OWNER_BITS & !mode;
    if added != 0 {
        fs::set_permissions(dir, fs::Permissions::from_mode(present & !added))?;
    }
    // Only root can do this for a directory that is not writable.
    let _ = rustix::fs::lremovexattr(dir, UNFINISHED);
    Ok(())
}

/// Removes the empty directories of the source, whose copies must be stored. Reports all that the walk has not seen.
pub(super) fn remove_originals(
    trees: &[SourceTree],
    ledger: &MoveLedger<'_>,
    destination: &Destination,
) -> anyhow::Result<()> {
    for tree in trees {
        tree.users.forget_search();
    }
    for noted in ledger.directories() {
        let noted = noted?;
        let MovedName { from, to } = noted.name();
        if ledger.is_staying(&from)? {
            continue;
        }
        if report_remains(&from, ledger)? || to == destination.root {
            ledger.note_staying(&from)?;
        } else if let Err(why) = remove_original(trees, &noted, destination) {
            ledger.leave(&from, &why)?;
        }
    }
    Ok(())
}

/// Reports the entries of a directory that have no reason to stay. Returns whether it may have any entries.
fn report_remains(dir: &Path, ledger: &MoveLedger<'_>) -> anyhow::Result<bool> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => return ledger.leave(dir, &error.into()).map(|()| true),
    };
    let mut has_entries = false;
    for entry in entries {
        has_entries = true;
        match entry {
            Ok(entry) if ledger.is_staying(&entry.path())? => {}
            Ok(entry) if aside::is_aside(&entry.file_name()) => {
                ledger.leave(&entry.path(), &Kept::Aside)?
            }
            Ok(entry) => ledger.leave(&entry.path(), &Kept::Appeared)?,
            Err(error) => return ledger.leave(dir, &error.into()).map(|()| true),
        }
    }
    Ok(has_entries)
}

fn remove_original(
    trees: &[SourceTree],
    noted: &NotedName,
    destination: &Destination,
) -> Result<(), Kept> {
    let MovedName { from, to } = noted.name();
    let original = from.symlink_metadata()?;
    // The inode number does not count, because FAT gives a directory a new one when it has left the kernel's cache.
    require(
        original.is_dir() && original.dev() == noted.device,
        Kept::Changed,
    )?;
    require(
        destination.find(&to).is_ok_and(|copy| copy.is_dir()),
        Kept::CopyChanged,
    )?;
    require(
        !attributes::is_more_open(&from, &original, &to)?,
        Kept::MoreOpen(to.clone()),
    )?;
    let xattrs = attributes::compare_xattrs(&from, &to)?;
    require(xattrs == XattrMatch::Complete, Kept::OtherAttributes(to))?;
    for tree in trees.iter().filter(|tree| from.starts_with(&tree.root)) {
        tree.users.check_unleased(&from, &original)?;
    }
    Ok(fs::remove_dir(from)?)
}
