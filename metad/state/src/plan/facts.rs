//! What only the leader knows and a new leader learns again: heartbeats, running jobs, failures, unreachable addresses.

use super::free_space::FreedSpace;
use super::unreachable::UnreachableAddress;
use crate::state::command::Command;
use crate::state::tombstones::Place;
use qsfs_types::api::{AddressCheck, BackendFacts};
use qsfs_zstor::id::{AgentId, BackendId};
use std::collections::BTreeMap;

/// A rebuild is planned again if its agent has made no progress for this long.
pub const JOB_DEADLINE_MS: u64 = 10 * 60_000;

/// A deletion without news for this long is sent again.
pub const DELETION_DEADLINE_MS: u64 = 60_000;

/// Shortest and longest pause after a failed rebuild of a record. The pause doubles with every failure in a row.
pub const RETRY_MS: (u64, u64) = (500, 60_000);

pub use crate::state::record_set::RecordName;

/// A rebuild in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunningJob {
    /// The shard that is rebuilt.
    pub shard: u32,
    /// The backend that gets it.
    pub to: BackendId,
    /// The agent that carries it out.
    pub agent: AgentId,
    /// When it was sent, or when its agent last made progress.
    pub since_ms: u64,
}

/// A deletion in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunningDeletion {
    /// The agent that carries it out.
    pub agent: AgentId,
    /// When it was sent.
    pub since_ms: u64,
    /// Bytes that it frees.
    pub bytes: u64,
}

/// Time for which a failure is remembered after its rebuild could have been tried again.
const FAILURE_KEPT_MS: u64 = 3_600_000;

/// The failures of a record's rebuild.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedJob {
    /// Failures in a row.
    pub attempts: u32,
    /// When it may be tried again.
    pub retry_ms: u64,
    /// The error that the agent reported last.
    pub error: String,
}

/// The session of an agent with this leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentSession {
    /// Time of the last heartbeat; 0 if there was none.
    pub heard_ms: u64,
    /// Whether the stream of the session is open.
    pub connected: bool,
}

/// Everything that only the leader knows.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// When this leader began to listen. Silence counts from here at the earliest.
    pub leader_since_ms: u64,
    /// Sessions of agents.
    pub agents: BTreeMap<AgentId, AgentSession>,
    /// The newest report on each backend.
    pub backends: BTreeMap<BackendId, BackendFacts>,
    /// Rebuilds in progress.
    pub running: BTreeMap<RecordName, RunningJob>,
    /// Rebuilds that failed.
    pub failed: BTreeMap<RecordName, FailedJob>,
    /// Deletions in progress.
    pub deleting: BTreeMap<Place, RunningDeletion>,
    /// Deletions on each backend that its newest report may not show.
    pub freed: BTreeMap<BackendId, FreedSpace>,
    /// The highest level of commands that all metad nodes can apply.
    pub feature_level: u32,
    /// The results of each agent's checks of other agents' addresses.
    pub checks: BTreeMap<AgentId, Vec<AddressCheck>>,
    /// Addresses that neither agents nor the leader reach.
    pub unreachable: Vec<UnreachableAddress>,
}

impl Facts {
    /// When this leader last heard the agent, or when it began to listen if that is later.
    pub fn heard_ms(&self, agent: AgentId) -> u64 {
        let heard = self
            .agents
            .get(&agent)
            .map_or(0, |session| session.heard_ms);
        heard.max(self.leader_since_ms)
    }

    /// Whether jobs can be sent to the agent.
    pub fn connected(&self, agent: AgentId) -> bool {
        self.agents
            .get(&agent)
            .is_some_and(|session| session.connected)
    }

    /// Whether all metad nodes can apply this command.
    pub(super) fn can_all_apply(&self, command: &Command) -> bool {
        command.feature_level() <= self.feature_level
    }

