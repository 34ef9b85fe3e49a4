//! Rebalancing, with agents whose reports are late and whose moves take time.

use super::World;
use crate::placement;
use crate::plan::facts::{JOB_DEADLINE_MS, RunningJob};
use crate::plan::rebalance::Rebalancer;
use crate::plan::{Decision, Limits};
use crate::state::State;
use crate::testing::{VOLUME, policy, record};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use qsfs_types::api::{
    Backend, BackendFacts, ClusterSettings, Mutation, RebuildJob, RepairChange, ShardReport,
};
use qsfs_types::status::RebalanceStatus;
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, Stream};
use qsfs_zstor::internal::DiskShares;
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, VecDeque};

const MIB: u64 = 1 << 20;
const DELAY_S: u64 = 6;
const GRACE_S: u64 = 15;

/// The eight backends of a [`World`], with disks.
struct UnevenWorld {
    world: World,
    rebalancer: Rebalancer,
    /// Used bytes that are not shards.
    other_bytes: BTreeMap<BackendId, u64>,
    /// The size of a disk that all backends of an agent share.
    shared_disks: BTreeMap<AgentId, u64>,
    /// Reports on their way, and the seconds that they take.
    reports: VecDeque<Vec<BackendFacts>>,
    lag_s: usize,
    /// Jobs that were ordered, and jobs whose record has changed but whose end is not reported yet.
    ordered: Vec<(AgentId, Box<RebuildJob>)>,
    swapped: Vec<RebuildJob>,
    /// While this is set, agents finish no job.
    stalled: bool,
    /// Every move to this backend fails.
    broken: Option<BackendId>,
    jobs: usize,
    datafiles: u64,
}

impl UnevenWorld {
    fn new(capacities_mib: &[u64]) -> Self {
        let mut world = World::new();
        world.mutate(Mutation::SetSettings(ClusterSettings {
            scrub_interval_ms: DELAY_S * 1_000,
            tombstone_grace_ms: GRACE_S * 1_000,
            ..ClusterSettings::default()
        }));
        let mut uneven = Self {
            world,
            rebalancer: Rebalancer::default(),
            other_bytes: BTreeMap::new(),
            shared_disks: BTreeMap::new(),
            reports: VecDeque::new(),
            lag_s: 0,
            ordered: Vec::new(),
            swapped: Vec::new(),
            stalled: false,
            broken: None,
            jobs: 0,
            datafiles: 0,
        };
        for (id, capacity_mib) in (1..).zip(capacities_mib) {
            uneven.resize(id, capacity_mib * MIB);
        }
        uneven
    }

    /// The second backend of each node is empty, and the first one is 40 % full.
    fn with_new_disks() -> Self {
        let mut uneven = Self::new(&[1_000; 8]);
        uneven.fill(40, &[1, 3, 5, 7], 10 * MIB);
        uneven
    }

    fn backends(&self) -> Vec<Backend> {
        self.world.index.backends().cloned().collect()
    }

    fn resize(&mut self, id: u64, capacity_bytes: u64) {
        let sites = self.world.index.sites();
        let backend = sites.backend(BackendId(id)).unwrap().clone();
        self.world.mutate(Mutation::RegisterBackend {
            agent: backend.agent,
            address: backend.address,
            capacity_bytes,
        });
    }

    fn fill(&mut self, datafiles: u64, backends: &[u64], shard_bytes: u64) {
        for _ in 0..datafiles {
            self.datafiles += 1;
            let record = EncodingRecord {
                plain_bytes: shard_bytes,
                object_bytes: 2 * shard_bytes,
                shard_bytes,
                ..record(self.datafiles, Stream::Data, backends)
            };
            self.world.mutate(Mutation::CommitDatafiles {
                volume: VOLUME,
                epoch: self.world.epoch,
                records: vec![record],
                head: None,
            });
        }
    }

    fn kept_bytes(&self, id: BackendId) -> u64 {
        let load = self.world.cluster.state().backend_load(id).unwrap();
        load.bytes + self.other_bytes.get(&id).copied().unwrap_or(0)
    }

    /// The fullness of a backend in percent.
    fn percent(&self, id: u64) -> f64 {
        let backend = self.world.index.sites().backend(BackendId(id)).unwrap();
        100.0 * self.kept_bytes(backend.id) as f64 / backend.capacity_bytes as f64
    }

