//! The position of a sequential reader, which tells the fetcher how soon each byte of its read-ahead is needed.

use parking_lot::Mutex;
use qsfs_types::clock::millis;
use std::time::Instant;

/// For every millisecond that a reader pauses, its read-ahead data counts as this many bytes further away. A reader
/// that has stopped therefore yields its read-ahead memory to other readers.
const PAUSE_BYTES_PER_MS: u64 = 256;

/// Where a program is in a file that it reads sequentially. Dropping it ends the read-ahead for that program.
#[derive(Debug)]
pub struct ReaderPosition(Mutex<LastRead>);

#[derive(Debug, Clone, Copy)]
struct LastRead {
    offset: u64,
    time: Instant,
}

impl ReaderPosition {
    /// Creates the position of a reader that starts at this offset of the file.
    pub fn new(offset: u64, now: Instant) -> Self {
        Self(Mutex::new(LastRead { offset, time: now }))
    }

    /// Notes that the bytes before this offset are no longer needed. The position never moves backwards.
    pub fn advance(&self, offset: u64, now: Instant) {
        let mut last = self.0.lock();
        last.offset = last.offset.max(offset);
        last.time = now;
    }

    /// Returns the distance in bytes from the reader to the offset `end`, plus a penalty for the time since its last
    /// read. Returns `None` if the reader has reached `end`.
    pub fn distance(&self, end: u64, now: Instant) -> Option<u64> {
        let LastRead { offset, time } = *self.0.lock();
        let pause_ms = millis(now - time);
        let ahead = end.checked_sub(offset).filter(|ahead| *ahead > 0)?;
        Some(ahead.saturating_add(pause_ms.saturating_mul(PAUSE_BYTES_PER_MS)))
    }
}
