//! Fills layouts of uneven disks through the real placement, repairs and rebalancing.
//!
//! The *limit* of a layout is the capacity of all disks except the largest home, or with one home, except the largest
//! disk. `QSFS_LAYOUTS` sets the number of random layouts.

mod locations;

use super::World;
use crate::plan::rebalance::Rebalancer;
use crate::plan::safe_state::safe_state_updates;
use crate::plan::{Decision, Limits};
use crate::state::State;
use crate::state::command::Command;
use crate::testing::{MemoryCluster, VOLUME, record};
use qsfs_types::api::{BackendAddress, BackendFacts, ClusterSettings, Mutation, VolumeSettings};
use qsfs_types::internal::expected_shares;
use qsfs_zstor::id::{BackendId, DatafileId, KeyId, Stream};
use qsfs_zstor::internal::{DiskShares, SizedBackend, VolumePolicy, advised_policy, place};
use qsfs_zstor::placement::RequiredSurvival;
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::EncodingRecord;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::{BTreeMap, BTreeSet};

/// Stands for a terabyte, so that a few hundred datafiles fill a layout.
const UNIT: u64 = 4 << 30;
const DATAFILES: u64 = 400;

/// The home of a disk, and its size in units.
type HomeDisk = (u64, u64);

fn limit_bytes(disks: &[HomeDisk]) -> u64 {
    let is_one_home = disks.iter().all(|disk| disk.0 == disks[0].0);
    let beside = |home| {
        disks
            .iter()
            .filter(|disk| disk.0 == home)
            .map(|disk| disk.1)
            .sum()
    };
    let largest = disks
        .iter()
        .map(|(home, size)| if is_one_home { *size } else { beside(*home) })
        .max();
    (disks.iter().map(|disk| disk.1).sum::<u64>() - largest.unwrap()) * UNIT
}

fn attachment(cluster: &mut MemoryCluster, (home, size): HomeDisk) -> Mutation {
    Mutation::RegisterBackend {
        agent: cluster.register_agent(&format!("home{home}"), "nas"),
        address: BackendAddress {
            endpoint: format!("home{home}:7410"),
            namespace: format!("disk{}", cluster.state().backends().unwrap().len()),
            password: None,
            tls: true,
        },
        capacity_bytes: size * UNIT,
    }
}

fn advised(disks: &[SizedBackend]) -> Policy {
    let locations = disks
        .iter()
        .any(|disk| disk.location != disks[0].location)
        .into();
    advised_policy(
        RequiredSurvival {
            locations,
            nodes: 0,
        },
        1,
        disks,
    )
    .unwrap()
}

struct FilledLayout {
    world: World,
    rebalancer: Rebalancer,
    datafile_bytes: u64,
    /// The present datafiles, the oldest first.
    datafiles: Vec<u64>,
    /// The names that agents report for disks.
    disk_names: BTreeMap<u64, &'static str>,
    /// The backends that their agent reports as failed.
    dead: BTreeSet<u64>,
    moves: usize,
}

impl FilledLayout {
    fn new(disks: &[HomeDisk], datafile_bytes: u64) -> Self {
        let mut cluster = MemoryCluster::empty();
        cluster
            .internal(Command::SetSharedDisks(BTreeMap::new()))
            .unwrap();
        let settings = ClusterSettings {
            scrub_interval_ms: 6_000,
            tombstone_grace_ms: 10_000,
            ..ClusterSettings::default()
        };
        cluster.mutate(Mutation::SetSettings(settings)).unwrap();
        for disk in disks {
            let attachment = attachment(&mut cluster, *disk);
            cluster.mutate(attachment).unwrap();
        }
        let created = Mutation::CreateVolume {
            id: VOLUME,
            name: "photos".parse().unwrap(),
            policy: advised(&cluster.state().sites().unwrap().in_service()),
            key_id: KeyId::from_bytes([3; 16]),
            settings: VolumeSettings {
                datafile_bytes,
                ..VolumeSettings::default()
            },
        };
        cluster.mutate(created).unwrap();
        Self {
            world: World::of(cluster),
            rebalancer: Rebalancer::default(),
            datafile_bytes,
            datafiles: Vec::new(),
            disk_names: BTreeMap::new(),
            dead: BTreeSet::new(),
            moves: 0,
        }
    }

    fn attach(&mut self, disk: HomeDisk) {
        let attachment = attachment(&mut self.world.cluster, disk);
        self.world.mutate(attachment);
    }

    fn policy(&self) -> Policy {
        self.world.index.volume(VOLUME).unwrap().policy
    }

    fn with_disks(&self) -> VolumePolicy {
        let index = &self.world.index;
        index.policy_of(index.volume(VOLUME).unwrap())
    }

