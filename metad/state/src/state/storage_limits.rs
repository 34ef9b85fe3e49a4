//! The limit on what a volume stores.
//!
//! Only agents know what a client really stores. So an agent *claims* a part of the limit before a backend takes more
//! of the volume, and the claims never exceed the limit. Repairs ask for nothing; the next claim reports their bytes.

use super::kv::{Kv, KvError, RowKey};
use super::row::{Key, Table};
use super::{ApplyCommandError, State, tombstones};
use crate::placement::stored_shard_bytes;
use qsfs_types::api::{Applied, Intent, MetadError, Verdict};
use qsfs_types::internal::{StorageClaim, StorageKind, VolumeStorage};
use qsfs_zstor::id::{BackendId, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A smaller limit would leave no room for the reserve of a mount.
const LIMIT_BYTES_MIN: u64 = 32 << 20;
/// Tails get this part of a limit, and at most [`TAIL_BYTES_MAX`], which is all that two backends take.
const TAIL_PART: u64 = 16;
const TAIL_BYTES_MAX: u64 = 8 << 30;
/// A volume that is above its new limit may add this part of the limit, because deleting needs a push.
const MARGIN_PART: u64 = 16;
/// All backends together get this part of the free room beyond what they need, so that most pieces need no claim.
const SPARE_PART: u64 = 32;
/// A tail is on two backends, so each gets this part of the free room for tails.
const TAIL_SPARE_PART: u64 = 8;
/// If less than this part is free, released shards are deleted after [`SHORT_GRACE_MS`], as on a full backend.
const LOW_PART: u64 = 4;
const SHORT_GRACE_MS: u64 = 10_000;

#[derive(Debug, Default, Serialize, Deserialize)]
struct StorageLimit {
    limit_bytes: u64,
    /// What pieces may take if that is more than their part of the limit. It falls with their bytes.
    ceiling_bytes: u64,
    /// The shards of the records that were added under the limit. Agents would rebuild those that a client has left
    /// out.
    record_bytes: u64,
    claims: BTreeMap<(StorageKind, BackendId), u64>,
}

impl StorageLimit {
    fn part(&self, kind: StorageKind) -> u64 {
        let tail_bytes = (self.limit_bytes / TAIL_PART).min(TAIL_BYTES_MAX);
        match kind {
            StorageKind::Pieces => self.limit_bytes - tail_bytes,
            StorageKind::Tail => tail_bytes,
        }
    }

    fn bytes_max(&self, kind: StorageKind) -> u64 {
        match kind {
            StorageKind::Pieces => self.part(kind).max(self.ceiling_bytes),
            StorageKind::Tail => self.part(kind),
        }
    }

    fn claimed(&self, kind: StorageKind, counts: impl Fn(&BackendId) -> bool) -> u64 {
        let claims = self
            .claims
            .iter()
            .filter(|((of, backend), _)| *of == kind && counts(backend));
        claims.fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }

    fn piece_bytes(&self, counts: impl Fn(&BackendId) -> bool) -> u64 {
        self.claimed(StorageKind::Pieces, counts)
            .max(self.record_bytes)
    }

    fn with_margin(&self) -> u64 {
        self.piece_bytes(|_| true)
            .saturating_add(self.limit_bytes / MARGIN_PART)
    }

    fn is_low(&self) -> bool {
        let part = self.part(StorageKind::Pieces);
        self.piece_bytes(|_| true) > part - part / LOW_PART
    }

    /// Replaces the claim of a backend, and returns its new size. Only the claims of the `counted` backends take room.
    fn grant(&mut self, claim: &StorageClaim, counted: &BTreeSet<BackendId>) -> u64 {
        let kind = claim.kind;
        let former = self.claims.remove(&(kind, claim.backend));
        if former.is_none() && kind == StorageKind::Pieces {
            // These bytes are older than the limit.
            self.ceiling_bytes = self.ceiling_bytes.saturating_add(claim.stored_bytes);
        }
        let room = self
            .bytes_max(kind)
            .saturating_sub(self.claimed(kind, |backend| counted.contains(backend)));
        let needed = claim.stored_bytes.saturating_add(claim.wanted_bytes);
        let spare_part = match kind {
            StorageKind::Pieces => SPARE_PART * counted.len() as u64,
            StorageKind::Tail => TAIL_SPARE_PART,
        };
        let granted =
            match claim.wanted_bytes > 0 && needed <= room && counted.contains(&claim.backend) {
                true => needed + (room - needed) / spare_part,
                false => claim.stored_bytes,
            };
        self.claims.insert((kind, claim.backend), granted);
        self.ceiling_bytes = self.ceiling_bytes.min(self.with_margin());
        granted
    }
}

pub(super) fn key(id: VolumeId) -> RowKey {
    Key::of(Table::StorageLimit).bytes(id.as_bytes()).done()
}

/// The backends whose claims take room. The shards of the others are rebuilt, and would count twice.
fn counted_backends<K: Kv>(state: &State<K>) -> Result<BTreeSet<BackendId>, KvError> {
    let backends = state
        .backends()?
        .into_iter()
        .filter(|backend| backend.verdict != Verdict::Lost && backend.intent != Intent::Retire);
    Ok(backends.map(|backend| backend.id).collect())
}

pub(super) fn set<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    limit_bytes: u64,
) -> Result<Applied, ApplyCommandError> {
    state.existing_volume(id)?;
    if limit_bytes == 0 {
        state.delete(key(id));
    } else if limit_bytes < LIMIT_BYTES_MIN {
        let text = format!(
            "a storage limit is at least {} MiB, or 0 for none",
            LIMIT_BYTES_MIN >> 20
        );
        return Err(MetadError::Invalid(text).into());
    } else {
        let mut row: StorageLimit = state.row(&key(id))?.unwrap_or_default();
        row.limit_bytes = limit_bytes;
        row.ceiling_bytes = row.with_margin();
        state.put_row(key(id), &row);
    }
    Ok(Applied::Done)
}

