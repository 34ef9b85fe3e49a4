//! Keeps the average rate of transfers within a [`Limit`].
//!
//! A request is admitted as a whole, before it is sent, and its bytes become a *debt* that the limit pays off. So the
//! wait is in our own queue, where it can cause no timeout.

use crate::{Class, Limit};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// A request that waits looks at the limit this often, because the owner or the time of day may change it.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// While a request waits, the debt at which it is admitted grows at this fraction of the rate limit, so that no class
/// starves.
const AGING: f64 = 0.125;

/// A rate limit that several transfers share. More urgent classes go first, and each class in the order of arrival.
#[derive(Debug, Default)]
pub struct Throttle {
    state: Mutex<State>,
    turns: [tokio::sync::Mutex<()>; Class::ALL.len()],
}

#[derive(Debug, Default)]
struct State {
    limit: Limit,
    debt: Debt,
    paid_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Debt {
    bytes: f64,
}

impl Debt {
    fn pay(&mut self, bytes_per_s: f64, elapsed: Duration) {
        self.bytes = (self.bytes - bytes_per_s * elapsed.as_secs_f64()).max(0.0);
    }

    /// How long a request that has `waited` must still wait, unless other requests are admitted meanwhile.
    fn wait(&self, bytes_per_s: f64, class: Class, waited: Duration) -> Duration {
        // A more urgent class is admitted at a higher debt, so it keeps the less urgent classes waiting. Even the last
        // class may have some debt, so that timers that fire late do not lower the rate.
        let allowed_kib = match class {
            Class::Urgent => 1024.0,
            Class::Read => 256.0,
            Class::Push => 128.0,
            Class::ReadAhead => 64.0,
            Class::Background => 0.0,
        };
        let allowed = allowed_kib * 1024.0 + bytes_per_s * (0.01 + AGING * waited.as_secs_f64());
        Duration::from_secs_f64((self.bytes - allowed).max(0.0) / bytes_per_s)
    }
}

impl Throttle {
    /// Changes the limit, also for requests that are waiting.
    pub fn set_limit(&self, limit: Limit) {
        self.state.lock().limit = limit;
    }

    /// Returns the limit that was set last.
    pub fn limit(&self) -> Limit {
        self.state.lock().limit.clone()
    }

    /// Waits until the limit allows a transfer of this size.
    pub async fn admit(&self, class: Class, bytes: u64) {
        if bytes == 0 || self.state.lock().limit.is_off() {
            return;
        }
        let _turn = self.turns[class as usize].lock().await;
        let begun = Instant::now();
        while let Some(wait) = self.try_admit(class, bytes, begun.elapsed()) {
            tokio::time::sleep(wait.min(LOOK_EVERY)).await;
        }
    }

    /// Corrects the size of a transfer that was admitted with an estimate.
    pub fn correct(&self, admitted_bytes: u64, actual_bytes: u64) {
        let mut state = self.state.lock();
        if !state.limit.is_off() {
            state.debt.bytes += actual_bytes as f64 - admitted_bytes as f64;
        }
    }

    /// Admits a transfer, or returns how long it must wait.
    fn try_admit(&self, class: Class, bytes: u64, waited: Duration) -> Option<Duration> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let Some(bytes_per_s) = state.limit.bytes_per_s_now().map(|rate| rate as f64) else {
            state.debt = Debt::default();
            return None;
        };
        let elapsed = now - state.paid_at.replace(now).unwrap_or(now);
        state.debt.pay(bytes_per_s, elapsed);
        let wait = state.debt.wait(bytes_per_s, class, waited);
        if wait.is_zero() {
            state.debt.bytes += bytes as f64;
        }
        (!wait.is_zero()).then_some(wait)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::{Class, Debt, Duration, Throttle};
    use proptest::prelude::{prop, proptest};
    use proptest::test_runner::{Config, RngSeed};

    proptest! {
        #![proptest_config(Config { cases: 64, rng_seed: RngSeed::Fixed(31), ..Config::default() })]

        #[test]
        fn the_limit_is_kept_and_used_and_no_class_starves(
            bytes_per_s in 1e4..1e8_f64,
            classes in prop::sample::subsequence(Class::ALL.to_vec(), 1..=5),
        ) {
            const PIECE: f64 = 524_288.0;
            let step = Duration::from_secs_f64(PIECE / bytes_per_s / 20.0);
            let mut debt = Debt::default();
            let mut waited = vec![Duration::ZERO; classes.len()];
            let mut admitted = vec![0; classes.len()];
            // The limit allows 1,000 pieces in this time.
            for _ in 0..20_000 {
                debt.pay(bytes_per_s, step);
                for (number, class) in classes.iter().enumerate() {
                    waited[number] += step;
                    if debt.wait(bytes_per_s, *class, waited[number]).is_zero() {
                        debt.bytes += PIECE;
                        admitted[number] += 1;
                        waited[number] = Duration::ZERO;
                    }
                }
            }
            assert!((1000..1010).contains(&admitted.iter().sum::<u32>()), "{admitted:?}");
            assert!(admitted.iter().all(|count| *count >= 20), "{admitted:?}");
            assert!(admitted.iter().all(|count| *count <= admitted[0]), "{admitted:?}");
        }
    }

    #[tokio::test]
    async fn a_request_that_waits_goes_when_the_limit_is_lifted() {
        let throttle = Throttle::default();
        throttle.set_limit("1kB".parse().unwrap());
        throttle.admit(Class::Push, 1 << 30).await;
        let mut waiting = std::pin::pin!(throttle.admit(Class::Push, 1));
        let moment = Duration::from_millis(20);
        assert!(tokio::time::timeout(moment, &mut waiting).await.is_err());
        throttle.set_limit("off".parse().unwrap());
        let ended = tokio::time::timeout(Duration::from_secs(60), waiting).await;
        ended.unwrap();
    }
}
