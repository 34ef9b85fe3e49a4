//! What counts as overwritten or removed.

use super::scenarios::fresh;
use super::*;
use crate::namespace::{FileRange, Owner};
use qsfs_zstor::id::DatafileId;

/// Writes a file that fills one datafile.
fn file(fs: &FileSystem, name: &[u8]) -> Ino {
    let ino = fs.create(Ino::ROOT, name, 0o644, at(2)).unwrap().ino;
    fs.write(ino, 0, &[7; 100], false, at(2)).unwrap();
    fs.release(ino, at(2).now).unwrap();
    ino
}

fn losses(fs: &FileSystem) -> Vec<(u64, i64)> {
    let bytes = fs.namespace().take_losses().bytes.into_iter();
    bytes.map(|(datafile, lost)| (datafile.0, lost)).collect()
}

#[test]
fn overwritten_and_removed_bytes_are_lost_though_a_snapshot_keeps_them() {
    let (fs, _, _dir) = fresh(100);
    let first = file(&fs, b"first");
    assert_eq!(fs.namespace().count_losses().unwrap(), DatafileId(1));
    file(&fs, b"second");
    fs.create_snapshot(b"kept", false, at(3).now).unwrap();
    assert_eq!(losses(&fs), []);
    fs.write(first, 10, &[8; 30], false, at(4)).unwrap();
    fs.unlink(Ino::ROOT, b"second", at(4)).unwrap();
    assert_eq!(losses(&fs), [(1, 30), (2, 100)]);
    // What a restore brings back does not make up for what it removes.
    fs.create_snapshot(b"before", false, at(5).now).unwrap();
    fs.restore_snapshot(b"kept", at(5).now).unwrap();
    let restored = losses(&fs);
    assert!(restored.contains(&(3, 30)), "{restored:?}");
    assert!(restored.iter().all(|(_, lost)| *lost > 0), "{restored:?}");
}

#[test]
fn a_removed_copy_that_shared_its_bytes_is_no_loss() {
    let (fs, _, _dir) = fresh(100);
    let source = file(&fs, b"source");
    fs.namespace().count_losses().unwrap();
    let copy = fs.create(Ino::ROOT, b"copy", 0o644, at(3)).unwrap().ino;
    fs.copy_range((source, 0), (copy, 0), 100, false, at(3))
        .unwrap();
    fs.release(copy, at(3).now).unwrap();
    fs.unlink(Ino::ROOT, b"copy", at(4)).unwrap();
    assert_eq!(losses(&fs), [(1, 0)]);
}

#[test]
fn compaction_loses_nothing_and_its_copies_stay_as_old_as_their_source() {
    let (fs, store, _dir) = fresh(100);
    let ino = file(&fs, b"moved");
    fs.namespace().count_losses().unwrap();
    let owner = Owner::File(FileRange {
        ino,
        offset: 0,
        bytes: 100,
    });
    let mut relocation = Relocation::default();
    relocation.add(
        (DatafileId(1), 0),
        store.copy(DatafileId(1), 0, 100),
        &[owner],
    );
    fs.relocate(relocation, at(3).now).unwrap();
    assert_eq!(fs.namespace().live_bytes(DatafileId(1)).unwrap(), 0);
    assert_eq!(losses(&fs), []);
    fs.unlink(Ino::ROOT, b"moved", at(4)).unwrap();
    assert_eq!(losses(&fs), [(1, 100)]);
}
