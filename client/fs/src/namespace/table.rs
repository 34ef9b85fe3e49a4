//! Storage of the rows: two layers in memory above an fjall keyspace.
//!
//! ```text
//! commit -> active layer --(4 MiB)--> frozen layer --(background, one batch)--> fjall
//! ```
//!
//! Invariants: a layer is written to fjall in one batch that includes the meta row, so fjall always contains whole
//! operations. Rows that were only in memory when the process ended are restored by replaying the journal. Memory is
//! bounded by the two layers, the memtables and the block cache.
//!
//! If fjall cannot write, usually because the disk is full, the layers stay in memory, and changes are accepted until
//! they are full as well. fjall is opened again as soon as the disk has space.

mod base;
mod damage;
mod gaps;
mod merge;
mod replacement;
mod row_sum;
#[cfg(test)]
mod tests;

use super::extent_hints::ExtentHints;
use super::rows::{self, META_KEY, RowError};
use crate::pinned_rows::{PinnedRows, PinnedScan};
use base::Base;
pub(super) use damage::DamageMark;
use fjall::{Keyspace, Slice};
use gaps::Gaps;
pub(super) use gaps::LeadingGap;
#[cfg(test)]
pub(crate) use merge::ROWS_PASSED;
pub(super) use merge::{Merge, MergedKey};
use parking_lot::{Condvar, Mutex, RwLock, RwLockReadGuard};
use qsfs_types::ErrorKind;
use qsfs_types::backoff::Backoff;
pub(super) use replacement::Replacement;
pub(super) use row_sum::{RowSum, SUM_KEY, sum_of};
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// What a row needs in a layer beside its key and value. For a deleted row, that is most of its memory, and it needs as
/// much again in the batch and in the memtable that the layer becomes.
const ROW_OVERHEAD_BYTES: usize = 96;
/// Size at which the active layer is frozen and written.
const LAYER_BYTES: usize = 4 << 20;
/// Size of the active layer at which writers wait for the frozen layer to be written.
const LAYER_BYTES_MAX: usize = 16 << 20;
/// Keys of the rows with the live bytes of datafiles.
const LIVE_KEYS: KeyRange = (Bound::Included(b"l"), Bound::Excluded(b"m"));
/// Keys of the rows with the bytes that only snapshots refer to.
const HELD_KEYS: KeyRange = (Bound::Included(b"s"), Bound::Excluded(b"t"));
/// Initial pause before fjall is opened again after a failed write. The pause doubles with every failure.
const REOPEN_PAUSE: Duration = Duration::from_millis(500);
/// Upper limit of the pause before fjall is opened again.
const REOPEN_PAUSE_MAX: Duration = Duration::from_secs(30);

type KeyRange = (Bound<&'static [u8]>, Bound<&'static [u8]>);

/// Why the rows cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// fjall failed.
    #[error("{step}: {source}")]
    Storage {
        /// What was attempted, as a verb phrase.
        step: &'static str,
        /// Error of fjall.
        #[source]
        source: fjall::Error,
    },
    /// fjall cannot write, and the layers in memory are full.
    #[error(
        "the namespace store cannot be written: {0}; check the disk of the state directory (writing is retried)"
    )]
    Failed(String),
    /// Like [`TableError::Failed`], but the cause is a full disk.
    #[error("the disk of the state directory is full: free some space; {0}")]
    Full(String),
    /// The rows belong to a snapshot that does not exist any more.
    #[error("the snapshot was removed")]
    SnapshotRemoved,
    /// A row cannot be decoded.
    #[error(transparent)]
    Row(#[from] RowError),
}

impl TableError {
    /// Returns the kind, from which a front end derives its errno or exit code.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Full(_) => ErrorKind::NoSpace,
            Self::SnapshotRemoved => ErrorKind::Stale,
            Self::Storage { .. } | Self::Failed(_) | Self::Row(_) => ErrorKind::Other,
        }
    }
}

