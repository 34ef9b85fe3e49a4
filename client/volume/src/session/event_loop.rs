//! The event loop of a session: decides when datafiles are sealed, pushed and evicted, and when a checkpoint is taken.
//!
//! ```text
//! store --event--> [ loop ] --notify--> push queue
//!                   |    ^
//!              job  v    | ended
//!              blocking threads: make room, evict, seal, checkpoint, compact
//! ```
//!
//! The loop itself never blocks. At most one job of each kind runs at a time. If a job is requested while it runs, it
//! runs again afterwards.

use super::maintenance::{RestingBackends, RoutineWork};
use super::mount::Mount;
use super::role::Role;
use crate::push::transfer::TransferContext;
use crate::store::usage::now_us;
use crate::store::{StoreEvent, StoreEvents};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// Time between two refreshes of what is known of the backends. The cache is checked at the same interval.
const REFRESH_EVERY: Duration = Duration::from_secs(10);
/// While a write waits for room on the backends, their free space is requested again after this time.
const WAITING_REFRESH_AFTER: Duration = Duration::from_secs(1);
/// The age at which an idle mount refreshes its list of backends. This applies only while the backends have plenty of
/// room.
const IDLE_REFRESH_AFTER: Duration = Duration::from_secs(25);
/// The same while the whole cluster is idle. Only other programs on the disks of the backends then take space.
const IDLE_CLUSTER_REFRESH_AFTER: Duration = Duration::from_secs(115);

/// Time limit for asking metad whether extents may be joined.
const JOIN_PERMIT_WAIT_MAX: Duration = Duration::from_secs(10);

/// What the loop reacts to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MountEvent {
    /// The loop begins. A mount that is to close a gap in the journal begins with a checkpoint.
    Start {
        checkpoint_wanted: bool,
    },
    Store(StoreEvent),
    Ended(MountJob),
    /// [`REFRESH_EVERY`] passed.
    Tick(RoutineWork),
}

/// A job that the loop runs on a blocking thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MountJob {
    /// Evict datafiles for a write that found no space.
    MakeRoom,
    /// Bring the cache back to its limit.
    Evict,
    /// Evict copies that no file uses.
    TidyCache,
    /// Evict copies that are too old.
    EvictOld,
    Seal,
    /// Take a checkpoint if one is due.
    Checkpoint,
    /// Make and remove scheduled snapshots.
    Snapshots,
    /// Reclaim the space of dead data, if compaction is due.
    Compact,
    /// Refresh what is known of the backends, and retry reads of the local disk that failed.
    Refresh,
}

/// An action that the loop takes in response to an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FollowUp {
    /// Wake the push queue, so that it checks the store for work.
    NotifyPusher,
    /// Renew the lease now, so that metad learns of the trouble at once.
    Report,
    Run(MountJob),
}

/// Which jobs run, and which are to run again afterwards.
#[derive(Debug, Default)]
struct JobSchedule {
    running: BTreeSet<MountJob>,
    again: BTreeSet<MountJob>,
}

