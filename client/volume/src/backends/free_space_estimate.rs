//! Free space of one backend: what its agent last measured, minus what this client has stored since.
//!
//! ```text
//! -- stored --|-- stored --|-- stored --> time
//!          measured     received
//!              '-- age ----'   subtracted: everything stored from `measured` on
//! ```
//! A measurement is older than the answer that carries it, because metad keeps it until it is asked. What was stored at
//! about the time of the measurement is subtracted although it may be included. Too low an estimate refuses, for a
//! second, a write that would have fitted; too high an estimate acknowledges a write that never fits.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Longest time that a heartbeat normally takes from an agent to metad. The age that metad reports does not include it.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_millis(500);
/// The age that is assumed for measurements from older versions of metad, which report none. It is the default
/// heartbeat interval plus the longest time an agent waits for its backends.
const AGE_IF_UNKNOWN: Duration = Duration::from_secs(4);
/// Bytes stored within this time share one entry. The step grows when there are too many entries.
const STEP: Duration = Duration::from_millis(50);
/// Limit on the number of entries. At the limit, neighbouring entries are merged and the step doubles.
const ENTRIES_MAX: usize = 64;

/// Bytes stored between two moments.
#[derive(Debug, Clone, Copy)]
struct StoredBytes {
    first: Instant,
    last: Instant,
    bytes: u64,
}

/// Last measured free space and what was stored since.
#[derive(Debug)]
pub(super) struct FreeSpaceEstimate {
    free_bytes: Option<u64>,
    /// The part of the free bytes that contents leave to journals and checkpoints.
    pub(super) names_reserve_bytes: u64,
    /// The earliest time at which `free_bytes` may have been measured.
    measured: Option<Instant>,
    /// The bytes that were stored since the measurement, oldest first.
    stored: VecDeque<StoredBytes>,
    step: Duration,
}

impl Default for FreeSpaceEstimate {
    fn default() -> Self {
        Self {
            free_bytes: None,
            names_reserve_bytes: 0,
            measured: None,
            stored: VecDeque::new(),
            step: STEP,
        }
    }
}

impl FreeSpaceEstimate {
    /// Records a new measurement. It was `age` old when metad answered the request that was sent at `requested`.
    pub(super) fn update(&mut self, free_bytes: u64, age: Option<Duration>, requested: Instant) {
        self.free_bytes = Some(free_bytes);
        let age = age
            .unwrap_or(AGE_IF_UNKNOWN)
            .saturating_add(HEARTBEAT_DELAY_MAX);
        let Some(measured) = requested.checked_sub(age) else {
            return;
        };
        self.measured = Some(measured);
        while self.stored.front().is_some_and(|old| old.last < measured) {
            self.stored.pop_front();
        }
        if self.stored.is_empty() {
            self.step = STEP;
        }
    }

    /// Whether the measurement may be from before this time.
    pub(super) fn is_older_than(&self, time: Instant) -> bool {
        self.measured.is_none_or(|measured| measured < time)
    }

    /// Subtracts bytes that were just stored.
    pub(super) fn add_stored(&mut self, bytes: u64, now: Instant) {
        if let Some(newest) = self.stored.back_mut()
            && now.saturating_duration_since(newest.first) < self.step
        {
            newest.last = now;
            newest.bytes = newest.bytes.saturating_add(bytes);
            return;
        }
        if self.stored.len() == ENTRIES_MAX {
            self.merge_pairs();
        }
        self.stored.push_back(StoredBytes {
            first: now,
            last: now,
            bytes,
        });
    }

    /// Merges pairs of neighbours. A merged entry is subtracted for as long as its younger half would be.
    fn merge_pairs(&mut self) {
        self.step = self.step.saturating_mul(2);
        let pairs = self.stored.make_contiguous().chunks(2);
        let merged = pairs.map(|pair| StoredBytes {
            first: pair[0].first,
            last: pair[pair.len() - 1].last,
            bytes: pair
                .iter()
                .fold(0, |sum, one| sum.saturating_add(one.bytes)),
        });
        self.stored = merged.collect();
    }

