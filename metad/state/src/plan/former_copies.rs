//! Reuses the *former copies* of shards that were rebuilt while their disk was away.
//!
//! That is an ordinary rebuild on the former backend. Its agent reads its own pieces first, verifies them against the
//! record, and fetches only what is missing or damaged.

use super::facts::Facts;
use super::index::Index;
use super::rebalance::is_better_placed;
use super::rebuild::ATTEMPTS_MAX;
use crate::placement::stored_shard_bytes;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use crate::state::tombstones::Place;
use qsfs_types::api::{Backend, Intent, RebuildJob};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::internal::{SizedBackend, VolumePolicy, repair};
use qsfs_zstor::record::EncodingRecord;

/// Returns those of the `former` copies that save a repair one of its moves. `stays` and `candidates` are as for
/// [`repair`].
pub(super) fn for_repair(
    (policy, record): (&VolumePolicy, &EncodingRecord),
    former: &[(BackendId, u32)],
    stays: &[Option<BackendId>],
    candidates: &[SizedBackend],
) -> Vec<(BackendId, u32)> {
    if former.is_empty() {
        return Vec::new();
    }
    let shard_bytes = stored_shard_bytes(record);
    let cost = |stays: &[Option<BackendId>]| {
        // A copy that is there needs no free space.
        let mut candidates = candidates.to_vec();
        for candidate in &mut candidates {
            let is_unused = |(backend, shard): &&(BackendId, u32)| {
                *backend == candidate.backend && stays[*shard as usize] != Some(*backend)
            };
            let unused = former.iter().filter(is_unused).count() as u64;
            candidate.free_bytes = candidate.free_bytes.saturating_add(unused * shard_bytes);
        }
        match repair(policy, record.geometry, shard_bytes, stays, &candidates) {
            Ok(moves) => (false, !moves.full_policy, moves.moves.len()),
            Err(_) => (
                true,
                true,
                stays.iter().filter(|place| place.is_none()).count(),
            ),
        }
    };
    let before = cost(stays);
    let saves_move = |(backend, shard): &(BackendId, u32)| {
        let mut stays = stays.to_vec();
        stays[*shard as usize] = Some(*backend);
        cost(&stays) < before
    };
    former.iter().copied().filter(saves_move).collect()
}

/// Whether a move spreads the shards of a record more evenly over the locations.
pub(super) fn spreads_shards(
    index: &Index,
    record: &EncodingRecord,
    (shard, to): (u32, BackendId),
) -> bool {
    let location = |id| index.sites().backend(id).map(|backend| &backend.location);
    let shards_beside = |id| {
        record
            .shards
            .iter()
            .filter(|other| location(other.backend) == location(id))
            .count()
    };
    shards_beside(record.shards[shard as usize].backend) > shards_beside(to) + 1
}

/// Returns those of the `former` copies that bring a shard from and to the same two locations as this move would.
pub(super) fn instead_of(
    index: &Index,
    record: &EncodingRecord,
    former: &[(BackendId, u32)],
    (shard, to): (u32, BackendId),
) -> Vec<(BackendId, u32)> {
    let location = |id| index.sites().backend(id).map(|backend| &backend.location);
    let route = |shard: u32, to| {
        (
            location(record.shards[shard as usize].backend),
            location(to),
        )
    };
    let wanted = route(shard, to);
    let alike = former
        .iter()
        .filter(|(to, shard)| wanted.0 != wanted.1 && route(*shard, *to) == wanted);
    alike.copied().collect()
}

/// Returns the job that reuses a former copy although its record is well. If the copy were deleted, rebalancing
/// would fill the returned disk again over the network.
pub(super) fn for_balance<K: Kv>(
    state: &State<K>,
    (index, facts): (&Index, &Facts),
    backend: &Backend,
    place: &Place,
) -> Result<Option<RebuildJob>, KvError> {
    let name = (place.volume, place.datafile);
    let keeps_failing = facts
        .failed
        .get(&name)
        .is_some_and(|failed| failed.attempts >= ATTEMPTS_MAX);
    if backend.intent == Intent::Serve
        && index.is_healthy(name)
        && !keeps_failing
        && let Some(record) = state
            .record(place.volume, place.datafile)?
            .filter(|record| record.salt == place.salt)
        && is_better_placed(state, index, (&record, place.shard), backend)?
    {
        return Ok(Some(RebuildJob {
            record,
            shard: place.shard,
            to: backend.id,
        }));
    }
    Ok(None)
}
