//! The progress of repairs, from the byte counters that agents report every few seconds. On a slow link one shard takes
//! many minutes, so finished jobs alone show neither the rate nor whether an agent still works.

use super::leader_memory::{LeaderTerm, RATE_WINDOW_MS};
use qsfs_proto::api::{ProcessReport, REPAIR_FETCH, REPAIR_STORE};
use qsfs_zstor::id::AgentId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Most samples that are kept to compute the rate.
const SAMPLES_MAX: usize = 4_096;

/// The counters of one agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct RepairedBytes {
    fetched: u64,
    stored: u64,
}

/// What the leader knows about the progress of repairs.
#[derive(Debug, Default)]
pub(crate) struct RepairProgress {
    /// The agents whose part of the re-encoding has not ended.
    pub(crate) reencoding: BTreeSet<AgentId>,
    /// The newest counters. An agent that has repaired nothing, or runs an older program, has none.
    counters: BTreeMap<AgentId, RepairedBytes>,
    /// Samples for the rate: the time of a report, and the number of rebuilt bytes that it added.
    samples: VecDeque<(u64, u64)>,
    /// Moving average of the size of the shards that were ordered.
    shard_bytes: u64,
}

impl RepairProgress {
    /// Records that a rebuild was ordered. The rate is measured from the first order.
    pub(crate) fn ordered(&mut self, shard_bytes: u64, now_ms: u64) {
        self.shard_bytes = match self.shard_bytes {
            0 => shard_bytes,
            mean => (7 * mean + shard_bytes) / 8,
        };
        self.rebuilt(0, now_ms);
    }

    /// Records bytes that were rebuilt.
    pub(crate) fn rebuilt(&mut self, bytes: u64, now_ms: u64) {
        self.samples.push_back((now_ms, bytes));
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    /// The bytes that an agent has fetched for repairs; `None` if it does not report them.
    pub(crate) fn fetched_bytes(&self, agent: AgentId) -> Option<u64> {
        self.counters.get(&agent).map(|counters| counters.fetched)
    }

    /// Records the counters of an agent. Returns whether they have changed.
    fn count(&mut self, agent: AgentId, now: RepairedBytes, now_ms: u64) -> bool {
        let before = self.counters.insert(agent, now);
        // Skip the first report of an agent, because the bytes that it counts may have been rebuilt long ago.
        if let Some(before) = before.filter(|before| before.stored < now.stored) {
            self.rebuilt(now.stored - before.stored, now_ms);
        }
        before != Some(now)
    }

    /// Recent rate in bytes per second, and the mean size of a shard.
    pub(crate) fn rate(&self, now_ms: u64) -> (u64, u64) {
        let since_ms = now_ms.saturating_sub(RATE_WINDOW_MS);
        let recent = || self.samples.iter().filter(|(at_ms, _)| *at_ms >= since_ms);
        let Some((first_ms, _)) = recent().next() else {
            return (0, self.shard_bytes);
        };
        // The bytes of the first sample were rebuilt before the measured period began.
        let bytes: u64 = recent().skip(1).map(|(_, bytes)| bytes).sum();
        let period_ms = now_ms.saturating_sub(*first_ms).max(1_000);
        (bytes.saturating_mul(1_000) / period_ms, self.shard_bytes)
    }
}

impl LeaderTerm {
    /// Records the repair traffic in the report of an agent.
    pub(crate) fn record_repair_traffic(&mut self, report: &ProcessReport, now_ms: u64) {
        let bytes = |operation: &str| {
            let mut totals = report.operations.iter();
            let total = totals.find(|total| total.operation == operation);
            total.map_or(0, |total| total.bytes)
        };
        let counters = RepairedBytes {
            fetched: bytes(REPAIR_FETCH),
            stored: bytes(REPAIR_STORE),
        };
        if counters == RepairedBytes::default() {
            return;
        }
        let Some((location, node)) = report.name.split_once('/') else {
            return;
        };
        let agent = self
            .index
            .backends()
            .find(|backend| backend.location.as_str() == location && backend.node.as_str() == node)
            .map(|backend| backend.agent);
        if let Some(agent) = agent
            && self.repairs.count(agent, counters, now_ms)
        {
            self.facts.rebuilds_progressed(agent, now_ms);
        }
    }

    /// The location of each agent that rebuilds or re-encodes now.
    pub(crate) fn working_at(&self) -> Vec<String> {
        let mut agents: BTreeSet<_> = self.facts.running.values().map(|job| job.agent).collect();
        agents.extend(&self.repairs.reencoding);
        let working = self
            .index
            .backends()
            .filter(|backend| agents.remove(&backend.agent));
        working
            .map(|backend| backend.location.to_string())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::facts::{JOB_DEADLINE_MS, RunningJob};
    use crate::plan::index::Index;
    use qsfs_metad_state::testing::MemoryCluster;
    use qsfs_proto::api::OperationTotal;
    use qsfs_zstor::id::{DatafileId, VolumeId};

    #[test]
    fn a_rebuild_lasts_while_its_agent_makes_progress_and_shows_its_rate() {
        let index = Index::build(&MemoryCluster::new().state()).expect("a state");
        let mut term = LeaderTerm::new(index, 0);
        let backend = term.index.backends().next().expect("a backend").clone();
        let job = RunningJob {
            shard: 0,
            to: backend.id,
            agent: backend.agent,
            since_ms: 0,
        };
        let name = (VolumeId::from_bytes([1; 16]), DatafileId(1));
        term.facts.running.insert(name, job);
        term.repairs.ordered(16 << 20, 0);
        assert_eq!(term.working_at(), [backend.location.to_string()]);
        let report = |bytes| ProcessReport {
            name: format!("{}/{}", backend.location, backend.node),
            operations: vec![OperationTotal {
                operation: REPAIR_STORE.to_owned(),
                bytes,
                ..OperationTotal::default()
            }],
            ..ProcessReport::default()
        };
        let end_ms = 3 * JOB_DEADLINE_MS;
        for now_ms in (0..=end_ms).step_by(2_000) {
            term.record_repair_traffic(&report(5 * now_ms), now_ms);
            assert!(!term.facts.expire(now_ms));
        }
        assert_eq!(term.rate(end_ms), (5_000, 16 << 20));
        let late_ms = end_ms + JOB_DEADLINE_MS;
        term.record_repair_traffic(&report(5 * end_ms), late_ms);
        assert!(term.facts.expire(late_ms));
        assert_eq!(term.rate(late_ms).0, 0);
    }
}
