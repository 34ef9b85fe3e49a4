//! Files that are put at a path, or removed from it, in one operation.

use super::scenarios::fresh;
use super::*;
use crate::filesystem::{ExpectedFile, PathContents, PathTarget, PutPath, RemovePath};
use crate::internal::OBJECT_XATTR;
use crate::namespace::{Attributes, CallId, MountId, QuotaLimits};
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

fn try_remove(fs: &FileSystem, path: &str, is_directory: bool) -> Result<(), FsError> {
    let remove = RemovePath {
        target: target(path, ExpectedFile::Any),
        is_directory,
        marker: MARKER.to_vec(),
    };
    fs.remove_path(&remove, at(6))
}

fn remove(fs: &FileSystem, path: &str, is_directory: bool) {
    try_remove(fs, path, is_directory).unwrap();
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

#[test]
fn a_directory_stays_if_a_program_has_made_it_or_changed_its_permissions() {
    let (fs, _store, _dir) = fresh(1000);
    fs.mkdir(Ino::ROOT, b"made", 0o755, at(5)).unwrap();
    for path in ["made/a/file", "changed/file"] {
        put_file(&fs, path, ExpectedFile::Any).unwrap();
    }
    let private = AttributeChange {
        mode: Some(0o700),
        ..AttributeChange::default()
    };
    fs.setattr(find(&fs, "changed").unwrap().ino, private, at(5))
        .unwrap();
    remove(&fs, "made/a/file", false);
    remove(&fs, "changed/file", false);
    assert!(find(&fs, "made/a").is_none());
    remove(&fs, "made", true);
    let refusal = try_remove(&fs, "changed", true).unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::NotPermitted);
}

#[test]
fn a_refused_file_leaves_no_directories() {
    let (fs, _store, _dir) = fresh(1000);
    put(
        &fs,
        target("a/b", ExpectedFile::Any),
        PathContents::Directory,
    )
    .unwrap();
    let limits = QuotaLimits { bytes: 1, files: 0 };
    fs.set_quota(find(&fs, "a").unwrap().ino, Some(limits), at(5).now)
        .unwrap();
    let refusal = put_file(&fs, "a/b/1/2/3/4/5/6/7/8/9/file", ExpectedFile::Any).unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::OverQuota);
    assert_eq!(fs.namespace().inodes(), 3);
}

#[test]
fn every_change_of_the_bytes_removes_the_description_of_an_object() {
    let (fs, _store, _dir) = fresh(1000);
    put_file(&fs, "source", ExpectedFile::Any).unwrap();
    put_file(&fs, "object", ExpectedFile::Any).unwrap();
    let [source, ino] = ["source", "object"].map(|path| find(&fs, path).unwrap().ino);
    let same_size = AttributeChange {
        size: Some(5),
        ..AttributeChange::default()
    };
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    let changes: [&dyn Fn(); 4] = [
        &|| assert!(fs.write(ino, 0, b"H", false, at(6)).is_ok()),
        &|| fs.fallocate(ino, 1, 1, punch, false, at(6)).unwrap(),
        &|| {
            assert!(
                fs.copy_range((source, 0), (ino, 1), 2, false, at(6))
                    .is_ok()
            )
        },
        &|| assert!(fs.setattr(ino, same_size, at(6)).is_ok()),
    ];
    for change in changes {
        fs.setxattr(ino, OBJECT_XATTR.as_bytes(), b"{}", XattrMode::Any, at(5))
            .unwrap();
        change();
        assert_eq!(fs.listxattr(ino).unwrap(), [MARKER, b"\0"].concat());
    }
}
