//! Decides when needed copies give way on the backends: only for a write that fails without their room, and that
//! succeeds with it. A full disk alone is no reason, because other disks may take the data.
//!
//! | the write | known from | what gives way |
//! | --- | --- | --- |
//! | a program's write that waits, or a blocked push | the writer's report | all but [`CopyNeed::Always`] |
//! | a blocked repair, if the whole present then fits at its policy | the index | the contents of earlier states |
//!
//! Without the second case, a home that is full of deleted files could never catch up.
//!
//! Each decision gives up one portion of the least needed copies, on as few backends as possible. The next decision
//! counts the room that this has made.

use super::assess::shard_health;
use super::exposure::answers;
use super::facts::Facts;
use super::index::Index;
use super::needed_copies::{CopyNeed, KeptBytes};
use super::rebuild::room_for;
use crate::placement::stored_shard_bytes;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_types::api::{Backend, ClientReport, Intent, Verdict, Volume};
use qsfs_zstor::id::{BackendId, VolumeId};
use qsfs_zstor::internal::{DiskShares, repair};
use qsfs_zstor::placement::{capacity_per_shard, narrowed_geometry};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// How long a report counts. A writer whose write waits reports several times a second.
const WANTED_MS: u64 = 2_000;
/// The same for writers before 0.11.0, which report only with the usual renewals of their lease.
const OLD_WRITER_WANTED_MS: u64 = 15_000;
/// The most that such a writer leaves free, unless two datafiles are more.
const OLD_WRITER_RESERVE_BYTES: u64 = 256 << 20;
/// A portion is `1 / PORTION_PART` of a small backend or limit, and of a large amount of needed copies.
const PORTION_PART: u64 = 64;
const PORTION_BYTES: u64 = 256 << 20;

/// The room for which the writer of a volume waits.
#[derive(Debug, Clone, Copy)]
pub(super) struct WantedRoom {
    /// Plaintext, including what is not pushed yet and the writer's own reserve.
    bytes: u64,
    /// Whether the writer is too old to say what it needs. Any room that can be made may then help it.
    is_guessed: bool,
    until_ms: u64,
}

/// Takes in a report of a volume's writer. Returns whether the writer waits for room.
pub fn note_writer_report(
    index: &mut Index,
    id: VolumeId,
    report: &ClientReport,
    now_ms: u64,
) -> bool {
    let is_short = report.is_nearly_full || report.push_blocked().is_some();
    if let Some(volume) = index
        .volume(id)
        .filter(|_| is_short && report.wanted_bytes.is_none())
    {
        let capacity_bytes = index.backends().fold(0_u64, |sum, backend| {
            sum.saturating_add(backend.capacity_bytes)
        });
        let reserve_bytes = OLD_WRITER_RESERVE_BYTES + 2 * volume.settings.datafile_bytes;
        let wanted = WantedRoom {
            bytes: reserve_bytes
                .min(capacity_bytes / 16)
                .saturating_add(report.at_risk_bytes),
            is_guessed: true,
            until_ms: now_ms + OLD_WRITER_WANTED_MS,
        };
        index.wanted.insert(id, wanted);
    } else {
        note_wanted_room(index, id, report.wanted_bytes.unwrap_or(0), now_ms);
    }
    index.wanted.contains_key(&id)
}

/// Notes that the writer of a volume waits until the backends have room for these bytes. With 0, it no longer waits.
pub fn note_wanted_room(index: &mut Index, id: VolumeId, bytes: u64, now_ms: u64) {
    let wanted = WantedRoom {
        bytes,
        is_guessed: false,
        until_ms: now_ms + WANTED_MS,
    };
    match bytes {
        0 => index.wanted.remove(&id),
        _ => index.wanted.insert(id, wanted),
    };
}

/// The plaintext bytes for which each writer waits now. A storage limit bounds what its writer can ask for.
pub(super) fn wanted_bytes<K: Kv>(
    state: &State<K>,
    index: &Index,
    now_ms: u64,
) -> Result<BTreeMap<VolumeId, u64>, KvError> {
    let mut all = BTreeMap::new();
    for (id, wanted) in index
        .wanted
        .iter()
        .filter(|(_, wanted)| now_ms < wanted.until_ms)
    {
        let most = state
            .volume_storage(*id)?
            .map_or(u64::MAX, |storage| storage.piece_bytes_max);
        all.insert(*id, wanted.bytes.min(most));
    }
    Ok(all)
}

/// How much gives way at once on a backend or under a limit of this size. Less would make a large copy crawl.
pub(super) fn portion_bytes(capacity_bytes: u64) -> u64 {
    PORTION_BYTES.min(capacity_bytes / PORTION_PART)
}

/// What a pass over the queue of a backend has found.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct QueueBytes {
    /// What is being deleted.
    pub(super) freeing_bytes: u64,
    pub(super) kept: KeptBytes,
}

/// The needed copies that a backend may delete.
#[derive(Debug, Clone, Copy)]
pub(super) struct Portion {
    pub(super) need: CopyNeed,
    pub(super) bytes: u64,
}

