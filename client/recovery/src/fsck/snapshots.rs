//! Names the files of snapshots that use lost bytes.

use qsfs_fs::namespace::{FileExtent, Ino, Namespace, NamespaceError};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

/// The most files that are looked up in the snapshots. Each costs some lookups in every snapshot.
const FILES_MAX: usize = 10_000;
const EXTENTS_PER_PAGE: usize = 1_024;

/// A path that cannot be read in some snapshots.
#[derive(Debug, Serialize)]
pub struct UnreadableVersions {
    /// The path from the root of each of these snapshots.
    pub path: String,
    /// The names of the snapshots, the oldest first.
    pub snapshots: Vec<String>,
}

/// The files that use or have used lost bytes, each with a range that covers these bytes.
#[derive(Default)]
pub(crate) struct HitFiles {
    ranges: BTreeMap<Ino, Range<u64>>,
    /// Whether there are more than [`FILES_MAX`] of them.
    pub(crate) is_cut: bool,
}

impl HitFiles {
    pub(crate) fn add(&mut self, ino: Ino, extent: &FileExtent) {
        let range = self.ranges.entry(ino).or_insert(extent.start..extent.end());
        *range = range.start.min(extent.start)..range.end.max(extent.end());
        if self.ranges.len() > FILES_MAX {
            self.ranges.pop_last();
            self.is_cut = true;
        }
    }

    /// Returns those versions of the files that snapshots have, and that use lost bytes.
    pub(super) fn inodes(
        &self,
        namespace: &Namespace,
        is_lost: &dyn Fn(&FileExtent) -> bool,
    ) -> Result<BTreeSet<Ino>, NamespaceError> {
        let mut unreadable = BTreeSet::new();
        for snapshot in namespace.snapshots()?.iter().filter(|one| !one.removed) {
            for (ino, range) in &self.ranges {
                let version = ino.in_snapshot(snapshot.number);
                if has_extent(namespace, version, range.clone(), is_lost)? {
                    unreadable.insert(version);
                }
            }
        }
        Ok(unreadable)
    }

    /// Returns the paths of these versions. Each comes with the names of its snapshots, the oldest first.
    pub(crate) fn versions(
        &self,
        namespace: &Namespace,
        is_lost: &dyn Fn(&FileExtent) -> bool,
    ) -> Result<Vec<(PathBuf, Vec<OsString>)>, NamespaceError> {
        let unreadable = self.inodes(namespace, is_lost)?;
        let snapshots = namespace.snapshots()?;
        let named = snapshots
            .iter()
            .map(|one| (one.number, OsString::from_vec(one.name.clone())));
        let names = BTreeMap::from_iter(named);
        let paths = namespace.paths_in_snapshots(&unreadable)?.into_iter();
        let named = |numbers: BTreeSet<u64>| numbers.iter().map(|one| names[one].clone()).collect();
        Ok(paths
            .map(|(path, numbers)| (path, named(numbers)))
            .collect())
    }

    /// Like [`Self::versions`], for a report.
    pub(super) fn in_snapshots(
        &self,
        namespace: &Namespace,
        is_lost: &dyn Fn(&FileExtent) -> bool,
    ) -> Result<Vec<UnreadableVersions>, NamespaceError> {
        let versions = self.versions(namespace, is_lost)?.into_iter();
        let shown = versions.map(|(path, names)| UnreadableVersions {
            path: path.display().to_string(),
            snapshots: Vec::from_iter(names.iter().map(|name| name.display().to_string())),
        });
        Ok(shown.collect())
    }
}

fn has_extent(
    namespace: &Namespace,
    ino: Ino,
    mut range: Range<u64>,
    is_wanted: &dyn Fn(&FileExtent) -> bool,
) -> Result<bool, NamespaceError> {
    while !range.is_empty() {
        let page = namespace.extents(ino, range.start, range.end, EXTENTS_PER_PAGE)?;
        if page.iter().any(is_wanted) {
            return Ok(true);
        }
        range.start = page.last().map_or(range.end, FileExtent::end);
    }
    Ok(false)
}
