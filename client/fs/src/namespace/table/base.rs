//! The fjall database below the layers.
//!
//! After a failed write, for which a full disk is enough, fjall accepts no more writes until it is opened again. This
//! also applies to writes of its background threads. Reads continue to work.
//!
//! The rows are in one keyspace. A checkpoint is loaded into a second keyspace, which replaces the first as soon as its
//! meta row is written.

use super::{KeyRange, Layer, RowSum, SUM_KEY, TableError, storage, sum_of};
use crate::memtables::{MEMTABLE_BYTES, make_room_in_memtable};
use crate::namespace::rows::{self, META_KEY};
use fjall::config::PartitioningPolicy;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, Slice};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use std::num::Wrapping;
use std::path::Path;
use std::sync::Arc;

/// Name of the first keyspace. Each keyspace that replaces it has this name followed by a growing number.
const FIRST_NAME: &str = "rows";
/// Size of fjall's block cache.
const CACHE_BYTES: u64 = 32 << 20;
/// Maximum number of files that fjall keeps open.
const OPEN_FILES_MAX: usize = 128;
/// The disk counts as full if it has less free space than this. This much is enough to write a layer and a memtable.
const ROOM_BYTES: u64 = 16 << 20;

/// An open database. It is closed when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Base {
    pub(super) db: Database,
    pub(super) rows: Keyspace,
    /// The sum that the rows must have.
    row_sum: Arc<Mutex<RowSum>>,
}

impl Base {
    pub(super) fn open(dir: &Path) -> Result<Self, TableError> {
        let db = Database::builder(dir)
            .cache_size(CACHE_BYTES)
            // Use one thread: with two, the first thread spins for as long as a compaction waits for the second.
            .worker_threads(1)
            .max_cached_files(Some(OPEN_FILES_MAX))
            .max_journaling_size(64 << 20)
            .open()
            .map_err(storage("open the namespace store"))?;
        let mut names = db.list_keyspace_names();
        names.sort_unstable();
        let mut base = Self::named(&db, names.first().map_or(FIRST_NAME, |name| name))?;
        // There are several keyspaces if a replacement was interrupted.
        for name in names.iter().skip(1) {
            let mut other = Self::named(&db, name)?;
            if other
                .rows
                .contains_key(META_KEY)
                .map_err(storage("read a row"))?
            {
                std::mem::swap(&mut base, &mut other);
            }
            other.delete()?;
        }
        match base.stored_sum()? {
            Some(sum) => base.set_row_sum(sum),
            None => base.add_up_rows()?,
        }
        Ok(base)
    }

    /// The sum is followed by the meta row for which it holds, because an older version changes only the other rows.
    fn stored_sum(&self) -> Result<Option<RowSum>, TableError> {
        let meta = self.get(META_KEY)?.unwrap_or_default();
        let row = self.get(SUM_KEY)?.unwrap_or_default();
        let stored = row.split_first_chunk().filter(|(_, own)| **own == *meta);
        Ok(stored.map(|(sum, _)| Wrapping(u128::from_le_bytes(*sum))))
    }

    /// Reads all rows, and takes their sum as the right one.
    pub(super) fn add_up_rows(&self) -> Result<(), TableError> {
        let mut sum = RowSum::default();
        for row in self.rows.range(..SUM_KEY) {
            let (key, value) = row.into_inner().map_err(storage("scan rows"))?;
            sum += sum_of(&key)(Some(&value));
        }
        self.set_row_sum(sum);
        Ok(())
    }

    pub(super) fn row_sum(&self) -> RowSum {
        *self.row_sum.lock()
    }

    pub(super) fn set_row_sum(&self, sum: RowSum) {
        *self.row_sum.lock() = sum;
    }

    fn get(&self, key: &[u8]) -> Result<Option<Slice>, TableError> {
        self.rows.get(key).map_err(storage("read a row"))
    }

