//! The room that the storage limit of a volume leaves. The agents enforce that limit, so a mount must not acknowledge
//! writes beyond it.

use super::free_space_estimate::FreeSpaceEstimate;
use crate::space_check::{VolumeSpace, scale};
use qsfs_proto::internal::VolumeStorage;
use qsfs_zstor::policy::Geometry;
use std::time::{Duration, Instant};

/// Backends claim up to this part of the free room without filling it, so unpushed data must not count on it.
const UNSURE_PART: u64 = 32;

#[derive(Debug, Default)]
pub(super) struct LimitedSpace {
    /// The last answer of metad. `None` means that the volume has no limit.
    storage: Option<VolumeStorage>,
    /// When that answer was asked for.
    asked: Option<Instant>,
    free: FreeSpaceEstimate,
}

impl LimitedSpace {
    /// Takes the answer to a question that was sent at `asked`.
    pub(super) fn update(&mut self, storage: Option<VolumeStorage>, asked: Instant) {
        if Some(asked) < self.asked {
            return;
        }
        self.asked = Some(asked);
        self.storage = storage;
        // Agents claim bytes before they store them, so the answer has no age.
        self.free.update(
            storage.map_or(0, |storage| storage.free_bytes),
            Some(Duration::ZERO),
            asked,
        );
    }

    pub(super) fn is_below(&self, bytes: u64) -> bool {
        self.storage
            .is_some_and(|storage| storage.free_bytes < bytes)
    }

    pub(super) fn add_stored(&mut self, bytes: u64) {
        self.free.add_stored(bytes, Instant::now());
    }

    /// Cuts the space on the backends down to the limit, as it is now or after all pending deletions.
    pub(super) fn cut(
        &self,
        space: VolumeSpace,
        geometry: Geometry,
        after_deletions: bool,
    ) -> VolumeSpace {
        let Some(storage) = self.storage else {
            return space;
        };
        let plain = |bytes: u64| {
            scale(
                bytes - bytes / UNSURE_PART,
                geometry.data() as u64,
                geometry.total() as u64,
            )
        };
        let freed_bytes = if after_deletions {
            storage.deleting_bytes
        } else {
            0
        };
        let free_bytes = self
            .free
            .free_bytes()
            .unwrap_or(0)
            .saturating_add(freed_bytes);
        VolumeSpace {
            total_bytes: space.total_bytes.min(plain(storage.piece_bytes_max)),
            left_bytes: space
                .left_bytes
                .min(plain(free_bytes.min(storage.piece_bytes_max))),
        }
    }
}