    /// Begins a new session. Whether the agent still works on jobs of the previous session is unknown, so these are
    /// planned again.
    pub fn session_began(&mut self, agent: AgentId, now_ms: u64) {
        self.drop_orders(agent);
        let heard_ms = self
            .agents
            .get(&agent)
            .map_or(0, |session| session.heard_ms);
        let session = AgentSession {
            heard_ms: heard_ms.min(now_ms),
            connected: true,
        };
        self.agents.insert(agent, session);
    }

    /// Ends the session of an agent whose stream was closed.
    pub fn session_ended(&mut self, agent: AgentId) {
        self.drop_orders(agent);
        self.checks.remove(&agent);
        if let Some(session) = self.agents.get_mut(&agent) {
            session.connected = false;
        }
    }

    fn drop_orders(&mut self, agent: AgentId) {
        self.running.retain(|_, job| job.agent != agent);
        self.deleting.retain(|_, deletion| deletion.agent != agent);
    }

    /// Stores a heartbeat. Returns whether something changed that plans depend on.
    pub fn heartbeat(&mut self, agent: AgentId, facts: Vec<BackendFacts>, now_ms: u64) -> bool {
        let mut changed = self
            .agents
            .get(&agent)
            .is_none_or(|session| session.heard_ms == 0 || !session.connected);
        let session = AgentSession {
            heard_ms: now_ms,
            connected: true,
        };
        self.agents.insert(agent, session);
        for mut new in facts {
            let old = self.backends.get(&new.backend);
            if let Some(old) = old.filter(|_| new.path.is_empty()) {
                new.path.clone_from(&old.path);
                new.model.clone_from(&old.model);
                new.serial.clone_from(&old.serial);
                new.place.clone_from(&old.place);
            }
            changed |= old.is_none_or(|old| {
                old.healthy != new.healthy
                    || old.is_resting != new.is_resting
                    || old.disks != new.disks
            });
            if let Some(freed) = self.freed.get_mut(&new.backend) {
                freed.reported();
            }
            self.backends.insert(new.backend, new);
        }
        changed
    }

    /// Ends a rebuild, with its error if it failed.
    pub fn rebuild_done(&mut self, record: RecordName, error: Option<String>, now_ms: u64) {
        self.running.remove(&record);
        let Some(error) = error else {
            self.failed.remove(&record);
            return;
        };
        let attempts = self.failed.get(&record).map_or(0, |failed| failed.attempts) + 1;
        let pause_ms = RETRY_MS.0 << attempts.saturating_sub(1).min(16);
        let failed = FailedJob {
            attempts,
            retry_ms: now_ms + pause_ms.min(RETRY_MS.1),
            error,
        };
        self.failed.insert(record, failed);
    }

    /// Restarts the deadlines of an agent's rebuilds. This includes its queued jobs, which wait behind the jobs that
    /// make progress.
    pub fn rebuilds_progressed(&mut self, agent: AgentId, now_ms: u64) {
        for job in self.running.values_mut().filter(|job| job.agent == agent) {
            job.since_ms = now_ms;
        }
    }

    /// Ends a deletion.
    pub fn deletion_done(&mut self, place: &Place, now_ms: u64) {
        if let Some(deletion) = self.deleting.remove(place) {
            self.count_freed(place.backend, deletion.bytes, now_ms);
        }
    }

    /// Drops jobs that are past their deadline. Returns whether there were any.
    pub fn expire(&mut self, now_ms: u64) -> bool {
        // A record that was released after its rebuild had failed is never tried again.
        self.failed.retain(|record, failed| {
            now_ms < failed.retry_ms + FAILURE_KEPT_MS || self.running.contains_key(record)
        });
        let before = (self.running.len(), self.deleting.len());
        self.running
            .retain(|_, job| now_ms < job.since_ms + JOB_DEADLINE_MS);
        self.deleting
            .retain(|_, deletion| now_ms < deletion.since_ms + DELETION_DEADLINE_MS);
        before != (self.running.len(), self.deleting.len())
    }
}
