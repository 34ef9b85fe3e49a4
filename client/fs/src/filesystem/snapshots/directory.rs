//! The hidden directory that shows the snapshots.
//!
//! The hidden directory has one subdirectory per snapshot, which shows the parent of the hidden directory as it was
//! then. These inodes have numbers of their own, see [`Ino::in_snapshot`], and otherwise work like all other inodes,
//! except that they give no privileges.

use super::BY_DATE_NAME;
use crate::filesystem::names::{DirectoryEntry, check_name};
use crate::filesystem::{FileSystem, FsError};
use crate::namespace::{
    Action, Attributes, DatedInode, Ino, NamespaceEntry, NamespaceError, TableError, Time,
};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Name of the hidden directory, unless the volume has chosen another name.
pub const SNAPSHOTS_NAME: &[u8] = b".snapshots";

/// The kernel adds this bit to the flags of `open` when it opens a program to run it (`__FMODE_EXEC`).
const OPEN_TO_RUN: i32 = 0x20;
/// The extended attribute with the capabilities of a program.
const CAPABILITIES: &[u8] = b"security.capability";

impl FileSystem {
    /// Returns the name that the volume has chosen for the hidden directory, or the default name.
    pub fn snapshot_directory(&self) -> Result<Vec<u8>, FsError> {
        let chosen = self.namespace.snapshot_directory()?;
        Ok(chosen.unwrap_or_else(|| SNAPSHOTS_NAME.to_vec()))
    }

    /// Gives the hidden directory another name, on all mounts of the volume.
    pub fn set_snapshot_directory(&self, name: &[u8], now: Time) -> Result<(), FsError> {
        check_name(name)?;
        if !name.starts_with(b".") {
            return Err(FsError::Invalid(
                "the name must begin with a dot, such as .qsfs-snapshots",
            ));
        }
        // Write no record if nothing changes, because the record would raise the format version of the volume.
        if self.snapshot_directory()? == name {
            return self.writable();
        }
        self.execute(now, |_| {
            Ok(Action::SetSnapshotDirectory {
                name: name.to_vec(),
            })
        })
    }

    /// Returns whether this is the name of the directory's hidden entry, even if that entry does not exist yet.
    /// Directories in snapshots have no hidden entry.
    pub fn is_hidden_entry(&self, directory: Ino, name: &[u8]) -> Result<bool, FsError> {
        // Checking for the dot first saves most lookups from reading a row.
        let may_be =
            name.starts_with(b".") && directory.snapshot() == 0 && !self.options.hide_snapshots;
        Ok(may_be && self.snapshot_directory()? == name)
    }

    /// Looks up a name that no file has. It may be the name of the hidden entry.
    ///
    /// The kernel refuses to create a name that it can look up. So a new directory, which has no snapshots to show, has
    /// no hidden entry yet, and a tree with this name in it can be copied there.
    pub(in crate::filesystem) fn lookup_hidden(
        &self,
        directory: Ino,
        name: &[u8],
    ) -> Result<Option<Attributes>, FsError> {
        if !self.is_hidden_entry(directory, name)? {
            return Ok(None);
        }
        // The entry must not vanish under a reader when the last snapshot is removed.
        let listed_up_to = &self.snapshot_state.listed_up_to;
        let is_known =
            directory == Ino::ROOT || directory.0 <= listed_up_to.load(Ordering::Relaxed);
        if !is_known && !self.namespace.predates_snapshot(directory)? {
            return Ok(None);
        }
        listed_up_to.fetch_max(directory.0, Ordering::Relaxed);
        self.snapshot_list(directory)
    }

    /// Returns the parent of a directory. The parent of a hidden directory is the directory whose snapshots it lists.
    pub(in crate::filesystem) fn parent_of(&self, directory: Ino) -> Result<Option<Ino>, FsError> {
        if directory.dated().is_some() {
            return Ok(Some(directory.in_snapshot_list()));
        }
        if directory.is_snapshot_list() {
            return Ok(Some(directory.today()));
        }
        Ok(self.namespace.parent(directory)?)
    }