    /// Bytes that can still be stored; `None` before the first measurement.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        let stored = self
            .stored
            .iter()
            .fold(0u64, |sum, one| sum.saturating_add(one.bytes));
        Some(self.free_bytes?.saturating_sub(stored))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// A client stored three datafiles between two heartbeats. The reported free space was from before, and a write was
    /// acknowledged that never fitted.
    #[test]
    fn bytes_stored_after_a_measurement_are_subtracted() {
        let begin = Instant::now();
        let mut estimate = FreeSpaceEstimate::default();
        estimate.add_stored(7, begin);
        assert_eq!(estimate.free_bytes(), None, "no measurement yet");
        estimate.update(1_000, Some(ms(900)), begin + ms(100));
        assert_eq!(
            estimate.free_bytes(),
            Some(993),
            "stored after it was measured"
        );
        estimate.add_stored(100, begin + ms(2_000));
        estimate.add_stored(10, begin + ms(2_300));
        assert_eq!(estimate.free_bytes(), Some(883));
        estimate.update(990, Some(ms(300)), begin + ms(2_700));
        assert_eq!(estimate.free_bytes(), Some(880), "the 7 are in it");
        estimate.update(990, Some(ms(0)), begin + ms(2_700));
        assert_eq!(estimate.free_bytes(), Some(980), "and the 100");
        estimate.update(880, Some(ms(0)), begin + ms(9_000));
        assert_eq!(estimate.free_bytes(), Some(880), "all are in it");
        estimate.add_stored(881, begin + ms(9_000));
        assert_eq!(estimate.free_bytes(), Some(0));
    }

    #[test]
    fn a_measurement_without_an_age_counts_as_old() {
        let begin = Instant::now();
        let mut estimate = FreeSpaceEstimate::default();
        estimate.add_stored(10, begin);
        estimate.update(100, None, begin + AGE_IF_UNKNOWN);
        assert_eq!(estimate.free_bytes(), Some(90));
        estimate.update(
            100,
            None,
            begin + AGE_IF_UNKNOWN + HEARTBEAT_DELAY_MAX + ms(1),
        );
        assert_eq!(estimate.free_bytes(), Some(100));
    }

    #[derive(Debug, Clone, Copy)]
    enum Event {
        Note { bytes: u64 },
        Hear { age_ms: u64 },
    }

    fn event() -> impl Strategy<Value = (u64, Event)> {
        let note = (1u64..1_000).prop_map(|bytes| Event::Note { bytes });
        let hear = (0u64..20_000).prop_map(|age_ms| Event::Hear { age_ms });
        (0u64..400, prop_oneof![20 => note, 1 => hear])
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        /// Compares with a model that keeps every single store for ever.
        #[test]
        fn estimates_are_never_too_high_and_entries_are_bounded(events in prop::collection::vec(event(), 1..600)) {
            const FREE: u64 = 1 << 40;
            let mut now = Instant::now() + ms(3_600_000);
            let mut estimate = FreeSpaceEstimate::default();
            let mut all = Vec::new();
            let mut measured = None;
            for (pause_ms, event) in events {
                now += ms(pause_ms);
                match event {
                    Event::Note { bytes } => {
                        estimate.add_stored(bytes, now);
                        all.push((now, bytes));
                    }
                    Event::Hear { age_ms } => {
                        estimate.update(FREE, Some(ms(age_ms)), now);
                        // metad never returns a measurement older than one it returned before.
                        measured = measured.max(Some(now - ms(age_ms) - HEARTBEAT_DELAY_MAX));
                    }
                }
                prop_assert!(estimate.stored.len() <= ENTRIES_MAX);
                let Some(measured) = measured else {
                    prop_assert_eq!(estimate.free_bytes(), None);
                    continue;
                };
                let since = all.iter().filter(|(at, _)| *at >= measured);
                let least: u64 = since.map(|(_, bytes)| bytes).sum();
                let most: u64 = all.iter().map(|(_, bytes)| bytes).sum();
                let off = FREE - estimate.free_bytes().expect("there was a measurement");
                prop_assert!((least..=most).contains(&off), "{} of {}..={}", off, least, most);
            }
            // Entries older than a measurement disappear, however coarse they have become.
            estimate.update(FREE, Some(ms(0)), now + ms(60_000));
            prop_assert_eq!(estimate.free_bytes(), Some(FREE));
            prop_assert_eq!(estimate.step, STEP);
        }
    }
}
