//! Version 4 of journal records and row batches: a file that was created without a name gets one.

use super::version_2::{self, batches};
use super::{create, golden, may_write, time, unlink};
use qsfs_fs::namespace::{Action, Ino, Namespace, Operation, Time};

const RECORDS: &str = "records-v4";
const ROWS: &str = "rows-v4";

fn operations() -> [Operation; 2] {
    let unnamed = Operation {
        also: vec![unlink("/", false)],
        ..Operation::new(1, time(1), create("/", 1, 2, 0o100_600, ""))
    };
    let link = Action::Link {
        ino: Ino(2),
        parent: Ino::ROOT,
        name: "named".into(),
    };
    [unnamed, Operation::new(2, time(2), link)]
}

#[test]
fn holds_and_the_name_of_the_snapshot_directory_stay_as_they_are() {
    let name = || b".s".to_vec();
    let actions: [(Action, &[u8]); 4] = [
        (
            Action::CreateSnapshot {
                name: name(),
                scheduled: true,
            },
            b"\x03\x01\0\0\x0f\x02.s\x01\0",
        ),
        (
            Action::HoldSnapshot {
                number: 1,
                held: true,
            },
            b"\x04\x02\0\0\x19\x01\x01\0",
        ),
        (
            Action::SetSnapshotDirectory { name: name() },
            b"\x04\x03\0\0\x1a\x02.s\0",
        ),
        (Action::RestartRestore, b"\x04\x04\0\0\x18\0"),
    ];
    for (sequence, (action, record)) in (1..).zip(&actions) {
        assert_eq!(
            Operation::new(sequence, Time::default(), action.clone()).encode(),
            *record
        );
    }
    let dir = tempfile::tempdir().unwrap();
    let namespace = Namespace::open(dir.path()).unwrap();
    for (_, record) in &actions[..3] {
        namespace.replay(record).unwrap();
    }
    let [batch] = batches(&namespace).try_into().unwrap();
    assert!(batch.starts_with(b"\x04\x09\0\x01\0\0\0g\0\0\0\0\0\0\0\x01\x01"));
    assert!(batch.ends_with(b"\x01\0\x04\0\0\0v\x02.s\x01"));
}

#[test]
fn records_and_rows_of_version_4_stay_as_they_are() {
    let records = version_2::records(RECORDS);
    let versions: Vec<u8> = records.iter().map(|record| record[0]).collect();
    assert_eq!(versions, [2, 4]);
    let dir = tempfile::tempdir().unwrap();
    let namespace = Namespace::open(&dir.path().join("replayed")).unwrap();
    for (record, operation) in records.iter().zip(operations()) {
        assert_eq!(Operation::decode(record), Ok(operation));
        namespace.replay(record).unwrap();
    }
    let [batch] = batches(&namespace).try_into().unwrap();
    if may_write(&golden(ROWS)) {
        std::fs::write(golden(ROWS), &batch).unwrap();
    }
    assert_eq!(batch, std::fs::read(golden(ROWS)).unwrap());
    assert_eq!(batch[0], 4);
    let loaded = Namespace::open(&dir.path().join("loaded")).unwrap();
    let mut loader = loaded.load().unwrap();
    loader.rows(&batch).unwrap();
    loader.finish().unwrap();
    let file = loaded.lookup(Ino::ROOT, b"named").unwrap().unwrap();
    assert_eq!((file.ino, file.nlink, file.btime), (Ino(2), 1, time(1)));
    assert_eq!(loaded.orphans().unwrap(), []);
    assert_eq!(
        loaded.attributes(Ino::ROOT).unwrap().unwrap().btime,
        Time::default()
    );
}
