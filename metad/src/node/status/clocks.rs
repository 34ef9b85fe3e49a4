//! Findings about the clocks of agents, and about nodes that are cut off by their clocks.
//!
//! A node reports its clock only while it accepts the certificates of the others. So the leader also
//! [probes](qsfs_proto::internal::probe_clock) the nodes that are silent.

#[cfg(test)]
mod tests;

use super::metads::clock_error;
use crate::node::membership::members::HEALTHY_WITHIN;
use crate::node::peers::network::Network;
use crate::node::planning::leader_memory::LeaderMemory;
use crate::state::backends::BackendLoad;
use crate::state_machine::StateMachine;
use futures::{StreamExt as _, stream};
use qsfs_proto::api::{Backend, Intent, Member, ProcessReport, Verdict};
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::internal::{ClockFault, probe_clock};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use qsfs_proto::ticks::next_tick;
use qsfs_proto::tls::{AGENT_SERVER_NAME, METAD_SERVER_NAME, client_config};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Time between two rounds of probes.
const PROBE_EVERY: Duration = Duration::from_secs(4);
const PROBES_AT_ONCE: usize = 32;
/// An older report of an agent does not count. Agents report every three seconds.
const REPORT_AGE_MAX_MS: u64 = 10_000;

/// What the probes have shown of the clocks of silent nodes, by their addresses.
pub(crate) type ClockFaults = BTreeMap<String, ClockFault>;

/// The task of the leader that probes the silent nodes.
pub(crate) struct ClockProber {
    pub(crate) machine: StateMachine,
    pub(crate) memory: Arc<LeaderMemory>,
    pub(crate) network: Network,
    pub(crate) identity: LiveIdentity,
}

impl ClockProber {
    /// Runs until it is dropped. Does nothing while the node does not lead.
    pub(crate) async fn run(self) {
        let Ok(config) = client_config(&self.identity) else {
            return tracing::error!("cannot probe the clocks of silent nodes");
        };
        loop {
            next_tick(PROBE_EVERY).await;
            let mut probes = Vec::new();
            for (address, server_name) in self.silent_nodes().unwrap_or_default() {
                let config = Arc::clone(&config);
                probes.push(async move {
                    let fault = probe_clock(&address, server_name, &config).await?;
                    Some((address, fault))
                });
            }
            let probes = stream::iter(probes).buffer_unordered(PROBES_AT_ONCE);
            let faults: Vec<_> = probes.collect().await;
            self.memory
                .with_term(|term| term.clock_faults = faults.into_iter().flatten().collect());
        }
    }

    /// The addresses of the silent nodes, each with the name in its certificate. It is `None` unless this node leads.
    fn silent_nodes(&self) -> Option<BTreeMap<String, &'static str>> {
        let mut silent: BTreeMap<_, _> = self.memory.with_term(|term| {
            let backends = term.index.backends().filter(|backend| {
                is_silent(backend) && backend.address.tls && !term.facts.connected(backend.agent)
            });
            let agents =
                backends.map(|backend| (backend.address.endpoint.clone(), AGENT_SERVER_NAME));
            agents.collect()
        })?;
        let own = self.identity.peer().metad_id();
        for member in self.machine.read(|state| state.members()).ok()? {
            if Some(member.id) != own && !self.network.is_responsive(member.id, HEALTHY_WITHIN) {
                silent.insert(member.address, METAD_SERVER_NAME);
            }
        }
        Some(silent)
    }
}

fn is_silent(backend: &Backend) -> bool {
    backend.verdict != Verdict::Up && backend.intent != Intent::Retire
}

/// Reports the agents whose reports show a wrong clock. The leader's own clock shows `wall_ms`, and is
/// `leader_ahead_ms` ahead of the cluster's.
pub(super) fn of_reporting_agents<'a>(
    reports: impl Iterator<Item = &'a ProcessReport>,
    wall_ms: u64,
    leader_ahead_ms: i64,
) -> Vec<Finding> {
    let recent = reports.filter(|report| {
        report.role == "agent" && report.received_ms.abs_diff(wall_ms) < REPORT_AGE_MAX_MS
    });
    let found = recent.filter_map(|report| {
        let ahead_ms = report
            .clock_ms
            .wrapping_sub(report.received_ms)
            .cast_signed();
        let error = clock_error(ahead_ms.saturating_add(leader_ahead_ms))?;
        let text = format!("the clock of agent {} {error}", report.name);
        Some(warning(FindingKind::AgentClock, &report.name, text))
    });
    found.collect()
}

