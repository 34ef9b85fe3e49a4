//! Rebalancing: moves shards from fuller backends to emptier ones, so that a new disk takes its share.
//!
//! ```text
//! Even --a difference of more than 10 points--> Uneven --it lasts--> Moving --the pass has moved shards--> Even
//!                                                                      |
//!                      Even <--the backends change-- Unimprovable <----+ the pass has found no move
//! ```
//!
//! A move is an ordinary rebuild job, for which the agent copies the shard. `fullness` says which moves are allowed,
//! `bottlenecks` adds those that make room for more data, `pass` searches for them, and `setbacks` remembers the moves
//! that went wrong. Whatever the phase, `spreading` adds the moves after which a record survives a further disk.
//! Nothing is stored: a new leader measures the backends again.
//!
//! Invariants:
//! - no move is ordered unless all backends are up, nothing is being repaired, and repairs are not paused;
//! - an agent gets one move at a time, and moves do not count against the number of rebuilds that repairs may run;
//! - records are read only during a pass, or if they survive fewer lost disks than new data would.

mod bottlenecks;
mod fullness;
mod pass;
mod setbacks;
mod spreading;

pub(super) use pass::is_better_placed;

use super::deleting_bytes::DeletingBytes;
use super::facts::{Facts, JOB_DEADLINE_MS, RETRY_MS, RecordName};
use super::index::Index;
use super::stopgaps::StopgapReturns;
use super::{Decision, Limits, Plan};
use crate::placement::largest_volume;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use bottlenecks::{BottleneckWatch, SpaceRole};
use fullness::{BackendSpace, POINT};
use pass::{NextMove, RebalancePass};
use qsfs_types::api::{Intent, RebuildJob, Verdict};
use qsfs_types::backoff::Backoff;
use qsfs_types::status::RebalanceStatus;
use qsfs_types::units;
use qsfs_zstor::id::{AgentId, BackendId};
use setbacks::MoveSetbacks;
use spreading::SpreadingSearch;
use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

/// A pass begins if the fullness of two backends differs by more than this.
const BEGIN_ABOVE: u64 = 10 * POINT;

/// How long that difference must last, unless the scrub interval is shorter. Meanwhile further disks can be attached,
/// and tails and deletions that distort the figures come to an end.
const DELAY_MS: u64 = 5 * 60_000;

/// After a pass without a move, a backend must change by more than this before there is another pass. Two backends
/// that the pass left 5 points apart then stay within [`BEGIN_ABOVE`].
const RETRY_ABOVE: u64 = 2 * POINT;

/// Time between two measurements of the backends.
const MEASURE_EVERY_MS: u64 = 3_000;

/// Maximum number of shards and targets that one step tries. Heartbeats wait while a step runs.
const STEP_WORK: usize = 512;

/// Pause between two steps of a search.
const STEP_PAUSE_MS: u64 = 50;

/// Maximum number of moves that run at once in the cluster.
const MOVES_MAX: usize = 4;

#[derive(Debug, Default)]
enum RebalancePhase {
    /// No backend is much fuller than one that has room.
    #[default]
    Even,
    /// A backend has been much fuller than another since this time.
    Uneven {
        since_ms: u64,
    },
    Moving(RebalancePass),
    /// A pass found nothing to move while the backends had this space.
    Unimprovable(Vec<BackendSpace>),
}

/// Why no move is ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RebalanceHold {
    Paused,
    Backends,
    Repairs,
}

impl Display for RebalanceHold {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Paused => "`qsfs heal resume`",
            Self::Backends => "all disks to be up or retired",
            Self::Repairs => "repairs and re-encoding to end",
        })
    }
}

#[derive(Debug, Clone, Copy)]
struct ShardMove {
    shard: u32,
    from: BackendId,
    to: BackendId,
    agent: AgentId,
    bytes: u64,
}