pub(super) fn claim<K: Kv>(
    state: &mut State<K>,
    claim: &StorageClaim,
    now_ms: u64,
) -> Result<Applied, ApplyCommandError> {
    let Some(mut row) = state.row::<StorageLimit>(&key(claim.volume))? else {
        // The agent does not know yet that the limit was removed.
        return Ok(Applied::Claimed(
            claim.stored_bytes.saturating_add(claim.wanted_bytes),
        ));
    };
    for backend in state.backends()? {
        if backend.intent == Intent::Retire {
            row.claims.retain(|(_, id), _| *id != backend.id);
        }
    }
    let granted = row.grant(claim, &counted_backends(state)?);
    state.put_row(key(claim.volume), &row);
    if row.is_low() && claim.kind == StorageKind::Pieces {
        tombstones::hasten(state, claim.volume, now_ms + SHORT_GRACE_MS)?;
    }
    Ok(Applied::Claimed(granted))
}

/// Returns when released shards of a volume are deleted, if they would otherwise be at `due_ms`.
pub(super) fn due_ms<K: Kv>(state: &State<K>, id: VolumeId, due_ms: u64) -> Result<u64, KvError> {
    Ok(match state.row::<StorageLimit>(&key(id))? {
        Some(row) if row.is_low() => due_ms.min(state.log_time_ms()? + SHORT_GRACE_MS),
        _ => due_ms,
    })
}

/// Counts a record that is added or removed.
pub(super) fn count<K: Kv>(
    state: &mut State<K>,
    record: &EncodingRecord,
    add: bool,
) -> Result<(), KvError> {
    if let Some(mut row) = state.row::<StorageLimit>(&key(record.volume))? {
        let bytes = stored_shard_bytes(record).saturating_mul(record.shards.len() as u64);
        row.record_bytes = match add {
            true => row.record_bytes.saturating_add(bytes),
            false => row.record_bytes.saturating_sub(bytes),
        };
        state.put_row(key(record.volume), &row);
    }
    Ok(())
}

/// Refuses a change of the writer after which the records of its volume exceed the limit.
pub(super) fn check_records<K: Kv>(
    state: &State<K>,
    id: VolumeId,
) -> Result<(), ApplyCommandError> {
    match state.row::<StorageLimit>(&key(id))? {
        Some(row) if row.record_bytes > row.bytes_max(StorageKind::Pieces) => {
            let text =
                "the volume is at its storage limit; an admin can raise it with `qsfs volume set`";
            Err(MetadError::PolicyUnmet(text.into()).into())
        }
        _ => Ok(()),
    }
}

