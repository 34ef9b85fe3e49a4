//! How many needed copies of a volume give way, because they count against its storage limit.
//!
//! Near the limit, only dispensable copies do. The others wait for a write that the limit refuses.

use super::free_space::{COMPACTION_MS, SHORT_BELOW_BYTES};
use super::needed_copies::CopyNeed;
use super::room_shortage::portion_bytes;
use crate::state::tombstones::Place;
use qsfs_types::api::Volume;
use qsfs_types::internal::VolumeStorage;
use std::collections::BTreeMap;

/// A volume that has less than this left of its storage limit is about to refuse writes.
pub fn limit_reserve_bytes(volume: &Volume, storage: VolumeStorage) -> u64 {
    // Mounts keep a reserve of plaintext, which takes a multiple of that as shards.
    let geometry = volume.policy.geometry;
    let plain_bytes = SHORT_BELOW_BYTES + 2 * volume.settings.datafile_bytes;
    (plain_bytes * geometry.total().div_ceil(geometry.data()) as u64)
        .min(storage.piece_bytes_max / 10)
}

/// A writer does not count on the last `1 / UNSURE_PART` of what its limit leaves.
const UNSURE_PART: u64 = 32;

/// The bytes that a volume lacks so that its mounts go on taking writes.
#[derive(Debug, Default)]
pub(super) struct LimitShortage {
    /// What is missing of the reserve.
    missing_bytes: u64,
    /// What is missing for a write that waits.
    lacking_bytes: u64,
    /// What may give way for that write and the next ones.
    portion_bytes: u64,
    /// The greatest need that gives way.
    gives_way: CopyNeed,
    /// The shards whose deletion the claims of the agents may not show yet, each with its bytes and when it was seen.
    freed: BTreeMap<Place, (u64, u64)>,
}

impl LimitShortage {
    /// Takes in the present use of the limit. Returns whether any bytes are missing by the claims alone.
    pub(super) fn measure(
        &mut self,
        volume: &Volume,
        storage: VolumeStorage,
        wanted_bytes: u64,
        now_ms: u64,
    ) -> bool {
        let reserve_bytes = limit_reserve_bytes(volume, storage);
        let geometry = volume.policy.geometry;
        let wanted_bytes = wanted_bytes
            .div_ceil(geometry.data() as u64)
            .saturating_mul(geometry.total() as u64);
        let wanted_bytes = wanted_bytes.saturating_add(wanted_bytes.div_ceil(UNSURE_PART - 1));
        self.freed
            .retain(|_, (_, seen_ms)| now_ms < *seen_ms + COMPACTION_MS);
        let freed_bytes: u64 = self.freed.values().map(|(bytes, _)| bytes).sum();
        self.missing_bytes = reserve_bytes.saturating_sub(storage.free_bytes + freed_bytes);
        self.lacking_bytes = wanted_bytes.saturating_sub(storage.free_bytes + freed_bytes);
        self.portion_bytes = match self.lacking_bytes {
            0 => 0,
            bytes => bytes.max(portion_bytes(storage.piece_bytes_max)),
        };
        self.gives_way = self.gives_way.min(self.greatest_need());
        storage.free_bytes < reserve_bytes.max(wanted_bytes)
    }

    /// The greatest need that the missing bytes justify.
    const fn greatest_need(&self) -> CopyNeed {
        match (self.lacking_bytes, self.missing_bytes) {
            (0, 0) => CopyNeed::None,
            (0, _) => CopyNeed::Dispensable,
            _ => CopyNeed::LastResort,
        }
    }

    /// The greatest need that gives way, unless the deletions so far free enough.
    pub(super) fn gives_way(&self) -> Option<CopyNeed> {
        match self.portion_bytes {
            0 => (self.missing_bytes > 0).then_some(self.gives_way.min(CopyNeed::Dispensable)),
            _ => Some(self.gives_way),
        }
    }

    pub(super) fn count_freed(&mut self, place: Place, bytes: u64, now_ms: u64) {
        if self.freed.insert(place, (bytes, now_ms)).is_none() {
            for left in [
                &mut self.missing_bytes,
                &mut self.lacking_bytes,
                &mut self.portion_bytes,
            ] {
                *left = left.saturating_sub(bytes);
            }
        }
    }

    /// Lets the next greater need give way if bytes are still missing. Returns whether it did.
    pub(super) fn give_way(&mut self) -> bool {
        let next = self
            .gives_way
            .next_to_give_way()
            .filter(|next| *next <= self.greatest_need());
        self.gives_way = next.unwrap_or(self.gives_way);
        next.is_some()
    }
}
