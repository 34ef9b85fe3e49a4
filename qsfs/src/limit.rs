//! `qsfs limit`, and the same options of `qsfs mount`: how much of its link a mount uses, and how much data may wait to
//! be pushed.

use crate::output::{print, print_json};
use crate::units::{self, parse_duration, parse_size};
use anyhow::bail;
use clap::Args;
use qsfs_admin::internal::ParseError;
use qsfs_link::{Limit, LimitError};
use qsfs_volume::backlog::LIMIT_BYTES_MIN;
use qsfs_volume::control::{
    BacklogStatus, Client, ControlError, Limits, LimitsChange, MaxAtRisk, Report, requests,
};
use qsfs_volume::internal::CompactionLimit;
use std::fmt::Display;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct LimitArguments {
    /// Directory inside the mount
    #[arg(default_value = ".")]
    dir: PathBuf,
    #[command(flatten)]
    limits: LimitOptions,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The limits of a mount, as options.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct LimitOptions {
    /// Maximum rate of uploads to the backends, such as 1MB or 8Mbit, or by time of day 08:00=1MB,23:00=off [a new
    /// mount has: off]
    #[arg(long, value_name = "RATE", help_heading = "Limits")]
    upload_limit: Option<Limit>,
    /// Maximum rate of downloads from the backends, written like --upload-limit [a new mount has: off]
    #[arg(long, value_name = "RATE", help_heading = "Limits")]
    download_limit: Option<Limit>,
    /// Limit on the data that waits to be pushed, enforced by slowing writers down: what the link carries in a
    /// duration (2h), a size (5GB), or what the cache holds (off) [a new mount has: 20min]
    #[arg(long, value_name = "DURATION|SIZE|off", value_parser = parse_max_at_risk)]
    #[arg(help_heading = "Limits")]
    max_at_risk: Option<MaxAtRisk>,
    /// Maximum rate at which compaction copies data, written like --upload-limit, or pause [a new mount has: off]
    #[arg(long, value_name = "RATE|pause", help_heading = "Limits")]
    compaction_limit: Option<CompactionLimit>,
}

impl LimitOptions {
    /// Takes the limits from mount options, such as `upload_limit=1MB`, unless they are set already.
    pub(crate) fn with_mount_options(
        &self,
        options: &[String],
    ) -> Result<LimitsChange, ParseError> {
        let mut found = Self::default();
        let mut options = options.iter().peekable();
        while let Some(option) = options.next() {
            let Some((name, value)) = option.split_once('=') else {
                continue;
            };
            // The commas of a timetable also separate options.
            let mut value = value.to_owned();
            while let Some(entry) = options.next_if(|next| is_timetable_entry(next)) {
                value = format!("{value},{entry}");
            }
            let wrong = |why: &dyn Display| ParseError::new(format!("mount option {name}: {why}"));
            let value = value.trim_matches('"');
            let rate = || value.parse().map_err(|error: LimitError| wrong(&error));
            match name.replace('-', "_").as_str() {
                "upload_limit" => found.upload_limit = Some(rate()?),
                "download_limit" => found.download_limit = Some(rate()?),
                "compaction_limit" => {
                    found.compaction_limit =
                        Some(value.parse().map_err(|error: LimitError| wrong(&error))?);
                }
                "max_at_risk" => {
                    found.max_at_risk =
                        Some(parse_max_at_risk(value).map_err(|error| wrong(&error))?)
                }
                _ if is_timetable_entry(option) || value.contains(',') => {
                    return Err(wrong(&TIMETABLE_ALONE));
                }
                _ => {}
            }
        }
        Ok(LimitsChange {
            upload: self.upload_limit.clone().or(found.upload_limit),
            download: self.download_limit.clone().or(found.download_limit),
            max_at_risk: self.max_at_risk.or(found.max_at_risk),
            compaction: self.compaction_limit.clone().or(found.compaction_limit),
        })
    }

    /// Returns these options as arguments, for the process in the background.
    pub(crate) fn command_line(&self) -> impl Iterator<Item = String> {
        let rate = |name, limit: &Option<Limit>| Some(format!("--{name}={}", limit.as_ref()?));
        let at_risk = self.max_at_risk.map(|limit| match limit {
            MaxAtRisk::Seconds(seconds) => format!("--max-at-risk={seconds}s"),
            MaxAtRisk::Bytes(bytes) => format!("--max-at-risk={bytes}B"),
            MaxAtRisk::Off => "--max-at-risk=off".to_owned(),
        });
        [
            rate("upload-limit", &self.upload_limit),
            rate("download-limit", &self.download_limit),
            at_risk,
            self.compaction_limit
                .as_ref()
                .map(|limit| format!("--compaction-limit={limit}")),
        ]
        .into_iter()
        .flatten()
    }
}

const TIMETABLE_ALONE: &str =
    "a time of day must follow a limit, as in upload_limit=08:00=1MB,23:00=off";

/// Whether a mount option sets a limit, or continues the timetable of one.
pub(crate) fn is_mount_option(option: &str) -> bool {
    let name = option.split_once('=').unwrap_or_default().0;
    [
        "upload_limit",
        "download_limit",
        "max_at_risk",
        "compaction_limit",
    ]
    .contains(&name.replace('-', "_").as_str())
        || is_timetable_entry(option)
}

/// Whether this looks like `23:00=off`.
fn is_timetable_entry(option: &str) -> bool {
    let time = option.split_once('=').unwrap_or_default().0.trim();
    time.starts_with(|first: char| first.is_ascii_digit()) && time.contains(':')
}

fn parse_max_at_risk(text: &str) -> Result<MaxAtRisk, ParseError> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("off") {
        return Ok(MaxAtRisk::Off);
    }
    let wrong = || {
        ParseError::new(format!(
            "{text:?} is neither a duration nor a size: write 2h, 5GB or off"
        ))
    };
    // A number alone could be seconds or bytes.
    if !text.ends_with(char::is_alphabetic) {
        return Err(wrong());
    }
    match (parse_duration(text), parse_size(text)) {
        // `20m` is a duration, and `20M` a size.
        (Ok(time), size) if size.is_err() || text.ends_with('m') => match time.as_secs() {
            0 => Err(ParseError::new("the shortest time is 1s")),
            seconds => Ok(MaxAtRisk::Seconds(seconds)),
        },
        (_, Ok(..LIMIT_BYTES_MIN)) => Err(ParseError::new(format!(
            "the smallest size is {}",
            units::bytes(LIMIT_BYTES_MIN)
        ))),
        (_, size) => size.map(MaxAtRisk::Bytes).map_err(|_| wrong()),
    }
}

