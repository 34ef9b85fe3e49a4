//! Accounting of free disk space: who may use the last of it.
//!
//! ```text
//!  free bytes:  ... SET ... | one datafile: for compaction | half the reserve | half the reserve: for deletions |
//! ```
//!
//! Compaction copies before it deletes, so it needs free space to free space. One datafile is
//! reserved for it; this guarantees that a full disk with garbage on it can always be cleaned up.
//! The fuller the disk, the less garbage a datafile needs to be worth compacting; before that, old
//! versions of keys are dropped. Writes wait for this for a limited time before they are rejected.
//!
//! A lone client waits for these checks at every commit. If there is plenty of space, a recent
//! measurement is therefore reused. A write is only ever rejected because of a new measurement.

use super::commit::{StagedBatch, WriteAction, WriteOperation};
use super::index::FileUsage;
use super::store::{ActiveDatafile, DatafileStore};
use super::threads::{NamespaceInner, unix_seconds};
use super::{DATAFILE_BYTES_MAX, EngineOptions};
use qsfs_disk::media::Space;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::time::{Duration, Instant};

/// A datafile takes at most this fraction of the disk, and so does the reserve for deletions.
const DISK_PART: u64 = 64;
/// The size of a datafile is never reduced below this, however small the disk is.
const DATAFILE_BYTES_MIN: u64 = 1 << 20;
/// How long a measurement of the free space is reused.
const MEASUREMENT_VALID_MS: u64 = 20;
/// A measurement is reused only if it found more than this: more than others can write in the
/// meantime, and far more than one commit writes.
const PLENTY_BYTES: u64 = 256 << 20;
/// How long the disk counts as full after a write failed for lack of space, even if a measurement
/// finds free space: some filesystems do not report their size, and some have separate quotas.
const DISK_FULL_VALID_MS: u64 = 1000;
/// With less free space than this many datafiles, every datafile with some garbage is compacted.
const LOW_SPACE_DATAFILES: u64 = 2;
/// Size of a new datafile without the copied entries: header, counters and mark.
const OUTPUT_BYTES: u64 = 4096;
/// How long a write waits for free space.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(5);
/// How often to check whether other namespaces freed space. This namespace's own compaction wakes
/// the waiting thread.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Free space above the reserve.
#[derive(Debug, Default)]
pub(super) struct FreeSpace {
    /// The last measurement, less what was planned since.
    bytes: u64,
    /// When the space was measured, in milliseconds since the store was opened; 0 means never.
    measured_at_ms: u64,
}

