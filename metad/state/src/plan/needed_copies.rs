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
use qsfs_zstor::id::{BackendId, VolumeName};
use qsfs_zstor::record::ShardState;

/// Why a shard with a tombstone is kept. A full disk deletes in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CopyNeed {
    #[default]
    None,
    /// No loss needs it, but its record is being repaired, which may take it back.
    SavesUpload,
    /// Its datafile was released, and may belong to a state that survives more than the present.
    EarlierState,
    /// Its datafile belongs to the safe state or to the present.
    SafeState,
    /// A repair is about to take it back. Deleting it would only make room for the same bytes. The only version that
    /// a set-aside state has of a datafile is kept as firmly, and so is what stranded data builds on.
    Always,
}

impl CopyNeed {
    /// The need that gives way if those up to this one do not free enough.
    pub(super) const fn next_to_give_way(self) -> Option<Self> {
        match self {
            Self::None => Some(Self::SavesUpload),
            Self::SavesUpload => Some(Self::EarlierState),
            Self::EarlierState => Some(Self::SafeState),
            Self::SafeState | Self::Always => None,
        }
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
            return Ok(CopyNeed::SafeState);
        }
        let found = index.found_states.get(&volume.id);
        return Ok(
            match index
                .exposure
                .of(volume.id)
                .any(|(loss, _)| helps_after(loss))
            {
                true if found.is_some_and(|found| found.has_passed(name, index)) => CopyNeed::None,
                true if found.is_some_and(|found| found.needed.contains(name)) => {
                    CopyNeed::SafeState
                }
                true => CopyNeed::EarlierState,
                false => CopyNeed::None,
            },
        );
    };
    if tombstone.record.epoch < record.epoch && state.set_aside_state(volume.id)?.is_some() {
        return Ok(CopyNeed::Always);
    }
    let current = StripeCopies::of_record(&record, sites);
    let mut losses = NamedLoss::all(&volume.policy, sites);
    losses.retain(|loss| !loss.hits(backend) && !current.survive(loss, &volume.policy, answers));
    if record.salt != place.salt {
        return Ok(if losses.iter().any(helps_after) {
            CopyNeed::SafeState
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
            true => CopyNeed::SafeState,
            false if !index.is_healthy(name) && successor.is_some_and(answers) => {
                CopyNeed::SavesUpload
            }
            false => CopyNeed::None,
        },
    )
}
