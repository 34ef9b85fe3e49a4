//! Decides what the leader does next: verdicts on backends, rebuilds and moves of shards, deletions.
//!
//! ```text
//! replicated state --ChangedKeys--> Index (assessment of every record)
//! heartbeats, job reports --------> Facts        } plan(now) -> Plan { decisions, wake_at_ms, waiting_for }
//! ```
//!
//! Pure: the service carries out the decisions, and their results come back as [`facts::Facts`].
//!
//! Rebuild jobs are derived, never stored: a new leader builds its [`index::Index`] from the records and derives the
//! jobs again. A job names the shard and the backend that gets it (chosen in [`rebuild`]), so the agent decides
//! nothing. The compare-and-swap on the record makes a duplicate rebuild harmless.
//!
//! Invariants:
//! - a record has one job at a time, because every swap raises its version. Only a rebuild at home may replace a job
//!   on the link, which its agent then ends without a swap, as it does with a job that has expired;
//! - a shard is only sent to a backend that is up, serving and connected to this leader;
//! - a shard only moves if the record then survives strictly more, to empty a draining backend, or to return to the
//!   locations of its volume. So re-silvering comes to an end. The moves of [`rebalance`] wait for that end, and never
//!   reduce what a record survives;
//! - only a shard that is lost, or that shares its only disk with the other copy, leaves the locations of its volume;
//! - a record loses a shard only if it is a stopgap whose space is needed for new data, and `k` shards stay readable;
//! - no deletion takes away a state that would survive a loss, unless a write fails without its room.

pub mod assess;
pub mod deleting_bytes;
pub mod deletions;
mod exposure;
pub mod facts;
mod former_copies;
pub mod free_space;
pub mod index;
pub(crate) mod limit_shortage;
pub(crate) mod locations;
pub(crate) mod names;
mod names_reserve;
pub(crate) mod needed_copies;
pub(crate) mod offers;
pub(crate) mod offsite;
pub mod rebalance;
pub mod rebuild;
pub(crate) mod room_shortage;
pub(crate) mod safe_state;
mod shared_disks;
mod stopgaps;
pub mod unreachable;
pub mod verdict;
pub mod waiting;

#[cfg(test)]
mod tests;

use crate::state::State;
use crate::state::command::Command;
use crate::state::kv::{Kv, KvError};
use crate::state::tombstones::Place;
use facts::{Facts, RecordName};
use index::Index;
use qsfs_types::api::{Mutation, RebuildJob, Verdict};
use qsfs_zstor::id::{AgentId, BackendId, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;
use waiting::WaitingFor;

/// Limits of one plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of rebuilds that run in the cluster.
    pub rebuilds_max: usize,
    /// Maximum number of running rebuilds that store on one backend.
    pub rebuilds_per_backend: usize,
    /// Maximum number of deletions in progress on one backend.
    pub deletions_per_backend: usize,
    /// Maximum number of records that one plan examines for work.
    pub examined_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            rebuilds_max: 16,
            rebuilds_per_backend: 4,
            deletions_per_backend: 32,
            examined_max: 4_096,
        }
    }
}

/// One action of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Propose these verdicts.
    SetVerdicts(Vec<(BackendId, Verdict)>),
    /// Send a rebuild job to an agent.
    Rebuild {
        /// The agent that hosts the target backend.
        agent: AgentId,
        /// The record, its shard, and the backend that gets the rebuilt shard.
        job: Box<RebuildJob>,
    },
    /// Propose to mark these deletions as ordered.
    OrderDeletes(Vec<Place>),
    /// Propose to mark these deletions as ordered before they are due.
    OrderEarlyDeletes(Vec<Place>),
    /// Send an ordered deletion to an agent.
    Delete {
        /// The agent that hosts the backend.
        agent: AgentId,
        /// The shard to delete, and its backend.
        place: Place,
        /// The record that the shard belonged to.
        record: Box<EncodingRecord>,
    },
    /// Propose to delete a removed volume for good.
    ExpireVolume(VolumeId),
    /// Propose to turn the next records of a deleted volume into tombstones.
    ReapVolume(VolumeId),
    /// Propose this swap, which points a rebuilt shard to its former backend again.
    GiveBack(Box<Mutation>),
}

/// The decisions, and when to plan again if nothing happens before.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// The decisions, the most urgent first.
    pub decisions: Vec<Decision>,
    /// Leader time in ms at which to plan again. `None`: only an event can change the plan.
    pub wake_at_ms: Option<u64>,
    /// Why re-silvering does not progress, if it does not.
    pub waiting_for: Option<WaitingFor>,
}

/// Pause until the planner checks again whether all metad nodes can apply a command.
const UPGRADE_CHECK_MS: u64 = 5_000;

impl Plan {
    /// The records that the decisions so far will change.
    fn changed_records(&self) -> BTreeSet<RecordName> {
        let changed = self.decisions.iter().filter_map(|decision| match decision {
            Decision::Rebuild { job, .. } => Some((job.record.volume, job.record.datafile)),
            Decision::GiveBack(swap) => match **swap {
                Mutation::SwapShard {
                    volume, datafile, ..
                } => Some((volume, datafile)),
                _ => None,
            },
            _ => None,
        });
        changed.collect()
    }

    fn wake_at(&mut self, at_ms: u64) {
        self.wake_at_ms = Some(self.wake_at_ms.map_or(at_ms, |wake| wake.min(at_ms)));
    }
}

/// Decides what to do next. `index` must have seen every change of `state`.
pub fn plan<K: Kv>(
    state: &State<K>,
    index: &mut Index,
    facts: &Facts,
    now_ms: u64,
    limits: &Limits,
) -> Result<Plan, KvError> {
    plan_beside_moves(state, index, facts, now_ms, limits, 0)
}

/// Makes the plan while `moves` of the running jobs are rebalancing moves. These moves do not count against the limit
/// of rebuilds, so that they never keep a repair from starting.
fn plan_beside_moves<K: Kv>(
    state: &State<K>,
    index: &mut Index,
    facts: &Facts,
    now_ms: u64,
    limits: &Limits,
    moves: usize,
) -> Result<Plan, KvError> {
    let mut plan = Plan::default();
    verdict::plan(index, facts, now_ms, &mut plan);
    if !plan.decisions.is_empty() {
        // All other decisions depend on the verdicts. The next plan follows as soon as these are applied.
        plan.waiting_for = rebuild::waiting_for(index, facts, now_ms);
        return Ok(plan);
    }
    rebuild::plan(state, index, facts, now_ms, limits, moves, &mut plan)?;
    deletions::plan(state, index, facts, now_ms, limits, &mut plan)?;
    for removed in state.removed_volumes()? {
        if !facts.can_all_apply(&Command::ExpireVolume(removed.volume.id)) {
            plan.wake_at(now_ms + UPGRADE_CHECK_MS);
        } else if removed.delete_ms <= now_ms {
            plan.decisions
                .push(Decision::ExpireVolume(removed.volume.id));
        } else {
            plan.wake_at(removed.delete_ms);
        }
    }
    for volume in state.deleting_volumes()? {
        plan.decisions.push(Decision::ReapVolume(volume));
    }
    Ok(plan)
}