    /// This sum is smallest when all backends are equally full.
    fn unevenness(&self) -> f64 {
        let backends = self.world.index.backends();
        backends
            .map(|b| self.percent(b.id.0) * self.kept_bytes(b.id) as f64)
            .sum()
    }

    fn shares(&self) -> DiskShares {
        let sized = |backend: &Backend| {
            backend.sized(
                backend.id,
                self.report(backend).free_bytes + self.world.deleting.on(backend.id),
            )
        };
        DiskShares::of(
            &policy(),
            &Vec::from_iter(self.world.index.backends().map(sized)),
        )
    }

    fn room(&self) -> u64 {
        self.shares().free_bytes_within_limits()
    }

    fn report(&self, backend: &Backend) -> BackendFacts {
        let used = |id| self.kept_bytes(id) + self.world.deleting.on(id);
        let mut free_bytes = backend.capacity_bytes.saturating_sub(used(backend.id));
        if let Some(disk_bytes) = self.shared_disks.get(&backend.agent) {
            let sharing = self.world.index.backends();
            let sharing = sharing.filter(|other| other.agent == backend.agent);
            let taken_bytes: u64 = sharing.map(|other| used(other.id)).sum();
            let disk_free_bytes = disk_bytes.checked_sub(taken_bytes);
            free_bytes = free_bytes.min(disk_free_bytes.expect("the disk does not overflow"));
        }
        BackendFacts {
            backend: backend.id,
            healthy: !self.world.failed.contains(&backend.id),
            used_bytes: used(backend.id),
            free_bytes,
            ..BackendFacts::default()
        }
    }

    fn beat(&mut self) {
        let backends = self.backends();
        let reports = backends.iter().map(|b| self.report(b)).collect();
        self.reports.push_back(reports);
        if self.reports.len() > self.lag_s + 1 {
            self.reports.pop_front();
        }
        let now_ms = self.world.cluster.now_ms;
        for (backend, report) in backends.iter().zip(self.reports[0].clone()) {
            self.world
                .facts
                .heartbeat(backend.agent, vec![report], now_ms);
        }
    }

    fn plan(&mut self) {
        let world = &mut self.world;
        let since_ms = world.cluster.now_ms;
        let state = State::new(&world.cluster.kv);
        let plan = self.rebalancer.plan(
            &state,
            &mut world.index,
            &world.facts,
            &world.deleting,
            since_ms,
            &Limits::default(),
        );
        for decision in plan.unwrap().decisions {
            let Decision::Rebuild { agent, job } = decision else {
                world.carry_out(decision);
                continue;
            };
            let running = RunningJob {
                shard: job.shard,
                to: job.to,
                agent,
                since_ms,
            };
            let name = (VOLUME, job.record.datafile);
            assert_eq!(world.facts.running.insert(name, running), None);
            self.jobs += 1;
            self.ordered.push((agent, job));
        }
    }

    fn end_job(&mut self, job: &RebuildJob, error: Option<String>) {
        let name = (VOLUME, job.record.datafile);
        let now_ms = self.world.cluster.now_ms;
        let facts = &mut self.world.facts;
        if !self
            .rebalancer
            .end_move(facts, name, error.as_deref(), now_ms)
        {
            facts.rebuild_done(name, error, now_ms);
        }
    }

    fn survival(&self, record: &EncodingRecord) -> [u32; 3] {
        let survival = placement::survival(record, self.world.index.sites(), |_| true);
        assert!(placement::holds(&policy(), survival), "{record:?}");
        let survival = survival.unwrap();
        [survival.locations, survival.nodes, survival.backends]
    }

