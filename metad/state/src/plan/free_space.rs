//! Decides whether a backend is short of space, and estimates its free space between two reports.
//!
//! ```text
//! reported free bytes  +  shards deleted since then  +  garbage that its 0-db still has to compact
//! ```
//!
//! Without the estimate, far more deletions than needed would be ordered before the first of them shows in a report.

use super::facts::Facts;
use qsfs_types::api::{Backend, BackendFacts};
use qsfs_zstor::id::BackendId;

/// A backend with less than this percentage of its capacity free is short of space. What was deleted from a full volume
/// can then soon be written again, while most backends, which are less full, keep their tombstones for the whole grace.
pub const SHORT_BELOW_PERCENT: u64 = 10;

/// A backend with fewer free bytes is also short of space. A disk can take about this much in the ten seconds until
/// clients ask for the free space again.
pub const SHORT_BELOW_BYTES: u64 = 1 << 30;

/// How long the bytes of a deleted shard may be missing in the reported free space: a 0-db on a full disk has to
/// compact its datafiles first.
pub const COMPACTION_MS: u64 = 10_000;

/// Deletions on a backend whose effect reports may not show yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreedSpace {
    /// When the first of these deletions ended.
    since_ms: u64,
    /// The sum of used and free bytes that the backend reported before the deletions.
    total_bytes: u64,
    /// Bytes deleted since the last report.
    unreported_bytes: u64,
}

impl FreedSpace {
    /// Whether the free space is still estimated, because reports may not show the deletions.
    pub(super) const fn is_estimated(&self, now_ms: u64) -> bool {
        now_ms < self.since_ms + COMPACTION_MS
    }

    /// Stores that the backend has sent a report.
    pub(super) fn reported(&mut self) {
        self.unreported_bytes = 0;
    }
}

/// Returns the number of free bytes below which a backend is short of space.
fn least_free_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / 100 * SHORT_BELOW_PERCENT).max(SHORT_BELOW_BYTES)
}

/// Returns how many bytes a backend that is short of space may lack before it is nearly full. That point is above the
/// reserve that mounts leave free, and not below 2 %, where the status calls a backend full.
pub(super) fn margin_bytes(capacity_bytes: u64, datafile_bytes: u64) -> u64 {
    let reserve_bytes = (SHORT_BELOW_BYTES + 2 * datafile_bytes).min(capacity_bytes / 8);
    least_free_bytes(capacity_bytes).saturating_sub(reserve_bytes.max(capacity_bytes / 50))
}

/// Whether a backend reports so few free bytes that deletions must not wait.
pub fn is_short(backend: &Backend, facts: &BackendFacts) -> bool {
    facts.healthy && facts.free_bytes < least_free_bytes(backend.capacity_bytes)
}

impl Facts {
    /// Ends a deletion that freed `bytes` on a backend.
    pub fn count_freed(&mut self, backend: BackendId, bytes: u64, now_ms: u64) {
        let Some(reported) = self.backends.get(&backend) else {
            return;
        };
        let begun = FreedSpace {
            since_ms: now_ms,
            total_bytes: reported.used_bytes.saturating_add(reported.free_bytes),
            unreported_bytes: 0,
        };
        let freed = self.freed.entry(backend).or_insert(begun);
        if now_ms >= freed.since_ms + COMPACTION_MS {
            *freed = begun;
        }
        freed.unreported_bytes += bytes;
    }

    /// The bytes that were deleted on a backend since its last report.
    pub(super) fn unreported_freed_bytes(&self, backend: BackendId) -> u64 {
        self.freed
            .get(&backend)
            .map_or(0, |freed| freed.unreported_bytes)
    }

    /// The bytes that a backend lacks to be no longer short of space. 0 if it is not short, or if its free space is
    /// unknown.
    pub fn missing_bytes(&self, backend: &Backend, now_ms: u64) -> u64 {
        let reported = self.backends.get(&backend.id);
        let Some(reported) = reported.filter(|facts| is_short(backend, facts)) else {
            return 0;
        };
        least_free_bytes(backend.capacity_bytes).saturating_sub(self.free_bytes(reported, now_ms))
    }

    /// The free bytes of a backend, with the deletions that its report may not show yet.
    pub(super) fn free_bytes(&self, reported: &BackendFacts, now_ms: u64) -> u64 {
        let freed = self.freed.get(&reported.backend);
        match freed.filter(|freed| freed.is_estimated(now_ms)) {
            None => reported.free_bytes,
            Some(freed) => {
                let compacted = freed.total_bytes.saturating_sub(reported.used_bytes);
                reported.free_bytes.max(compacted) + freed.unreported_bytes
            }
        }
    }
}
