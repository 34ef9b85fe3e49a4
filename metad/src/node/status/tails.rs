//! Findings about the tails and the followers of volumes.

use super::findings::finding;
use qsfs_proto::api::{FollowerReport, ProcessReport};
use qsfs_proto::status::{Finding, StatusVerdict, VolumeStatus};
use qsfs_proto::units;

/// At-risk window above which the tail counts as behind. Replacing a member that hangs takes less.
const WINDOW_MAX_MS: u64 = 5_000;
/// Age above which a follower counts as behind.
const FOLLOWER_AGE_MAX_MS: u64 = 30_000;
/// Time without a report after which a follower counts as gone.
const SILENCE_MAX_MS: u64 = 6_000;

/// The followers among these processes that still report.
pub(super) fn followers<'a>(
    processes: impl Iterator<Item = &'a ProcessReport>,
    now_ms: u64,
) -> Vec<FollowerReport> {
    processes
        .filter(|process| process.received_ms + SILENCE_MAX_MS > now_ms)
        .filter_map(|process| process.follower.clone())
        .collect()
}

pub(super) fn find(volume: &VolumeStatus, found: &mut Vec<Finding>) {
    let name = &volume.name;
    let mut warn = |code, text: String, problem: &str| {
        let why = match problem {
            "" => "more is written than the connection or --tail-rate carries",
            known => known,
        };
        found.push(finding(
            code,
            name,
            StatusVerdict::Warning,
            format!("{text}: {why}"),
        ));
    };
    if let Some(tail) = &volume.tail {
        if tail.window_ms > WINDOW_MAX_MS {
            let window = units::seconds(tail.window_ms / 1_000);
            warn(
                "TAIL_BEHIND",
                format!("changes to {name} of the last {window} exist only on the client"),
                &tail.problem,
            );
        }
        if tail.degraded {
            warn(
                "FSYNC_DEGRADED",
                format!("fsync on {name} waits only for the client's disk"),
                &tail.problem,
            );
        }
    }
    for follower in &volume.followers {
        if follower.age_ms > FOLLOWER_AGE_MAX_MS {
            let age = units::seconds(follower.age_ms / 1_000);
            warn(
                "FOLLOWER_BEHIND",
                format!("{} shows {name} as it was {age} ago", follower.holder),
                &follower.problem,
            );
        }
    }
}
