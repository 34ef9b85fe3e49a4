//! A sorted table in temporary files, for lists that do not fit into memory at 50 TB or 30 million files.

use fjall::config::PartitioningPolicy;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, Slice};
use qsfs_fs::internal::{PinnedRows, make_room_in_memtable};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};

const CACHE_BYTES: u64 = 16 << 20;
/// The least that fjall accepts.
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
const OPEN_FILES_MAX: usize = 64;

/// A temporary table cannot be written or read.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the temporary files in {}: {reason}; check that their disk has room", dir.display())]
pub struct ScratchError {
    dir: PathBuf,
    reason: String,
}

/// Rows of postcard values, sorted by their keys. Nothing in it is durable.
pub struct ScratchTable {
    rows: Keyspace,
    dir: PathBuf,
    database: Database,
}

impl ScratchTable {
    /// Creates the table in a directory that does not exist yet.
    pub fn create(dir: &Path) -> Result<Self, ScratchError> {
        let open = || {
            let database = Database::builder(dir)
                .cache_size(CACHE_BYTES)
                .worker_threads(1)
                .max_cached_files(Some(OPEN_FILES_MAX))
                .max_journaling_size(JOURNAL_BYTES_MAX)
                .manual_journal_persist(true)
                .open()?;
            let rows = database.keyspace("rows", || {
                // Whole filters and indexes of a large table would not fit into the cache.
                let after_first_level = PartitioningPolicy::new([false, true]);
                KeyspaceCreateOptions::default()
                    // `insert` ends the memtables.
                    .max_memtable_size(u64::MAX)
                    .manual_journal_persist(true)
                    .filter_block_partitioning_policy(after_first_level.clone())
                    .index_block_partitioning_policy(after_first_level)
            })?;
            Ok(Self {
                rows,
                dir: dir.to_owned(),
                database,
            })
        };
        open().map_err(|error| failed(dir, error))
    }

    /// Adds a row, or replaces the row with this key.
    pub fn insert(&self, key: &[u8], value: &impl Serialize) -> Result<(), ScratchError> {
        let value = postcard::to_vec(value).expect("plain data always encodes");
        make_room_in_memtable(&self.database, &self.rows)
            .and_then(|()| self.rows.insert(key, value))
            .map_err(|error| failed(&self.dir, error))
    }

    /// Returns the value of the row with this key, if there is such a row.
    pub fn get<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, ScratchError> {
        let value = self.rows.get(key);
        let value = value.map_err(|error| failed(&self.dir, error))?;
        value.map(|value| self.decode(&value)).transpose()
    }

    /// Returns the rows whose keys begin with `prefix`.
    pub fn with_prefix<'a, T: DeserializeOwned>(
        &'a self,
        prefix: &[u8],
    ) -> impl DoubleEndedIterator<Item = Result<(Slice, T), ScratchError>> + use<'a, T> {
        let rows = PinnedRows::of(&self.database, &self.rows).with_prefix(prefix);
        rows.map(|row| self.decode_row(row))
    }

    /// Returns the first key in a range.
    pub(crate) fn first_key(
        &self,
        range: impl RangeBounds<Vec<u8>>,
    ) -> Result<Option<Slice>, ScratchError> {
        let key = self.rows.range(range).next().map(fjall::Guard::key);
        key.transpose().map_err(|error| failed(&self.dir, error))
    }

    fn decode_row<T: DeserializeOwned>(
        &self,
        row: fjall::Result<fjall::KvPair>,
    ) -> Result<(Slice, T), ScratchError> {
        let (key, value) = row.map_err(|error| failed(&self.dir, error))?;
        Ok((key, self.decode(&value)?))
    }

    fn decode<T: DeserializeOwned>(&self, value: &[u8]) -> Result<T, ScratchError> {
        postcard::from_bytes(value).map_err(|error| ScratchError {
            dir: self.dir.clone(),
            reason: error.to_string(),
        })
    }
}

fn failed(dir: &Path, error: fjall::Error) -> ScratchError {
    ScratchError {
        dir: dir.to_owned(),
        reason: match error {
            fjall::Error::Io(error) => error.to_string(),
            other => other.to_string(),
        },
    }
}
