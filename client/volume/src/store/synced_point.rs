//! The synced point: how far the journal, and all data that it refers to, is known to be durable.
//!
//! After every round of syncs the point it reached is written to a file of its own, which is not synced. After a killed
//! process the saved point is exact. After a power cut it may be older, but it is never too new. At the next open,
//! bytes before the point that do not verify are damage and an error; bytes after it that do not verify were never
//! acknowledged and are cut.
//!
//! ```text
//! 0       8         16       24      28
//! +-------+---------+--------+-------+
//! | magic | journal | offset | crc32 |   little-endian; crc32 of all before
//! +-------+---------+--------+-------+
//! ```

use super::layout::StateDir;
use parking_lot::Mutex;
use qsfs_disk::media::{Media, MediaFile, OpenMode, is_unreadable};
use qsfs_zstor::id::DatafileId;
use std::io;
use std::sync::Arc;

/// First bytes of the file; the digit is the version.
const MAGIC: &[u8; 8] = b"QSFSSYN1";
const BYTES: usize = 28;

/// Everything before `offset` of this journal, and every journal before it, was durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SyncedPoint {
    /// The newest journal that was synced.
    pub journal: DatafileId,
    /// The length of that journal at the time of the sync.
    pub offset: u64,
}

impl SyncedPoint {
    /// Encodes the point as the contents of its file.
    pub fn encode(self) -> [u8; BYTES] {
        let mut raw = [0; BYTES];
        raw[..8].copy_from_slice(MAGIC);
        raw[8..16].copy_from_slice(&self.journal.0.to_le_bytes());
        raw[16..24].copy_from_slice(&self.offset.to_le_bytes());
        let crc = crc32fast::hash(&raw[..24]);
        raw[24..].copy_from_slice(&crc.to_le_bytes());
        raw
    }

    /// Decodes the file; `None` if it does not verify.
    pub fn decode(raw: &[u8]) -> Option<Self> {
        let raw: &[u8; BYTES] = raw.try_into().ok()?;
        let word = |at: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&raw[at..at + 8]);
            u64::from_le_bytes(bytes)
        };
        let point = Self {
            journal: DatafileId(word(8)),
            offset: word(16),
        };
        (point.encode() == *raw).then_some(point)
    }

    /// Returns how many bytes of a journal must verify. For a journal that is older than the point, that is all bytes.
    pub fn durable_bytes(self, journal: DatafileId) -> u64 {
        match journal.cmp(&self.journal) {
            std::cmp::Ordering::Less => u64::MAX,
            std::cmp::Ordering::Equal => self.offset,
            std::cmp::Ordering::Greater => 0,
        }
    }
}

/// Reads the point that the last mount wrote. A file that does not verify counts as missing.
pub fn read(media: &Arc<dyn Media>, dir: &StateDir) -> io::Result<Option<SyncedPoint>> {
    let path = dir.synced_point();
    let file = match media.open(&path, OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut raw = [0; BYTES];
    let fits = file.length()? == BYTES as u64;
    if fits {
        match file.read_exact_at(&mut raw, 0) {
            Err(error) if is_unreadable(&error) => raw.fill(0),
            read => read?,
        }
    }
    let point = SyncedPoint::decode(&raw).filter(|_| fits);
    if point.is_none() {
        tracing::warn!(path = %path.display(), "the synced point does not verify and is ignored");
    }
    Ok(point)
}

/// Deletes the file of the synced point. Called when no datafile is open any more, or when all open datafiles are set
/// aside.
pub fn forget(media: &Arc<dyn Media>, dir: &StateDir) -> io::Result<()> {
    let path = dir.synced_point();
    if media.exists(&path) {
        media.remove(&path)?;
    }
    Ok(())
}

/// The open file to which a running mount writes its synced point.
#[derive(Debug, Default)]
pub(super) struct SyncedPointFile {
    state: Mutex<Option<(Box<dyn MediaFile>, SyncedPoint)>>,
}

impl SyncedPointFile {
    /// Writes a point that a round of syncs reached, unless a later point was already written.
    pub(super) fn note(
        &self,
        media: &Arc<dyn Media>,
        dir: &StateDir,
        point: SyncedPoint,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        if let Some((file, noted)) = state.as_mut() {
            if point > *noted {
                file.write_all_at(&point.encode(), 0)?;
                *noted = point;
            }
            return Ok(());
        }
        forget(media, dir)?;
        let file = media.open(&dir.synced_point(), OpenMode::CreateNew)?;
        file.write_all_at(&point.encode(), 0)?;
        *state = Some((file, point));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use proptest::prelude::*;

    fn point(journal: u64, offset: u64) -> SyncedPoint {
        SyncedPoint {
            journal: DatafileId(journal),
            offset,
        }
    }

    proptest! {
        #[test]
        fn a_changed_note_is_no_note(journal: u64, offset: u64, at in 0..BYTES, bit in 0..8_u32) {
            let raw = point(journal, offset).encode();
            prop_assert_eq!(SyncedPoint::decode(&raw), Some(point(journal, offset)));
            let mut flipped = raw;
            flipped[at] ^= 1 << bit;
            prop_assert_eq!(SyncedPoint::decode(&flipped), None);
            prop_assert_eq!(SyncedPoint::decode(&raw[..at]), None);
        }
    }

    #[test]
    fn older_journals_are_durable_whole() {
        let synced = point(5, 100);
        let bytes = [4, 5, 6].map(|id| synced.durable_bytes(DatafileId(id)));
        assert_eq!(bytes, [u64::MAX, 100, 0]);
    }

    #[test]
    fn a_note_never_goes_back() {
        let media: Arc<dyn Media> = Arc::new(qsfs_disk::media::SimMedia::new());
        let dir = StateDir::new("/s");
        media.create_dir_all(dir.root()).unwrap();
        let file = SyncedPointFile::default();
        for (noted, read_back) in [((3, 50), (3, 50)), ((2, 90), (3, 50)), ((3, 51), (3, 51))] {
            file.note(&media, &dir, point(noted.0, noted.1)).unwrap();
            let wanted = Some(point(read_back.0, read_back.1));
            assert_eq!(read(&media, &dir).unwrap(), wanted);
        }
        forget(&media, &dir).unwrap();
        assert_eq!(read(&media, &dir).unwrap(), None);
    }
}
