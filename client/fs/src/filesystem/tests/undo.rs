//! Taking back the operations that a follower has got from the tail.

use super::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn undone_rows_are_those_of_the_shorter_journal(
        steps in steps(),
        ends in any::<[prop::sample::Index; 2]>(),
        flipped in any::<prop::sample::Index>(),
    ) {
        let dir = scratch();
        let mut run = Run::new(&dir.path().join("writer"));
        steps.iter().for_each(|step| run.step(step));
        let journal = run.store.journal();
        let mut ends = ends.map(|end| end.index(journal.len() + 1));
        ends.sort_unstable();
        let [pushed_first, pushed] = ends;
        let path = dir.path().join("follower");
        let follower = replayed(&path, &journal[..pushed_first]);
        for record in &journal[pushed_first..] {
            follower.replay_undoable(record).unwrap();
        }
        follower.forget_undo(pushed as u64);
        prop_assert!(pushed == 0 || follower.undo_record(pushed as u64 - 1).is_none());
        let record = follower.undo_record(pushed as u64).unwrap();
        drop(follower);

        let mut damaged = record.clone();
        *flipped.get_mut(&mut damaged) ^= 1;
        prop_assert!(Namespace::undo(&path, &damaged).is_err());
        Namespace::undo(&path, &record).unwrap();
        prop_assert_eq!(Namespace::undo(&path, &record).is_ok(), pushed == journal.len());
        let follower = Namespace::open(&path).unwrap();
        prop_assert_eq!(rows(&follower), rows(&replayed(&dir.path().join("short"), &journal[..pushed])));
        check_live_bytes(&follower);
    }
}

#[test]
fn a_long_cut_is_undone_with_all_its_steps() {
    let (fs, store, dir) = scenarios::fresh(1 << 20);
    let ino = fs.create(Ino::ROOT, b"image", 0o644, at(1)).unwrap().ino;
    long_cuts::scatter(&fs, ino, 1_500, 1);
    let (before, pushed) = (rows(fs.namespace()), store.journal());
    long_cuts::truncate(&fs, ino, 0);
    let path = dir.path().join("follower");
    let follower = replayed(&path, &pushed);
    let truncation = store.journal().pop().unwrap();
    follower.replay_undoable(&truncation).unwrap();
    let record = follower.undo_record(pushed.len() as u64).unwrap();
    drop(follower);
    Namespace::undo(&path, &record).unwrap();
    assert_eq!(rows(&Namespace::open(&path).unwrap()), before);
}