/// The room on the backends in service, once the running deletions are done.
pub(super) struct RoomOnBackends<'a> {
    index: &'a Index,
    facts: &'a Facts,
    backends: Vec<BackendRoom<'a>>,
}

struct BackendRoom<'a> {
    backend: &'a Backend,
    /// The bytes that records have there.
    load_bytes: u64,
    free_bytes: u64,
    /// What deletions must free before any of it becomes room.
    overdrawn_bytes: u64,
    kept: KeptBytes,
    delays_deletions: bool,
}

impl BackendRoom<'_> {
    /// The free bytes if the backends in `giving` delete their copies up to the need `most`.
    fn free_bytes(&self, giving: &BTreeSet<BackendId>, most: CopyNeed) -> u64 {
        match giving.contains(&self.backend.id) {
            true => self.free_bytes_without(most),
            false => self.free_bytes.saturating_sub(self.overdrawn_bytes),
        }
    }

    /// The free bytes if this backend deletes its copies up to the need `most`.
    fn free_bytes_without(&self, most: CopyNeed) -> u64 {
        let freed_bytes = self.free_bytes.saturating_add(self.kept.up_to(most));
        freed_bytes.saturating_sub(self.overdrawn_bytes)
    }
}

impl<'a> RoomOnBackends<'a> {
    pub(super) fn measure<K: Kv>(
        state: &State<K>,
        (index, facts): (&'a Index, &'a Facts),
        queues: &BTreeMap<BackendId, QueueBytes>,
        now_ms: u64,
    ) -> Result<Self, KvError> {
        let mut backends = Vec::new();
        for backend in index
            .backends()
            .filter(|backend| backend.intent == Intent::Serve && backend.verdict != Verdict::Lost)
        {
            let load_bytes = state.backend_load(backend.id)?.bytes;
            let queue = queues.get(&backend.id).copied().unwrap_or_default();
            let reported = facts
                .backends
                .get(&backend.id)
                .filter(|reported| reported.healthy);
            let delayed = reported.filter(|reported| reported.delete_delay_ms > 0);
            let free_bytes = match reported {
                Some(reported) => facts.free_bytes(reported, now_ms),
                None => backend.capacity_bytes.saturating_sub(load_bytes),
            };
            // What waits for the end of a delay returns without a further deletion.
            let coming_bytes =
                queue.freeing_bytes + delayed.map_or(0, |reported| reported.orphaned_bytes);
            backends.push(BackendRoom {
                backend,
                load_bytes,
                free_bytes: free_bytes.saturating_add(coming_bytes),
                overdrawn_bytes: reported.map_or(0, |reported| reported.overdrawn_bytes),
                kept: queue.kept,
                delays_deletions: delayed.is_some(),
            });
        }
        Ok(Self {
            index,
            facts,
            backends,
        })
    }

