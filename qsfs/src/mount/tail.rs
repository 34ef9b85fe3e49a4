//! The options of `qsfs mount` for tail and failover.

use crate::units::{millis, parse_duration, parse_size};
use clap::Args;
use qsfs_admin::internal::ParseError;
use qsfs_proto::api::FsyncMode;
use qsfs_volume::tail::TailOptions;

/// The lowest rate limit that is accepted. At a lower rate, the first entry alone would take minutes.
const RATE_MIN: u64 = 10_000;

#[derive(Debug, Clone, Default, Args)]
pub(super) struct TailArguments {
    /// Follow the writer read-only, and take over as soon as the volume has no writer
    #[arg(long, help_heading = "Who writes")]
    pub(super) standby: bool,
    /// When fsync returns: local, remote (at two locations), or remote,degrade=30s [default: as set for the volume]
    #[arg(long, value_name = "MODE", value_parser = parse_fsync, help_heading = "Safety of recent changes")]
    fsync: Option<FsyncMode>,
    /// Maximum bytes per second for the tail, such as 5MB; `off` sends no tail unless fsync needs it [default: no
    /// limit]
    #[arg(long, value_name = "SIZE|off", value_parser = parse_rate, help_heading = "Safety of recent changes")]
    tail_rate: Option<TailRate>,
    /// Take over even if the tail of the former writer cannot be read; what that writer had not pushed is lost
    #[arg(long, conflicts_with = "standby", help_heading = "Who writes")]
    pub(super) discard_tail: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TailRate {
    Off,
    BytesPerSecond(u64),
}

impl TailArguments {
    pub(super) fn options(&self) -> TailOptions {
        TailOptions {
            fsync: self.fsync,
            bytes_per_s: match self.tail_rate {
                Some(TailRate::BytesPerSecond(bytes)) => bytes,
                _ => 0,
            },
            off: self.tail_rate == Some(TailRate::Off),
            standby: self.standby,
            discard_unreadable: self.discard_tail,
        }
    }

    /// Returns these options as arguments, for the process in the background.
    pub(super) fn command_line(&self) -> impl Iterator<Item = String> {
        let rate = |rate| match rate {
            TailRate::Off => "--tail-rate=off".to_owned(),
            TailRate::BytesPerSecond(bytes) => format!("--tail-rate={bytes}"),
        };
        [
            self.standby.then(|| "--standby".to_owned()),
            self.fsync.map(|mode| format!("--fsync={mode}")),
            self.tail_rate.map(rate),
            self.discard_tail.then(|| "--discard-tail".to_owned()),
        ]
        .into_iter()
        .flatten()
    }
}

pub(crate) fn parse_fsync(text: &str) -> Result<FsyncMode, ParseError> {
    let lower = text.to_lowercase();
    match lower.split([',', '=']).map(str::trim).collect::<Vec<_>>()[..] {
        ["local"] => Ok(FsyncMode::Local),
        ["remote"] => Ok(FsyncMode::Remote),
        ["remote", "degrade", time] => Ok(FsyncMode::Degrade(millis(parse_duration(time)?))),
        _ => Err(ParseError::new("write local, remote or remote,degrade=30s")),
    }
}

fn parse_rate(text: &str) -> Result<TailRate, ParseError> {
    let lower = text.trim().to_lowercase();
    if lower == "off" {
        return Ok(TailRate::Off);
    }
    match parse_size(lower.trim_end_matches("/s"))? {
        1..RATE_MIN => Err(ParseError::new(
            "the lowest rate is 10kB; is the unit missing?",
        )),
        bytes => Ok(TailRate::BytesPerSecond(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_and_rates_are_read_as_people_type_them() {
        for mode in [
            FsyncMode::Local,
            FsyncMode::Remote,
            FsyncMode::Degrade(30_000),
            FsyncMode::Degrade(250),
        ] {
            assert_eq!(parse_fsync(&mode.to_string()), Ok(mode));
        }
        assert_eq!(
            parse_fsync(" Remote, Degrade = 1 min\r"),
            Ok(FsyncMode::Degrade(60_000))
        );
        assert!(parse_fsync("local,degrade=1s").is_err());
        assert_eq!(parse_rate("2 MiB/s"), Ok(TailRate::BytesPerSecond(2 << 20)));
        assert_eq!(parse_rate("OFF"), Ok(TailRate::Off));
        assert!(parse_rate("5").is_err());
    }
}
