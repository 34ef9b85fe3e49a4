//! The rows of the replicated state: the newest in memory, all others in blocks in the store.
//!
//! ```text
//! commit -> recent (memory) -> frozen (memory, does not change) -> blocks (store), see `flusher`
//! reads  -> recent, then frozen, then the block that the directory lists
//! ```
//!
//! Many entries write the same few rows (sums, sessions, log time), and answers to requests are soon deleted again. In
//! memory such changes replace each other, and neighbouring rows are later written as one block. Nothing is lost by
//! this: until the next [`Rows::flush`], which first moves everything to the store, the Raft log has the changes. A
//! move takes effect with one write of the root, together with the row that says which entry was applied last.
//!
//! Rows are not written to sled one by one, because a million records then take 2.4 GB on disk instead of 0.34 GB, and
//! 12 GB of memory while they are loaded.
//!
//! Commits and reads do not wait for a move: it works on layers and a directory that do not change, and swaps pointers
//! at the end. A copy of the state ([`View`]) keeps the layers and the directory with which it began.

use super::block;
use super::directory::{Directory, Position};
use super::flusher::{self, FORMAT, FORMAT_PAGE, Flusher};
use super::read_cache::ReadCache;
use crate::environment::{KvStore, Stores};
use parking_lot::{Mutex, RwLock};
use qsfs_metad_state::state::changes::Changes;
use qsfs_metad_state::state::kv::{self, Kv, KvError, Pair, RowKey};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

#[doc(hidden)]
pub use crate::compat::rows::*;

/// When the newest rows take this much memory, as counted by [`Changes::bytes`], they should be moved to the store.
pub const RECENT_BYTES_MAX: usize = 8 << 20;

/// At this many times [`RECENT_BYTES_MAX`], commits have to wait for a move.
pub const RECENT_TIMES_MAX: usize = 3;

/// What the owner is told about a memory error.
pub(super) const CHANGED_ROW: &str = "a row of the metadata changed";

/// Rows read from a block at once.
const BLOCK_PAGE_ROWS: usize = 64;

/// How urgently rows should be moved from memory to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryPressure {
    /// Nothing has to be moved yet.
    Room,
    /// A move is due. Commits need not wait for it.
    Due,
    /// Too many rows are in memory. Move them before the next commit.
    Full,
}

/// The rows of one generation of the state.
#[derive(Debug, Clone)]
pub struct Rows {
    inner: Arc<Inner>,
    generation: u64,
}

#[derive(Debug)]
struct Inner {
    store: Arc<dyn KvStore>,
    layers: RwLock<Layers>,
    flusher: Mutex<Flusher>,
    /// Recent reads of the blocks that the directory refers to.
    read_cache: Mutex<ReadCache>,
    /// Number of views in use. While there are any, no page is removed.
    views: AtomicUsize,
    /// The first damage that was found.
    rot: OnceLock<String>,
    /// Becomes true when `rot` is set.
    has_rot: watch::Sender<bool>,
}

impl Inner {
    /// Reads and verifies a block, so that later damage causes an error and not a wrong row. The check takes a fifth of
    /// the time of a lookup in a block.
    fn block(&self, id: u64) -> Result<Vec<u8>, KvError> {
        self.remember_damage(flusher::page(self.store.as_ref(), id).and_then(|page| {
            let verified = block::verify(&page);
            verified.map_err(|error| KvError::Damaged(format!("page {id}: {error}")))?;
            Ok(page)
        }))
    }

    /// Remembers damage, so that the service can decide what to do with the node.
    fn remember_damage<T>(&self, result: Result<T, KvError>) -> Result<T, KvError> {
        if let Err(error) = &result
            && error.is_rot()
        {
            if error.is_memory_error() {
                qsfs_disk::memory_errors::note(&CHANGED_ROW);
            }
            self.rot.get_or_init(|| error.to_string());
            self.has_rot.send_replace(true);
        }
        result
    }
}

#[derive(Debug, Default)]
struct Layers {
    recent: Changes,
    /// Bytes of all rows that were added, including replaced ones: an upper bound.
    recent_bytes: usize,
    /// The layers that are being moved to the store, oldest first.
    frozen: Vec<Arc<Changes>>,
    directory: Arc<Directory>,
}

