//! Moves rows from memory to blocks in the store. A changed block is written once, as a new page. Pages in use are
//! never overwritten.
//!
//! ```text
//! f            format, u32
//! p + id       a block of rows, or a segment of the directory
//! r + part     the root: written last, in one batch, which completes the flush
//! ```
//!
//! The new pages take effect only with the new root. So they can be written in small batches, which readers hardly
//! notice, and a crash leaves the state either as before the flush or as after it.

use super::block::{self, BLOCK_BYTES};
use super::directory::{BlockEntry, Directory, Position};
use crate::environment::KvStore;
use qsfs_metad_state::state::changes::Changes;
use qsfs_metad_state::state::kv::{self, Batch, KvError, RowKey};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The format that is written, and the newest that is known.
pub(super) const FORMAT: u32 = 2;

/// Bytes written in one batch. Readers of the store wait for at most one batch.
const WRITE_BYTES: usize = 256 << 10;

/// Pages read at once.
const SCAN_PAGES: usize = 256;

/// Pages removed in one batch.
const REMOVE_PAGES: usize = 512;

/// Name of the page that holds the format.
pub(super) const FORMAT_PAGE: &[u8] = b"f";

/// First byte of the names of the root's parts.
pub(super) const ROOT: u8 = b'r';

/// First byte of the names of pages.
pub(super) const PAGE: u8 = b'p';

pub(super) fn page_name(id: u64) -> RowKey {
    let mut name = RowKey::from_slice(&[PAGE]);
    name.extend_from_slice(&id.to_be_bytes());
    name
}

fn root_name(part: u32) -> RowKey {
    let mut name = RowKey::from_slice(&[ROOT]);
    name.extend_from_slice(&part.to_be_bytes());
    name
}

/// Reads a page that must exist.
pub(super) fn page(store: &dyn KvStore, id: u64) -> Result<Vec<u8>, KvError> {
    let page = store.get(&page_name(id)).map_err(KvError::of_read)?;
    page.ok_or_else(|| KvError::Damaged(format!("page {id} is missing")))
}

/// Passes all pages whose name begins with `prefix` to `visit`, in the order of their names, until it returns false.
pub(super) fn scan(
    store: &dyn KvStore,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, KvError>,
) -> Result<(), KvError> {
    let until = kv::prefix_end(prefix);
    let mut from = RowKey::from_slice(prefix);
    loop {
        let pages = store.range(&from, &until, SCAN_PAGES)?;
        for (name, page) in &pages {
            if !visit(name, page)? {
                return Ok(());
            }
        }
        match pages.last() {
            Some((last, _)) if pages.len() == SCAN_PAGES => from = kv::after(last),
            _ => return Ok(()),
        }
    }
}

/// A row as it will be stored. A value from memory is borrowed.
type Row<'a> = (RowKey, Cow<'a, [u8]>);

/// The change of one row.
type RowChange<'a> = (RowKey, Option<&'a [u8]>);

/// Moves rows to the store.
#[derive(Debug, Default)]
pub(super) struct Flusher {
    /// Id of the next page.
    pub(super) next_id: u64,
    /// Number of parts of the current root.
    pub(super) root_parts: u32,
    /// Pages that the current directory no longer refers to. Copies in progress may still read them.
    pub(super) freed: Vec<u64>,
}

/// A flush in progress.
struct Flush<'a> {
    store: &'a dyn KvStore,
    next_id: &'a mut u64,
    pending: Batch,
    pending_bytes: usize,
    edits: Vec<(RowKey, Option<u64>)>,
    freed: Vec<u64>,
}

impl Flush<'_> {
    fn new_id(&mut self) -> u64 {
        let id = *self.next_id;
        *self.next_id += 1;
        id
    }

    fn write(&mut self, id: u64, page: Vec<u8>) -> Result<(), KvError> {
        self.pending_bytes += page.len();
        self.pending.insert(page_name(id), Some(page));
        if self.pending_bytes >= WRITE_BYTES {
            self.write_pending()?;
        }
        Ok(())
    }

    fn write_pending(&mut self) -> Result<(), KvError> {
        self.pending_bytes = 0;
        if self.pending.is_empty() {
            return Ok(());
        }
        self.store.write(&std::mem::take(&mut self.pending))
    }

    /// Replaces blocks by new ones with these rows.
    fn replace(&mut self, old: &[&BlockEntry], rows: &[Row<'_>]) -> Result<(), KvError> {
        let mut edits: BTreeMap<RowKey, Option<u64>> = BTreeMap::new();
        for entry in old {
            edits.insert(RowKey::from_slice(&entry.first), None);
            self.freed.push(entry.id);
        }
        for (first, block) in block::encode(rows) {
            let id = self.new_id();
            self.write(id, block)?;
            edits.insert(first, Some(id));
        }
        self.edits.extend(edits);
        Ok(())
    }
}

