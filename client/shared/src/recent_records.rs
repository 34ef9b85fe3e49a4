//! The newest journal records of this mount. The leader sends records from here, and every mount keeps them, so that as
//! a new leader it can bring the other mounts up to date at once.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// The limit on the memory of the records. A mount that lags further behind reads the tail.
const BYTES_MAX: usize = 16 << 20;
/// The memory that a record takes besides its bytes.
const OVERHEAD_BYTES: usize = 64;
/// The size at which a message of records is complete.
const MESSAGE_BYTES: usize = 32 << 10;

#[derive(Debug, Default)]
struct Records {
    /// The number of the first record.
    first: u64,
    records: VecDeque<Bytes>,
    bytes: usize,
}

/// Consecutive records that end with the newest operation.
#[derive(Debug, Default)]
pub(crate) struct RecentRecords {
    records: Mutex<Records>,
}

impl RecentRecords {
    pub(crate) fn push(&self, sequence: u64, record: &[u8]) {
        let mut known = self.records.lock();
        if sequence != known.first + known.records.len() as u64 {
            *known = Records {
                first: sequence,
                ..Records::default()
            };
        }
        known.records.push_back(Bytes::copy_from_slice(record));
        known.bytes += record.len() + OVERHEAD_BYTES;
        while known.bytes > BYTES_MAX
            && let Some(oldest) = known.records.pop_front()
        {
            known.first += 1;
            known.bytes -= oldest.len() + OVERHEAD_BYTES;
        }
    }

    /// Returns the number of the newest record, or 0.
    pub(crate) fn newest(&self) -> u64 {
        let known = self.records.lock();
        (known.first + known.records.len() as u64).saturating_sub(1)
    }

    /// Returns the records for one message, with the number of the first. They begin with the oldest record after
    /// `sequence` that is still here.
    pub(crate) fn after(&self, sequence: u64) -> Option<(u64, Vec<Bytes>)> {
        let known = self.records.lock();
        let first = known.first.max(sequence + 1);
        let skipped = usize::try_from(first - known.first)
            .ok()
            .filter(|skipped| *skipped < known.records.len())?;
        let mut bytes = 0;
        let fitting = known.records.range(skipped..).take_while(|record| {
            let has_room = bytes < MESSAGE_BYTES;
            bytes += record.len();
            has_room
        });
        Some((first, fitting.cloned().collect()))
    }
}
