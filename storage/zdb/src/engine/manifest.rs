//! The manifest, stored as the file `datafiles`: which datafiles exist, their minimum lengths, and
//! the counters.
//!
//! A datafile does not show that another one is missing or that its own end is lost. Without the
//! manifest, such a namespace would return older values and deleted keys, and assign ids twice.
//!
//! The manifest holds for every datafile the length that was durable when it was written; the datafile may have grown
//! since. A datafile is taken off the manifest before it is removed. The manifest also holds the salt of each
//! datafile's header, without which nothing in the datafile can be verified.

use super::EngineError;
use super::entry::NamespaceCounters;
use super::settings::{load_file, save_file};
use super::store::DatafileStore;
use qsfs_disk::datafile::{DatafileHeader, DatafileReader};
use qsfs_disk::media::Media;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

const NAME: &str = "datafiles";
const HEADER: DatafileHeader = DatafileHeader {
    purpose: *b"ZDBL",
    id: 0,
};
/// Rows of number and length.
const KIND_LIST: u8 = 1;
const ROW_BYTES: usize = 12;
const KIND_LIST_2: u8 = 2;
const ROW_2_BYTES: usize = 16;

/// The manifest's information about a datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct ManifestEntry {
    pub(super) durable_bytes: u64,
    /// The salt in the header of the datafile; 0 if unknown.
    pub(super) salt: u32,
}

/// The stored list of datafiles and counters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Manifest {
    /// Datafiles by number.
    pub(super) files: BTreeMap<u32, ManifestEntry>,
    pub(super) counters: NamespaceCounters,
}

impl Default for Manifest {
    fn default() -> Self {
        Self {
            files: BTreeMap::new(),
            counters: NamespaceCounters::FIRST,
        }
    }
}

impl Manifest {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.counters.encode().to_vec();
        for (number, listed) in &self.files {
            bytes.extend_from_slice(&number.to_le_bytes());
            bytes.extend_from_slice(&listed.salt.to_le_bytes());
            bytes.extend_from_slice(&listed.durable_bytes.to_le_bytes());
        }
        bytes
    }

    fn decode(kind: u8, bytes: &[u8]) -> Option<Self> {
        let counters = NamespaceCounters::decode(bytes)?;
        let row_bytes = match kind {
            KIND_LIST => ROW_BYTES,
            KIND_LIST_2 => ROW_2_BYTES,
            _ => return None,
        };
        let rows = bytes[counters.encode().len()..].chunks(row_bytes);
        let files = rows.map(|row| {
            let (number, rest) = row.split_first_chunk()?;
            let (salt, durable) = rest.split_at_checked(row_bytes - ROW_BYTES)?;
            let listed = ManifestEntry {
                durable_bytes: u64::from_le_bytes(durable.try_into().ok()?),
                salt: salt.try_into().map_or(0, u32::from_le_bytes),
            };
            Some((u32::from_le_bytes(*number), listed))
        });
        Some(Self {
            files: files.collect::<Option<_>>()?,
            counters,
        })
    }

    /// Load the manifest. If it cannot be read, return an empty one, which reports no missing
    /// datafiles.
    pub(super) fn load(media: &Arc<dyn Media>, dir: &Path) -> Self {
        match load_file(media, dir, NAME, HEADER, &Self::decode) {
            Ok(found) => found.unwrap_or_default(),
            Err(error) => {
                tracing::warn!(
                    dir = %dir.display(),
                    %error,
                    "cannot read the manifest of the datafiles; it is written again, but a missing datafile would \
                     not be detected now"
                );
                Self::default()
            }
        }
    }
}

impl ManifestEntry {
    fn of(reader: &DatafileReader) -> Self {
        Self {
            durable_bytes: reader.durable_bytes(),
            salt: reader.salt(),
        }
    }
}

impl DatafileStore {
    /// True if the newest datafile is not in the stored manifest and there is space to write one.
    pub(super) fn lacks_manifest(&self) -> bool {
        if self.was_low_on_space() {
            return false;
        }
        // Datafiles are added in the order of their numbers.
        let newest = self.state.read().readers.keys().next_back().copied();
        newest.is_some_and(|file| !self.manifest_files.lock().contains_key(&file))
    }

    /// The length of a datafile that was durable when the manifest was written.
    pub(super) fn manifest_bytes(&self, file: u32) -> u64 {
        let listed = self.manifest_files.lock();
        listed.get(&file).map_or(0, |listed| listed.durable_bytes)
    }

    /// Write the manifest, without the datafiles for which `keep` is false because they are about
    /// to be removed. Nothing else may remove datafiles meanwhile. Missing datafiles stay in the
    /// manifest, so that every start reports them; only a flush removes them.
    pub(super) fn write_manifest(&self, keep: impl Fn(u32) -> bool) -> Result<(), EngineError> {
        let counters = self.writer.lock().counters;
        self.write_manifest_with(counters, keep)
    }

    /// Like [`DatafileStore::write_manifest`], for a caller that holds the writer.
    pub(super) fn write_manifest_with(
        &self,
        counters: NamespaceCounters,
        keep: impl Fn(u32) -> bool,
    ) -> Result<(), EngineError> {
        let now: Vec<(u32, ManifestEntry)> = {
            let state = self.state.read();
            let readers = state.readers.iter();
            readers
                .map(|(file, reader)| (*file, ManifestEntry::of(reader)))
                .collect()
        };
        let mut listed = self.manifest_files.lock();
        let mut files = listed.clone();
        for (file, now) in &now {
            let known = files.entry(*file).or_default();
            // A truncated datafile keeps its former length.
            known.durable_bytes = known.durable_bytes.max(now.durable_bytes);
            known.salt = now.salt;
        }
        files.retain(|file, _| keep(*file));
        let manifest = Manifest { files, counters };
        let row = (KIND_LIST_2, &manifest.encode()[..]);
        // Write no manifest if space is low: the last free space is for writes, which may already have been admitted.
        let written = match self.was_low_on_space() {
            true => Err(EngineError::NoSpace),
            false => save_file(&self.media, &self.dir, NAME, HEADER, row),
        };
        match written {
            Err(EngineError::NoSpace) => {
                // Without a manifest no datafile is reported missing; an outdated one would report
                // removed datafiles.
                self.remove_manifest()?;
                for (file, _) in now {
                    listed.remove(&file);
                }
                listed.retain(|file, _| keep(*file));
            }
            written => {
                written?;
                *listed = manifest.files;
            }
        }
        Ok(())
    }

    fn remove_manifest(&self) -> Result<(), EngineError> {
        let path = self.dir.join(NAME);
        if self.media.exists(&path) {
            let removed = self.media.remove(&path);
            removed.map_err(EngineError::io("remove", &path))?;
        }
        let synced = self.media.sync_dir(&self.dir);
        synced.map_err(EngineError::io("sync directory", &self.dir))
    }

    /// Exclude a missing datafile from compaction, because nothing can be copied from it.
    pub(super) fn block_missing(&self, file: u32) {
        let mut state = self.state.write();
        let live = state.index.file_usage(file).live_bytes;
        state.blocked.insert(file, live);
    }
}
