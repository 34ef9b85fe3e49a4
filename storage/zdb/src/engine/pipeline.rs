//! Batches that were appended and wait for their sync. Further batches are appended meanwhile, and
//! one sync serves all that wait.
//!
//! ```text
//! commit thread: append 1 | append 2 | append 3 | append 4 ...        in this order
//! sync thread:              sync 1 ........ | sync 2 3 .......        in this order; answers follow the sync
//! ```
//!
//! A separate sync thread pays off only for large values, where copying takes as long as the disk.

use super::commit::StagedBatch;
use super::disk_pace::DiskPace;
use super::queue::QueuedBatch;
use super::threads::PIPELINED_BYTES;
use parking_lot::{Condvar, Mutex};

/// Limit for batches that were appended but not synced.
const IN_FLIGHT_BATCHES_MAX: usize = 64;

/// A batch, and the outcomes to answer if its sync succeeds.
pub(super) type InFlight = (QueuedBatch, StagedBatch);

#[derive(Default)]
struct PipelineState {
    waiting: Vec<InFlight>,
    /// Totals of the waiting batches and those being synced.
    batches: usize,
    bytes: usize,
    closed: bool,
}

/// Connects the commit thread and the sync thread of a namespace.
#[derive(Default)]
pub(super) struct Pipeline {
    state: Mutex<PipelineState>,
    changed: Condvar,
}

impl Pipeline {
    /// True if a batch was appended but not yet published.
    pub(super) fn is_busy(&self) -> bool {
        self.state.lock().batches > 0
    }

    /// Hand a batch to the sync thread. Waits while the limits are reached.
    pub(super) fn push(&self, batch: QueuedBatch, staged: StagedBatch, bytes_max: usize) {
        let mut state = self.state.lock();
        while state.bytes >= bytes_max || state.batches >= IN_FLIGHT_BATCHES_MAX {
            self.changed.wait(&mut state);
        }
        state.batches += 1;
        state.bytes += staged.bytes();
        state.waiting.push((batch, staged));
        drop(state);
        self.changed.notify_all();
    }

    /// All waiting batches in order; `None` once the pipeline is closed and empty. While large values keep coming, a
    /// slow disk waits for more of them.
    pub(super) fn take(&self, pace: &DiskPace) -> Option<Vec<InFlight>> {
        let mut state = self.state.lock();
        while state.waiting.is_empty() {
            if state.closed {
                return None;
            }
            self.changed.wait(&mut state);
        }
        let (linger, enough_bytes) = (pace.linger(), pace.unsynced_bytes_max() / 4 * 3);
        while !linger.is_zero()
            && !state.closed
            && (PIPELINED_BYTES..enough_bytes as u64).contains(&(state.bytes as u64))
            && state.batches < IN_FLIGHT_BATCHES_MAX
            && !self.changed.wait_for(&mut state, linger).timed_out()
        {}
        Some(std::mem::take(&mut state.waiting))
    }

    /// Record that batches were published or failed.
    pub(super) fn done(&self, batches: usize, bytes: usize) {
        let mut state = self.state.lock();
        state.batches -= batches;
        state.bytes -= bytes;
        drop(state);
        self.changed.notify_all();
    }

    /// Accept no more batches. Those in the pipeline are still processed.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.changed.notify_all();
    }
}