#[cfg(test)]
thread_local! {
    /// The most rows that this thread has committed at once.
    pub(crate) static LARGEST_COMMIT_ROWS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Changed rows; `None` deletes a row.
pub(super) type Layer = BTreeMap<Vec<u8>, Option<Slice>>;

/// A layer on its way to fjall, with the sum of what was committed to it.
type FrozenLayer = (Arc<Layer>, RowSum);

pub(super) struct TableLayers {
    active: Layer,
    active_bytes: usize,
    active_sum: RowSum,
    frozen: Option<Arc<Layer>>,
    /// The fjall database, or `None` if it could not be opened again.
    base: Option<Base>,
    /// Where fjall has no rows, apart from those of the frozen layer.
    gaps: Gaps,
    leading_gap: LeadingGap,
    /// The meta row as it was when fjall was closed for reopening. It is used to detect lost writes.
    closed_at: Option<Slice>,
}

#[derive(Debug, Default)]
struct Flushing {
    /// Why the frozen layer could not be written.
    failed: Option<WriteFailure>,
    /// Set when the table is dropped.
    closing: bool,
}

#[derive(Debug, Clone)]
struct WriteFailure {
    text: String,
    disk_full: bool,
}

impl From<WriteFailure> for TableError {
    fn from(failure: WriteFailure) -> Self {
        if failure.disk_full {
            Self::Full(failure.text)
        } else {
            Self::Failed(failure.text)
        }
    }
}

struct TableInner {
    dir: PathBuf,
    layers: RwLock<TableLayers>,
    flushing: Mutex<Flushing>,
    /// Notified when the frozen layer was written, when writing it failed, and when the table closes.
    flushed: Condvar,
    /// Sum of the live bytes of all datafiles.
    live_bytes: AtomicU64,
    /// Sum of the bytes that only snapshots refer to.
    held_bytes: AtomicU64,
    /// How many rows were written or deleted since the table was opened.
    changed_rows: AtomicU64,
    extent_hints: ExtentHints,
    damage: DamageMark,
}

/// Rows by key, with atomic commits.
pub(super) struct NamespaceTable {
    shared: Arc<TableInner>,
    flusher: Option<(std::sync::mpsc::SyncSender<FrozenLayer>, JoinHandle<()>)>,
}

fn storage(step: &'static str) -> impl Fn(fjall::Error) -> TableError {
    move |source| TableError::Storage { step, source }
}

impl NamespaceTable {
    pub(super) fn open(dir: &Path) -> Result<Self, TableError> {
        let damage = DamageMark::open(dir)?;
        let base = Base::open(dir)?;
        let shared = Arc::new(TableInner {
            dir: dir.to_owned(),
            live_bytes: AtomicU64::new(base.sum(LIVE_KEYS)?),
            held_bytes: AtomicU64::new(base.sum(HELD_KEYS)?),
            changed_rows: AtomicU64::default(),
            layers: RwLock::new(TableLayers {
                active: Layer::new(),
                active_bytes: 0,
                active_sum: RowSum::default(),
                frozen: None,
                base: Some(base),
                gaps: Gaps::default(),
                leading_gap: LeadingGap::default(),
                closed_at: None,
            }),
            flushing: Mutex::default(),
            flushed: Condvar::new(),
            extent_hints: ExtentHints::default(),
            damage,
        });
        let (sender, receiver) = std::sync::mpsc::sync_channel::<FrozenLayer>(1);
        let background = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("names-flush".into())
            .spawn(move || {
                for (layer, sum) in receiver {
                    background.flush(&layer, sum);
                }
            })
            .map_err(|error| TableError::Failed(format!("start the flush thread: {error}")))?;
        Ok(Self {
            shared,
            flusher: Some((sender, thread)),
        })
    }

    pub(super) fn view(&self) -> TableView<'_> {
        TableView {
            layers: self.shared.layers.read(),
            extent_hints: &self.shared.extent_hints,
            damage: &self.shared.damage,
        }
    }

    pub(super) fn damage(&self) -> &DamageMark {
        &self.shared.damage
    }

    /// Total length of all files' extents.
    pub(super) fn live_bytes(&self) -> u64 {
        self.shared.live_bytes.load(Ordering::Acquire)
    }

    /// Total length of all extents that only snapshots have.
    pub(super) fn held_bytes(&self) -> u64 {
        self.shared.held_bytes.load(Ordering::Acquire)
    }

    /// Fails if rows cannot be written and the memory for them is used up. Must be called before an operation is
    /// appended to the journal.
    pub(super) fn check(&self) -> Result<(), TableError> {
        let failed = self.shared.flushing.lock().failed.clone();
        match failed {
            Some(failure) if self.shared.layers.read().active_bytes >= LAYER_BYTES_MAX => {
                Err(failure.into())
            }
            _ => Ok(()),
        }
    }

    /// Makes changes visible atomically. There must be only one writer. This cannot fail: problems with fjall are
    /// reported by the next [`NamespaceTable::check`].
    pub(super) fn commit(&self, changes: Layer) {
        #[cfg(test)]
        LARGEST_COMMIT_ROWS.set(LARGEST_COMMIT_ROWS.get().max(changes.len()));
        let mut layers = self.shared.layers.write();
        let live_bytes = layers.sum_after(LIVE_KEYS, &changes, self.live_bytes());
        self.shared.live_bytes.store(live_bytes, Ordering::Release);
        let held_bytes = layers.sum_after(HELD_KEYS, &changes, self.held_bytes());
        self.shared.held_bytes.store(held_bytes, Ordering::Release);
        layers.leading_gap.fill(&changes);
        (self.shared.changed_rows).fetch_add(changes.len() as u64, Ordering::Relaxed);
        for (key, value) in changes {
            layers.active_bytes += key.len() + value.as_ref().map_or(0, |value| value.len());
            let sum = sum_of(&key);
            layers.active_sum += sum(value.as_deref());
            match layers.active.insert(key, value) {
                Some(replaced) => layers.active_sum -= sum(replaced.as_deref()),
                None => layers.active_bytes += ROW_OVERHEAD_BYTES,
            }
        }
        let bytes = layers.active_bytes;
        let busy = layers.frozen.is_some();
        if bytes >= LAYER_BYTES && !busy {
            self.freeze(&mut layers);
        }
        drop(layers);
        if bytes >= LAYER_BYTES_MAX && busy {
            self.wait_flushed();
        }
    }

    fn freeze(&self, layers: &mut TableLayers) {
        let frozen = Arc::new(std::mem::take(&mut layers.active));
        layers.active_bytes = 0;
        layers.frozen = Some(Arc::clone(&frozen));
        if let Some((sender, _)) = &self.flusher {
            sender
                .send((frozen, std::mem::take(&mut layers.active_sum)))
                .expect("the flush thread lives as long as the table");
        }
    }

    /// Waits until the frozen layer was written or writing it failed.
    fn wait_flushed(&self) {
        let mut flushing = self.shared.flushing.lock();
        while flushing.failed.is_none() && self.shared.layers.read().frozen.is_some() {
            self.shared.flushed.wait(&mut flushing);
        }
    }

    fn check_flushed(&self) -> Result<(), TableError> {
        let failed = self.shared.flushing.lock().failed.clone();
        failed.map_or(Ok(()), |failure| Err(failure.into()))
    }

    /// Writes all commits to fjall, but not necessarily to the disk. There must be only one writer.
    pub(super) fn flush(&self) -> Result<(), TableError> {
        self.wait_flushed();
        self.check_flushed()?;
        let mut layers = self.shared.layers.write();
        if !layers.active.is_empty() {
            self.freeze(&mut layers);
            drop(layers);
            self.wait_flushed();
        }
        self.check_flushed()
    }

    fn base(&self) -> Result<Base, TableError> {
        let layers = self.shared.layers.read();
        layers.base.clone().ok_or_else(closed)
    }

    /// Returns a consistent view that does not change with later commits, and the sum that its rows must have. Call
    /// [`NamespaceTable::flush`] first.
    pub(super) fn snapshot(&self) -> (PinnedScan, RowSum) {
        let base = self
            .base()
            .expect("a table that was just flushed has its database open");
        (
            PinnedRows::of(&base.db, &base.rows).range(b"", SUM_KEY),
            base.row_sum(),
        )
    }

    /// Takes the sum that the rows have now as the right one. There must be only one writer.
    pub(super) fn accept_rows(&self) -> Result<(), TableError> {
        self.flush()?;
        let base = self.base()?;
        base.add_up_rows()?;
        base.write(&Layer::new(), None)?;
        self.shared.damage.set_memory_error(false);
        Ok(())
    }

    /// Flips a bit in the value of the last row of the active layer before this key.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn flip_last_before(&self, key: &[u8]) {
        let mut layers = self.shared.layers.write();
        let mut values = layers
            .active
            .range_mut(..key.to_vec())
            .filter_map(|(_, value)| value.as_mut());
        let value = values.next_back().expect("a row is in memory");
        let mut bytes = value.to_vec();
        bytes[0] ^= 1;
        *value = bytes.into();
    }

    /// Like [`Self::snapshot`], but the view can scan any range of rows.
    pub(super) fn frozen_rows(&self) -> Result<FrozenRows, TableError> {
        let base = self.base()?;
        Ok(FrozenRows {
            view: PinnedRows::of(&base.db, &base.rows),
            sum: base.row_sum(),
            _keyspace: base.rows,
            extent_hints: ExtentHints::default(),
            damage: self.shared.damage.clone(),
        })
    }

    /// Lets fjall write its memtable to a file in the background, and so drop removed and overwritten rows sooner.
    /// Every scan must step over them, and a quiet volume would collect them for a year before the memtable is full.
    pub(super) fn drop_former_values(&self) {
        // After a failure, the next write fails too, and that is handled.
        if let Ok(base) = self.base()
            && base.rows.sealed_memtable_count() == 0
        {
            let _ = base.rows.rotate_memtable();
        }
    }

    /// Makes flushed rows survive a power failure.
    pub(super) fn persist(&self) -> Result<(), TableError> {
        self.base()?
            .db
            .persist(fjall::PersistMode::SyncAll)
            .map_err(storage("sync the namespace store"))
    }
}

