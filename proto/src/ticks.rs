//! Lets the periodic checks of a process share their wake-ups.
//!
//! Waking a thread costs far more than a typical check. Loops that wait with [`next_tick`] wake at common multiples of
//! their periods. The ticks also lie on the borders of the slots of tokio's timer wheel: a timer within a slot wakes
//! the runtime twice, at the border and when it is due.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Width of a slot on the second level of tokio's timer wheel.
const SLOT_MS: u64 = 64;

/// Period of the checks that go on while a process is idle. A single one with a shorter period would double its
/// wake-ups, and longer periods should be multiples of this one.
const IDLE_PERIOD: Duration = Duration::from_secs(2);

static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Starts the common ticks. Call it right before the runtime is built, because the timer wheel counts from then.
pub fn start() {
    ORIGIN.get_or_init(Instant::now);
}

/// Waits for the next of the ticks that are about `period` apart; a second becomes 1,024 ms. The wait may be very
/// short, so it is no pause between retries. Without [`start`], as in simulations, it lasts exactly `period`.
pub fn next_tick(period: Duration) -> tokio::time::Sleep {
    match ORIGIN.get() {
        Some(origin) => {
            tokio::time::sleep_until((*origin + tick_after(origin.elapsed(), period)).into())
        }
        None => tokio::time::sleep(period),
    }
}

/// Waits for the next of the ticks that an idle process has anyway. They are about two seconds apart.
#[doc(hidden)]
pub fn next_idle_tick() -> tokio::time::Sleep {
    next_tick(IDLE_PERIOD)
}

/// Delays a deadline that is more than a second away by up to 64 ms, to the border of a slot.
#[doc(hidden)]
pub fn round_up(deadline: tokio::time::Instant) -> tokio::time::Instant {
    let is_far = || deadline > tokio::time::Instant::now() + Duration::from_secs(1);
    match ORIGIN.get().filter(|_| is_far()) {
        Some(origin) => {
            let since_origin = deadline.into_std().saturating_duration_since(*origin);
            (*origin + tick_after(since_origin, Duration::from_millis(SLOT_MS))).into()
        }
        None => deadline,
    }
}

/// Waits for at most `pause`. A long wait ends up to 64 ms earlier, at the border of a slot.
#[doc(hidden)]
pub fn sleep_at_most(pause: Duration) -> tokio::time::Sleep {
    let slot = Duration::from_millis(SLOT_MS);
    match ORIGIN.get().filter(|_| pause > 2 * slot) {
        Some(origin) => {
            let border = tick_after(origin.elapsed() + pause.saturating_sub(slot), slot);
            tokio::time::sleep_until((*origin + border).into())
        }
        None => tokio::time::sleep(pause),
    }
}

/// Returns the first tick after `now`. Both count from the origin.
fn tick_after(now: Duration, period: Duration) -> Duration {
    let slots = crate::clock::millis(period).saturating_mul(1_024) / 1_000 / SLOT_MS;
    let period_ms = slots.max(1) * SLOT_MS;
    Duration::from_millis((crate::clock::millis(now) / period_ms + 1) * period_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loops_with_different_periods_wake_together_and_never_spin() {
        let ms = Duration::from_millis;
        for period in [500, 1_000, 2_000] {
            assert_eq!(tick_after(ms(1_600), ms(period)), ms(2_048));
        }
        assert_eq!(tick_after(ms(2_048), ms(1_000)), ms(3_072));
        assert_eq!(tick_after(ms(64), Duration::ZERO), ms(128));
    }
}
