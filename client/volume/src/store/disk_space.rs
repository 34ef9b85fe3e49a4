//! Space on the local disk: refuses writes when there is none, and wakes the callers when some was freed.
//!
//! Nothing waits here. A refusal sends [`StoreEvent::SpaceWanted`], upon which the session evicts committed datafiles.
//! A caller that can wait does so with [`LocalStore::room_made`] and tries again.

use super::{LocalStore, StoreEvent};
use crate::space_check::{SpaceCheck, reserve_bytes};
use parking_lot::Mutex;
use qsfs_fs::store_api::{ROOM_LOOK_EVERY, StoreError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Largest write request of the kernel.
const WRITE_BYTES_MAX: u64 = 1 << 20;
/// Shortest time between requests for space, however many writes are refused.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// The state with which the store refuses writes, asks for space and wakes the callers that wait for space.
#[derive(Debug, Default)]
pub(super) struct DiskSpace {
    /// Why data is refused although the disk has space: the cache limit.
    held: Mutex<Option<String>>,
    /// Estimates the free space beyond the reserve.
    free: SpaceCheck,
    /// When space was last requested.
    asked: Mutex<Option<Instant>>,
    made: Arc<Notify>,
}

impl DiskSpace {
    /// Wakes the callers that wait for space.
    pub(super) fn made(&self) {
        self.made.notify_waiters();
    }
}

impl LocalStore {
    /// With `Some(reason)`, refuses all writes of data for that reason. With `None`, accepts them again and wakes the
    /// waiting writers.
    pub fn hold_writers(&self, reason: Option<String>) {
        let released = reason.is_none();
        *self.space.held.lock() = reason;
        if released {
            self.space.made();
        }
    }

    /// Returns why writes of data are refused, as given to [`Self::hold_writers`].
    pub fn held(&self) -> Option<String> {
        self.space.held.lock().clone()
    }

    /// Checks that the cache and the disk have space for `bytes` of data.
    pub(super) fn check_room(&self, bytes: u64) -> Result<(), StoreError> {
        if let Some(reason) = self.held() {
            return Err(StoreError::NoSpace(reason));
        }
        self.check_disk(bytes)
    }

    /// Checks that the disk has space for `bytes` of data. A part of the disk is reserved for the journal and the
    /// namespace, so that files can still be removed when the disk is full.
    pub(super) fn check_disk(&self, bytes: u64) -> Result<(), StoreError> {
        // If the free space is unknown, data is written until the disk refuses it.
        if self.space.free.admit(bytes, || self.disk_bytes_left()) {
            return Ok(());
        }
        Err(StoreError::NoSpace(format!(
            "the disk of {} is full",
            self.dir.root().display()
        )))
    }

    /// Returns the free bytes of the disk beyond its reserve, if they are known.
    pub(crate) fn disk_bytes_left(&self) -> Option<u64> {
        let space = self.media.space(self.dir.root()).ok()?;
        Some(
            space
                .free_bytes
                .saturating_sub(reserve_bytes(space.total_bytes)),
        )
    }

    /// Returns the free bytes of the disk if they are so few that a write could be refused.
    pub fn full_disk(&self) -> Option<u64> {
        let space = self.media.space(self.dir.root()).ok()?;
        let wanted = reserve_bytes(space.total_bytes) + WRITE_BYTES_MAX;
        (space.free_bytes < wanted).then_some(space.free_bytes)
    }

    /// Returns `outcome` unchanged. If it failed for lack of space, first asks the event loop to free some.
    pub(super) fn asking_for_room<T>(
        &self,
        outcome: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if matches!(outcome, Err(StoreError::NoSpace(_))) {
            self.ask_for_room();
        }
        outcome
    }

    /// Asks the event loop to free space, at most a few times a second.
    pub fn ask_for_room(&self) {
        self.hurry_push();
        let mut asked = self.space.asked.lock();
        if asked.is_none_or(|at| at.elapsed() >= ASK_EVERY) {
            *asked = Some(Instant::now());
            self.events.send(StoreEvent::SpaceWanted);
        }
    }

    /// Completes when space may have been freed. Implements [`qsfs_fs::store_api::Store::room_made`].
    pub fn room_made(&self) -> impl Future<Output = ()> + Send + use<> {
        let made = Arc::clone(&self.space.made);
        async move {
            // Wake after a timeout too, because other programs free space without telling us.
            let _ = tokio::time::timeout(ROOM_LOOK_EVERY, made.notified()).await;
        }
    }
}