    /// The backends that may get shards of a volume. Like its writer, this counts those that are down for a while.
    fn usable(&self, volume: &Volume) -> impl Iterator<Item = &BackendRoom<'a>> {
        let own = self.index.confined.get(volume.id);
        let all = self.backends.iter();
        all.filter(move |one| own.is_none_or(|own| own.has(one.backend.id)))
    }

    /// Returns what gives way next. Writers come before repairs.
    pub(super) fn portions<K: Kv>(
        &self,
        state: &State<K>,
        wanted: &BTreeMap<VolumeId, u64>,
    ) -> Result<BTreeMap<BackendId, Portion>, KvError> {
        for volume in self.index.volumes() {
            let portions = wanted
                .get(&volume.id)
                .map(|bytes| self.for_write(volume, *bytes));
            if let Some(portions) = portions.filter(|portions| !portions.is_empty()) {
                return Ok(portions);
            }
        }
        if state.repair_controls()?.heal_paused_ms.is_none() {
            for volume in self.index.volumes() {
                let portions = self.for_repair(state, volume)?;
                if !portions.is_empty() {
                    return Ok(portions);
                }
            }
        }
        Ok(BTreeMap::new())
    }

    /// Computes the room as the writer does when it accepts or refuses a write.
    fn for_write(&self, volume: &Volume, mut wanted_bytes: u64) -> BTreeMap<BackendId, Portion> {
        let most = CopyNeed::LastResort;
        let room_bytes = |giving: &BTreeSet<BackendId>| {
            let free = Vec::from_iter(self.usable(volume).map(|one| {
                one.free_bytes(giving, most)
                    .saturating_sub(self.index.names_reserve_bytes(one.backend))
            }));
            let geometry = narrowed_geometry(volume.policy.geometry, free.len());
            capacity_per_shard(&free, geometry).saturating_mul(geometry.data() as u64)
        };
        if self
            .index
            .wanted
            .get(&volume.id)
            .is_some_and(|wanted| wanted.is_guessed)
        {
            wanted_bytes = wanted_bytes.min(room_bytes(
                &self.backends.iter().map(|one| one.backend.id).collect(),
            ));
        }
        self.fewest(most, |giving| room_bytes(giving) >= wanted_bytes)
    }

    fn for_repair<K: Kv>(
        &self,
        state: &State<K>,
        volume: &Volume,
    ) -> Result<BTreeMap<BackendId, Portion>, KvError> {
        let most = CopyNeed::SafeState;
        let blocked = self.index.first_blocked_of(volume.id);
        let record = blocked
            .map(|datafile| state.record(volume.id, datafile))
            .transpose()?;
        let Some(record) = record.flatten() else {
            return Ok(BTreeMap::new());
        };
        let sites = self.index.sites();
        let stays = Vec::from_iter(record.shards.iter().map(|shard| {
            let backend = sites.backend(shard.backend);
            let is_in_service = self
                .backends
                .iter()
                .any(|one| one.backend.id == shard.backend);
            (is_in_service && shard_health(shard, backend).readable()).then_some(shard.backend)
        }));
        let mut portions = self.fewest(most, |giving| {
            let candidates = Vec::from_iter(self.usable(volume).map(|one| {
                let free_bytes = if answers(one.backend) {
                    one.free_bytes(giving, most)
                } else {
                    0
                };
                sites.sized(
                    one.backend,
                    room_for(self.index, &record, one.backend, free_bytes),
                )
            }));
            repair(
                &volume.policy,
                record.geometry,
                stored_shard_bytes(&record),
                &stays,
                &candidates,
            )
            .is_ok_and(|moves| moves.full_policy)
        });
        // A backend that is still getting shards has not run out of room yet.
        let is_busy = self
            .facts
            .running
            .values()
            .any(|job| portions.contains_key(&job.to));
        if !portions.is_empty() && (is_busy || !self.has_room_for_present(state, volume, most)?) {
            portions.clear();
        }
        Ok(portions)
    }

    /// Whether all records would fit at the policy of a volume, without the copies up to the need `most`. Volumes that
    /// need not survive as many locations can stay where they are.
    fn has_room_for_present<K: Kv>(
        &self,
        state: &State<K>,
        volume: &Volume,
        most: CopyNeed,
    ) -> Result<bool, KvError> {
        let mut stored_bytes = 0_u128;
        for backend in self.index.backends() {
            stored_bytes += u128::from(state.backend_load(backend.id)?.bytes);
        }
        // The loads are not kept by volume, so they are divided as the plaintext is.
        let mut all_weight = 0_u128;
        let mut weight = 0_u128;
        for other in self.index.volumes() {
            let geometry = other.policy.geometry;
            let bytes = u128::from(state.volume_totals(other.id)?.bytes);
            let bytes = bytes * geometry.total() as u128 / geometry.data() as u128;
            all_weight += bytes;
            if other.policy.survive_locations >= volume.policy.survive_locations {
                weight += bytes;
            }
        }
        let offered = Vec::from_iter(self.usable(volume).filter(|one| answers(one.backend)).map(
            |one| {
                let bytes = (one.load_bytes)
                    .saturating_add(one.free_bytes_without(most))
                    .saturating_sub(self.index.names_reserve_bytes(one.backend));
                self.index.sites().sized(one.backend, bytes)
            },
        ));
        let geometry = volume.policy.geometry;
        let data_bytes =
            u128::from(DiskShares::of(self.index.policy_of(volume), &offered).free_bytes());
        let room_bytes = data_bytes * geometry.total() as u128 / geometry.data() as u128;
        Ok(room_bytes >= stored_bytes.saturating_mul(weight) / all_weight.max(1))
    }

    /// Returns the next portions of those backends without whose copies the room does not suffice. There are none if it
    /// suffices already, or if it would not even without all copies up to the need `most`.
    fn fewest(
        &self,
        most: CopyNeed,
        suffices: impl Fn(&BTreeSet<BackendId>) -> bool,
    ) -> BTreeMap<BackendId, Portion> {
        let mut keeping =
            Vec::from_iter(self.backends.iter().filter(|one| one.kept.up_to(most) > 0));
        let mut giving = BTreeSet::from_iter(keeping.iter().map(|one| one.backend.id));
        if giving.is_empty() || suffices(&BTreeSet::new()) || !suffices(&giving) {
            return BTreeMap::new();
        }
        // The backends with the most needed copies are spared first.
        keeping.sort_by_key(|one| Reverse(one.kept.least_need()));
        keeping.retain(|one| {
            giving.remove(&one.backend.id);
            !suffices(&giving) && giving.insert(one.backend.id)
        });
        let Some(need) = keeping.iter().filter_map(|one| one.kept.least_need()).min() else {
            return BTreeMap::new();
        };
        keeping.retain(|one| one.kept.up_to(need) > 0);
        let portion = |one: &BackendRoom<'_>| {
            let bytes = match one.delays_deletions {
                // Each portion would take the whole delay.
                true => u64::MAX,
                // Each portion costs a pass over the queue.
                false => portion_bytes(one.backend.capacity_bytes)
                    .max(one.kept.up_to(need) / PORTION_PART),
            };
            (one.backend.id, Portion { need, bytes })
        };
        keeping.into_iter().map(portion).collect()
    }
}