/// What the leader knows about rebalancing during its term.
#[derive(Debug)]
pub struct Rebalancer {
    phase: RebalancePhase,
    hold: Option<RebalanceHold>,
    /// The difference between the fullest and the emptiest backend at the last measurement.
    spread: u64,
    /// The jobs of [`Facts::running`] that are moves.
    moves: BTreeMap<RecordName, ShardMove>,
    next_step_ms: u64,
    /// No step is taken before this time, because a move has failed.
    retry_ms: u64,
    failures: Backoff,
    setbacks: MoveSetbacks,
    bottlenecks: BottleneckWatch,
    stopgaps: StopgapReturns,
    spreading: SpreadingSearch,
    /// The number of records to re-encode at the last step.
    to_reencode: u64,
    /// Moves wait for re-encoding until this time, which progress postpones.
    reencoding_until_ms: u64,
}

impl Default for Rebalancer {
    fn default() -> Self {
        let (first_ms, max_ms) = RETRY_MS;
        Self {
            phase: RebalancePhase::Even,
            hold: None,
            spread: 0,
            moves: BTreeMap::new(),
            next_step_ms: 0,
            retry_ms: 0,
            failures: Backoff::new(
                Duration::from_millis(first_ms),
                Duration::from_millis(max_ms),
            ),
            setbacks: MoveSetbacks::default(),
            bottlenecks: BottleneckWatch::default(),
            stopgaps: StopgapReturns::default(),
            spreading: SpreadingSearch::default(),
            to_reencode: 0,
            reencoding_until_ms: 0,
        }
    }
}

impl Rebalancer {
    /// Like [`plan`](super::plan), and adds moves if the backends are uneven and nothing is more urgent.
    pub fn plan<K: Kv>(
        &mut self,
        state: &State<K>,
        index: &mut Index,
        facts: &Facts,
        deleting: &DeletingBytes,
        now_ms: u64,
        limits: &Limits,
    ) -> Result<Plan, KvError> {
        self.drop_unanswered_moves(facts, now_ms);
        let mut plan =
            super::plan_beside_moves(state, index, facts, now_ms, limits, self.moves.len())?;
        let judges = |decision: &Decision| matches!(decision, Decision::SetVerdicts(_));
        let has_verdicts = plan.decisions.iter().any(judges);
        if !has_verdicts {
            self.stopgaps
                .plan(state, (index, facts, deleting), now_ms, &mut plan)?;
        }
        if now_ms >= self.next_step_ms.max(self.retry_ms) && !has_verdicts {
            self.next_step_ms = now_ms + MEASURE_EVERY_MS;
            self.hold = self.find_hold(state, index, facts, deleting)?;
            if self.waits_for_reencoding(state, index, now_ms)?
                || !plan.changed_records().is_empty()
            {
                self.hold.get_or_insert(RebalanceHold::Repairs);
            }
            let mut spaces = measure(state, index, facts, deleting)?;
            self.bottlenecks.observe(largest_volume(state)?, index);
            self.bottlenecks.assign_roles(index, &mut spaces);
            self.advance_phase(&spaces, delay_ms(index), now_ms);
            self.order_spreading(state, index, &spaces, now_ms, &mut plan)?;
            self.order_moves(state, index, &mut spaces, now_ms, &mut plan)?;
            self.spread = spread(&spaces);
        }
        // If the step gave way to verdicts, the next plan follows as soon as these are applied.
        let wake_ms = self.next_step_ms.max(self.retry_ms);
        if wake_ms > now_ms {
            plan.wake_at(wake_ms);
        }
        Ok(plan)
    }

    /// A job also ends without a report: with the session of its agent, or at its deadline.
    fn drop_unanswered_moves(&mut self, facts: &Facts, now_ms: u64) {
        self.moves.retain(|name, ordered| {
            let is_running = facts.running.contains_key(name);
            if !is_running {
                self.setbacks.note_unanswered(*name, ordered.to, now_ms);
            }
            is_running
        });
        // The last pass may have found no move only because it had to skip these records.
        if self.setbacks.expire(now_ms) && matches!(self.phase, RebalancePhase::Unimprovable(_)) {
            self.phase = RebalancePhase::Even;
        }
    }

