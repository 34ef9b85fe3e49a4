//! Files that are put at a path, or removed from it, in one operation.

use super::scenarios::fresh;
use super::*;
use crate::filesystem::{ExpectedFile, PathContents, PathTarget, PutPath, RemovePath};
use crate::namespace::{Attributes, CallId, MountId};
use qsfs_types::ErrorKind;

const MARKER: &[u8] = b"user.marker";

fn target(path: &str, expected: ExpectedFile) -> PathTarget {
    let names = path.split('/').map(Vec::from).collect();
    PathTarget {
        root: Ino::ROOT,
        names,
        expected,
    }
}

fn put(fs: &FileSystem, target: PathTarget, contents: PathContents) -> Result<(), FsError> {
    let xattrs = vec![(MARKER.to_vec(), b"value".to_vec())];
    fs.put_path(
        &PutPath {
            target,
            contents,
            umask: 0o022,
            mtime: at(3).now,
            xattrs,
        },
        at(5),
    )
}

fn put_file(fs: &FileSystem, path: &str, expected: ExpectedFile) -> Result<(), FsError> {
    put(
        fs,
        target(path, expected),
        PathContents::Bytes("hello".into()),
    )
}

fn remove(fs: &FileSystem, path: &str, is_directory: bool) {
    let target = target(path, ExpectedFile::Any);
    fs.remove_path(
        &RemovePath {
            target,
            is_directory,
            marker: MARKER.to_vec(),
        },
        at(6),
    )
    .unwrap();
}

fn find(fs: &FileSystem, path: &str) -> Option<Attributes> {
    fs.namespace().lookup_path(path.as_ref()).unwrap()
}

#[test]
fn after_a_crash_the_file_is_whole_exactly_if_its_call_is_recorded() {
    let (fs, store, _dir) = fresh(1000);
    let path = "a/b/c/d/e/f/g/file";
    let call = CallId {
        mount: MountId(1),
        slot: 0,
        number: 1,
    };
    fs.for_call(call, || put_file(&fs, path, ExpectedFile::Absent))
        .unwrap();
    let journal = store.journal();
    assert_eq!(journal.len(), 3, "the root, four directories, and the rest");
    for length in 1..=journal.len() {
        let dir = scratch();
        let after = filesystem(replayed(dir.path(), &journal[..length]), &store, true);
        let is_whole = length == journal.len();
        let found = find(&after, path).map(|file| (file.size, file.mtime, file.mode & 0o777));
        assert_eq!(found, is_whole.then_some((5, at(3).now, 0o644)));
        assert_eq!(
            after.namespace().last_result(call).unwrap().is_some(),
            is_whole
        );
        assert_eq!(after.namespace().contradictions().unwrap(), [].into());
    }
}

#[test]
fn a_put_replaces_only_what_it_expects() {
    let (fs, _store, _dir) = fresh(1000);
    put_file(&fs, "a/b", ExpectedFile::Absent).unwrap();
    let first = ExpectedFile::Version((&find(&fs, "a/b").unwrap()).into());
    put_file(&fs, "a/b", first).unwrap();
    fs.symlink(Ino::ROOT, b"link", b"a", at(5)).unwrap();
    for (path, expected, kind) in [
        ("a/b", first, ErrorKind::Stale),
        ("a/b", ExpectedFile::Absent, ErrorKind::Stale),
        ("a", ExpectedFile::Any, ErrorKind::IsDirectory),
        ("a/b/c", ExpectedFile::Any, ErrorKind::NotDirectory),
        ("link/c", ExpectedFile::Any, ErrorKind::NotDirectory),
        ("a/../c", ExpectedFile::Any, ErrorKind::InvalidInput),
    ] {
        assert_eq!(
            put_file(&fs, path, expected).unwrap_err().kind(),
            kind,
            "{path}"
        );
    }
    assert_eq!(fs.namespace().inodes(), 4);
}

#[test]
fn empty_directories_go_with_their_last_file_unless_they_have_the_marker() {
    let (fs, _store, _dir) = fresh(1000);
    put(
        &fs,
        target("a/kept", ExpectedFile::Any),
        PathContents::Directory,
    )
    .unwrap();
    put_file(&fs, "a/kept/b/c/file", ExpectedFile::Any).unwrap();
    remove(&fs, "a/kept/b/c/file", false);
    assert!(find(&fs, "a/kept").is_some() && find(&fs, "a/kept/b").is_none());
    put_file(&fs, "a/kept/file", ExpectedFile::Any).unwrap();
    remove(&fs, "a/kept", true);
    remove(&fs, "a/kept/file", false);
    assert_eq!(fs.namespace().inodes(), 1);
    assert_eq!(fs.namespace().contradictions().unwrap(), [].into());
}