impl JobSchedule {
    /// Updates the schedule for an event, and returns the actions to take now.
    fn step(&mut self, event: MountEvent) -> Vec<FollowUp> {
        use FollowUp::{NotifyPusher, Report, Run};
        let wanted = match event {
            MountEvent::Start {
                checkpoint_wanted: true,
            } => vec![Run(MountJob::Checkpoint)],
            MountEvent::Start { .. } => Vec::new(),
            MountEvent::Store(StoreEvent::Failed) => vec![NotifyPusher, Report],
            MountEvent::Store(StoreEvent::Resumed) => vec![NotifyPusher],
            MountEvent::Store(StoreEvent::SpaceWanted) => {
                vec![
                    Run(MountJob::MakeRoom),
                    Run(MountJob::Compact),
                    Run(MountJob::Refresh),
                    Report,
                ]
            }
            MountEvent::Store(StoreEvent::Sealed) => {
                vec![
                    NotifyPusher,
                    Run(MountJob::Evict),
                    Run(MountJob::Checkpoint),
                ]
            }
            MountEvent::Store(StoreEvent::SealDue) => vec![Run(MountJob::Seal)],
            MountEvent::Store(StoreEvent::Committed) => {
                vec![Run(MountJob::Evict), Run(MountJob::Compact)]
            }
            MountEvent::Store(StoreEvent::Unreadable) => vec![Report],
            MountEvent::Tick(routine) => {
                let mut jobs = vec![
                    Run(MountJob::Refresh),
                    Run(MountJob::TidyCache),
                    Run(MountJob::EvictOld),
                    Run(MountJob::Evict),
                    Run(MountJob::Snapshots),
                ];
                jobs.extend(routine.should_push.then_some(Run(MountJob::Seal)));
                jobs.extend(routine.may_compact.then_some(Run(MountJob::Compact)));
                jobs.extend(
                    routine
                        .has_come_to_rest
                        .then_some(Run(MountJob::Checkpoint)),
                );
                jobs
            }
            MountEvent::Ended(job) => {
                self.running.remove(&job);
                let again = self.again.remove(&job);
                again.then_some(Run(job)).into_iter().collect()
            }
        };
        let starts = |action: &FollowUp| match action {
            Run(job) if !self.running.insert(*job) => {
                self.again.insert(*job);
                false
            }
            _ => true,
        };
        wanted.into_iter().filter(starts).collect()
    }
}

/// The task that turns the events of the local store and of a timer into jobs, and runs them.
pub(super) struct EventLoop {
    mount: Arc<Mount>,
    context: TransferContext,
    events: StoreEvents,
}

impl EventLoop {
    pub(super) fn new(mount: &Arc<Mount>, context: &TransferContext, events: StoreEvents) -> Self {
        Self {
            mount: Arc::clone(mount),
            context: context.clone(),
            events,
        }
    }

    /// Returns the age up to which the cached list of backends is used without a refresh.
    fn backends_max_age(&self) -> Duration {
        let TransferContext {
            backends, store, ..
        } = &self.context;
        if self.mount.compaction.volume_store.wanted_bytes(false) > 0 {
            return WAITING_REFRESH_AFTER;
        }
        // A writer with unpushed changes must learn soon that a member of its tail has failed.
        let is_idle = !store.backlog().status().moving && store.at_risk().bytes == 0;
        match is_idle && !backends.is_short_of_room(self.context.policy().geometry) {
            true if backends.is_list_current() => IDLE_CLUSTER_REFRESH_AFTER,
            true => IDLE_REFRESH_AFTER,
            false => REFRESH_EVERY / 2,
        }
    }

    fn routine_work(&self, resting: &mut RestingBackends) -> RoutineWork {
        let backends = &self.context.backends;
        let count = *backends.resting.lock();
        let is_short = count > 0 && backends.is_short_of_room(self.context.policy().geometry);
        let mut work = resting.step(count, is_short, Instant::now());
        work.should_push = work.should_push && self.mount.store.at_risk().bytes > 0;
        work.has_come_to_rest = self
            .mount
            .has_come_to_rest(work.may_compact, Instant::now());
        work
    }

    /// Runs until cancelled, and then waits for the running jobs to finish.
    pub(super) async fn run(mut self, cancelled: CancellationToken) -> StoreEvents {
        let mut jobs = JobSchedule::default();
        let mut running = JoinSet::new();
        let mut resting = RestingBackends::new(Instant::now());
        let mut refresh = tokio::time::interval_at(Instant::now() + REFRESH_EVERY, REFRESH_EVERY);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut event = MountEvent::Start {
            checkpoint_wanted: self.mount.checkpoint_wanted.load(Ordering::Acquire),
        };
        loop {
            for action in jobs.step(event) {
                match action {
                    FollowUp::NotifyPusher => self.mount.notify_pusher(),
                    FollowUp::Report => self.context.epoch.renew_now(),
                    FollowUp::Run(job) => {
                        let mount = Arc::clone(&self.mount);
                        let context = self.context.clone();
                        let max_age = self.backends_max_age();
                        let cancelled = cancelled.clone();
                        running.spawn(async move {
                            if job == MountJob::Refresh {
                                // A failure does no harm: callers that need fresh data refresh it themselves.
                                let refresh = context.backends.refresh(max_age);
                                let _ = cancelled.run_until_cancelled(refresh).await;
                            }
                            run(job, mount, &context, cancelled).await;
                            job
                        });
                    }
                }
            }
            event = tokio::select! {
                biased;
                () = cancelled.cancelled() => break,
                Some(Ok(job)) = running.join_next() => MountEvent::Ended(job),
                event = self.events.recv() => MountEvent::Store(event),
                _ = refresh.tick() => MountEvent::Tick(self.routine_work(&mut resting)),
            };
        }
        while running.join_next().await.is_some() {}
        self.events
    }
}

