//! The local datafiles that are sealed or pushed, and the number of bytes that still wait to be pushed.

mod unverified;

use super::layout::{DatafileName, Stage};
use super::usage::{Usage, now_us};
use parking_lot::{Mutex, RwLock};
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use unverified::UnverifiedCopies;

/// One sealed or pushed local datafile.
#[derive(Debug)]
pub struct LocalFile {
    /// The id, stream and stage, which together form the file name.
    pub name: DatafileName,
    /// Bytes of contents.
    pub bytes: u64,
    /// When its first byte was written, ms since the Unix epoch.
    pub first_byte_ms: u64,
    /// For a meta datafile: all data datafiles up to this id must be committed before it.
    pub barrier: DatafileId,
    /// Whether this meta datafile is a complete checkpoint, from which recovery can begin.
    pub checkpoint: bool,
    /// For a meta datafile: the committed data datafiles that no file uses any more once this datafile is the head.
    pub dead: Vec<DatafileId>,
    /// Whether compaction wrote this data datafile, so that all its bytes are also committed elsewhere. The flag is not
    /// kept across mounts.
    pub copies: bool,
    /// Whether programs have written this data datafile during this mount, so that it replaces nothing that is stored.
    pub(crate) is_new: bool,
    /// For a checkpoint that is uploaded in the background, and is in no catalog: the epoch that its stripe gets.
    pub(crate) staged_in: Option<Epoch>,
    pub(crate) usage: Mutex<Usage>,
}

impl LocalFile {
    fn at_stage(&self, stage: Stage) -> Self {
        Self {
            name: DatafileName { stage, ..self.name },
            bytes: self.bytes,
            first_byte_ms: self.first_byte_ms,
            barrier: self.barrier,
            checkpoint: self.checkpoint,
            dead: Vec::new(),
            copies: self.copies,
            is_new: false,
            staged_in: None,
            usage: Mutex::new(self.usage.lock().clone()),
        }
    }

    /// Whether all that this datafile says is also in committed datafiles.
    pub(crate) const fn has_nothing_new(&self) -> bool {
        self.copies || self.staged_in.is_some()
    }

    /// Time of the last read, in microseconds since the Unix epoch.
    pub fn last_used(&self) -> u64 {
        self.usage.lock().last_used_us
    }
}

/// Acknowledged bytes that no committed datafile holds yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AtRisk {
    /// Bytes of both streams.
    pub bytes: u64,
    /// When the oldest of these bytes was written, in ms since the Unix epoch; `None` if there are no such bytes.
    pub oldest_ms: Option<u64>,
}

impl AtRisk {
    /// Adds an uncommitted datafile with its size and the time of its first byte.
    pub fn add(&mut self, bytes: u64, first_byte_ms: u64) {
        self.bytes += bytes;
        self.oldest_ms = Some(
            self.oldest_ms
                .map_or(first_byte_ms, |oldest| oldest.min(first_byte_ms)),
        );
    }
}

/// Sealed and pushed datafiles, by id.
#[derive(Debug, Default)]
pub struct Catalog {
    files: RwLock<BTreeMap<DatafileId, Arc<LocalFile>>>,
    unverified: UnverifiedCopies,
    /// The committed datafiles of which a read has failed. The cache evicts them if the cluster can read them.
    damaged: Mutex<BTreeSet<DatafileId>>,
}

impl Catalog {
    /// Returns the committed datafiles that must stay local after a restore of metad, because their records may refer
    /// to deleted shards.
    pub(crate) const fn unverified(&self) -> &UnverifiedCopies {
        &self.unverified
    }

    /// Notes a failed read of a committed datafile. Returns whether it is the first.
    pub(super) fn note_damaged(&self, id: DatafileId) -> bool {
        self.damaged.lock().insert(id)
    }

    /// Forgets the damage of a removed datafile. Returns whether it had any.
    pub(super) fn forget_damaged(&self, id: DatafileId) -> bool {
        self.damaged.lock().remove(&id)
    }

