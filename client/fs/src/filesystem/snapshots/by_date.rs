//! `.snapshots/by-date`: the snapshots under names that people can read, such as `2026-12-24 18.00`.
//!
//! The directory is not listed, and people reach it through a symlink with a name of their choice. Its entries are
//! symlinks too, so `du` and `rsync` enter no snapshot. Media servers follow symlinks, and so the directory also has
//! the files that tell them to stay out. Nothing here is stored: the names follow the time zone of the mount.

use crate::filesystem::names::DirectoryEntry;
use crate::filesystem::{FileSystem, FsError, NAME_BYTES_MAX};
use crate::namespace::{Attributes, DatedInode, Ino, NamespaceEntry, SnapshotInfo};
use chrono::{DateTime, Local};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Name of the directory within the hidden directory.
#[doc(hidden)]
pub const BY_DATE_NAME: &str = "by-date";

/// The files that make Jellyfin, Plex, and Kodi skip a directory.
const MARKER_NAMES: [&str; 3] = [".ignore", ".plexignore", ".nomedia"];
/// The content of these files, a pattern that matches everything.
pub(in crate::filesystem) const MARKER_CONTENT: &[u8] = b"*\n";
/// The first two cookies belong to `.` and `..`, and the next ones to the markers.
const FIRST_MARKER_COOKIE: u64 = 3;
const FIRST_LINK_COOKIE: u64 = FIRST_MARKER_COOKIE + MARKER_NAMES.len() as u64;
/// Bytes that are kept free at the end of a name for the number of its snapshot.
const NUMBER_BYTES_MAX: usize = 12;

/// Returns the name of each snapshot. Windows allows no colon in a name, so a dot separates hours and minutes.
fn names(snapshots: Vec<SnapshotInfo>) -> impl Iterator<Item = (Vec<u8>, u64)> {
    let mut taken = BTreeSet::new();
    snapshots.into_iter().map(move |snapshot| {
        let time = DateTime::from_timestamp(snapshot.created.seconds, 0).unwrap_or_default();
        let mut name = time
            .with_timezone(&Local)
            .format("%Y-%m-%d %H.%M")
            .to_string();
        if !snapshot.scheduled {
            name = format!("{name} {}", String::from_utf8_lossy(&snapshot.name));
            name.truncate(name.floor_char_boundary(NAME_BYTES_MAX - NUMBER_BYTES_MAX));
        }
        // An hour comes twice when summer time ends.
        if !taken.insert(name.clone()) {
            name = format!("{name} ({})", snapshot.number);
        }
        (name.into_bytes(), snapshot.number)
    })
}

impl FileSystem {
    /// Returns the attributes of an inode of the list by date.
    pub(super) fn dated_attributes(
        &self,
        ino: Ino,
        kind: DatedInode,
    ) -> Result<Option<Attributes>, FsError> {
        let of = match kind {
            DatedInode::Directory => ino.today(),
            DatedInode::Link | DatedInode::Marker => Ino::ROOT,
        };
        let Some(list) = self.snapshot_list(of)? else {
            return Ok(None);
        };
        let file = |mode, bytes: &[u8]| Attributes {
            ino,
            mode,
            nlink: 1,
            size: bytes.len() as u64,
            allocated: 0,
            ..list
        };
        Ok(match kind {
            DatedInode::Directory => Some(Attributes { ino, ..list }),
            DatedInode::Link => self
                .dated_target(ino)?
                .map(|target| file(libc::S_IFLNK | 0o777, &target)),
            DatedInode::Marker => Some(file(libc::S_IFREG | 0o444, MARKER_CONTENT)),
        })
    }

    /// Returns the target of a symlink of the list, unless its snapshot was removed.
    pub(in crate::filesystem) fn dated_target(
        &self,
        link: Ino,
    ) -> Result<Option<Vec<u8>>, FsError> {
        let name = self.namespace.snapshot_name(link.today().0)?;
        Ok(name.map(|name| [b"../", &name[..]].concat()))
    }

    /// Returns the entries of the list, in the order of their cookies. Some snapshots may not have its directory.
    fn dated_entries(&self) -> Result<impl Iterator<Item = NamespaceEntry>, FsError> {
        let markers = (FIRST_MARKER_COOKIE..)
            .zip(MARKER_NAMES)
            .map(|(cookie, name)| NamespaceEntry {
                name: name.into(),
                ino: Ino(cookie).as_dated(DatedInode::Marker),
                kind: libc::S_IFREG,
                cookie,
            });
        let links = names(self.snapshots()?).map(|(name, number)| NamespaceEntry {
            name,
            ino: Ino(number).as_dated(DatedInode::Link),
            kind: libc::S_IFLNK,
            cookie: FIRST_LINK_COOKIE + number,
        });
        Ok(markers.chain(links))
    }

    /// Returns the attributes of an entry, or `None` if it is a snapshot from before the directory existed.
    fn attributes_in_dates(&self, dates: Ino, entry: Ino) -> Result<Option<Attributes>, FsError> {
        if entry.dated() == Some(DatedInode::Link)
            && self
                .directory_in_snapshot(dates, entry.today().0)?
                .is_none()
        {
            return Ok(None);
        }
        self.snapshot_list(entry)
    }

    pub(super) fn lookup_date(
        &self,
        dates: Ino,
        name: &[u8],
    ) -> Result<Option<Attributes>, FsError> {
        match self.dated_entries()?.find(|entry| entry.name == name) {
            Some(entry) => self.attributes_in_dates(dates, entry.ino),
            None => Ok(None),
        }
    }

    pub(super) fn list_dates(
        &self,
        dates: Ino,
        after: u64,
        visit: &mut dyn FnMut(DirectoryEntry) -> ControlFlow<()>,
    ) -> Result<(), FsError> {
        for entry in self.dated_entries()?.filter(|entry| entry.cookie > after) {
            let attributes = self.attributes_in_dates(dates, entry.ino)?;
            if attributes.is_some() && visit(DirectoryEntry { entry, attributes }).is_break() {
                break;
            }
        }
        Ok(())
    }
}
