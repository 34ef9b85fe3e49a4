//! Entries: lists of items, compressed and encrypted like one chunk of a datafile.
//!
//! ```text
//! | version 1 | compressed 1 | plaintext bytes 4 | salt 16 | chunk |
//! ```
//!
//! Every entry has a salt, and so a key, of its own. It opens only at its place: volume, segment and number.

use crate::protocol::{self, ENTRY_BYTES_MAX};
use bytes::Bytes;
use qsfs_types::api::SegmentId;
use qsfs_zstor::codec::{
    CHUNK_BYTES_MAX, ChunkEntry, ChunkError, ChunkOpener, ChunkSealer, ObjectIds,
};
use qsfs_zstor::id::{DatafileId, Salt, Stream, VolumeId};
use qsfs_zstor::key::VolumeKey;
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;
/// Set in the number of an entry, so that its key is never that of a datafile.
const ENTRY_BIT: u64 = 1 << 63;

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
    const fn with_salt(self, salt: Salt) -> ObjectIds {
        ObjectIds {
            volume: self.volume,
            stream: Stream::Meta,
            datafile: DatafileId(ENTRY_BIT | self.number),
            epoch: self.segment.epoch,
            salt,
        }
    }

    /// Makes the entry.
    pub fn seal(self, key: &VolumeKey, items: &[TailItem]) -> Result<Bytes, ChunkError> {
        let (plain, salt) = (protocol::encode(&items), Salt::random(&mut rand::rng()));
        let plain_bytes = u32::try_from(plain.len()).unwrap_or(u32::MAX);
        let mut entry = [
            &[VERSION, 0][..],
            &plain_bytes.to_le_bytes(),
            salt.as_bytes(),
        ]
        .concat();
        let sealer = ChunkSealer::new(key, &self.with_salt(salt), CHUNK_BYTES_MAX);
        entry[1] = sealer
            .seal(self.segment.number, &plain, &mut entry)?
            .compressed
            .into();
        Ok(entry.into())
    }

    /// Returns the items; `None` if the entry is damaged, belongs elsewhere, or has an unknown key.
    pub fn open(self, key: &VolumeKey, entry: &[u8]) -> Option<Vec<TailItem>> {
        let [VERSION, compressed @ (0 | 1), rest @ ..] = entry else {
            return None;
        };
        let (plain_bytes, rest) = rest.split_first_chunk()?;
        let (salt, cipher) = rest.split_first_chunk()?;
        let plain_bytes = (u32::from_le_bytes(*plain_bytes) as usize).min(ENTRY_BYTES_MAX);
        let chunk = ChunkEntry {
            cipher_bytes: cipher.len().try_into().ok()?,
            compressed: *compressed == 1,
        };
        let ids = self.with_salt(Salt::from_bytes(*salt));
        let open = |key| {
            ChunkOpener::new(&key, &ids)
                .open(self.segment.number, chunk, plain_bytes, cipher.to_vec())
                .ok()
        };
        protocol::decode(&key.generations().rev().find_map(open)?).ok()
    }
}