impl super::Namespace {
    /// Size of all files without holes, which counts towards the volume's quota.
    pub fn file_bytes(&self) -> u64 {
        self.table.live_bytes()
    }

    /// Total size of the extents that only snapshots refer to.
    pub fn snapshot_bytes(&self) -> u64 {
        self.table.held_bytes()
    }

    /// How many rows operations have written or deleted since the namespace was opened. A replay does the same work.
    #[doc(hidden)]
    pub fn changed_rows(&self) -> u64 {
        self.table.shared.changed_rows.load(Ordering::Relaxed)
    }
}

fn closed() -> TableError {
    TableError::Failed("it could not be opened again".to_owned())
}

impl Drop for NamespaceTable {
    fn drop(&mut self) {
        if let Err(error) = self.flush() {
            tracing::warn!(
                %error,
                "cannot write all changes to the namespace store; the next mount replays the journal"
            );
        }
        self.shared.flushing.lock().closing = true;
        self.shared.flushed.notify_all();
        if let Some((sender, thread)) = self.flusher.take() {
            drop(sender);
            if thread.join().is_err() {
                tracing::warn!("the namespace's flush thread panicked");
            }
        }
    }
}

impl TableInner {
    /// Writes the frozen layer to fjall. After a failure, reopens fjall and retries until the write succeeds or the
    /// table closes.
    fn flush(&self, layer: &Layer, sum: RowSum) {
        let mut backoff = Backoff::new(REOPEN_PAUSE, REOPEN_PAUSE_MAX);
        let mut outcome = self.write(layer, sum);
        if outcome.is_err() && !base::is_full(&self.dir) {
            self.look_for_damage();
        }
        while let Err(error) = outcome {
            tracing::error!(%error, "cannot write to the namespace store; changes are kept in memory");
            self.flushing.lock().failed = Some(WriteFailure {
                text: error.to_string(),
                disk_full: base::is_full(&self.dir),
            });
            self.flushed.notify_all();
            if !self.wait_for_room(backoff.next_pause()) {
                return;
            }
            outcome = self.reopen(layer).and_then(|()| self.write(layer, sum));
        }
        let mut layers = self.layers.write();
        layers.gaps.fill(layer);
        layers.frozen = None;
        drop(layers);
        if self.flushing.lock().failed.take().is_some() {
            tracing::info!("the namespace store can be written again");
        }
        self.flushed.notify_all();
    }