    /// Ends the running job of a record if that job is a move, and returns whether it was one. A failed move does not
    /// count as a failed rebuild, which would delay a later repair of the record.
    pub fn end_move(
        &mut self,
        facts: &mut Facts,
        name: RecordName,
        error: Option<&str>,
        now_ms: u64,
    ) -> bool {
        let Some(ended) = self.moves.remove(&name) else {
            return false;
        };
        facts.running.remove(&name);
        self.next_step_ms = now_ms;
        if let Some(error) = error {
            self.setbacks.note_failure(ended.to, error);
            let pause_ms = u64::try_from(self.failures.next_pause().as_millis());
            self.retry_ms = now_ms + pause_ms.unwrap_or(RETRY_MS.1);
        } else {
            self.setbacks.note_success(ended.to);
            self.failures.reset();
        }
        true
    }

    /// The number of running jobs that are moves.
    pub fn running(&self, facts: &Facts) -> usize {
        let names = self.moves.keys();
        names
            .filter(|name| facts.running.contains_key(name))
            .count()
    }

    /// What the status shows, without the rate. `None` if there is nothing to do.
    pub fn status(&self, index: &Index, facts: &Facts, now_ms: u64) -> Option<RebalanceStatus> {
        let delay = match self.phase {
            RebalancePhase::Even | RebalancePhase::Unimprovable(_) => return None,
            RebalancePhase::Uneven { since_ms } => {
                let left_ms = (since_ms + delay_ms(index)).saturating_sub(now_ms);
                Some(format!(
                    "its start in {}",
                    units::seconds(left_ms.div_ceil(1_000))
                ))
            }
            RebalancePhase::Moving(_) => {
                (now_ms < self.retry_ms).then(|| "the pause after a failed move to end".to_owned())
            }
        };
        let mut status = RebalanceStatus::default();
        status.spread_points = self.spread.div_ceil(POINT);
        status.running = self.running(facts) as u64;
        let delay = delay.map(|delay| match self.setbacks.worst_target() {
            Some(target) => format!("{delay} ({target})"),
            None => delay,
        });
        status.waiting_for = self.hold.map(|hold| hold.to_string()).or(delay);
        Some(status)
    }

    fn find_hold<K: Kv>(
        &self,
        state: &State<K>,
        index: &Index,
        facts: &Facts,
        deleting: &DeletingBytes,
    ) -> Result<Option<RebalanceHold>, KvError> {
        let mut in_use = index.backends().filter(|b| b.intent != Intent::Retire);
        let all_up = in_use.all(|backend| {
            backend.intent == Intent::Serve
                && backend.verdict == Verdict::Up
                && facts.connected(backend.agent)
                && facts.backends.contains_key(&backend.id)
        });
        if !all_up {
            return Ok(Some(RebalanceHold::Backends));
        }
        // Blocked records do not delay rebalancing: they may stay blocked for ever, or wait for the room that a move
        // makes.
        let repairing = !index.is_complete()
            || !deleting.is_counted()
            || index.pending_records() > 0
            || facts.running.len() > self.moves.len();
        if repairing {
            return Ok(Some(RebalanceHold::Repairs));
        }
        let paused = state.repair_controls()?.heal_paused_ms.is_some();
        Ok(paused.then_some(RebalanceHold::Paused))
    }

    /// Whether records are being re-encoded. Re-encoding that makes no progress does not count: it may never end, or
    /// may need the room that a move makes.
    fn waits_for_reencoding<K: Kv>(
        &mut self,
        state: &State<K>,
        index: &Index,
        now_ms: u64,
    ) -> Result<bool, KvError> {
        let mut to_reencode = 0;
        for volume in index.volumes() {
            let records = index.health(volume.id).to_reencode;
            // A removed volume is not re-encoded.
            if records > 0 && state.volume(volume.id)?.is_some() {
                to_reencode += records;
            }
        }
        let before = std::mem::replace(&mut self.to_reencode, to_reencode);
        // Whatever holds the moves also holds re-encoding, so that time does not count.
        if before == 0 || to_reencode < before || self.hold.is_some() {
            self.reencoding_until_ms = now_ms + JOB_DEADLINE_MS;
        }
        Ok(to_reencode > 0 && now_ms < self.reencoding_until_ms)
    }