pub(crate) async fn run(arguments: &LimitArguments) -> anyhow::Result<()> {
    let client = Client::find(&arguments.dir)?;
    let wanted = arguments.limits.with_mount_options(&[]);
    let report = change(&client, wanted?).await?;
    match arguments.json {
        true => print_json("limits", &report.limits),
        false => print(&describe(&report)),
    }
}

/// Changes the limits of a running mount, and returns its report.
pub(crate) async fn change(client: &Client, change: LimitsChange) -> anyhow::Result<Report> {
    let limits_compaction = change.compaction.is_some();
    let has_limits = |limits: &Limits| limits.compaction.is_some() || !limits_compaction;
    let answer = match change == LimitsChange::default() {
        true => client.call(requests::Report).await,
        false => client.call(requests::Limit { change }).await,
    };
    match answer {
        Ok(report) if report.limits.as_ref().is_some_and(has_limits) => Ok(report),
        Err(error) if !matches!(&error, ControlError::Refused { code, .. } if code == "INVALID") => {
            Err(error.into())
        }
        _ => bail!(
            "the mount was started by an older version of qsfs, which lacks this limit: unmount it and mount it again"
        ),
    }
}

/// Describes the limits of a mount and what it has left to push, in one line each.
pub(crate) fn describe(report: &Report) -> String {
    let Some(Limits {
        upload,
        download,
        max_at_risk,
        compaction,
    }) = &report.limits
    else {
        return String::new();
    };
    let at_risk = match max_at_risk {
        MaxAtRisk::Seconds(time) => format!("what the link carries in {}", units::seconds(*time)),
        MaxAtRisk::Bytes(bytes) => units::bytes(*bytes),
        MaxAtRisk::Off => "what the cache holds".to_owned(),
    };
    let BacklogStatus {
        left_bytes,
        bytes_per_s,
        eta_s,
        writers_slowed,
        ..
    } = report.backlog;
    let slowed = match writers_slowed {
        true => "; writers are slowed down",
        false => "",
    };
    let compaction = compaction.clone().unwrap_or_default();
    format!(
        "upload limit: {upload}\ndownload limit: {download}\nbacklog limit: {at_risk}\n\
         compaction limit: {compaction}\nto push: {}{slowed}\n",
        units::transfer_left(left_bytes, bytes_per_s, eta_s)
    )
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn the_limit_at_risk_is_a_duration_or_a_size() {
        for (text, limit) in [
            (" OFF ", MaxAtRisk::Off),
            ("20m", MaxAtRisk::Seconds(1_200)),
            ("2 Hours", MaxAtRisk::Seconds(7_200)),
            ("1H30M", MaxAtRisk::Seconds(5_400)),
            ("20M", MaxAtRisk::Bytes(20 << 20)),
            ("5 gb", MaxAtRisk::Bytes(5_000_000_000)),
        ] {
            assert_eq!(parse_max_at_risk(text), Ok(limit), "{text:?}");
            let options = LimitOptions {
                max_at_risk: Some(limit),
                ..LimitOptions::default()
            };
            let line: String = options.command_line().collect();
            assert_eq!(
                parse_max_at_risk(line.split_once('=').unwrap().1),
                Ok(limit)
            );
        }
        for bad in ["", "600", "0s", "1kB", "-1h", "soon"] {
            assert!(parse_max_at_risk(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_timetable_keeps_its_commas_among_mount_options() {
        let parse = |line: &str| {
            let options: Vec<String> = line.split(',').map(str::to_owned).collect();
            LimitOptions::default().with_mount_options(&options)
        };
        let expected = LimitsChange {
            upload: "08:00=1MB,23:00=off".parse().ok(),
            download: "5MB".parse().ok(),
            max_at_risk: Some(MaxAtRisk::Off),
            compaction: Some(CompactionLimit::Paused),
        };
        for upload in ["08:00=1MB,23:00=off", "\"8:00=1MB, 23:00=off\""] {
            let line = format!(
                "rw,upload_limit={upload},nodev,download-limit=5MB,max_at_risk=off,compaction_limit=Pause"
            );
            assert_eq!(parse(&line), Ok(expected.clone()));
        }
        for bad in ["rw,23:00=off", "user=a,23:00=off", "upload_limit=fast"] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
    }
}
