//! The capacity model and its advice, on disks of uneven sizes.
#![expect(clippy::unwrap_used, reason = "tests")]

use super::{RequiredSurvival, survival};
use crate::id::BackendId;
use crate::internal::{
    DiskShares, SizedBackend, VolumePolicy, advised_policy, advised_policy_for_disks, place,
    place_names, repair,
};
use crate::policy::{Geometry, Policy};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

const TB: u64 = 1_000_000_000_000;

fn disk(id: usize, location: usize, node: usize, terabytes: u64) -> SizedBackend {
    SizedBackend {
        backend: BackendId(id as u64),
        location: format!("home{location}").parse().unwrap(),
        node: format!("n{node}").parse().unwrap(),
        disk: BackendId(id as u64),
        capacity_bytes: terabytes * TB,
        free_bytes: terabytes * TB,
    }
}

/// Reads sizes in TB. A slash separates homes.
fn layout(text: &str) -> Vec<SizedBackend> {
    let mut disks = Vec::new();
    for (home, sizes) in text.split('/').enumerate() {
        for size in sizes.split_whitespace() {
            disks.push(disk(disks.len(), home, 0, size.parse().unwrap()));
        }
    }
    disks
}

fn policy(geometry: &str, locations: u32) -> Policy {
    RequiredSurvival {
        locations,
        nodes: 0,
    }
    .with(geometry.parse().unwrap())
}

/// Stores stripes while they meet the policy, and returns how many lost disks each of them survives.
fn fill(policy: impl Into<VolumePolicy>, shard_bytes: u64, disks: &mut [SizedBackend]) -> Vec<u32> {
    let policy: VolumePolicy = policy.into();
    let mut stripes = Vec::new();
    while let Ok(placed) = place(policy, policy.geometry, shard_bytes, disks, &[])
        && placed.full_policy
    {
        let store = |id: &BackendId| {
            let disk = disks.iter_mut().find(|disk| disk.backend == *id)?;
            disk.free_bytes -= shard_bytes;
            Some(disk.site())
        };
        let sites = Vec::from_iter(placed.backends.iter().map(store));
        stripes.push(survival(policy.geometry, &sites).unwrap().backends);
    }
    stripes
}

#[test]
fn demanded_disks_may_fail_until_the_volume_is_as_full_as_the_model_says() {
    for text in [
        "4 4 4",
        "4 4 4 4",
        "12 12 2 2 2",
        "20 4 3 2",
        "8 8 / 3 3",
        "8 / 8 / 4",
        "9 1 / 5 / 2 2",
    ] {
        let mut disks = layout(text);
        let survive = RequiredSurvival {
            locations: text.contains('/').into(),
            nodes: 0,
        };
        let policy = advised_policy_for_disks((survive, 2), 1, &disks)
            .unwrap()
            .with_disks(2);
        let stripe_bytes = TB / 100 * policy.geometry.data() as u64;
        let promised = DiskShares::of(policy, &disks).free_bytes() / stripe_bytes;
        let stripes = fill(policy, TB / 100, &mut disks);
        assert!(stripes.iter().all(|disks| *disks >= 2), "{text}: {policy}");
        assert!(
            promised.abs_diff(stripes.len() as u64) <= promised / 20,
            "{text}: {policy}"
        );
    }
    for (geometry, lacking) in [("3+1", "2 parity shards"), ("3+2", "room on 5 disks")] {
        let policy = policy(geometry, 0).with_disks(2);
        let placed = place(policy, policy.geometry, 1, &layout("4 4 4 4"), &[]).unwrap();
        assert!(
            !placed.full_policy && placed.missing.contains(lacking),
            "{placed:?}"
        );
        assert_eq!(DiskShares::of(policy, &layout("4 4 4 4")).total_bytes(), 0);
    }
}

#[test]
fn the_advised_policy_fills_uneven_disks() {
    for (text, geometry, terabytes) in [
        ("4 / 4", "1+1", 4),
        ("4 2 1", "1+1", 3),
        ("4 4 4 4", "3+1", 12),
        ("4 4 4 4 4 4 4 4", "6+2", 24),
        ("12 12 2 2 2", "3+2", 18),
        ("4 4 / 4 4", "2+2", 8),
        ("4 4 4 4 / 8", "1+2", 8),
        ("4 4 4 4 / 16", "1+1", 16),
        ("4 4 4 / 8 2", "3+3", 10),
        ("8 8 / 3 3", "2+2", 6),
        ("4 2 / 3 3", "2+2", 6),
        ("4 4 / 3 3 / 4 2", "3+2", 12),
        ("4 / 4 4", "1+1", 4),
        ("8 / 8 / 4", "3+2", 12),
        ("4 4 / 4 4 / 4 4", "4+2", 16),
    ] {
        let mut disks = layout(text);
        let survive = RequiredSurvival {
            locations: text.contains('/').into(),
            nodes: 0,
        };
        let policy = advised_policy(survive, 1, &disks).unwrap();
        assert_eq!(policy.geometry.to_string(), geometry, "{text}");
        assert_eq!(
            DiskShares::of(&policy, &disks)
                .free_bytes()
                .next_multiple_of(10),
            terabytes * TB,
            "{text}"
        );
        assert!(place_names(&policy, 1, &disks, &[]).is_some(), "{text}");
        let stripes = fill(&policy, TB / 60, &mut disks).len();
        assert_eq!(
            (stripes * policy.geometry.data()) as u64,
            terabytes * 60,
            "{text}"
        );
    }
}