impl Layers {
    fn freeze(&mut self) {
        if !self.recent.is_empty() {
            self.frozen.push(Arc::new(std::mem::take(&mut self.recent)));
            self.recent_bytes = 0;
        }
    }
}

impl Rows {
    /// The directory of a generation.
    pub fn dir(state: &Path, generation: u64) -> PathBuf {
        state.join(format!("{generation:08x}"))
    }

    /// Opens or creates a generation.
    pub fn open(stores: &dyn Stores, state: &Path, generation: u64) -> Result<Self, KvError> {
        let store = stores.open(&Self::dir(state, generation))?;
        Self::open_on(store, generation, false)
    }

    /// Opens or creates a generation and reads every row, so that damage is found now and not while entries are
    /// applied.
    pub fn open_verified(
        stores: &dyn Stores,
        state: &Path,
        generation: u64,
    ) -> Result<Self, KvError> {
        let path = Self::dir(state, generation);
        let opened = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            Self::open_on(stores.open(&path)?, generation, true)
        }));
        // sled panics on some kinds of damage.
        opened.unwrap_or_else(|_| {
            let text = format!("{} cannot be read", path.display());
            Err(KvError::Damaged(text))
        })
    }

    /// Opens the rows in any store.
    pub fn open_on(
        store: Arc<dyn KvStore>,
        generation: u64,
        verify: bool,
    ) -> Result<Self, KvError> {
        check_format(store.as_ref())?;
        let mut parts = Vec::new();
        flusher::scan(store.as_ref(), &[flusher::ROOT], |_, part| {
            parts.push(part.to_vec());
            Ok(true)
        })?;
        let directory = Directory::load(&parts, |id| flusher::page(store.as_ref(), id))?;
        let mut flusher = Flusher {
            next_id: 0,
            root_parts: u32::try_from(parts.len()).unwrap_or(u32::MAX),
            freed: Vec::new(),
        };
        if verify {
            flusher.freed = check_pages(store.as_ref(), &directory)?;
            flusher.reclaim(store.as_ref())?;
        }
        let blocks = directory.entries().map(|entry| entry.id);
        let last = blocks.chain(directory.segment_ids()).max();
        flusher.next_id = last.map_or(0, |last| last + 1);
        let layers = Layers {
            directory: Arc::new(directory),
            ..Layers::default()
        };
        let inner = Inner {
            store,
            layers: RwLock::new(layers),
            flusher: Mutex::new(flusher),
            read_cache: Mutex::default(),
            views: AtomicUsize::new(0),
            rot: OnceLock::new(),
            has_rot: watch::Sender::new(false),
        };
        Ok(Self {
            inner: Arc::new(inner),
            generation,
        })
    }

    /// The number of the generation.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Applies changes atomically, in memory.
    pub fn commit(&self, changes: Changes) -> MemoryPressure {
        let bytes = changes.bytes();
        let mut layers = self.inner.layers.write();
        layers.recent_bytes += bytes;
        layers.recent.extend(changes);
        match layers.recent_bytes {
            0..RECENT_BYTES_MAX => MemoryPressure::Room,
            bytes if bytes < RECENT_TIMES_MAX * RECENT_BYTES_MAX => MemoryPressure::Due,
            _ => MemoryPressure::Full,
        }
    }

    /// Moves the rows in memory to the store. After an error they are still in memory, so nothing is lost; the caller
    /// has to stop.
    pub fn flush_memory(&self) -> Result<(), KvError> {
        let store = self.inner.store.as_ref();
        let mut flusher = self.inner.flusher.lock();
        let (frozen, directory) = {
            let mut layers = self.inner.layers.write();
            layers.freeze();
            (layers.frozen.clone(), Arc::clone(&layers.directory))
        };
        if !frozen.is_empty() {
            let moved = flusher.merge(store, &directory, &frozen);
            let moved = Arc::new(self.inner.remember_damage(moved)?);
            let gone: Vec<_> = {
                let mut layers = self.inner.layers.write();
                layers.directory = moved;
                self.inner.read_cache.lock().clear();
                layers.frozen.drain(..frozen.len()).collect()
            };
            // Dropping these takes a while, so it happens without the lock.
            drop((gone, frozen, directory));
        }
        // A view that is created from now on uses the new directory, which refers to none of the freed pages.
        if self.inner.views.load(Ordering::Acquire) == 0 {
            flusher.reclaim(store)?;
        }
        Ok(())
    }

    /// Makes everything committed durable.
    pub fn flush(&self) -> Result<(), KvError> {
        self.flush_memory()?;
        self.inner.store.flush()
    }

    /// A view of all rows as they are now, which later commits do not change.
    pub fn view(&self) -> View {
        let mut layers = self.inner.layers.write();
        layers.freeze();
        self.inner.views.fetch_add(1, Ordering::AcqRel);
        View {
            inner: Arc::clone(&self.inner),
            frozen: layers.frozen.clone(),
            directory: Arc::clone(&layers.directory),
        }
    }

    /// The first damage that a read or a move found. The store must then be replaced.
    pub fn rot(&self) -> Option<String> {
        self.inner.rot.get().cloned()
    }

    #[cfg(test)]
    pub(super) fn damage_a_recent_row(&self) {
        self.inner.layers.write().recent.damage_a_value();
    }

    pub(super) fn watch_rot(&self) -> watch::Receiver<bool> {
        self.inner.has_rot.subscribe()
    }

    /// The number of blocks in the store.
    pub fn blocks(&self) -> usize {
        self.inner.layers.read().directory.len()
    }
}

