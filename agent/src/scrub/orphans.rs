//! Decides which stored shards belong to no record and may be deleted. Pure.
//!
//! Deleting a shard that is still needed cannot be undone. A shard is therefore deleted only if all of these hold:
//!
//! - The record of its datafile has another salt or places the shard elsewhere, or the datafile has no record but a
//!   later one of the volume has. Shards of unknown volumes, and of datafiles later than every record, are kept: metad
//!   may have been restored from an older backup.
//! - That record, if there is one, has `k` intact shards. Otherwise it may be wrong, and this the last copy.
//! - metad has no tombstone for it. A shard with a tombstone may be needed, and metad orders its deletion.
//! - It was written longer ago than the grace period. Shards that are being pushed have no record yet.
//! - An earlier sweep found it to be an orphan, longer ago than the grace period. A released datafile keeps its pieces
//!   for some time.
//!
//! For a month after a cluster was restored, the caller deletes no orphans: a client that was offline may still commit
//! their records again.

use crate::jobs::ShardKey;
pub use qsfs_proto::api::RESTORED_GRACE_MS;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeMap, BTreeSet};

#[doc(hidden)]
pub use crate::compat::orphans::*;

/// Shortest time in ms from finding an orphan to deleting it.
pub const ORPHAN_GRACE_MS: u64 = 24 * 3_600_000;
/// Maximum number of orphans remembered between scrubs. Further ones are left to later scrubs.
pub const ORPHANS_MAX: usize = 65_536;

/// What the records say about a stored shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardClaim {
    /// A record or a tombstone places the shard on this backend.
    Here,
    /// The record of the datafile has another salt, or places the shard on another backend.
    Elsewhere,
    /// The datafile has no record, but a later datafile of the volume has one.
    Released,
    /// Neither the datafile nor a later one has a record, because the volume is unknown or the datafile is not
    /// committed yet. Or its record has too few intact shards to be read.
    Unknown,
}

/// Evaluates the record of a stored shard's datafile. `later_record`: whether a later datafile of the volume has a
/// record.
pub fn claim(
    key: &ShardKey,
    backend: BackendId,
    record: Option<&EncodingRecord>,
    later_record: bool,
) -> ShardClaim {
    match record {
        Some(record) => {
            let slot = record.shards.get(key.shard as usize);
            let intact = record
                .shards
                .iter()
                .filter(|shard| shard.state == ShardState::Stored);
            if record.salt == key.salt && slot.is_some_and(|slot| slot.backend == backend) {
                ShardClaim::Here
            } else if intact.count() < record.geometry.data() {
                ShardClaim::Unknown
            } else {
                ShardClaim::Elsewhere
            }
        }
        None if later_record => ShardClaim::Released,
        None => ShardClaim::Unknown,
    }
}

/// Known orphans, with the time when each was first found.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Orphans {
    first_seen_ms: BTreeMap<ShardKey, u64>,
}

impl Orphans {
    /// Restores saved entries.
    pub fn new(entries: impl IntoIterator<Item = (ShardKey, u64)>) -> Self {
        Self {
            first_seen_ms: entries.into_iter().take(ORPHANS_MAX).collect(),
        }
    }

    /// Entries to be saved.
    pub fn entries(&self) -> impl Iterator<Item = (&ShardKey, u64)> {
        self.first_seen_ms.iter().map(|(key, seen)| (key, *seen))
    }

    /// Evaluates a shard that the running scrub found. `set_ms` is the newest time at which one of its keys was
    /// written. Returns whether the shard may be deleted now.
    pub fn judge(
        &mut self,
        key: ShardKey,
        set_ms: u64,
        claim: ShardClaim,
        now_ms: u64,
        grace_ms: u64,
    ) -> bool {
        if matches!(claim, ShardClaim::Here | ShardClaim::Unknown) {
            self.first_seen_ms.remove(&key);
            return false;
        }
        let full = self.first_seen_ms.len() >= ORPHANS_MAX;
        let seen_ms = match self.first_seen_ms.get(&key) {
            Some(seen_ms) => *seen_ms,
            None if full => return false,
            None => *self.first_seen_ms.entry(key).or_insert(now_ms),
        };
        let old = |since_ms: u64| since_ms.saturating_add(grace_ms) <= now_ms;
        old(seen_ms) && old(set_ms)
    }

    /// Whether the shard is a known orphan.
    pub fn contains(&self, key: &ShardKey) -> bool {
        self.first_seen_ms.contains_key(key)
    }

    /// Forgets all orphans except those in `found`, the result of a complete scrub.
    pub fn keep_met(&mut self, found: &BTreeSet<ShardKey>) {
        self.first_seen_ms.retain(|key, _| found.contains(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::record;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use qsfs_zstor::id::Salt;

    fn any_claim() -> impl Strategy<Value = ShardClaim> {
        prop_oneof![
            Just(ShardClaim::Here),
            Just(ShardClaim::Elsewhere),
            Just(ShardClaim::Released),
            Just(ShardClaim::Unknown)
        ]
    }

    #[test]
    fn a_shard_is_claimed_only_by_its_salt_and_place() {
        let record = record(5, 4);
        let key = ShardKey::of(&record, 2);
        assert_eq!(
            claim(&key, BackendId(2), Some(&record), true),
            ShardClaim::Here
        );
        assert_eq!(
            claim(&key, BackendId(3), Some(&record), true),
            ShardClaim::Elsewhere
        );
        let other = ShardKey {
            salt: Salt::from_bytes([9; 16]),
            ..key
        };
        assert_eq!(
            claim(&other, BackendId(2), Some(&record), true),
            ShardClaim::Elsewhere
        );
        assert_eq!(claim(&key, BackendId(2), None, true), ShardClaim::Released);
        assert_eq!(claim(&key, BackendId(2), None, false), ShardClaim::Unknown);
    }

    /// After a bit had flipped in the salt of a record, scrubs deleted the only shards of its datafile.
    #[test]
    fn the_shards_of_an_unreadable_datafile_are_no_orphans() {
        let mut record = record(5, 4);
        let key = ShardKey::of(&record, 2);
        record.salt = Salt::from_bytes([9; 16]);
        for shard in &mut record.shards[record.geometry.data() - 1..] {
            shard.state = ShardState::Missing;
        }
        let found = claim(&key, BackendId(2), Some(&record), true);
        assert_eq!(found, ShardClaim::Unknown);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

        /// Simple model: the shard must have been an orphan in every scrub of at least the last grace period.
        #[test]
        fn only_what_was_an_orphan_for_the_whole_grace_is_deleted(
            set_ms in 0..100u64,
            grace in 1..50u64,
            tours in prop::collection::vec((1..40u64, any_claim()), 1..20),
        ) {
            let key = ShardKey::of(&record(1, 4), 0);
            let mut orphans = Orphans::default();
            let mut now = 0u64;
            let mut run_began = None::<u64>;
            for (pause, claim) in tours {
                now += pause;
                let orphan = matches!(claim, ShardClaim::Elsewhere | ShardClaim::Released);
                run_began = orphan.then(|| run_began.unwrap_or(now));
                let wanted = run_began.is_some_and(|began| began + grace <= now) && set_ms + grace <= now;
                // A restart between scrubs changes nothing.
                orphans = Orphans::new(orphans.entries().map(|(key, seen)| (*key, seen)).collect::<Vec<_>>());
                prop_assert_eq!(orphans.judge(key, set_ms, claim, now, grace), wanted);
            }
        }
    }
}
