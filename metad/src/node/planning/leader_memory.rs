//! What the leader knows during its term: facts about backends, the planner's index, agent sessions, reports of
//! writers. None of it is replicated; a new leader collects it again within a heartbeat.

use super::repair_progress::RepairProgress;
use crate::node::service::leases::{LeaseHolders, RefusedTakeovers};
use crate::node::witnesses::disks::DiskWitnesses;
use crate::plan::Plan;
use crate::plan::deleting_bytes::DeletingBytes;
use crate::plan::facts::Facts;
use crate::plan::index::Index;
use crate::plan::rebalance::Rebalancer;
use parking_lot::Mutex;
use qsfs_proto::api::{AgentOrder, AgentReport, ClientReport, ProcessReport};
use qsfs_zstor::id::{AgentId, Epoch, VolumeId};
use std::collections::BTreeMap;
use tokio::sync::{Notify, mpsc};

/// Period over which the rebuild rate is measured.
pub const RATE_WINDOW_MS: u64 = 60_000;

/// Session of a connected agent.
#[derive(Debug)]
pub struct SessionHandle {
    /// Distinguishes this session from a newer one of the same agent.
    pub serial: u64,
    /// Queue of orders for the agent.
    pub orders: mpsc::Sender<AgentOrder>,
}

/// Newest report of the writer of a volume.
#[derive(Debug, Clone)]
pub struct WriterReport {
    /// What the writer sent with its last lease renewal.
    pub report: ClientReport,
    /// Epoch of the writer.
    pub epoch: Epoch,
    /// When it arrived, in leader time.
    pub at_ms: u64,
}

/// What the leader has learned during one term.
#[derive(Debug, Default)]
pub struct LeaderTerm {
    /// Facts about backends, and running and failed jobs.
    pub facts: Facts,
    /// Assessment of every record, for the planner.
    pub index: Index,
    /// Bytes that wait for deletion on each backend.
    pub deleting: DeletingBytes,
    /// Sessions of the connected agents.
    pub sessions: BTreeMap<AgentId, SessionHandle>,
    /// Newest report of each volume's writer.
    pub writers: BTreeMap<VolumeId, WriterReport>,
    /// When the holders of leases were last heard.
    pub holders: LeaseHolders,
    /// Lease requests that were refused without a proposal.
    pub refused: RefusedTakeovers,
    /// Newest reports of agents, by `location/node`, and of mounts.
    pub processes: BTreeMap<String, ProcessReport>,
    /// Takes the answers of agents while a datafile is re-encoded.
    pub reencoding: Option<mpsc::Sender<(AgentId, AgentReport)>>,
    /// The newest plan, from which the status takes what repairs wait for.
    pub plan: Plan,
    pub(crate) stored_backup: crate::stored_backup::writer::StoredBackupState,
    pub(crate) fenced_followers: crate::node::status::FencedFollowers,
    pub(crate) kit_gaps: crate::node::status::KitGapAges,
    pub(crate) clock_faults: crate::node::status::ClockFaults,
    /// The last agent that has joined in a history which this cluster lacks, and when it has called.
    pub(crate) later_agent: Option<(String, u64)>,
    /// A finding for each node that belongs to a second cluster.
    pub(crate) other_clusters: Vec<qsfs_proto::status::Finding>,
    pub(crate) witnesses: Option<DiskWitnesses>,
    pub(crate) repairs: RepairProgress,
    pub(crate) rebalancer: Rebalancer,
    serial: u64,
}

impl LeaderTerm {
    /// A term that starts at `now_ms`.
    pub fn new(index: Index, now_ms: u64) -> Self {
        let facts = Facts {
            leader_since_ms: now_ms,
            ..Facts::default()
        };
        Self {
            facts,
            index,
            ..Self::default()
        }
    }

    /// Records a finished rebuild of `bytes`.
    pub fn record_rebuild(&mut self, bytes: u64, now_ms: u64) {
        self.repairs.rebuilt(bytes, now_ms);
    }

    /// Recent rebuild rate in bytes per second, and the mean size of a rebuilt shard.
    pub fn rate(&self, now_ms: u64) -> (u64, u64) {
        self.repairs.rate(now_ms)
    }

    /// A serial number for a new session.
    pub fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }
}

/// The knowledge of the current term, if this node leads. Shared by the service, the agent sessions and the leader's
/// loop.
#[derive(Debug, Default)]
pub struct LeaderMemory {
    term: Mutex<Option<LeaderTerm>>,
    wake: Notify,
}

impl LeaderMemory {
    /// Starts a term.
    pub fn begin_term(&self, term: LeaderTerm) {
        *self.term.lock() = Some(term);
        self.wake.notify_one();
    }

    /// Ends the term. Agent sessions close, because their queues are dropped.
    pub fn end_term(&self) {
        self.term.lock().take();
    }

    /// Runs `work` on the current term; `None` if this node does not lead.
    pub fn with_term<T>(&self, work: impl FnOnce(&mut LeaderTerm) -> T) -> Option<T> {
        self.term.lock().as_mut().map(work)
    }

    /// Wakes the leader's loop to plan again.
    pub fn replan(&self) {
        self.wake.notify_one();
    }

    /// Waits for a call of [`Self::replan`].
    pub async fn wait_for_replan(&self) {
        self.wake.notified().await;
    }
}
