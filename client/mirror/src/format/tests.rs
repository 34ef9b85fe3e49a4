//! The names and texts of a mirror, and the expiry of its states.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::catalog::{Catalog, CopierMark, ExpiredStates, MARK_LIFE_MS};
use super::object::MirroredDatafile;
use super::state::{MirrorState, StateFile, TextCopy, TextHash, lists_of, parse_list};
use crate::target::TargetClock::{Independent, MayBeShared};
use proptest::prelude::{ProptestConfig, any, proptest};
use proptest::test_runner::RngSeed;
use qsfs_proto::internal::WitnessedTime;
use qsfs_zstor::id::{DatafileId, Epoch, Stream};

const DAY_MS: u64 = 24 * 3_600_000;
const START_MS: u64 = 20_000 * DAY_MS;
const KEEP_MS: u64 = 30 * DAY_MS;

fn data(id: u64) -> MirroredDatafile {
    MirroredDatafile::new(Stream::Data, DatafileId(id), Epoch(3), 67_129_496)
}

fn state(number: u64, day: u64, mib: u64) -> StateFile {
    StateFile {
        number,
        time_ms: START_MS + day * DAY_MS,
        bytes: mib << 20,
        hash: TextHash::of(b""),
    }
}

fn catalog_of(states: &[StateFile]) -> Catalog {
    let mut catalog = Catalog::default();
    for state in states {
        catalog.add(&state.path(), state.time_ms);
    }
    catalog
}

fn deletable(catalog: &Catalog, day: u64) -> Vec<u64> {
    let expired = catalog.expired(
        &WitnessedTime::at(START_MS + day * DAY_MS),
        KEEP_MS,
        MayBeShared,
    );
    expired.deletable.iter().map(|state| state.number).collect()
}

#[test]
fn the_names_are_those_of_the_manual() {
    assert_eq!(
        data(0x1234_5678).path(),
        "objects/78/data-0000000012345678-3-67129496"
    );
    let name = "states/00000007-20241004T000000Z-1048576-af1349b9f5f9a1a6a0404dea36dcc949";
    assert_eq!(state(7, 0, 1).path(), name);
    assert_eq!(size_of::<MirroredDatafile>(), 24);
}

#[test]
fn spares_have_the_names_of_the_manual() {
    let meta = MirroredDatafile::new(Stream::Meta, DatafileId(0x101), Epoch(3), 4_711);
    for (original, path) in [
        (meta, "objects/81/spare-0000000000000101-3-4711"),
        (data(0xf8), "objects/78/partial-00000000000000f8-3-67129496"),
    ] {
        assert_eq!(MirroredDatafile::parse_path(path), Some(original.twin()));
        assert_eq!(original.twin().original(), original);
    }
    assert_eq!(meta.twin().convert(vec![0x0f].into()), vec![0xf0]);
}

#[test]
fn a_late_spare_delays_no_expiry_and_only_the_oldest_spares_can_be_left_over() {
    let states = [1, 2, 3, 4].map(|number| state(number, number, 9));
    let mut catalog = catalog_of(&states[1..2]);
    for state in states {
        catalog.add(&TextCopy::Spare.path(state), START_MS + 39 * DAY_MS);
    }
    assert_eq!(catalog.newest(), Some(states[3]));
    assert_eq!(deletable(&catalog, 40), [1]);
    assert_eq!(catalog.maybe_pruned(), []);
    catalog.add(&CopierMark::Swept(7).path(), START_MS);
    assert_eq!(catalog.maybe_pruned(), states[..1]);
}

#[test]
fn a_state_of_another_version_is_refused_and_unknown_lines_are_ignored() {
    let body = "\ncolour green\njournal meta-0000000000000009-1-200\n";
    let decode = |version| {
        MirrorState::decode(format!("QSFS mirror state, version {version}{body}").as_bytes())
    };
    assert_eq!(decode(1).unwrap().head(), DatafileId(9));
    assert_eq!(decode(2), None);
}

#[test]
fn a_change_of_a_million_datafiles_changes_only_the_lists_around_it() {
    let mut datafiles: Vec<_> = (1 << 30..(1 << 30) + 1_000_000).map(data).collect();
    let before = MirrorState::of(&datafiles).lists;
    assert!(
        (900..1_100).contains(&before.len()),
        "{} lists",
        before.len()
    );
    datafiles.remove(500_000);
    datafiles.push(data(1 << 40));
    let new: Vec<_> = lists_of(&datafiles)
        .filter(|(list, _)| !before.contains(list))
        .collect();
    assert_eq!(new.len(), 2);
    assert!(new.iter().map(|(_, text)| text.len()).sum::<usize>() < 150_000);
}

#[test]
fn a_state_expires_when_its_successor_is_older_than_the_time_to_keep() {
    let catalog = catalog_of(&[state(1, 0, 9), state(2, 100, 9), state(3, 110, 9)]);
    assert_eq!(deletable(&catalog, 129), [0; 0]);
    assert_eq!(deletable(&catalog, 131), [1]);
    assert_eq!(deletable(&catalog, 10_000), [1, 2]);
}

