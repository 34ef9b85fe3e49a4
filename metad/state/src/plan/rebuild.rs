//! Re-silvering: chooses which shards are rebuilt next, and which backend gets each rebuilt shard.
//!
//! Records that need work are taken with the fewest spare shards first. For each, `zstor::placement` says which shards
//! should move and which backends could take them. `choose_backend_for_rebuilt_shard` then picks one shard and its new
//! backend, and the agent that hosts this backend gets the job.
//!
//! One exception to the order: an agent that has fetched a stripe from other locations also makes the other lost shards
//! that its location can take. Their jobs come first, because they need no further traffic between locations.
//!
//! A rebuild that cannot restore the policy leaves room for new data; see `stopgaps`. A shard that a returning disk
//! still has is not sent again; see `former_copies`.
//!
//! A disk with errors gets a shard only if no other disk would protect the record as well.
//!
//! `locations` decides at which locations a backend is looked for.

mod locations;

use super::assess::{ShardHealth, shard_health};
use super::facts::{Facts, FailedJob, RecordName};
use super::index::Index;
use super::stopgaps::{self, StopgapRoom};
use super::waiting::{BlockReason, WaitingFor};
use super::{Decision, Limits, Plan, former_copies, verdict};
use crate::placement;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use crate::state::tombstones::Tombstone;
use qsfs_types::api::{Backend, Intent, Mutation, RebuildJob, Verdict};
use qsfs_types::internal::VolumeLocations;
use qsfs_zstor::id::{BackendId, LocationName};
use qsfs_zstor::internal::{
    SizedBackend, VolumePolicy, has_home_order, is_in_home_order, repair_in_home_order,
};
use qsfs_zstor::placement::{Moves, Survival, Unplaceable};
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};

/// Free space that must remain on a backend besides a shard of contents and the reserve for names.
pub const ROOM_BYTES: u64 = 4 << 20;

/// Failed attempts after which a record with too few readable shards is set aside, so that it does not hold up others.
pub(super) const ATTEMPTS_MAX: u32 = 3;
/// The pauses before further attempts on such a record, because one hiccup of a disk can fail all the first ones.
const LATE_ATTEMPTS_AFTER_MS: [u64; 3] = [15_000, 300_000, 3_000_000];

/// Maximum number of records that a plan examines for a rebuild at home while the limit of rebuilds is reached.
const EXAMINED_BEYOND_LIMIT_MAX: usize = 64;

/// The backends and the indexes of former copies of a record's shards.
type FormerCopies = [(BackendId, u32)];

/// What to do about one record that needs work.
enum NextStep {
    /// Rebuild this shard on this backend.
    Rebuild(u32, BackendId),
    /// Point this shard to its former copy on this backend, without which the record cannot be read. A reader verifies
    /// what it gets, and cannot wait for the hours that agents need to verify whole disks.
    PointTo(u32, BackendId),
    /// The chosen backend has as many rebuilds as it may have, or is starting.
    TargetBusy,
    /// Nothing can be done with the current backends.
    Blocked(BlockReason),
}

fn may_overtake(index: &Index, name: RecordName) -> bool {
    let assessment = index.assessment(name);
    assessment.is_some_and(|one| one.lacks_shards_and_moves())
}