    /// Returns the local datafiles of which a read has failed since they were committed.
    pub(crate) fn damaged(&self) -> BTreeSet<DatafileId> {
        let mut damaged = self.damaged.lock().clone();
        damaged.retain(|id| self.get(*id).is_some());
        damaged
    }

    /// Adds a datafile, and marks it as the most recently used.
    pub fn insert(&self, file: LocalFile) -> Arc<LocalFile> {
        let file = Arc::new(file);
        self.touch(&file);
        self.files.write().insert(file.name.id, Arc::clone(&file));
        file
    }

    /// Adds a committed datafile that was fetched.
    pub(crate) fn insert_fetched(&self, name: DatafileName, bytes: u64) {
        self.insert(LocalFile {
            name,
            bytes,
            first_byte_ms: 0,
            barrier: DatafileId(0),
            checkpoint: false,
            dead: Vec::new(),
            copies: false,
            is_new: false,
            staged_in: None,
            usage: Mutex::default(),
        });
    }

    /// Returns the datafile with this id, if it is local and sealed or pushed.
    pub fn get(&self, id: DatafileId) -> Option<Arc<LocalFile>> {
        self.files.read().get(&id).cloned()
    }

    /// Removes a datafile from the catalog and returns its entry. The file on the disk is not touched.
    pub fn remove(&self, id: DatafileId) -> Option<Arc<LocalFile>> {
        self.files.write().remove(&id)
    }

    /// Marks a datafile as committed.
    pub fn set_pushed(&self, id: DatafileId) {
        if let Some(file) = self.files.write().get_mut(&id) {
            *file = Arc::new(file.at_stage(Stage::Pushed));
        }
    }

    /// Marks a datafile as not committed, because metad lost its record. `rename` runs while the file cannot be
    /// evicted. Returns `None` if the datafile is not local.
    pub(super) fn set_sealed(
        &self,
        id: DatafileId,
        rename: impl FnOnce(&LocalFile) -> std::io::Result<()>,
    ) -> std::io::Result<Option<Arc<LocalFile>>> {
        let mut files = self.files.write();
        let Some(file) = files.get_mut(&id) else {
            return Ok(None);
        };
        if file.name.stage == Stage::Pushed {
            rename(file)?;
            *file = Arc::new(file.at_stage(Stage::Sealed));
        }
        Ok(Some(Arc::clone(file)))
    }

    /// Removes a committed datafile for eviction. A datafile stays if it has entered the push queue again, or if its
    /// record is not verified yet.
    pub(super) fn remove_pushed(&self, id: DatafileId) -> Option<Arc<LocalFile>> {
        if self.unverified.get().datafiles.contains(&id) {
            return None;
        }
        let mut files = self.files.write();
        let pushed = files.get(&id)?.name.stage == Stage::Pushed;
        pushed.then(|| files.remove(&id)).flatten()
    }

    /// Marks a datafile as just used.
    pub fn touch(&self, file: &LocalFile) {
        file.usage.lock().last_used_us = now_us();
    }

    /// All datafiles, by id.
    pub fn all(&self) -> Vec<Arc<LocalFile>> {
        self.files.read().values().cloned().collect()
    }

    /// The datafiles of one stream at one stage, by id.
    pub fn at(&self, stream: Stream, stage: Stage) -> Vec<Arc<LocalFile>> {
        let wanted =
            |file: &&Arc<LocalFile>| file.name.stream == stream && file.name.stage == stage;
        self.files.read().values().filter(wanted).cloned().collect()
    }

    /// Sums up the sealed datafiles that are not committed. The copies of compaction count only if `with_copies` is
    /// set.
    pub(crate) fn unpushed(&self, with_copies: bool) -> AtRisk {
        let mut risk = AtRisk::default();
        for file in self
            .files
            .read()
            .values()
            .filter(|file| file.name.stage == Stage::Sealed && (with_copies || !file.copies))
        {
            risk.add(file.bytes, file.first_byte_ms);
        }
        risk
    }

    /// Bytes of all datafiles.
    pub fn bytes(&self) -> u64 {
        self.files.read().values().map(|file| file.bytes).sum()
    }
}
