//! Version 6 of journal records and row batches: the joining of extents, and owned trees.

use super::version_2::batches;
use super::{create, extent};
use qsfs_fs::namespace::{Action, FileRange, Ino, MountId, Namespace, Operation, Time};

const FILE: Ino = Ino(2);
const RECORD: &[u8] = b"\x06\x04\0\0\x1e\x02\0\x08\0";

#[test]
fn a_join_stays_as_it_is() {
    let range = FileRange {
        ino: FILE,
        offset: 0,
        bytes: 8,
    };
    assert_eq!(
        Operation::new(4, Time::default(), Action::JoinExtents { range }).encode(),
        RECORD
    );
    let dir = tempfile::tempdir().unwrap();
    let namespace = Namespace::open(dir.path()).unwrap();
    let write = |offset| Action::Write {
        ino: FILE,
        offset,
        extents: vec![extent(9, offset, 4, 0)],
        clear_privileges: false,
    };
    // A write joins only the extent before it, so these stay apart.
    for (sequence, action) in (1..).zip([create("n", 1, 2, 0o100_600, ""), write(4), write(0)]) {
        namespace
            .replay(&Operation::new(sequence, Time::default(), action).encode())
            .unwrap();
    }
    assert_eq!(namespace.extents_of(FILE).unwrap().len(), 2);
    namespace.replay(RECORD).unwrap();
    let [joined] = namespace.extents_of(FILE).unwrap().try_into().unwrap();
    assert_eq!((joined.start, joined.offset, joined.bytes), (0, 0, 8));
    assert_eq!(batches(&namespace)[0][0], 6);
}

#[test]
fn the_records_and_the_row_of_owned_trees_stay_as_they_are() {
    let (root, mount) = (FILE, MountId(7));
    let own = Operation {
        also: vec![Action::OwnTree {
            root,
            mount,
            inodes: 5,
        }],
        ..Operation::new(1, Time::default(), create("n", 1, 2, 0o040_700, ""))
    };
    let release = Operation::new(2, Time::default(), Action::ReleaseTree { root });
    assert!(own.encode().starts_with(b"\x06") && own.encode().ends_with(b"\x01\x1f\x02\x07\x05"));
    assert_eq!(release.encode(), b"\x06\x02\0\0\x20\x02\0");
    let dir = tempfile::tempdir().unwrap();
    let namespace = Namespace::open(dir.path()).unwrap();
    namespace.replay(&own.encode()).unwrap();
    let row = b"\x01\x02\x08\x02\x07\x01";
    assert!(
        batches(&namespace)[0]
            .windows(row.len())
            .any(|bytes| bytes == row)
    );
    namespace.replay(&release.encode()).unwrap();
    assert_eq!(namespace.owners().of(root), None);
}
