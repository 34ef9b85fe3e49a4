//! Repairs that cannot restore the policy, on backends that are nearly full.

use super::World;
use crate::placement::stored_shard_bytes;
use crate::plan::index::Index;
use crate::plan::rebalance::Rebalancer;
use crate::plan::{Decision, Limits};
use crate::state::State;
use crate::testing::{VOLUME, record};
use qsfs_types::api::{ClusterSettings, Mutation};
use qsfs_zstor::id::{BackendId, Stream};
use qsfs_zstor::record::EncodingRecord;

/// A hundredth of a backend, and about the size of a shard.
const PERCENT: u64 = (1 << 40) / 100;
const AT_LOC2: [u64; 4] = [3, 4, 7, 8];

struct FullWorld {
    world: World,
    rebalancer: Rebalancer,
    datafiles: u64,
    /// Bytes on each backend that are not shards of the volume.
    other_bytes: u64,
    rebuilds: usize,
}

impl FullWorld {
    /// Each backend has 20 shards, and is this full.
    fn new(percent: u64) -> Self {
        let mut world = World::new();
        world.mutate(Mutation::SetSettings(ClusterSettings {
            lost_after_ms: 20_000,
            ..ClusterSettings::default()
        }));
        let datafiles = 40;
        for datafile in 1..=datafiles {
            let places = [[1, 5, 3, 7], [2, 6, 4, 8]][usize::from(datafile % 2 == 0)];
            let record = EncodingRecord {
                shard_bytes: PERCENT,
                object_bytes: 2 * PERCENT,
                ..record(datafile, Stream::Data, &places)
            };
            assert!(stored_shard_bytes(&record) < PERCENT * 101 / 100);
            world.mutate(Mutation::CommitDatafiles {
                volume: VOLUME,
                epoch: world.epoch,
                records: vec![record],
                head: None,
            });
        }
        Self {
            world,
            rebalancer: Rebalancer::default(),
            datafiles,
            other_bytes: (percent - 20) * PERCENT,
            rebuilds: 0,
        }
    }

    fn run(&mut self, seconds: u64) {
        let world = &mut self.world;
        for _ in 0..seconds {
            for id in world
                .index
                .backends()
                .map(|backend| backend.id)
                .collect::<Vec<_>>()
            {
                let load = world.cluster.state().backend_load(id).unwrap();
                let used = self.other_bytes + load.bytes + world.deleting.on(id);
                world.used.insert(id, used.min(1 << 40));
            }
            world.beat();
            let plan = self.rebalancer.plan(
                &State::new(&world.cluster.kv),
                &mut world.index,
                &world.facts,
                &world.deleting,
                world.cluster.now_ms,
                &Limits::default(),
            );
            for decision in plan.unwrap().decisions {
                self.rebuilds += usize::from(matches!(decision, Decision::Rebuild { .. }));
                world.carry_out(decision);
            }
            assert_eq!(world.index.health(VOLUME).unreadable, 0);
            world.cluster.now_ms += 1_000;
        }
    }

    fn lose_loc1(&mut self) {
        self.world.silent.extend(self.world.agents_of("loc1"));
        self.run(100);
    }

    /// The free percent of the fullest backend at loc2.
    fn free_percent(&self) -> u64 {
        let used = AT_LOC2.map(|id| self.world.used_bytes(BackendId(id)));
        ((1 << 40) - used.into_iter().max().unwrap()) / PERCENT
    }

    /// How many datafiles have two, three and four shards at loc2.
    fn by_shards_at_loc2(&self) -> [usize; 3] {
        let at_loc2 = |datafile| {
            let places = self.world.places(datafile);
            places.iter().filter(|id| AT_LOC2.contains(id)).count()
        };
        [2, 3, 4].map(|shards| {
            (1..=self.datafiles)
                .filter(|id| at_loc2(*id) == shards)
                .count()
        })
    }
}

/// The shards of a lost location were rebuilt until the other disks were full, and then every write failed.
#[test]
fn stopgaps_leave_room_for_new_data() {
    let mut full = FullWorld::new(90);
    full.lose_loc1();
    assert_eq!(full.rebuilds, 0);
    let (reason, _) = full.world.index.blocked().unwrap();
    assert!(reason.to_string().contains("for new data"), "{reason}");

    let mut fuller = FullWorld::new(72);
    fuller.lose_loc1();
    assert!((15..=16).contains(&fuller.free_percent()));
    assert_eq!(
        fuller.by_shards_at_loc2()[0],
        0,
        "each datafile gets a spare shard first"
    );
}

#[test]
fn stopgaps_are_given_back_as_new_data_needs_their_space() {
    let mut full = FullWorld::new(50);
    full.lose_loc1();
    assert_eq!(full.by_shards_at_loc2(), [0, 0, 40]);
    let rebuilds = full.rebuilds;
    for added in 1..=48 {
        full.other_bytes += PERCENT;
        full.run(15);
        assert!(full.free_percent() + 1 >= 10.min(50 - added), "{added}");
        if added == 25 {
            assert_eq!(
                full.by_shards_at_loc2()[0],
                0,
                "the last spare shards go last"
            );
        }
    }
    assert_eq!(full.by_shards_at_loc2(), [40, 0, 0]);
    assert_eq!(full.rebuilds, rebuilds, "nothing was rebuilt a second time");

    full.world.silent.clear();
    full.run(20);
    assert!(full.world.well());
    assert_eq!(full.rebuilds, rebuilds, "the shards at loc1 count again");
}

#[test]
fn a_repair_that_restores_the_policy_may_use_the_reserve() {
    let mut full = FullWorld::new(92);
    full.world.failed.extend([1, 5].map(BackendId));
    for agent in full.world.agents_of("loc1") {
        full.world.cluster.register_backend(agent, "new");
    }
    full.world.index = Index::build(&full.world.cluster.state()).unwrap();
    full.run(100);
    assert!(full.world.well());
    assert_eq!(
        full.rebuilds, 40,
        "no shard was given back and rebuilt again"
    );
}
