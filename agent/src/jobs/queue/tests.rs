#![expect(clippy::unwrap_used, reason = "tests")]
use super::*;
use crate::testing::record;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

fn rebuild(datafile: u64, shard: u32, to: u64, data: u32) -> ShardJob {
    ShardJob::Rebuild(RebuildJob {
        record: record(datafile, data),
        shard,
        to: BackendId(to),
    })
}

fn delete(datafile: u64, shard: u32, backend: u64) -> ShardJob {
    ShardJob::Delete {
        backend: BackendId(backend),
        record: record(datafile, 4),
        shard,
    }
}

fn started(actions: &[JobAction]) -> Vec<(JobId, ShardJob)> {
    actions
        .iter()
        .filter_map(|action| match action {
            JobAction::Start { ticket, job, .. } => Some((*ticket, job.clone())),
            _ => None,
        })
        .collect()
}

#[test]
fn a_repeated_order_is_not_started_twice() {
    let mut queue = JobQueue::new(JobLimits::default());
    assert_eq!(
        started(&queue.step(JobEvent::Ordered(rebuild(1, 0, 9, 4)))).len(),
        1
    );
    assert_eq!(queue.step(JobEvent::Ordered(rebuild(1, 0, 9, 4))), vec![]);
    assert_eq!(queue.len(), (0, 1));
}

#[test]
fn a_deletion_cancels_the_rebuild_on_the_same_backend_and_waits_for_it() {
    let mut queue = JobQueue::new(JobLimits::default());
    let (ticket, _) = started(&queue.step(JobEvent::Ordered(rebuild(1, 0, 9, 4))))[0].clone();
    assert_eq!(
        queue.step(JobEvent::Ordered(delete(1, 0, 9))),
        vec![JobAction::Cancel { ticket }]
    );
    let actions = queue.step(JobEvent::Ended {
        ticket,
        outcome: JobOutcome::Cancelled,
    });
    assert_eq!(started(&actions)[0].1, delete(1, 0, 9));
}

/// A cancelled rebuild sent no answer, so metad counted it as running until its deadline ten minutes later.
#[test]
fn a_rebuild_that_is_replaced_by_a_deletion_is_answered() {
    let limits = JobLimits {
        rebuilds_max: 1,
        ..JobLimits::default()
    };
    let mut queue = JobQueue::new(limits);
    let refused = |actions: &[JobAction], datafile| {
        actions.iter().any(|action| {
            matches!(action, JobAction::Answer(AgentReport::RebuildDone { datafile: of, error: Some(_), .. })
                if *of == DatafileId(datafile))
        })
    };
    let (ticket, _) = started(&queue.step(JobEvent::Ordered(rebuild(1, 0, 9, 4))))[0].clone();
    queue.step(JobEvent::Ordered(rebuild(2, 0, 9, 4)));
    assert!(refused(&queue.step(JobEvent::Ordered(delete(2, 0, 9))), 2));
    assert!(!refused(&queue.step(JobEvent::Ordered(delete(1, 0, 9))), 1));
    let outcome = JobOutcome::Cancelled;
    assert!(refused(&queue.step(JobEvent::Ended { ticket, outcome }), 1));
}

#[test]
fn a_rebuild_that_is_too_large_for_the_limit_runs_alone() {
    let limits = JobLimits {
        bytes_max: 1,
        ..JobLimits::default()
    };
    let mut queue = JobQueue::new(limits);
    let first = started(&queue.step(JobEvent::Ordered(rebuild(1, 0, 9, 16))));
    assert_eq!(first.len(), 1);
    assert_eq!(
        started(&queue.step(JobEvent::Ordered(rebuild(2, 0, 9, 16)))).len(),
        0
    );
    let outcome = JobOutcome::Failed {
        error: "disk full".into(),
    };
    let actions = queue.step(JobEvent::Ended {
        ticket: first[0].0,
        outcome,
    });
    assert!(matches!(
        &actions[0],
        JobAction::Answer(AgentReport::RebuildDone { error: Some(error), .. }) if error == "disk full"
    ));
    assert_eq!(started(&actions).len(), 1);
}

#[test]
fn a_lost_session_drops_waiting_jobs_and_keeps_running_ones() {
    let limits = JobLimits {
        rebuilds_max: 1,
        ..JobLimits::default()
    };
    let mut queue = JobQueue::new(limits);
    queue.step(JobEvent::Ordered(rebuild(1, 0, 9, 4)));
    queue.step(JobEvent::Ordered(rebuild(2, 0, 9, 4)));
    assert_eq!(queue.len(), (1, 1));
    queue.step(JobEvent::SessionLost);
    assert_eq!(queue.len(), (0, 1));
}

#[derive(Debug, Clone)]
enum Do {
    Order(ShardJob),
    End(usize, bool),
    Lose,
}

