//! How many needed copies of a volume give way, because they count against its storage limit.

use super::free_space::{COMPACTION_MS, SHORT_BELOW_BYTES};
use super::needed_copies::CopyNeed;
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

/// The bytes that a volume lacks so that its mounts go on taking writes.
#[derive(Debug, Default)]
pub(super) struct LimitShortage {
    missing_bytes: u64,
    /// The greatest need that gives way.
    gives_way: CopyNeed,
    /// The shards whose deletion the claims of the agents may not show yet, each with its bytes and when it was seen.
    freed: BTreeMap<Place, (u64, u64)>,
}

impl LimitShortage {
    /// Takes in the present use of the limit. Returns whether any bytes are missing by the claims alone.
    pub(super) fn measure(&mut self, volume: &Volume, storage: VolumeStorage, now_ms: u64) -> bool {
        let reserve_bytes = limit_reserve_bytes(volume, storage);
        self.freed
            .retain(|_, (_, seen_ms)| now_ms < *seen_ms + COMPACTION_MS);
        let freed_bytes: u64 = self.freed.values().map(|(bytes, _)| bytes).sum();
        self.missing_bytes = reserve_bytes.saturating_sub(storage.free_bytes + freed_bytes);
        if self.missing_bytes == 0 {
            self.gives_way = CopyNeed::None;
        }
        storage.free_bytes < reserve_bytes
    }

    /// The greatest need that gives way, unless the deletions so far free enough.
    pub(super) fn gives_way(&self) -> Option<CopyNeed> {
        (self.missing_bytes > 0).then_some(self.gives_way)
    }

    pub(super) fn count_freed(&mut self, place: Place, bytes: u64, now_ms: u64) {
        if self.freed.insert(place, (bytes, now_ms)).is_none() {
            self.missing_bytes = self.missing_bytes.saturating_sub(bytes);
        }
    }

    /// Lets the next greater need give way if bytes are still missing. Returns whether it did.
    pub(super) fn give_way(&mut self) -> bool {
        let next = self.gives_way().and_then(CopyNeed::next_to_give_way);
        self.gives_way = next.unwrap_or(self.gives_way);
        next.is_some()
    }
}