pub(super) fn plan<K: Kv>(
    state: &State<K>,
    index: &mut Index,
    facts: &Facts,
    now_ms: u64,
    limits: &Limits,
    rebalancing_moves: usize,
    plan: &mut Plan,
) -> Result<(), KvError> {
    let max = limits
        .rebuilds_max
        .min(index.settings().rebuilds_max as usize);
    let mut load: BTreeMap<BackendId, usize> = BTreeMap::new();
    for job in facts.running.values() {
        *load.entry(job.to).or_default() += 1;
    }
    let mut running = facts.running.len() - rebalancing_moves;
    let mut just_rebuilt = index.take_just_rebuilt();
    let continued: Vec<_> = just_rebuilt
        .iter()
        .map(|(name, on)| (*name, Some(*on)))
        .collect();
    let paused = state.repair_controls()?.heal_paused_ms.is_some();
    let awaited_until_ms = new_backend_awaited_until_ms(index, facts, now_ms);
    if let Some(until_ms) = awaited_until_ms {
        plan.wake_at(until_ms);
    }
    retry_records_set_aside(index, facts, now_ms, plan);
    let others = index
        .work(limits.examined_max)
        .into_iter()
        .map(|name| (name, None));
    let mut ordered = BTreeSet::new();
    let room = StopgapRoom::measure(state, index, facts)?;
    let mut examined_beyond_limit = 0;
    for (name, rebuilt_on) in continued.into_iter().chain(others) {
        if paused
            || awaited_until_ms.is_some()
            || examined_beyond_limit >= EXAMINED_BEYOND_LIMIT_MAX
        {
            break;
        }
        // Jobs on a slow link may take an hour. A rebuild at home waits neither for a place, nor for its record's job.
        let is_at_limit = running >= max;
        let present_job = facts.running.get(&name);
        let must_overtake = is_at_limit || present_job.is_some();
        examined_beyond_limit += usize::from(is_at_limit && present_job.is_none());
        if ordered.contains(&name) || (must_overtake && !may_overtake(index, name)) {
            continue;
        }
        if let Some(failed) = facts.failed.get(&name)
            && failed.retry_ms > now_ms
        {
            plan.wake_at(failed.retry_ms);
            continue;
        }
        let Some(record) = state.record(name.0, name.1)? else {
            continue;
        };
        match next_step(
            state,
            index,
            (facts, now_ms),
            limits,
            (&load, &room),
            (name, &record),
        )? {
            NextStep::Rebuild(shard, to) => {
                let is_at_home = locations::is_rebuild_at_home(index, &record, (shard, to));
                if (must_overtake && !is_at_home)
                    || (is_at_limit && load.contains_key(&to))
                    || present_job.is_some_and(|job| locations::is_same_location(index, job.to, to))
                {
                    continue;
                }
                just_rebuilt.remove(&name);
                if !is_at_home
                    && rebuilt_on.is_some_and(|on| !is_made_already(index, &record, on, to))
                {
                    continue;
                }
                let Some(agent) = index.sites().backend(to).map(|backend| backend.agent) else {
                    continue;
                };
                running += 1;
                *load.entry(to).or_default() += 1;
                ordered.insert(name);
                let job = Box::new(RebuildJob { record, shard, to });
                plan.decisions.push(Decision::Rebuild { agent, job });
            }
            _ if must_overtake => {}
            NextStep::PointTo(shard, to) => {
                running += 1;
                ordered.insert(name);
                plan.decisions
                    .push(Decision::GiveBack(Box::new(swap(&record, shard, to))));
            }
            NextStep::TargetBusy => {}
            NextStep::Blocked(reason) => {
                just_rebuilt.remove(&name);
                index.set_blocked(name, reason);
            }
        }
    }
    for (name, on) in just_rebuilt {
        index.note_rebuilt(name, on);
    }
    plan.waiting_for = waiting_for(index, facts, now_ms);
    Ok(())
}

fn retry_records_set_aside(index: &mut Index, facts: &Facts, now_ms: u64, plan: &mut Plan) {
    for (name, failed) in &facts.failed {
        match late_attempt_ms(failed) {
            Some(due_ms) if due_ms <= now_ms => index.retry(*name),
            Some(due_ms) => plan.wake_at(due_ms),
            None => {}
        }
    }
}

/// The change that points a shard of a record to another backend.
pub(super) fn swap(record: &EncodingRecord, shard: u32, to: BackendId) -> Mutation {
    Mutation::SwapShard {
        volume: record.volume,
        datafile: record.datafile,
        shard,
        from: record.shards[shard as usize].backend,
        to,
        version: record.version,
    }
}

