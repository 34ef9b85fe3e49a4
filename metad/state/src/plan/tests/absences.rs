//! Backends that are down, but expected back.

use super::World;
use crate::plan::waiting::WaitingFor;
use qsfs_types::api::{ClusterSettings, Mutation, RepairChange, Verdict};
use qsfs_zstor::id::BackendId;

/// Backends 1 and 2 are on the node `loc1/n1`, and 5 and 6 on `loc1/n2`.
const PLACES: [u64; 4] = [1, 5, 3, 7];
const LOST_AFTER_MS: u64 = 30_000;

fn world() -> World {
    let mut world = World::new();
    world.mutate(Mutation::SetSettings(ClusterSettings {
        lost_after_ms: LOST_AFTER_MS,
        ..ClusterSettings::default()
    }));
    world.commit(1, &PLACES);
    world
}

fn absence(place: &str, for_ms: u64) -> Mutation {
    let mut names = place.split('/');
    Mutation::ControlRepairs(RepairChange::SetAbsence {
        location: names.next().unwrap().parse().unwrap(),
        node: names.next().map(|node| node.parse().unwrap()),
        for_ms,
    })
}

fn verdict(world: &World, backend: u64) -> Verdict {
    world
        .index
        .sites()
        .backend(BackendId(backend))
        .unwrap()
        .verdict
}

#[test]
fn nothing_is_rebuilt_until_an_announced_absence_ends() {
    let mut world = world();
    world.mutate(absence("loc1", 200_000));
    world.silent.extend(world.agents_of("loc1"));
    world.settle(150_000);
    assert_eq!(world.places(1), PLACES);
    assert!(matches!(
        world.waiting_for,
        Some(WaitingFor::DownBackends { lost_in_s: 50, .. })
    ));
    world.settle(51_000);
    assert_eq!(verdict(&world, 1), Verdict::Lost);
    assert_ne!(world.places(1), PLACES);
}

#[test]
fn an_absence_covers_only_its_place_and_can_be_ended_early() {
    let mut world = world();
    world.mutate(absence("loc1/n2", 3_600_000));
    world.silent.extend(world.agents_of("loc1"));
    world.settle(60_000);
    assert_eq!(
        [1, 5].map(|id| verdict(&world, id)),
        [Verdict::Lost, Verdict::Down]
    );
    world.mutate(absence("loc1/n2", 0));
    world.settle(0);
    assert_eq!(verdict(&world, 5), Verdict::Lost);
    assert_eq!(world.cluster.state().absences().unwrap(), []);
}

#[test]
fn a_late_announcement_stops_the_rebuild_but_giving_up_overrules_it() {
    let mut world = world();
    world.silent.extend(world.agents_of("loc1"));
    world.settle(60_000);
    world.mutate(absence("loc1", 3_600_000));
    world.settle(60_000);
    assert_eq!(verdict(&world, 2), Verdict::Down);
    world.mutate(Mutation::GiveUpBackend {
        backend: BackendId(2),
        drain: false,
    });
    world.settle(60_000);
    assert_eq!(
        [2, 6].map(|id| verdict(&world, id)),
        [Verdict::Lost, Verdict::Down]
    );
}

#[test]
fn unknown_places_and_endless_absences_are_refused() {
    let mut world = world();
    for refused in [
        absence("loc9", 1),
        absence("loc1/n9", 1),
        absence("loc1", u64::MAX),
    ] {
        assert!(world.cluster.mutate(refused).is_err());
    }
}

/// An agent with 7 TB needed longer to start than `--lost-after`, so each reboot began a rebuild.
#[test]
fn a_backend_is_not_lost_while_its_agent_starts() {
    let mut world = world();
    world.starting.insert(BackendId(1));
    world.settle(10 * LOST_AFTER_MS);
    assert_eq!(verdict(&world, 1), Verdict::Down);
    assert_eq!(world.places(1), PLACES);
    world.silent.insert(world.agents_of("loc1")[0]);
    world.settle(LOST_AFTER_MS + 1_000);
    assert_eq!(verdict(&world, 1), Verdict::Lost);
}
