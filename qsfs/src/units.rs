//! Parses durations and sizes, and gives commands one place for the formats of these units.

use qsfs_admin::internal::ParseError;
pub(crate) use qsfs_admin::internal::parse_duration;
pub(crate) use qsfs_admin::units::{bytes, seconds, since, transfer_left, until};
pub(crate) use qsfs_proto::clock::{format_utc as date, millis, now_ms};

/// Like [`parse_duration`], but returns whole seconds, rounded up.
pub(crate) fn parse_seconds(text: &str) -> Result<u64, ParseError> {
    text.parse()
        .or_else(|_| Ok(millis(parse_duration(text)?).div_ceil(1_000)))
}

/// Parses a size such as `4TiB` or `1.5G`.
pub(crate) fn parse_size(text: &str) -> Result<u64, ParseError> {
    qsfs_agent::options::parse_size(text).map_err(ParseError::new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn valid_durations_are_parsed_and_others_refused() {
        assert_eq!(parse_duration("3s"), Ok(Duration::from_secs(3)));
        assert_eq!(parse_duration("15m"), Ok(Duration::from_secs(900)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        for (text, seconds) in [
            ("90", 90),
            ("15 min", 900),
            (" 15M ", 900),
            ("1h30m", 5_400),
            ("1.5h", 5_400),
            ("2 Days", 172_800),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_secs(seconds)),
                "{text:?}"
            );
        }
        for bad in ["", "s", "-3s", "3x", "1h30", "99999999999999999999s"] {
            assert!(parse_duration(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn sizes_are_read_as_people_type_them() {
        for (text, bytes) in [
            ("90", 90),
            ("1.5G", 3 << 29),
            (" 2 tib ", 2 << 40),
            ("500 GB", 500_000_000_000),
            ("4k", 4_096),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text:?}");
        }
        for bad in ["", "KiB", "-1", "1,5G", "1 parsec", "99999999999999TiB"] {
            assert!(parse_size(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn dates_match_the_calendar() {
        assert_eq!(date(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(date(951_782_400_000), "2000-02-29 00:00:00 UTC");
        assert_eq!(date(1_795_341_600_999), "2026-11-22 10:00:00 UTC");
    }

    #[test]
    fn sizes_keep_one_decimal() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1_023), "1023 B");
        assert_eq!(bytes(1_536), "1.5 KiB");
        assert_eq!(bytes(64 << 20), "64.0 MiB");
        assert_eq!(bytes(512 << 30), "512 GiB");
    }
}