/// Until when rebuilds wait for the first report of a backend that was just added. It usually replaces a lost disk.
/// Without the wait, the first shards would be rebuilt at another location and then cross the links again.
fn new_backend_awaited_until_ms(index: &Index, facts: &Facts, now_ms: u64) -> Option<u64> {
    index
        .backends()
        .filter(|backend| backend.intent == Intent::Serve && backend.verdict == Verdict::Up)
        .filter(|backend| !facts.backends.contains_key(&backend.id))
        .map(|backend| {
            backend
                .verdict_since_ms
                .saturating_add(index.settings().suspect_after_ms)
        })
        .filter(|until_ms| now_ms < *until_ms)
        .max()
}

/// Whether the agent that has just rebuilt a shard on `rebuilt_on` has also made the shard that goes to `to`. An agent
/// makes further lost shards until its location has `m` shards, the most that a stripe can lose.
fn is_made_already(
    index: &Index,
    record: &EncodingRecord,
    rebuilt_on: BackendId,
    to: BackendId,
) -> bool {
    let sites = index.sites();
    let location = |backend| sites.backend(backend).map(|backend| &backend.location);
    let there = record.shards.iter().filter(|shard| {
        location(shard.backend) == location(to)
            && shard_health(shard, sites.backend(shard.backend)).readable()
    });
    location(rebuilt_on) == location(to) && there.count() < record.geometry.parity()
}

fn next_step<K: Kv>(
    state: &State<K>,
    index: &Index,
    (facts, now_ms): (&Facts, u64),
    limits: &Limits,
    (load, room): (&BTreeMap<BackendId, usize>, &StopgapRoom),
    (name, record): (RecordName, &EncodingRecord),
) -> Result<NextStep, KvError> {
    let Some(volume) = index.volume(name.0) else {
        return Ok(NextStep::Blocked(BlockReason::VolumeDeleted));
    };
    let health: Vec<_> = record
        .shards
        .iter()
        .map(|shard| shard_health(shard, index.sites().backend(shard.backend)))
        .collect();
    let readable = health.iter().filter(|h| h.readable()).count();
    let needed = record.geometry.data();
    let tombstone = state.tombstone_of(record)?;
    let mut targets = Targets {
        index,
        facts,
        deleting: ordered_deletions(tombstone.as_ref()),
        avoided: BTreeSet::new(),
        locations: VolumeLocations::default(),
    };
    // An older copy of a disk reports what it lacks before it is up. These shards belong there, and not elsewhere.
    let mut bad = (record.shards.iter()).filter(|shard| shard.state != ShardState::Stored);
    if bad.any(|shard| targets.is_starting(shard.backend)) {
        return Ok(NextStep::TargetBusy);
    }
    let (former, absent): (Vec<_>, Vec<_>) = (tombstone.iter().flat_map(Tombstone::kept_copies))
        .partition(|(backend, shard)| targets.accepts(*backend, Some(*shard)));
    let home = home_of_data_shards(state, &volume.policy, record)?;
    let policy = index.policy_of(volume);
    let safe_moves = SafeMoves::new(index, &policy, record, home.as_ref());
    if readable < needed {
        let mut lacking = former
            .iter()
            .filter(|(_, shard)| !health[*shard as usize].readable());
        if let Some((shard, to)) =
            lacking.find_map(|(to, shard)| safe_moves.best(&[*shard], &[*to], false))
        {
            return Ok(NextStep::PointTo(shard, to));
        }
        let is_set_aside = facts.failed.get(&name).is_some_and(|failed| {
            failed.attempts >= ATTEMPTS_MAX
                && late_attempt_ms(failed).is_none_or(|due_ms| now_ms < due_ms)
        });
        if is_set_aside || !may_be_repairable(index, record, &health) {
            return Ok(NextStep::Blocked(BlockReason::TooFewShards {
                readable,
                needed,
            }));
        }
    }
    let mut chosen = locations::choose_job(
        &targets,
        &safe_moves,
        &health,
        (&former, &absent),
        (load, room),
    );
    if let Ok((shard, to)) = chosen
        && has_sick_disk(facts, name, to)
    {
        let all = index.backends().map(|backend| backend.id);
        targets.avoided = all.filter(|id| has_sick_disk(facts, name, *id)).collect();
        let other = locations::choose_job(
            &targets,
            &safe_moves,
            &health,
            (&former, &absent),
            (load, room),
        );
        if other
            .as_ref()
            .is_ok_and(|other| safe_moves.after(other.0, other.1) >= safe_moves.after(shard, to))
        {
            chosen = other;
        }
    }
    let is_upload = chosen
        .as_ref()
        .is_ok_and(|(shard, to)| !former.contains(&(*to, *shard)));
    if is_upload
        && readable == health.len()
        && absent
            .iter()
            .any(|(backend, _)| targets.is_starting(*backend))
    {
        return Ok(NextStep::TargetBusy);
    }
    if let Ok((shard, to)) = chosen
        && is_upload
        && record.shards[shard as usize].backend != to
        && !has_unused_room(state, index, record, to, load)?
    {
        return Ok(NextStep::TargetBusy);
    }
    Ok(match chosen {
        Ok((_, to)) if !accepts_more_rebuilds(load, to, limits) => NextStep::TargetBusy,
        Ok((shard, to)) => NextStep::Rebuild(shard, to),
        Err(reason) => NextStep::Blocked(reason),
    })
}

