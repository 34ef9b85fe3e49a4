//! The time of the windows. It never goes backwards, and it has the phase of the wall clock, so that all processes
//! empty the queues of a link at the same moment.

use crate::windows::PERIOD;
use std::time::Duration;

/// A smaller difference from the wall clock is ignored. A drain is much longer.
const ERROR_MAX: Duration = Duration::from_millis(100);

/// Follows the wall clock when it is set, and across a suspend, during which the monotonic clock stands still.
#[derive(Debug, Default)]
pub(crate) struct PhaseClock {
    /// What is added to the monotonic time. It only grows.
    offset: Duration,
    /// Whole periods that are added to the wall clock, because it was set back.
    set_back: Duration,
}

impl PhaseClock {
    /// Returns the time for these readings of the monotonic clock and the wall clock.
    pub(crate) fn now(&mut self, monotonic: Duration, unix: Duration) -> Duration {
        let now = monotonic + self.offset;
        let behind = now.saturating_sub(unix + self.set_back + ERROR_MAX);
        if !behind.is_zero() {
            let periods = behind.as_secs() / PERIOD.as_secs() + 1;
            self.set_back += Duration::from_secs(periods * PERIOD.as_secs());
        }
        let ahead = (unix + self.set_back).saturating_sub(now);
        if ahead > ERROR_MAX {
            self.offset += ahead;
        }
        monotonic + self.offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The wall clock was read only at the start, so a laptop drained out of step with all others after a suspend.
    #[test]
    fn the_time_keeps_the_phase_of_a_wall_clock_that_jumps() {
        let mut clock = PhaseClock::default();
        let mut at = |monotonic_ms, unix_ms| {
            let [monotonic, unix] = [monotonic_ms, unix_ms].map(Duration::from_millis);
            clock.now(monotonic, unix).as_millis()
        };
        assert_eq!(at(0, 1_003_000), 1_003_000);
        assert_eq!(at(1_000, 1_003_950), 1_004_000, "a small error");
        assert_eq!(at(2_000, 5_007_000), 5_007_000, "a suspend");
        assert_eq!(at(3_000, 2_001_000), 5_011_000, "the clock is set back");
        assert_eq!(at(4_000, 2_002_000), 5_012_000);
        assert_eq!(at(5_000, 2_102_000), 5_112_000, "another suspend");
    }
}
