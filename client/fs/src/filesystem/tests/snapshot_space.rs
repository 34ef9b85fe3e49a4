//! What the removal of snapshots frees, compared with the sets of stored bytes that each state has.

use super::scenarios::fresh;
use super::*;
use proptest::test_runner::RngSeed;
use std::collections::BTreeSet;

type StoredBytes = BTreeSet<(u64, u64)>;

/// More inodes than the steps of one case create.
const INODES_MAX: u64 = 200;

/// Every stored byte of the files of a snapshot, or of the present files if `number` is 0.
fn stored_bytes(fs: &FileSystem, number: u64) -> StoredBytes {
    let inodes = (1..INODES_MAX).map(|ino| Ino(ino).in_snapshot(number));
    let extents = inodes.flat_map(|ino| fs.namespace().extents_of(ino).unwrap());
    let bytes = extents.flat_map(|extent| {
        (extent.offset..extent.offset + extent.bytes).map(move |at| (extent.datafile.0, at))
    });
    bytes.collect()
}

/// The number of stored bytes that compaction would keep.
fn referenced_bytes(fs: &FileSystem) -> u64 {
    fs.prune_snapshots(at(900).now, &|| false).unwrap();
    let mut bytes = StoredBytes::new();
    let scanned = fs.namespace().references(&mut |_, extent| {
        let offsets = extent.offset..extent.offset + extent.bytes;
        bytes.extend(offsets.map(|at| (extent.datafile.0, at)));
        ControlFlow::Continue(())
    });
    assert!(scanned.unwrap().is_some());
    bytes.len() as u64
}

/// A file that was copied back from a snapshot shares its bytes, which were still listed as unique to the snapshot.
#[test]
fn bytes_that_a_copy_shares_are_not_freed() {
    let (fs, _store, _dir) = fresh(1 << 20);
    let create = |name| fs.create(Ino::ROOT, name, 0o644, at(2)).unwrap().ino;
    let original = create(b"original");
    fs.write(original, 0, &[1; 1000], false, at(2)).unwrap();
    fs.release(original, at(2).now).unwrap();
    let number = fs.create_snapshot(b"s", false, at(3).now).unwrap().number;
    fs.unlink(Ino::ROOT, b"original", at(4)).unwrap();
    let source = (original.in_snapshot(number), 100);
    fs.copy_range(source, (create(b"copy"), 0), 700, false, at(5))
        .unwrap();
    let size = fs.namespace().snapshot_sizes().unwrap()[&number];
    assert_eq!((size.unique_bytes, size.with_older_bytes), (300, 300));
}

/// The mount went on measuring when the command had been interrupted.
#[test]
fn a_cancelled_measurement_ends_each_scan_at_its_first_row() {
    let dir = scratch();
    let run = Run::new(dir.path());
    let fs = &run.filesystem;
    let names = Vec::from_iter((0..50).map(|number| format!("file{number}").into_bytes()));
    for name in &names {
        let file = fs.mknod(Ino::ROOT, name, libc::S_IFREG | 0o644, 0, at(2));
        let file = file.unwrap().ino;
        fs.write(file, 0, b"data", false, at(2)).unwrap();
    }
    fs.create_snapshot(b"before", false, at(3).now).unwrap();
    for name in &names {
        fs.unlink(Ino::ROOT, name, at(4)).unwrap();
    }
    let measure = |is_cancelled: bool| {
        let rows = std::cell::Cell::new(0);
        let count = || {
            rows.set(rows.get() + 1);
            is_cancelled
        };
        let sizes = fs.namespace().snapshot_sizes_removing(&|_| true, &count);
        (sizes.unwrap().len(), rows.get())
    };
    assert!(matches!(measure(false), (1, 50..)));
    assert!(matches!(measure(true), (0, ..=5)));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, rng_seed: RngSeed::Fixed(104), ..ProptestConfig::default() })]

    #[test]
    fn a_removal_frees_what_was_announced(
        steps in (steps(), steps()),
        held in prop::collection::vec(prop::bool::weighted(0.15), 8),
        left_out in prop::collection::vec(prop::bool::weighted(0.15), 8),
    ) {
        let dir = scratch();
        let mut run = Run::new(dir.path());
        steps.0.iter().chain(&steps.1).for_each(|step| run.step(step));
        let fs = &run.filesystem;
        let snapshots = fs.snapshots().unwrap();
        let mut staying = BTreeSet::new();
        let mut spared = BTreeSet::new();
        for ((snapshot, held), left_out) in snapshots.iter().zip(held).zip(left_out) {
            fs.hold_snapshot(&snapshot.name, held, at(800).now).unwrap();
            staying.extend((held || left_out).then_some(snapshot.number));
            spared.extend(left_out.then(|| snapshot.name.clone()));
        }
        let sizes = fs.namespace().snapshot_sizes_removing(&|name| !spared.contains(name), &|| false).unwrap();

        let mut needers = BTreeMap::<_, Vec<u64>>::new();
        for number in sizes.keys().copied().chain([0]) {
            for byte in stored_bytes(fs, number) {
                needers.entry(byte).or_default().push(number);
            }
        }
        let before = referenced_bytes(fs);
        for snapshot in &snapshots {
            let size = sizes[&snapshot.number];
            let unique = needers.values().filter(|numbers| **numbers == [snapshot.number]);
            prop_assert_eq!(size.unique_bytes, unique.count() as u64);
            let goes = |number: &u64| (1..=snapshot.number).contains(number) && !staying.contains(number);
            let freed = needers.values().filter(|numbers| numbers.iter().all(goes));
            prop_assert_eq!(size.with_older_bytes, freed.count() as u64);
            if goes(&snapshot.number) {
                fs.remove_snapshot(&snapshot.name, at(900).now).unwrap();
            }
            prop_assert_eq!(size.with_older_bytes, before - referenced_bytes(fs));
        }
    }
}