/// Returns the time against which the age of copies is measured, or `None` if no copy may be evicted for its age,
/// for example because it could not be fetched again.
pub(super) async fn time_for_ageing(mount: &Mount, context: &TransferContext) -> Option<u64> {
    if mount.cache.max_age().is_none() || mount.role.get().is_offline() {
        return None;
    }
    // Only an answer after this time counts: a machine that wakes from sleep may have lost its network, although its
    // last poll seems recent.
    let asked_us = now_us();
    let answer = context
        .cluster
        .volume_after_earlier_reads(context.volume)
        .await;
    answer.is_ok().then_some(asked_us)
}

async fn run(
    job: MountJob,
    mount: Arc<Mount>,
    context: &TransferContext,
    cancelled: CancellationToken,
) {
    let mut ageing_us = None;
    if job == MountJob::EvictOld {
        let asking = time_for_ageing(&mount, context);
        ageing_us = cancelled.run_until_cancelled(asking).await.flatten();
    }
    if job == MountJob::Compact && mount.compaction.wants_join_permit() {
        let asking = context.cluster.mounts_can_replay_joins(context.volume);
        // Without an answer, the other work of compaction goes on, and the question is asked again.
        let answer =
            cancelled.run_until_cancelled(tokio::time::timeout(JOIN_PERMIT_WAIT_MAX, asking));
        if let Some(Ok(Ok(true))) = answer.await {
            mount.compaction.permit_joins();
        }
    }
    let work = move || match job {
        MountJob::MakeRoom => mount.cache.make_room(),
        MountJob::Evict => mount.cache.enforce_limit(),
        MountJob::EvictOld => {
            if let Some(at_us) = ageing_us {
                mount.cache.evict_old(at_us);
            }
        }
        // An offline follower lacks the changes that it had from the tail, so data may only seem to be unused.
        MountJob::TidyCache if mount.role.get() == Role::Offline => {}
        MountJob::TidyCache => mount.cache.tidy(mount.filesystem.namespace(), &cancelled),
        MountJob::Seal => mount.seal(),
        MountJob::Checkpoint => mount.take_due_checkpoint(&cancelled),
        MountJob::Snapshots => mount.keep_snapshots(&cancelled),
        MountJob::Compact => mount.compact(&cancelled),
        MountJob::Refresh => mount.store.retry_unreadable(),
    };
    if let Err(error) = tokio::task::spawn_blocking(work).await {
        tracing::error!(?job, %error, "a job of the mount ended early");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_requested_while_it_runs_is_started_again_when_it_ends() {
        let mut jobs = JobSchedule::default();
        let due = MountEvent::Store(StoreEvent::SealDue);
        assert_eq!(jobs.step(due), [FollowUp::Run(MountJob::Seal)]);
        assert_eq!(jobs.step(due), []);
        assert_eq!(jobs.step(due), []);
        // A job of another kind does not wait for the running job.
        let wanted = jobs.step(MountEvent::Store(StoreEvent::Unreadable));
        assert_eq!(wanted, [FollowUp::Report]);
        assert_eq!(
            jobs.step(MountEvent::Ended(MountJob::Seal)),
            [FollowUp::Run(MountJob::Seal)]
        );
        assert_eq!(jobs.step(MountEvent::Ended(MountJob::Seal)), []);
        assert_eq!(jobs.step(due), [FollowUp::Run(MountJob::Seal)]);
    }
}