/// Returns the location that should have the data shards of a record, if that matters. It is the main home, because
/// the record cannot tell once its data shards have been rebuilt elsewhere.
fn home_of_data_shards<K: Kv>(
    state: &State<K>,
    policy: &Policy,
    record: &EncodingRecord,
) -> Result<Option<LocationName>, KvError> {
    match has_home_order(policy, record.geometry) {
        true => state.main_location(),
        false => Ok(None),
    }
}

/// Whether a shard fits beside those that records and running jobs have on a backend. Its report shows these only some
/// seconds later, and until then further repairs would take the reserve for names.
fn has_unused_room<K: Kv>(
    state: &State<K>,
    index: &Index,
    record: &EncodingRecord,
    to: BackendId,
    load: &BTreeMap<BackendId, usize>,
) -> Result<bool, KvError> {
    let Some(backend) = index.sites().backend(to) else {
        return Ok(false);
    };
    let unused_bytes = backend
        .capacity_bytes
        .saturating_sub(state.backend_load(to)?.bytes);
    let shards = load.get(&to).copied().unwrap_or(0) as u64 + 1;
    Ok(room_for(index, record, backend, unused_bytes)
        >= shards * placement::stored_shard_bytes(record))
}

/// Whether the rebuild of a record should avoid a backend. A single error counts only after the rebuild has failed,
/// because a bad sector is repaired most cheaply in place.
fn has_sick_disk(facts: &Facts, name: RecordName, backend: BackendId) -> bool {
    let reported = facts.backends.get(&backend);
    let health = reported.and_then(|reported| reported.disk_condition.as_ref());
    health.is_some_and(|health| {
        health.fails_repeatedly() || (health.failures > 0 && facts.failed.contains_key(&name))
    })
}

/// The result of a search for the next shard of a record and its backend.
struct JobChoice {
    job: Result<(u32, BackendId), BlockReason>,
    /// Whether the backends that were searched can bring the record to its policy.
    restores_policy: bool,
}

