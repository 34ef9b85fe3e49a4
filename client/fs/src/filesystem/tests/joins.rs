//! Joining extents changes neither a file nor any of its snapshots.

use super::*;
use crate::namespace::fragments::Fragment;
use proptest::test_runner::RngSeed;

/// Small writes to one file, between snapshots and joins.
pub(super) fn small_steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        12 => (0..10_u64, 1..3_usize, any::<u8>())
            .prop_map(|(at, tens, byte)| Step::Write(0, at * 10, tens * 10, byte)),
        1 => (0..100_u64).prop_map(|size| Step::Truncate(0, size)),
        5 => Just(Step::Join(0)),
        3 => (0..4_u8).prop_map(Step::Snapshot),
        2 => (0..4_u8).prop_map(Step::RemoveSnapshot),
        1 => Just(Step::Prune),
        1 => (0..4_u8).prop_map(Step::Restore),
    ];
    prop::collection::vec(step, 20..80)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(51), ..ProptestConfig::default() })]

    #[test]
    fn files_and_snapshots_keep_their_contents(steps in small_steps()) {
        let dir = scratch();
        let mut run = Run::new(dir.path());
        run.step(&Step::Create(0, 0));
        for step in &steps {
            run.step(step);
            if matches!(step, Step::Join(_) | Step::Restore(_)) {
                prop_assert_eq!(dump(&run.filesystem), run.model.dump());
                check_snapshots(&run.filesystem, &run.snapshots);
            }
        }
        prop_assert_eq!(run.filesystem.namespace().contradictions().unwrap(), BTreeMap::new());
    }
}

#[test]
fn a_snapshot_splits_a_fragment_until_it_is_removed() {
    let dir = scratch();
    let mut run = Run::new(dir.path());
    run.step(&Step::Create(0, 0));
    run.step(&Step::Create(0, 1));
    for line in 0..90 {
        if line == 40 {
            run.step(&Step::Snapshot(0));
        }
        for file in 0..2 {
            run.step(&Step::Write(file, line * 10, 10, 7));
        }
    }
    let fragments = |run: &Run| {
        let mut lengths = Vec::new();
        let mut note = |fragment: Fragment| {
            lengths.push(fragment.extents.len());
            ControlFlow::Continue(())
        };
        run.filesystem
            .namespace()
            .fragments(&|| false, &mut note)
            .unwrap();
        lengths
    };
    let extents = |run: &Run| run.filesystem.namespace().extents_of(Ino(2)).unwrap().len();
    assert_eq!(fragments(&run), [40, 50, 40, 50]);
    run.step(&Step::Join(0));
    assert_eq!((fragments(&run), extents(&run)), (vec![40, 50], 2));
    run.step(&Step::RemoveSnapshot(0));
    run.step(&Step::Prune);
    run.step(&Step::Join(0));
    assert_eq!((fragments(&run), extents(&run)), (vec![90], 1));
    assert_eq!(dump(&run.filesystem), run.model.dump());
}
