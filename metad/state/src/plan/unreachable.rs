//! Finds addresses of agents that nobody reaches.
//!
//! ```text
//! some checks by agents failed, none succeeded --> suspected --> the leader tries as well
//!     --> unreachable --> its backends are down
//! ```
//!
//! A failed check may be due to the checking agent or to the network between two agents. It therefore never takes down
//! a backend that the leader reaches.

use super::facts::Facts;
use qsfs_types::api::AddressCheck;
use qsfs_zstor::id::AgentId;
use std::collections::BTreeMap;

/// An address that none of the agents that check it reaches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreachableAddress {
    /// The agent that should answer there.
    pub agent: AgentId,
    /// The `host:port` that the agents tried.
    pub endpoint: String,
    /// One of the agents that tried.
    pub checker: AgentId,
    /// The error that this agent got.
    pub problem: String,
}

impl UnreachableAddress {
    fn is_at(&self, agent: AgentId, endpoint: &str) -> bool {
        self.agent == agent && self.endpoint == endpoint
    }
}

impl Facts {
    /// Stores how an agent reached the addresses of other agents. Returns whether the plan may change.
    pub fn record_address_checks(
        &mut self,
        checker: AgentId,
        mut checks: Vec<AddressCheck>,
    ) -> bool {
        // An agent's check of its own address says nothing.
        checks.retain(|check| check.agent != checker);
        let before = self.unreachable.len();
        self.unreachable.retain(|unreachable| {
            let reached = |check: &AddressCheck| {
                check.problem().is_none() && unreachable.is_at(check.agent, &check.endpoint)
            };
            !checks.iter().any(reached)
        });
        self.checks.insert(checker, checks);
        before != self.unreachable.len()
    }

    /// Addresses of connected agents that no checking agent reaches. The leader has to try them itself.
    pub fn suspected_unreachable(&self) -> Vec<UnreachableAddress> {
        let mut found: BTreeMap<(AgentId, &str), Option<UnreachableAddress>> = BTreeMap::new();
        let all = self.checks.iter();
        for (checker, check) in all.flat_map(|(id, checks)| checks.iter().map(move |c| (id, c))) {
            let accused = found
                .entry((check.agent, check.endpoint.as_str()))
                .or_insert_with(|| {
                    Some(UnreachableAddress {
                        agent: check.agent,
                        endpoint: check.endpoint.clone(),
                        checker: *checker,
                        problem: check.problem.clone(),
                    })
                });
            if check.problem().is_none() {
                *accused = None;
            }
        }
        let accused = found.into_values().flatten();
        accused.filter(|one| self.connected(one.agent)).collect()
    }

    /// Stores which of the suspected addresses the leader did not reach either. Returns whether the plan may change.
    pub fn set_unreachable(&mut self, unreachable: Vec<UnreachableAddress>) -> bool {
        let same = unreachable.len() == self.unreachable.len()
            && unreachable
                .iter()
                .all(|one| self.is_unreachable(one.agent, &one.endpoint));
        self.unreachable = unreachable;
        !same
    }

    /// Whether neither agents nor the leader reach this address.
    pub fn is_unreachable(&self, agent: AgentId, endpoint: &str) -> bool {
        self.unreachable
            .iter()
            .any(|one| one.is_at(agent, endpoint))
    }
}
