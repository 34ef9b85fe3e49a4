//! Volumes that stay at their own locations, and datafiles that wait at home for the link.

use super::{FilledLayout, HomeDisk, UNIT};
use crate::plan::Decision;
use crate::plan::facts::RunningJob;
use crate::plan::index::Index;
use crate::plan::locations::Whereabouts;
use crate::plan::offsite::offsite_status;
use crate::state::State;
use crate::state::command::Command;
use crate::testing::{MemoryCluster, VOLUME, record};
use qsfs_types::api::{
    ClusterSettings, Head, Intent, MetadError, Mutation, RepairChange, VolumeSettings,
};
use qsfs_types::internal::{OffsiteStatus, VolumeLocations};
use qsfs_zstor::id::{BackendId, DatafileId, KeyId, LocationName, Stream, VolumeId};
use qsfs_zstor::placement::{RequiredSurvival, Unplaceable};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::EncodingRecord;

const HOUR_MS: u64 = 3_600_000;
const THREE_DISKS: [HomeDisk; 3] = [(0, 1); 3];

fn policy(geometry: &str, locations: u32) -> Policy {
    RequiredSurvival {
        locations,
        nodes: 0,
    }
    .with(geometry.parse().unwrap())
}

fn homes(numbers: &[u64]) -> Vec<LocationName> {
    numbers
        .iter()
        .map(|home| format!("home{home}").parse().unwrap())
        .collect()
}

impl FilledLayout {
    /// One home with this policy and 30 datafiles, which a second home with two large disks has joined since.
    fn joined(disks: &[HomeDisk], geometry: &str) -> Self {
        let mut layout = Self::new(disks, UNIT / 64);
        layout.set_policy(policy(geometry, 0));
        layout.push_many(30);
        layout.settle();
        layout.attach((1, 4));
        layout.attach((1, 4));
        layout.settle();
        layout
    }

    fn set_policy(&mut self, policy: Policy) {
        self.world.mutate(Mutation::SetPolicy {
            volume: VOLUME,
            policy,
        });
    }

    fn set_locations(&mut self, numbers: &[u64]) {
        self.world.mutate(Mutation::SetLocations {
            volume: VOLUME,
            policy: self.policy(),
            locations: homes(numbers),
        });
    }

    fn locations(&self) -> VolumeLocations {
        let state = self.world.cluster.state();
        let volume = state.volume(VOLUME).unwrap().unwrap();
        state
            .locations_of(&volume, &state.sites().unwrap())
            .unwrap()
    }

    /// Answers as metad answers a writer of any version.
    fn placement(&self) -> Result<Vec<u64>, Unplaceable> {
        let alive = self
            .world
            .index
            .backends()
            .filter(|one| !self.dead.contains(&one.id.0));
        let disks = Vec::from_iter(alive.map(|one| self.sized(one.id)));
        let shard_bytes = self.shard_bytes() / 1_000 * 1_001;
        let placed =
            self.locations()
                .place_with_parity_elsewhere(&self.policy(), shard_bytes, &disks)?;
        Ok(placed.backends.iter().map(|id| id.0).collect())
    }

    fn push_many(&mut self, count: usize) {
        for _ in 0..count {
            self.commit(&self.placement().unwrap());
        }
    }

    fn shards_at(&self, home: u64) -> u64 {
        let there = self
            .world
            .index
            .backends()
            .filter(|one| one.location == homes(&[home])[0]);
        there
            .map(|one| {
                self.world
                    .cluster
                    .state()
                    .backend_load(one.id)
                    .unwrap()
                    .shards
            })
            .sum()
    }

    fn whereabouts(&self) -> Whereabouts {
        self.world.index.whereabouts(VOLUME).unwrap()
    }

    /// Lets a disk fail, and gives it up. With `drain`, it is replaced.
    fn lose(&mut self, disk: u64, drain: bool) {
        self.dead.insert(disk);
        self.step();
        self.world.mutate(Mutation::GiveUpBackend {
            backend: BackendId(disk),
            drain,
        });
    }

    /// Like `settle`, while a lost disk holds rebalancing up.
    fn repair(&mut self) {
        for _ in 0..100 {
            self.step();
        }
    }

