//! One file of the read cache: a header page, followed by the cached bytes at their offsets within the segment.
//!
//! ```text
//! 0     tag            8 bytes that identify the volume, the datafile and the segment
//! 8     last use       microseconds since the Unix epoch
//! 16    reused         1 or 0
//! 2048  block entries  per block: start and end of its valid bytes (u16 each), and their checksum (u32)
//! 4096  blocks         a hole wherever nothing is cached
//! ```
//!
//! Nothing is synced. Whatever a crash tears fails its checksum, which also covers the tag and the position.

use crate::store::usage::{BLOCK_BYTES, Reuse, Usage};
use qsfs_disk::media::{Media, MediaFile, OpenMode};
use std::io;
use std::ops::Range;
use std::path::Path;

pub(super) const BLOCKS: usize = 256;
/// The bytes of a datafile that one segment covers.
pub(super) const SEGMENT_BYTES: u64 = BLOCKS as u64 * BLOCK_BYTES;
pub(super) const HEADER_BYTES: usize = 4096;
const USAGE_AT: usize = 8;
const ENTRIES_AT: usize = 2048;
const ENTRY_BYTES: usize = 8;

/// Identifies the contents that a segment file must have.
pub(super) type Tag = [u8; 8];

/// Why a segment file does not give the wanted bytes.
#[derive(Debug, thiserror::Error)]
pub(super) enum SegmentError {
    #[error("the file belongs to other data")]
    Foreign,
    #[error("block {0} does not match its checksum")]
    Damaged(usize),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An open segment file with its header. All offsets are relative to the start of the segment.
pub(super) struct SegmentFile {
    file: Box<dyn MediaFile>,
    header: [u8; HEADER_BYTES],
}

pub(super) fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("the offset is within a segment or a buffer")
}

/// Returns the blocks that a range touches.
pub(super) fn blocks_of(range: &Range<u64>) -> Range<usize> {
    index(range.start / BLOCK_BYTES)..index(range.end.div_ceil(BLOCK_BYTES))
}

/// Returns the part of a range that lies in a block.
fn within(block: usize, range: &Range<u64>) -> Range<u64> {
    let start = block as u64 * BLOCK_BYTES;
    range.start.max(start)..range.end.min(start + BLOCK_BYTES)
}

