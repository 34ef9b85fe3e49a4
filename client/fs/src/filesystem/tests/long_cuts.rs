//! Truncations and holes that remove many extents.

use super::scenarios::fresh;
use super::*;
use crate::namespace::{FileExtent, QuotaLimits, TESTED_STEP_EXTENTS};

const FILE_BYTES: u64 = 60;
const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;

/// Files are chosen by their index.
#[derive(Debug, Clone)]
enum Change {
    Scatter(usize, u64),
    Truncate(usize, u64),
    Punch(usize, u64, u64),
    Write(usize, u64),
    Copy(usize, u64),
    Chmod(usize),
    Unlink(usize),
    Snapshot,
    Step,
    Restart,
}

fn changes() -> impl Strategy<Value = Vec<Change>> {
    let (file, offset) = (|| 0..2_usize, || 0..FILE_BYTES);
    let change = prop_oneof![
        4 => (file(), 1..5_u64).prop_map(|(file, bytes)| Change::Scatter(file, bytes)),
        3 => (file(), offset()).prop_map(|(file, size)| Change::Truncate(file, size)),
        4 => (file(), offset(), 1..FILE_BYTES).prop_map(|(file, at, bytes)| Change::Punch(file, at, bytes)),
        2 => (file(), offset()).prop_map(|(file, at)| Change::Write(file, at)),
        1 => (file(), offset()).prop_map(|(file, at)| Change::Copy(file, at)),
        2 => file().prop_map(Change::Chmod),
        1 => file().prop_map(Change::Unlink),
        2 => Just(Change::Snapshot),
        4 => Just(Change::Step),
        1 => Just(Change::Restart),
    ];
    prop::collection::vec(change, 1..30)
}

pub(super) fn truncate(fs: &FileSystem, ino: Ino, size: u64) {
    let resize = AttributeChange {
        size: Some(size),
        ..AttributeChange::default()
    };
    fs.setattr(ino, resize, at(3)).unwrap();
}

/// Writes from the end, so that no extents merge.
pub(super) fn scatter(fs: &FileSystem, ino: Ino, extents: u64, bytes: u64) {
    let data = vec![1; usize::try_from(bytes).unwrap()];
    for number in (0..extents).rev() {
        fs.write(ino, number * bytes, &data, false, at(2)).unwrap();
    }
}

fn make(fs: &FileSystem, directory: Ino, (number, change): (usize, &Change)) {
    let name = |file: usize| [b"ab"[file]];
    let ino = |file: usize| match fs.namespace().lookup(directory, &name(file)).unwrap() {
        Some(found) => found.ino,
        None => fs.create(directory, &name(file), 0o644, at(2)).unwrap().ino,
    };
    match *change {
        Change::Scatter(file, bytes) => scatter(fs, ino(file), FILE_BYTES / bytes, bytes),
        Change::Truncate(file, size) => truncate(fs, ino(file), size),
        Change::Punch(file, offset, bytes) => {
            (fs.fallocate(ino(file), offset, bytes, PUNCH, false, at(4))).unwrap();
        }
        Change::Write(file, offset) => {
            fs.write(ino(file), offset, b"new", false, at(5)).unwrap();
        }
        Change::Copy(file, offset) => {
            (fs.copy_range((ino(file), offset), (ino(1 - file), 7), 9, false, at(6))).unwrap();
        }
        Change::Chmod(file) => {
            let mode = AttributeChange {
                mode: Some(0o600),
                ..AttributeChange::default()
            };
            fs.setattr(ino(file), mode, at(7)).unwrap();
        }
        Change::Unlink(file) => {
            ino(file);
            fs.unlink(directory, &name(file), at(8)).unwrap();
        }
        Change::Snapshot => {
            let name = number.to_string();
            fs.create_snapshot(name.as_bytes(), false, at(9).now)
                .unwrap();
        }
        Change::Step => drop(fs.namespace().step_cut().unwrap()),
        Change::Restart => {}
    }
}

