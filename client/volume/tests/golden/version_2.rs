//! Version 2 of journal records and row batches. A volume of version 1 changes to it with the first operation that
//! needs it.

use super::{create, frames, golden, golden_state, may_write, set_xattr, time};
use qsfs_fs::namespace::{
    Action, Ino, Namespace, NamespaceError, Operation, RenameMode, XattrMode,
};
use qsfs_zstor::id::DatafileId;

pub(super) const RECORDS: &str = "records-v2";
const ROWS: &str = "rows-v2";

/// An ACL with one named user: version 2, then tag, permissions and id of each entry.
fn acl(owner: u8, named: u8, group: u8, mask: u8, others: u8) -> Vec<u8> {
    let entries = [(1, owner), (2, named), (4, group), (16, mask), (32, others)];
    let mut value = vec![2, 0, 0, 0];
    for (tag, permissions) in entries {
        let id = if tag == 2 { 1000 } else { u32::MAX };
        value.extend([tag, 0, permissions, 0]);
        value.extend(id.to_le_bytes());
    }
    value
}

fn set_acl(ino: u64, name: &str, value: Vec<u8>) -> Action {
    Action::SetXattr {
        ino: Ino(ino),
        name: name.into(),
        value,
        mode: XattrMode::Any,
    }
}

/// The operations after the journal of version 1.
fn later_operations() -> Vec<Operation> {
    let moved = Action::Rename {
        parent: Ino(2),
        name: b"f".to_vec(),
        new_parent: Ino::ROOT,
        new_name: b"g".to_vec(),
        mode: RenameMode::NoReplace,
        reap: true,
    };
    let shared = Action::Share {
        from: Ino(3),
        from_offset: 10,
        to: Ino(10),
        to_offset: 5,
        bytes: 9050,
        clear_privileges: true,
    };
    let flags = Action::SetFlags {
        ino: Ino(10),
        flags: 0x50,
    };
    let groups = [
        vec![set_acl(2, "system.posix_acl_default", acl(7, 6, 5, 4, 0))],
        vec![
            create("f", 2, 10, 0o100_640, ""),
            set_acl(10, "system.posix_acl_access", acl(6, 6, 5, 4, 0)),
        ],
        vec![moved, create("f", 2, 11, 0o020_000, "")],
        vec![shared],
        vec![flags],
    ];
    (26..)
        .zip(groups)
        .map(|(sequence, mut actions)| {
            let also = actions.split_off(1);
            let first = actions.remove(0);
            Operation {
                also,
                ..Operation::new(sequence, time(sequence), first)
            }
        })
        .collect()
}

/// The records, each preceded by its length (u32, little-endian).
pub(super) fn framed(operations: &[Operation]) -> Vec<u8> {
    let framed = operations.iter().flat_map(|operation| {
        let record = operation.encode();
        let length = u32::try_from(record.len()).unwrap();
        [length.to_le_bytes().to_vec(), record].concat()
    });
    framed.collect()
}

/// The records of a file made with [`framed`].
pub(super) fn records(name: &str) -> Vec<Vec<u8>> {
    let raw = std::fs::read(golden(name)).unwrap();
    let mut rest = raw.as_slice();
    let mut records = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let length = usize::try_from(u32::from_le_bytes(*length)).unwrap();
        let (record, after) = after.split_at(length);
        records.push(record.to_vec());
        rest = after;
    }
    records
}

pub(super) fn batches(namespace: &Namespace) -> Vec<Vec<u8>> {
    namespace.dump().unwrap().map(Result::unwrap).collect()
}

#[test]
fn records_and_rows_of_version_2_stay_as_they_are() {
    let wanted = later_operations();
    if may_write(&golden(RECORDS)) {
        std::fs::write(golden(RECORDS), framed(&wanted)).unwrap();
    }
    let records = records(RECORDS);
    assert_eq!(records.len(), wanted.len());
    let state = golden_state();
    let namespace = Namespace::open(&state.path().join("later")).unwrap();
    for (_, record) in frames(state.path(), super::JOURNAL) {
        namespace.replay(&record).unwrap();
    }
    assert_eq!(batches(&namespace)[0][0], 1, "nothing needs version 2 yet");
    for (record, operation) in records.iter().zip(&wanted) {
        assert_eq!(record[0], 2);
        assert_eq!(Operation::decode(record).as_ref(), Ok(operation));
        assert_eq!(&operation.encode(), record);
        namespace.replay(record).unwrap();
    }
    let [batch] = batches(&namespace).try_into().unwrap();
    if may_write(&golden(ROWS)) {
        std::fs::write(golden(ROWS), &batch).unwrap();
    }
    assert_eq!(batch, std::fs::read(golden(ROWS)).unwrap());
    assert_eq!(batch[0], 2);

    let loaded = Namespace::open(&state.path().join("loaded-later")).unwrap();
    let mut loader = loaded.load().unwrap();
    loader.rows(&batch).unwrap();
    assert_eq!(loader.finish().unwrap(), 30);
    check(&loaded);
    drop(loaded);
    // The state after a clean end.
    check(&Namespace::open(&state.path().join("loaded-later")).unwrap());
}

fn check(namespace: &Namespace) {
    let file = namespace.attributes(Ino(10)).unwrap().unwrap();
    assert_eq!((file.mode, file.flags), (0o100_640, 0x50));
    assert_eq!((file.size, file.allocated), (9055, 9050));
    let live = [(DatafileId(1), 2 * 9000 - 10), (DatafileId(3), 100 + 60)];
    assert_eq!(namespace.live_datafiles().unwrap(), live);
    let whiteout = namespace.lookup(Ino(2), b"f").unwrap().unwrap();
    assert_eq!((whiteout.mode, whiteout.rdev), (0o020_000, 0));
    assert_eq!(
        namespace
            .xattr(Ino(10), b"system.posix_acl_access")
            .unwrap(),
        Some(acl(6, 6, 5, 4, 0))
    );
}

#[test]
fn a_newer_version_is_refused_by_name() {
    let state = golden_state();
    let namespace = Namespace::open(&state.path().join("names")).unwrap();
    let mut record = Operation::new(1, time(1), set_xattr("user.a", XattrMode::Any)).encode();
    record[0] = 8;
    let refused = namespace.replay(&record).unwrap_err().to_string();
    assert!(refused.contains("has version 8"), "{refused}");
    let refused = namespace.load().unwrap().rows(&[8]).unwrap_err();
    assert!(matches!(refused, NamespaceError::Batch { version: 8 }));
}
