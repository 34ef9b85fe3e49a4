//! Tracks which data datafiles are committed, and which committed datafiles no file uses any more.
//!
//! A datafile is released only if two calculations agree that nothing refers to it: the live bytes that the namespace
//! counts with every operation, and a scan of all files ([`crate::compaction`]). A datafile that both call dead stays
//! dead, because new references are only made to bytes that were just written or that a file still uses.

use super::rewrites::RewriteWatch;
use parking_lot::{Mutex, MutexGuard};
use qsfs_fs::namespace::{Namespace, NamespaceError, RECORD_BYTES_MAX};
use qsfs_zstor::id::{DatafileId, Stream};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

/// Limit on the released datafiles in one journal record. An id takes up to 10 bytes.
const RELEASED_PER_RECORD: usize = RECORD_BYTES_MAX / 16;

/// Receives the push task's notices of commits and releases. Before a release, the push task asks it which datafiles
/// are still dead.
pub(crate) trait CommitListener: Send + Sync + 'static {
    /// Notes that metad has committed these records.
    fn committed(&self, records: &[EncodingRecord]);

    /// Notes that the local copies of these committed datafiles may be evicted from now on.
    fn evictable(&self, _records: &[EncodingRecord]) {}

    /// Returns the datafiles of this list that are committed and have no live byte now.
    fn still_dead(&self, datafiles: &[DatafileId]) -> Vec<DatafileId>;

    /// Notes that metad has released these data datafiles.
    fn released(&self, datafiles: &[DatafileId]);
}

/// Size of a committed datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DatafileSize {
    /// Size of the plaintext.
    pub plain: u64,
    /// Size of the stored object, which is compressed and encrypted.
    pub object: u64,
    /// A lower bound of the dead bytes, from the last audit. The counters of the namespace miss dead bytes if other
    /// bytes of the datafile are shared.
    pub dead: u64,
}

/// The committed data datafiles of a volume, with their sizes. Three parties share this set: the push task, which
/// commits and releases datafiles; the session, which seals them; and compaction.
#[derive(Debug)]
pub struct CommittedData {
    namespace: Arc<Namespace>,
    datafiles: Mutex<BTreeMap<DatafileId, DatafileSize>>,
    /// Datafiles that a scan of all files found unused.
    unused: Mutex<BTreeSet<DatafileId>>,
    /// Datafiles that were released, but whose release is not in the journal yet.
    released: Mutex<Vec<DatafileId>>,
    /// How much of the committed data programs have overwritten or removed lately.
    rewrites: Mutex<RewriteWatch>,
}

