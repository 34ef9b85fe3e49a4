//! Makes deadlines follow the measured round trip.
//!
//! Every deadline between QSFS processes is a constant that suits a fast network, plus an *allowance* for the link. The
//! allowance is zero up to a round trip of 50 ms. Above that it is six times the excess: time for a request and its
//! answer, and for TCP to repeat a lost packet twice. The longest recent round trip counts, so that the allowance rises
//! as fast as a router's queue fills.

use crate::ticks::round_up;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The constant deadlines already include a round trip of this length.
const FAST_ROUND_TRIP: Duration = Duration::from_millis(50);
/// Longest round trip that is taken into account: 600 ms of distance, and a full buffer of 2 s in each direction.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// The allowance is this multiple of the part of the round trip that exceeds `FAST_ROUND_TRIP`.
const ROUND_TRIPS: u32 = 6;
/// A sample stays in the peak for one to two periods of this length. Without newer samples it stays longer.
const PERIOD: Duration = Duration::from_secs(8);
/// A peak is dropped early after this many consecutive samples far below it. Such a peak came from a peer that was
/// stopped or cut off, or from a queue that is gone.
const DISPROVING_SAMPLES: u8 = 3;
/// A sample counts as far below the peak if the peak is more than this many times as long.
const FAR_BELOW: u32 = 8;
/// Without a new sample for this time, nothing is known about the link.
const KNOWLEDGE_LIFE: Duration = Duration::from_secs(60);

/// The time that is added to a deadline on a link with this round trip.
pub fn allowance_for(round_trip: Duration) -> Duration {
    let counted = round_trip.min(ROUND_TRIP_MAX);
    counted.saturating_sub(FAST_ROUND_TRIP) * ROUND_TRIPS
}

/// The longest recent sample of a delay. The peak does not fall as soon as samples stop, because it is needed most
/// during silence.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecentPeak {
    /// Start of the current period.
    since: Option<Instant>,
    current: Duration,
    previous: Duration,
}

impl RecentPeak {
    /// Adds a sample that was taken at `now`.
    pub fn record(&mut self, sample: Duration, now: Instant) {
        if self.since.is_none_or(|since| now >= since + PERIOD) {
            self.previous = self.current.min(self.get(now));
            (self.since, self.current) = (Some(now), Duration::ZERO);
        }
        self.current = self.current.max(sample);
    }

    /// The peak; zero without recent samples.
    pub fn get(&self, now: Instant) -> Duration {
        match self.since {
            Some(since) if now < since + KNOWLEDGE_LIFE => self.current.max(self.previous),
            _ => Duration::ZERO,
        }
    }
}

/// The measured round trip to one peer. Clones share the measurements.
#[derive(Debug, Clone, Default)]
pub struct RoundTrip(Arc<Mutex<Samples>>);

#[derive(Debug, Default)]
struct Samples {
    peak: RecentPeak,
    /// The newest samples that were all far below the peak: their number, and their own peak.
    low: (u8, RecentPeak),
}

impl RoundTrip {
    /// Adds a measurement.
    pub fn record(&self, sample: Duration) {
        let (mut samples, now) = (self.lock(), Instant::now());
        samples.peak.record(sample, now);
        let (count, mut low_peak) = std::mem::take(&mut samples.low);
        if sample * FAR_BELOW < samples.peak.get(now) {
            low_peak.record(sample, now);
            match count + 1 {
                DISPROVING_SAMPLES => samples.peak = low_peak,
                count => samples.low = (count, low_peak),
            }
        }
    }

    /// Whether the newest sample was far below the estimate, so that a few more may end the allowance.
    pub fn is_in_doubt(&self) -> bool {
        !self.allowance().is_zero() && self.lock().low.0 > 0
    }

    /// Adds the duration of a call that may include work of the peer. Such a sample can only lower the estimate.
    pub(crate) fn record_at_most(&self, bound: Duration) {
        self.record(bound.min(self.longest()));
    }

    /// The longest recent round trip; zero if none is known.
    pub fn longest(&self) -> Duration {
        self.lock().peak.get(Instant::now()).min(ROUND_TRIP_MAX)
    }

    /// The time to add to a deadline for this peer.
    pub fn allowance(&self) -> Duration {
        allowance_for(self.longest())
    }

    /// Waits for `future` for `limit` plus the allowance, which may grow meanwhile. `None` means that the time is over.
    pub async fn within<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        let began = Instant::now();
        until(|| began + limit + self.allowance(), future).await
    }

    fn lock(&self) -> MutexGuard<'_, Samples> {
        // A panic under the lock cannot leave the state inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits for `future` until a deadline that may move later meanwhile. `None` means that the deadline has passed.
pub(crate) async fn until<T>(
    deadline: impl Fn() -> Instant,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = pin!(future);
    loop {
        match timeout_at(round_up(deadline()), &mut future).await {
            Ok(output) => return Some(output),
            Err(_) if deadline() <= Instant::now() => return None,
            Err(_) => {}
        }
    }
}

/// Sleeps until a time that may move later meanwhile.
pub(crate) async fn sleep_until_moving(time: impl Fn() -> Instant) {
    until(time, std::future::pending::<()>()).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::{ProptestConfig, prop_assert, proptest};
    use proptest::test_runner::RngSeed;

    #[test]
    fn a_fast_network_gets_no_allowance_and_a_slow_one_a_limited_one() {
        let of = |ms| allowance_for(Duration::from_millis(ms)).as_millis();
        assert_eq!(
            [0, 10, 50, 200, 600, 5_000, 60_000].map(of),
            [0, 0, 0, 900, 3_300, 29_700, 29_700]
        );
    }

    #[test]
    fn one_stall_does_not_make_a_fast_network_slow_for_long() {
        let round_trip = RoundTrip::default();
        let after = |ms| {
            round_trip.record(Duration::from_millis(ms));
            (round_trip.longest().as_millis(), round_trip.is_in_doubt())
        };
        let stall = [2, 3_000, 2, 4, 3].map(after);
        assert_eq!(
            stall,
            [
                (2, false),
                (3_000, false),
                (3_000, true),
                (3_000, true),
                (4, false)
            ]
        );
        // A queue that shrinks may grow again.
        assert_eq!([2_000, 900, 40, 700, 40, 40].map(after)[5], (2_000, true));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

        /// Compared with a list of all samples, which arrive at most four seconds apart.
        #[test]
        fn the_peak_covers_recent_samples_and_forgets_old_ones(
            steps in proptest::collection::vec((0_u64..4_000, 0_u64..3_000), 1..200),
        ) {
            let mut now = Instant::now();
            let mut peak = RecentPeak::default();
            let mut all = Vec::new();
            for (pause_ms, sample_ms) in steps {
                now += Duration::from_millis(pause_ms);
                peak.record(Duration::from_millis(sample_ms), now);
                all.push((now, Duration::from_millis(sample_ms)));
                let longest_within = |age: Duration| {
                    let recent = all.iter().filter(|(at, _)| now - *at < age);
                    recent.map(|(_, sample)| *sample).max().unwrap_or_default()
                };
                prop_assert!(peak.get(now) >= longest_within(PERIOD));
                prop_assert!(peak.get(now) <= longest_within(PERIOD * 3));
                prop_assert!(peak.get(now + PERIOD * 4) == peak.get(now));
                prop_assert!(peak.get(now + KNOWLEDGE_LIFE).is_zero());
            }
        }
    }
}
