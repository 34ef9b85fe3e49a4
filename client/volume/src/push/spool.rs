//! The spool: holds an encrypted object until it is split into shards, in memory if it is small, else in an unlinked
//! file.
//!
//! It holds ciphertext only, and is gone when the process ends.

use crate::fetch::GROUP_BYTES;
use parking_lot::RwLock;
use qsfs_disk::media::{Media, MediaFile, OpenMode};
use qsfs_zstor::internal::{SharedSpareBuffers, SpareBuffers};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Objects up to this size are kept in memory. Two transfers run at once, so this is most of the memory that pushing
/// needs.
pub const MEMORY_BYTES_MAX: u64 = 66 << 20;

/// The buffers of groups that were pushed, for the groups of the next datafile.
pub(super) static GROUP_BUFFERS: SharedSpareBuffers = SharedSpareBuffers::new(32 << 20);

static SERIAL: AtomicU64 = AtomicU64::new(0);

/// Temporary storage for one encrypted object, which is written and read at offsets.
#[derive(Debug)]
pub enum Spool {
    /// An object of up to [`MEMORY_BYTES_MAX`], in parts by offset. Such parts are reused, while one large buffer
    /// would cost a page fault for every 4 KiB.
    Memory(RwLock<BTreeMap<u64, Vec<u8>>>),
    /// A larger object, in a file that is already unlinked.
    File(Box<dyn MediaFile>),
}

impl Spool {
    /// Creates a spool for an object of at most `bytes`. A large spool is an unlinked file in `dir`.
    pub fn new(media: &Arc<dyn Media>, dir: &Path, bytes: u64) -> io::Result<Self> {
        if bytes <= MEMORY_BYTES_MAX {
            return Ok(Self::Memory(RwLock::default()));
        }
        Self::in_file(media, dir)
    }

    pub(super) fn in_file(media: &Arc<dyn Media>, dir: &Path) -> io::Result<Self> {
        media.create_dir_all(dir)?;
        let path = dir.join(format!(
            "{}-{}",
            std::process::id(),
            SERIAL.fetch_add(1, Ordering::Relaxed)
        ));
        if media.exists(&path) {
            media.remove(&path)?;
        }
        let file = media.open(&path, OpenMode::CreateNew)?;
        media.remove(&path)?;
        Ok(Self::File(file))
    }

    /// Writes at an offset. The bytes must not overlap those of another call.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Memory(parts) => {
                parts.write().insert(offset, bytes.to_vec());
                Ok(())
            }
            Self::File(file) => file.write_all_at(bytes, offset),
        }
    }

    /// Like [`Self::write_at`], for a buffer from `spare`. It is kept without a copy if it is nearly full.
    pub(super) fn put(&self, bytes: Vec<u8>, offset: u64, spare: &SpareBuffers) -> io::Result<()> {
        match self {
            Self::Memory(parts) if bytes.len() >= bytes.capacity() / 8 * 7 => {
                parts.write().insert(offset, bytes);
            }
            _ => {
                self.write_at(&bytes, offset)?;
                spare.give_back(bytes);
            }
        }
        Ok(())
    }

    /// Empties a spool in memory, and gives the buffers of its whole groups to `spare`.
    pub(super) fn recycle(&self, spare: &SpareBuffers) {
        if let Self::Memory(parts) = self {
            let parts = std::mem::take(&mut *parts.write()).into_values();
            let groups = parts.filter(|part| part.capacity() >= GROUP_BYTES as usize);
            groups.for_each(|group| spare.give_back(group));
        }
    }

    /// Fills `buf` from an offset.
    pub fn read_at(&self, mut offset: u64, mut buf: &mut [u8]) -> io::Result<()> {
        let parts = match self {
            Self::Memory(parts) => parts.read(),
            Self::File(file) => return file.read_exact_at(buf, offset),
        };
        while !buf.is_empty() {
            let part = parts.range(..=offset).next_back();
            let mut rest = part
                .and_then(|(start, part)| part.get(usize::try_from(offset - start).ok()?..))
                .filter(|rest| !rest.is_empty())
                .ok_or(io::ErrorKind::UnexpectedEof)?;
            let read = io::Read::read(&mut rest, buf)?;
            offset += read as u64;
            buf = &mut buf[read..];
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn reads_cross_parts_but_no_gap() {
        let spool = Spool::Memory(RwLock::default());
        for (bytes, offset) in [(&b"cde"[..], 2), (b"ab", 0), (b"g", 6)] {
            spool.write_at(bytes, offset).unwrap();
        }
        let mut read = [0; 4];
        spool.read_at(1, &mut read).unwrap();
        assert_eq!(&read, b"bcde");
        assert!(spool.read_at(3, &mut read).is_err() && spool.read_at(6, &mut read).is_err());
    }

    #[test]
    fn a_compressed_group_frees_its_buffer_at_once_and_a_full_one_after_the_push() {
        let (spool, spare) = (Spool::Memory(RwLock::default()), SpareBuffers::new(4 << 20));
        let group = |byte| vec![byte; GROUP_BYTES as usize];
        let mut compressed = group(1);
        compressed.truncate(2);
        spool.put(compressed, 0, &spare).unwrap();
        spool.put(group(2), 2, &spare).unwrap();
        assert_eq!([spare.take(1), spare.take(1)], [[1], [0]]);
        let mut read = [0; 3];
        spool.read_at(0, &mut read).unwrap();
        assert_eq!(read, [1, 1, 2]);
        spool.recycle(&spare);
        assert_eq!([spare.take(1), spare.take(1)], [[2], [0]]);
    }
}
