//! Sizes the entries of the tail by the time that earlier entries took. No I/O.

use std::time::Duration;

/// Sending an entry should take about this long besides the round trip, because a remote `fsync` waits behind it.
const ENTRY_TIME: Duration = Duration::from_millis(400);
const ENTRY_BYTES_MIN: usize = 16 << 10;
const ENTRY_BYTES_FIRST: usize = 64 << 10;
const ENTRY_BYTES_MAX: usize = 2 << 20;
/// What the tail cannot send in this time is left to the push, which sends fewer bytes.
const BACKLOG_TIME_MAX: Duration = Duration::from_secs(5);

pub(super) struct TailPace {
    entry_bytes: usize,
    /// The rate of the last entry of full size, if that entry used the link fully.
    bytes_per_s: Option<f64>,
}

impl Default for TailPace {
    fn default() -> Self {
        Self {
            entry_bytes: ENTRY_BYTES_FIRST,
            bytes_per_s: None,
        }
    }
}

impl TailPace {
    /// The size of the next entry.
    pub(super) const fn entry_bytes(&self) -> usize {
        self.entry_bytes
    }

    /// Returns the limit on the unsent bytes of a datafile that the tail should still send itself. A larger backlog is
    /// left to the push.
    #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
    pub(super) fn backlog_bytes_max(&self) -> u64 {
        let bytes = |rate| (rate * BACKLOG_TIME_MAX.as_secs_f64()) as u64;
        self.bytes_per_s.map_or(u64::MAX, bytes)
    }

    /// Adjusts the entry size after the backends of the tail took `time` to store an entry. `allowed` is the time that
    /// the entry may take at the user's rate limit for the tail.
    pub(super) fn note(
        &mut self,
        bytes: usize,
        time: Duration,
        allowed: Duration,
        round_trip: Duration,
    ) {
        let is_full = bytes >= self.entry_bytes;
        let size_before = self.entry_bytes;
        // On a long path, larger entries are the only way to use the link.
        let goal = ENTRY_TIME + round_trip * 4;
        if time.max(allowed) > 2 * goal {
            self.entry_bytes = (self.entry_bytes / 4).max(ENTRY_BYTES_MIN);
        } else if is_full && time.max(allowed) < goal / 4 {
            self.entry_bytes = (self.entry_bytes * 4).min(ENTRY_BYTES_MAX);
        } else if is_full && time.max(allowed) < goal {
            self.entry_bytes = (self.entry_bytes * 2).min(ENTRY_BYTES_MAX);
        }
        if is_full {
            let is_limit = self.entry_bytes <= size_before;
            self.bytes_per_s = is_limit.then(|| bytes as f64 / time.as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, TailPace};

    /// The pace after some entries over a link with this rate for each copy.
    fn settled(bytes_per_s: f64, round_trip_ms: u64) -> TailPace {
        let mut pace = TailPace::default();
        let round_trip = Duration::from_millis(round_trip_ms);
        for _ in 0..8 {
            let bytes = pace.entry_bytes();
            let time = round_trip + Duration::from_secs_f64(bytes as f64 / bytes_per_s);
            pace.note(bytes, time, Duration::ZERO, round_trip);
        }
        pace
    }

    #[test]
    fn a_slow_link_gets_small_entries_and_leaves_large_writes_to_the_push() {
        assert_eq!(TailPace::default().backlog_bytes_max(), u64::MAX);
        let home = settled(600e3, 40);
        assert_eq!(home.entry_bytes(), 512 << 10);
        assert!((2_500_000..3_000_000).contains(&home.backlog_bytes_max()));
        assert_eq!(settled(10e3, 40).entry_bytes(), 16 << 10);
    }

    #[test]
    fn a_long_round_trip_does_not_keep_entries_small() {
        assert_eq!(settled(10e6, 600).entry_bytes(), 2 << 20);
        assert!(settled(200e6, 0).backlog_bytes_max() > 64 << 20);
    }
}