    fn push_journal(&mut self, backends: &[u64]) {
        let id = self.datafiles.last().map_or(1, |last| last + 1);
        self.datafiles.push(id);
        self.world.mutate(Mutation::CommitDatafiles {
            volume: VOLUME,
            epoch: self.world.epoch,
            records: vec![record(id, Stream::Meta, backends)],
            head: Some(Head {
                datafile: DatafileId(id),
                recover_from: DatafileId(id),
            }),
        });
    }

    fn offsite(&mut self) -> OffsiteStatus {
        let world = &mut self.world;
        let state = State::new(&world.cluster.kv);
        offsite_status(&state, &mut world.index, VOLUME, 0, world.cluster.now_ms).unwrap()
    }
}

/// Five minutes after a second home had joined, rebalancing moved the only copy of the files there.
#[test]
fn a_home_that_joins_gets_no_shard_from_moves_or_pushes() {
    for geometry in ["2+1", "1+1"] {
        let mut layout = FilledLayout::joined(&THREE_DISKS, geometry);
        assert_eq!((layout.shards_at(1), layout.moves), (0, 0));
        while let Ok(backends) = layout.placement() {
            layout.commit(&backends);
        }
        assert!(
            layout
                .placement()
                .unwrap_err()
                .missing
                .contains("stays at home0")
        );
        layout.step();
        let world = &layout.world;
        assert_eq!(
            layout.rebalancer.status(&world.index, &world.facts, 0),
            None
        );
        assert_eq!(layout.shards_at(1), 0);
        assert_eq!(layout.whereabouts().depends_on, homes(&[0]));

        // A new disk at home still takes its share.
        layout.attach((0, 1));
        layout.settle();
        assert!(layout.moves > 0);
        assert_eq!(layout.shards_at(1), 0);
    }
}

#[test]
fn a_lost_disk_is_rebuilt_at_home_if_there_is_room() {
    let mut layout = FilledLayout::joined(&[(0, 1); 4], "2+1");
    layout.lose(1, false);
    layout.repair();
    assert!(layout.world.well());
    assert_eq!(layout.shards_at(1), 0);
}

#[test]
fn shards_without_room_at_home_go_elsewhere_and_return_to_a_new_disk() {
    let mut layout = FilledLayout::joined(&THREE_DISKS, "2+1");
    layout.lose(1, false);
    layout.repair();
    assert!(layout.world.well());
    assert_eq!(
        (layout.shards_at(1), layout.whereabouts().outside),
        (30, 30)
    );
    // A writer of 0.10.0 counts the other disks, and so does not narrow its stripes. Only the parity leaves.
    layout.push_many(1);
    assert_eq!(layout.shards_at(1), 31);
    assert_eq!(layout.whereabouts().depends_on, homes(&[0]));
    assert_eq!(layout.locations().names, homes(&[0]));

    layout.attach((0, 1));
    layout.repair();
    assert_eq!((layout.shards_at(1), layout.whereabouts().outside), (0, 0));
    layout.world.check_index();
}

#[test]
fn a_drain_moves_nothing_out_of_the_house() {
    let mut layout = FilledLayout::joined(&THREE_DISKS, "2+1");
    let sites = layout.world.index.sites();
    let volume = layout.world.index.volume(VOLUME).unwrap();
    let refusal = sites.check_volume_can_spare(BackendId(1), (volume, 1), &layout.locations());
    assert!(refusal.unwrap_err().to_string().contains("--locations"));
    assert!(
        sites
            .check_volume_can_spare(BackendId(4), (volume, 1), &layout.locations())
            .is_ok()
    );

    layout.world.mutate(Mutation::SetBackendIntent {
        backend: BackendId(1),
        intent: Intent::Drain,
    });
    layout.settle();
    assert_eq!(layout.shards_at(1), 0);
    let (reason, _) = layout.world.index.blocked().unwrap();
    assert!(reason.to_string().contains("stays at home0"), "{reason}");
}

#[test]
fn data_that_lies_twice_on_one_disk_gets_its_second_disk_elsewhere() {
    let mut layout = FilledLayout::new(&[(0, 1); 2], UNIT / 64);
    layout.push_many(10);
    layout
        .disk_names
        .extend([(1, "sda"), (2, "sda"), (3, "sdb"), (4, "sdc")]);
    layout.settle();
    layout.attach((1, 4));
    layout.attach((1, 4));
    layout.settle();
    layout.push_many(10);
    layout.settle();
    assert!(layout.world.well());
    assert_eq!((layout.shards_at(0), layout.shards_at(1)), (20, 20));
    assert_eq!(layout.whereabouts().outside, 0);

    // When that home is gone, the volume goes on where its copies are.
    layout.lose(1, false);
    layout.lose(2, false);
    layout.repair();
    layout.push_many(1);
    assert_eq!(layout.shards_at(1), 42);
}