    /// Reads all rows. If fjall meets damage while it merges its files, it only refuses further writes.
    fn look_for_damage(&self) {
        let base = self.layers.read().base.clone();
        let failure = base.and_then(|base| base.rows.iter().find_map(|row| row.into_inner().err()));
        if let Some(error) = failure {
            drop(self.damage.failed("scan rows", error));
        }
    }

    fn write(&self, layer: &Layer, sum: RowSum) -> Result<(), TableError> {
        let base = self.layers.read().base.clone();
        if !base.ok_or_else(closed)?.write(layer, Some(sum))? {
            self.damage.set_memory_error(true);
        }
        Ok(())
    }

    /// Waits for `pause`, and longer if the disk is still full. Returns false if the table closes.
    fn wait_for_room(&self, pause: Duration) -> bool {
        let mut flushing = self.flushing.lock();
        let mut waited = false;
        while !flushing.closing {
            if waited && !base::is_full(&self.dir) {
                return true;
            }
            waited = self.flushed.wait_for(&mut flushing, pause).timed_out();
        }
        false
    }

    /// Closes fjall and opens it again. It must be closed first because a database can be open only once, so readers
    /// wait in the meantime. `layer` is the layer that could not be written.
    fn reopen(&self, layer: &Layer) -> Result<(), TableError> {
        let mut guard = self.layers.write();
        let layers = &mut *guard;
        if let Some(old) = &layers.base {
            layers.closed_at = old.rows.get(META_KEY).map_err(storage("read a row"))?;
            layers.base = None;
        }
        let base = Base::open(&self.dir)?;
        let found = base.rows.get(META_KEY).map_err(storage("read a row"))?;
        // Check that fjall has lost no rows. The journal is replayed only when mounting, so lost rows would otherwise
        // go unnoticed.
        let whole = found == layers.closed_at || layer.get(META_KEY) == Some(&found);
        if !whole {
            return Err(TableError::Failed(
                "its newest rows are missing: mount again to rebuild it".to_owned(),
            ));
        }
        layers.base = Some(base);
        Ok(())
    }
}