impl Kv for Rows {
    fn read_with(&self, key: &[u8], read: &mut dyn FnMut(&[u8])) -> Result<bool, KvError> {
        // The lock is held throughout, so that the pages being read are not removed.
        let layers = self.inner.layers.read();
        let frozen = layers.frozen.iter().rev().map(AsRef::as_ref);
        for layer in std::iter::once(&layers.recent).chain(frozen) {
            if let Some(value) = self.inner.remember_damage(layer.get_intact(key))? {
                return Ok(value.as_deref().map(read).is_some());
            }
        }
        let Some(at) = layers.directory.position(key) else {
            return Ok(false);
        };
        if let Some(known) = self.inner.read_cache.lock().get(key) {
            return Ok(known.map(read).is_some());
        }
        let page = self.inner.block(layers.directory.at(at).id)?;
        let found = block::find(&page, key)?;
        match found {
            Some(value) => self.inner.read_cache.lock().row(key, value),
            None => {
                let (lower, higher) = block::around(&page, key)?;
                let next = || {
                    let next = layers.directory.at(layers.directory.next(at)?);
                    Some(RowKey::from_slice(&next.first))
                };
                let until = higher
                    .or_else(next)
                    .unwrap_or_else(|| RowKey::from_slice(&[u8::MAX; 16]));
                self.inner
                    .read_cache
                    .lock()
                    .gap(lower.unwrap_or_default(), until);
            }
        }
        Ok(found.map(read).is_some())
    }

    fn range(&self, from: &[u8], until: &[u8], max: usize) -> Result<Vec<Pair>, KvError> {
        let layers = self.inner.layers.read();
        let frozen = layers.frozen.iter().map(AsRef::as_ref);
        let over: Vec<&Changes> = frozen.chain([&layers.recent]).collect();
        let mut stored = BlockCursor::new(&self.inner, &layers.directory, from);
        let found = kv::overlaid(&over, || stored.next(until), (from, until), max);
        self.inner.remember_damage(found)
    }
}

/// The rows as they were at one moment. Commits and moves continue meanwhile, but pages are removed only after all
/// views are dropped.
#[derive(Debug)]
pub struct View {
    inner: Arc<Inner>,
    frozen: Vec<Arc<Changes>>,
    directory: Arc<Directory>,
}

impl View {
    /// At most `max` rows from the key `from` on, in key order. Fewer are returned only at the end.
    pub fn page(&self, from: &[u8], max: usize) -> Result<Vec<Pair>, KvError> {
        self.range(from, &[u8::MAX; 16], max)
    }
}

impl Kv for View {
    fn read_with(&self, key: &[u8], read: &mut dyn FnMut(&[u8])) -> Result<bool, KvError> {
        let found = self.range(key, &kv::after(key), 1)?;
        Ok(found.first().map(|(_, value)| read(value)).is_some())
    }

