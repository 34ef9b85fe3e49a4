//! Marking bytes as lost changes exactly these bytes, in a file and in each of its snapshots.

use super::joins::small_steps;
use super::*;
use crate::namespace::LiveBytes;
use proptest::test_runner::RngSeed;
use qsfs_zstor::id::DatafileId;

const FILE: Ino = Ino(2);

/// Returns where each byte is stored, by its snapshot and its offset in the file. A lost byte has no place.
fn places(fs: &FileSystem) -> BTreeMap<(u64, u64), Option<(DatafileId, u64)>> {
    let snapshots = fs.namespace().snapshots().unwrap();
    let mut places = BTreeMap::new();
    for number in snapshots
        .iter()
        .filter(|one| !one.removed)
        .map(|one| one.number)
        .chain([0])
    {
        let ino = if number == 0 {
            FILE
        } else {
            FILE.in_snapshot(number)
        };
        for extent in fs
            .namespace()
            .extents(ino, 0, u64::MAX, usize::MAX)
            .unwrap()
        {
            assert_eq!(
                fs.read(ino, extent.start, &mut [0]).is_err(),
                extent.is_lost()
            );
            for at in 0..extent.bytes {
                let place = (!extent.is_lost()).then_some((extent.datafile, extent.offset + at));
                assert_eq!(places.insert((number, extent.start + at), place), None);
            }
        }
    }
    places
}

/// Returns the extents of the file and its snapshots, and checks the counters of live bytes.
fn all_extents(fs: &FileSystem) -> Vec<crate::namespace::FileExtent> {
    let mut all = Vec::new();
    let mut found = LiveBytes::new();
    let counted = fs.namespace().references(&mut |_, extent| {
        all.push(*extent);
        *found.entry(extent.datafile).or_default() += extent.bytes;
        ControlFlow::Continue(())
    });
    let mut counted = counted.unwrap().unwrap();
    counted.retain(|_, bytes| *bytes > 0);
    assert_eq!(counted, found);
    all
}

/// The Kubernetes driver could not clone a volume with lost bytes.
#[test]
fn a_copy_of_the_tree_has_the_same_lost_bytes_and_all_others() {
    const BYTES: usize = 3_000;
    let dirs = [scratch(), scratch()];
    let [from, to] = [0, 1].map(|at| Run::new(dirs[at].path()).filesystem);
    let created = from.mknod(Ino::ROOT, b"file", libc::S_IFREG | 0o644, 0, at(2));
    assert_eq!(created.unwrap().ino, FILE);
    from.write(FILE, 0, &[7; BYTES], false, at(2)).unwrap();
    for (start, end) in [(0, 10), (1_000, 1_500), (2_990, 3_000)] {
        let extent = from.namespace().extents(FILE, start, end, 1).unwrap()[0];
        let stored = |at: u64| extent.offset + at - extent.start;
        from.mark_lost(FILE, &extent, stored(start)..stored(end), at(3).now)
            .unwrap();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.unwrap();
    let _entered = runtime.enter();
    crate::tree_copy::copy_tree(&from, &to).unwrap();
    let bytes = |fs: &FileSystem| {
        Vec::from_iter((0..BYTES as u64).map(|at| {
            let mut byte = [0];
            fs.read(FILE, at, &mut byte).ok().map(|_| byte[0])
        }))
    };
    assert_eq!(bytes(&to).iter().flatten().count(), BYTES - 520);
    assert_eq!(bytes(&to), bytes(&from));
    all_extents(&to);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, rng_seed: RngSeed::Fixed(85), ..ProptestConfig::default() })]

    #[test]
    fn only_the_lost_bytes_change_in_every_snapshot(
        steps in small_steps(),
        hits in prop::collection::vec((any::<usize>(), 0..3_u64, 1..4_u64), 12),
    ) {
        let dir = scratch();
        let mut run = Run::new(dir.path());
        run.step(&Step::Create(0, 0));
        for step in &steps {
            run.step(step);
        }
        let fs = Arc::clone(&run.filesystem);
        let mut expected = places(&fs);
        for (index, skipped, fives) in hits {
            let mut extents = all_extents(&fs);
            extents.retain(|extent| !extent.is_lost());
            let Some(hit) = extents.get(index % extents.len().max(1)) else { break };
            let lost = hit.offset + skipped * 5..hit.offset + (skipped + fives) * 5;
            for extent in extents.iter().filter(|extent| extent.datafile == hit.datafile) {
                fs.mark_lost(FILE, extent, lost.clone(), at(9).now).unwrap();
            }
            for place in expected.values_mut() {
                place.take_if(|(datafile, offset)| *datafile == hit.datafile && lost.contains(offset));
            }
            prop_assert_eq!(&places(&fs), &expected);
        }
        // The snapshots keep their ranges when the file is overwritten, and when other snapshots go.
        fs.write(FILE, 0, &[1; 200], false, at(9)).unwrap();
        prop_assert!(fs.read(FILE, 0, &mut [0; 200]).is_ok());
        for name in 0..4 {
            run.step(&Step::RemoveSnapshot(name));
            run.step(&Step::Prune);
            let mut left = places(&fs);
            left.retain(|(number, _), _| *number != 0);
            expected.retain(|(number, _), _| left.keys().any(|(other, _)| other == number));
            prop_assert_eq!(&left, &expected);
            all_extents(&fs);
        }
        prop_assert_eq!(fs.namespace().contradictions().unwrap(), BTreeMap::new());
    }
}
