//! Data that is not committed and cannot be read from the local disk. No shard can replace it, so it is reported from
//! the first failed read until it can be read again.

use super::{LocalStore, StoreEvent};
use parking_lot::Mutex;
use qsfs_fs::store_api::StoreError;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;

/// Limit on the unreadable datafiles that are remembered. One is enough to report the problem.
const DATAFILES_MAX: usize = 64;

/// A read that failed.
#[derive(Debug, Clone)]
struct Failed {
    offset: u64,
    bytes: usize,
    why: String,
}

/// The last failed read of each datafile.
#[derive(Debug, Default)]
pub(super) struct Unreadable(Mutex<BTreeMap<DatafileId, Failed>>);

impl LocalStore {
    /// Remembers a failed read. Sends an event at once if no failed read of this datafile is known yet.
    pub(super) fn note_unreadable(
        &self,
        id: DatafileId,
        (offset, bytes): (u64, usize),
        error: &StoreError,
    ) {
        let failed = Failed {
            offset,
            bytes,
            why: error.to_string(),
        };
        let mut known = self.unreadable.0.lock();
        let is_news = !known.contains_key(&id);
        if !is_news || known.len() < DATAFILES_MAX {
            known.insert(id, failed);
        }
        drop(known);
        if is_news {
            self.events.send(StoreEvent::Unreadable);
        }
    }

    /// Whether a read of this datafile has failed before, and could not be helped.
    pub(super) fn is_known_unreadable(&self, id: DatafileId) -> bool {
        self.unreadable.0.lock().contains_key(&id)
    }

    /// Returns the message of the first remembered read error, for the status.
    pub fn unreadable(&self) -> Option<String> {
        let known = self.unreadable.0.lock();
        known.values().next().map(|failed| failed.why.clone())
    }

    /// Retries the failed reads, and forgets datafiles that are readable again, committed or gone. Blocking.
    pub fn retry_unreadable(&self) {
        let known = self.unreadable.0.lock().clone();
        for (id, failed) in known {
            if self
                .read_data(id, failed.offset, &mut vec![0; failed.bytes])
                .is_ok()
            {
                self.unreadable.0.lock().remove(&id);
            }
        }
    }
}