impl TableLayers {
    fn get(&self, key: &[u8]) -> Option<Slice> {
        let frozen = self.frozen.as_deref();
        let found = self.active.get(key);
        if let Some(value) = found.or_else(|| frozen.and_then(|layer| layer.get(key))) {
            return value.clone();
        }
        self.base.as_ref()?.rows.get(key).ok().flatten()
    }

    /// Returns the sum of the counters in the range `keys` after `changes` are applied. `before` is the sum without the
    /// changes.
    fn sum_after(&self, keys: KeyRange, changes: &Layer, before: u64) -> u64 {
        let bytes = |key: &[u8], value: Option<&Slice>| {
            value.map_or(0, |value| rows::decode::<u64>(key, value).unwrap_or(0))
        };
        let changed = changes.range::<[u8], _>(keys);
        changed.fold(before, |sum, (key, value)| {
            let old = bytes(key, self.get(key).as_ref());
            sum.saturating_add(bytes(key, value.as_ref()))
                .saturating_sub(old)
        })
    }
}

/// A consistent view of the rows that does not change with later commits.
pub(super) struct FrozenRows {
    view: PinnedRows,
    sum: RowSum,
    /// A keyspace that is replaced keeps its files until this is dropped.
    _keyspace: Keyspace,
    extent_hints: ExtentHints,
    damage: DamageMark,
}