#[test]
fn a_volume_that_is_spread_already_names_its_homes_and_moves_only_when_asked() {
    let mut layout = FilledLayout::new(&THREE_DISKS, UNIT / 64);
    layout.attach((1, 4));
    layout.attach((1, 4));
    for _ in 0..15 {
        layout.commit(&[1, 2, 3]);
        layout.commit(&[1, 4, 5]);
    }
    layout.world.index = Index::build(&layout.world.cluster.state()).unwrap();
    // While a node of 0.10.0 runs, nothing can be noted.
    let level = std::mem::replace(&mut layout.world.facts.feature_level, 15);
    layout.settle();
    assert_eq!(layout.locations().names, homes(&[0, 1]));
    assert_eq!(layout.world.cluster.state().level_in_use().unwrap(), 15);
    layout.world.facts.feature_level = level;
    layout.attach((2, 4));
    layout.settle();
    assert_eq!(layout.world.cluster.state().level_in_use().unwrap(), 16);
    assert_eq!([0, 1, 2].map(|home| layout.shards_at(home)), [60, 30, 0]);
    let whereabouts = layout.whereabouts();
    assert!(whereabouts.is_unasked && whereabouts.outside == 0);
    assert_eq!(whereabouts.depends_on, homes(&[0, 1]));

    layout.lose(4, false);
    layout.repair();
    assert!(layout.world.well());
    assert_eq!(layout.shards_at(2), 0);

    layout.set_locations(&[0]);
    layout.repair();
    assert_eq!(layout.shards_at(0), 90);
    assert_eq!(layout.whereabouts().depends_on, homes(&[0]));

    layout.world.mutate(Mutation::SetBackendIntent {
        backend: BackendId(4),
        intent: Intent::Retire,
    });
    layout.set_locations(&[0, 2]);
    layout.settle();
    assert!(layout.shards_at(2) > 0 && layout.shards_at(1) == 0);
}

#[test]
fn only_a_policy_that_names_a_location_lifts_the_limit() {
    let mut layout = FilledLayout::joined(&THREE_DISKS, "2+1");
    let wider = layout.world.cluster.mutate(Mutation::SetPolicy {
        volume: VOLUME,
        policy: policy("4+1", 0),
    });
    assert!(matches!(wider, Err(MetadError::PolicyUnmet(text)) if text.contains("stays at home0")));
    for (policy, numbers) in [
        (policy("2+1", 0), &[][..]),
        (policy("2+1", 0), &[7]),
        (policy("2+1", 0), &[1]),
        (policy("2+2", 1), &[0, 1]),
    ] {
        let change = Mutation::SetLocations {
            volume: VOLUME,
            policy,
            locations: homes(numbers),
        };
        assert!(layout.world.cluster.mutate(change).is_err(), "{numbers:?}");
    }
    assert_eq!(layout.locations().names, homes(&[0]));
    layout.set_policy(policy("2+2", 1));
    assert!(layout.locations().is_anywhere());
    assert_eq!(layout.world.index.whereabouts(VOLUME), None);
}

#[test]
fn a_further_volume_begins_at_the_main_home_if_it_can_and_stays_there_after_a_takeover() {
    let mut cluster = MemoryCluster::new();
    let location = "loc1".parse().unwrap();
    cluster
        .mutate(Mutation::SetMainLocation { location })
        .unwrap();
    let ids = [1, 2].map(|number| VolumeId::from_bytes([number; 16]));
    for (id, (name, geometry)) in ids.into_iter().zip([("narrow", "1+1"), ("wide", "3+1")]) {
        let creation = Mutation::CreateVolume {
            id,
            name: name.parse().unwrap(),
            policy: policy(geometry, 0),
            key_id: KeyId::from_bytes([3; 16]),
            settings: VolumeSettings::default(),
        };
        cluster.mutate(creation).unwrap();
        cluster.internal(Command::NoteLocations(id)).unwrap();
    }
    let mut state = cluster.state();
    let mut survivor = state.members().unwrap().remove(0);
    survivor.location = "loc2".parse().unwrap();
    state.take_over(1_797_000_000, 0, survivor).unwrap();
    let found = ids.map(|id| {
        let volume = state.volume(id).unwrap().unwrap();
        state
            .locations_of(&volume, &state.sites().unwrap())
            .unwrap()
            .as_option()
    });
    assert_eq!(found, ["loc1", "loc1,loc2"]);
}