impl SegmentFile {
    pub(super) fn open(media: &dyn Media, path: &Path, tag: Tag) -> Result<Self, SegmentError> {
        let file = media.open(path, OpenMode::ReadWrite)?;
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, 0)?;
        match header.starts_with(&tag) {
            true => Ok(Self { file, header }),
            false => Err(SegmentError::Foreign),
        }
    }

    /// Creates a segment without blocks, in place of any other file of that name.
    pub(super) fn create(media: &dyn Media, path: &Path, tag: Tag) -> io::Result<Self> {
        let _ = media.remove(path);
        let file = media.open(path, OpenMode::CreateNew)?;
        let mut header = [0; HEADER_BYTES];
        header[..USAGE_AT].copy_from_slice(&tag);
        file.write_all_at(&header, 0)?;
        Ok(Self { file, header })
    }

    fn field<const N: usize>(&self, at: usize) -> [u8; N] {
        std::array::from_fn(|offset| self.header[at + offset])
    }

    pub(super) fn usage(&self) -> Usage {
        let last_used_us = u64::from_le_bytes(self.field(USAGE_AT));
        let reuse = match self.field(USAGE_AT + 8) {
            [1] => Reuse::Regular,
            [2] => Reuse::InARow,
            _ => Reuse::None,
        };
        Usage::restored(last_used_us, reuse, BLOCKS)
    }

    pub(super) fn save_usage(&self, usage: &Usage) -> io::Result<()> {
        let reuse = match usage.reuse {
            Reuse::None => 0,
            Reuse::Regular => 1,
            Reuse::InARow => 2,
        };
        let parts: [&[u8]; 2] = [&usage.last_used_us.to_le_bytes(), &[reuse]];
        self.file.write_vectored_at(&parts, USAGE_AT as u64)
    }

    /// Returns the bytes that a block holds. A damaged entry gives a range that is still within the block.
    pub(super) fn valid(&self, block: usize) -> Range<u64> {
        let at = ENTRIES_AT + block * ENTRY_BYTES;
        let offset = |at| u64::from(u16::from_le_bytes(self.field(at))).min(BLOCK_BYTES);
        let start = block as u64 * BLOCK_BYTES;
        start + offset(at)..start + offset(at + 2).max(offset(at))
    }

    /// Returns the parts of a range that the segment holds, one for each block.
    pub(super) fn held(&self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let held = blocks_of(range).map(|block| self.valid(block));
        let parts = held.map(|valid| valid.start.max(range.start)..valid.end.min(range.end));
        parts.filter(|part| !part.is_empty())
    }

    fn checksum(&self, offset: u64, bytes: &[u8]) -> [u8; 4] {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.header[..USAGE_AT]);
        hasher.update(&offset.to_le_bytes());
        hasher.update(bytes);
        hasher.finalize().to_le_bytes()
    }

    /// Reads and verifies bytes. Returns false if the segment does not hold all of them.
    pub(super) fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<bool, SegmentError> {
        let range = offset..offset + buffer.len() as u64;
        let held_bytes: u64 = self.held(&range).map(|part| part.end - part.start).sum();
        if held_bytes < buffer.len() as u64 {
            return Ok(false);
        }
        let blocks = blocks_of(&range);
        let start = self.valid(blocks.start).start;
        let mut stored = vec![0; index(self.valid(blocks.end - 1).end - start)];
        self.file
            .read_exact_at(&mut stored, HEADER_BYTES as u64 + start)?;
        for block in blocks {
            let valid = self.valid(block);
            let bytes = &stored[index(valid.start - start)..index(valid.end - start)];
            if self.checksum(valid.start, bytes) != self.field(ENTRIES_AT + block * ENTRY_BYTES + 4)
            {
                return Err(SegmentError::Damaged(block));
            }
        }
        buffer.copy_from_slice(&stored[index(offset - start)..index(range.end - start)]);
        Ok(true)
    }

    /// Stores bytes. A block has one valid range, so what it held before stays only if that touches the new bytes.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let range = offset..offset + bytes.len() as u64;
        let blocks = blocks_of(&range);
        let before = self.read_if_held(self.valid(blocks.start).start..range.start);
        let after = self.read_if_held(range.end..self.valid(blocks.end - 1).end);
        let range = range.start - before.len() as u64..range.end + after.len() as u64;
        let joined;
        let bytes = if before.is_empty() && after.is_empty() {
            bytes
        } else {
            joined = [&before, bytes, &after].concat();
            &joined
        };
        self.file
            .write_all_at(bytes, HEADER_BYTES as u64 + range.start)?;
        for block in blocks {
            let part = within(block, &range);
            let data = &bytes[index(part.start - range.start)..index(part.end - range.start)];
            self.set_entry(block, &part, self.checksum(part.start, data));
        }
        self.save_entries()
    }

    /// Returns the bytes of a range, or no bytes if the segment does not hold all of them intact.
    pub(super) fn read_if_held(&self, range: Range<u64>) -> Vec<u8> {
        let mut bytes = vec![0; index(range.end.saturating_sub(range.start))];
        match !bytes.is_empty() && matches!(self.read(range.start, &mut bytes), Ok(true)) {
            true => bytes,
            false => Vec::new(),
        }
    }

    /// Marks a block as empty.
    pub(super) fn clear(&mut self, block: usize) -> io::Result<()> {
        self.header[ENTRIES_AT + block * ENTRY_BYTES..][..ENTRY_BYTES].fill(0);
        self.save_entries()
    }

    fn set_entry(&mut self, block: usize, valid: &Range<u64>, checksum: [u8; 4]) {
        let in_block = |offset: u64| {
            let offset = u16::try_from(offset - block as u64 * BLOCK_BYTES);
            offset
                .expect("a block is smaller than 64 KiB")
                .to_le_bytes()
        };
        let entry = &mut self.header[ENTRIES_AT + block * ENTRY_BYTES..];
        entry[..2].copy_from_slice(&in_block(valid.start));
        entry[2..4].copy_from_slice(&in_block(valid.end));
        entry[4..ENTRY_BYTES].copy_from_slice(&checksum);
    }

    fn save_entries(&self) -> io::Result<()> {
        self.file
            .write_all_at(&self.header[ENTRIES_AT..], ENTRIES_AT as u64)
    }
}