    fn advance_jobs(&mut self) {
        for job in std::mem::take(&mut self.swapped) {
            self.end_job(&job, None);
        }
        for (agent, job) in std::mem::take(&mut self.ordered) {
            if self.broken == Some(job.to) {
                self.end_job(&job, Some("the disk is read-only".into()));
                continue;
            }
            let datafile = job.record.datafile;
            let unevenness = self.unevenness();
            let room = self.room();
            let decision = Decision::Rebuild {
                agent,
                job: job.clone(),
            };
            self.world.carry_out(decision);
            let before = self.survival(&job.record);
            let disks = |record: &EncodingRecord| placement::per_backend(record).len();
            let spreads = before[2] < self.shares().losable_disks()
                && disks(&self.world.get(datafile.0)) > disks(&job.record);
            assert!(
                self.unevenness() < unevenness || self.room() > room || spreads,
                "{job:?} gains nothing"
            );
            let after = self.survival(&self.world.get(datafile.0));
            assert!((0..3).all(|kind| after[kind] >= before[kind]), "{job:?}");
            self.swapped.push(*job);
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.cluster.now_ms += 1_000;
            self.beat();
            for _ in 0..4 {
                if !self.stalled {
                    self.advance_jobs();
                }
                self.plan();
            }
        }
    }

    fn status(&self) -> Option<RebalanceStatus> {
        let world = &self.world;
        self.rebalancer
            .status(&world.index, &world.facts, world.cluster.now_ms)
    }

    fn waiting_for(&self) -> String {
        self.status().unwrap().waiting_for.unwrap()
    }

    /// Runs until the rebalancer has had nothing to do for longer than all delays together.
    fn settle(&mut self) {
        let mut idle_s = 0;
        for _ in 0..1_000 {
            self.run(1);
            idle_s = if self.status().is_none() {
                idle_s + 1
            } else {
                0
            };
            if idle_s > 2 * DELAY_S + GRACE_S {
                return;
            }
        }
        panic!("rebalancing does not end: {:?}", self.status());
    }

    /// Whether some shard could move from one backend to the other without a loss of safety.
    fn could_move(&self, from: BackendId, to: BackendId) -> bool {
        (1..=self.datafiles).any(|datafile| {
            let record = self.world.get(datafile);
            let mut moved = record.clone();
            let Some(shard) = moved.shards.iter_mut().find(|s| s.backend == from) else {
                return false;
            };
            shard.backend = to;
            let after = placement::survival(&moved, self.world.index.sites(), |_| true).unwrap();
            let before = self.survival(&record);
            record.shards.iter().all(|shard| shard.backend != to)
                && after.locations >= before[0]
                && after.nodes >= before[1]
                && after.backends >= before[2]
        })
    }
}

#[test]
fn new_disks_take_their_share_after_the_delay() {
    let mut uneven = UnevenWorld::with_new_disks();
    uneven.run(DELAY_S - 1);
    assert_eq!(uneven.jobs, 0);
    assert_eq!(uneven.status().unwrap().spread_points, 40);
    assert!(uneven.waiting_for().starts_with("its start in"));
    uneven.settle();
    for id in 1..=8 {
        assert!((15.0..=25.0).contains(&uneven.percent(id)), "backend {id}");
    }
    assert!(uneven.jobs <= 80, "{} moves", uneven.jobs);
}

#[test]
fn a_difference_of_ten_points_is_left_alone() {
    let mut uneven = UnevenWorld::new(&[1_000; 8]);
    uneven.fill(10, &[1, 3, 5, 7], 10 * MIB);
    uneven.settle();
    assert_eq!(uneven.jobs, 0);
}

#[test]
fn nothing_moves_during_a_pause_or_an_outage() {
    let mut uneven = UnevenWorld::with_new_disks();
    let pause = |paused| Mutation::ControlRepairs(RepairChange::PauseHeal(paused));
    uneven.world.mutate(pause(true));
    uneven.run(3 * DELAY_S);
    assert!(uneven.waiting_for().contains("heal resume"));
    uneven.world.failed.insert(BackendId(8));
    uneven.world.mutate(pause(false));
    uneven.run(3 * DELAY_S);
    assert!(uneven.waiting_for().contains("all disks"));
    assert_eq!(uneven.jobs, 0);
    uneven.world.failed.clear();
    uneven.settle();
    assert!(uneven.percent(8) >= 15.0);
}

