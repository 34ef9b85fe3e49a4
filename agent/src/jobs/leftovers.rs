//! The pieces that rebuilds have stored on this agent's backends and that no record refers to yet. They are kept for a
//! while, so that the next job for the shard need not fetch them again: the retry of a failed job, or the job for a
//! shard that was made along with another.
//!
//! Invariant: a task locks the entry of such pieces while it stores or deletes them. The list is not persistent; after
//! a crash, a scrub deletes them.

use super::ShardKey;
use parking_lot::Mutex;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::Instant;

/// Time for which pieces wait for their job, which may be queued behind other jobs on a slow link.
const KEEP_FOR: Duration = Duration::from_secs(3_600);
/// Maximum number of shards whose pieces are kept.
const SHARDS_MAX: usize = 64;

/// The pieces of one shard on one backend.
#[derive(Debug)]
pub(super) struct Leftover {
    /// The encoding record as it was when the first piece was stored.
    pub(super) record: EncodingRecord,
    pub(super) shard: u32,
    pub(super) backend: BackendId,
    /// When a piece was last stored; `None` if there is nothing to delete.
    pub(super) stored_at: Option<Instant>,
}

/// What happens to a [`Leftover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// A job may still come.
    Keep,
    /// The pieces belong to a record, or did until it was released. metad orders their deletion.
    Recorded,
    Delete,
}

impl Leftover {
    /// Decides what happens to the pieces. `current` is the present record of the stripe, or `None` if the stripe was
    /// released.
    pub(super) fn fate(&self, current: Option<&EncodingRecord>, now: Instant) -> Fate {
        let before = &self.record.shards[self.shard as usize];
        let slot = current.map(|record| &record.shards[self.shard as usize]);
        if slot.unwrap_or(before).backend == self.backend {
            return Fate::Recorded;
        }
        let is_wanted = slot.is_some_and(|slot| {
            let repaired = before.state != ShardState::Stored && slot.state == ShardState::Stored;
            slot.backend == before.backend && !repaired
        });
        match self.stored_at {
            Some(stored_at) if is_wanted && now < stored_at + KEEP_FOR => Fate::Keep,
            _ => Fate::Delete,
        }
    }
}

type Entry = Arc<AsyncMutex<Leftover>>;

/// All leftovers of the agent.
#[derive(Debug, Default)]
pub(crate) struct Leftovers(Mutex<BTreeMap<(ShardKey, BackendId), Entry>>);

/// The exclusive use of a [`Leftover`]. An entry without pieces is removed when its last hold ends.
pub(super) struct LeftoverHold<'a> {
    all: &'a Leftovers,
    pub(super) entry: OwnedMutexGuard<Leftover>,
}

impl Leftovers {
    fn entry(&self, record: &EncodingRecord, shard: u32, backend: BackendId) -> Entry {
        let new = || {
            Arc::new(AsyncMutex::new(Leftover {
                record: record.clone(),
                shard,
                backend,
                stored_at: None,
            }))
        };
        let mut all = self.0.lock();
        Arc::clone(
            all.entry((ShardKey::of(record, shard), backend))
                .or_insert_with(new),
        )
    }

    /// Waits for the exclusive use of the pieces of a shard on a backend.
    pub(super) async fn hold(
        &self,
        record: &EncodingRecord,
        shard: u32,
        backend: BackendId,
    ) -> LeftoverHold<'_> {
        let entry = self.entry(record, shard, backend).lock_owned().await;
        LeftoverHold { all: self, entry }
    }

    /// Like [`Self::hold`], but `None` if the pieces are in use or the list is full.
    pub(super) fn try_hold(
        &self,
        record: &EncodingRecord,
        shard: u32,
        backend: BackendId,
    ) -> Option<LeftoverHold<'_>> {
        if self.is_full() {
            return None;
        }
        let entry = self.entry(record, shard, backend).try_lock_owned().ok()?;
        Some(LeftoverHold { all: self, entry })
    }

    /// Iterates over the entries that no job uses, and locks each entry when the iterator reaches it.
    pub(super) fn unused(&self) -> impl Iterator<Item = LeftoverHold<'_>> {
        let keys: Vec<_> = self.0.lock().keys().copied().collect();
        keys.into_iter().filter_map(|key| {
            let entry = Arc::clone(self.0.lock().get(&key)?).try_lock_owned().ok()?;
            Some(LeftoverHold { all: self, entry })
        })
    }

    /// The backends that may have pieces of a shard.
    pub(super) fn backends_with(&self, shard: ShardKey) -> Vec<BackendId> {
        let all = self.0.lock();
        let entries = all.range((shard, BackendId(0))..=(shard, BackendId(u64::MAX)));
        entries.map(|((_, backend), _)| *backend).collect()
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.lock().len() >= SHARDS_MAX
    }
}

impl Drop for LeftoverHold<'_> {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        // The list and this hold each have a reference to the entry. A third reference means that a job waits for it.
        let is_awaited = Arc::strong_count(OwnedMutexGuard::mutex(&self.entry)) > 2;
        if self.entry.stored_at.is_none() && !is_awaited {
            all.remove(&(
                ShardKey::of(&self.entry.record, self.entry.shard),
                self.entry.backend,
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::record;

    #[test]
    fn pieces_are_kept_only_while_their_shard_waits_and_never_deleted_once_recorded() {
        let (now, planned) = (Instant::now(), record(1, 4));
        let leftover = |backend| Leftover {
            record: planned.clone(),
            shard: 0,
            backend: BackendId(backend),
            stored_at: Some(now),
        };
        let moved = |to| {
            let mut moved = planned.clone();
            moved.shards[0].backend = BackendId(to);
            moved
        };
        let late = now + KEEP_FOR;
        assert_eq!(leftover(9).fate(Some(&planned), now), Fate::Keep);
        assert_eq!(leftover(9).fate(Some(&planned), late), Fate::Delete);
        assert_eq!(leftover(9).fate(Some(&moved(8)), now), Fate::Delete);
        assert_eq!(leftover(9).fate(None, now), Fate::Delete);
        assert_eq!(leftover(9).fate(Some(&moved(9)), late), Fate::Recorded);
        assert_eq!(leftover(0).fate(None, late), Fate::Recorded);
    }
}
