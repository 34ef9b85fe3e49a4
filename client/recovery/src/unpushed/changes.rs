//! Finds the files and directories that unpushed journals have changed, and their final paths.
//!
//! A recovery of metad can lose the record of a datafile but keep its journal. Files with contents in such a datafile
//! count as changed too, and so do the versions that only snapshots have.

use super::ChangedFile;
use super::source::ContentSource;
use crate::fsck::snapshots::HitFiles;
use qsfs_fs::filesystem::snapshots::SNAPSHOTS_NAME;
use qsfs_fs::namespace::{
    Action, Attributes, FileExtent, Ino, Namespace, NamespaceEntry, NamespaceError, Operation,
    Owner, RenameMode,
};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Inodes and names that the journals have changed.
#[derive(Debug, Default)]
pub(super) struct JournalChanges {
    inodes: BTreeSet<Ino>,
    /// The new names that renames created. Names are kept because the record of a rename does not contain the inode.
    names: BTreeSet<(Ino, Vec<u8>)>,
    /// The datafiles that the journals have written to.
    datafiles: BTreeSet<DatafileId>,
    /// The names of the snapshots that the owner has taken.
    snapshots: BTreeSet<Vec<u8>>,
}

impl JournalChanges {
    /// Notes the inodes and names that a journal record changes, and verifies its extents. Ignores a record that was
    /// not replayed.
    pub(super) fn note(
        &mut self,
        record: &[u8],
        applied_sequence: u64,
        source: &ContentSource,
    ) -> Result<(), NamespaceError> {
        let operation = Operation::decode(record)?;
        if operation.sequence > applied_sequence {
            return Ok(());
        }
        for extent in &operation.all_extents() {
            source.verify(extent);
            self.datafiles.insert(extent.datafile);
        }
        self.note_action(operation.action);
        for action in operation.also {
            self.note_action(action);
        }
        Ok(())
    }

    fn note_action(&mut self, action: Action) {
        match action {
            Action::Create { ino, .. }
            | Action::Link { ino, .. }
            | Action::SetAttr { ino, .. }
            | Action::Write { ino, .. }
            | Action::Punch { ino, .. }
            | Action::SetXattr { ino, .. }
            | Action::RemoveXattr { ino, .. }
            | Action::SetFlags { ino, .. }
            | Action::Share { to: ino, .. } => {
                self.inodes.insert(ino);
            }
            Action::Rename {
                parent,
                name,
                new_parent,
                new_name,
                mode,
                ..
            } => {
                self.names.insert((new_parent, new_name));
                if mode == RenameMode::Exchange {
                    self.names.insert((parent, name));
                }
            }
            Action::CreateSnapshot {
                name,
                scheduled: false,
            } => {
                self.snapshots.insert(name);
            }
            // Removed files have no path.
            Action::Unlink { .. }
            | Action::Rmdir { .. }
            | Action::Reap { .. }
            | Action::Released { .. }
            | Action::Relocate { .. }
            | Action::JoinExtents { .. }
            | Action::MarkLost { .. }
            | Action::CreateSnapshot { .. }
            | Action::RemoveSnapshot { .. }
            | Action::PruneSnapshot { .. }
            | Action::RestartRestore
            | Action::HoldSnapshot { .. }
            | Action::SetSnapshotDirectory { .. }
            | Action::BeginTerm { .. }
            | Action::SetMember { .. }
            | Action::NoteResult { .. }
            | Action::OwnTree { .. }
            | Action::ReleaseTree { .. }
            | Action::SetKeepRule { .. }
            | Action::BeginRestore { .. }
            | Action::ContinueRestore
            | Action::SetQuota { .. }
            | Action::JoinQuota { .. }
            | Action::LeaveQuota { .. } => {}
        }
    }

    /// Names the owner's new snapshots that still exist, because an export leaves out the versions that only they have.
    pub(super) fn describe_snapshots(
        &self,
        namespace: &Namespace,
    ) -> Result<Vec<String>, NamespaceError> {
        let mut snapshots = namespace.snapshots()?;
        snapshots.retain(|snapshot| !snapshot.removed && self.snapshots.contains(&snapshot.name));
        let names = snapshots
            .iter()
            .map(|snapshot| String::from_utf8_lossy(&snapshot.name));
        Ok(names
            .map(|name| {
                format!(
                    "the snapshot {} is not exported. If the volume lacks it, copy it from the former mount while \
                     that runs, or get it from the disks with `qsfs extract`",
                    name.escape_debug()
                )
            })
            .collect())
    }