impl FreeSpace {
    pub(super) fn take(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

/// Adapt the options to the size of the disk. In the result, `reserve_bytes` is the total that SETs
/// must leave free.
pub(super) fn fit_to_disk(options: &EngineOptions, disk_bytes: u64) -> EngineOptions {
    let part = disk_bytes / DISK_PART;
    let datafile_bytes = options
        .datafile_bytes
        .min(part.max(DATAFILE_BYTES_MIN))
        .min(DATAFILE_BYTES_MAX);
    EngineOptions {
        datafile_bytes,
        reserve_bytes: datafile_bytes + options.reserve_bytes.min(part),
        ..options.clone()
    }
}

/// The most that compaction copies from a datafile of this size.
const fn live_bytes_max(total_bytes: u64) -> u64 {
    total_bytes / 8 * 7
}

/// True if compacting a datafile is worth it. `short`: disk space is short and no history is left
/// to drop.
pub(super) fn is_worth_compacting(usage: &FileUsage, short: bool) -> bool {
    if short {
        usage.live_bytes <= live_bytes_max(usage.total_bytes)
    } else {
        usage.live_bytes * 2 <= usage.total_bytes
    }
}

impl DatafileStore {
    /// Bytes that can be written without touching the reserve. Unless there is plenty, they are
    /// measured anew each time.
    pub(super) fn writable_bytes(&self, writer: &mut ActiveDatafile) -> u64 {
        let free = &mut writer.free_space;
        let now_ms = self.since_opened_ms();
        let is_recent =
            free.measured_at_ms > 0 && now_ms - free.measured_at_ms < MEASUREMENT_VALID_MS;
        if !is_recent || free.bytes < PLENTY_BYTES {
            free.bytes = self
                .free_for_sets(&self.copied_bytes)
                .saturating_sub(self.reserve_bytes);
            free.measured_at_ms = now_ms;
        }
        free.bytes
    }

    /// Free bytes of the disk, measured now. If that fails, the disk counts as one of unknown size:
    /// writes are tried, and fail if it is full.
    pub(super) fn free_bytes(&self) -> u64 {
        let measured = self.media.space(&self.dir);
        let measured_bytes = measured.as_ref().unwrap_or(&Space::UNKNOWN).free_bytes;
        let disk_full_at_ms = self.disk_full_at_ms.load(Ordering::Relaxed);
        let since_ms = self.since_opened_ms().saturating_sub(disk_full_at_ms);
        let free_bytes = if disk_full_at_ms > 0 && since_ms < DISK_FULL_VALID_MS {
            // Leave only enough for deletions, and for removing datafiles without live entries:
            // copies would use up the space of both.
            measured_bytes.min(self.deletion_reserve())
        } else {
            measured_bytes
        };
        // Compaction and the removal of history rely on the last successful measurement.
        if measured.is_ok() {
            self.last_free_bytes.store(free_bytes, Ordering::Relaxed);
        }
        free_bytes
    }

    /// Handle a write that found the disk full. If it was a deletion, free what can be recreated;
    /// otherwise the disk would stay full.
    pub(super) fn on_disk_full(&self, writer: &mut ActiveDatafile, deletes: bool) {
        self.disk_full_at_ms
            .store(self.since_opened_ms(), Ordering::Relaxed);
        self.free_bytes();
        if deletes {
            self.free_last_space(writer);
        }
    }

    /// Free bytes, counted as if the copies that compaction is making did not exist. The check
    /// whether to wait counts fewer copies than the check that rejects; otherwise a SET could pass
    /// the first and be rejected by the second.
    fn free_for_sets(&self, copied_bytes: &AtomicU64) -> u64 {
        loop {
            let copied = copied_bytes.load(Ordering::Acquire);
            let free = self.free_bytes();
            // Both values must be from the same moment, so the measurement must not be delayed
            // past the second load.
            fence(Ordering::Acquire);
            if copied_bytes.load(Ordering::Acquire) == copied {
                return free + copied.min(self.datafile_bytes);
            }
        }
    }

    /// Measure, and check whether less than the reserve and this many datafiles is free.
    pub(super) fn is_low_on_space(&self, datafiles: u64) -> bool {
        self.free_bytes() < self.reserve_bytes + self.datafile_bytes.saturating_mul(datafiles)
    }

    /// Whether the last measurement found so little space that all garbage must be removed.
    pub(super) fn was_low_on_space(&self) -> bool {
        // The requested bytes already include the reserve.
        let wanted = self.requested_bytes.load(Ordering::Relaxed);
        let least = self.reserve_bytes + self.datafile_bytes.saturating_mul(LOW_SPACE_DATAFILES);
        self.last_free_bytes.load(Ordering::Relaxed) <= least.max(wanted)
    }

    /// Whether the last measurement found enough space to copy this many bytes and still leave the reserve for
    /// deletions.
    pub(super) fn had_space_to_copy(&self, bytes: u64) -> bool {
        let free = self.last_free_bytes.load(Ordering::Relaxed);
        // A datafile without live entries is removed without copying.
        bytes == 0 || bytes + OUTPUT_BYTES + self.deletion_reserve() <= free
    }

    /// See [`super::Namespace::overdrawn_bytes`].
    pub(super) fn overdrawn_bytes(&self) -> u64 {
        let free = self.free_for_sets(&self.copied_bytes);
        let copy_bytes = live_bytes_max(self.datafile_bytes);
        match copy_bytes + OUTPUT_BYTES + self.deletion_reserve() <= free {
            true => self.reserve_bytes.saturating_sub(free),
            // Only a datafile without live entries can go. A run of deleted entries of this size contains one.
            false => self.reserve_bytes.max(2 * self.datafile_bytes),
        }
    }

    /// Space that compaction leaves for deletions.
    fn deletion_reserve(&self) -> u64 {
        (self.reserve_bytes - self.datafile_bytes) / 2
    }

    /// True if the operations fit. Deletions may use the whole reserve.
    fn has_space_for(&self, operations: &[WriteOperation]) -> bool {
        let needed = self.needed_for(operations);
        self.last_free_bytes.load(Ordering::Relaxed) > needed + PLENTY_BYTES
            || self.free_for_sets(&self.written_copy_bytes) > needed
    }

    /// Free space required to carry out the operations.
    fn needed_for(&self, operations: &[WriteOperation]) -> u64 {
        let sets =
            |operation: &&WriteOperation| matches!(operation.action, WriteAction::Set { .. });
        let bytes: usize = operations
            .iter()
            .filter(sets)
            .map(WriteOperation::bytes)
            .sum();
        let reserve = match bytes {
            0 => (self.reserve_bytes - self.datafile_bytes) / 4,
            _ => self.reserve_bytes,
        };
        // Allow 512 bytes per operation for the entry header and padding.
        reserve + (bytes + operations.len() * 512) as u64
    }
}

impl NamespaceInner {
    /// Append operations as soon as there is space for them, or reject them if there will be none.
    ///
    /// If a filesystem does not report its size, copies made by compaction can briefly use up the
    /// disk. Deletions are retried in that case.
    pub(super) fn stage_with_space(self: &Arc<Self>, operations: &[WriteOperation]) -> StagedBatch {
        self.wait_for_space(operations);
        let until = Instant::now() + SPACE_WAIT_MAX;
        loop {
            let compacts = self.maintenance.is_running();
            let staged = self.store.stage(operations, &self.settings, unix_seconds());
            let is_low = self.store.was_low_on_space();
            self.store.needs_space.store(is_low, Ordering::Relaxed);
            if !compacts || !staged.lacked_space_to_delete(operations) || Instant::now() > until {
                return staged;
            }
            self.maintenance
                .pause(RECHECK_INTERVAL, &|| !self.is_closing());
        }
    }

    /// Wait while compaction may still free the space that the operations need.
    fn wait_for_space(self: &Arc<Self>, operations: &[WriteOperation]) {
        if self.store.has_space_for(operations) {
            return;
        }
        // A value larger than a datafile needs more space than is usually kept free.
        let wanted = self.store.needed_for(operations);
        self.store.requested_bytes.store(wanted, Ordering::Relaxed);
        self.store.needs_space.store(true, Ordering::Relaxed);
        self.start_maintenance();
        let others = self.ask_others_for_space();
        let should_wait = || {
            let others_compact = || others.iter().any(|other| other.maintenance.is_running());
            !self.is_closing()
                && (self.maintenance.is_running() || others_compact())
                && !self.store.has_space_for(operations)
        };
        let until = Instant::now() + SPACE_WAIT_MAX;
        let wait = || {
            while should_wait() && Instant::now() < until {
                self.maintenance.pause(RECHECK_INTERVAL, &should_wait);
            }
        };
        wait();
        // A thread that was already running may have decided to end before this space was needed.
        self.start_maintenance();
        wait();
        self.store.requested_bytes.store(0, Ordering::Relaxed);
    }
}
