//! What tells background work whether it may leave processor and disk to programs.

use super::catalog::LocalFile;
use super::{LocalStore, now_ms};
use qsfs_zstor::id::DatafileId;
use std::sync::atomic::{AtomicU64, Ordering};

/// The mount counts as in use for this long after a request.
const IN_USE_MS: u64 = 200;
/// Pushes hurry if the tail is further behind: half of the window that it promises.
const TAIL_LAG_MS_MAX: u64 = 1_000;
/// Pushes hurry if more than so many full datafiles wait.
const QUEUED_DATAFILES_MAX: u64 = 3;

/// Times are ms since the Unix epoch.
#[derive(Debug, Default)]
pub(super) struct Urgency {
    last_request_ms: AtomicU64,
    /// All that was written before is in the tail.
    replicated_ms: AtomicU64,
    /// Somebody waits for the push of the datafiles up to this id.
    awaited: AtomicU64,
}

impl LocalStore {
    pub(crate) fn note_request(&self) {
        self.urgency
            .last_request_ms
            .store(now_ms(), Ordering::Relaxed);
    }

    /// All that was written before this time has redundant copies in the tail. `None` if the tail needs a push.
    pub(crate) fn note_replicated(&self, before_ms: Option<u64>) {
        self.urgency
            .replicated_ms
            .store(before_ms.unwrap_or(0), Ordering::Relaxed);
    }

    /// Somebody waits until the datafiles up to this one are committed.
    pub(crate) fn note_awaited(&self, id: DatafileId) {
        self.urgency.awaited.fetch_max(id.0, Ordering::Relaxed);
    }

    /// Whether programs use the mount now, which background work at full speed would slow down.
    pub(crate) fn is_in_use(&self) -> bool {
        age_ms(&self.urgency.last_request_ms) < IN_USE_MS
    }

    /// Whether nothing is at risk and nobody waits if the push of this datafile takes longer.
    pub(crate) fn push_can_wait(&self, file: &LocalFile) -> bool {
        if file.copies {
            return self.queued_bytes() == 0;
        }
        age_ms(&self.urgency.replicated_ms) < TAIL_LAG_MS_MAX
            && file.name.id.0 > self.urgency.awaited.load(Ordering::Relaxed)
            && self.queued_bytes()
                <= self
                    .settings()
                    .datafile_bytes
                    .saturating_mul(QUEUED_DATAFILES_MAX)
            && self.held().is_none()
            && self.full_disk().is_none()
    }
}

fn age_ms(time: &AtomicU64) -> u64 {
    now_ms().abs_diff(time.load(Ordering::Relaxed))
}
