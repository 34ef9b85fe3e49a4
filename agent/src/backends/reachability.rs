//! Checks whether other agents can be reached at their registered addresses.
//!
//! An agent with a wrong address or behind a firewall still sends heartbeats, but its backends cannot be used. Every
//! address is therefore checked by a few agents, preferably at other locations. All agents compute the same assignment,
//! so the work of one agent does not grow with the cluster. Heartbeats carry the results to metad, which decides
//! whether a backend is down.

use crate::backends::store::BackendStores;
use futures::future::join_all;
use parking_lot::Mutex;
use qsfs_proto::api::{AddressCheck, Backend, ClusterSettings, Intent};
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::AgentId;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Number of agents that check one address.
const CHECKERS: usize = 3;
/// Longest time for one check. A check has a deadline of its own that follows the link, 5 s on a fast network.
const DEADLINE: Duration = Duration::from_secs(40);
/// Number of consecutive failures before an address is reported as unreachable, however long they took.
const FAILURES_MIN: u32 = 3;

/// Newest results, for the next heartbeat.
pub(crate) type CheckResults = Arc<Mutex<Vec<AddressCheck>>>;

/// Order in which agents are assigned to check an address: agents at other locations come first, those on the same node
/// last.
fn rank(checker: &Backend, target: &Backend) -> (bool, bool, u64, AgentId) {
    let same_location = checker.location == target.location;
    let same_node = same_location && checker.node == target.node;
    // The order differs between targets, so that the work is spread evenly.
    let order = (checker.agent.0 ^ target.agent.0).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (same_node, same_location, order, checker.agent)
}

/// The addresses that this agent checks, with one backend for each.
fn assigned_addresses(own: AgentId, backends: &[Backend]) -> Vec<Backend> {
    let serving = || backends.iter().filter(|b| b.intent != Intent::Retire);
    let agents: BTreeMap<AgentId, &Backend> = serving().map(|b| (b.agent, b)).collect();
    let Some(me) = agents.get(&own) else {
        return Vec::new();
    };
    let addresses: BTreeMap<(AgentId, &str), &Backend> = serving()
        .filter(|b| b.agent != own)
        .map(|b| ((b.agent, b.address.endpoint.as_str()), b))
        .collect();
    let is_mine = |target: &&Backend| {
        let mine = rank(me, target);
        let others = agents.values().filter(|other| other.agent != target.agent);
        others.filter(|other| rank(other, target) < mine).count() < CHECKERS
    };
    addresses.into_values().filter(is_mine).cloned().collect()
}

/// Results of the latest checks of one address.
#[derive(Debug)]
struct AddressHistory {
    /// Time of the next check.
    next: Instant,
    /// Whether the last check succeeded.
    reached: bool,
    /// Number of failed checks since the last success.
    failures: u32,
    /// When the first of these failed checks began.
    since: Instant,
    /// The error of the last failed check.
    problem: String,
}

impl AddressHistory {
    fn new(now: Instant) -> Self {
        Self {
            next: now,
            reached: false,
            failures: 0,
            since: now,
            problem: String::new(),
        }
    }

    fn record(&mut self, answer: io::Result<()>, began: Instant, settings: &ClusterSettings) {
        self.reached = answer.is_ok();
        let pause_ms = match answer {
            Ok(()) => {
                self.failures = 0;
                // An agent that has died or is cut off is noticed by its heartbeats, so this need not be quick.
                settings.down_after_ms
            }
            Err(problem) => {
                if self.failures == 0 {
                    self.since = began;
                }
                self.failures += 1;
                self.problem = problem.to_string();
                // Checks soon again, so that the address counts as reachable again quickly.
                settings.heartbeat_ms * 2
            }
        };
        self.next = Instant::now() + Duration::from_millis(pause_ms.max(settings.heartbeat_ms));
    }

    /// Why the address is unreachable; empty when it is reachable, `None` while neither is certain.
    fn verdict(&self, now: Instant, settings: &ClusterSettings) -> Option<&str> {
        let patience = Duration::from_millis(settings.down_after_ms);
        if self.reached {
            Some("")
        } else if self.failures >= FAILURES_MIN && now - self.since >= patience {
            Some(&self.problem)
        } else {
            None
        }
    }
}

/// Task that checks the assigned addresses.
pub(crate) struct ReachabilityChecker {
    pub(crate) agent: AgentId,
    pub(crate) stores: Arc<BackendStores>,
    pub(crate) settings: watch::Receiver<Option<ClusterSettings>>,
    pub(crate) found: CheckResults,
    pub(crate) shutdown: CancellationToken,
}

impl ReachabilityChecker {
    /// Runs until shutdown.
    pub(crate) async fn run(self) {
        let shutdown = self.shutdown.clone();
        tokio::select! {
            () = self.run_loop() => {}
            () = shutdown.cancelled() => {}
        }
    }

