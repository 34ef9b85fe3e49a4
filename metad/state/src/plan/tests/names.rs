//! Journals with a margin beyond the policy.

use super::*;
use crate::plan::names::{names_without_margin, wider_stripe};

impl World {
    fn commit_journal(&mut self, datafile: u64, geometry: &str, backends: &[u64]) {
        let mut journal = record(datafile, Stream::Meta, backends);
        journal.geometry = geometry.parse().unwrap();
        journal.shard_bytes = journal.object_bytes;
        self.mutate(Mutation::CommitDatafiles {
            volume: VOLUME,
            epoch: self.epoch,
            records: vec![journal],
            head: None,
        });
    }

    fn without_margin(&self) -> Vec<u64> {
        names_without_margin(&self.index)
            .iter()
            .map(|(_, id)| id.0)
            .collect()
    }

    fn can_widen(&self, datafile: u64, free_bytes: u64) -> bool {
        let candidates = self
            .index
            .backends()
            .map(|backend| backend.sized(backend.id, free_bytes));
        let volume = self.index.volume(VOLUME).unwrap();
        wider_stripe(
            &self.cluster.state(),
            volume,
            &self.get(datafile),
            candidates.collect(),
        )
        .unwrap()
        .is_some()
    }
}

#[test]
fn only_journals_without_a_margin_are_widened_and_only_into_spare_room() {
    let mut world = World::new();
    world.commit(1, &[1, 3, 5, 7]);
    world.commit_journal(2, "2+2", &[1, 3, 5, 7]);
    world.commit_journal(3, "1+3", &[1, 3, 5, 7]);
    world.commit_journal(4, "1+3", &[1, 2, 5, 7]);
    assert_eq!(world.without_margin(), [2, 4]);
    assert_eq!(
        world.index.health(VOLUME).journals_without_extra_parity(),
        1
    );
    assert_eq!(
        [1, 2, 3, 4].map(|id| world.can_widen(id, 1 << 40)),
        [false, true, false, true]
    );
    assert!(!world.can_widen(2, 1 << 20));
    let health = world.index.health(VOLUME);
    assert_eq!((health.below_policy, health.to_reencode), (0, 0));
}

#[test]
fn a_journal_is_rebuilt_before_contents_and_keeps_its_margin() {
    let mut world = World::new();
    world.commit(1, &[1, 3, 5, 7]);
    world.commit_journal(2, "1+3", &[1, 3, 5, 7]);
    let report = |datafile| ShardReport {
        volume: VOLUME,
        datafile: DatafileId(datafile),
        shard: 1,
        backend: BackendId(3),
        state: ShardState::Corrupt,
        by_scrub: true,
    };
    world.mutate(Mutation::ReportShards {
        reports: vec![report(1), report(2)],
    });
    assert_eq!(world.index.work(1), [(VOLUME, DatafileId(2))]);
    world.failed.insert(BackendId(3));
    world.settle(lost_ms());
    assert!(world.well() && !world.places(2).contains(&3));
    assert!(world.without_margin().is_empty());
}

#[test]
fn a_volume_of_empty_files_promises_no_more_disks_than_its_policy() {
    let mut world = World::new();
    world.commit_journal(1, "1+3", &[1, 3, 5, 7]);
    let budget = world.index.health(VOLUME).budget().unwrap();
    assert_eq!((budget.locations, budget.nodes, budget.backends), (1, 2, 2));
}