#[test]
fn a_repair_does_not_wait_for_moves_and_holds_further_ones() {
    let mut uneven = UnevenWorld::with_new_disks();
    uneven.stalled = true;
    uneven.run(3 * DELAY_S);
    let moves = std::mem::take(&mut uneven.ordered);
    assert!(!moves.is_empty());
    uneven.world.mutate(Mutation::SetSettings(ClusterSettings {
        rebuilds_max: 1,
        ..uneven.world.index.settings().clone()
    }));
    uneven.world.mutate(Mutation::ReportShards {
        reports: vec![ShardReport {
            volume: VOLUME,
            datafile: DatafileId(40),
            shard: 0,
            backend: BackendId(1),
            state: ShardState::Corrupt,
            by_scrub: true,
        }],
    });
    uneven.run(1);
    assert_eq!(uneven.ordered.len(), 1);
    for (_, job) in moves {
        uneven.end_job(&job, None);
    }
    uneven.run(3 * DELAY_S);
    assert_eq!(uneven.ordered.len(), 1);
    assert_eq!(uneven.ordered[0].1.record.datafile, DatafileId(40));
    assert!(uneven.waiting_for().contains("repairs"));
}

#[test]
fn a_failed_move_is_not_a_failed_repair() {
    let mut uneven = UnevenWorld::with_new_disks();
    uneven.stalled = true;
    uneven.run(3 * DELAY_S);
    for (_, job) in std::mem::take(&mut uneven.ordered) {
        uneven.end_job(&job, Some("the disk is full".into()));
    }
    uneven.plan();
    assert!(uneven.ordered.is_empty() && uneven.world.facts.failed.is_empty());
    assert!(uneven.waiting_for().contains("failed move"));
    uneven.stalled = false;
    uneven.settle();
    assert!(uneven.percent(1) <= 25.0);
}

/// The leader forgot a move when the session of its agent ended, and ordered a move of another shard of the same
/// record. The agent finished the first move as well, and both shards could end up on one node.
#[test]
fn a_record_with_an_unanswered_move_gets_no_other_move_for_an_hour() {
    let mut uneven = UnevenWorld::new(&[100; 8]);
    uneven.fill(2, &[1, 3, 5, 7], 10 * MIB);
    uneven.stalled = true;
    uneven.run(3 * DELAY_S);
    let mut unanswered = Vec::new();
    while let Some((agent, job)) = uneven.ordered.pop() {
        let datafile = job.record.datafile;
        assert!(!unanswered.contains(&datafile), "{job:?}");
        unanswered.push(datafile);
        uneven.world.facts.session_ended(agent);
        uneven.run(3 * DELAY_S);
    }
    assert_eq!(unanswered.len(), 2);
    uneven.stalled = false;
    uneven.world.cluster.now_ms += 60 * 60_000;
    uneven.settle();
    assert!(uneven.percent(1) < 15.0);
}

/// Re-encoding that could not finish held all moves for ever.
#[test]
fn moves_wait_for_reencoding_only_while_it_makes_progress() {
    let mut uneven = UnevenWorld::with_new_disks();
    let policy = Policy {
        geometry: Geometry::new(1, 1).unwrap(),
        ..policy()
    };
    uneven.world.mutate(Mutation::SetPolicy {
        volume: VOLUME,
        policy,
    });
    uneven.run(3 * DELAY_S);
    uneven.world.cluster.now_ms += JOB_DEADLINE_MS / 2;
    uneven.world.mutate(Mutation::ReleaseDatafiles {
        volume: VOLUME,
        epoch: uneven.world.epoch,
        datafiles: vec![DatafileId(40)],
    });
    for _ in 0..2 {
        uneven.run(3 * DELAY_S);
        assert_eq!(uneven.jobs, 0);
        assert!(uneven.waiting_for().contains("re-encoding"));
        uneven.world.cluster.now_ms += JOB_DEADLINE_MS / 2;
    }
    uneven.settle();
    assert!(uneven.percent(2) >= 15.0);
}

/// A backend to which every move failed stayed the emptiest, so it was chosen again and again.
#[test]
fn a_failing_target_is_named_and_does_not_hold_up_the_others() {
    let mut uneven = UnevenWorld::with_new_disks();
    uneven.broken = Some(BackendId(2));
    uneven.run(20 * DELAY_S);
    for id in [4, 6, 8] {
        assert!(uneven.percent(id) >= 15.0, "backend {id}");
    }
    let cause = uneven.waiting_for();
    assert!(
        cause.contains("disk 2 failed: the disk is read-only"),
        "{cause}"
    );
    uneven.broken = None;
    uneven.settle();
    assert!(uneven.percent(2) >= 15.0);
}