    async fn run_loop(self) {
        let mut seen: HashMap<(AgentId, String), AddressHistory> = HashMap::new();
        let name = |target: &Backend| (target.agent, target.address.endpoint.clone());
        let mut backends = Arc::default();
        let mut targets = Vec::new();
        loop {
            let settings = self.settings.borrow().clone().unwrap_or_default();
            let now_listed = self.stores.listed();
            if !Arc::ptr_eq(&now_listed, &backends) {
                backends = now_listed;
                targets = assigned_addresses(self.agent, &backends);
                seen.retain(|known, _| targets.iter().any(|target| name(target) == *known));
            }
            let now = Instant::now();
            let due = targets.iter().filter(|target| {
                let seen = seen
                    .entry(name(target))
                    .or_insert_with(|| AddressHistory::new(now));
                seen.next <= now
            });
            let checks = due.map(|target| {
                let name = name(target);
                let check = self.stores.probe_address(target);
                async move {
                    let late = |_| {
                        let text = format!("no answer within {} s", DEADLINE.as_secs());
                        Err(io::Error::new(io::ErrorKind::TimedOut, text))
                    };
                    (name, timeout(DEADLINE, check).await.unwrap_or_else(late))
                }
            });
            let answers = join_all(checks.collect::<Vec<_>>()).await;
            for (name, answer) in answers {
                if let Some(seen) = seen.get_mut(&name) {
                    seen.record(answer, now, &settings);
                }
            }
            let now = Instant::now();
            let known = seen.iter().filter_map(|((agent, endpoint), seen)| {
                Some(AddressCheck {
                    agent: *agent,
                    endpoint: endpoint.clone(),
                    problem: seen.verdict(now, &settings)?.to_owned(),
                })
            });
            *self.found.lock() = known.collect();
            next_tick(Duration::from_millis(settings.heartbeat_ms.max(50)) * 2).await;
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use qsfs_proto::api::{BackendAddress, Verdict};
    use qsfs_zstor::id::BackendId;

    fn backend(agent: u64, location: u64) -> Backend {
        Backend {
            id: BackendId(agent),
            agent: AgentId(agent),
            location: format!("loc{location}").parse().unwrap(),
            node: format!("n{agent}").parse().unwrap(),
            address: BackendAddress {
                endpoint: format!("host-{agent}:7410"),
                namespace: "b".into(),
                password: None,
                tls: true,
            },
            capacity_bytes: 1,
            verdict: Verdict::Up,
            verdict_since_ms: 0,
            intent: Intent::Serve,
        }
    }

    #[test]
    fn a_few_agents_elsewhere_check_an_address_and_the_work_is_spread() {
        for agents in [1, 2, 3, 40, 200] {
            let backends: Vec<_> = (0..agents).map(|agent| backend(agent, agent % 4)).collect();
            let mut checkers = BTreeMap::<u64, u64>::new();
            for own in 0..agents {
                let assigned_addresses = assigned_addresses(AgentId(own), &backends);
                assert!(
                    assigned_addresses.len() <= 20,
                    "{own} of {agents} checks {}",
                    assigned_addresses.len()
                );
                for target in assigned_addresses {
                    assert_ne!(target.agent.0, own);
                    assert!(agents < 40 || target.agent.0 % 4 != own % 4, "elsewhere");
                    *checkers.entry(target.agent.0).or_default() += 1;
                }
            }
            let each = (agents - 1).min(CHECKERS as u64);
            assert!((0..agents).all(|agent| checkers.get(&agent).copied().unwrap_or(0) == each));
        }
    }

    #[test]
    fn an_address_is_unreachable_after_repeated_failures_and_reachable_at_once() {
        let settings = ClusterSettings::default();
        let patience = Duration::from_millis(settings.down_after_ms);
        let begin = Instant::now();
        let mut seen = AddressHistory::new(begin);
        assert_eq!(seen.verdict(begin, &settings), None);
        let refused = || Err(io::Error::other("refused"));
        seen.record(refused(), begin, &settings);
        assert_eq!(
            seen.verdict(begin + patience, &settings),
            None,
            "one may be an accident"
        );
        seen.record(refused(), begin, &settings);
        seen.record(refused(), begin, &settings);
        assert_eq!(seen.verdict(begin + patience / 2, &settings), None);
        assert_eq!(seen.verdict(begin + patience, &settings), Some("refused"));
        seen.record(Ok(()), begin, &settings);
        assert_eq!(seen.verdict(begin + patience, &settings), Some(""));
        seen.record(refused(), begin + patience, &settings);
        assert_eq!(seen.verdict(begin + patience, &settings), None);
    }
}
