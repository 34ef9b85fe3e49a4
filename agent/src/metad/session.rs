//! The session with the leader of metad: sends heartbeats and reports, receives orders, and reconnects when it ends.
//!
//! Invariants: the rest of the agent works without a session; pauses between attempts are randomized and grow to a
//! limit, so that agents do not all reconnect at once; reports that could not be sent are dropped, because a new leader
//! orders the same jobs again.

use crate::backends::OwnBackend;
use crate::backends::reachability::CheckResults;
use crate::metad::{MetadApi, MetadSession};
use futures::future::join_all;
use qsfs_proto::api::{AddressCheck, AgentOrder, AgentReport, BackendFacts, ClusterSettings};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::clock;
use qsfs_zstor::id::{AgentId, BackendId};
use rand::Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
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
            tokio::time::sleep(backoff.next_pause().mul_f64(spread)).await;
        }
    }

    /// Sends reports and receives orders until the session ends. Returns why it ended.
    async fn exchange(&mut self, mut session: MetadSession, backoff: &mut Backoff) -> String {
        let mut heartbeat_ms = self.heartbeat_ms();
        let mut ticks = ticks(heartbeat_ms);
        // A deletion was reported after the last heartbeat.
        let mut freed = false;
        let mut repetitions = Repetitions::default();
        let mut told_paths = Vec::new();
        loop {
            let report = tokio::select! {
                _ = ticks.tick() => {
                    freed = false;
                    let mut facts = self.facts().await;
                    let checks = self.checks();
                    if repetitions.is_spare(&facts, &checks) && self.may_skip_heartbeats() {
                        continue;
                    }
                    leave_out_known_paths(&mut facts, &mut told_paths);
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
                    if heartbeat_ms != self.heartbeat_ms() {
                        heartbeat_ms = self.heartbeat_ms();
                        ticks = self::ticks(heartbeat_ms);
                    }
                    continue;
                }
                () = self.renewed.notified() => return "a new certificate is in use".to_owned(),
            };
            if matches!(report, AgentReport::ShardDeleted { .. }) && !freed {
                freed = true;
                if Duration::from_millis(heartbeat_ms) > FREED_HEARTBEAT {
                    ticks.reset_after(FREED_HEARTBEAT);
                }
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

    fn heartbeat_ms(&mut self) -> u64 {
        let settings = self.settings.borrow_and_update();
        settings.as_ref().map_or_else(
            || ClusterSettings::default().heartbeat_ms,
            |settings| settings.heartbeat_ms,
        )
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
        let mut all = join_all(self.backends.iter().map(OwnBackend::facts)).await;
        // All facts are sent together, so each may be as old as the slowest probe.
        let age_ms = clock::millis(began.elapsed());
        for facts in &mut all {
            facts.age_ms = Some(facts.age_ms.unwrap_or(0) + age_ms);
        }
        all
    }
}

/// Counts consecutive identical heartbeats, so that an idle agent can leave out every second heartbeat.
#[derive(Debug, Default)]
struct Repetitions {
    said: (Vec<BackendFacts>, Vec<AddressCheck>),
    count: u64,
}

impl Repetitions {
    /// Notes the next heartbeat, and returns whether it may be left out. The first repetition is always sent: it shows
    /// writers that the free space includes all that they have stored.
    fn is_spare(&mut self, facts: &[BackendFacts], checks: &[AddressCheck]) -> bool {
        let without_age = |facts: &BackendFacts| BackendFacts {
            age_ms: None,
            ..facts.clone()
        };
        let said = (facts.iter().map(without_age).collect(), checks.to_vec());
        self.count = if said == self.said { self.count + 1 } else { 0 };
        self.said = said;
        self.count > 0 && self.count.is_multiple_of(2)
    }
}

/// Removes the paths that an earlier heartbeat of this session has told. The leader remembers them.
fn leave_out_known_paths(facts: &mut [BackendFacts], told: &mut Vec<BackendId>) {
    for facts in facts {
        match told.contains(&facts.backend) {
            true => facts.path.clear(),
            false => told.push(facts.backend),
        }
    }
}

/// Heartbeat timer. The first tick is immediate, so that metad learns the state of the backends when the session
/// starts.
fn ticks(heartbeat_ms: u64) -> tokio::time::Interval {
    let period = Duration::from_millis(heartbeat_ms).max(HEARTBEAT_MIN);
    let mut ticks = interval_at(Instant::now(), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn news_are_always_sent_and_two_heartbeats_in_a_row_are_never_left_out() {
        let mut repetitions = Repetitions::default();
        let mut age_ms = 0;
        let spare = [7, 7, 7, 7, 7, 7, 8, 9, 9, 9].map(|free_bytes| {
            age_ms += 1;
            let facts = BackendFacts {
                free_bytes,
                age_ms: Some(age_ms),
                ..BackendFacts::default()
            };
            u8::from(repetitions.is_spare(&[facts], &[]))
        });
        assert_eq!(spare, [0, 0, 1, 0, 1, 0, 0, 0, 0, 1]);
    }
}
