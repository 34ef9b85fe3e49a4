//! The session with the leader of metad: sends heartbeats and reports, receives orders, and reconnects when it ends.
//!
//! Invariants: the rest of the agent works without a session; pauses between attempts are randomized and grow to a
//! limit, so that agents do not all reconnect at once; reports that could not be sent are dropped, because a new leader
//! orders the same jobs again.

use crate::backends::OwnBackend;
use crate::backends::reachability::CheckResults;
use crate::metad::{MetadApi, MetadSession};
use futures::future::join_all;
use qsfs_proto::api::{
    AddressCheck, AgentOrder, AgentReport, BackendFacts, ClusterSettings, MetadError,
};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::clock;
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::{AgentId, BackendId};
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// First pause after a lost session.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Longest pause between two attempts to open a session.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Shortest time between two heartbeats, whatever the settings say.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);
/// Longest time from the report of a deletion to the next heartbeat, which shows the free space. metad and clients wait
/// for that space.
const FREED_HEARTBEAT: Duration = Duration::from_millis(200);
/// The age of facts is rounded up to a multiple of this, so that the heartbeats of an idle agent are all the same.
const AGE_STEP_MS: u64 = 50;
/// Time after which the session counts as broken when its stream accepts no report.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Event that the session passes to the job runner.
#[derive(Debug)]
pub(crate) enum SessionEvent {
    /// metad sent an order.
    Order(AgentOrder),
    /// The session ended.
    Lost,
}

/// Task that keeps a session with the leader.
pub(crate) struct SessionTask {
    pub(crate) agent: AgentId,
    pub(crate) cluster: Arc<dyn MetadApi>,
    pub(crate) backends: Arc<Vec<OwnBackend>>,
    /// Results of the checks of other agents' addresses, for heartbeats.
    pub(crate) checks: CheckResults,
    pub(crate) settings: watch::Receiver<Option<ClusterSettings>>,
    pub(crate) reports: mpsc::Receiver<AgentReport>,
    pub(crate) events: mpsc::Sender<SessionEvent>,
    /// Notified when the agent has a new certificate. A new session then shows it to metad before the old one expires.
    pub(crate) renewed: Arc<Notify>,
    /// Notified when a disk has a new position. A commit may wait for the heartbeat that shows it.
    pub(crate) positioned: Arc<Notify>,
    pub(crate) shutdown: CancellationToken,
}

impl SessionTask {
    /// Runs until shutdown.
    pub(crate) async fn run(mut self) {
        let shutdown = self.shutdown.clone();
        tokio::select! {
            () = self.run_loop() => {}
            () = shutdown.cancelled() => {}
        }
    }

