#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::filesystem::testing::scratch;
use crate::namespace::rows::{encode, live_key};
use qsfs_zstor::id::DatafileId;

/// The rows of one operation: its number and the live bytes of datafiles.
fn operation(sequence: u64, live: &[(u64, u64)]) -> Layer {
    let live = live
        .iter()
        .map(|(datafile, bytes)| (live_key(DatafileId(*datafile)), Some(encode(bytes))));
    let meta = (META_KEY.to_vec(), Some(encode(&sequence)));
    live.chain([meta]).collect()
}

fn live(table: &NamespaceTable, datafile: u64) -> Option<u64> {
    let key = live_key(DatafileId(datafile));
    table.view().get_as(&key).unwrap()
}

/// fjall accepts no writes after one has failed. This lasted until the next mount.
#[test]
fn fjall_accepts_writes_again_after_it_was_reopened() {
    let dir = scratch();
    let table = NamespaceTable::open(dir.path()).unwrap();
    table.commit(operation(1, &[(1, 100), (2, 50)]));
    table.flush().unwrap();
    table.commit(operation(2, &[(1, 70), (3, 5)]));
    for _ in 0..2 {
        table.shared.reopen(&Layer::new()).unwrap();
        assert_eq!(
            [1, 2, 3].map(|id| live(&table, id)),
            [Some(70), Some(50), Some(5)]
        );
    }
    table.commit(operation(3, &[(2, 0)]));
    table.flush().unwrap();
    assert_eq!(table.live_bytes(), 75);
    drop(table);
    let table = NamespaceTable::open(dir.path()).unwrap();
    assert_eq!(
        [1, 2, 3].map(|id| live(&table, id)),
        [Some(70), Some(0), Some(5)]
    );
    assert_eq!(table.live_bytes(), 75);
    table
        .replace(table.replacement().unwrap(), Slice::empty())
        .unwrap();
    assert_eq!(table.live_bytes(), 0);
}

#[test]
fn fjall_is_not_used_if_its_newest_rows_are_missing() {
    let dir = scratch();
    let table = NamespaceTable::open(dir.path()).unwrap();
    table.commit(operation(1, &[(1, 100)]));
    table.flush().unwrap();
    {
        let mut layers = table.shared.layers.write();
        layers.base = None;
        layers.closed_at = Some(encode(&2_u64));
    }
    let error = table.shared.reopen(&Layer::new()).unwrap_err();
    assert!(error.to_string().contains("mount again"), "{error}");
    assert!(
        table.view().get(META_KEY).is_err(),
        "no rows are better than old ones"
    );
    // The layer that failed may have been written partly.
    table.shared.reopen(&operation(1, &[])).unwrap();
    assert_eq!(live(&table, 1), Some(100));
}

