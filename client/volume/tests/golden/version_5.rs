//! Version 5 of journal records and row batches: the members of a shared volume, the results of their calls,
//! several writes in one operation, and the terms of writers.

use super::version_2::batches;
use super::{create, extent};
use qsfs_fs::namespace::{
    Action, CallId, Ino, MemberRecord, MemberRole, MountId, Namespace, Operation, Time, WriterTerm,
};
use qsfs_zstor::id::Epoch;

const FIRST: MountId = MountId(300);
const SECOND: MountId = MountId(9);
const FILE: Ino = Ino(2);

/// The records of [`operations`]. Each has the version, the sequence, two bytes of time, the first action, and the list
/// of further actions.
const RECORDS: [&[u8]; 6] = [
    b"\x05\x01\0\0\x1b\xac\x02\x01\x01\x01\0",
    b"\x05\x02\0\0\0\x01\x01n\x02\x80\x83\x02\xe8\x07\x64\0\0\x01\x1c\xac\x02\x03\x07\x02",
    b"\x05\x03\0\0\x06\x02\0\x01\x09\0\x04\x05\0\x02\x06\x02\x0a\x01\x09\x04\x01\x06\0\x1c\xac\x02\x03\x08\0",
    b"\x05\x04\0\0\x1b\x09\x01\x04\0\0",
    b"\x05\x05\0\0\x1b\xac\x02\x01\x01\x02\0",
    b"\x05\x06\0\0\x1b\xac\x02\0\0",
];
/// The row `a` of the first mount.
const RESULT_ROW: &[u8] = b"\x0a\0\x03\0\0\0a\0\0\0\0\0\0\x01\x2c\x03\x08\0\x01";
/// The rows `w` of the second mount and of the first, which has expired.
const MEMBER_ROWS: [&[u8]; 2] = [
    b"\x09\0\x03\0\0\0w\0\0\0\0\0\0\0\x09\x04\0\x01",
    b"\x09\0\x03\0\0\0w\0\0\0\0\0\0\x01\x2c\x01\x02\x01",
];

const fn call(number: u64) -> CallId {
    CallId {
        mount: FIRST,
        slot: 3,
        number,
    }
}

fn writes() -> [Action; 2] {
    [(0, extent(9, 0, 4, 5)), (10, extent(9, 4, 1, 6))].map(|(offset, data)| Action::Write {
        ino: FILE,
        offset,
        extents: vec![data],
        clear_privileges: false,
    })
}

fn operations() -> [Operation; 6] {
    let operation = |sequence, action, also| Operation {
        also,
        ..Operation::new(sequence, Time::default(), action)
    };
    let member = |mount, joined_at, role| Action::SetMember {
        mount,
        record: Some(MemberRecord { joined_at, role }),
    };
    let result = |number, result| Action::NoteResult {
        call: call(number),
        result,
    };
    let leave = Action::SetMember {
        mount: FIRST,
        record: None,
    };
    let [first_write, second_write] = writes();
    [
        operation(1, member(FIRST, 1, MemberRole::Leads), vec![]),
        operation(2, create("n", 1, 2, 0o100_600, ""), vec![result(7, 2)]),
        operation(3, first_write, vec![second_write, result(8, 0)]),
        operation(4, member(SECOND, 4, MemberRole::Follows), vec![]),
        operation(5, member(FIRST, 1, MemberRole::Expired), vec![]),
        operation(6, leave, vec![]),
    ]
}

#[test]
fn records_of_version_5_stay_as_they_are() {
    for (operation, record) in operations().into_iter().zip(RECORDS) {
        assert_eq!(operation.encode(), record);
        assert_eq!(Operation::decode(record), Ok(operation));
    }
}

/// Older programs look for data only in the first action, so they must refuse such a record.
#[test]
fn several_writes_in_one_operation_need_version_5() {
    let [first, second] = writes();
    let operation = Operation {
        also: vec![second],
        ..Operation::new(1, Time::default(), first)
    };
    assert_eq!(operation.version(), 5);
    assert_eq!(
        Namespace::record_extents(&operation.encode()).unwrap(),
        [extent(9, 0, 4, 5), extent(9, 4, 1, 6)]
    );
}

#[test]
fn rows_of_version_5_stay_as_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let namespace = Namespace::open(&dir.path().join("replayed")).unwrap();
    let [earlier @ .., leave] = RECORDS;
    for record in earlier {
        namespace.replay(record).unwrap();
    }
    let [batch] = batches(&namespace).try_into().unwrap();
    assert_eq!(batch[0], 5);
    assert!(batch[1..].starts_with(RESULT_ROW));
    assert!(batch.ends_with(&MEMBER_ROWS.concat()));

    let loaded = Namespace::open(&dir.path().join("loaded")).unwrap();
    let mut loader = loaded.load().unwrap();
    loader.rows(&batch).unwrap();
    loader.finish().unwrap();
    assert_eq!(loaded.attributes(FILE).unwrap().unwrap().size, 11);
    assert_eq!(loaded.last_result(call(8)).unwrap(), Some((8, 0)));

    // A mount that leaves takes its results with it.
    loaded.replay(leave).unwrap();
    assert_eq!(loaded.last_result(call(8)).unwrap(), None);
    let members: Vec<_> = loaded.members().unwrap().into_keys().collect();
    assert_eq!(members, [SECOND]);
}

#[test]
fn the_term_of_a_writer_stays_as_it_is() {
    let record = b"\x05\x01\0\0\x1d\xc8\x01\0\x05\0";
    let former = WriterTerm::next(None, None, Epoch(5), true);
    let term = WriterTerm::next(former, Some(Epoch(5)), Epoch(200), false).unwrap();
    let operation = Operation::new(1, Time::default(), Action::BeginTerm { term });
    assert_eq!(operation.encode(), record);
    let dir = tempfile::tempdir().unwrap();
    let namespace = Namespace::open(dir.path()).unwrap();
    namespace.replay(record).unwrap();
    let [batch] = batches(&namespace).try_into().unwrap();
    assert!(batch.ends_with(b"\x01\0\x05\0\0\0y\xc8\x01\0\x05\x01"));
    assert_eq!(namespace.writer_term().unwrap(), Some(term));
}
