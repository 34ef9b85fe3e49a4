//! The tree that the volume should have, and its snapshots.

use super::contents::{ExpectedContents, SeedRanges, distinct_bytes};
use super::plan::FilePlace;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A file, which may have several names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileNumber(u64);

/// Directories, the files in them, and what these contain.
#[derive(Debug, Clone, Default)]
pub struct ExpectedTree {
    directories: BTreeMap<u8, BTreeMap<u8, FileNumber>>,
    /// Shared with snapshots until they change.
    contents: BTreeMap<FileNumber, Arc<ExpectedContents>>,
    last: u64,
    /// The number of the event whose S3 access key and open upload are stored with this tree.
    pub(super) gateway_event: Option<u64>,
}

impl ExpectedTree {
    /// The directories with their files by name.
    pub fn directories(&self) -> &BTreeMap<u8, BTreeMap<u8, FileNumber>> {
        &self.directories
    }

    /// Whether there is a directory with this name.
    pub fn has_directory(&self, directory: u8) -> bool {
        self.directories.contains_key(&directory)
    }

    /// The file with this name.
    pub fn file(&self, place: FilePlace) -> Option<FileNumber> {
        let directory = self.directories.get(&place.directory)?;
        directory.get(&place.name).copied()
    }

    /// The contents of a file.
    pub fn contents(&self, file: FileNumber) -> &ExpectedContents {
        &self.contents[&file]
    }

    /// The contents of a file, if it has a name in this tree. Trees share contents that have not changed.
    pub(super) fn shared_contents(&self, file: FileNumber) -> Option<&Arc<ExpectedContents>> {
        self.contents.get(&file)
    }

    /// Every name with its file.
    pub(super) fn files(&self) -> impl Iterator<Item = (FilePlace, FileNumber)> {
        self.directories.iter().flat_map(|(&directory, files)| {
            let place = move |name| FilePlace { directory, name };
            files.iter().map(move |(name, file)| (place(*name), *file))
        })
    }

    /// Becomes an earlier tree again. New files still get numbers that no file has had.
    pub(super) fn return_to(&mut self, earlier: &Self) {
        *self = Self {
            last: self.last.max(earlier.last),
            ..earlier.clone()
        };
    }

    /// The contents of a file, to be changed.
    pub fn contents_mut(&mut self, file: FileNumber) -> &mut ExpectedContents {
        let contents = self.contents.get_mut(&file);
        Arc::make_mut(contents.expect("a file has contents as long as it has a name"))
    }

    /// How many names a file has.
    pub fn names(&self, file: FileNumber) -> u64 {
        let all = self.directories.values().flat_map(BTreeMap::values);
        all.filter(|other| **other == file).count() as u64
    }

    /// Creates a directory, unless it exists.
    pub fn create_directory(&mut self, directory: u8) {
        self.directories.entry(directory).or_default();
    }

    /// The file with this name, which is created if it is missing.
    pub fn create(&mut self, place: FilePlace) -> FileNumber {
        if let Some(file) = self.file(place) {
            return file;
        }
        self.last += 1;
        let file = FileNumber(self.last);
        self.contents.insert(file, Arc::default());
        self.link(file, place);
        file
    }

    /// Gives a file a name, which another one loses.
    pub fn link(&mut self, file: FileNumber, place: FilePlace) {
        let directory = self.directories.entry(place.directory).or_default();
        if let Some(old) = directory.insert(place.name, file) {
            self.forget_unnamed([old]);
        }
    }

    /// Removes a name.
    pub fn remove(&mut self, place: FilePlace) {
        let directory = self.directories.get_mut(&place.directory);
        let removed = directory.and_then(|directory| directory.remove(&place.name));
        self.forget_unnamed(removed);
    }

    /// Renames a file, over another one if that exists.
    pub fn rename(&mut self, from: FilePlace, to: FilePlace) {
        let Some(file) = self.file(from) else { return };
        // If both names are of one file, `rename` does nothing.
        if self.file(to) != Some(file) {
            self.link(file, to);
            self.remove(from);
        }
    }

    /// Renames a directory.
    pub fn rename_directory(&mut self, from: u8, to: u8) {
        if let Some(files) = self.directories.remove(&from) {
            self.directories.insert(to, files);
        }
    }

    /// Removes a directory with all its files.
    pub fn remove_directory(&mut self, directory: u8) {
        let files = self.directories.remove(&directory);
        self.forget_unnamed(files.unwrap_or_default().into_values());
    }

    fn forget_unnamed(&mut self, files: impl IntoIterator<Item = FileNumber>) {
        for file in files {
            if self.names(file) == 0 {
                self.contents.remove(&file);
            }
        }
    }
}

/// The files and snapshots that the volume should have.
#[derive(Debug, Clone, Default)]
pub struct VolumeModel {
    /// The present tree.
    pub tree: ExpectedTree,
    /// The tree of each snapshot.
    pub snapshots: BTreeMap<u8, ExpectedTree>,
}

impl VolumeModel {
    /// The bytes that the volume has to store: every byte that a file or a snapshot has, once if they share it.
    pub fn held_bytes(&self) -> u64 {
        let trees = self.snapshots.values().chain([&self.tree]);
        let contents = trees.flat_map(|tree| tree.contents.values());
        let mut seen = BTreeSet::new();
        let mut ranges = SeedRanges::new();
        for contents in contents {
            if seen.insert(Arc::as_ptr(contents)) {
                contents.add_to(&mut ranges);
            }
        }
        distinct_bytes(ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: FilePlace = FilePlace {
        directory: 1,
        name: 1,
    };
    const B: FilePlace = FilePlace {
        directory: 2,
        name: 1,
    };

    #[test]
    fn snapshots_hold_what_files_no_longer_have() {
        let mut model = VolumeModel::default();
        let file = model.tree.create(A);
        model.tree.contents_mut(file).write(0, 100, 1);
        model.snapshots.insert(0, model.tree.clone());
        assert_eq!(model.held_bytes(), 100);
        model.tree.contents_mut(file).write(50, 100, 2);
        assert_eq!(model.held_bytes(), 200);
        model.tree.remove(A);
        assert_eq!(model.held_bytes(), 100);
        model.snapshots.clear();
        assert_eq!(model.held_bytes(), 0);
    }

    #[test]
    fn a_file_stays_until_it_has_no_name() {
        let mut tree = ExpectedTree::default();
        let file = tree.create(A);
        tree.link(file, B);
        assert_eq!(tree.names(file), 2);
        tree.rename(A, B);
        assert_eq!(tree.names(file), 2, "both are names of one file");
        tree.remove_directory(1);
        tree.rename_directory(2, 1);
        assert_eq!((tree.file(A), tree.file(B)), (Some(file), None));
        let other = tree.create(B);
        tree.rename(B, A);
        assert_eq!(tree.file(A), Some(other));
        assert_eq!(tree.contents.len(), 1);
    }
}
