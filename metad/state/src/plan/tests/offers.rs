//! Which records count as lost, and which shards a client may offer.

use super::*;
use crate::plan::offers::{lost_records, rebuild_for_offer};

fn lost(world: &World, first: u64) -> Vec<u64> {
    let records = lost_records(
        &world.cluster.state(),
        &world.index,
        VOLUME,
        DatafileId(first),
    );
    records
        .unwrap()
        .iter()
        .map(|record| record.datafile.0)
        .collect()
}

fn is_accepted(world: &World, shard: u32, to: u64) -> bool {
    let name = (VOLUME, DatafileId(70));
    let state = world.cluster.state();
    rebuild_for_offer(
        &state,
        &world.index,
        &world.facts,
        name,
        (shard, BackendId(to)),
    )
    .unwrap()
    .is_ok()
}

#[test]
fn only_the_lost_shards_of_an_unreadable_datafile_can_be_offered() {
    let mut world = World::new();
    world.commit(69, &[1, 3, 5, 7]);
    world.commit(70, &[1, 3, 5, 7]);
    for (shard, backend) in [(0, 1), (1, 3), (2, 5)] {
        assert!(lost(&world, 0).is_empty() && !is_accepted(&world, 0, 2));
        world.mutate(Mutation::ReportShards {
            reports: vec![ShardReport {
                volume: VOLUME,
                datafile: DatafileId(70),
                shard,
                backend: BackendId(backend),
                state: ShardState::Corrupt,
                by_scrub: true,
            }],
        });
    }
    assert_eq!(
        [0, 70, 71].map(|first| lost(&world, first)),
        [vec![70], vec![70], vec![]]
    );
    assert!(is_accepted(&world, 0, 1) && is_accepted(&world, 0, 2));
    for (shard, to) in [(3, 2), (4, 2), (0, 99)] {
        assert!(!is_accepted(&world, shard, to), "{shard} on {to}");
    }
    world.mutate(Mutation::ControlRepairs(RepairChange::PauseHeal(true)));
    assert!(!is_accepted(&world, 0, 1));
}

#[test]
fn a_datafile_whose_backends_are_only_down_is_not_lost() {
    let mut world = World::new();
    world.commit(70, &[1, 3, 5, 7]);
    world.failed.extend([1, 3, 5].map(BackendId));
    world.settle(0);
    assert_eq!(world.index.health(VOLUME).unreadable, 1);
    assert!(lost(&world, 0).is_empty() && !is_accepted(&world, 0, 2));
    world.settle(lost_ms());
    assert_eq!(lost(&world, 0), [70]);
    assert!(is_accepted(&world, 0, 2) && !is_accepted(&world, 0, 1));
}