    fn advance_phase(&mut self, spaces: &[BackendSpace], delay_ms: u64, now_ms: u64) {
        let same_backends = |earlier: &[BackendSpace]| {
            let mut pairs = spaces.iter().zip(earlier);
            spaces.len() == earlier.len() && pairs.all(|(now, then)| now.is_same_backend(then))
        };
        let unchanged = |earlier: &[BackendSpace]| {
            let mut pairs = spaces.iter().zip(earlier);
            same_backends(earlier) && !pairs.any(|(now, then)| now.has_changed(then, RETRY_ABOVE))
        };
        let since_ms = match &self.phase {
            RebalancePhase::Moving(pass) if same_backends(&pass.begun) => return,
            RebalancePhase::Unimprovable(earlier) if unchanged(earlier) => return,
            RebalancePhase::Uneven { since_ms } => *since_ms,
            _ => now_ms,
        };
        let is_too_full = |source: &BackendSpace| {
            let mut targets = spaces.iter();
            targets.any(|target| source.may_give(target, 0, BEGIN_ABOVE))
        };
        self.phase = if !spaces.iter().any(is_too_full) {
            RebalancePhase::Even
        } else if now_ms < since_ms + delay_ms || self.hold.is_some() {
            // A pass relies on its first measurement, which outages and repairs would distort.
            RebalancePhase::Uneven { since_ms }
        } else {
            RebalancePhase::Moving(RebalancePass::new(spaces.to_vec()))
        };
        if !matches!(self.phase, RebalancePhase::Uneven { .. }) {
            self.setbacks.forgive_targets();
        }
    }

    /// Continues the search for records that are crowded on a disk. Their moves come before those of a pass.
    fn order_spreading<K: Kv>(
        &mut self,
        state: &State<K>,
        index: &Index,
        spaces: &[BackendSpace],
        now_ms: u64,
        plan: &mut Plan,
    ) -> Result<(), KvError> {
        if self.hold == Some(RebalanceHold::Backends) {
            self.spreading = SpreadingSearch::default();
        }
        let mut work_left = STEP_WORK;
        while self.hold.is_none() && self.moves.len() < moves_max(index) {
            let inputs = (index, spaces, &self.setbacks);
            let times = (now_ms, delay_ms(index));
            match self
                .spreading
                .next_move(state, inputs, times, &mut work_left)?
            {
                NextMove::Found(agent, job) => {
                    let Some(name) = admit(&mut self.moves, agent, &job) else {
                        break;
                    };
                    self.spreading.note_ordered(name);
                    plan.decisions.push(Decision::Rebuild { agent, job });
                }
                NextMove::Unfinished => {
                    self.next_step_ms = now_ms + STEP_PAUSE_MS;
                    break;
                }
                NextMove::None => break,
            }
        }
        Ok(())
    }

    /// Continues the pass, if there is one, and counts the running moves in `spaces`.
    fn order_moves<K: Kv>(
        &mut self,
        state: &State<K>,
        index: &Index,
        spaces: &mut [BackendSpace],
        now_ms: u64,
        plan: &mut Plan,
    ) -> Result<(), KvError> {
        let RebalancePhase::Moving(pass) = &mut self.phase else {
            return Ok(());
        };
        // Reports lag behind the moves, so `other_bytes` cannot be measured during a pass.
        for (space, begun) in spaces.iter_mut().zip(&pass.begun) {
            space.other_bytes = begun.other_bytes;
        }
        for (name, running) in &self.moves {
            // The record changes before the agent reports the end of the move.
            let record = state.record(name.0, name.1)?;
            let place =
                record.and_then(|record| Some(record.shards.get(running.shard as usize)?.backend));
            if place == Some(running.from) {
                running.count_in(spaces);
            }
        }
        let mut work_left = STEP_WORK;
        while self.hold.is_none() && self.moves.len() < moves_max(index) {
            self.bottlenecks.assign_roles(index, spaces);
            match pass.next_move(state, index, spaces, &self.setbacks, &mut work_left)? {
                NextMove::Found(agent, job) => {
                    // Wait until the best move can run: a shard that went to another backend might have to move twice.
                    let Some(name) = admit(&mut self.moves, agent, &job) else {
                        break;
                    };
                    self.moves[&name].count_in(spaces);
                    pass.note_ordered(&job);
                    plan.decisions.push(Decision::Rebuild { agent, job });
                }
                NextMove::Unfinished => {
                    self.next_step_ms = now_ms + STEP_PAUSE_MS;
                    break;
                }
                NextMove::None if !self.moves.is_empty() => break,
                NextMove::None if pass.has_ordered() => {
                    // Measure again at once, so that the status has no gap if another pass is needed. That pass also
                    // repeats the moves that have failed.
                    self.phase = RebalancePhase::Even;
                    self.advance_phase(spaces, delay_ms(index), now_ms);
                    break;
                }
                NextMove::None => {
                    self.phase = RebalancePhase::Unimprovable(std::mem::take(&mut pass.begun));
                    break;
                }
            }
        }
        Ok(())
    }
}

