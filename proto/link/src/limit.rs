//! Rate limits as people write them: `1MB`, `8 Mbit/s`, `off`, or by time of day, `08:00=1MB,23:00=off`.

use chrono::Timelike;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// A smaller limit would stop all transfers, and is probably a number without its unit.
const BYTES_PER_S_MIN: u64 = 1000;
const UNITS: [(&str, u64); 7] = [
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("kB", 1000),
    ("KiB", 1 << 10),
    ("B", 1),
];

/// Why a text is not a [`Limit`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LimitError {
    /// A rate cannot be read.
    #[error("{0:?} is not a rate: write 1MB, 500KiB, 8Mbit or off, or 08:00=1MB,23:00=off")]
    Rate(String),
    /// A rate is too small to be meant.
    #[error("{0:?} is less than 1 kB per second: add a unit, such as 5MB, or write off")]
    TooSmall(String),
    /// An entry of a timetable has no valid time of day.
    #[error("{0:?} does not begin with a time of day: write entries such as 08:00=1MB,23:00=off")]
    Time(String),
    /// A timetable has two entries for one time.
    #[error("{0:?} repeats the time of another entry: give each time of day once")]
    Repeated(String),
}

/// A rate limit that may depend on the local time of day. The default is no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limit {
    /// Bytes per second from each minute of the day on; `None` is no limit. The last entry lasts until the first
    /// entry of the next day. The map is empty if there is never a limit.
    rates: BTreeMap<u32, Option<u64>>,
}

impl Limit {
    /// True if there is no limit at any time of day.
    pub fn is_off(&self) -> bool {
        self.rates.is_empty()
    }

    /// The limit at the present local time, if there is one.
    pub fn bytes_per_s_now(&self) -> Option<u64> {
        if self.rates.len() <= 1 {
            return self.bytes_per_s_at(0);
        }
        self.bytes_per_s_at(chrono::Local::now().num_seconds_from_midnight() / 60)
    }

    fn bytes_per_s_at(&self, minute: u32) -> Option<u64> {
        let today = self.rates.range(..=minute).next_back();
        *today.or(self.rates.last_key_value())?.1
    }

    /// The limit for each of several parties that share this limit equally.
    #[must_use]
    pub fn divided_by(&self, parties: u64) -> Self {
        let mut share = self.clone();
        for rate in share.rates.values_mut().flatten() {
            *rate = (*rate / parties.max(1)).max(BYTES_PER_S_MIN);
        }
        share
    }
}

impl FromStr for Limit {
    type Err = LimitError;

    fn from_str(text: &str) -> Result<Self, LimitError> {
        let mut rates = BTreeMap::new();
        if text.contains(['=', ':']) {
            // Semicolons are for places where a comma has another meaning, such as the options of a mount.
            for entry in text.split([',', ';']).map(str::trim) {
                let no_time = || LimitError::Time(entry.to_owned());
                let (time, rate) = entry.split_once('=').ok_or_else(no_time)?;
                let minute = parse_minute(time).ok_or_else(no_time)?;
                if rates.insert(minute, parse_rate(rate)?).is_some() {
                    return Err(LimitError::Repeated(entry.to_owned()));
                }
            }
        } else {
            rates.insert(0, parse_rate(text)?);
        }
        let first = rates.values().next().copied().flatten();
        if rates.values().all(|rate| *rate == first) {
            rates = first.map(|rate| (0, Some(rate))).into_iter().collect();
        }
        Ok(Self { rates })
    }
}

/// Parses `8:00` or `08:00` into the minute of the day. `24:00` is midnight.
fn parse_minute(time: &str) -> Option<u32> {
    let (hour, minute) = time.trim().split_once(':')?;
    let hour = hour.parse::<u8>().ok()?;
    let minute = minute.parse::<u8>().ok()?;
    let is_valid = hour < 24 && minute < 60 || (hour, minute) == (24, 0);
    is_valid.then(|| u32::from(hour % 24) * 60 + u32::from(minute))
}