impl Flusher {
    /// Merges layers of changes, oldest first, into the blocks of a directory. Returns the new directory. The pages of
    /// the old one can be read until [`Self::reclaim`].
    pub(super) fn merge(
        &mut self,
        store: &dyn KvStore,
        directory: &Directory,
        layers: &[Arc<Changes>],
    ) -> Result<Directory, KvError> {
        let newest = newest_changes(layers);
        let mut changes: &[RowChange<'_>] = &newest;
        let mut flush = Flush {
            store,
            next_id: &mut self.next_id,
            pending: Batch::new(),
            pending_bytes: 0,
            edits: Vec::new(),
            freed: Vec::new(),
        };
        while let Some((key, _)) = changes.first() {
            let at = directory.position(key);
            let (mut rows, altered) = changed_block(store, directory, at, &mut changes)?;
            let next = at.and_then(|at| directory.next(at));
            let mut old: Vec<_> = at.map(|at| directory.at(at)).into_iter().collect();
            match altered {
                Altered::Not => continue,
                Altered::Grew => {}
                // A small remainder is merged with the next block, so that many deletions do not leave many small
                // blocks.
                Altered::Shrank if small(&rows) => {
                    if let Some(next) = next {
                        let (more, _) = changed_block(store, directory, Some(next), &mut changes)?;
                        rows.extend(more);
                        old.push(directory.at(next));
                    }
                }
                Altered::Shrank => {}
            }
            flush.replace(&old, &rows)?;
        }
        // The new blocks have their checksums now, so no row can change unnoticed after this check.
        layers.iter().try_for_each(|layer| layer.check())?;
        if flush.edits.is_empty() {
            return Ok(directory.clone());
        }
        let edits = std::mem::take(&mut flush.edits);
        let edited = directory.edited(&edits, || flush.new_id())?;
        for (id, page) in edited.written {
            flush.write(id, page)?;
        }
        flush.write_pending()?;
        let mut freed = flush.freed;
        freed.extend(edited.freed);
        store.write(&self.root(&edited.directory))?;
        self.freed.extend(freed);
        Ok(edited.directory)
    }

    fn root(&mut self, directory: &Directory) -> Batch {
        let parts = directory.root();
        let mut batch: Batch = (0..self.root_parts)
            .map(|part| (root_name(part), None))
            .collect();
        self.root_parts = 0;
        for part in parts {
            batch.insert(root_name(self.root_parts), Some(part));
            self.root_parts += 1;
        }
        batch
    }

    /// Removes the freed pages. The caller makes sure that nobody reads an older directory.
    pub(super) fn reclaim(&mut self, store: &dyn KvStore) -> Result<(), KvError> {
        for ids in std::mem::take(&mut self.freed).chunks(REMOVE_PAGES) {
            let gone = ids.iter().map(|id| (page_name(*id), None));
            store.write(&gone.collect())?;
        }
        Ok(())
    }
}

fn newest_changes(layers: &[Arc<Changes>]) -> Vec<RowChange<'_>> {
    fn changes(layer: &Arc<Changes>) -> impl Iterator<Item = RowChange<'_>> {
        layer.iter().map(|(key, value)| (key, value.as_deref()))
    }
    match layers {
        [only] => changes(only).collect(),
        _ => {
            let all: BTreeMap<_, _> = layers.iter().flat_map(changes).collect();
            all.into_iter().collect()
        }
    }
}

/// How changes altered a block.
enum Altered {
    Not,
    Grew,
    Shrank,
}

/// Reads a block and applies the changes that fall into it, which are removed from `changes`. Without a position, the
/// block is empty.
fn changed_block<'a>(
    store: &dyn KvStore,
    directory: &Directory,
    at: Option<Position>,
    changes: &mut &[RowChange<'a>],
) -> Result<(Vec<Row<'a>>, Altered), KvError> {
    let until = at
        .and_then(|at| directory.next(at))
        .map(|next| &directory.at(next).first);
    let mine = until.map_or(changes.len(), |until| {
        changes.partition_point(|(key, _)| key.as_slice() < &**until)
    });
    let (here, behind) = changes.split_at(mine);
    *changes = behind;
    let old = match at {
        Some(at) => block::decode(&page(store, directory.at(at).id)?)?,
        None => Vec::new(),
    };
    let before = old.len();
    let mut altered = false;
    let mut rows = Vec::with_capacity(before + here.len());
    let old = old.into_iter();
    let mut old = old.map(|(key, value)| (key, Cow::Owned(value))).peekable();
    for (key, value) in here {
        while let Some(row) = old.next_if(|(k, _)| k < key) {
            rows.push(row);
        }
        let known = old.next_if(|(k, _)| k == key);
        altered |= known.as_ref().map(|(_, v)| &**v) != *value;
        rows.extend(value.map(|value| (key.clone(), Cow::Borrowed(value))));
    }
    rows.extend(old);
    let altered = match altered {
        false => Altered::Not,
        true if rows.len() < before => Altered::Shrank,
        true => Altered::Grew,
    };
    Ok((rows, altered))
}

/// Whether the rows fill less than a quarter of a block.
fn small(rows: &[Row<'_>]) -> bool {
    let bytes = rows.iter().map(|(key, value)| key.len() + value.len());
    bytes.sum::<usize>() < BLOCK_BYTES / 4
}