/// Chooses the next shard of a record and its backend. One of the `former` copies is preferred to a new one. The
/// `absent` copies are on backends that take no shards now.
fn choose_among(
    targets: &Targets<'_>,
    safe_moves: &SafeMoves<'_>,
    health: &[ShardHealth],
    (former, absent): (&FormerCopies, &FormerCopies),
    (load, room): (&BTreeMap<BackendId, usize>, &StopgapRoom),
) -> JobChoice {
    let SafeMoves {
        index,
        policy,
        record,
        home,
        ..
    } = *safe_moves;
    let former = &Vec::from_iter(
        former
            .iter()
            .copied()
            .filter(|(backend, shard)| targets.accepts(*backend, Some(*shard))),
    );
    let in_place = |shard: u32| targets.accepts(record.shards[shard as usize].backend, Some(shard));
    let stays: Vec<_> = (0u32..)
        .zip(&record.shards)
        .zip(health)
        .map(|((shard, s), h)| (!h.needs_rebuild() || in_place(shard)).then_some(s.backend))
        .collect();
    let shard_bytes = placement::stored_shard_bytes(record);
    let choose = |candidates: &[SizedBackend]| {
        let moves = repair_in_home_order(
            policy,
            record.geometry,
            shard_bytes,
            &stays,
            candidates,
            home,
        );
        let chosen = choose_backend_for_rebuilt_shard(health, &stays, &moves, safe_moves);
        (chosen, moves.is_ok_and(|moves| moves.full_policy))
    };
    let mut candidates = targets.candidates(record, &stays);
    let (mut chosen, restores_policy) = choose(&candidates);
    // A stopgap that moved to a full backend would be given back, rebuilt and moved again without end.
    let is_lost = |id: &BackendId| index.sites().backend(*id).is_some_and(stopgaps::is_lost);
    let is_stopgap = |shard: u32| {
        let has_replaced = || {
            absent
                .iter()
                .any(|(backend, other)| *other == shard && is_lost(backend))
        };
        let health = health[shard as usize];
        !(restores_policy && room.fits_all_lost_shards(&targets.locations))
            && (health == ShardHealth::Gone || (health == ShardHealth::Live && has_replaced()))
    };
    if chosen.as_ref().is_ok_and(|(shard, _)| is_stopgap(*shard)) {
        for candidate in &mut candidates {
            let running = load.get(&candidate.backend).copied().unwrap_or(0) as u64;
            let left = room
                .on(candidate.backend)
                .saturating_sub(running * shard_bytes);
            candidate.free_bytes = candidate.free_bytes.min(left);
        }
        chosen = choose(&candidates).0.map_err(|_| stopgaps::no_room());
    }
    let mut returned = former_copies::for_repair(
        (policy, record),
        former,
        &stays,
        &targets.candidates(record, &stays),
    );
    // A move that gains nothing would be undone by the next move, without end.
    returned.retain(|(to, shard)| {
        health[*shard as usize] != ShardHealth::Live
            || former_copies::spreads_shards(index, record, (*shard, *to))
            || safe_moves.after(*shard, *to) > Some(safe_moves.before)
    });
    if let Ok(job) = chosen {
        // The move of an intact shard does not replace the rebuild of a lost one, and the next move would undo it.
        let is_readable = |shard: u32| health[shard as usize].readable();
        let alike = former_copies::instead_of(index, record, former, job).into_iter();
        returned.extend(alike.filter(|(_, shard)| is_readable(job.0) || !is_readable(*shard)));
    }
    // A stopgap that was just given back must not return.
    returned.retain(|(to, shard)| {
        (health[*shard as usize].readable() && !is_stopgap(*shard)) || room.on(*to) > 0
    });
    let is_safe = |(to, shard): &(BackendId, u32)| {
        safe_moves.best(&[*shard], &[*to], health[*shard as usize].readable())
    };
    JobChoice {
        job: returned.iter().find_map(is_safe).map_or(chosen, Ok),
        restores_policy,
    }
}

