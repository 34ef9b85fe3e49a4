//! Decides which transfers may keep memory that other connections wait for.
//!
//! Slow clients are allowed while there is enough memory. When others wait for the budget, a
//! transfer below the minimum rate is aborted.

use std::time::Duration;

/// How often the rate of a large transfer is checked.
pub(super) const RATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time before the rate of a transfer is checked.
const GRACE: Duration = Duration::from_secs(2);
/// Minimum rate: 8 MiB in half a minute.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;

/// A transfer without any progress for this long is too slow, even if earlier bytes, which may only
/// have filled socket buffers, gave a good rate.
const STALL_MAX: Duration = Duration::from_secs(3);

/// Whether a transfer is too slow. The transfer has moved `bytes` in the time `elapsed`, and nothing during the last
/// `stalled`.
pub(super) fn is_too_slow(elapsed: Duration, bytes: u64, stalled: Duration) -> bool {
    if stalled >= STALL_MAX {
        return true;
    }
    let Some(rated) = elapsed.checked_sub(GRACE) else {
        return false;
    };
    let millis = u64::try_from(rated.as_millis()).unwrap_or(u64::MAX);
    bytes < millis.saturating_mul(BYTES_PER_SECOND_MIN) / 1000
}

#[cfg(test)]
mod tests {
    use super::is_too_slow;
    use std::time::Duration;

    #[test]
    fn only_transfers_below_the_minimum_rate_are_too_slow() {
        let second = Duration::from_secs(1);
        let slow = |seconds, bytes| is_too_slow(second * seconds, bytes, Duration::ZERO);
        assert!(!slow(1, 0));
        assert!(!slow(2, 0));
        assert!(slow(3, 100 << 10));
        assert!(!slow(3, 300 << 10));
        assert!(!slow(30, 8 << 20));
        assert!(slow(60, 8 << 20));
        assert!(is_too_slow(Duration::MAX, 1 << 40, Duration::ZERO));
        assert!(!is_too_slow(second * 4, 8 << 20, second * 2));
        assert!(is_too_slow(second * 4, 8 << 20, second * 3));
    }
}
