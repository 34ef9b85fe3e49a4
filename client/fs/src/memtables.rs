//! Bounds the memtables of an fjall keyspace.
//!
//! fjall leaves it to its worker thread to end a full memtable, and writers wait only for memtables that have ended.
//! While that thread compacts, the memtable would grow without limit, and the repeated requests to end it can fill the
//! queue of the thread so that it blocks for ever. So the writer ends the memtables.

use fjall::{AbstractTree as _, Database, Keyspace, PersistMode};
use std::time::Duration;

/// A memtable ends at this size. One batch may exceed it.
pub(crate) const MEMTABLE_BYTES: u64 = 8 << 20;
/// The limit on the memtables that wait for the worker. From four on, fjall would make the writer wait itself, also
/// for a worker that has failed.
const SEALED_MAX: usize = 2;
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Must precede each write. If the memtable is full, this waits until another one is allowed, and then begins it.
pub fn make_room_in_memtable(database: &Database, rows: &Keyspace) -> fjall::Result<()> {
    if rows.tree.active_memtable().size() < MEMTABLE_BYTES {
        return Ok(());
    }
    while rows.sealed_memtable_count() >= SEALED_MAX {
        // This fails if the worker has failed.
        database.persist(PersistMode::Buffer)?;
        std::thread::sleep(LOOK_EVERY);
    }
    rows.rotate_memtable().map(drop)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::filesystem::testing::scratch;
    use fjall::KeyspaceCreateOptions;

    /// A database without a worker stands for one whose worker is busy. Its memtable took every row.
    #[test]
    fn full_memtables_end_without_the_worker() {
        let dir = scratch();
        let builder = Database::builder(dir.path()).worker_threads_unchecked(0);
        let database = builder.open().unwrap();
        let rows = database.keyspace("rows", KeyspaceCreateOptions::default);
        let rows = rows.unwrap();
        for key in 0..24_u8 {
            make_room_in_memtable(&database, &rows).unwrap();
            assert!(rows.tree.active_memtable().size() < MEMTABLE_BYTES);
            rows.insert([key], vec![0; 1 << 20]).unwrap();
        }
        assert_eq!(rows.sealed_memtable_count(), SEALED_MAX);
    }
}
