//! Leader time: the timestamps of log entries. It follows a wall clock, that of the majority, but never goes back,
//! stands still or jumps within a term.
//!
//! Leases, verdicts and grace periods compare two readings of this time. Setting the wall clock while a node leads must
//! not end all of them at once, or never. Leader time therefore runs at 0.9 to 2 times real speed (to within a second)
//! and approaches the wall clock within these limits.

use crate::environment::WallClock;
use parking_lot::Mutex;
use qsfs_proto::clock::millis;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum and maximum speed relative to real time, in tenths.
const TENTHS: (u64, u64) = (9, 20);
/// Maximum age of the anchor, the earlier reading from which new readings are computed. A new anchor for every reading
/// would lose fractions of milliseconds.
const ANCHOR_MAX: Duration = Duration::from_secs(1);

/// A clock that follows the wall clock at a bounded speed, so that it never jumps or goes back.
#[derive(Debug)]
pub struct LeaderClock {
    wall: Arc<dyn WallClock>,
    state: Mutex<ClockState>,
}

#[derive(Debug, Clone, Copy)]
struct ClockState {
    anchor: Instant,
    anchor_ms: u64,
    last_ms: u64,
}

/// The reading `elapsed` after the anchor, when the wall clock shows `wall_ms`.
fn reading(anchor_ms: u64, elapsed: Duration, wall_ms: u64) -> u64 {
    let elapsed_ms = millis(elapsed);
    let after = |tenths: u64| anchor_ms.saturating_add(elapsed_ms.saturating_mul(tenths) / 10);
    wall_ms.clamp(after(TENTHS.0), after(TENTHS.1))
}

impl LeaderClock {
    /// Starts at the time of the wall clock.
    pub fn new(wall: Arc<dyn WallClock>) -> Self {
        let now_ms = wall.now_ms();
        Self {
            wall,
            state: Mutex::new(ClockState {
                anchor: Instant::now(),
                anchor_ms: now_ms,
                last_ms: now_ms,
            }),
        }
    }

    /// Current leader time, ms since the epoch.
    pub fn now_ms(&self) -> u64 {
        let wall_ms = self.wall.now_ms();
        let mut state = self.state.lock();
        let now = Instant::now();
        let elapsed = now.saturating_duration_since(state.anchor);
        let now_ms = reading(state.anchor_ms, elapsed, wall_ms).max(state.last_ms);
        state.last_ms = now_ms;
        if elapsed >= ANCHOR_MAX {
            (state.anchor, state.anchor_ms) = (now, now_ms);
        }
        now_ms
    }

    /// Starts a term at the time of the wall clock, but not before `log_ms`, the newest time in the log. Otherwise a
    /// leader whose clock is behind would stand still until it caught up.
    pub fn begin_term(&self, log_ms: u64) {
        let now_ms = self.wall.now_ms().max(log_ms);
        *self.state.lock() = ClockState {
            anchor: Instant::now(),
            anchor_ms: now_ms,
            last_ms: now_ms,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::{ProptestConfig, prop_assert, proptest};
    use std::sync::atomic::{AtomicU64, Ordering};

    #[derive(Debug, Default)]
    struct SettableClock(AtomicU64);

    impl WallClock for SettableClock {
        fn now_ms(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        /// Between any two readings leader time runs within its bounds, however the wall clock is set.
        #[test]
        fn it_runs_within_its_bounds_whatever_the_time_of_day_does(
            steps in proptest::collection::vec((0_u64..5_000, -10_000_000_i64..10_000_000, 0..4), 1..60),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .start_paused(true)
                .build()
                .map_err(|error| proptest::test_runner::TestCaseError::fail(error.to_string()))?;
            let readings = runtime.block_on(async {
                let wall = Arc::new(SettableClock(AtomicU64::new(1_000_000_000_000)));
                let clock = LeaderClock::new(wall.clone());
                let began = Instant::now();
                let mut readings = vec![(0, clock.now_ms())];
                for (wait_ms, jump_ms, kind) in steps {
                    tokio::time::advance(Duration::from_millis(wait_ms)).await;
                    wall.0.fetch_add(wait_ms, Ordering::Relaxed);
                    if kind == 0 {
                        let set = wall.0.load(Ordering::Relaxed).saturating_add_signed(jump_ms);
                        wall.0.store(set, Ordering::Relaxed);
                    }
                    let at_ms = millis(began.elapsed());
                    readings.push((at_ms, clock.now_ms()));
                }
                readings
            });
            for (number, (from, before)) in readings.iter().enumerate() {
                for (to, after) in &readings[number..] {
                    let took = to - from;
                    let ran = after - before;
                    // One reading may make up for the age of an anchor, and every new anchor loses a fraction.
                    let slack = 1_102 + took / 1_000;
                    prop_assert!(ran + slack >= took * 9 / 10, "{ran} in {took}");
                    prop_assert!(ran <= took * 2 + slack, "{ran} in {took}");
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn it_nears_the_time_of_day_again_and_a_term_begins_after_the_log() {
        let wall = Arc::new(SettableClock(AtomicU64::new(1_000_000)));
        let clock = LeaderClock::new(wall.clone());
        // The clock is set back: leader time slows down until the clock has caught up.
        wall.0.fetch_sub(600_000, Ordering::Relaxed);
        let mut met = false;
        for _ in 0..7_000 {
            tokio::time::advance(Duration::from_secs(1)).await;
            wall.0.fetch_add(1_000, Ordering::Relaxed);
            met |= clock.now_ms() == wall.0.load(Ordering::Relaxed);
        }
        assert!(met);
        // A leader whose clock is behind the log starts at the log's time and does not stand still.
        let log_ms = wall.0.load(Ordering::Relaxed) + 3_600_000;
        clock.begin_term(log_ms);
        tokio::time::advance(Duration::from_secs(10)).await;
        wall.0.fetch_add(10_000, Ordering::Relaxed);
        assert_eq!(clock.now_ms(), log_ms + 9_000);
    }
}
