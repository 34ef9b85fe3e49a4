//! Resumes the store after a failed sync.
//!
//! After a failed fsync the kernel marks pages as clean that it could not write: the next fsync would succeed although
//! data is missing on the disk. So the store stops. All bytes that are not known to be durable are read back, verified,
//! written again and synced; then the store resumes. Bytes that do not verify any more are lost, and the next mount
//! reports them.

use super::{LocalStore, StoreEvent, datafile_error};
use qsfs_fs::store_api::StoreError;
use std::time::Duration;

/// Time between two attempts to resume the store.
pub(super) const RESUME_EVERY: Duration = Duration::from_secs(10);

impl LocalStore {
    /// Writes again what may be missing on the disk. If that succeeds, the store accepts writes again.
    pub(super) fn resume(&self) -> Result<(), StoreError> {
        let data: Vec<_> = self.open_data.read().values().cloned().collect();
        for open in data {
            open.store_again()?;
        }
        // Resume the active journal first, because a journal that is closed meanwhile moves to the sealer.
        let journals = self.active.resume_journal();
        let journals = journals.and_then(|()| self.sealer.resume_journals());
        journals.map_err(|error| datafile_error("write again to", &self.dir.datafiles(), error))?;
        *self.failed.lock() = None;
        self.sealer.wake();
        tracing::info!("the local disk accepts writes again; the local store resumed");
        self.events.send(StoreEvent::Resumed);
        Ok(())
    }
}