/// Whether a record with fewer than `k` readable shards is worth an attempt.
///
/// One bad piece marks its whole shard as bad, while the other pieces of that shard may be all that is missing. Agents
/// read piece by piece, and use reported shards last. So the rebuild is tried as long as enough backends answer.
fn may_be_repairable(index: &Index, record: &EncodingRecord, health: &[ShardHealth]) -> bool {
    let answers = |backend: BackendId| {
        let backend = index.sites().backend(backend);
        backend.is_some_and(|backend| backend.verdict != Verdict::Down)
    };
    let sources = health.iter().zip(&record.shards).filter(|(health, shard)| {
        health.readable() || (**health == ShardHealth::Bad && answers(shard.backend))
    });
    sources.count() >= record.geometry.data()
}

/// Returns when a record that was set aside after these failures gets another attempt, if it does.
fn late_attempt_ms(failed: &FailedJob) -> Option<u64> {
    let made = failed.attempts.checked_sub(ATTEMPTS_MAX)?;
    Some(failed.retry_ms + LATE_ATTEMPTS_AFTER_MS.get(made as usize)?)
}

/// Chooses the shard of a record to rebuild next, and the backend that gets the rebuilt shard.
///
/// Shards that cannot be read come first, then those on draining backends, then those that have to move for the policy.
/// A shard that cannot be read is rebuilt on its own backend if `stays` says that it may stay there.
///
/// `moves` names the shards to move and their new backends, but any of the shards may go to any of the backends.
/// [`SafeMoves`] finds the best pair, because some pairs would reduce what the record survives until the next move.
fn choose_backend_for_rebuilt_shard(
    health: &[ShardHealth],
    stays: &[Option<BackendId>],
    moves: &Result<Moves, Unplaceable>,
    safe_moves: &SafeMoves<'_>,
) -> Result<(u32, BackendId), BlockReason> {
    let all = 0u32..u32::try_from(health.len()).unwrap_or(0);
    let (unreadable, leaving): (Vec<u32>, Vec<u32>) = all
        .filter(|shard| health[*shard as usize].needs_rebuild())
        .partition(|shard| !health[*shard as usize].readable());
    for shard in &unreadable {
        if let Some(here) = stays[*shard as usize] {
            return Ok((*shard, here));
        }
    }
    let missing = |text: &String| BlockReason::MissingBackends(text.clone());
    let moves = moves.as_ref().map_err(|error| missing(&error.missing))?;
    let moving: Vec<u32> = moves.moves.iter().map(|(shard, _)| *shard).collect();
    let targets: Vec<BackendId> = moves.moves.iter().map(|(_, to)| *to).collect();
    safe_moves
        .best(&unreadable, &targets, false)
        .or_else(|| safe_moves.best(&leaving, &targets, true))
        .or_else(|| safe_moves.best(&moving, &targets, true))
        .ok_or_else(|| {
            if moves.missing.is_empty() {
                BlockReason::NoSafeMove
            } else {
                missing(&moves.missing)
            }
        })
}

/// How many lost locations, nodes and backends a record survives. Locations and nodes are capped at what the policy
/// requires. The first entry assumes that all shards are readable, and the second counts only the readable shards.
type CappedSurvival = [(u32, u32, u32); 2];

/// Compares the survival of a record before and after a shard moves.
struct SafeMoves<'a> {
    index: &'a Index,
    policy: &'a VolumePolicy,
    record: &'a EncodingRecord,
    /// The location that should have the data shards.
    home: Option<&'a LocationName>,
    before: CappedSurvival,
}

impl<'a> SafeMoves<'a> {
    fn new(
        index: &'a Index,
        policy: &'a VolumePolicy,
        record: &'a EncodingRecord,
        home: Option<&'a LocationName>,
    ) -> Self {
        Self {
            index,
            policy,
            record,
            home,
            before: capped_survival(index, policy, record),
        }
    }

    fn after(&self, shard: u32, to: BackendId) -> Option<CappedSurvival> {
        let mut moved = self.record.clone();
        moved.shards[shard as usize].backend = to;
        moved.shards[shard as usize].state = ShardState::Stored;
        placement::survives_one_backend(&moved)
            .then(|| capped_survival(self.index, self.policy, &moved))
    }

