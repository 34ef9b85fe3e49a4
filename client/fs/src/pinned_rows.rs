//! Reads the rows of one moment, for as long as a scan takes, while writes go on.
//!
//! A snapshot of fjall would do that too. But until it is dropped, fjall keeps every later version of its tree, with
//! all memtables and files. So the memory would grow with all that is written during a scan. This keeps one version.

use fjall::{AbstractTree as _, Database, Keyspace, KvPair, Slice};
use std::ops::Bound;

/// Rows in the order of their keys.
pub type PinnedScan = Box<dyn DoubleEndedIterator<Item = fjall::Result<KvPair>> + Send>;

type KeyBounds = (Bound<Slice>, Bound<Slice>);

/// One version of the tree. lsm-tree does not export its type, so a closure has it.
pub struct PinnedRows(Box<dyn Fn(KeyBounds) -> PinnedScan + Send + Sync>);

impl PinnedRows {
    /// Pins the rows that a keyspace has now.
    pub fn of(database: &Database, rows: &Keyspace) -> Self {
        // The snapshot only keeps its version from being dropped before it is found.
        let snapshot = database.snapshot();
        let seqno = snapshot.seqno();
        let versions = rows.tree.get_version_history_lock();
        let version = versions.get_version_for_snapshot(seqno);
        drop(versions);
        Self(Box::new(move |bounds| {
            let rows = lsm_tree::Tree::create_internal_range(version.clone(), &bounds, seqno, None);
            Box::new(rows.map(|row| Ok(row.map(|row| (row.key.user_key, row.value))?)))
        }))
    }

    pub(crate) fn range(&self, from: &[u8], to: &[u8]) -> PinnedScan {
        (self.0)((Bound::Included(from.into()), Bound::Excluded(to.into())))
    }

    /// Returns the rows whose keys begin with `prefix`.
    pub fn with_prefix(&self, prefix: &[u8]) -> PinnedScan {
        (self.0)(fjall::util::prefix_to_range(prefix))
    }

    pub(crate) fn get(&self, key: &[u8]) -> fjall::Result<Option<Slice>> {
        let bound = Bound::Included(Slice::from(key));
        let row = (self.0)((bound.clone(), bound)).next().transpose()?;
        Ok(row.map(|(_, value)| value))
    }
}
