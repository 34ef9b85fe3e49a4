//! Keeps repairs from taking the room that writes need.
//!
//! A *stopgap* is a lost shard that is rebuilt although that does not restore the policy: the other backends are at too
//! few places, or cannot hold all lost shards. It is better than no shard, but not worth a full disk. So stopgaps leave
//! a reserve free, and a backend that runs short gives them back.
//!
//! To give a stopgap back, its record points to the lost backend again. The shard is still there, because nothing can
//! delete it while the backend is away. The record then is as it was before the repair.

use super::deleting_bytes::DeletingBytes;
use super::facts::Facts;
use super::free_space::SHORT_BELOW_PERCENT;
use super::index::{Index, PAGE, PlacedShard};
use super::locations::ConfinedVolume;
use super::waiting::BlockReason;
use super::{Decision, Plan};
use crate::placement::{self, stored_shard_bytes};
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_types::api::{Backend, Intent, Mutation, Verdict};
use qsfs_types::internal::VolumeLocations;
use qsfs_zstor::id::{BackendId, LocationName};
use std::collections::{BTreeMap, BTreeSet};

/// The part of a backend that stopgaps leave free. It is above the part at which they are given back, so that the two
/// do not alternate.
const RESERVE_PERCENT: u64 = SHORT_BELOW_PERCENT + 5;
/// The reserve on a backend that delays deletions, and so cannot give space back when it is needed.
const DELAYED_RESERVE_PERCENT: u64 = 50;
/// Maximum number of stopgaps that one plan gives back. The leader commits them one after the other.
const GIVEN_BACK_MAX: usize = 16;
/// Pause after a search through all shards of a backend.
const SEARCH_PAUSE_MS: u64 = 60_000;

pub(super) fn no_room() -> BlockReason {
    BlockReason::MissingBackends(
        "the disks that are up cannot restore the policy, and keep their remaining space for new data".to_owned(),
    )
}

pub(super) fn is_lost(backend: &Backend) -> bool {
    backend.verdict == Verdict::Lost && backend.intent == Intent::Serve
}

fn takes_shards(backend: &&Backend) -> bool {
    backend.verdict < Verdict::Down && backend.intent == Intent::Serve
}

/// The space that stopgaps may take.
pub(super) struct StopgapRoom {
    /// For each location, the bytes of the shards on its lost backends, and the room on those that are up.
    lost_and_free_bytes: BTreeMap<LocationName, (u64, u64)>,
    bytes: BTreeMap<BackendId, u64>,
}

impl StopgapRoom {
    pub(super) fn measure<K: Kv>(
        state: &State<K>,
        index: &Index,
        facts: &Facts,
    ) -> Result<Self, KvError> {
        let mut lost_and_free_bytes = BTreeMap::<_, (u64, u64)>::new();
        for backend in index.backends().filter(|backend| is_lost(backend)) {
            let (lost_bytes, _) = lost_and_free_bytes
                .entry(backend.location.clone())
                .or_default();
            *lost_bytes += state.backend_load(backend.id)?.bytes;
        }
        let mut bytes = BTreeMap::new();
        for backend in index.backends().filter(takes_shards) {
            let Some(reported) = facts.backends.get(&backend.id) else {
                continue;
            };
            // The load counts a rebuilt shard at once, and a report only some seconds later.
            let unused = backend
                .capacity_bytes
                .saturating_sub(state.backend_load(backend.id)?.bytes);
            let free_bytes = reported.free_bytes.min(unused);
            let percent = match reported.delete_delay_ms {
                0 => RESERVE_PERCENT,
                _ => DELAYED_RESERVE_PERCENT,
            };
            // Needed copies wait for the repair, so the repair must not wait for their space.
            let needed_bytes = index
                .cursors
                .get(&backend.id)
                .map_or(0, |cursor| cursor.needed_bytes);
            let (_, all_free_bytes) = lost_and_free_bytes
                .entry(backend.location.clone())
                .or_default();
            *all_free_bytes =
                all_free_bytes.saturating_add(free_bytes.saturating_add(needed_bytes));
            bytes.insert(
                backend.id,
                free_bytes.saturating_sub(backend.capacity_bytes / 100 * percent),
            );
        }
        Ok(Self {
            lost_and_free_bytes,
            bytes,
        })
    }

    /// Whether the backends that are up at these locations have room for the shards of all lost backends there.
    pub(super) fn fits_all_lost_shards(&self, locations: &VolumeLocations) -> bool {
        let there = self
            .lost_and_free_bytes
            .iter()
            .filter(|(location, _)| locations.allows(location));
        let (lost_bytes, free_bytes) = there.fold((0_u64, 0_u64), |sums, (_, one)| {
            (sums.0.saturating_add(one.0), sums.1.saturating_add(one.1))
        });
        lost_bytes <= free_bytes
    }

    pub(super) fn on(&self, backend: BackendId) -> u64 {
        self.bytes.get(&backend).copied().unwrap_or(0)
    }
}