impl<K: Kv> State<K> {
    /// The storage limit of a volume, or 0 if it has none.
    #[doc(hidden)]
    pub fn storage_limit_bytes(&self, id: VolumeId) -> Result<u64, KvError> {
        Ok(self
            .row::<StorageLimit>(&key(id))?
            .map_or(0, |row| row.limit_bytes))
    }

    /// Begins to count the records of a volume anew, because a recovery adds all of them again.
    #[doc(hidden)]
    pub fn forget_counted_records(&mut self, id: VolumeId) -> Result<(), KvError> {
        if let Some(row) = self.row::<StorageLimit>(&key(id))? {
            self.put_row(
                key(id),
                &StorageLimit {
                    record_bytes: 0,
                    ..row
                },
            );
        }
        Ok(())
    }

    /// How much of its storage limit a volume uses, if it has a limit.
    #[doc(hidden)]
    pub fn volume_storage(&self, volume: VolumeId) -> Result<Option<VolumeStorage>, KvError> {
        let Some(row) = self.row::<StorageLimit>(&key(volume))? else {
            return Ok(None);
        };
        let counted = counted_backends(self)?;
        let counts = |backend: &BackendId| counted.contains(backend);
        let piece_bytes = row.piece_bytes(counts);
        let piece_bytes_max = row.part(StorageKind::Pieces);
        Ok(Some(VolumeStorage {
            volume,
            limit_bytes: row.limit_bytes,
            stored_bytes: piece_bytes.saturating_add(row.claimed(StorageKind::Tail, counts)),
            piece_bytes_max,
            free_bytes: piece_bytes_max.saturating_sub(piece_bytes),
            deleting_bytes: tombstones::bytes_of(self, volume, counts)?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LIMIT: u64 = 1 << 30;

    fn limit() -> StorageLimit {
        let mut row = StorageLimit {
            limit_bytes: LIMIT,
            ..StorageLimit::default()
        };
        row.ceiling_bytes = row.with_margin();
        row
    }

    fn grant(
        row: &mut StorageLimit,
        (kind, backend): (StorageKind, u64),
        stored_bytes: u64,
        wanted_bytes: u64,
    ) -> u64 {
        let claim = StorageClaim {
            volume: VolumeId::from_bytes([1; 16]),
            backend: BackendId(backend),
            kind,
            stored_bytes,
            wanted_bytes,
        };
        row.grant(&claim, &(0..4).map(BackendId).collect())
    }

    proptest! {
        /// The fifth backend is lost, and gets no room.
        #[test]
        fn backends_that_fill_every_claim_stay_within_the_limit(
            steps in prop::collection::vec((any::<bool>(), 0..5_u64, 0..LIMIT / 64, 0..LIMIT / 16), 1..300),
        ) {
            let mut row = limit();
            let mut stored = BTreeMap::<_, u64>::new();
            for (is_tail, backend, deleted, wanted) in steps {
                let account = (if is_tail { StorageKind::Tail } else { StorageKind::Pieces }, backend);
                let bytes = stored.entry(account).or_default();
                *bytes = grant(&mut row, account, bytes.saturating_sub(deleted), wanted);
                prop_assert!(stored.values().sum::<u64>() <= LIMIT);
            }
        }
    }

    #[test]
    fn a_volume_above_its_new_limit_can_push_deletions_but_cannot_grow_again() {
        let account = (StorageKind::Pieces, 0);
        let margin = LIMIT / MARGIN_PART;
        let mut row = limit();
        assert_eq!(
            grant(&mut row, account, 3 * LIMIT, margin),
            3 * LIMIT + margin
        );
        assert_eq!(
            grant(&mut row, account, 3 * LIMIT + margin, 1),
            3 * LIMIT + margin
        );
        grant(&mut row, account, 2 * LIMIT, 0);
        assert_eq!(grant(&mut row, account, 2 * LIMIT, margin + 1), 2 * LIMIT);
        grant(&mut row, account, 0, 0);
        assert_eq!(grant(&mut row, account, 0, LIMIT), 0);
    }
}
