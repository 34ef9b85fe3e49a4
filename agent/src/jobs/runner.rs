//! Runs the jobs that metad orders: passes orders to the job queue, starts what it says, and sends the results back.

use crate::jobs::rebuild::Rebuilder;
use crate::jobs::reencode::ObjectReencoder;
use crate::jobs::{JobAction, JobEvent, JobId, JobLimits, JobOutcome, JobQueue, ShardJob};
use crate::metad::session::SessionEvent;
use qsfs_proto::api::{AgentOrder, AgentReport, ClusterSettings};
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::BackendId;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Time between two checks for fetched data that is no longer needed.
const TIDY_EVERY: Duration = Duration::from_secs(4);

/// Task that handles the events of the session.
pub(crate) struct JobRunner {
    pub(crate) rebuilder: Arc<Rebuilder>,
    pub(crate) events: mpsc::Receiver<SessionEvent>,
    pub(crate) reports: mpsc::Sender<AgentReport>,
    pub(crate) settings: watch::Sender<Option<ClusterSettings>>,
    /// Starts the scrub of a backend. Each channel holds one order, because several pending orders would have the
    /// effect of one.
    pub(crate) scrub_orders: BTreeMap<BackendId, mpsc::Sender<()>>,
    /// Directory for temporary files.
    pub(crate) spool_dir: PathBuf,
    pub(crate) shutdown: CancellationToken,
}

impl JobRunner {
    /// Runs until shutdown. Running jobs are then dropped, with the same result as a crash.
    pub(crate) async fn run(mut self, limits: JobLimits) {
        let mut queue = JobQueue::new(limits);
        qsfs_metrics::gauges::AGENT_JOBS.set([], 0);
        let mut running = JoinSet::new();
        let mut cancels = BTreeMap::new();
        let mut reencoding = JoinSet::new();
        let stores = Arc::clone(&self.rebuilder.stores);
        let reencoder = Arc::new(ObjectReencoder::new(stores, self.spool_dir.clone()));
        let mut tidying =
            std::pin::pin!(tidy_up(Arc::clone(&self.rebuilder), Arc::clone(&reencoder)));
        // Unsent answers. None may be lost when the channel is full, because metad waits for it. There are at most as
        // many as orders in a session.
        let mut answers = VecDeque::new();
        loop {
            let event = tokio::select! {
                () = self.shutdown.cancelled() => return,
                () = &mut tidying => return,
                free = self.reports.reserve(), if !answers.is_empty() => {
                    match (free, answers.pop_front()) {
                        (Ok(free), Some(answer)) => free.send(answer),
                        _ => return,
                    }
                    continue;
                }
                event = self.events.recv() => match event {
                    Some(SessionEvent::Order(order)) => match self.handle_order(order, &reencoder, &mut reencoding) {
                        Some(job) => JobEvent::Ordered(job),
                        None => continue,
                    },
                    Some(SessionEvent::Lost) => {
                        // Nobody waits for the answers any more; the next leader orders again.
                        answers.clear();
                        reencoding.abort_all();
                        JobEvent::SessionLost
                    }
                    None => return,
                },
                Some(ended) = reencoding.join_next() => {
                    answers.extend(ended.ok());
                    continue;
                }
                Some(ended) = running.join_next() => {
                    let (ticket, outcome): (JobId, JobOutcome) = ended.expect("a run does not panic");
                    cancels.remove(&ticket);
                    JobEvent::Ended { ticket, outcome }
                }
            };
            let mut actions: VecDeque<JobAction> = queue.step(event).into();
            let jobs = queue.len();
            qsfs_metrics::gauges::AGENT_JOBS.set([], (jobs.0 + jobs.1) as u64);
            while let Some(action) = actions.pop_front() {
                match action {
                    JobAction::Start {
                        ticket,
                        job,
                        window_rows,
                    } => {
                        let cancel = self.shutdown.child_token();
                        cancels.insert(ticket, cancel.clone());
                        let rebuilder = Arc::clone(&self.rebuilder);
                        running.spawn(async move {
                            (ticket, run_job(&rebuilder, &job, window_rows, cancel).await)
                        });
                    }
                    JobAction::Cancel { ticket } => {
                        if let Some(cancel) = cancels.get(&ticket) {
                            cancel.cancel();
                        }
                    }
                    JobAction::Answer(report) => answers.push_back(report),
                }
            }
        }
    }

    /// Handles an order. Returns the job if it needs one.
    fn handle_order(
        &self,
        order: AgentOrder,
        reencoder: &Arc<ObjectReencoder>,
        reencoding: &mut JoinSet<AgentReport>,
    ) -> Option<ShardJob> {
        match order {
            AgentOrder::Reencode { from, to } => {
                // metad orders one re-encoding at a time, so it has given up any earlier re-encoding.
                reencoding.abort_all();
                let reencoder = Arc::clone(reencoder);
                reencoding.spawn(async move { reencoder.run(&from, &to).await });
                None
            }
            AgentOrder::Rebuild(job) => {
                tracing::debug!(
                    volume = %job.record.volume,
                    datafile = %job.record.datafile,
                    shard = job.shard,
                    backend = %job.to,
                    "received a rebuild order"
                );
                Some(ShardJob::Rebuild(job))
            }
            AgentOrder::DeleteShard {
                backend,
                record,
                shard,
            } => Some(ShardJob::Delete {
                backend,
                record,
                shard,
            }),
            AgentOrder::Scrub { backend } => {
                match self.scrub_orders.get(&backend) {
                    Some(scrubber) => drop(scrubber.try_send(())),
                    None => {
                        tracing::warn!(%backend, "ignored an order to scrub a backend that does not belong to this \
                            agent")
                    }
                }
                None
            }
            AgentOrder::Position(order) => {
                self.rebuilder.stores.handler.order_position(order);
                None
            }
            AgentOrder::Settings(settings) => {
                self.settings.send_replace(Some(settings));
                None
            }
            AgentOrder::Backends(backends) => {
                self.rebuilder.stores.update(backends);
                None
            }
        }
    }
}

/// Periodically removes fetched data that is no longer needed. Runs until it is dropped.
async fn tidy_up(rebuilder: Arc<Rebuilder>, reencoder: Arc<ObjectReencoder>) {
    loop {
        next_tick(TIDY_EVERY).await;
        rebuilder.tidy_up().await;
        reencoder.tidy_up();
    }
}

async fn run_job(
    rebuilder: &Rebuilder,
    job: &ShardJob,
    window_rows: u32,
    cancel: CancellationToken,
) -> JobOutcome {
    match job {
        ShardJob::Rebuild(job) => rebuilder.rebuild(job, window_rows, cancel).await,
        ShardJob::Delete {
            backend,
            record,
            shard,
        } => {
            // A deletion is short and safe to complete, so it is not cancelled.
            rebuilder.delete(*backend, record, *shard).await
        }
    }
}