impl FrozenRows {
    /// Fails unless this is the sum of all extents. The table then has a memory error.
    pub(super) fn check_extents(&self, found: RowSum) -> Result<(), TableError> {
        if found == row_sum::of_extents(self.sum) {
            return Ok(());
        }
        self.damage.set_memory_error(true);
        Err(TableError::Failed(
            "extents have changed in memory".to_owned(),
        ))
    }
}

impl ReadRows for FrozenRows {
    fn layers(&self) -> [Option<&Layer>; 3] {
        [None; 3]
    }

    fn base_row(&self, key: &[u8]) -> Result<Option<Slice>, TableError> {
        let row = self.view.get(key);
        row.map_err(|error| self.damage.failed("read a row", error))
    }

    fn base_rows(&self, from: &[u8], to: &[u8], reverse: bool) -> Result<BaseRows<'_>, TableError> {
        let rows = self.view.range(from, to);
        Ok(match reverse {
            true => Box::new(rows.rev()),
            false => rows,
        })
    }

    fn damage(&self) -> &DamageMark {
        &self.damage
    }

    fn extent_hints(&self) -> &ExtentHints {
        &self.extent_hints
    }
}

/// A consistent view of the rows. Commits wait while it exists.
pub(super) struct TableView<'a> {
    layers: RwLockReadGuard<'a, TableLayers>,
    extent_hints: &'a ExtentHints,
    damage: &'a DamageMark,
}

/// A view with uncommitted changes.
pub(super) struct Draft<'a> {
    view: TableView<'a>,
    changes: Layer,
}

impl<'a> Draft<'a> {
    pub(super) fn new(view: TableView<'a>) -> Self {
        Self {
            view,
            changes: Layer::new(),
        }
    }

    pub(super) fn put(&mut self, key: Vec<u8>, value: Slice) {
        self.changes.insert(key, Some(value));
    }

    pub(super) fn delete(&mut self, key: Vec<u8>) {
        self.changes.insert(key, None);
    }

    /// Keys that were put or deleted.
    pub(super) fn changed_keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.changes.keys()
    }

    /// Returns the value that a row had before the changes of this draft.
    pub(super) fn before(&self, key: &[u8]) -> Result<Option<Slice>, TableError> {
        self.view.get(key)
    }

    pub(super) fn before_as<T: serde::de::DeserializeOwned>(
        &self,
        key: &[u8],
    ) -> Result<Option<T>, TableError> {
        self.view.get_as(key)
    }

    pub(super) fn finish(self) -> Layer {
        self.changes
    }
}

/// Rows of fjall, in the direction of a scan.
pub(super) type BaseRows<'a> = Box<dyn Iterator<Item = fjall::Result<fjall::KvPair>> + 'a>;

/// Called for each row; decides whether to continue.
pub(super) type Visit<'v> = dyn FnMut(&[u8], &Slice) -> Result<ControlFlow<()>, TableError> + 'v;

/// Reads rows from the layers and fjall.
pub(super) trait ReadRows {
    /// The layers, newest first.
    fn layers(&self) -> [Option<&Layer>; 3];
    /// Reads a row directly from fjall, ignoring the layers in memory.
    fn base_row(&self, key: &[u8]) -> Result<Option<Slice>, TableError>;
    /// Returns the rows of `from..to` in fjall, ignoring the layers in memory.
    fn base_rows(&self, from: &[u8], to: &[u8], reverse: bool) -> Result<BaseRows<'_>, TableError>;
    fn damage(&self) -> &DamageMark;
    fn extent_hints(&self) -> &ExtentHints;

    /// The gap that a scan of `from..to` may use and set. It holds only for committed rows.
    fn leading_gap(&self, _from: &[u8], _to: &[u8]) -> Option<&LeadingGap> {
        None
    }

    /// The number of the snapshot that these rows show, unless they are the present ones.
    fn shown_snapshot(&self) -> Option<u64> {
        None
    }