fn warning(kind: FindingKind, subject: &str, text: String) -> Finding {
    Finding::new(kind, subject, StatusVerdict::Warning, text)
}

/// Puts a finding in front for each node that its clock cuts off. The findings about its silence stay, but no longer
/// advise to start it.
pub(super) fn explain_silence(
    faults: &ClockFaults,
    members: &[Member],
    backends: &[(Backend, BackendLoad)],
    found: &mut Vec<Finding>,
) {
    let mut cut_off = BTreeMap::new();
    for member in members.iter().filter(|member| !member.healthy) {
        if let Some(fault) = faults.get(&member.address) {
            cut_off.insert(
                ("metad", member.name.to_string()),
                (FindingKind::MetadClock, fault),
            );
        }
    }
    let silent = backends.iter().map(|(backend, _)| backend);
    let silent = silent.filter(|backend| is_silent(backend));
    for backend in silent.clone() {
        if let Some(fault) = faults.get(&backend.address.endpoint) {
            let place = format!("{}/{}", backend.location, backend.node);
            cut_off.insert(("agent", place), (FindingKind::AgentClock, fault));
        }
    }
    let is_all_cut_off = |location: &str| {
        let mut there = silent
            .clone()
            .filter(|one| one.location.as_str() == location)
            .peekable();
        there.peek().is_some() && there.all(|one| faults.contains_key(&one.address.endpoint))
    };
    let has_majority = can_outvote_a_clock(members);
    let (until, until_all) = match has_majority {
        true => (
            "its clock is corrected",
            "the clocks of its agents are corrected",
        ),
        false => ("the clocks agree", "the clocks agree"),
    };
    for finding in found.iter_mut() {
        let subject = &finding.subject;
        let is_cut_off = |role| cut_off.contains_key(&(role, subject.clone()));
        finding.text = match finding.kind() {
            Some(FindingKind::MetadDown) if is_cut_off("metad") => {
                format!("metad {subject} takes no part until {until}")
            }
            Some(FindingKind::NodeDown) if is_cut_off("agent") => {
                format!("node {subject} counts as down until {until}")
            }
            Some(FindingKind::LocationDown) if is_all_cut_off(subject) => {
                format!("location {subject} counts as down until {until_all}")
            }
            _ => continue,
        };
    }
    for ((role, name), (kind, fault)) in cut_off {
        // The last report of the node may have shown its clock too.
        found.retain(|finding| !(finding.is(kind) && finding.subject == name));
        let text = match has_majority {
            true => format!("the clock of {role} {name} {fault}"),
            false => format!(
                "the clock of {role} {name} differs so much from the leader's that certificates are refused"
            ),
        };
        found.insert(0, warning(kind, &name, text));
    }
}

fn can_outvote_a_clock(members: &[Member]) -> bool {
    members.iter().filter(|member| member.voter).count() >= 3
}

/// Ends each finding about a clock with what to do. Only a majority can tell which of two clocks is wrong.
pub(super) fn advise(members: &[Member], found: &mut [Finding]) {
    let advice = if can_outvote_a_clock(members) {
        "Check `date` there, and correct it".to_owned()
    } else {
        let voters = members.iter().filter(|member| member.voter);
        let names: Vec<_> = voters.map(|voter| voter.name.as_str()).collect();
        format!(
            "The cluster has its time only from {}, so either side may be wrong. Check `date` on these machines, and \
             correct the wrong clock",
            names.join(" and ")
        )
    };
    for finding in found {
        if finding.is(FindingKind::MetadClock) || finding.is(FindingKind::AgentClock) {
            finding.text = format!("{}. {advice} with `timedatectl set-ntp true`", finding.text);
        }
    }
}