    async fn run_loop(&mut self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            match self.cluster.session(self.agent).await {
                Ok(session) => {
                    tracing::info!(agent = %self.agent, "session with metad begins");
                    let ended = self.exchange(session, &mut backoff).await;
                    tracing::info!(agent = %self.agent, reason = ended, "session with metad ended");
                    if self.events.send(SessionEvent::Lost).await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::info!(agent = %self.agent, %error, "no session with metad yet")
                }
            }
            // The next leader orders the same jobs again and gets new reports.
            while self.reports.try_recv().is_ok() {}
            let spread = rand::rng().random_range(0.5..1.5);
            sleep(backoff.next_pause().mul_f64(spread)).await;
        }
    }

    /// Sends reports and receives orders until the session ends. Returns why it ended.
    async fn exchange(&mut self, mut session: MetadSession, backoff: &mut Backoff) -> String {
        let mut period = self.heartbeat_period();
        // The first heartbeat is immediate, so that metad learns the state of the backends when the session starts.
        let mut due = pin!(sleep(Duration::ZERO));
        let mut last = LastHeartbeat::default();
        let mut told_names = BTreeMap::new();
        let mut told_tails = BTreeSet::new();
        loop {
            let report = tokio::select! {
                () = &mut due => {
                    let next = [period, 2 * period].map(|pause| next_tick(pause).deadline());
                    let mut facts = self.facts().await;
                    if let Err(error) = self.report_left_tails(&facts, &mut told_tails).await {
                        return error.to_string();
                    }
                    let checks = self.checks();
                    let is_idle = last.is_repeated_by(&facts, &checks) && self.may_skip_heartbeats();
                    due.as_mut().reset(next[usize::from(is_idle)]);
                    leave_out_known_names(&mut facts, &mut told_names);
                    AgentReport::Heartbeat { facts, checks }
                }
                report = self.reports.recv() => match report {
                    Some(report) => report,
                    None => return "the agent stops".to_owned(),
                },
                order = session.orders.recv() => {
                    match order {
                        Some(Ok(order)) => {
                            backoff.reset();
                            if self.events.send(SessionEvent::Order(order)).await.is_err() {
                                return "the agent stops".to_owned();
                            }
                        }
                        Some(Err(error)) => return error.to_string(),
                        None => return "the leader closed it".to_owned(),
                    }
                    continue;
                }
                changed = self.settings.changed() => {
                    if changed.is_err() {
                        return "the agent stops".to_owned();
                    }
                    if period != self.heartbeat_period() {
                        period = self.heartbeat_period();
                        due.as_mut().reset(Instant::now());
                    }
                    continue;
                }
                () = self.positioned.notified() => {
                    due.as_mut().reset(Instant::now());
                    continue;
                }
                () = self.renewed.notified() => return "a new certificate is in use".to_owned(),
            };
            if matches!(report, AgentReport::ShardDeleted { .. }) {
                let soon = due.deadline().min(Instant::now() + FREED_HEARTBEAT);
                due.as_mut().reset(soon);
            }
            if session
                .reports
                .send_timeout(report, SEND_TIMEOUT)
                .await
                .is_err()
            {
                return "the stream accepts no reports".to_owned();
            }
        }
    }

    /// Must come before the first heartbeat of a session that calls a backend healthy. After a takeover, the leader
    /// then searches that backend, and takes no such report afterwards.
    async fn report_left_tails(
        &self,
        facts: &[BackendFacts],
        reported: &mut BTreeSet<BackendId>,
    ) -> Result<(), MetadError> {
        let is_healthy = |id| facts.iter().any(|one| one.backend == id && one.healthy);
        let mut due = Vec::from_iter(self.backends.iter());
        due.retain(|backend| is_healthy(backend.id) && reported.insert(backend.id));
        let reports = due.iter().map(|backend| {
            let segments = backend.probe.tail_segments();
            self.cluster.report_left_tails(backend.id, segments)
        });
        for error in join_all(reports).await.into_iter().filter_map(Result::err) {
            if matches!(error, MetadError::NoQuorum(_) | MetadError::Unreachable(_)) {
                return Err(error);
            }
            // A refusal must not keep the backends from serving.
            tracing::warn!(%error, "cannot report the tails from before the last takeover");
        }
        Ok(())
    }

    fn heartbeat_period(&mut self) -> Duration {
        let settings = self.settings.borrow_and_update();
        let heartbeat_ms = settings.as_ref().map_or_else(
            || ClusterSettings::default().heartbeat_ms,
            |settings| settings.heartbeat_ms,
        );
        Duration::from_millis(heartbeat_ms).max(HEARTBEAT_MIN)
    }

    /// Whether every second heartbeat can be left out without any risk that metad marks the backends as suspect.
    fn may_skip_heartbeats(&self) -> bool {
        let settings = self.settings.borrow();
        let is_patient =
            |settings: &ClusterSettings| settings.suspect_after_ms / 4 >= settings.heartbeat_ms;
        settings.as_ref().is_some_and(is_patient)
    }

    fn checks(&self) -> Vec<AddressCheck> {
        self.checks.lock().clone()
    }

    async fn facts(&self) -> Vec<BackendFacts> {
        let began = Instant::now();
        let mut all = crate::backends::shared_space::divide(
            &join_all(self.backends.iter().map(OwnBackend::facts)).await,
        );
        // All facts are sent together, so each may be as old as the slowest probe.
        let age_ms = clock::millis(began.elapsed());
        for facts in &mut all {
            facts.age_ms =
                Some((facts.age_ms.unwrap_or(0) + age_ms + 1).next_multiple_of(AGE_STEP_MS));
        }
        all
    }
}

/// What the last heartbeat has said. After a heartbeat that repeats it, the agent is idle and leaves out the next one.
/// The repetition itself is needed: it shows writers that the free space includes all that they have stored.
#[derive(Debug, Default)]
struct LastHeartbeat(Vec<BackendFacts>, Vec<AddressCheck>);

impl LastHeartbeat {
    /// Notes the next heartbeat, and returns whether it has no news.
    fn is_repeated_by(&mut self, facts: &[BackendFacts], checks: &[AddressCheck]) -> bool {
        let without_age = |facts: &BackendFacts| BackendFacts {
            age_ms: None,
            ..facts.clone()
        };
        let said = Self(facts.iter().map(without_age).collect(), checks.to_vec());
        let before = std::mem::replace(self, said);
        before.0 == self.0 && before.1 == self.1
    }
}

/// Removes the path, the model, the serial number and the place of each backend, if an earlier heartbeat of this
/// session has told the same. The leader remembers them.
fn leave_out_known_names(facts: &mut [BackendFacts], told: &mut BTreeMap<BackendId, [String; 4]>) {
    for facts in facts {
        let names = [&facts.path, &facts.model, &facts.serial, &facts.place].map(String::clone);
        if told.insert(facts.backend, names.clone()) == Some(names) {
            facts.path.clear();
            facts.model.clear();
            facts.serial.clear();
            facts.place.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_idle_once_it_has_repeated_its_news() {
        let mut last = LastHeartbeat::default();
        let mut age_ms = 0;
        let idle = [7, 7, 7, 8, 9, 9].map(|free_bytes| {
            age_ms += 1;
            let facts = BackendFacts {
                free_bytes,
                age_ms: Some(age_ms),
                ..BackendFacts::default()
            };
            u8::from(last.is_repeated_by(&[facts], &[]))
        });
        assert_eq!(idle, [0, 1, 1, 0, 0, 1]);
    }
}
