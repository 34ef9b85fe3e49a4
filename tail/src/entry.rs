//! Entries: lists of items, each sealed as one message.

use crate::protocol;
use bytes::Bytes;
use qsfs_types::api::SegmentId;
use qsfs_zstor::codec::{ChunkError, MessagePlace};
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::key::VolumeKey;
use serde::{Deserialize, Serialize};

/// A journal record, or file contents that the next record needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TailItem {
    /// Sequence number of that record.
    pub sequence: u64,
    /// Datafile and offset of file contents; `None` for the record.
    pub place: Option<(DatafileId, u64)>,
    /// The record or the contents.
    pub bytes: Bytes,
}

/// Identifies an entry.
#[derive(Debug, Clone, Copy)]
pub struct EntryId {
    /// Its volume.
    pub volume: VolumeId,
    /// Its segment.
    pub segment: SegmentId,
    /// Its number there, from 0.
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

    /// Makes the entry.
    pub fn seal(self, key: &VolumeKey, items: &[TailItem]) -> Result<Bytes, ChunkError> {
        Ok(self
            .place()
            .seal(key, &protocol::encode(&items), &mut rand::rng())?
            .into())
    }

    /// Returns the items; `None` if the entry is damaged, belongs elsewhere, or has an unknown key.
    pub fn open(self, key: &VolumeKey, entry: &[u8]) -> Option<Vec<TailItem>> {
        protocol::decode(&self.place().open(key, entry)?).ok()
    }
}
