//! Files that begin without a name, with crashes, snapshots and quotas.

use super::scenarios::fresh;
use super::*;
use crate::namespace::QuotaLimits;

/// Creates a file without a name, with five bytes.
fn unnamed(fs: &FileSystem, parent: Ino) -> Ino {
    let ino = fs.create_unnamed(parent, 0o600, at(5)).unwrap().ino;
    fs.write(ino, 0, b"hello", false, at(6)).unwrap();
    ino
}

#[test]
fn after_a_crash_the_file_has_its_name_or_is_gone() {
    let (fs, store, _dir) = fresh(1000);
    let ino = unnamed(&fs, Ino::ROOT);
    fs.link(ino, Ino::ROOT, b"named", at(7)).unwrap();
    fs.release(ino, at(8).now).unwrap();
    let journal = store.journal();
    let versions: Vec<u8> = journal.iter().map(|record| record[0]).collect();
    assert_eq!(
        versions,
        [1, 2, 2, 4],
        "only the link locks older programs out"
    );
    for length in 1..=journal.len() {
        let dir = scratch();
        let store = Arc::new(MemoryStore::new(1000));
        let after = filesystem(replayed(dir.path(), &journal[..length]), &store, false);
        let found = after.lookup(Ino::ROOT, b"named").unwrap();
        let wanted = (length == journal.len()).then_some((ino, 1, 5, at(5).now));
        assert_eq!(
            found.map(|file| (file.ino, file.nlink, file.size, file.btime)),
            wanted
        );
        assert_eq!(after.namespace().inodes(), 1 + u64::from(wanted.is_some()));
        assert_eq!(after.namespace().contradictions().unwrap(), [].into());
    }
}

#[test]
fn a_return_to_a_snapshot_from_before_the_link_removes_the_file() {
    let (fs, _store, _dir) = fresh(1000);
    let snapshot = |name| fs.create_snapshot(name, false, at(7).now).unwrap().number;
    let empty = snapshot(b"empty");
    let ino = unnamed(&fs, Ino::ROOT);
    assert_eq!(
        fs.namespace().changes(empty, None).unwrap(),
        Some(Vec::new())
    );
    snapshot(b"unnamed");
    fs.link(ino, Ino::ROOT, b"named", at(8)).unwrap();
    fs.release(ino, at(8).now).unwrap();
    snapshot(b"named");
    fs.restore_snapshot(b"unnamed", at(9).now).unwrap();
    assert_eq!(code(fs.getattr(ino)), Err(Errno::ENOENT));
    assert_eq!(fs.namespace().contradictions().unwrap(), [].into());
    snapshot(b"removed");
    fs.restore_snapshot(b"named", at(9).now).unwrap();
    let file = fs.lookup(Ino::ROOT, b"named").unwrap().unwrap();
    assert_eq!((file.size, file.btime), (5, at(5).now));
    assert_eq!(fs.namespace().contradictions().unwrap(), [].into());
}

#[test]
fn the_file_counts_towards_the_quota_of_its_directory_and_then_of_its_name() {
    let (fs, _store, _dir) = fresh(1000);
    let [first, second, small] = [(b"1", 9), (b"2", 9), (b"3", 4)].map(|(name, bytes)| {
        let directory = fs.mkdir(Ino::ROOT, name, 0o755, at(2)).unwrap().ino;
        fs.set_quota(directory, Some(QuotaLimits { bytes, files: 1 }), at(3).now)
            .unwrap();
        fs.finish_quotas(at(3).now, &|| false).unwrap();
        directory
    });
    let used = |directory| fs.namespace().quota(directory).unwrap().unwrap().used_bytes;
    let ino = unnamed(&fs, first);
    assert_eq!(
        code(fs.create_unnamed(first, 0o600, at(6))),
        Err(Errno::EDQUOT)
    );
    assert_eq!(
        code(fs.write(ino, 5, b"again", false, at(6))),
        Err(Errno::EDQUOT)
    );
    assert_eq!(code(fs.link(ino, small, b"f", at(7))), Err(Errno::EDQUOT));
    assert_eq!([first, second, small].map(used), [5, 0, 0]);
    fs.link(ino, second, b"f", at(7)).unwrap();
    assert_eq!([first, second, small].map(used), [0, 5, 0]);
    assert_eq!(code(fs.link(ino, first, b"f", at(7))), Err(Errno::EXDEV));
}

#[test]
fn flags_of_the_directory_hold_and_an_unlinked_file_gets_no_name() {
    let (fs, _store, _dir) = fresh(1000);
    let ino = fs.create(Ino::ROOT, b"f", 0o600, at(2)).unwrap().ino;
    fs.unlink(Ino::ROOT, b"f", at(3)).unwrap();
    assert_eq!(
        code(fs.link(ino, Ino::ROOT, b"f", at(4))),
        Err(Errno::ENOENT)
    );
    fs.set_flags(Ino::ROOT, crate::filesystem::flags::APPEND, at(4))
        .unwrap();
    unnamed(&fs, Ino::ROOT);
    fs.set_flags(Ino::ROOT, crate::filesystem::flags::IMMUTABLE, at(7))
        .unwrap();
    assert_eq!(
        code(fs.create_unnamed(Ino::ROOT, 0o600, at(8))),
        Err(Errno::EPERM)
    );
}