    fn range(&self, from: &[u8], until: &[u8], max: usize) -> Result<Vec<Pair>, KvError> {
        let over: Vec<&Changes> = self.frozen.iter().map(AsRef::as_ref).collect();
        let mut stored = BlockCursor::new(&self.inner, &self.directory, from);
        let found = kv::overlaid(&over, || stored.next(until), (from, until), max);
        self.inner.remember_damage(found)
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.inner.views.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Iterates over the rows in blocks.
struct BlockCursor<'a> {
    inner: &'a Inner,
    directory: &'a Directory,
    /// The encoded current block.
    page: Option<Vec<u8>>,
    at: Option<Position>,
    from: RowKey,
    rows: std::vec::IntoIter<Pair>,
}

impl<'a> BlockCursor<'a> {
    fn new(inner: &'a Inner, directory: &'a Directory, from: &[u8]) -> Self {
        Self {
            inner,
            directory,
            page: None,
            at: directory.position(from),
            from: RowKey::from_slice(from),
            rows: Vec::new().into_iter(),
        }
    }

    fn next(&mut self, until: &[u8]) -> Result<Option<Pair>, KvError> {
        loop {
            if let Some(row) = self.rows.next() {
                return Ok((row.0.as_slice() < until).then_some(row));
            }
            let Some(at) = self.at else {
                return Ok(None);
            };
            let page = match self.page.take() {
                Some(page) => page,
                None => self.inner.block(self.directory.at(at).id)?,
            };
            let rows = block::rows_from(&page, &self.from, BLOCK_PAGE_ROWS)?;
            match rows.last() {
                Some((last, _)) if rows.len() == BLOCK_PAGE_ROWS => {
                    self.from = kv::after(last);
                    self.page = Some(page);
                }
                _ => self.at = self.directory.next(at),
            }
            self.rows = rows.into_iter();
        }
    }
}

/// Refuses a store of another format. Marks an empty store with the current format.
fn check_format(store: &dyn KvStore) -> Result<(), KvError> {
    if let Some(page) = store.get(FORMAT_PAGE)? {
        let found = page.as_slice().try_into().map(u32::from_le_bytes);
        return match found {
            Ok(FORMAT) => Ok(()),
            Ok(found) if found > FORMAT => Err(KvError::NewerFormat {
                found,
                known: FORMAT,
            }),
            _ => Err(KvError::Damaged("its format is not a number".into())),
        };
    }
    let mut empty = true;
    flusher::scan(store, &[], |_, _| {
        empty = false;
        Ok(false)
    })?;
    if !empty {
        return Err(KvError::OldFormat);
    }
    let format = FORMAT.to_le_bytes().to_vec();
    store.write(&[(RowKey::from_slice(FORMAT_PAGE), Some(format))].into())
}

/// The first key of a block, and that of the next one.
type Between<'a> = (&'a [u8], Option<&'a [u8]>);

/// Reads all pages and checks that every block of the directory exists, verifies and holds only rows of its range.
/// Returns pages that nothing refers to, which a crash has left behind.
fn check_pages(store: &dyn KvStore, directory: &Directory) -> Result<Vec<u64>, KvError> {
    let mut expected: HashMap<u64, Option<Between<'_>>> =
        directory.segment_ids().map(|id| (id, None)).collect();
    let mut entries = directory.entries().peekable();
    while let Some(entry) = entries.next() {
        let below = entries.peek().map(|next| &*next.first);
        expected.insert(entry.id, Some((&entry.first, below)));
    }
    let mut nameless = Vec::new();
    flusher::scan(store, &[flusher::PAGE], |name, page| {
        let id = name.get(1..).and_then(|id| id.try_into().ok());
        let id = id.map(u64::from_be_bytes);
        let id = id.ok_or_else(|| KvError::Damaged("a page has no number".into()))?;
        match expected.remove(&id) {
            Some(Some((first, below))) => block::check(page, first, below)?,
            // This page is a segment, which was verified when the directory was loaded.
            Some(None) => {}
            None => nameless.push(id),
        }
        Ok(true)
    })?;
    match expected.keys().min() {
        Some(id) => Err(KvError::Damaged(format!("page {id} is missing"))),
        None => Ok(nameless),
    }
}