    fn named(db: &Database, name: &str) -> Result<Self, TableError> {
        let rows = db
            .keyspace(name, || {
                // Partition the filters: the whole filter of a large table does not fit into the cache, and every
                // lookup would read all of it.
                let after_first_level = PartitioningPolicy::new([false, true]);
                KeyspaceCreateOptions::default()
                    .max_memtable_size(MEMTABLE_BYTES)
                    .filter_block_partitioning_policy(after_first_level.clone())
                    .index_block_partitioning_policy(after_first_level)
            })
            .map_err(storage("open the namespace store"))?;
        Ok(Self {
            db: db.clone(),
            rows,
            row_sum: Arc::default(),
        })
    }

    /// Creates an empty keyspace that may replace this keyspace.
    pub(super) fn successor(&self) -> Result<Self, TableError> {
        let number = self
            .rows
            .name()
            .trim_start_matches(FIRST_NAME)
            .parse()
            .unwrap_or(0_u64);
        let name = format!("{FIRST_NAME}{:020}", number + 1);
        if self.db.keyspace_exists(&name) {
            Self::named(&self.db, &name)?.delete()?;
        }
        Self::named(&self.db, &name)
    }

    /// Deletes the keyspace. Scans of it that have begun can finish.
    pub(super) fn delete(self) -> Result<(), TableError> {
        self.db
            .delete_keyspace(self.rows)
            .map_err(storage("delete replaced rows"))
    }

    /// Writes a layer atomically. This waits while fjall is behind with its memtables. Returns false if the layer
    /// no longer has the `expected` sum. It is written anyway, and the sum of the table then shows the difference.
    pub(super) fn write(
        &self,
        layer: &Layer,
        expected: Option<RowSum>,
    ) -> Result<bool, TableError> {
        let failed = storage("write the namespace store");
        make_room_in_memtable(&self.db, &self.rows).map_err(&failed)?;
        let mut batch = self.db.batch();
        let mut total = self.row_sum();
        let mut of_layer = RowSum::default();
        for (key, value) in layer {
            let sum = sum_of(key);
            let own = sum(value.as_deref());
            of_layer += own;
            if value.is_some() {
                total += own;
            }
            if let Some(replaced) = self.get(key)? {
                total -= sum(Some(&replaced));
            }
            match value {
                Some(value) => batch.insert(&self.rows, key.as_slice(), value.clone()),
                None => batch.remove(&self.rows, key.as_slice()),
            }
        }
        let difference = expected.unwrap_or(of_layer) - of_layer;
        total += difference;
        let meta = match layer.get(META_KEY) {
            Some(meta) => meta.clone(),
            None => self.get(META_KEY)?,
        };
        let row = [&total.0.to_le_bytes()[..], &meta.unwrap_or_default()].concat();
        batch.insert(&self.rows, SUM_KEY, row);
        batch.commit().map_err(failed)?;
        self.set_row_sum(total);
        Ok(difference.0 == 0)
    }

    /// Writes rows with ascending keys directly to a new file, which is much faster than writing them as a layer.
    pub(super) fn ingest(
        &self,
        rows: impl Iterator<Item = (Slice, Slice)>,
    ) -> Result<(), TableError> {
        let failed = storage("load rows into the namespace store");
        let mut ingestion = self.rows.start_ingestion().map_err(&failed)?;
        for (key, value) in rows {
            ingestion.write(key, value).map_err(&failed)?;
        }
        ingestion.finish().map_err(failed)
    }

    /// Returns the sum of the counters that the rows in the range `keys` hold.
    pub(super) fn sum(&self, keys: KeyRange) -> Result<u64, TableError> {
        let mut sum = 0_u64;
        for row in self.rows.range::<&[u8], _>(keys) {
            let (key, value) = row.into_inner().map_err(storage("scan rows"))?;
            sum = sum.saturating_add(rows::decode(&key, &value)?);
        }
        Ok(sum)
    }
}

/// Whether the disk of this directory is full. False if its free space is unknown.
pub(super) fn is_full(dir: &Path) -> bool {
    let free =
        statvfs(dir).map(|disk| disk.blocks_available().saturating_mul(disk.fragment_size()));
    free.is_ok_and(|bytes| bytes < ROOM_BYTES)
}