    fn set_disks(&mut self, geometry: &str, disks: u32) {
        self.world.mutate(Mutation::SetPolicyWithDisks {
            volume: VOLUME,
            policy: RequiredSurvival::default().with(geometry.parse().unwrap()),
            disks,
            locations: Vec::new(),
        });
    }

    fn sized(&self, id: BackendId) -> SizedBackend {
        let sites = self.world.index.sites();
        let backend = sites.backend(id).unwrap();
        let used_bytes =
            self.world.cluster.state().backend_load(id).unwrap().bytes + self.world.deleting.on(id);
        sites.sized(backend, backend.capacity_bytes - used_bytes)
    }

    fn df(&self) -> u64 {
        let backends = Vec::from_iter(self.world.index.backends());
        expected_shares(self.with_disks(), &backends, |backend| {
            self.sized(backend.id)
        })
        .free_bytes()
    }

    fn stored_bytes(&self) -> u64 {
        self.datafiles.len() as u64 * self.datafile_bytes
    }

    fn shard_bytes(&self) -> u64 {
        self.datafile_bytes
            .div_ceil(self.policy().geometry.data() as u64)
    }

    fn commit(&mut self, backends: &[u64]) {
        let id = self.datafiles.last().map_or(1, |last| last + 1);
        let record = EncodingRecord {
            geometry: self.policy().geometry,
            plain_bytes: self.datafile_bytes,
            object_bytes: self.datafile_bytes,
            shard_bytes: self.shard_bytes(),
            ..record(id, Stream::Data, backends)
        };
        self.world.mutate(Mutation::CommitDatafiles {
            volume: VOLUME,
            epoch: self.world.epoch,
            records: vec![record],
            head: None,
        });
        self.datafiles.push(id);
    }

    /// Stores a datafile if it fits at full policy.
    fn push(&mut self) -> bool {
        let policy = self.with_disks();
        let disks = Vec::from_iter(
            self.world
                .index
                .backends()
                .map(|backend| self.sized(backend.id)),
        );
        // Pieces have headers.
        let placed = place(
            policy,
            policy.geometry,
            self.shard_bytes() / 1_000 * 1_001,
            &disks,
            &[],
        );
        let Some(placed) = placed.ok().filter(|placed| placed.full_policy) else {
            return false;
        };
        self.commit(&Vec::from_iter(placed.backends.iter().map(|id| id.0)));
        true
    }

    fn fill_to(&mut self, bytes: u64) {
        while self.stored_bytes() < bytes && self.push() {
            if self.datafiles.len().is_multiple_of(40) {
                self.settle();
            }
        }
    }

    /// Plans once, and lets the agents obey at once. Returns whether anything is going on.
    fn step(&mut self) -> bool {
        self.world.cluster.now_ms += 4_000;
        let now_ms = self.world.cluster.now_ms;
        for backend in self.world.index.backends() {
            let free_bytes = self.sized(backend.id).free_bytes;
            let report = BackendFacts {
                backend: backend.id,
                healthy: !self.dead.contains(&backend.id.0),
                used_bytes: backend.capacity_bytes - free_bytes,
                free_bytes,
                disks: Vec::from_iter(self.disk_names.get(&backend.id.0).map(ToString::to_string)),
                ..BackendFacts::default()
            };
            self.world
                .facts
                .heartbeat(backend.agent, vec![report], now_ms);
        }
        let world = &mut self.world;
        let state = State::new(&world.cluster.kv);
        let plan = self.rebalancer.plan(
            &state,
            &mut world.index,
            &world.facts,
            &world.deleting,
            now_ms,
            &Limits::default(),
        );
        let decisions = plan.unwrap().decisions;
        let is_busy = !decisions.is_empty()
            || self
                .rebalancer
                .status(&world.index, &world.facts, now_ms)
                .is_some();
        for command in safe_state_updates(&state, &mut world.index, &world.facts).unwrap() {
            world.apply(command);
        }
        for decision in decisions {
            if let Decision::Rebuild { job, .. } = &decision {
                self.rebalancer.end_move(
                    &mut self.world.facts,
                    (VOLUME, job.record.datafile),
                    None,
                    now_ms,
                );
                // Simultaneous repairs may choose the same last room. The disk refuses the later ones.
                if self.sized(job.to).free_bytes < crate::placement::stored_shard_bytes(&job.record)
                {
                    continue;
                }
                self.moves += 1;
            }
            self.world.carry_out(decision);
        }
        is_busy
    }

    fn settle(&mut self) {
        self.world.index.retry_blocked();
        let mut idle = 0;
        for _ in 0..20 * DATAFILES {
            idle = if self.step() { 0 } else { idle + 1 };
            if idle > 4 {
                return;
            }
        }
        panic!("the moves do not end");
    }

