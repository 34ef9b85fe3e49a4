//! The entries of a tail. An entry is a list of items that is sealed as one message.

use crate::protocol;
use bytes::Bytes;
use qsfs_types::api::SegmentId;
use qsfs_zstor::codec::{ChunkError, MessagePlace};
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::random::os_rng;
use serde::{Deserialize, Serialize};

/// A journal record, or file contents that the next record needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TailItem {
    /// Sequence number of the record, or of the record that needs the contents.
    pub sequence: u64,
    /// Datafile and offset of file contents; `None` for the record.
    pub place: Option<(DatafileId, u64)>,
    /// The record or the contents.
    pub bytes: Bytes,
}

/// Identifies an entry.
#[derive(Debug, Clone, Copy)]
pub struct EntryId {
    /// The volume that the tail belongs to.
    pub volume: VolumeId,
    /// The segment that holds the entry.
    pub segment: SegmentId,
    /// Position of the entry in its segment, counted from 0.
    pub number: u64,
}

impl EntryId {
    const fn place(self) -> MessagePlace {
        MessagePlace {
            volume: self.volume,
            epoch: self.segment.epoch,
            series: self.segment.number,
            number: self.number,
        }
    }

    /// Encodes and encrypts the items as the entry with this id.
    pub fn seal(self, key: &VolumeKey, items: &[TailItem]) -> Result<Bytes, ChunkError> {
        Ok(self
            .place()
            .seal(key, &protocol::encode(&items), &mut os_rng())?
            .into())
    }

    /// Returns the items; `None` if the entry is damaged, belongs elsewhere, or has an unknown key.
    pub fn open(self, key: &VolumeKey, entry: &[u8]) -> Option<Vec<TailItem>> {
        protocol::decode(&self.place().open(key, entry)?).ok()
    }
}
