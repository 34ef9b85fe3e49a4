//! Version 3 of journal records and row batches: compaction, snapshots and quotas of directories.

use super::version_2::{self, batches, framed};
use super::{JOURNAL, frames, golden, golden_state, may_write, time};
use qsfs_fs::namespace::{
    Action, FileRange, FormerExtent, Ino, KeepRule, Namespace, Operation, QuotaLimits,
};
use qsfs_fs::store_api::DataExtent;
use qsfs_zstor::id::DatafileId;

const RECORDS: &str = "records-v3";
const ROWS: &str = "rows-v3";
/// Operations before the rows are dumped. The last of them begins a return to a snapshot.
const BEFORE_DUMP: usize = 12;

fn extent(datafile: u64, offset: u64, bytes: u32) -> DataExtent {
    DataExtent {
        datafile: DatafileId(datafile),
        offset,
        bytes,
        crc: 7,
    }
}

fn write(ino: u64, extents: Vec<DataExtent>) -> Action {
    Action::Write {
        ino: Ino(ino),
        offset: 0,
        extents,
        clear_privileges: false,
    }
}

fn snapshot(name: &str, scheduled: bool) -> Action {
    Action::CreateSnapshot {
        name: name.into(),
        scheduled,
    }
}

fn quota(limits: Option<QuotaLimits>, counting: bool) -> Action {
    Action::SetQuota {
        directory: Ino(2),
        limits,
        counting,
    }
}

/// The operations after those of version 2.
fn later_operations() -> Vec<Operation> {
    let directory = Ino(2);
    let members = vec![Ino(11)];
    let limits = QuotaLimits {
        bytes: 1 << 20,
        files: 9,
    };
    let rule = KeepRule {
        hours: 6,
        days: 2,
        weeks: 1,
        months: 0,
    };
    let relocate = Action::Relocate {
        copies: vec![extent(6, 50, 100)],
        sources: vec![(DatafileId(5), 0)],
        files: vec![FileRange {
            ino: Ino(10),
            offset: 0,
            bytes: 50,
        }],
        former: vec![FormerExtent {
            snapshot: 1,
            ino: Ino(10),
            offset: 0,
        }],
    };
    let actions = [
        write(10, vec![extent(5, 0, 100)]),
        snapshot("first", false),
        write(10, vec![extent(5, 200, 50)]),
        relocate,
        snapshot("second", true),
        quota(Some(limits), true),
        Action::JoinQuota {
            directory,
            members: members.clone(),
        },
        quota(Some(limits), false),
        Action::SetKeepRule { rule },
        write(10, vec![extent(7, 0, 10)]),
        snapshot("third", false),
        Action::BeginRestore { number: 1 },
        Action::ContinueRestore,
        Action::RemoveSnapshot { number: 2 },
        Action::PruneSnapshot { number: 2 },
        quota(Some(limits), true),
        quota(None, false),
        Action::LeaveQuota {
            directory,
            members: Vec::new(),
        },
    ];
    let numbered = |(sequence, action)| Operation::new(sequence, time(sequence), action);
    (31..).zip(actions).map(numbered).collect()
}

#[test]
fn records_and_rows_of_version_3_stay_as_they_are() {
    let wanted = later_operations();
    if may_write(&golden(RECORDS)) {
        std::fs::write(golden(RECORDS), framed(&wanted)).unwrap();
    }
    let records = version_2::records(RECORDS);
    assert_eq!(records.len(), wanted.len());
    let state = golden_state();
    let namespace = Namespace::open(&state.path().join("later")).unwrap();
    for (_, record) in frames(state.path(), JOURNAL) {
        namespace.replay(&record).unwrap();
    }
    for record in version_2::records(version_2::RECORDS) {
        namespace.replay(&record).unwrap();
    }
    let replay = |records: &[Vec<u8>], wanted: &[Operation]| {
        for (record, operation) in records.iter().zip(wanted) {
            assert_eq!(Operation::decode(record).as_ref(), Ok(operation));
            assert_eq!(&operation.encode(), record);
            namespace.replay(record).unwrap();
        }
    };
    replay(&records[..BEFORE_DUMP], &wanted);
    let [batch] = batches(&namespace).try_into().unwrap();
    if may_write(&golden(ROWS)) {
        std::fs::write(golden(ROWS), &batch).unwrap();
    }
    assert_eq!(batch, std::fs::read(golden(ROWS)).unwrap());
    assert_eq!(batch[0], 3);
    check_snapshots(&namespace);
    let loaded = Namespace::open(&state.path().join("loaded-later")).unwrap();
    let mut loader = loaded.load().unwrap();
    loader.rows(&batch).unwrap();
    loader.finish().unwrap();
    check_snapshots(&loaded);

    replay(&records[BEFORE_DUMP..], &wanted[BEFORE_DUMP..]);
    let restored = namespace.extents_of(Ino(10)).unwrap();
    assert_eq!(
        (restored[0].datafile, restored[0].bytes),
        (DatafileId(6), 100)
    );
    assert_eq!(namespace.snapshots().unwrap().len(), 2);
    assert_eq!(namespace.quotas().unwrap(), []);
}

fn check_snapshots(namespace: &Namespace) {
    let names: Vec<_> = namespace
        .snapshots()
        .unwrap()
        .into_iter()
        .map(|one| one.name)
        .collect();
    assert_eq!(names, [&b"first"[..], b"second", b"third"]);
    let first = |ino: Ino| namespace.extents_of(ino).unwrap()[0];
    assert_eq!(first(Ino(10)).datafile, DatafileId(7));
    let before = first(Ino(10).in_snapshot(1));
    assert_eq!(
        (before.datafile, before.offset, before.bytes),
        (DatafileId(6), 50, 100)
    );
    let quota = namespace.quota(Ino(2)).unwrap().unwrap();
    assert_eq!((quota.used_files, quota.limits.files), (1, 9));
    assert_eq!(namespace.keep_rule().unwrap().hours, 6);
}