fn moves_max(index: &Index) -> usize {
    MOVES_MAX.min(index.settings().rebuilds_max as usize)
}

/// Adds a job to the running `moves`, and returns its record. Returns `None` if its record or its agent has a move.
fn admit(
    moves: &mut BTreeMap<RecordName, ShardMove>,
    agent: AgentId,
    job: &RebuildJob,
) -> Option<RecordName> {
    let name = (job.record.volume, job.record.datafile);
    if moves.contains_key(&name) || moves.values().any(|other| other.agent == agent) {
        return None;
    }
    let ordered = ShardMove {
        shard: job.shard,
        from: job.record.shards[job.shard as usize].backend,
        to: job.to,
        agent,
        bytes: job.record.shard_bytes,
    };
    moves.insert(name, ordered);
    Some(name)
}

impl ShardMove {
    fn count_in(&self, spaces: &mut [BackendSpace]) {
        for space in spaces {
            if space.backend == self.from {
                space.shard_bytes = space.shard_bytes.saturating_sub(self.bytes);
                space.deleting_bytes += self.bytes;
            } else if space.backend == self.to {
                space.shard_bytes += self.bytes;
            }
        }
    }
}

/// The greatest difference in fullness between two backends that may exchange shards.
fn spread(spaces: &[BackendSpace]) -> u64 {
    let differences = spaces.iter().flat_map(|one| {
        let others = spaces.iter().filter(|other| other.group == one.group);
        others.map(|other| one.fullness().saturating_sub(other.fullness()))
    });
    differences.max().unwrap_or(0)
}

fn delay_ms(index: &Index) -> u64 {
    DELAY_MS.min(index.settings().scrub_interval_ms)
}

/// The space of all backends that take shards, by id.
fn measure<K: Kv>(
    state: &State<K>,
    index: &Index,
    facts: &Facts,
    deleting: &DeletingBytes,
) -> Result<Vec<BackendSpace>, KvError> {
    let may_cross_links = index
        .volumes()
        .any(|volume| index.confined.may_cross_links(volume.id));
    let mut spaces = Vec::new();
    for backend in index.backends().filter(|b| b.intent == Intent::Serve) {
        let Some(reported) = facts.backends.get(&backend.id) else {
            continue;
        };
        let shard_bytes = state.backend_load(backend.id)?.bytes;
        let deleting_bytes = deleting.on(backend.id);
        spaces.push(BackendSpace {
            backend: backend.id,
            agent: backend.agent,
            role: SpaceRole::default(),
            group: index
                .backends()
                .position(|other| may_cross_links || other.location == backend.location)
                .unwrap_or(0),
            capacity_bytes: backend.capacity_bytes,
            usable_bytes: reported.used_bytes.saturating_add(reported.free_bytes),
            shard_bytes,
            deleting_bytes,
            other_bytes: reported
                .used_bytes
                .saturating_sub(shard_bytes + deleting_bytes),
        });
    }
    Ok(spaces)
}