    /// Finds all changed files that still have a name, sorted by path. `lost` are committed datafiles whose records
    /// are gone. What is left out is added to `damage`.
    pub(super) fn find(
        &self,
        namespace: &Namespace,
        (source, lost): (&ContentSource, &BTreeSet<DatafileId>),
        damage: &mut Vec<String>,
    ) -> Result<Vec<ChangedFile>, NamespaceError> {
        let mut unrecorded = BTreeSet::new();
        let sealed = source.sealed().filter(|id| !self.datafiles.contains(id));
        for id in sealed.chain(lost.iter().copied()) {
            if namespace.live_bytes(id)? > 0 {
                unrecorded.insert(id);
            }
        }
        let mut changed = Vec::new();
        let mut directories = vec![(Ino::ROOT, PathBuf::new())];
        while let Some((directory, path)) = directories.pop() {
            let mut entries: Vec<(NamespaceEntry, Attributes)> = Vec::new();
            namespace.entries(directory, 0, true, &mut |entry, attributes| {
                entries.extend(attributes.map(|attributes| (entry, attributes)));
                ControlFlow::Continue(())
            })?;
            for (entry, attributes) in entries {
                let path = path.join(std::ffi::OsString::from_vec(entry.name.clone()));
                if entry.kind == libc::S_IFDIR {
                    directories.push((entry.ino, path.clone()));
                }
                let is_changed = self.inodes.contains(&entry.ino)
                    || self.names.contains(&(directory, entry.name));
                if !is_changed && unrecorded.is_empty() {
                    continue;
                }
                let extents = namespace.extents_of(entry.ino)?;
                if is_changed
                    || extents
                        .iter()
                        .any(|extent| unrecorded.contains(&extent.datafile))
                {
                    changed.push(changed_file(path, attributes, &extents, source));
                }
            }
        }
        if !unrecorded.is_empty() {
            changed.extend(in_snapshots(namespace, (source, &unrecorded), damage)?);
        }
        changed.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(changed)
    }
}

fn changed_file(
    path: PathBuf,
    attributes: Attributes,
    extents: &[FileExtent],
    source: &ContentSource,
) -> ChangedFile {
    let remote = extents
        .iter()
        .filter(|extent| !source.is_local(extent.datafile));
    ChangedFile {
        path,
        attributes,
        remote_bytes: remote.map(|extent| extent.bytes).sum(),
    }
}

/// Finds the versions of files that use these datafiles and that only snapshots have, each in its newest snapshot.
fn in_snapshots(
    namespace: &Namespace,
    (source, datafiles): (&ContentSource, &BTreeSet<DatafileId>),
    damage: &mut Vec<String>,
) -> Result<Vec<ChangedFile>, NamespaceError> {
    let is_wanted = |extent: &FileExtent| datafiles.contains(&extent.datafile);
    let mut hit = HitFiles::default();
    namespace.references(&mut |owner, extent| {
        if let Owner::Snapshot(former) = owner
            && is_wanted(extent)
        {
            hit.add(former.ino, extent);
        }
        ControlFlow::Continue(())
    })?;
    if hit.is_cut {
        let text = "too many files of snapshots use data that only this machine has. Mount the volume here for \
                    writing, which pushes that data again";
        damage.push(text.to_owned());
    }
    let mut versions = Vec::new();
    let mut seen = BTreeSet::new();
    for (path, snapshots) in hit.versions(namespace, &is_wanted)? {
        for snapshot in snapshots.iter().rev() {
            let path = Path::new(OsStr::from_bytes(SNAPSHOTS_NAME))
                .join(snapshot)
                .join(&path);
            if let Some(file) = lookup(namespace, &path)?
                && seen.insert((file.ino.today(), file.ctime))
            {
                versions.push(changed_file(
                    path,
                    file,
                    &namespace.extents_of(file.ino)?,
                    source,
                ));
            }
        }
    }
    Ok(versions)
}

/// Looks a path up, which may lead into a snapshot.
pub(super) fn lookup(
    namespace: &Namespace,
    path: &Path,
) -> Result<Option<Attributes>, NamespaceError> {
    let mut names = path.iter().map(OsStr::as_bytes);
    let present = namespace.lookup_path(path)?;
    if present.is_some() || names.next() != Some(SNAPSHOTS_NAME) {
        return Ok(present);
    }
    let (name, snapshots) = (names.next(), namespace.snapshots()?);
    let snapshot = snapshots
        .iter()
        .find(|one| !one.removed && Some(&one.name[..]) == name);
    let root = Ino::ROOT.in_snapshot(snapshot.map_or(0, |one| one.number));
    names.try_fold(namespace.attributes(root)?, |parent, name| {
        parent.map_or(Ok(None), |parent| namespace.lookup(parent.ino, name))
    })
}
