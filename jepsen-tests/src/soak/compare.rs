//! Compares a mounted tree with the model.

use super::contents::ExpectedContents;
use super::model::{ExpectedTree, FileNumber};
use super::plan::FilePlace;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Bytes that are compared at once.
const BLOCK_BYTES: usize = 1 << 20;
/// The directory in the root in which S3 gateways keep their own files. Only a gateway can check its contents.
const GATEWAY_DIRECTORY: &str = ".qsfs-s3";
/// The directory of the programs that check their own files.
pub(super) const PROGRAMS_DIRECTORY: &str = "programs";
/// The names in the root that the model does not have.
pub(super) const UNMODELLED: [&str; 2] = [GATEWAY_DIRECTORY, PROGRAMS_DIRECTORY];

/// How a tree differs from the model.
#[derive(Debug, thiserror::Error)]
pub enum Difference {
    /// The tree cannot be read.
    #[error("{path}: {source}")]
    Unreadable {
        /// What cannot be read.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// A directory has other names in it, or a file another size or number of names.
    #[error("{path}: {what} {found}, and should be {expected}")]
    Other {
        /// The file or directory.
        path: PathBuf,
        /// What differs.
        what: &'static str,
        /// What is there.
        found: String,
        /// What should be there.
        expected: String,
    },
    /// A file has other contents.
    #[error(
        "{path}: byte {offset} of {bytes} is {found:#04x}, and should be {expected:#04x}; \
         {more} of the next bytes differ, too"
    )]
    Bytes {
        /// The file.
        path: PathBuf,
        /// The first byte that differs.
        offset: u64,
        /// The size of the file.
        bytes: u64,
        /// What is there.
        found: u8,
        /// What should be there.
        expected: u8,
        /// Further bytes that differ in the same block.
        more: usize,
    },
}

/// The name of a directory or file on the volume.
pub fn name(number: u8) -> String {
    format!("{number:02}")
}

/// The path of a file below the root of the volume.
pub(super) fn relative_path(place: FilePlace) -> PathBuf {
    Path::new(&name(place.directory)).join(name(place.name))
}

fn unreadable(path: &Path) -> impl FnOnce(io::Error) -> Difference {
    let path = path.to_owned();
    move |source| Difference::Unreadable { path, source }
}

fn same<T: PartialEq + Debug>(
    path: &Path,
    what: &'static str,
    found: &T,
    expected: &T,
) -> Result<(), Difference> {
    match found == expected {
        true => Ok(()),
        false => Err(Difference::Other {
            path: path.to_owned(),
            what,
            found: format!("{found:?}"),
            expected: format!("{expected:?}"),
        }),
    }
}

fn same_names<T>(
    path: &Path,
    expected: &BTreeMap<u8, T>,
    ignored: &[&str],
) -> Result<(), Difference> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(path).map_err(unreadable(path))? {
        let entry = entry.map_err(unreadable(path))?;
        found.insert(entry.file_name().to_string_lossy().into_owned());
    }
    found.retain(|name| !ignored.contains(&name.as_str()));
    let expected = expected.keys().map(|number| name(*number)).collect();
    same(path, "the names are", &found, &expected)
}

/// Reads everything in a directory and compares it with the tree. Returns the bytes read.
pub fn compare(root: &Path, tree: &ExpectedTree) -> Result<u64, Difference> {
    // A mount does not list its snapshots, but an extraction has them as a directory.
    let ignored = [&UNMODELLED[..], &[".snapshots"]].concat();
    same_names(root, tree.directories(), &ignored)?;
    let mut bytes = 0;
    let mut inodes: BTreeMap<FileNumber, u64> = BTreeMap::new();
    for (directory, files) in tree.directories() {
        let directory = root.join(name(*directory));
        same_names(&directory, files, &[])?;
        for (number, file) in files {
            let path = directory.join(name(*number));
            let status = fs::metadata(&path).map_err(unreadable(&path))?;
            let inode = inodes.entry(*file).or_insert(status.ino());
            same(&path, "the inode number is", &status.ino(), inode)?;
            same(
                &path,
                "the number of names is",
                &status.nlink(),
                &tree.names(*file),
            )?;
            bytes += compare_file(&path, tree.contents(*file))?;
        }
    }
    Ok(bytes)
}

/// Compares the contents of one file. Returns its size.
pub fn compare_file(path: &Path, expected: &ExpectedContents) -> Result<u64, Difference> {
    let mut file = File::open(path).map_err(unreadable(path))?;
    let bytes = file.metadata().map_err(unreadable(path))?.len();
    same(path, "the size is", &bytes, &expected.bytes())?;
    let (mut found, mut wanted) = (vec![0; BLOCK_BYTES], vec![0; BLOCK_BYTES]);
    let mut offset = 0;
    while offset < bytes {
        let length =
            usize::try_from(bytes - offset).map_or(BLOCK_BYTES, |left| left.min(BLOCK_BYTES));
        let found = &mut found[..length];
        let wanted = &mut wanted[..length];
        file.read_exact(found).map_err(unreadable(path))?;
        expected.read(offset, wanted);
        if found != wanted {
            let mut differing = (0..length).filter(|at| found[*at] != wanted[*at]);
            let first = differing.next().expect("the blocks differ");
            return Err(Difference::Bytes {
                path: path.to_owned(),
                offset: offset + first as u64,
                bytes,
                found: found[first],
                expected: wanted[first],
                more: differing.count(),
            });
        }
        offset += length as u64;
    }
    Ok(bytes)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::soak::contents::fill;

    #[test]
    fn a_tree_that_differs_in_anything_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        let elsewhere = dir.path().join("elsewhere");
        let place = FilePlace {
            directory: 3,
            name: 4,
        };
        let mut tree = ExpectedTree::default();
        let file = tree.create(place);
        tree.contents_mut(file).write(10, 3_000_000, 1);
        let mut bytes = vec![0; 3_000_010];
        fill(1, 0, &mut bytes[10..]);
        let path = root.join("03/04");
        fs::create_dir_all(root.join("03")).unwrap();
        fs::write(&path, &bytes).unwrap();
        assert_eq!(compare(&root, &tree).unwrap(), 3_000_010);

        let complaint = || compare(&root, &tree).unwrap_err().to_string();
        fs::write(root.join("03/05"), "").unwrap();
        assert!(complaint().contains("names are"));
        fs::remove_file(root.join("03/05")).unwrap();
        fs::hard_link(&path, &elsewhere).unwrap();
        assert!(complaint().contains("number of names"));
        fs::remove_file(&elsewhere).unwrap();
        bytes[2_000_000] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert!(complaint().contains("byte 2000000"));
        fs::write(&path, &bytes[1..]).unwrap();
        assert!(complaint().contains("size"));
    }
}