/// Parses bytes or bits per second. As for sizes, `M` is 1024² bytes and `MB` is 1000². `Mbit` is 1000² bits.
fn parse_rate(text: &str) -> Result<Option<u64>, LimitError> {
    let (text, lower) = (text.trim(), text.trim().to_lowercase());
    if ["off", "none", "unlimited"].contains(&lower.as_str()) {
        return Ok(None);
    }
    let size = lower.strip_suffix("/s").unwrap_or(&lower).trim_end();
    let mut in_bits = ["bit", "bits", "bps"].iter();
    let in_bits = in_bits.find_map(|unit| size.strip_suffix(unit));
    let units = parse_size::Config::new();
    let parsed = match in_bits {
        Some(bits) => units.with_decimal().parse_size(bits.trim_end()),
        None if size.ends_with('b') => units.with_decimal().parse_size(size),
        None => units.with_binary().parse_size(size),
    };
    let count = parsed.map_err(|_| LimitError::Rate(text.to_owned()))?;
    match if in_bits.is_some() { count / 8 } else { count } {
        ..BYTES_PER_S_MIN => Err(LimitError::TooSmall(text.to_owned())),
        bytes => Ok(Some(bytes)),
    }
}

impl fmt::Display for Limit {
    /// Writes a text that parses to the same limit.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate_text = |rate: Option<u64>| {
            let exact = |(name, size): &(&str, u64)| {
                let bytes = rate.filter(|bytes| bytes % size == 0)?;
                Some(format!("{}{name}/s", bytes / size))
            };
            let text = UNITS.iter().find_map(exact);
            text.unwrap_or_else(|| "off".to_owned())
        };
        if self.rates.len() <= 1 {
            return formatter.write_str(&rate_text(self.bytes_per_s_at(0)));
        }
        let entries = self.rates.iter().map(|(minute, rate)| {
            format!("{:02}:{:02}={}", minute / 60, minute % 60, rate_text(*rate))
        });
        formatter.write_str(&entries.collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::{Limit, LimitError};
    use proptest::prelude::proptest;
    use proptest::test_runner::{Config, RngSeed};

    fn limit(text: &str) -> Limit {
        text.parse().unwrap()
    }

    #[test]
    fn rates_are_read_as_people_write_them() {
        for (text, bytes) in [
            ("1MB", 1_000_000),
            (" 1 mb/s\r\n", 1_000_000),
            ("1M", 1 << 20),
            ("1.5 MiB/S", 3 << 19),
            ("8Mbit", 1_000_000),
            ("8 Mbit/s", 1_000_000),
            ("8Mbps", 1_000_000),
            ("20000", 20_000),
        ] {
            assert_eq!(limit(text).bytes_per_s_now(), Some(bytes), "{text:?}");
        }
        assert!(limit(" OFF ").is_off() && limit("8:00=off").is_off());
        assert_eq!(limit("1MB").divided_by(4), limit("250kB"));
    }

    #[test]
    fn a_timetable_continues_past_midnight() {
        let timetable = limit("23:00 = Off; 8:00=1MB");
        assert_eq!(timetable.to_string(), "08:00=1MB/s,23:00=off");
        let at = |minute| timetable.bytes_per_s_at(minute);
        assert_eq!((at(0), at(479), at(1380)), (None, None, None));
        assert_eq!((at(480), at(1379)), (Some(1_000_000), Some(1_000_000)));
    }

    #[test]
    fn an_error_names_the_part_that_is_wrong() {
        let part = str::to_owned;
        for (text, error) in [
            ("", LimitError::Rate(part(""))),
            ("1,5MB", LimitError::Rate(part("1,5MB"))),
            ("0", LimitError::TooSmall(part("0"))),
            ("8:00=5", LimitError::TooSmall(part("5"))),
            ("25:00=1MB", LimitError::Time(part("25:00=1MB"))),
            ("8:00=1MB,off", LimitError::Time(part("off"))),
            (
                "0:00=1MB,24:00=off",
                LimitError::Repeated(part("24:00=off")),
            ),
        ] {
            assert_eq!(text.parse::<Limit>(), Err(error));
        }
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(31), ..Config::default() })]

        #[test]
        fn any_text_is_refused_or_is_shown_as_the_same_limit(
            text in
                r"\PC{0,12}|([0-2]?[0-9]:[0-5][0-9]=(off|[0-9]{1,20}[kMG]?(B|iB|bit)?)[,;]?){1,3}|[0-9.]{1,7}[kMG]i?B",
        ) {
            if let Ok(parsed) = text.parse::<Limit>() {
                assert_eq!(limit(&parsed.to_string()), parsed);
            }
        }
    }
}