    /// Returns the attributes of the hidden directory that lists the snapshots of `directory`. Its mode lets everybody
    /// read it. That is safe because the only path to it leads through `directory`, whose present mode and ACL the
    /// kernel checks.
    pub(in crate::filesystem) fn snapshot_list(
        &self,
        directory: Ino,
    ) -> Result<Option<Attributes>, FsError> {
        if let Some(kind) = directory.dated() {
            return self.dated_attributes(directory, kind);
        }
        let found = self.namespace.attributes(directory.today())?;
        let is_directory = |found: &Attributes| found.kind() == libc::S_IFDIR;
        Ok(found.filter(is_directory).map(|found| Attributes {
            ino: directory.in_snapshot_list(),
            mode: libc::S_IFDIR | 0o555,
            nlink: 2,
            ..found
        }))
    }

    /// Looks up the name of a snapshot in the hidden directory `list`.
    pub(in crate::filesystem) fn lookup_snapshot(
        &self,
        list: Ino,
        name: &[u8],
    ) -> Result<Option<Attributes>, FsError> {
        if list.dated().is_some() {
            return self.lookup_date(list, name);
        }
        match self.namespace.snapshot_named(name)? {
            Some(snapshot) => Ok(self
                .namespace
                .attributes(list.in_snapshot(snapshot.number))?),
            None if name == BY_DATE_NAME.as_bytes() => {
                self.snapshot_list(list.as_dated(DatedInode::Directory))
            }
            // The snapshot was removed while it was being read. Report ESTALE, because backup programs take ENOENT for
            // a file that was deleted meanwhile, and report success.
            None if self.snapshot_state.reads.remembers(name, Instant::now()) => {
                Err(NamespaceError::from(TableError::SnapshotRemoved).into())
            }
            None => Ok(None),
        }
    }

    /// Lists a hidden directory: passes each snapshot that contains its parent to `visit`, until `visit` returns
    /// `Break`.
    pub(in crate::filesystem) fn list_snapshots(
        &self,
        list: Ino,
        after: u64,
        visit: &mut dyn FnMut(DirectoryEntry) -> ControlFlow<()>,
    ) -> Result<(), FsError> {
        if list.dated().is_some() {
            return self.list_dates(list, after, visit);
        }
        for snapshot in self.snapshots()? {
            // The first two cookies belong to `.` and `..`.
            let cookie = snapshot.number + 2;
            if cookie <= after {
                continue;
            }
            let attributes = self.directory_in_snapshot(list, snapshot.number)?;
            let Some(Attributes { ino, .. }) = attributes else {
                continue;
            };
            let entry = NamespaceEntry {
                name: snapshot.name,
                ino,
                kind: libc::S_IFDIR,
                cookie,
            };
            if visit(DirectoryEntry { entry, attributes }).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the directory whose snapshots `list` shows as it is in one of them, if it is there.
    pub(super) fn directory_in_snapshot(
        &self,
        list: Ino,
        number: u64,
    ) -> Result<Option<Attributes>, FsError> {
        match self.namespace.attributes(list.in_snapshot(number)) {
            Err(NamespaceError::Table(TableError::SnapshotRemoved)) => Ok(None),
            found => Ok(found?),
        }
    }

    /// Refuses to run a program from a snapshot if the program would gain privileges, because nobody can remove or
    /// repair a program there. Hiding the set-id bits and capabilities instead would silently strip them from every
    /// copy and backup.
    pub(in crate::filesystem) fn check_privileges(
        &self,
        ino: Ino,
        flags: i32,
    ) -> Result<(), FsError> {
        if ino.snapshot() == 0 || flags & OPEN_TO_RUN == 0 {
            return Ok(());
        }
        let mode = self.getattr(ino)?.mode;
        let sets_group = libc::S_ISGID | libc::S_IXGRP;
        let sets_id = mode & libc::S_ISUID != 0 || mode & sets_group == sets_group;
        if sets_id || self.namespace.xattr(ino, CAPABILITIES)?.is_some() {
            return Err(FsError::NoAccess(
                "a program with privileges cannot be run from a snapshot",
            ));
        }
        Ok(())
    }
}
