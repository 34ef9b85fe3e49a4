//! The rule for all deletions of shards: if the disks could give a state of a volume after a loss that its policy
//! names, then no deletion takes that away before they can give a newer one.
//!
//! A shard that no record has any more is kept while a loss would spare it, but not what has replaced it. Only backends
//! that answer vouch for a replacement.

use super::exposure::{NamedLoss, StripeCopies, answers};
use super::index::{Index, PAGE};
use super::safe_state::found_states;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use crate::state::tombstones::{Place, Tombstone};
use qsfs_zstor::id::{BackendId, Stream, VolumeName};
use qsfs_zstor::record::ShardState;

/// Why a shard with a tombstone is kept. Shards give way in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CopyNeed {
    #[default]
    None,
    /// No loss needs it, so a nearly full disk deletes it. Its record is being repaired, which may reuse it. Or it
    /// has the names of a state that is not safe, and the names of the present survive the same losses.
    Dispensable,
    /// Its contents were released, and may belong to a state that survives more than the present.
    EarlierState,
    /// Its contents were released, and belong to the safe state.
    SafeState,
    /// It has the names of the safe state, or it belongs to the present or to the losing side of a takeover.
    LastResort,
    /// It has names that a loss would spare, and the names of the present would not survive that loss. All files depend
    /// on these few bytes. Or a repair is about to reuse it, so that deleting it would only make room for the same
    /// bytes. The only version that a set-aside state has of a datafile is kept as firmly, and so is what stranded data
    /// builds on.
    Always,
}

impl CopyNeed {
    /// The needs that can give way, the least first.
    const GIVING_WAY: [Self; 4] = [
        Self::Dispensable,
        Self::EarlierState,
        Self::SafeState,
        Self::LastResort,
    ];

    /// The need that gives way if those up to this one do not free enough.
    pub(super) fn next_to_give_way(self) -> Option<Self> {
        Self::GIVING_WAY.into_iter().find(|need| *need > self)
    }
}

/// The bytes of kept shards, by their need.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct KeptBytes([u64; CopyNeed::Always as usize + 1]);

impl KeptBytes {
    pub(super) const fn add(&mut self, need: CopyNeed, bytes: u64) {
        self.0[need as usize] += bytes;
    }

    pub(super) fn up_to(&self, most: CopyNeed) -> u64 {
        self.0[..=most as usize].iter().sum()
    }

    /// The least need among the shards that can give way.
    pub(super) fn least_need(&self) -> Option<CopyNeed> {
        CopyNeed::GIVING_WAY
            .into_iter()
            .find(|need| self.up_to(*need) > 0)
    }
}

/// Returns a volume whose safe or set-aside state needs a copy on this backend, if the backend answers. No drain moves
/// such copies, because no record has them.
pub fn volume_that_needs<K: Kv>(
    state: &State<K>,
    index: &mut Index,
    backend: BackendId,
    now_ms: u64,
) -> Result<Option<VolumeName>, KvError> {
    let mut volumes = Vec::new();
    for id in Vec::from_iter(index.volumes().map(|volume| volume.id)) {
        if index.exposure.has(id) || state.set_aside_status(id)?.is_some() {
            found_states(state, index, id, now_ms)?;
            volumes.push(id);
        }
    }
    if volumes.is_empty() || !index.sites().backend(backend).is_some_and(answers) {
        return Ok(None);
    }
    let mut after = None;
    loop {
        let page = state.tombstones_due_after(backend, after, PAGE)?;
        for (place, _) in page
            .iter()
            .filter(|(place, _)| volumes.contains(&place.volume))
        {
            if let Some(tombstone) = state.tombstone(place)?
                && need_for(state, index, place, &tombstone)? >= CopyNeed::SafeState
            {
                return Ok(index.volume(place.volume).map(|volume| volume.name.clone()));
            }
        }
        if page.len() < PAGE {
            return Ok(None);
        }
        after = page.last().copied();
    }
}

/// Returns the need for a shard. The safe state of its volume must have been searched for.
pub(super) fn need_for<K: Kv>(
    state: &State<K>,
    index: &Index,
    place: &Place,
    tombstone: &Tombstone,
) -> Result<CopyNeed, KvError> {
    let sites = index.sites();
    let name = (place.volume, place.datafile);
    if let Some(backend) = index.backends().find(|backend| backend.id == place.backend)
        && state.is_needed_by_fork(&tombstone.record, backend, index.backends())?
    {
        return Ok(CopyNeed::Always);
    }
    let (Some(volume), Some(backend)) = (index.volume(place.volume), sites.backend(place.backend))
    else {
        return Ok(CopyNeed::None);
    };
    let kept = StripeCopies::of_tombstone_with_damaged(tombstone, sites);
    let helps_after =
        |loss: &NamedLoss| !loss.hits(backend) && kept.are_readable_after(loss, |_| true);
    let Some(record) = state.record(place.volume, place.datafile)? else {
        if state.may_complete_fork(tombstone)? {
            return Ok(CopyNeed::LastResort);
        }
        let found = index.found_states.get(&volume.id);
        let spared = Vec::from_iter(
            index
                .exposure
                .of(volume.id)
                .filter(|(loss, _)| helps_after(loss)),
        );
        if spared.is_empty() || found.is_some_and(|found| found.has_passed(name, index)) {
            return Ok(CopyNeed::None);
        }
        let is_of_safe_state = found.is_some_and(|found| found.needed.contains(name));
        return Ok(match (tombstone.record.stream, is_of_safe_state) {
            (Stream::Data, false) => CopyNeed::EarlierState,
            (Stream::Data, true) => CopyNeed::SafeState,
            (Stream::Meta, _) if spared.iter().any(|(_, exposed)| !exposed.names.is_empty()) => {
                CopyNeed::Always
            }
            (Stream::Meta, false) => CopyNeed::Dispensable,
            (Stream::Meta, true) => CopyNeed::LastResort,
        });
    };
    if tombstone.record.epoch < record.epoch && state.set_aside_state(volume.id)?.is_some() {
        return Ok(CopyNeed::Always);
    }
    let current = StripeCopies::of_record(&record, sites);
    let policy = index.policy_of(volume);
    let mut losses = NamedLoss::all(&policy, sites);
    losses.retain(|loss| !loss.hits(backend) && !current.survive(loss, &policy, answers));
    if record.salt != place.salt {
        return Ok(if losses.iter().any(helps_after) {
            CopyNeed::LastResort
        } else {
            CopyNeed::None
        });
    }
    // A stopgap that was given back to an absent disk must be deleted, so that disk counts here.
    let successor = record
        .shards
        .get(place.shard as usize)
        .filter(|shard| shard.state == ShardState::Stored);
    let successor = successor
        .and_then(|shard| sites.backend(shard.backend))
        .filter(|successor| index.exposure.is_presumed_intact(successor));
    Ok(
        match losses
            .iter()
            .any(|loss| successor.is_none_or(|successor| loss.hits(successor)))
        {
            true if index.is_queued(name) => CopyNeed::Always,
            true => CopyNeed::LastResort,
            false if !index.is_healthy(name) && successor.is_some_and(answers) => {
                CopyNeed::Dispensable
            }
            false => CopyNeed::None,
        },
    )
}
