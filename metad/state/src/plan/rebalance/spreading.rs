//! Spreads the records that survive the loss of fewer disks than new data would.
//!
//! Such a record was pushed or rebuilt while a disk was away or full, or before a disk was added. It meets its policy,
//! so no repair moves it. Its shards move until no disk has more than its limit in the capacity model, which takes none
//! of the room that the model promises. Every move lowers the number of shards beyond these limits, so the moves end.

use super::fullness::{BackendSpace, keeps_tolerance};
use super::pass::NextMove;
use super::setbacks::MoveSetbacks;
use crate::placement;
use crate::plan::assess::Assessment;
use crate::plan::facts::RecordName;
use crate::plan::index::Index;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_types::api::{RebuildJob, Volume};
use qsfs_zstor::id::{BackendId, DatafileId};
use qsfs_zstor::internal::DiskShares;
use qsfs_zstor::record::EncodingRecord;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A search that could move none of its records waits this many times as long for the next one.
const FRUITLESS_DELAYS: u64 = 12;
/// The part of a step's work that the examination of one record takes.
const RECORD_WORK: usize = 8;

/// The search for such records. It begins again and again, and reads only those that the index points to.
#[derive(Debug, Default)]
pub(super) struct SpreadingSearch {
    /// When the search begins or has begun. `None` while no delay has been started.
    due_ms: Option<u64>,
    /// The last record that this search has examined.
    examined: Option<RecordName>,
    has_ordered: bool,
}

impl SpreadingSearch {
    pub(super) const fn note_ordered(&mut self, name: RecordName) {
        self.examined = Some(name);
        self.has_ordered = true;
    }

    /// Searches for the next move, once `delay_ms` have passed since the last search.
    pub(super) fn next_move<K: Kv>(
        &mut self,
        state: &State<K>,
        (index, spaces, setbacks): (&Index, &[BackendSpace], &MoveSetbacks),
        (now_ms, delay_ms): (u64, u64),
        work_left: &mut usize,
    ) -> Result<NextMove, KvError> {
        if now_ms < *self.due_ms.get_or_insert(now_ms + delay_ms) {
            return Ok(NextMove::None);
        }
        for volume in index.volumes() {
            let first = match self.examined {
                Some((id, _)) if id > volume.id => continue,
                Some((id, last)) if id == volume.id => DatafileId(last.0.saturating_add(1)),
                _ => DatafileId(0),
            };
            let Some(shares) = unreached_shares(index, volume) else {
                continue;
            };
            let limits = shares.limits();
            let disks = shares.losable_disks();
            let is_crowded = |one: Assessment| {
                one.budget.backends < disks && !one.needs_work() && !one.to_reencode
            };
            for datafile in index.datafiles_where(volume.id, first, is_crowded) {
                if *work_left == 0 {
                    return Ok(NextMove::Unfinished);
                }
                *work_left = work_left.saturating_sub(RECORD_WORK);
                let record = state.record(volume.id, datafile)?;
                // Journals with extra parity are spread by re-encoding.
                if let Some(record) = record.filter(|one| one.geometry == volume.policy.geometry)
                    && !setbacks.may_still_move((volume.id, datafile))
                    && let Some(found) = try_spread(state, (index, spaces), &limits, record)?
                {
                    return Ok(found);
                }
                self.examined = Some((volume.id, datafile));
            }
        }
        let delays = match self.examined.is_some() && !self.has_ordered {
            true => FRUITLESS_DELAYS,
            false => 1,
        };
        *self = Self {
            due_ms: Some(now_ms + delays * delay_ms),
            ..Self::default()
        };
        Ok(NextMove::None)
    }
}

/// Returns the capacity model of a volume, if some of its records survive the loss of fewer disks than that says.
fn unreached_shares(index: &Index, volume: &Volume) -> Option<DiskShares> {
    let survived = index.health(volume.id).budget()?.backends;
    if survived as usize >= volume.policy.geometry.parity() {
        return None;
    }
    let own = index.confined.get(volume.id);
    let sites = own.map_or(index.sites(), |own| &own.sites);
    let shares = DiskShares::of(index.policy_of(volume), &sites.in_service());
    (survived < shares.losable_disks()).then_some(shares)
}

/// Returns the first of the moves after which a record survives the loss of a further disk, if all of them fit.
fn try_spread<K: Kv>(
    state: &State<K>,
    (index, spaces): (&Index, &[BackendSpace]),
    limits: &BTreeMap<BackendId, usize>,
    record: EncodingRecord,
) -> Result<Option<NextMove>, KvError> {
    let sites = index.sites();
    let survived = |record: &EncodingRecord| {
        placement::budget(placement::survival(record, sites, |_| true)).backends
    };
    let location = |id| sites.backend(id).map(|backend| &backend.location);
    // The deletion of an earlier copy would remove the new pieces.
    let deleted = state.tombstone_of(&record)?.map(|one| one.places);
    let deleted = deleted.unwrap_or_default();
    let mut moved = record.clone();
    let mut first = None;
    while survived(&moved) <= survived(&record) {
        let against_limit = |backend: BackendId| {
            let disk = sites.disk_of(backend);
            let shards = moved.shards.iter();
            let count = shards
                .filter(|one| sites.disk_of(one.backend) == disk)
                .count();
            count.cmp(limits.get(&disk).unwrap_or(&0))
        };
        let mut choices = Vec::new();
        for (shard, one) in (0_u32..).zip(&moved.shards) {
            if against_limit(one.backend).is_gt() {
                let targets = spaces.iter().filter(|target| {
                    against_limit(target.backend).is_lt()
                        && target.has_room_for(record.shard_bytes)
                        && !deleted.contains_key(&(target.backend, shard))
                });
                choices.extend(targets.map(|target| (shard, one.backend, target)));
            }
        }
        choices.sort_by_key(|(_, from, target)| {
            let crosses_link = location(*from) != location(target.backend);
            (crosses_link, Reverse(target.free_bytes()))
        });
        let Some((shard, _, target)) = choices.into_iter().find(|(shard, _, target)| {
            keeps_tolerance(&moved, *shard, target.backend, index, None)
        }) else {
            return Ok(None);
        };
        moved.shards[shard as usize].backend = target.backend;
        first = first.or(Some((shard, target)));
    }
    Ok(first.map(|(shard, target)| {
        let to = target.backend;
        NextMove::Found(target.agent, Box::new(RebuildJob { record, shard, to }))
    }))
}
