//! A *lane* limits the pieces that all repairs together fetch from one agent at another location.
//!
//! The number of pieces in flight, the *window*, follows the speed of that agent. So few requests wait at a slow agent:
//! other rows can still use another source, and traffic stops soon when repairs are paused.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Minimum number of pieces in flight. With two, the link is not idle while the next request travels.
const WINDOW_MIN: usize = 2;
/// Maximum number of pieces in flight.
const WINDOW_MAX: usize = 32;
/// The window is sized to about as many pieces as the other agent delivers in this time. The time covers several of the
/// longest round trips.
const PIECE_TIME: Duration = Duration::from_secs(2);
/// Time after which an agent that was slow is tried again as if it were fast.
const SLOW_FOR: Duration = Duration::from_secs(60);

/// Returns the new size of the window after a piece took `took` to arrive.
fn next_window(window: usize, took: Duration) -> usize {
    if took > PIECE_TIME {
        (window - 1).max(WINDOW_MIN)
    } else {
        (window + 1).min(WINDOW_MAX)
    }
}

#[derive(Debug)]
struct LaneState {
    window: usize,
    /// When a piece last took longer than [`PIECE_TIME`].
    late_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Lane {
    slots: Semaphore,
    state: Mutex<LaneState>,
}

/// Room for one piece in a lane.
pub(super) struct LaneSlot<'a> {
    lane: &'a Lane,
    permit: SemaphorePermit<'a>,
}

impl Default for Lane {
    fn default() -> Self {
        Self {
            slots: Semaphore::new(WINDOW_MIN),
            state: Mutex::new(LaneState {
                window: WINDOW_MIN,
                late_at: None,
            }),
        }
    }
}

impl Lane {
    /// Waits for room, in the order of arrival.
    pub(super) async fn enter(&self) -> LaneSlot<'_> {
        let permit = self.slots.acquire().await.expect("a lane is never closed");
        LaneSlot { lane: self, permit }
    }

    /// Returns a relative measure of how fast the other agent delivers: the size of the window if a piece was late
    /// recently, and otherwise the maximum.
    pub(super) fn speed(&self) -> usize {
        let state = self.state.lock();
        match state.late_at {
            Some(late_at) if late_at.elapsed() < SLOW_FOR => state.window,
            _ => WINDOW_MAX,
        }
    }
}

impl LaneSlot<'_> {
    /// Frees the slot after a piece has arrived.
    pub(super) fn leave(self, took: Duration) {
        let mut state = self.lane.state.lock();
        let window = next_window(state.window, took);
        if window > state.window {
            self.lane.slots.add_permits(1);
        } else if window < state.window {
            self.permit.forget();
        }
        state.window = window;
        if took > PIECE_TIME {
            state.late_at = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::test_runner::{Config, RngSeed};
    use std::collections::VecDeque;

    proptest::proptest! {
        #![proptest_config(Config { cases: 64, rng_seed: RngSeed::Fixed(31), ..Config::default() })]

        /// The model is a link that serves pieces in order.
        #[test]
        fn the_window_fills_a_link_and_queues_little(piece_s in 0.025..3.0_f64, round_trip_s in 0.0..0.6_f64) {
            const PIECES: u32 = 1_000;
            let (mut window, mut now_s, mut link_free_s) = (WINDOW_MIN, 0.0_f64, 0.0_f64);
            let mut flying = VecDeque::new();
            for _ in 0..PIECES {
                while flying.len() < window {
                    link_free_s = link_free_s.max(now_s + round_trip_s) + piece_s;
                    flying.push_back((now_s, link_free_s));
                }
                let (asked_s, arrived_s) = flying.pop_front().expect("the window is not empty");
                now_s = arrived_s;
                let took = Duration::from_secs_f64(arrived_s - asked_s);
                assert!(took.as_secs_f64() < 5.0 + 2.0 * piece_s, "{took:?}");
                window = next_window(window, took);
            }
            assert!(f64::from(PIECES) * piece_s / now_s > 0.9, "{now_s}");
        }
    }
}