/// The new disk at home stayed empty, and the data had no redundancy until the slow link had carried it.
#[test]
fn data_that_waits_at_home_gets_its_redundancy_back_while_the_link_is_busy() {
    let mut layout =
        FilledLayout::new(&[(0, 1), (0, 1), (1, 1), (1, 1), (1, 1), (1, 1)], UNIT / 64);
    layout.set_policy(policy("2+2", 1));
    layout.world.mutate(Mutation::SetSettings(ClusterSettings {
        rebuilds_max: 4,
        ..layout.world.index.settings().clone()
    }));
    // The repair of these older datafiles needs the link.
    (0..10).for_each(|_| layout.commit(&[1, 2, 3, 4]));
    layout.settle();
    layout
        .world
        .mutate(Mutation::ControlRepairs(RepairChange::PauseHeal(true)));
    (0..40).for_each(|_| layout.commit(&[1, 1, 2, 2]));
    layout.step();
    layout
        .world
        .mutate(Mutation::ControlRepairs(RepairChange::PauseHeal(false)));
    let is_local =
        |record: &EncodingRecord, to: BackendId| record.datafile.0 > 10 && [1, 7].contains(&to.0);
    // Jobs that use the link never end here.
    let work = |layout: &mut FilledLayout| {
        for _ in 0..200 {
            layout.world.beat();
            for decision in layout.world.plan().decisions {
                match decision {
                    Decision::Rebuild { agent, job } if !is_local(&job.record, job.to) => {
                        let running = RunningJob {
                            agent,
                            shard: job.shard,
                            to: job.to,
                            since_ms: layout.world.cluster.now_ms,
                        };
                        layout
                            .world
                            .facts
                            .running
                            .insert((VOLUME, job.record.datafile), running);
                    }
                    Decision::Rebuild { ref job, .. } => {
                        let (name, to) = ((VOLUME, job.record.datafile), job.to);
                        layout.world.carry_out(decision);
                        layout.world.facts.running.remove(&name);
                        layout.world.index.note_rebuilt(name, to);
                    }
                    decision => layout.world.carry_out(decision),
                }
            }
        }
    };
    work(&mut layout);
    assert_eq!(layout.world.facts.running.len(), 4);
    layout.world.failed.insert(BackendId(2));
    layout.lose(2, true);
    layout.attach((0, 1));
    work(&mut layout);
    for datafile in 11..=50 {
        assert_eq!(layout.world.places(datafile), [1, 1, 7, 7], "{datafile}");
    }
    assert_eq!(layout.world.facts.running.len(), 4);

    layout.world.facts.running.clear();
    layout.repair();
    assert!(layout.world.well());
}

/// The files of years counted as new, because the push log, which keeps only the last pushes, dated them.
#[test]
fn files_from_before_the_second_home_are_not_new() {
    for (pushes, has_old_data) in [(20, false), (200, true)] {
        let mut layout = FilledLayout::new(&[(0, 1); 2], UNIT / 64);
        layout.set_policy(policy("2+2", 0));
        layout.step();
        let began_ms = layout.world.cluster.now_ms;
        for _ in 0..pushes {
            layout.push_journal(&[1, 1, 2, 2]);
            layout.world.cluster.now_ms += HOUR_MS;
            layout.step();
        }
        layout.attach((1, 1));
        layout.set_policy(policy("2+2", 1));
        let offsite = layout.offsite();
        assert!(
            offsite.age_ms >= layout.world.cluster.now_ms - began_ms,
            "{offsite:?}"
        );
        assert_eq!(offsite.has_old_data, has_old_data);
    }
}

/// The repair waited for `--lost-after`, although the new disk was there.
#[test]
fn a_disk_that_is_replaced_before_it_counts_as_down_is_rebuilt_at_once() {
    let mut layout = FilledLayout::new(&THREE_DISKS, UNIT / 64);
    layout.push_many(3);
    layout.attach((0, 1));
    layout.world.mutate(Mutation::GiveUpBackend {
        backend: BackendId(1),
        drain: true,
    });
    layout.dead.insert(1);
    layout.settle();
    assert_eq!(layout.world.places(1).iter().min(), Some(&2));
}