    fn get(&self, key: &[u8]) -> Result<Option<Slice>, TableError> {
        for layer in self.layers().into_iter().flatten() {
            if let Some(value) = layer.get(key) {
                return Ok(value.clone());
            }
        }
        self.base_row(key)
    }

    fn get_as<T: serde::de::DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, TableError> {
        match self.get(key)? {
            Some(value) => Ok(Some(rows::decode(key, &value)?)),
            None => Ok(None),
        }
    }

    /// Visits the rows of `from..to` in order until `visit` breaks.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), TableError> {
        let mut merge = Merge::new(self, from, to, false)?;
        while let Some((key, value)) = merge.next_row()? {
            if visit(key.bytes(), &value)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the last row of `from..to`.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<(Vec<u8>, Slice)>, TableError> {
        Ok(Merge::new(self, from, to, true)?
            .next_row()?
            .map(|(key, value)| (key.bytes().to_vec(), value)))
    }
}

impl<R: ReadRows> ReadRows for &R {
    fn layers(&self) -> [Option<&Layer>; 3] {
        (**self).layers()
    }

    fn base_row(&self, key: &[u8]) -> Result<Option<Slice>, TableError> {
        (**self).base_row(key)
    }

    fn base_rows(&self, from: &[u8], to: &[u8], reverse: bool) -> Result<BaseRows<'_>, TableError> {
        (**self).base_rows(from, to, reverse)
    }

    fn damage(&self) -> &DamageMark {
        (**self).damage()
    }

    fn extent_hints(&self) -> &ExtentHints {
        (**self).extent_hints()
    }

    fn leading_gap(&self, from: &[u8], to: &[u8]) -> Option<&LeadingGap> {
        (**self).leading_gap(from, to)
    }

    fn shown_snapshot(&self) -> Option<u64> {
        (**self).shown_snapshot()
    }
}

impl ReadRows for TableView<'_> {
    fn layers(&self) -> [Option<&Layer>; 3] {
        [
            Some(&self.layers.active),
            self.layers.frozen.as_deref(),
            None,
        ]
    }

    fn base_row(&self, key: &[u8]) -> Result<Option<Slice>, TableError> {
        let base = self.layers.base.as_ref().ok_or_else(closed)?;
        base.rows
            .get(key)
            .map_err(|error| self.damage.failed("read a row", error))
    }

    fn base_rows(&self, from: &[u8], to: &[u8], reverse: bool) -> Result<BaseRows<'_>, TableError> {
        let base = self.layers.base.as_ref().ok_or_else(closed)?;
        Ok(Box::new(
            self.layers.gaps.scan(&base.rows, from, to, reverse),
        ))
    }

    fn damage(&self) -> &DamageMark {
        self.damage
    }

    fn extent_hints(&self) -> &ExtentHints {
        self.extent_hints
    }

    fn leading_gap(&self, _: &[u8], _: &[u8]) -> Option<&LeadingGap> {
        Some(&self.layers.leading_gap)
    }
}

impl ReadRows for Draft<'_> {
    fn layers(&self) -> [Option<&Layer>; 3] {
        let [active, frozen, _] = self.view.layers();
        [Some(&self.changes), active, frozen]
    }

    fn base_row(&self, key: &[u8]) -> Result<Option<Slice>, TableError> {
        self.view.base_row(key)
    }

    fn base_rows(&self, from: &[u8], to: &[u8], reverse: bool) -> Result<BaseRows<'_>, TableError> {
        self.view.base_rows(from, to, reverse)
    }

    fn damage(&self) -> &DamageMark {
        self.view.damage
    }

    fn extent_hints(&self) -> &ExtentHints {
        self.view.extent_hints
    }

    fn leading_gap(&self, from: &[u8], to: &[u8]) -> Option<&LeadingGap> {
        let mut changed = self
            .changes
            .range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        changed
            .next()
            .is_none()
            .then_some(&self.view.layers.leading_gap)
    }
}