    fn is_in_home_order(&self, shard: u32, to: BackendId) -> bool {
        let target = self.index.sites().backend(to);
        self.home.zip(target).is_some_and(|(home, target)| {
            is_in_home_order(
                self.record.geometry,
                shard as usize,
                target.location == *home,
            )
        })
    }

    /// Returns the shard and backend for the move after which the record survives most. Among equal moves, one wins
    /// that leaves the data shards at home, and then the first, so that the result is deterministic.
    ///
    /// With `strict`, the record must not survive less than before. A shard that cannot be read needs no such check.
    fn best(
        &self,
        shards: &[u32],
        targets: &[BackendId],
        strict: bool,
    ) -> Option<(u32, BackendId)> {
        let mut best: Option<((CappedSurvival, bool), (u32, BackendId))> = None;
        for shard in shards {
            for to in targets {
                if self.record.shards[*shard as usize].backend == *to {
                    continue;
                }
                let Some(after) = self.after(*shard, *to) else {
                    continue;
                };
                let no_less = after
                    .iter()
                    .zip(&self.before)
                    .all(|(after, before)| after.0 >= before.0 && after.1 >= before.1);
                let rank = (after, self.is_in_home_order(*shard, *to));
                let better = best.as_ref().is_none_or(|(found, _)| rank > *found);
                if better && (no_less || !strict) {
                    best = Some((rank, (*shard, *to)));
                }
            }
        }
        best.map(|(_, job)| job)
    }
}

fn capped_survival(index: &Index, policy: &Policy, record: &EncodingRecord) -> CappedSurvival {
    let sites = index.sites();
    let readable = |shard: usize| {
        let shard = &record.shards[shard];
        shard_health(shard, sites.backend(shard.backend)).readable()
    };
    let capped = |survival: Option<Survival>| {
        survival.map_or((0, 0, 0), |survival| {
            (
                survival.locations.min(policy.survive_locations),
                survival.nodes.min(policy.survive_nodes),
                survival.backends,
            )
        })
    };
    [
        capped(placement::survival(record, sites, |_| true)),
        capped(placement::survival(record, sites, readable)),
    ]
}

/// The backends that may get shards of one record.
#[derive(Clone)]
struct Targets<'a> {
    index: &'a Index,
    facts: &'a Facts,
    /// Backend and shard of ordered deletions.
    deleting: BTreeSet<(BackendId, u32)>,
    /// Backends that keep their intact shards, but get no others.
    avoided: BTreeSet<BackendId>,
    /// Backends at other locations keep their intact shards too, and get no others.
    locations: VolumeLocations,
}

impl Targets<'_> {
    /// Whether a backend is up, serving and connected, with no ordered deletion of `shard` there. With `None`, no shard
    /// of the record may be under deletion there.
    fn accepts(&self, backend: BackendId, shard: Option<u32>) -> bool {
        let deleting = self
            .deleting
            .iter()
            .any(|(place, s)| *place == backend && shard.is_none_or(|shard| shard == *s));
        !deleting
            && !self.avoided.contains(&backend)
            && self.index.sites().backend(backend).is_some_and(|b| {
                b.verdict == Verdict::Up
                    && b.intent == Intent::Serve
                    && self.locations.allows(&b.location)
                    && self.facts.connected(b.agent)
            })
    }

    fn is_starting(&self, id: BackendId) -> bool {
        let is_connected = self
            .index
            .sites()
            .backend(id)
            .is_some_and(|backend| self.facts.connected(backend.agent));
        is_connected
            && self
                .facts
                .backends
                .get(&id)
                .is_some_and(|reported| reported.is_starting)
    }

    /// Lists the backends that may keep or get shards. A backend that may only keep its shards is listed without free
    /// space.
    fn candidates(
        &self,
        record: &EncodingRecord,
        stays: &[Option<BackendId>],
    ) -> Vec<SizedBackend> {
        let keeps = |backend: BackendId| stays.contains(&Some(backend));
        self.index
            .backends()
            .filter(|b| {
                keeps(b.id)
                    || (b.intent == Intent::Serve
                        && b.verdict != Verdict::Lost
                        && self.locations.allows(&b.location))
            })
            .map(|backend| {
                let reported = self.facts.backends.get(&backend.id);
                let free_bytes = if self.accepts(backend.id, None) {
                    reported.map_or(0, |facts| {
                        room_for(self.index, record, backend, facts.free_bytes)
                    })
                } else {
                    0
                };
                self.index.sites().sized(backend, free_bytes)
            })
            .collect()
    }
}

