//! Sums up the errors and the pace of a disk for heartbeats. metad decides whether they deserve a finding.
//!
//! The history is only in memory, and its summary stays the same while the disk is idle, until entries expire.

use qsfs_proto::clock::millis;
use qsfs_proto::internal::DiskCondition;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const REMEMBERED_FOR: Duration = Duration::from_secs(30 * 24 * 3_600);
/// Errors within this time after the first error of a failure belong to that failure.
const BURST: Duration = Duration::from_secs(30);
const FAILURES_MAX: usize = 1_000;
/// A *round* has at least this length and this many requests. Only its median counts, which hides single pauses.
const ROUND_MIN: Duration = Duration::from_secs(60);
const ROUND_REQUESTS_MIN: usize = 16;
const ROUND_REQUESTS_MAX: usize = 4_096;
/// The rounds that are kept. The best tenth of them decides, because a shingled disk can be slow for many minutes.
const ROUNDS: usize = 30;

/// The recent failures and rounds of one disk, each with the oldest first.
#[derive(Default)]
pub(super) struct DiskHistory {
    failures: VecDeque<Instant>,
    last_error: String,
    /// Whether no health check has succeeded since the last error.
    is_failing: bool,
    /// The end and the median of each round.
    rounds: VecDeque<(Instant, Duration)>,
    /// The start and the times of the round that is not complete yet.
    open_round: Option<(Instant, Vec<Duration>)>,
}

impl DiskHistory {
    pub(super) fn note_error(&mut self, error: String, now: Instant) {
        let is_in_burst = self
            .failures
            .back()
            .is_some_and(|began| now < *began + BURST);
        if std::mem::replace(&mut self.is_failing, true) || is_in_burst {
            return;
        }
        if self.failures.len() == FAILURES_MAX {
            self.failures.pop_front();
        }
        self.failures.push_back(now);
        self.last_error = error;
    }

    pub(super) const fn note_healthy(&mut self) {
        self.is_failing = false;
    }

    pub(super) fn note_requests(&mut self, new_times: &[Duration], now: Instant) {
        if new_times.is_empty() {
            return;
        }
        let (began, times) = self.open_round.get_or_insert((now, Vec::new()));
        times.extend(new_times);
        times.truncate(ROUND_REQUESTS_MAX);
        if now < *began + ROUND_MIN || times.len() < ROUND_REQUESTS_MIN {
            return;
        }
        times.sort_unstable();
        if self.rounds.len() == ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back((now, times[times.len() / 2]));
        self.open_round = None;
    }

    /// Returns `None` if there is nothing to report.
    pub(super) fn summary(&mut self, now: Instant) -> Option<DiskCondition> {
        self.failures.retain(|at| now < *at + REMEMBERED_FOR);
        self.rounds.retain(|(at, _)| now < *at + REMEMBERED_FOR);
        if self.failures.is_empty() {
            self.last_error.clear();
        }
        let mut medians: Vec<_> = self.rounds.iter().map(|(_, median)| *median).collect();
        medians.sort_unstable();
        let health = DiskCondition {
            failures: u32::try_from(self.failures.len()).unwrap_or(u32::MAX),
            last_error: self.last_error.clone(),
            request_ms: medians
                .get(medians.len() / 10)
                .map_or(0, |time| millis(*time).max(1)),
            is_sustained: medians.len() == ROUNDS,
        };
        (health != DiskCondition::default()).then_some(health)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_burst_of_errors_and_an_outage_count_once_each_and_expire() {
        let mut history = DiskHistory::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for second in 0..10 {
            history.note_error("burst".into(), at(second));
            history.note_healthy();
        }
        for second in 100..1_000 {
            history.note_error("outage".into(), at(second));
        }
        assert_eq!(history.summary(at(1_000)).unwrap().failures, 2);
        history.note_healthy();
        history.note_error("again".into(), at(2_000));
        assert!(history.summary(at(2_000)).unwrap().fails_repeatedly());
        assert_eq!(history.summary(at(2_000) + REMEMBERED_FOR), None);
    }

    /// Returns the pace of a disk that works without a break. `request_ms` gets the minute and the request's number.
    fn pace_after(minutes: u64, request_ms: impl Fn(u64, u64) -> u64) -> (u64, bool) {
        let mut history = DiskHistory::default();
        let start = Instant::now();
        let mut worked = Duration::ZERO;
        let mut number = 0;
        while worked.as_secs() / 60 < minutes {
            let took = Duration::from_millis(request_ms(worked.as_secs() / 60, number));
            worked += took;
            number += 1;
            history.note_requests(&[took], start + worked);
        }
        let health = history.summary(start + worked).unwrap();
        (health.request_ms, health.is_sustained)
    }

    #[test]
    fn a_disk_is_slow_only_while_it_stays_slow() {
        assert_eq!(pace_after(20, |_, _| 900), (900, false));
        assert_eq!(pace_after(35, |_, _| 900), (900, true));
        let recovers = |minute, _| if minute < 60 { 900 } else { 40 };
        assert_eq!(pace_after(66, recovers), (40, true));
    }

    #[test]
    fn the_pauses_of_a_shingled_disk_do_not_count() {
        let stalls = |_, number| if number % 4 == 0 { 10_000 } else { 40 };
        assert_eq!(pace_after(120, stalls), (40, true));
        let cleans_its_cache = |minute, _| if minute % 25 < 20 { 2_000 } else { 40 };
        assert_eq!(pace_after(120, cleans_its_cache), (40, true));
    }
}