fn any_do() -> impl Strategy<Value = Do> {
    prop_oneof![
        4 => (1..5u64, 0..3u32, 8..10u64, prop_oneof![Just(2u32), Just(4), Just(16)])
            .prop_map(|(datafile, shard, to, data)| Do::Order(rebuild(datafile, shard, to, data))),
        2 => (1..5u64, 0..3u32, 8..10u64)
            .prop_map(|(datafile, shard, to)| Do::Order(delete(datafile, shard, to))),
        4 => (any::<usize>(), any::<bool>()).prop_map(|(which, good)| Do::End(which, good)),
        1 => Just(Do::Lose),
    ]
}

/// A simple model: the orders of metad in a plain list, newest last, without limits.
#[derive(Default)]
struct Model {
    orders: Vec<ShardJob>,
    running: BTreeMap<JobId, (ShardJob, bool)>,
}

impl Model {
    fn order(&mut self, job: &ShardJob) {
        if self
            .running
            .values()
            .any(|(running, cancelled)| !cancelled && running.same_order(job))
        {
            return;
        }
        for (running, cancelled) in self.running.values_mut() {
            *cancelled |= conflicts(running, job);
        }
        if let Some(place) = self.orders.iter().position(|order| order.same_order(job)) {
            self.orders[place] = job.clone();
        } else {
            self.orders.retain(|order| !conflicts(order, job));
            self.orders.push(job.clone());
        }
    }
}

fn conflicts(old: &ShardJob, new: &ShardJob) -> bool {
    old.key() == new.key()
        && (old.is_rebuild() && new.is_rebuild() || old.backend() == new.backend())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]
    #[test]
    fn the_queue_behaves_like_a_plain_list_of_orders(steps in prop::collection::vec(any_do(), 1..80)) {
        let limits = JobLimits { rebuilds_max: 2, deletions_max: 1, bytes_max: 60 << 20, job_bytes_max: 40 << 20 };
        let mut queue = JobQueue::new(limits);
        let mut model = Model::default();
        // Rebuilds for whose answers metad waits.
        let mut unanswered = BTreeSet::new();
        let mut steps = steps;
        // At the end, all jobs complete, so that none may be left over.
        steps.extend((0..200).map(|_| Do::End(0, true)));
        for step in steps {
            let actions = match step {
                Do::Order(job) => {
                    model.order(&job);
                    if job.is_rebuild() {
                        unanswered.insert((job.key().datafile, job.key().shard));
                    }
                    queue.step(JobEvent::Ordered(job))
                }
                Do::Lose => {
                    model.orders.clear();
                    unanswered.clear();
                    queue.step(JobEvent::SessionLost)
                }
                Do::End(which, good) => {
                    let tickets: Vec<JobId> = model.running.keys().copied().collect();
                    if tickets.is_empty() { continue }
                    let ticket = tickets[which % tickets.len()];
                    let (job, cancelled) = model.running.remove(&ticket).unwrap();
                    let outcome = match (&job, good, cancelled) {
                        (_, _, true) => JobOutcome::Cancelled,
                        (ShardJob::Rebuild(_), true, _) => JobOutcome::Rebuilt { bytes: 1 },
                        (ShardJob::Delete { .. }, true, _) => JobOutcome::Deleted,
                        _ => JobOutcome::Failed { error: "x".into() },
                    };
                    let actions = queue.step(JobEvent::Ended { ticket, outcome });
                    let answered = actions.iter().any(|action| matches!(action, JobAction::Answer(_)));
                    prop_assert!(cancelled || answered == (good || job.is_rebuild()));
                    actions
                }
            };
            for action in actions {
                match action {
                    JobAction::Start { ticket, job, window_rows } => {
                        prop_assert!(window_rows >= 1);
                        let place = model.orders.iter().position(|order| *order == job);
                        prop_assert!(place.is_some(), "started a job that was not ordered: {job:?}");
                        let before = model.orders.iter().take(place.unwrap()).filter(|order| order.key() == job.key())
                            .count();
                        prop_assert_eq!(before, 0, "an older order about the shard waits");
                        model.orders.remove(place.unwrap());
                        prop_assert!(model.running.values().all(|(running, _)| running.key() != job.key()));
                        model.running.insert(ticket, (job, false));
                    }
                    JobAction::Cancel { ticket } => prop_assert!(model.running[&ticket].1),
                    JobAction::Answer(AgentReport::RebuildDone { datafile, shard, .. }) => {
                        unanswered.remove(&(datafile, shard));
                    }
                    JobAction::Answer(_) => {}
                }
            }
            let rebuilds: Vec<&ShardJob> = model.running.values().map(|(job, _)| job).filter(|job| job.is_rebuild())
                .collect();
            prop_assert!(rebuilds.len() <= 2);
            prop_assert!(model.running.len() - rebuilds.len() <= 1);
            let bytes: u64 = rebuilds.iter().map(|job| queue.window(job).1).sum();
            prop_assert!(bytes <= limits.bytes_max || rebuilds.len() == 1);
            prop_assert_eq!(queue.len(), (model.orders.len(), model.running.len()));
            prop_assert!(model.orders.is_empty() || !model.running.is_empty(), "idle although there is work");
        }
        prop_assert_eq!(queue.len(), (0, 0));
        prop_assert!(unanswered.is_empty(), "never answered: {unanswered:?}");
    }
}
