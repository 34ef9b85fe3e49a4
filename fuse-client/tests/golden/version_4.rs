//! Version 4 of journal records and row batches: a file that was created without a name gets one.

use super::version_2::{self, batches};
use super::{create, golden, may_write, time, unlink};
use qsfs_fuse_client::namespace::{Action, Ino, Namespace, Operation, Time};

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
