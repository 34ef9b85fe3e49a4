#![expect(clippy::unwrap_used, reason = "tests")]
//! Years in the lives of households with one to three homes.
//!
//! The replicated state, the planner, placement, the choice of compaction and the safe state are those of the product,
//! with their default timers. Disks, links, agents and the writer are models. Time jumps from event to event.
//!
//! `QSFS_HOUSEHOLDS=0..1000` chooses other seeds. `QSFS_HOUSEHOLD_TRACE=1` prints every event and decision.

mod agents;
mod disks;
mod events;
mod household;
mod locations;
mod promises;
mod room;
mod writer;

use events::HouseholdEvent;
use household::Household;
use std::collections::BTreeMap;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const GIB: u64 = 1 << 30;

/// A broken promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// The deletion of a shard that had been rebuilt or moved has taken a state away.
    DeletedFormerCopy,
    /// The deletion of a released datafile has taken a state away.
    DeletedReleasedDatafile,
    /// A needed copy has given way, and no write that needed its room has followed.
    DeletedForNoWrite,
    /// A home has got shards over its link that it had brought back on its disks.
    UploadedAgain,
    /// The shards of a home were rebuilt although it was off for less than a day.
    RebuiltShortAbsence,
    /// The shards of one datafile were moved hundreds of times.
    EndlessMoves,
    /// A dead disk was not given up after the usual time.
    LateRebuild,
    /// The status has promised more than the disks give.
    UntrueStatus,
    /// A takeover would not have continued from the promised state.
    FailedTakeover,
    /// A full disk has kept shards that no loss needs, or a write has failed for the sake of deleted files.
    StayedFull,
    /// A shard has left the locations of its volume without need, or has not returned.
    LeftHome,
    /// With all machines on and enough room, the cluster did not get well.
    NotHealed,
}

/// What happens in the life of a household. The sums show that the checks had something to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Count {
    Pushes,
    PushesAtHome,
    LateStatuses,
    Returns,
    ReturnedMib,
    UploadedAgainMib,
    ShardsTakenBack,
    Deletions,
    FullHomes,
    HomesWithoutPolicy,
    RebuildsElsewhere,
    RefusedWrites,
    StatesLostToWrites,
    StatesLostToRepairs,
    Takeovers,
}

#[test]
fn no_household_loses_a_copy_that_it_needs() {
    let seeds = std::env::var("QSFS_HOUSEHOLDS").unwrap_or_else(|_| "0..3".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let mut faults = BTreeMap::<Fault, Vec<u64>>::new();
    let mut counts = BTreeMap::<Count, u64>::new();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let mut household = Household::new(seed);
        household.live(365 * DAY_MS);
        household.heal();
        for (fault, text) in household.faults {
            println!("seed {seed}: {fault:?}: {text}");
            faults.entry(fault).or_default().push(seed);
        }
        for (what, count) in household.counts {
            *counts.entry(what).or_default() += count;
        }
    }
    println!("{counts:?}");
    assert!(faults.is_empty(), "the seeds of each fault: {faults:?}");
    for what in [Count::ShardsTakenBack, Count::Deletions, Count::Takeovers] {
        assert!(counts.contains_key(&what), "these seeds have no {what:?}");
    }
}

/// In these households, a shard went back and forth between two disks.
#[test]
fn taking_former_copies_back_comes_to_an_end() {
    for (seed, days) in [(457, 60), (793, 60), (29, 305)] {
        let mut household = Household::new(seed);
        household.live(days * DAY_MS);
        assert!(household.faults.is_empty(), "{:?}", household.faults);
    }
}

/// A full home deleted the checkpoint of its safe state, although the other homes took all writes.
#[test]
fn a_home_that_stays_full_for_months_gives_way_only_to_writes() {
    for (seed, home) in [(0, 1), (0, 0), (1, 2), (2, 0), (4, 1)] {
        let mut household = Household::new(seed);
        household.live(20 * DAY_MS);
        household.handle(HouseholdEvent::FillHome(home));
        household.live(150 * DAY_MS);
        household.heal();
        assert!(
            household.faults.is_empty(),
            "{seed} {home}: {:?}",
            household.faults
        );
    }
}

#[test]
fn data_that_waits_at_home_costs_no_needed_copy_and_is_reported_with_its_age() {
    let mut household = Household::new(4);
    household.live(180 * DAY_MS);
    household.heal();
    assert!(household.faults.is_empty(), "{:?}", household.faults);
    for what in [Count::PushesAtHome, Count::LateStatuses] {
        assert!(
            household.counts.contains_key(&what),
            "{:?}",
            household.counts
        );
    }
    assert_eq!(household.offsite().waiting_bytes, 0);
}

/// Rebalancing and pushes used a home that had only just joined, so the files depended on it.
#[test]
fn a_home_that_joins_without_a_new_policy_gets_only_shards_that_have_no_room() {
    let mut rebuilds_elsewhere = 0;
    // These households begin with one home.
    for seed in [2, 6, 10, 14] {
        let mut household = Household::new(seed);
        household.follows_advice = false;
        household.live(20 * DAY_MS);
        household.handle(HouseholdEvent::JoinWithoutPolicy);
        household.live(200 * DAY_MS);
        household.heal();
        assert!(
            household.faults.is_empty(),
            "{seed}: {:?}",
            household.faults
        );
        rebuilds_elsewhere += household
            .counts
            .get(&Count::RebuildsElsewhere)
            .unwrap_or(&0);
    }
    assert!(rebuilds_elsewhere > 0);
}