/// The backends were not measured during an outage, so the status did not say why a new disk stayed empty.
#[test]
fn a_hold_that_exists_from_the_start_is_shown() {
    let mut uneven = UnevenWorld::new(&[1_000; 8]);
    uneven.world.failed.insert(BackendId(8));
    uneven.run(3 * DELAY_S);
    assert_eq!(uneven.status(), None);
    uneven.fill(40, &[1, 3, 5, 7], 10 * MIB);
    uneven.run(3 * DELAY_S);
    assert_eq!(uneven.status().unwrap().spread_points, 40);
    assert!(uneven.waiting_for().contains("all disks"));
    assert_eq!(uneven.jobs, 0);
}

#[test]
fn an_unimprovable_cluster_is_searched_once_until_a_backend_changes() {
    // The backends of the second location are much larger, but each location must hold half of every datafile.
    let mut uneven = UnevenWorld::new(&[1_000, 1_000, 9_000, 9_000, 1_000, 1_000, 9_000, 9_000]);
    uneven.fill(40, &[1, 3, 5, 7], 10 * MIB);
    uneven.fill(40, &[2, 4, 6, 8], 10 * MIB);
    uneven.run(1);
    assert!(uneven.status().is_some());
    uneven.settle();
    uneven.fill(1, &[1, 3, 5, 7], 10 * MIB);
    for _ in 0..10 * DELAY_S {
        uneven.run(1);
        assert_eq!(uneven.status(), None);
    }
    assert_eq!(uneven.jobs, 0);
    uneven.resize(2, 3_000 * MIB);
    uneven.settle();
    assert!(uneven.percent(1) < 25.0);
}

#[test]
fn a_backend_takes_only_its_share_of_what_its_disk_offers() {
    let mut uneven = UnevenWorld::with_new_disks();
    uneven.resize(2, 1_000_000 * MIB);
    // The first backend has 400 MiB of this disk already.
    uneven.shared_disks.insert(AgentId(1), 450 * MIB);
    uneven.settle();
    assert!(uneven.kept_bytes(BackendId(2)) < 300 * MIB);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: RngSeed::Fixed(35), ..ProptestConfig::default() })]

    /// [`UnevenWorld::advance_jobs`] checks that no move lowers what a datafile survives, and that every move makes the
    /// backends more even, makes room for more data, or spreads a datafile that is weaker than new ones.
    #[test]
    fn backends_end_within_ten_points_where_the_policy_allows(
        capacities_mib in prop::collection::vec(1_000u64..4_000, 8),
        other_mib in prop::collection::vec(prop_oneof![3 => Just(0u64), 1 => 0u64..300], 8),
        fillings in prop::collection::vec((1u64..16, 0usize..6, 0usize..6, 1u64..11), 1..5),
        lag_s in 0usize..4,
        disk_mib in prop::option::weighted(0.3, 2_000u64..4_000),
    ) {
        const PAIRS: [[u64; 2]; 6] = [[1, 2], [1, 5], [1, 6], [2, 5], [1, 1], [5, 5]];
        let mut uneven = UnevenWorld::new(&capacities_mib);
        uneven.lag_s = lag_s;
        uneven.other_bytes = (1..).map(BackendId).zip(other_mib.iter().map(|mib| mib * MIB)).collect();
        uneven.shared_disks.extend(disk_mib.map(|mib| (AgentId(1), mib * MIB)));
        for (datafiles, first, second, shard_mib) in fillings {
            let backends = [PAIRS[first], PAIRS[second].map(|id| id + 2)].concat();
            uneven.fill(datafiles, &backends, shard_mib * MIB);
        }
        uneven.settle();
        prop_assert!(uneven.jobs as u64 <= 4 * uneven.datafiles, "{} moves", uneven.jobs);
        let backends = uneven.backends();
        for (source, target) in backends.iter().flat_map(|one| backends.iter().map(move |other| (one, other))) {
            let gap = uneven.percent(source.id.0) - uneven.percent(target.id.0);
            let is_limited = uneven.shared_disks.contains_key(&target.agent);
            prop_assert!(
                gap <= 10.001 || is_limited || !uneven.could_move(source.id, target.id),
                "backend {} is {gap} points fuller than backend {}", source.id, target.id
            );
        }
    }
}