impl CommittedData {
    /// Starts with the data datafiles among these records.
    pub fn new<'a>(
        namespace: Arc<Namespace>,
        records: impl IntoIterator<Item = &'a EncodingRecord>,
    ) -> Self {
        Self {
            namespace,
            datafiles: Mutex::new(data_of(records).collect()),
            unused: Mutex::default(),
            released: Mutex::default(),
            rewrites: Mutex::default(),
        }
    }

    /// Begins to watch for unusual changes, because the mount becomes the writer. Blocking.
    pub(crate) fn watch_rewrites(&self) -> Result<(), NamespaceError> {
        let newest = self.namespace.count_losses()?;
        let mut watch = RewriteWatch::default();
        watch.add_head(newest, self.namespace.file_bytes(), Instant::now());
        *self.rewrites.lock() = watch;
        Ok(())
    }

    /// Returns the watch for unusual changes, with all losses so far.
    pub(crate) fn rewrites(&self) -> MutexGuard<'_, RewriteWatch> {
        let mut watch = self.rewrites.lock();
        let losses = self.namespace.take_losses();
        watch.add_losses(&losses, self.namespace.file_bytes(), Instant::now());
        watch
    }

    /// Replaces the known datafiles by the data datafiles among these records.
    pub fn replace<'a>(&self, records: impl IntoIterator<Item = &'a EncodingRecord>) {
        *self.datafiles.lock() = data_of(records).collect();
    }

    /// Adds the data datafiles among these committed records.
    pub(crate) fn add<'a>(&self, records: impl IntoIterator<Item = &'a EncodingRecord>) {
        self.datafiles.lock().extend(data_of(records));
    }

    /// Returns all committed data datafiles with their sizes.
    pub fn all(&self) -> BTreeMap<DatafileId, DatafileSize> {
        self.datafiles.lock().clone()
    }

    /// Returns the number of committed data datafiles.
    pub(crate) fn count(&self) -> usize {
        self.datafiles.lock().len()
    }

    /// Returns the sum of the sizes of all committed data datafiles.
    pub fn total(&self) -> DatafileSize {
        let datafiles = self.datafiles.lock();
        let add = |sum: DatafileSize, size: &DatafileSize| DatafileSize {
            plain: sum.plain.saturating_add(size.plain),
            object: sum.object.saturating_add(size.object),
            dead: sum.dead.saturating_add(size.dead),
        };
        datafiles.values().fold(DatafileSize::default(), add)
    }

    /// Notes how many bytes of a datafile a scan found in use. This guides compaction, and never leads to a release.
    pub fn found_used(&self, datafile: DatafileId, bytes: u64) {
        if let Some(size) = self.datafiles.lock().get_mut(&datafile) {
            size.dead = size.plain.saturating_sub(bytes);
        }
    }

    /// Notes the datafiles that a scan of all files found unused, and returns the total size of the newly found
    /// datafiles. The scan must have begun after every write to these datafiles was in the journal.
    pub fn found_unused(&self, datafiles: impl IntoIterator<Item = DatafileId>) -> u64 {
        let committed = self.datafiles.lock();
        let mut unused = self.unused.lock();
        let new = datafiles.into_iter().filter(|id| unused.insert(*id));
        new.filter_map(|id| Some(committed.get(&id)?.plain)).sum()
    }

    /// Returns the datafiles, with their sizes, that have no live bytes according to the counters of the namespace, but
    /// that no scan of all files has found unused yet.
    pub fn unconfirmed(&self) -> Result<BTreeMap<DatafileId, DatafileSize>, NamespaceError> {
        let mut dead = self.datafiles.lock().clone();
        let unused = self.unused.lock().clone();
        dead.retain(|id, _| !unused.contains(id));
        for (id, bytes) in self.namespace.live_datafiles()? {
            if bytes > 0 {
                dead.remove(&id);
            }
        }
        Ok(dead)
    }

    /// Returns the datafiles that may be released: both the counters and a scan call them dead.
    pub fn dead(&self) -> Vec<DatafileId> {
        let unused: Vec<DatafileId> = self.unused.lock().iter().copied().collect();
        self.still_dead(&unused)
    }

    /// Returns the total size of the datafiles in this list that are committed and have no live byte now.
    pub fn dead_bytes(&self, datafiles: &[DatafileId]) -> u64 {
        let dead = self.still_dead(datafiles);
        let committed = self.datafiles.lock();
        dead.iter()
            .filter_map(|id| Some(committed.get(id)?.plain))
            .sum()
    }

    /// Removes and returns released datafiles, at most as many as one journal record holds.
    pub fn take_released(&self) -> Vec<DatafileId> {
        let mut released = self.released.lock();
        let left = released.len().saturating_sub(RELEASED_PER_RECORD);
        released.split_off(left)
    }
}

impl CommitListener for CommittedData {
    fn committed(&self, records: &[EncodingRecord]) {
        self.add(records);
        if records.iter().any(|record| record.stream == Stream::Meta) {
            let newest = self.datafiles.lock().keys().next_back().copied();
            let file_bytes = self.namespace.file_bytes();
            self.rewrites()
                .add_head(newest.unwrap_or_default(), file_bytes, Instant::now());
        }
    }

    fn still_dead(&self, datafiles: &[DatafileId]) -> Vec<DatafileId> {
        let committed = self.datafiles.lock();
        let dead = |id: &&DatafileId| {
            committed.contains_key(*id) && matches!(self.namespace.live_bytes(**id), Ok(0))
        };
        datafiles.iter().filter(dead).copied().collect()
    }

    fn released(&self, datafiles: &[DatafileId]) {
        let mut committed = self.datafiles.lock();
        let mut unused = self.unused.lock();
        for id in datafiles {
            committed.remove(id);
            unused.remove(id);
        }
        self.released.lock().extend(datafiles);
    }
}

fn data_of<'a>(
    records: impl IntoIterator<Item = &'a EncodingRecord>,
) -> impl Iterator<Item = (DatafileId, DatafileSize)> {
    records
        .into_iter()
        .filter(|record| record.stream == Stream::Data)
        .map(|record| {
            let size = DatafileSize {
                plain: record.plain_bytes,
                object: record.object_bytes,
                dead: 0,
            };
            (record.datafile, size)
        })
}