#[test]
fn one_wrong_clock_ends_no_state_early_and_blocks_no_other_state() {
    let mut catalog = catalog_of(&[state(1, 100, 9)]);
    // The cluster dates a state back, but the target knows when it came.
    catalog.add(&state(2, 0, 9).path(), START_MS + 101 * DAY_MS);
    // Then the target's clock is wrong.
    catalog.add(&state(3, 102, 9).path(), 0);
    assert_eq!(deletable(&catalog, 103), [0; 0]);
    catalog.add(&state(4, 9_000, 9).path(), START_MS + 9_000 * DAY_MS);
    catalog.add(&state(5, 104, 9).path(), START_MS + 104 * DAY_MS);
    assert_eq!(catalog.newest().unwrap().number, 5);
    assert_eq!(deletable(&catalog, 140), [1, 2, 3, 4]);
}

/// A server that started 60 days ahead deleted all states but the newest.
#[test]
fn a_gap_ends_a_state_only_if_an_independent_target_confirms_it() {
    let before = WitnessedTime::at(START_MS + 2 * DAY_MS);
    let mut after = before.clone();
    after.jump_to(START_MS + 62 * DAY_MS);
    for (time, clock, stored_day, expected) in [
        (&after, MayBeShared, 62, 0),
        (&after, Independent, 2, 0),
        (&before, Independent, 62, 0),
        (&after, Independent, 62, 1),
    ] {
        let mut catalog = catalog_of(&[state(1, 0, 9), state(2, 1, 9)]);
        catalog.add(&state(3, 62, 9).path(), START_MS + stored_day * DAY_MS);
        assert_eq!(
            catalog.expired(time, KEEP_MS, clock).deletable.len(),
            expected
        );
    }
}

#[test]
fn the_states_of_an_emptied_volume_stay_until_the_owner_accepts_it() {
    let states = [
        state(1, 0, 100),
        state(2, 1, 900),
        state(3, 2, 2),
        state(4, 3, 2),
    ];
    let mut catalog = catalog_of(&states);
    let expired = |catalog: &Catalog| {
        catalog.expired(
            &WitnessedTime::at(START_MS + 999 * DAY_MS),
            KEEP_MS,
            MayBeShared,
        )
    };
    assert_eq!(
        expired(&catalog),
        ExpiredStates {
            deletable: vec![states[2]],
            held: 2
        }
    );
    catalog.add(&CopierMark::Shrunk(4).path(), START_MS);
    assert_eq!(expired(&catalog).deletable, states[..3]);

    // The acceptance does not cover a later loss.
    for later in [state(5, 4, 50), state(6, 5, 2)] {
        catalog.add(&later.path(), later.time_ms);
    }
    assert_eq!(expired(&catalog).held, 1);
}

#[test]
fn a_missing_number_is_a_loss_unless_a_mark_has_it() {
    let states = [3, 4, 4, 8, 9].map(|number| state(number, number, 9));
    let mut catalog = catalog_of(&states);
    assert_eq!(catalog.missing_numbers(&[]), [(1, 2), (5, 7)]);
    assert_eq!(catalog.missing_numbers(&states[1..4]), [(1, 2), (4, 8)]);
    for (mark, unexplained) in [
        ("keep-1", Some(7)),
        ("gone-6-8", Some(5)),
        ("gone-5-5", Some(2)),
        ("gone-0-2", None),
        ("last-9", None),
        ("last-11", Some(11)),
        ("gone-10-11", None),
    ] {
        catalog.add(&format!("states/{mark}"), START_MS);
        assert_eq!(catalog.last_unexplained_number(), unexplained, "{mark}");
    }
}

#[test]
fn a_mark_lives_until_its_work_is_done_or_its_time_is_over() {
    let before = catalog_of(&[state(1, 0, 9)]);
    let mut catalog = before.clone();
    let begun = CopierMark::Begun(state(2, 1, 9));
    catalog.add(&begun.path(), START_MS);
    catalog.add("states/.DS_Store", START_MS);
    assert!(catalog.is_like(&before));
    assert!(catalog.is_live(begun, START_MS + MARK_LIFE_MS - 1));
    assert!(!catalog.is_live(begun, START_MS + MARK_LIFE_MS));
    for path in [
        CopierMark::Sweep(7).path(),
        CopierMark::Swept(7).path(),
        state(2, 1, 9).path(),
    ] {
        let earlier = catalog.clone();
        catalog.add(&path, START_MS);
        assert!(!catalog.is_like(&earlier), "{path}");
    }
    assert!(!catalog.is_live(begun, START_MS));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(71), ..ProptestConfig::default() })]

    #[test]
    fn lists_give_back_their_datafiles(ids in proptest::collection::btree_set(1..20_000_u64, 0..3_000)) {
        let datafiles: Vec<_> = ids.into_iter().map(data).collect();
        let read = lists_of(&datafiles).flat_map(|(_, text)| parse_list(text.as_bytes()).unwrap());
        assert_eq!(read.collect::<Vec<_>>(), datafiles);
    }

    #[test]
    fn a_changed_name_is_never_taken_for_the_original(at in any::<usize>(), letter in any::<char>()) {
        let changed = |name: String| {
            let mut letters: Vec<_> = name.chars().collect();
            letters[at % name.len()] = letter;
            letters.into_iter().collect::<String>()
        };
        let path = changed(data(0x1234_5678).path());
        assert!(MirroredDatafile::parse_path(&path).is_none_or(|parsed| parsed.path() == path));
        let name = changed(state(7, 0, 1).to_string());
        assert!(StateFile::parse(&name).is_none_or(|parsed| parsed.to_string() == name));
    }
}
