//! Version 7 of journal records and row batches: lost ranges.

use super::version_2::batches;
use super::{create, extent};
use qsfs_fs::namespace::{Action, Ino, Namespace, Operation, Time};
use qsfs_zstor::id::DatafileId;

const RECORD: &[u8] = b"\x07\x03\0\0\x21\x09\x03\x05\x02\0\0";

#[test]
fn the_mark_of_a_loss_stays_as_it_is() {
    let ino = Ino(2);
    let encode = |sequence, action| Operation::new(sequence, Time::default(), action).encode();
    assert_eq!(
        encode(
            3,
            Action::MarkLost {
                datafile: DatafileId(9),
                lost: 3..5,
                ino,
                start: 0
            }
        ),
        RECORD
    );
    let dir = tempfile::tempdir().unwrap();
    let namespace = Namespace::open(dir.path()).unwrap();
    let write = Action::Write {
        ino,
        offset: 0,
        extents: vec![extent(9, 0, 8, 0)],
        clear_privileges: false,
    };
    namespace
        .replay(&encode(1, create("n", 1, 2, 0o100_600, "")))
        .unwrap();
    namespace.replay(&encode(2, write)).unwrap();
    namespace.replay(RECORD).unwrap();
    let parts = namespace.extents_of(ino).unwrap().into_iter();
    let parts: Vec<_> = parts
        .map(|part| (part.start, part.datafile.0, part.offset, part.bytes))
        .collect();
    assert_eq!(parts, [(0, 9, 0, 3), (3, 0, 3, 2), (5, 9, 5, 3)]);
    assert_eq!(batches(&namespace)[0][0], 7);
}