    /// Changes to the advised policy, and re-encodes all datafiles.
    fn follow_advice(&mut self) {
        let disks = self.world.index.sites().in_service();
        let old = self.policy();
        let policy = advised(&disks);
        assert!(DiskShares::of(&policy, &disks).total_bytes() > self.stored_bytes());
        self.world.mutate(Mutation::SetPolicy {
            volume: VOLUME,
            policy,
        });
        for _ in 0..self.datafiles.len() * usize::from(policy.geometry != old.geometry) {
            if !self.push() {
                self.settle();
                assert!(
                    self.push(),
                    "re-encoding from {old:?} to {policy:?} is stuck"
                );
            }
            let datafiles = vec![DatafileId(self.datafiles.remove(0))];
            self.world.mutate(Mutation::ReleaseDatafiles {
                volume: VOLUME,
                epoch: self.world.epoch,
                datafiles,
            });
            self.step();
        }
        self.settle();
    }

    fn losable_disks(&self) -> u32 {
        self.world.index.health(VOLUME).budget().unwrap().backends
    }
}

/// Fills one random layout, and returns the part of its limit that fits, and the error of `df`. Every fourth layout
/// begins with only some of its disks.
fn fill_random_layout(seed: u64) -> (f64, f64, String) {
    let mut random = StdRng::seed_from_u64(seed);
    let homes = random.random_range(1..=3);
    let mut disks = Vec::new();
    for home in 0..homes {
        for _ in 0..random.random_range(1 + u64::from(homes == 1)..=6) {
            disks.push((home, random.random_range(1..=20)));
        }
    }
    let mut first = disks.len();
    if seed.is_multiple_of(4) {
        disks.sort_by_cached_key(|_| random.random::<u32>());
        first = random.random_range(2..first.max(3));
    }
    let limit_bytes = limit_bytes(&disks);
    let mut layout = FilledLayout::new(&disks[..first], limit_bytes / DATAFILES);
    if first < disks.len() {
        layout.fill_to(layout.df().min(limit_bytes) / 100 * random.random_range(30..=90));
        layout.settle();
        disks[first..].iter().for_each(|disk| layout.attach(*disk));
        layout.follow_advice();
    }
    let promised = layout.df();
    let before = layout.stored_bytes();
    let moves = layout.moves;
    layout.fill_to(u64::MAX);
    let fitted = layout.stored_bytes() - before;
    let text = format!(
        "seed {seed}: {} on {:?} and {:?}, {} moves",
        layout.policy(),
        &disks[..first],
        &disks[first..],
        layout.moves - moves
    );
    assert_eq!(layout.world.index.health(VOLUME).below_policy, 0, "{text}");
    // The last datafiles do not fit in part, which matters only because they are so large here.
    let error = promised
        .abs_diff(fitted)
        .saturating_sub(2 * layout.datafile_bytes) as f64
        / fitted as f64;
    (
        layout.stored_bytes() as f64 / limit_bytes as f64,
        error,
        text,
    )
}

#[test]
fn random_layouts_are_filled_to_their_limit_and_as_far_as_df_says() {
    let count = std::env::var("QSFS_LAYOUTS").map_or(12, |count| count.parse().unwrap());
    let mut all = Vec::from_iter(
        (0..count)
            .map(fill_random_layout)
            .inspect(|one| println!("{one:.3?}")),
    );
    all.sort_by(|a, b| a.0.total_cmp(&b.0));
    let worst_df = all.iter().max_by(|a, b| a.1.total_cmp(&b.1)).unwrap();
    println!(
        "median {:.3?}\nworst {:.3?}\nworst df {worst_df:.3?}",
        all[all.len() / 2],
        all[0]
    );
    assert!(all[0].0 >= 0.8 && all[all.len() / 100].0 >= 0.9);
    assert!(worst_df.1 <= 0.05);
}

fn at_one_home(sizes: &[u64]) -> FilledLayout {
    FilledLayout::new(
        &Vec::from_iter(sizes.iter().map(|size| (0, *size))),
        UNIT / 16,
    )
}

/// Older versions gave each disk one shard of a stripe, so the small disks were full at a third of the limit.
#[test]
fn evenly_spread_data_stays_until_its_space_is_needed() {
    let mut layout = at_one_home(&[12, 12, 2, 2, 2]);
    (0..48).for_each(|_| layout.commit(&[1, 2, 3, 4, 5]));
    layout.settle();
    assert_eq!((layout.moves, layout.losable_disks()), (0, 2));
    layout.fill_to(u64::MAX);
    assert!(
        layout.stored_bytes() > 16 * UNIT,
        "{}",
        layout.stored_bytes() / UNIT
    );
}

#[test]
fn no_move_lowers_what_a_volume_survives() {
    let mut layout = at_one_home(&[12, 12, 2, 2, 2]);
    (0..94).for_each(|_| layout.commit(&[1, 2, 3, 4, 5]));
    layout.settle();
    assert_eq!((layout.moves, layout.losable_disks()), (0, 2));
}

