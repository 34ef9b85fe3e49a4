//! The fixed-size record of an entry in the index.

/// The location of an entry on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::engine) struct EntryLocation {
    pub(in crate::engine) file: u32,
    pub(in crate::engine) offset: u64,
}

/// The current entry of a key, and the number of other entries that the key has on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) struct IndexEntry {
    pub(in crate::engine) version: u64,
    pub(in crate::engine) location: EntryLocation,
    /// Length of the value, at most [`crate::engine::VALUE_BYTES_MAX`].
    pub(in crate::engine) value_bytes: u32,
    /// The low byte of the value's CRC-32. It tells most other values from this one without a read.
    pub(in crate::engine) crc_byte: u8,
    pub(in crate::engine) timestamp: u32,
    pub(in crate::engine) deleted: bool,
    /// Whether the entry refers to its previous version.
    pub(in crate::engine) linked: bool,
    pub(super) stale: u32,
}

/// Length of an encoded record.
pub(super) const RECORD_BYTES: usize = 32;
/// Largest offset that fits into a record: offsets are stored as 32 bits in units of the frame
/// alignment.
pub(in crate::engine) const OFFSET_MAX: u64 = (u32::MAX as u64) * ALIGNMENT;
pub(super) const ALIGNMENT: u64 = 8;
const PRESENT: u32 = 1 << 31;
const DELETED: u32 = 1 << 30;
const LINKED: u32 = 1 << 29;
const VALUE_BYTES: u32 = LINKED - 1;

/// The part of a value's CRC-32 that the index keeps.
pub(in crate::engine) fn crc_byte(crc: u32) -> u8 {
    crc.to_le_bytes()[0]
}

impl IndexEntry {
    /// `version 8 | file 4 | offset / 8: 4 | flags and value length 4 | CRC byte 1 | 0 3 | timestamp 4 |
    /// stale 4`. All zeros means no entry.
    pub(super) fn encode(&self) -> [u8; RECORD_BYTES] {
        assert!(self.location.offset <= OFFSET_MAX && self.value_bytes <= VALUE_BYTES);
        let flag = |on: bool, bit: u32| if on { bit } else { 0 };
        let units = u32::try_from(self.location.offset / ALIGNMENT).unwrap_or(u32::MAX);
        let sized =
            self.value_bytes | PRESENT | flag(self.deleted, DELETED) | flag(self.linked, LINKED);
        let mut bytes = [0; RECORD_BYTES];
        bytes[0..8].copy_from_slice(&self.version.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.location.file.to_le_bytes());
        bytes[12..16].copy_from_slice(&units.to_le_bytes());
        bytes[16..20].copy_from_slice(&sized.to_le_bytes());
        bytes[20] = self.crc_byte;
        bytes[24..28].copy_from_slice(&self.timestamp.to_le_bytes());
        bytes[28..32].copy_from_slice(&self.stale.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let word = |at: usize| -> Option<u32> {
            Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
        };
        let sized = word(16)?;
        if sized & PRESENT == 0 {
            return None;
        }
        Some(Self {
            version: u64::from_le_bytes(bytes.get(0..8)?.try_into().ok()?),
            location: EntryLocation {
                file: word(8)?,
                offset: u64::from(word(12)?) * ALIGNMENT,
            },
            value_bytes: sized & VALUE_BYTES,
            crc_byte: *bytes.get(20)?,
            timestamp: word(24)?,
            deleted: sized & DELETED != 0,
            linked: sized & LINKED != 0,
            stale: word(28)?,
        })
    }

    /// True if the entry must stay on disk. A tombstone is needed only while older entries would
    /// reappear without it.
    pub(super) fn is_needed(&self) -> bool {
        !self.deleted || self.stale > 0
    }
}
