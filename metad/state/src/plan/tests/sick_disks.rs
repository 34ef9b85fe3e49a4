//! Rebuilds while disks are up, but report errors.

use super::*;
use qsfs_types::internal::DiskCondition;

/// Returns the backend that gets the corrupt shard of backend 3, while the `sick` backends report failures.
fn target(sick: &[u64], failures: u32, has_rebuild_failed: bool) -> u64 {
    let mut world = World::new();
    world.commit(1, &[1, 3, 5, 7]);
    world.mutate(Mutation::ReportShards {
        reports: vec![ShardReport {
            volume: VOLUME,
            datafile: DatafileId(1),
            shard: 1,
            backend: BackendId(3),
            state: ShardState::Corrupt,
            by_scrub: true,
        }],
    });
    for id in sick {
        let facts = world.facts.backends.get_mut(&BackendId(*id)).unwrap();
        facts.disk_condition = Some(DiskCondition {
            failures,
            ..DiskCondition::default()
        });
    }
    if has_rebuild_failed {
        world
            .facts
            .rebuild_done((VOLUME, DatafileId(1)), Some("cannot store".into()), 0);
    }
    match &world.plan().decisions[..] {
        [Decision::Rebuild { job, .. }] => job.to.0,
        other => panic!("{other:?}"),
    }
}

/// A rebuild went to a failing disk again and again, beside an empty disk.
#[test]
fn a_rebuild_avoids_a_disk_that_fails_again() {
    assert_eq!(target(&[3], 1, false), 3);
    assert_eq!(target(&[], 0, true), 3);
    assert_eq!(target(&[3], 1, true), 4);
    assert_eq!(target(&[3], 3, false), 4);
}

#[test]
fn a_sick_disk_is_used_if_the_policy_needs_it() {
    assert_eq!(target(&[3, 4, 7, 8], 3, true), 3);
}

/// A hiccup of the only source used up all attempts, so its intact datafile stayed unreadable and was never rebuilt.
#[test]
fn a_rebuild_that_was_set_aside_gets_a_few_late_attempts() {
    let mut world = World::new();
    world.commit(1, &[1, 3, 5, 7]);
    let corrupt = |(shard, backend)| ShardReport {
        volume: VOLUME,
        datafile: DatafileId(1),
        shard,
        backend: BackendId(backend),
        state: ShardState::Corrupt,
        by_scrub: true,
    };
    let reports = [(0, 1), (1, 3), (2, 5)].map(corrupt).to_vec();
    world.mutate(Mutation::ReportShards { reports });
    let mut attempts_s = Vec::new();
    for second in 0..3_600 {
        let decisions = world.plan().decisions;
        if matches!(decisions[..], [Decision::Rebuild { .. }]) {
            attempts_s.push(second);
            let now_ms = world.cluster.now_ms;
            let error = Some("cannot read".into());
            world
                .facts
                .rebuild_done((VOLUME, DatafileId(1)), error, now_ms);
        }
        world.cluster.now_ms += 1_000;
        world.beat();
    }
    assert_eq!(attempts_s, [0, 1, 2, 19, 323, 3_331]);
}
