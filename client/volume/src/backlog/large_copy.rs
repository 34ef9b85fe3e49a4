//! Tells a large copy from daily work by how much was written lately. Pure: no I/O, no clock.

use std::collections::VecDeque;
use std::time::Duration;

/// A large copy writes this much within [`WINDOW`]. A photo is smaller.
pub(crate) const LARGE_COPY_BYTES: u64 = 8 << 20;
const WINDOW: Duration = Duration::from_secs(5);
/// The copy has ended if it has written less than [`RUNNING_BYTES_MIN`] in this time.
const PAUSE: Duration = Duration::from_millis(800);
const RUNNING_BYTES_MIN: u64 = 256 << 10;
/// Writes within this time are added up.
const STEP: Duration = Duration::from_millis(100);

/// The times and sizes of the latest writes, the newest first.
#[derive(Debug, Default)]
pub(super) struct RecentWrites(VecDeque<(Duration, u64)>);

impl RecentWrites {
    pub(super) fn add(&mut self, now: Duration, bytes: u64) {
        match self.0.front_mut() {
            Some((at, sum)) if now < *at + STEP => *sum += bytes,
            _ => {
                self.0.retain(|(at, _)| now < *at + WINDOW);
                self.0.push_front((now, bytes));
            }
        }
    }

    fn bytes_within(&self, now: Duration, time: Duration) -> u64 {
        self.0
            .iter()
            .take_while(|(at, _)| now < *at + time)
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Whether a large copy runs or has just ended.
    pub(super) fn had_large_copy(&self, now: Duration) -> bool {
        self.bytes_within(now, WINDOW) >= LARGE_COPY_BYTES
    }

    pub(super) fn has_writes(&self, now: Duration) -> bool {
        self.bytes_within(now, WINDOW) > 0
    }

    pub(super) fn is_copying(&self, now: Duration) -> bool {
        self.had_large_copy(now) && self.bytes_within(now, PAUSE) >= RUNNING_BYTES_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn photos_one_by_one_are_no_large_copy_and_a_pause_ends_one() {
        let at = Duration::from_millis;
        for (every_ms, is_large) in [(2_000, false), (500, true), (10, true)] {
            let mut writes = RecentWrites::default();
            (0..=20_000)
                .step_by(every_ms)
                .for_each(|ms| writes.add(at(ms), 2 << 20));
            assert_eq!(writes.is_copying(at(20_100)), is_large);
            writes.add(at(21_000), 100);
            assert!(!writes.is_copying(at(21_000)));
            assert!(writes.0.len() <= 51);
        }
    }
}
