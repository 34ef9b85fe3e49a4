#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::datafile::{Datafile, DatafileHeader};
use crate::media::{DiskFault, SimMedia};
use proptest::prelude::*;
use std::sync::Arc;

const FILE: &str = "/simulated/file";
const SIDE: &str = "/simulated/side";
const NOTE: &str = "/simulated/last-repair";

fn disk() -> SimMedia {
    let sim = SimMedia::new();
    sim.create_dir_all(Path::new("/simulated")).unwrap();
    sim
}

fn disk_with(parts: &[Vec<u8>]) -> (SimMedia, Box<dyn MediaFile>) {
    let sim = disk();
    let file = sim.open(Path::new(FILE), OpenMode::CreateNew).unwrap();
    file.write_all_at(&parts.concat(), 0).unwrap();
    let mut parity = PageParity::default();
    for part in parts {
        parity.append(part, &|_| None);
    }
    parity.store(&*open_side_file(&sim, Path::new(SIDE)).unwrap());
    (sim, file)
}

fn repair(sim: &SimMedia) -> Option<Vec<u32>> {
    PageParity::load(sim, Path::new(SIDE))?.repair(sim, Path::new(FILE))
}

fn parts() -> impl Strategy<Value = Vec<Vec<u8>>> {
    // Equal pages must be told apart too.
    let part = prop_oneof![
        prop::collection::vec(any::<u8>(), 1..6_000),
        (any::<u8>(), 1..12_000_usize).prop_map(|(byte, bytes)| vec![byte; bytes]),
    ];
    prop::collection::vec(part, 1..6)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_damage_within_one_page_is_repaired(parts in parts(), at: prop::sample::Index, kind in 0..4) {
        let (sim, file) = disk_with(&parts);
        let whole = parts.concat();
        let at = at.index(whole.len());
        let page = at - at % PAGE_BYTES..whole.len().min((at + 1).next_multiple_of(PAGE_BYTES));
        match kind {
            0 => sim.flip(Path::new(FILE), at as u64, 4),
            1 => file.write_all_at(&vec![0; page.len()], page.start as u64).unwrap(),
            2 => sim.harm(Path::new(FILE), page),
            _ => file.write_all_at(&vec![0x5a; page.end - at], at as u64).unwrap(),
        }
        let sums: Vec<u32> = whole.chunks(PAGE_BYTES).map(crc32fast::hash).collect();
        prop_assert_eq!(repair(&sim), Some(sums));
        let mut found = vec![0; whole.len()];
        file.read_exact_at(&mut found, 0).unwrap();
        prop_assert!(found == whole);
    }

    #[test]
    fn damage_of_two_pages_is_left_as_it_is(one in 0..PAGE, other in 0..2 * PAGE, is_alike: bool) {
        let (sim, _) = disk_with(&[vec![7; 3 * PAGE_BYTES]]);
        sim.flip(Path::new(FILE), one, 4);
        sim.flip(Path::new(FILE), PAGE + if is_alike { one } else { other }, 4);
        let damaged = sim.contents(Path::new(FILE));
        prop_assert_eq!(repair(&sim), None);
        prop_assert!(sim.contents(Path::new(FILE)) == damaged);
    }
}

#[test]
fn a_damaged_side_file_changes_nothing() {
    for at in [0, 8, 16, 24, 4_000, 4_123] {
        let (sim, _) = disk_with(&[vec![7; 100]]);
        sim.flip(Path::new(SIDE), at, 1);
        assert_eq!(repair(&sim), None);
        assert_eq!(sim.contents(Path::new(FILE)).unwrap(), [7; 100]);
    }
}

#[test]
fn a_power_cut_is_never_taken_for_damage() {
    let header = DatafileHeader {
        purpose: *b"TEST",
        id: 1,
    };
    for crash in 0..24 {
        for seed in 0..8 {
            let sim = disk();
            let media: Arc<dyn Media> = Arc::new(sim.clone());
            let mut file = Datafile::create(&media, Path::new(FILE), header).unwrap();
            file.keep_parity(&sim, Path::new(SIDE));
            sim.sync_dir(Path::new("/simulated")).unwrap();
            sim.inject(DiskFault::CrashAfter(crash));
            while file
                .append(1, &[&[9; 700]])
                .and_then(|_| file.sync())
                .is_ok()
            {}
            let sim = sim.restart(seed);
            let parity = PageParity::load(&sim, Path::new(SIDE));
            assert!(parity.is_none() || repair(&sim).is_some());
            assert!(!sim.exists(Path::new(NOTE)));
        }
    }
}

#[test]
fn the_format_of_version_1_stays() {
    let (sim, _) = disk_with(&[vec![1; PAGE_BYTES], vec![3; 2]]);
    let raw = sim.contents(Path::new(SIDE)).unwrap();
    assert_eq!(raw[..16], *b"QSFSPAR1\x02\x10\0\0\0\0\0\0");
    assert_eq!(raw[16..24], 0x894c_8a16_e938_7c17_u64.to_le_bytes());
    assert_eq!(raw[24..28], [2, 2, 1, 1]);
    assert_eq!(raw.len(), 4_124);
}
