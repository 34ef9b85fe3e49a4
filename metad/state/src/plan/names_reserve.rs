//! The room on each backend that contents leave to journals and checkpoints.
//!
//! A new checkpoint is stored before the former one is deleted, and it grows with the volume. Without a reserve, a full
//! home would get no further names, and a volume that is full everywhere could not push the deletions that empty it.
//!
//! The reserve is no promise: other programs and older mounts may take it. So the names that a home has are never
//! deleted before it has newer ones (`needed_copies`).

use super::facts::RecordName;
use qsfs_types::api::Volume;
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;

/// The reserve holds the names this many times: those that a full home has got last, and the next checkpoint.
const COPIES: u64 = 2;
/// However few names there are, `1 / JOURNALS_PART` of a backend is left for the journals until the next checkpoint.
const JOURNALS_PART: u64 = 256;
const JOURNALS_BYTES_MAX: u64 = 32 << 20;
/// The reserve takes at most `1 / LARGEST_PART` of a backend.
const LARGEST_PART: u64 = 16;

/// The stored sizes of all journals and checkpoints.
#[derive(Debug, Default)]
pub(super) struct NamesReserve {
    object_bytes: BTreeMap<RecordName, u64>,
    /// The size of the checkpoints and journals that a mount of each volume reads.
    present_bytes: u64,
    is_counted: bool,
}

impl NamesReserve {
    pub(super) fn add(&mut self, record: &EncodingRecord) {
        if record.stream == Stream::Meta {
            self.object_bytes
                .insert((record.volume, record.datafile), record.object_bytes);
            self.is_counted = false;
        }
    }

    pub(super) fn remove(&mut self, name: RecordName) {
        self.is_counted &= self.object_bytes.remove(&name).is_none();
    }

    /// Notes that volumes were removed, or that their heads have moved.
    pub(super) fn follow_volumes(
        &mut self,
        volumes: &BTreeMap<VolumeId, Volume>,
        were_removed: bool,
    ) {
        if were_removed {
            self.object_bytes
                .retain(|name, _| volumes.contains_key(&name.0));
        }
        self.is_counted = false;
    }

    /// Brings the reserve up to date after changes.
    pub(super) fn count(&mut self, volumes: &BTreeMap<VolumeId, Volume>) {
        if !std::mem::replace(&mut self.is_counted, true) {
            let present = volumes.values().flat_map(|volume| {
                self.object_bytes.range(
                    (volume.id, volume.head.recover_from)..=(volume.id, DatafileId(u64::MAX)),
                )
            });
            self.present_bytes = present.fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes));
        }
    }

    /// The reserve on a backend of this size. It has room for all names, because it may be the only disk of its home.
    pub(super) fn bytes(&self, capacity_bytes: u64) -> u64 {
        self.present_bytes
            .saturating_mul(COPIES)
            .saturating_add((capacity_bytes / JOURNALS_PART).min(JOURNALS_BYTES_MAX))
            .min(capacity_bytes / LARGEST_PART)
    }
}
