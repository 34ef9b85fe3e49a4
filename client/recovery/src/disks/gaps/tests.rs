//! Replays across gaps, on a real namespace.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use qsfs_disk::datafile::Datafile;
use qsfs_fs::store_api::DataExtent;
use qsfs_volume::store::append::meta_header;
use qsfs_zstor::id::Epoch;
use std::collections::BTreeSet;

fn create(parent: u64, name: &str, ino: u64) -> Action {
    Action::Create {
        parent: Ino(parent),
        name: name.into(),
        ino: Ino(ino),
        mode: libc::S_IFREG | 0o644,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Vec::new(),
    }
}

fn write(ino: u64, offset: u64, bytes: u32) -> Action {
    let extent = DataExtent {
        datafile: DatafileId(1),
        offset,
        bytes,
        crc: 0,
    };
    Action::Write {
        ino: Ino(ino),
        offset,
        extents: vec![extent],
        clear_privileges: false,
    }
}

fn unlink(name: &str) -> Action {
    Action::Unlink {
        parent: Ino::ROOT,
        name: name.into(),
        reap: true,
    }
}

/// Begins with the file `old`, which is inode 2 and has 10 bytes, and replays each list of actions after a gap. Returns
/// the path, size and doubt of every file.
fn files_after(journals: &[&[Action]]) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let namespace = Namespace::open(&dir.path().join("names")).unwrap();
    for (sequence, action) in (1..).zip([create(1, "old", 2), write(2, 0, 10)]) {
        namespace
            .replay(&Operation::new(sequence, Time::now(), action).encode())
            .unwrap();
    }
    let mut ignore = |_| {};
    let mut replay = GapReplay::new(&namespace, dir.path(), &mut ignore).unwrap();
    for (number, actions) in (1..).zip(journals) {
        for (sequence, action) in (number * 100..).zip(*actions) {
            replay
                .add(&Operation::new(sequence, Time::now(), action.clone()))
                .unwrap();
        }
    }
    let mut inodes = BTreeSet::new();
    namespace
        .all_inodes(&mut |ino| inodes.extend([ino]))
        .unwrap();
    let paths = namespace.paths(&inodes).unwrap().into_iter();
    let files = paths.filter_map(|(path, ino)| {
        let file = namespace.attributes(ino).unwrap().unwrap();
        let doubt = replay.gaps.doubt(ino).unwrap();
        (file.kind() == libc::S_IFREG)
            .then(|| format!("{} {} {doubt:?}", path.display(), file.size))
    });
    files.collect()
}

#[test]
fn only_files_from_after_the_last_gap_are_certain() {
    assert_eq!(
        files_after(&[
            &[create(1, "between", 5)],
            &[create(7, "new", 9), write(9, 0, 3)]
        ]),
        [
            "between 0 Some(Older)",
            "lost+found/7/new 3 None",
            "old 10 Some(Older)"
        ]
    );
}

#[test]
fn a_write_to_an_older_or_unknown_file_goes_to_a_copy() {
    assert_eq!(
        files_after(&[&[write(2, 20, 5), write(2, 25, 5), write(4, 8, 1)]]),
        [
            "lost+found/2.qsfs-incomplete 30 Some(Patched)",
            "lost+found/4.qsfs-incomplete 9 Some(Patched)",
            "old 10 Some(ChangedLater)"
        ]
    );
}

#[test]
fn an_older_file_survives_the_loss_of_its_name() {
    let saved = "lost+found/2-old 10 Some(Older)";
    assert_eq!(
        files_after(&[&[unlink("old"), create(1, "new", 5), unlink("new")]]),
        [saved]
    );
    assert_eq!(
        files_after(&[&[create(1, "old", 5)]]),
        [saved, "old 0 None"]
    );
    let replace = Action::Rename {
        parent: Ino::ROOT,
        name: "draft".into(),
        new_parent: Ino::ROOT,
        new_name: "old".into(),
        mode: RenameMode::Replace,
        reap: true,
    };
    assert_eq!(
        files_after(&[&[create(1, "draft", 5), replace]]),
        [saved, "old 0 None"]
    );
}

#[test]
fn a_clone_of_an_older_file_is_not_certain() {
    let share = Action::Share {
        from: Ino(2),
        from_offset: 0,
        to: Ino(5),
        to_offset: 0,
        bytes: 15,
        clear_privileges: false,
    };
    assert_eq!(
        files_after(&[&[create(1, "clone", 5), share]])[..2],
        [
            "clone 0 Some(ChangedLater)",
            "lost+found/5.qsfs-incomplete 15 Some(Patched)"
        ]
    );
}

#[test]
fn the_restore_of_a_snapshot_ends_the_replay() {
    assert_eq!(
        files_after(&[&[create(1, "new", 5), Action::ContinueRestore, unlink("new")]]),
        ["new 0 Some(Older)", "old 10 Some(Older)"]
    );
}

/// All journals were replayed before the tail. So one that had survived hid the files that the tail had before it.
#[test]
fn the_tail_fills_the_gaps_between_journals() {
    let dir = tempfile::tempdir().unwrap();
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    let time = Time::now();
    let creation = |at: u64| Operation::new(at, time, create(1, &at.to_string(), at));
    let journals = [20, 40].map(|at| {
        let (id, path) = (DatafileId(at), dir.path().join(at.to_string()));
        let mut file = Datafile::create(&media, &path, meta_header(id)).unwrap();
        file.append(KIND_RECORD, &[&creation(at).encode()]).unwrap();
        file.sync().unwrap();
        let span = MetaSpan {
            id,
            epoch: Epoch(1),
            first: Some(at),
            last: at,
        };
        (span, MetaDatafile { id, path })
    });
    let namespace = Namespace::open(&dir.path().join("names")).unwrap();
    let mut ignore = |_| {};
    let mut replay = GapReplay::new(&namespace, dir.path(), &mut ignore).unwrap();
    let mut left = &journals[..];
    let added = [10, 20, 30].map(|at| replay.add_between(&mut left, &creation(at)).unwrap());
    assert_eq!(added, [true, false, true].map(Some));
    let foreign = Operation::new(40, Time::default(), unlink("10"));
    assert_eq!(replay.add_between(&mut left, &foreign).unwrap(), None);
    for name in ["10", "20", "30", "40"] {
        let found = namespace.lookup(Ino::ROOT, name.as_bytes()).unwrap();
        assert!(found.is_some(), "{name}");
    }
}