#[test]
fn a_large_disk_is_filled_after_it_has_joined_full_ones() {
    let mut layout = at_one_home(&[12, 12, 2, 2, 2]);
    layout.fill_to(u64::MAX);
    layout.attach((0, 20));
    layout.settle();
    assert!(layout.df() > 23 * UNIT / 2, "{}", layout.df() / UNIT);
}

/// Both copies of some data stayed on the first disk, while the status said that there was nothing to do.
#[test]
fn copies_on_one_disk_are_below_policy_until_they_are_spread() {
    let mut layout = at_one_home(&[2, 2]);
    layout.disk_names = BTreeMap::from([(1, "sda"), (2, "sda"), (3, "sdb")]);
    layout.fill_to(UNIT);
    layout.settle();
    assert_eq!(layout.world.index.health(VOLUME).below_policy, 0);
    layout.attach((0, 4));
    layout.step();
    assert_eq!(layout.world.index.health(VOLUME).below_policy, 16);
    // An agent that starts does not know its disks yet.
    layout.disk_names.remove(&1);
    layout.settle();
    assert_eq!((layout.losable_disks(), layout.df()), (1, 3 * UNIT));
    let [first, second] = [1, 2].map(|id| layout.sized(BackendId(id)).free_bytes);
    assert!(
        first.abs_diff(second) < UNIT / 4,
        "one backend of the first disk would be full early"
    );
}

/// Such data counted as safe if its policy named neither a location nor a machine.
#[test]
fn data_that_needs_all_remaining_disks_is_below_policy() {
    let mut layout = at_one_home(&[2, 2, 2]);
    layout.fill_to(UNIT);
    layout.settle();
    assert_eq!(layout.world.index.health(VOLUME).below_policy, 0);
    layout.dead.insert(1);
    layout.settle();
    assert_eq!(layout.world.index.health(VOLUME).below_policy, 16);
    layout.dead.clear();
    layout.settle();
    assert_eq!(layout.world.index.health(VOLUME).below_policy, 0);
}

/// Such data met its policy, and stayed as it was, although the volume was said to survive the loss of two disks.
#[test]
fn data_that_was_pushed_while_disks_were_away_is_spread() {
    let mut layout = at_one_home(&[2, 2, 2, 2]);
    layout.set_disks("2+2", 1);
    for _ in 0..4 {
        layout.commit(&[1, 1, 2, 2]);
        layout.commit(&[3, 3, 4, 4]);
    }
    let room_bytes = layout.df();
    assert_eq!(layout.world.index.health(VOLUME).below_policy, 0);
    layout.settle();
    assert_eq!((layout.moves, layout.losable_disks()), (16, 2));
    layout.settle();
    assert_eq!((layout.moves, layout.df()), (16, room_bytes));
}

#[test]
fn an_owner_can_demand_that_two_disks_may_fail() {
    let below = |layout: &FilledLayout| layout.world.index.health(VOLUME).below_policy;
    let mut layout = at_one_home(&[12, 12, 2, 2, 2]);
    (0..8).for_each(|_| layout.commit(&[1, 1, 2, 2, 3]));
    layout.settle();
    assert_eq!((below(&layout), layout.moves), (0, 0));
    layout.set_disks("3+2", 2);
    assert_eq!(below(&layout), 8);
    layout.settle();
    assert_eq!((below(&layout), layout.losable_disks()), (0, 2));
    layout.world.check_index();

    let promised = layout.df() + layout.stored_bytes();
    layout.fill_to(u64::MAX);
    assert!(promised <= 6 * UNIT && promised - layout.stored_bytes() < UNIT / 4);
    assert_eq!(layout.losable_disks(), 2);

    // A program that knows no number of disks cannot lower it.
    let weaker = layout.world.cluster.mutate(Mutation::SetPolicy {
        volume: VOLUME,
        policy: RequiredSurvival::default().with("4+1".parse().unwrap()),
    });
    assert!(weaker.unwrap_err().to_string().contains("disk=2"));
    layout.dead.insert(5);
    layout.step();
    layout.step();
    assert_eq!(below(&layout), layout.datafiles.len() as u64);
}

/// A node of an older version refuses such a policy when it applies the entry, so a newer node must do the same.
#[test]
fn more_shards_than_disks_need_an_entry_that_older_versions_cannot_read() {
    let mut cluster = MemoryCluster::new();
    let policy = RequiredSurvival {
        locations: 1,
        nodes: 0,
    }
    .with("3+3".parse().unwrap());
    let change = Mutation::SetPolicy {
        volume: VOLUME,
        policy,
    };
    assert!(cluster.mutate(change.clone()).is_err());
    cluster
        .internal(Command::SetSharedDisks(BTreeMap::new()))
        .unwrap();
    cluster.mutate(change).unwrap();
}
