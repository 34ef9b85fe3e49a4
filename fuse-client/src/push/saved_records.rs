//! The records of committed data datafiles, saved in the state directory.
//!
//! After metad was restored from a backup it may lack the records of newer commits. Datafiles with a local copy are then pushed again. Of
//! evicted ones only the shards are left, and metad gets the records saved here, which say where they are. A record is saved before its
//! datafile can be evicted. Every mount writes the file anew from the records of metad.

use crate::store::layout::StateDir;
use parking_lot::Mutex;
use qsfs_disk::atomic_file;
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileHeader};
use qsfs_disk::media::Media;
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// Name of the file in the state directory.
pub const FILE: &str = "records";
/// First byte of every payload: the version of the encoding.
const VERSION: u8 = 1;
/// The only frame kind: a list of records.
const KIND_RECORDS: u8 = 1;
/// Most records in one frame.
const FRAME_RECORDS: usize = 256;

const HEADER: DatafileHeader = DatafileHeader {
    purpose: *b"QSMR",
    id: 0,
};

fn path(dir: &StateDir) -> PathBuf {
    dir.root().join(FILE)
}

/// Records that are to replace the saved ones. All calls block.
pub(crate) struct RecordsDraft(Datafile);

impl RecordsDraft {
    pub(crate) fn create(media: &Arc<dyn Media>, dir: &StateDir) -> Result<Self, DatafileError> {
        let path = path(dir).with_extension("new");
        // If one that was left behind cannot be removed, creating fails.
        let _ = media.remove(&path);
        Ok(Self(Datafile::create(media, &path, HEADER)?))
    }

    pub(crate) fn with<'a>(
        mut self,
        records: impl Iterator<Item = &'a EncodingRecord>,
    ) -> Result<Self, DatafileError> {
        append(&mut self.0, records)?;
        Ok(self)
    }
}

/// See the module. Saves nothing until [`Self::replace`] was called, which a follower does not do.
#[derive(Debug, Default)]
pub struct SavedRecords(Mutex<Option<Datafile>>);

impl SavedRecords {
    /// Whether a state directory has saved records. If not, no writer used it, or only one of an older version.
    pub fn exist(media: &Arc<dyn Media>, dir: &StateDir) -> bool {
        media.exists(&path(dir))
    }

    /// Reads the newest saved record of each datafile. Blocking.
    pub fn load(media: &Arc<dyn Media>, dir: &StateDir) -> BTreeMap<DatafileId, EncodingRecord> {
        let (path, mut all) = (path(dir), BTreeMap::new());
        if !media.exists(&path) {
            return all;
        }
        let mut unreadable = 0_u64;
        let inspected = Datafile::inspect(media, &path, HEADER, &mut |frame| {
            let records: Option<Vec<EncodingRecord>> = match frame.payload.split_first() {
                Some((&VERSION, rest)) => postcard::from_bytes(rest).ok(),
                _ => None,
            };
            match records {
                Some(records) => all.extend(records.into_iter().map(|one| (one.datafile, one))),
                None => unreadable += 1,
            }
        });
        let damaged = inspected.map(|(_, report)| report.damaged.len());
        if unreadable > 0 || damaged.as_ref().map_or(true, |damaged| *damaged > 0) {
            tracing::warn!(
                path = %path.display(), unreadable, ?damaged,
                "some saved records cannot be read; they are needed only after metad is restored from a backup"
            );
        }
        all
    }

    /// Replaces all saved records, and keeps the file open for [`Self::add`]. Blocking.
    pub fn replace<'a>(
        &self,
        media: &Arc<dyn Media>,
        dir: &StateDir,
        records: impl Iterator<Item = &'a EncodingRecord>,
    ) -> Result<(), DatafileError> {
        self.install(media, dir, RecordsDraft::create(media, dir)?.with(records)?)
    }

    /// As [`Self::replace`], with records that were written before.
    pub(crate) fn install(
        &self,
        media: &Arc<dyn Media>,
        dir: &StateDir,
        RecordsDraft(file): RecordsDraft,
    ) -> Result<(), DatafileError> {
        file.sync()?;
        atomic_file::rename(&**media, file.path(), &path(dir))?;
        *self.0.lock() = Some(file);
        Ok(())
    }

    /// Adds records, durably. Blocking.
    pub fn add(&self, records: &[EncodingRecord]) -> Result<(), DatafileError> {
        match &mut *self.0.lock() {
            Some(file) => append(file, records.iter()).and_then(|()| file.sync()),
            None => Ok(()),
        }
    }
}

fn append<'a>(
    file: &mut Datafile,
    records: impl Iterator<Item = &'a EncodingRecord>,
) -> Result<(), DatafileError> {
    // Meta datafiles are never evicted.
    let data: Vec<&EncodingRecord> = records
        .filter(|record| record.stream == Stream::Data)
        .collect();
    for some in data.chunks(FRAME_RECORDS) {
        let encoded = postcard::to_stdvec(some).expect("plain data types always encode");
        file.append(KIND_RECORDS, &[&[VERSION], &encoded])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use qsfs_disk::media::SimMedia;
    use qsfs_zstor::id::{Epoch, Salt, VolumeId};

    fn record(id: u64, version: u64) -> EncodingRecord {
        EncodingRecord {
            volume: VolumeId::from_bytes([1; 16]),
            datafile: DatafileId(id),
            stream: Stream::Data,
            epoch: Epoch(3),
            salt: Salt::from_bytes([2; 16]),
            geometry: "2+1".parse().unwrap(),
            chunk_bytes: 1 << 20,
            plain_bytes: 5,
            object_bytes: 9,
            shard_bytes: 64,
            piece_bytes: 1 << 19,
            shards: Vec::new(),
            version,
        }
    }

    #[test]
    fn what_was_added_last_is_loaded_after_a_crash_in_the_middle_of_an_addition() {
        let sim = SimMedia::new();
        let media: Arc<dyn Media> = Arc::new(sim);
        let dir = StateDir::new("/s");
        media.create_dir_all(dir.root()).unwrap();
        assert!(SavedRecords::load(&media, &dir).is_empty());
        let many: Vec<EncodingRecord> = (1..=600).map(|id| record(id, 0)).collect();
        let saved = SavedRecords::default();
        saved.replace(&media, &dir, many.iter()).unwrap();
        saved.add(&[record(7, 4), record(601, 0)]).unwrap();
        let bytes = {
            let file = media.open(&path(&dir), qsfs_disk::media::OpenMode::ReadWrite);
            let file = file.unwrap();
            let bytes = file.length().unwrap();
            file.write_all_at(b"QFRM half a frame", bytes).unwrap();
            bytes
        };
        assert!(bytes > 600 * 32);
        let loaded = SavedRecords::load(&media, &dir);
        assert_eq!((loaded.len(), loaded[&DatafileId(7)].version), (601, 4));
        saved.replace(&media, &dir, many[..2].iter()).unwrap();
        assert_eq!(SavedRecords::load(&media, &dir).len(), 2);
    }
}