/// What readers see of both files, in the present and in each snapshot.
fn visible(namespace: &Namespace, directory: Ino) -> Vec<Option<(u64, Vec<FileExtent>)>> {
    let snapshots = namespace.snapshots().unwrap();
    let numbers = snapshots.iter().map(|snapshot| snapshot.number).chain([0]);
    let files = numbers.flat_map(|number| [b"a", b"b"].map(|name| (number, name)));
    let contents = |(number, name): (u64, &[u8; 1])| {
        let file = namespace.lookup(directory.in_snapshot(number), name);
        let ino = file.unwrap()?.ino;
        let (size, mut extents) = namespace.contents(ino, 0, u64::MAX).unwrap()?;
        extents.extend(namespace.extents(ino, 20, u64::MAX, 3).unwrap());
        Some((size, extents))
    };
    files.map(contents).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_cut_in_steps_looks_and_ends_like_one_in_a_single_draft(changes in changes(), step in 1..4_usize) {
        let (mut fs, store, dir) = fresh(50);
        let whole = Namespace::open(&dir.path().join("whole")).unwrap();
        let directory = fs.mkdir(Ino::ROOT, b"d", 0o755, at(1)).unwrap().ino;
        let limits = QuotaLimits { bytes: 1 << 20, files: 0 };
        fs.set_quota(directory, Some(limits), at(1).now).unwrap();
        for change in changes.iter().enumerate() {
            TESTED_STEP_EXTENTS.set(Some(step));
            if let (_, Change::Restart) = change {
                drop(fs);
                fs = Arc::new(filesystem(Namespace::open(&dir.path().join("names")).unwrap(), &store, false));
            }
            make(&fs, directory, change);
            TESTED_STEP_EXTENTS.set(None);
            for record in &store.journal()[usize::try_from(whole.applied_sequence()).unwrap()..] {
                whole.replay(record).unwrap();
            }
            prop_assert_eq!(visible(fs.namespace(), directory), visible(&whole, directory));
        }
        prop_assert_eq!(rows(fs.namespace()), rows(&whole));
        check_live_bytes(fs.namespace());
    }
}

#[test]
fn other_files_are_written_while_a_cut_is_pending() {
    let (fs, _store, _dir) = fresh(1 << 20);
    let [image, note] = [b"a", b"b"].map(|name| fs.create(Ino::ROOT, name, 0o644, at(1)));
    let (image, note) = (image.unwrap().ino, note.unwrap().ino);
    scatter(&fs, image, 100, 1);
    TESTED_STEP_EXTENTS.set(Some(10));
    truncate(&fs, image, 0);
    let mut steps = 0;
    while fs.namespace().step_cut().unwrap() {
        fs.write(note, steps, b"!", false, at(4)).unwrap();
        steps += 1;
    }
    TESTED_STEP_EXTENTS.set(None);
    assert!(steps >= 10, "{steps}");
    assert_eq!(fs.namespace().file_bytes(), steps);
}

/// Returns the most rows of one commit while a snapshot's file of so many extents is changed, and while that is
/// replayed.
fn largest_commit(extents: u64, change: fn(&FileSystem, Ino, u64)) -> usize {
    let (fs, store, dir) = fresh(1 << 20);
    let ino = fs.create(Ino::ROOT, b"image", 0o644, at(1)).unwrap().ino;
    scatter(&fs, ino, extents, 1);
    fs.create_snapshot(b"before", false, at(2).now).unwrap();
    crate::namespace::LARGEST_COMMIT_ROWS.set(0);
    change(&fs, ino, extents);
    let follower = replayed(&dir.path().join("follower"), &store.journal());
    for namespace in [&**fs.namespace(), &follower] {
        assert_eq!(namespace.file_bytes(), 0);
        assert_eq!(namespace.snapshot_bytes(), extents);
    }
    crate::namespace::LARGEST_COMMIT_ROWS.get()
}

#[test]
fn emptying_a_file_commits_as_many_rows_at_once_at_any_size() {
    let emptying: [fn(&FileSystem, Ino, u64); 2] = [
        |fs, ino, _| truncate(fs, ino, 0),
        |fs, ino, size| fs.fallocate(ino, 0, size, PUNCH, false, at(4)).unwrap(),
    ];
    for change in emptying {
        let [few, many] = [800, 8_000].map(|extents| largest_commit(extents, change));
        assert!(many < 2 * few, "{few} and {many} rows");
    }
}

#[test]
fn a_copy_replaces_a_limited_number_of_extents_at_once() {
    let (fs, _store, _dir) = fresh(1 << 20);
    let [image, hole] = [b"a", b"b"].map(|name| fs.create(Ino::ROOT, name, 0o644, at(1)));
    let (image, hole) = (image.unwrap().ino, hole.unwrap().ino);
    scatter(&fs, image, 8_200, 1);
    truncate(&fs, hole, 9_000);
    let copy = |at| fs.copy_range((hole, at), (image, at), 9_000, false, super::at(4));
    assert_eq!([0, 8_192].map(|at| copy(at).unwrap()), [8_192, 808]);
    assert_eq!(fs.namespace().file_bytes(), 0);
}
