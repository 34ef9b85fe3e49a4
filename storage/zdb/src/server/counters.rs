//! The counters shown by INFO, starting at zero when the server starts.

use std::sync::atomic::{AtomicU64, Ordering};

/// A monotonic counter.
#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(super) struct ServerCounters {
    /// Accepted connections.
    pub(super) clients: Counter,
    /// Requests with a known command.
    pub(super) executed: Counter,
    /// Requests with an unknown command.
    pub(super) failed: Counter,
    /// Requests rejected for lack of rights.
    pub(super) unauthorized: Counter,
    /// Bytes of values read, and reads that failed because of the disk.
    pub(super) read_bytes: Counter,
    pub(super) read_failed: Counter,
    /// Bytes of values written, and writes that failed because of the disk.
    pub(super) written_bytes: Counter,
    pub(super) write_failed: Counter,
    /// Bytes received from and sent to clients.
    pub(super) received_bytes: Counter,
    pub(super) sent_bytes: Counter,
}

impl ServerCounters {
    /// Count the bytes of a value that was read; `None` if the disk failed.
    pub(super) fn count_read(&self, bytes: Option<usize>) {
        count("read", bytes, &self.read_bytes, &self.read_failed);
    }

    /// Count the bytes of a value that was written; `None` if the disk failed.
    pub(super) fn count_write(&self, bytes: Option<usize>) {
        count("write", bytes, &self.written_bytes, &self.write_failed);
    }
}

fn count(direction: &str, bytes: Option<usize>, total: &Counter, failed: &Counter) {
    if let Some(bytes) = bytes {
        total.add(bytes);
        qsfs_metrics::transferred("zdb", direction, bytes);
    } else {
        failed.add(1);
        qsfs_metrics::disk_errors(direction, 1);
    }
}