/// The part of a backend's free bytes that shards of this record may take. The names of the present may take all.
pub(super) fn room_for(
    index: &Index,
    record: &EncodingRecord,
    backend: &Backend,
    free_bytes: u64,
) -> u64 {
    match index.is_present_journal((record.volume, record.datafile)) {
        true => free_bytes,
        false => free_bytes.saturating_sub(ROOM_BYTES + index.names_reserve_bytes(backend)),
    }
}

/// Whether the backend of a job may get its shard now.
pub(super) fn is_target<K: Kv>(
    state: &State<K>,
    index: &Index,
    facts: &Facts,
    job: &RebuildJob,
) -> Result<bool, KvError> {
    let targets = Targets {
        index,
        facts,
        deleting: ordered_deletions(state.tombstone_of(&job.record)?.as_ref()),
        avoided: BTreeSet::new(),
        locations: VolumeLocations::default(),
    };
    Ok(targets.accepts(job.to, Some(job.shard)))
}

fn accepts_more_rebuilds(
    load: &BTreeMap<BackendId, usize>,
    to: BackendId,
    limits: &Limits,
) -> bool {
    load.get(&to).copied().unwrap_or(0) < limits.rebuilds_per_backend
}

/// Backend and shard of the deletions that were ordered for this encoding attempt. Until they are done, these shards
/// must not be written there.
fn ordered_deletions(tombstone: Option<&Tombstone>) -> BTreeSet<(BackendId, u32)> {
    let places = tombstone
        .into_iter()
        .flat_map(|tombstone| &tombstone.places);
    places
        .filter(|(_, due)| due.ordered)
        .map(|(place, _)| *place)
        .collect()
}

/// Why re-silvering does not progress, if it does not.
pub(super) fn waiting_for(index: &Index, facts: &Facts, now_ms: u64) -> Option<WaitingFor> {
    let down: Vec<_> = index
        .backends()
        .filter(|b| b.verdict == Verdict::Down && b.intent != Intent::Retire)
        .collect();
    let lost_times = down.iter().map(|backend| {
        let usual_ms = backend
            .verdict_since_ms
            .saturating_add(index.settings().lost_after_ms);
        usual_ms.max(verdict::awaited_until_ms(backend, index, facts).unwrap_or(0))
    });
    if let Some(lost_ms) = lost_times.min() {
        let locations: BTreeSet<_> = down.iter().map(|b| b.location.clone()).collect();
        return Some(WaitingFor::DownBackends {
            backends: down.len(),
            locations: locations.into_iter().collect(),
            lost_in_s: lost_ms.saturating_sub(now_ms).div_ceil(1_000),
        });
    }
    if let Some((reason, datafiles)) = index.blocked() {
        return Some(WaitingFor::BlockedDatafiles {
            reason: reason.clone(),
            datafiles,
        });
    }
    let needs_work = |name: RecordName| {
        index
            .assessment(name)
            .is_some_and(|record| record.needs_work())
    };
    let (_, failed) = facts.failed.iter().find(|(name, _)| needs_work(**name))?;
    Some(WaitingFor::RebuildRetry {
        error: failed.error.clone(),
    })
}
