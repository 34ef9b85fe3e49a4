//! The wall clock and the calendar. Times are exchanged and stored as milliseconds since the Unix epoch.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The end of the year 9999, which is the last time that RFC 3339 can express.
const LAST_DATE_MS: u64 = 253_402_300_799_000;

/// Converts a duration to whole milliseconds. A longer duration than `u64::MAX` ms gives that number.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the current time in milliseconds since the Unix epoch, or 0 if the clock is set to an earlier time.
pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, millis)
}

/// Formats a time for programs, such as `2026-11-22T10:00:00Z`.
pub fn format_rfc3339(ms: u64) -> String {
    let time: SystemTime = UNIX_EPOCH + Duration::from_millis(ms.min(LAST_DATE_MS));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Formats a time for people, such as `2026-11-22 10:00:00 UTC`.
pub fn format_utc(ms: u64) -> String {
    format_rfc3339(ms).replace('T', " ").replace('Z', " UTC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_times_are_formatted() {
        assert_eq!(format_rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_rfc3339(951_782_400_000), "2000-02-29T00:00:00Z");
        assert_eq!(format_utc(1_795_341_600_999), "2026-11-22 10:00:00 UTC");
    }

    #[test]
    fn a_time_beyond_the_calendar_is_shown_as_its_end() {
        assert_eq!(format_rfc3339(u64::MAX), "9999-12-31T23:59:59Z");
    }
}