/// How far the shards of one backend were searched for stopgaps.
#[derive(Debug, Default, Clone, Copy)]
struct Search {
    after: Option<PlacedShard>,
    /// The first of two passes spares each record's last spare shard.
    is_second_pass: bool,
    not_before_ms: u64,
}

/// Finds the stopgaps on backends that are short of space.
#[derive(Debug, Default)]
pub(super) struct StopgapReturns {
    searches: BTreeMap<BackendId, Search>,
}

impl StopgapReturns {
    pub(super) fn plan<K: Kv>(
        &mut self,
        state: &State<K>,
        (index, facts, deleting): (&Index, &Facts, &DeletingBytes),
        now_ms: u64,
        plan: &mut Plan,
    ) -> Result<(), KvError> {
        if !index.backends().any(is_lost) {
            self.searches.clear();
            return Ok(());
        }
        // An outdated assessment could count a spare shard that is gone.
        if !index.is_complete()
            || !deleting.is_counted()
            || state.repair_controls()?.heal_paused_ms.is_some()
        {
            return Ok(());
        }
        let room = StopgapRoom::measure(state, index, facts)?;
        let anywhere = VolumeLocations::default();
        // A record changes only once per plan, because each swap raises its version.
        let mut changed = BTreeSet::new();
        let busy = plan.changed_records();
        for backend in index.backends().filter(takes_shards) {
            let mut missing_bytes = missing_bytes(backend, facts, deleting);
            let search = self.searches.entry(backend.id).or_default();
            if missing_bytes == 0 {
                continue;
            }
            plan.wake_at(search.not_before_ms.max(now_ms));
            if now_ms < search.not_before_ms {
                continue;
            }
            let page = state.shards_on(backend.id, search.after, PAGE)?;
            for shard in &page {
                if missing_bytes == 0 || changed.len() >= GIVEN_BACK_MAX {
                    break;
                }
                let name = (shard.0, shard.1);
                let least_spare = if search.is_second_pass { 1 } else { 2 };
                let own = index
                    .confined
                    .get(shard.0)
                    .filter(|volume| volume.has(backend.id));
                let fits_all =
                    room.fits_all_lost_shards(own.map_or(&anywhere, ConfinedVolume::locations));
                let may_spare = index.assessment(name).is_some_and(|record| {
                    record.spare >= least_spare
                        && ((record.misplaced && record.below_policy) || !fits_all)
                });
                if may_spare
                    && !changed.contains(&name)
                    && !busy.contains(&name)
                    && !facts.running.contains_key(&name)
                    && let Some((swap, bytes)) = swap_back(state, index, *shard)?
                {
                    changed.insert(name);
                    missing_bytes = missing_bytes.saturating_sub(bytes);
                    plan.decisions.push(Decision::GiveBack(Box::new(swap)));
                }
                search.after = Some(*shard);
            }
            if page.len() < PAGE && page.last().is_none_or(|last| search.after == Some(*last)) {
                *search = Search {
                    after: None,
                    is_second_pass: !search.is_second_pass,
                    not_before_ms: now_ms + u64::from(search.is_second_pass) * SEARCH_PAUSE_MS,
                };
            }
        }
        Ok(())
    }
}

/// The bytes that a backend must give back, beyond the deletions that already wait.
fn missing_bytes(backend: &Backend, facts: &Facts, deleting: &DeletingBytes) -> u64 {
    let reported = facts.backends.get(&backend.id);
    let Some(reported) = reported.filter(|facts| facts.healthy && facts.delete_delay_ms == 0)
    else {
        return 0;
    };
    let wanted_bytes = backend.capacity_bytes / 100 * SHORT_BELOW_PERCENT;
    let coming_bytes = deleting.on(backend.id) + facts.unreported_freed_bytes(backend.id);
    wanted_bytes.saturating_sub(reported.free_bytes.saturating_add(coming_bytes))
}

/// If this shard was rebuilt from a backend that is still lost, returns the swap that undoes that, and the bytes that
/// it frees.
fn swap_back<K: Kv>(
    state: &State<K>,
    index: &Index,
    (volume, datafile, shard): PlacedShard,
) -> Result<Option<(Mutation, u64)>, KvError> {
    let Some(mut record) = state.record(volume, datafile)? else {
        return Ok(None);
    };
    let mut former = state
        .tombstone_of(&record)?
        .into_iter()
        .flat_map(|tombstone| tombstone.places);
    let Some(((to, _), _)) = former.find(|((backend, former_shard), due)| {
        *former_shard == shard
            && !due.ordered
            && index.sites().backend(*backend).is_some_and(is_lost)
    }) else {
        return Ok(None);
    };
    let swap = super::rebuild::swap(&record, shard, to);
    record.shards[shard as usize].backend = to;
    Ok(placement::survives_one_backend(&record).then(|| (swap, stored_shard_bytes(&record))))
}