/// Once the small disk was full, three of four shards stayed at home, although the large disk was nearly empty.
#[test]
fn a_disk_takes_a_second_shard_as_late_as_possible_and_before_a_location_is_given_up() {
    let stripes = fill(&policy("2+2", 1), TB / 10, &mut layout("4 4 4 / 8 2"));
    assert_eq!(stripes.len(), 50);
    assert!(stripes[..16].iter().all(|disks| *disks == 2), "{stripes:?}");
}

#[test]
fn a_new_disk_of_the_same_size_gets_no_second_shard() {
    let mut disks = layout("4 4 4 4 4 4 4");
    disks[1..].iter_mut().for_each(|disk| disk.free_bytes = TB);
    let stripes = fill(&policy("4+2", 0), TB / 10, &mut disks);
    assert_eq!(stripes, [2; 12]);
}

#[test]
fn a_replaced_disk_gets_both_of_its_shards_back() {
    let mut disks = layout("12 12 2 2 2");
    disks[1..].iter_mut().for_each(|disk| disk.free_bytes /= 2);
    let current = [None, None, Some(1), Some(1), Some(2)].map(|id| id.map(BackendId));
    let policy = policy("3+2", 0);
    let found = repair(&policy, policy.geometry, 1, &current, &disks).unwrap();
    assert_eq!(found.moves, [(0, BackendId(0)), (1, BackendId(0))]);
}

#[test]
fn backends_on_one_disk_count_as_one() {
    let mut disks = layout("4 4 2");
    disks[1].disk = BackendId(0);
    let policy = policy("1+1", 0);
    let both = [Some(BackendId(0)), Some(BackendId(1))];
    assert_eq!(
        repair(&policy, policy.geometry, 1, &both, &disks)
            .unwrap()
            .moves,
        [(1, BackendId(2))]
    );
    assert_eq!(DiskShares::of(&policy, &disks).free_bytes(), 2 * TB);
    assert_eq!(fill(&policy, TB, &mut disks), [1, 1]);
    let beyond = place(&policy, policy.geometry, TB, &disks, &[]).unwrap();
    assert!(!beyond.full_policy && beyond.missing.contains("several backends share"));
}

#[test]
fn the_wanted_disks_free_all_unusable_space() {
    for (text, geometry, unusable, wanted, then) in [
        ("8 8 / 3 3", "2+2", 10, "10 at home1", 16),
        ("12 / 4 / 6", "2+1", 10, "8 at home1, 6 at home2", 24),
        ("12 / 3 / 2", "1+1", 7, "7 at home2", 12),
        ("20 4 4", "2+1", 16, "20 at home0, 12 at home0", 40),
        ("4 4 / 8", "2+2", 0, "", 8),
    ] {
        let shares = DiskShares::of(&policy(geometry, text.contains('/').into()), &layout(text));
        let (disks, total_bytes) = shares.wanted_disks();
        let disks = Vec::from_iter(
            disks
                .iter()
                .map(|disk| format!("{} at {}", disk.bytes / TB, disk.location)),
        );
        assert_eq!(
            (
                shares.unusable_bytes() / TB,
                &*disks.join(", "),
                total_bytes / TB
            ),
            (unusable, wanted, then)
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

    #[test]
    fn placement_stores_what_the_model_says_at_any_policy(
        sizes in vec((0..4_usize, 0..3_usize, 1..=20_u64, 0..=4_u64), 2..14),
        (data, parity, locations, nodes) in (1..6_u32, 1..6_u32, 0..3_u32, 0..3_u32),
    ) {
        let mut disks = Vec::from_iter(sizes.iter().enumerate().map(|(id, &(location, node, size, used))| {
            SizedBackend { free_bytes: size * TB / 4 * (4 - used), ..disk(id, location, node, size) }
        }));
        let policy = RequiredSurvival { locations, nodes }.with(Geometry::new(data, parity).unwrap());
        let promised = DiskShares::of(&policy, &disks).free_bytes() / u64::from(data);
        let shard_bytes = (promised / 400).max(TB / 10_000);
        let stored = fill(&policy, shard_bytes, &mut disks).len() as u64 * shard_bytes;
        // With several losses of one kind, stripes may have several shapes, and the model assumes the best single one.
        let percent = if locations.max(nodes) > 1 { 15 } else { 3 };
        prop_assert!(stored.abs_diff(promised) <= promised / 100 * percent, "{stored} of {promised}");
    }
}