/// A start reads few blocks, so every mount used a damaged file again, and its rows could never be read.
#[test]
fn damage_that_a_read_has_met_keeps_the_table_from_opening_again() {
    for is_scan in [false, true] {
        let dir = scratch();
        let table = NamespaceTable::open(dir.path()).unwrap();
        let key = |number: u32| [&b"x"[..], &number.to_be_bytes()].concat();
        let rows = (0..20_000).map(|number| (key(number).into(), key(number).into()));
        table.base().unwrap().ingest(rows).unwrap();
        table.accept_rows().unwrap();
        drop(table);
        let files = std::fs::read_dir(dir.path().join("keyspaces/1/tables")).unwrap();
        for path in files.map(|file| file.unwrap().path()) {
            let mut bytes = std::fs::read(&path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 4;
            std::fs::write(path, bytes).unwrap();
        }
        let table = NamespaceTable::open(dir.path()).unwrap();
        assert!(!table.damage().is_set());
        let view = table.view();
        assert!(match is_scan {
            true => view
                .scan(b"x", b"y", &mut |_, _| Ok(ControlFlow::Continue(())))
                .is_err(),
            false => (0..20_000).any(|number| view.get(&key(number)).is_err()),
        });
        drop(view);
        assert!(table.damage().is_set());
        drop(table);
        assert!(NamespaceTable::open(dir.path()).is_err());
    }
}

fn has_its_sum(table: &NamespaceTable) -> bool {
    table.flush().unwrap();
    let (rows, expected) = table.snapshot();
    let rows = rows.map(Result::unwrap);
    rows.map(|(key, value)| sum_of(&key)(Some(&value)))
        .sum::<RowSum>()
        == expected
}

/// A checkpoint sealed a row that had changed in memory, and replaced the journals with the right one.
#[test]
fn a_row_that_has_changed_in_memory_leaves_the_sum_wrong_for_good() {
    let in_layer = |table: &NamespaceTable| table.flip_last_before(META_KEY);
    let in_fjall = |table: &NamespaceTable| {
        table.flush().unwrap();
        let rows = table.base().unwrap().rows;
        rows.insert(live_key(DatafileId(2)), encode(&51_u64))
            .unwrap();
    };
    for damage in [&in_layer as &dyn Fn(&NamespaceTable), &in_fjall] {
        let dir = scratch();
        let table = NamespaceTable::open(dir.path()).unwrap();
        table.commit(operation(1, &[(1, 100), (2, 70), (3, 5)]));
        assert!(has_its_sum(&table));
        table.commit(Layer::from([(live_key(DatafileId(3)), None)]));
        assert!(has_its_sum(&table));
        table.commit(operation(2, &[(2, 50)]));
        damage(&table);
        // The next value may have been computed from the wrong one.
        table.commit(operation(3, &[(2, 60)]));
        assert!(!has_its_sum(&table));
        drop(table);
        let table = NamespaceTable::open(dir.path()).unwrap();
        assert!(!has_its_sum(&table));
        table.accept_rows().unwrap();
        assert!(has_its_sum(&table));
    }
}

#[test]
fn rows_that_an_older_version_has_written_get_their_sum() {
    let dir = scratch();
    for sequence in 1..3 {
        let table = NamespaceTable::open(dir.path()).unwrap();
        table.commit(operation(sequence, &[(1, sequence)]));
        assert!(has_its_sum(&table));
        for (key, value) in operation(10 + sequence, &[(sequence + 1, 7)]) {
            table
                .base()
                .unwrap()
                .rows
                .insert(key, value.unwrap())
                .unwrap();
        }
    }
}

/// A snapshot of fjall keeps every later version of its tree, with all memtables.
#[test]
fn a_scan_keeps_its_rows_but_not_what_is_written_meanwhile() {
    use fjall::AbstractTree as _;
    for megabytes in [12, 120] {
        let dir = scratch();
        let table = NamespaceTable::open(dir.path()).unwrap();
        table.commit(operation(1, &[(1, 100), (2, 50)]));
        table.flush().unwrap();
        let (frozen, (dump, _)) = (table.frozen_rows().unwrap(), table.snapshot());
        table.commit(operation(2, &[(1, 70), (3, 5)]));
        for number in 0..megabytes {
            table.commit(Layer::from([(
                vec![b'x', number],
                Some(vec![0; 1 << 20].into()),
            )]));
            table.flush().unwrap();
        }
        let kept_bytes = table.base().unwrap().rows.tree.version_memtable_size_sum();
        assert!(kept_bytes < 64 << 20, "{kept_bytes} after {megabytes} MiB");
        let live = |id| frozen.get_as::<u64>(&live_key(DatafileId(id))).unwrap();
        assert_eq!([1, 2, 3].map(live), [Some(100), Some(50), None]);
        assert_eq!(dump.map(Result::unwrap).count(), 3);
    }
}

/// The removal of a large snapshot filled layers with 800,000 deleted rows, which killed the mount of a small machine.
#[test]
fn a_layer_of_deleted_rows_ends_by_their_memory() {
    let dir = scratch();
    let table = NamespaceTable::open(dir.path()).unwrap();
    let deleted = |number: u32| ([&b"x"[..], &number.to_be_bytes()].concat(), None);
    for step in 0..200 {
        table.commit((step * 1_000..(step + 1) * 1_000).map(deleted).collect());
        let rows = table.shared.layers.read().active.len();
        assert!(rows < 180_000, "{rows}");
    }
}
