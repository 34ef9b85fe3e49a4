//! One pass over the shards of the backends that are too full.
//!
//! The fullest backend gives its next shard to the emptiest backend that may take it. A pass goes through the shards
//! of each backend at most once, in steps of limited cost.

use super::fullness::{BackendSpace, POINT, keeps_tolerance, share};
use super::setbacks::MoveSetbacks;
use crate::plan::index::{Index, PlacedShard};
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_types::api::{Backend, RebuildJob};
use qsfs_zstor::id::{AgentId, BackendId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};

/// A pass moves shards between backends that differ by more than this. It is well below the difference that begins a
/// pass, so that the next few pushes do not begin another one.
const MOVE_ABOVE: u64 = 5 * POINT;

/// Shards that are listed at once.
const PAGE: usize = 32;

/// What the search for the next move has found.
pub(super) enum NextMove {
    /// A move was found: the agent and its job. The pass offers the same shard again until
    /// [`RebalancePass::note_ordered`] is called.
    Found(AgentId, Box<RebuildJob>),
    /// The work of this step is used up.
    Unfinished,
    /// No backend has another shard to give.
    None,
}

#[derive(Debug)]
pub(super) struct RebalancePass {
    /// The backends when the pass began.
    pub(super) begun: Vec<BackendSpace>,
    /// The backends that have given shards. They take none in this pass, so that no shard travels there and back.
    givers: BTreeSet<BackendId>,
    /// The last shard that was examined on each backend.
    examined: BTreeMap<BackendId, PlacedShard>,
    /// The backends whose shards were all examined.
    finished: BTreeSet<BackendId>,
}

impl RebalancePass {
    pub(super) fn new(begun: Vec<BackendSpace>) -> Self {
        Self {
            begun,
            givers: BTreeSet::new(),
            examined: BTreeMap::new(),
            finished: BTreeSet::new(),
        }
    }

    pub(super) fn note_ordered(&mut self, job: &RebuildJob) {
        let from = job.record.shards[job.shard as usize].backend;
        let shard = (job.record.volume, job.record.datafile, job.shard);
        self.examined.insert(from, shard);
        self.givers.insert(from);
    }

    pub(super) fn has_ordered(&self) -> bool {
        !self.givers.is_empty()
    }

    /// Searches for the next move. Every shard and every target that is tried costs one unit of `work_left`.
    pub(super) fn next_move<K: Kv>(
        &mut self,
        state: &State<K>,
        index: &Index,
        spaces: &[BackendSpace],
        setbacks: &MoveSetbacks,
        work_left: &mut usize,
    ) -> Result<NextMove, KvError> {
        let mut emptiest_first: Vec<_> = spaces.iter().collect();
        emptiest_first.sort_by_key(|space| space.fullness());
        for source in emptiest_first.iter().rev() {
            let mut targets = emptiest_first.clone();
            targets.retain(|target| {
                source.may_give(target, 0, MOVE_ABOVE)
                    && !self.givers.contains(&target.backend)
                    && !setbacks.keeps_failing(target.backend)
            });
            while !targets.is_empty() && !self.finished.contains(&source.backend) {
                let after = self.examined.get(&source.backend).copied();
                let page = state.shards_on(source.backend, after, PAGE)?;
                if page.is_empty() {
                    self.finished.insert(source.backend);
                }
                for shard in page {
                    if *work_left == 0 {
                        return Ok(NextMove::Unfinished);
                    }
                    *work_left -= 1;
                    if !setbacks.may_still_move((shard.0, shard.1))
                        && let Some(found) =
                            try_move(state, index, shard, source, &targets, work_left)?
                    {
                        return Ok(found);
                    }
                    self.examined.insert(source.backend, shard);
                }
            }
        }
        Ok(NextMove::None)
    }
}

/// The move of a shard to the first of the `targets` that may take it.
fn try_move<K: Kv>(
    state: &State<K>,
    index: &Index,
    (volume, datafile, shard): PlacedShard,
    source: &BackendSpace,
    targets: &[&BackendSpace],
    work_left: &mut usize,
) -> Result<Option<NextMove>, KvError> {
    if !index.is_healthy((volume, datafile)) {
        return Ok(None);
    }
    let Some(record) = state.record(volume, datafile)? else {
        return Ok(None);
    };
    for target in targets {
        *work_left = work_left.saturating_sub(1);
        let to = target.backend;
        if !source.may_give(target, record.shard_bytes, MOVE_ABOVE)
            || !keeps_tolerance(&record, shard, to, index, source.frees_space_on(target))
        {
            continue;
        }
        // The deletion of an earlier copy would remove the new pieces.
        let tombstone = state.tombstone_of(&record)?;
        if tombstone.is_some_and(|tombstone| tombstone.places.contains_key(&(to, shard))) {
            continue;
        }
        let job = Box::new(RebuildJob { record, shard, to });
        return Ok(Some(NextMove::Found(target.agent, job)));
    }
    Ok(None)
}

/// Whether a shard is as safe on `to`, and leaves the backends so even that no pass would move it again.
pub(in crate::plan) fn is_better_placed<K: Kv>(
    state: &State<K>,
    index: &Index,
    (record, shard): (&EncodingRecord, u32),
    to: &Backend,
) -> Result<bool, KvError> {
    let Some(from) = index.sites().backend(record.shards[shard as usize].backend) else {
        return Ok(false);
    };
    let source = share(state.backend_load(from.id)?.bytes, from.capacity_bytes);
    let target = share(
        state.backend_load(to.id)?.bytes + record.shard_bytes,
        to.capacity_bytes,
    );
    Ok(target <= source.saturating_add(MOVE_ABOVE)
        && keeps_tolerance(record, shard, to.id, index, None))
}
