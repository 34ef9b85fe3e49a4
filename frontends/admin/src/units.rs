//! Formats sizes, durations and times for people.

use qsfs_proto::clock::now_ms;
pub use qsfs_proto::units::{bytes, seconds};

/// A date that is at most this far in the future counts as now, because clocks always differ a little.
const AHEAD_MAX_MS: u64 = 60_000;

/// Formats the time since `at_ms`, such as `5 min 3 s ago`. A date in the future tells no age.
pub fn since(at_ms: u64) -> String {
    let now_ms = now_ms();
    match at_ms.saturating_sub(now_ms) {
        0..=AHEAD_MAX_MS => format!("{} ago", seconds(now_ms.saturating_sub(at_ms) / 1_000)),
        ahead_ms => format!("{} ahead of this clock", seconds(ahead_ms / 1_000)),
    }
}

/// Formats the time until a lease or token expires, such as `in 59 min 3 s`.
pub fn until(at_ms: u64) -> String {
    match at_ms.saturating_sub(now_ms()) / 1_000 {
        0 => "expired".to_owned(),
        left => format!("in {}", seconds(left)),
    }
}

/// Says what is left of a transfer, such as `120 MiB left at 1.1 MiB/s, about 1 min 49 s`.
pub fn transfer_left(left_bytes: u64, bytes_per_s: u64, eta_s: Option<u64>) -> String {
    let left = bytes(left_bytes);
    let rate = bytes(bytes_per_s);
    match eta_s {
        Some(time) => format!("{left} left at {rate}/s, about {}", seconds(time)),
        None => format!("{left} left"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_in_the_future_is_not_shown_as_an_age() {
        assert!(since(now_ms() + 86_400_000).ends_with("ahead of this clock"));
        assert!(since(now_ms() + 1_000).ends_with("ago"));
    }
}
