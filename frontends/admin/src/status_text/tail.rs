//! Texts about tails and followers.

use crate::units;
use qsfs_proto::api::{FollowerReport, TailReport};
use qsfs_proto::status::VolumeStatus;

/// Formats a time that is usually less than a second.
fn short_time(ms: u64) -> String {
    match ms.div_ceil(100) {
        tenths @ 0..100 => format!("{}.{} s", tenths / 10, tenths % 10),
        _ => units::seconds(ms / 1_000),
    }
}

/// Describes the changes that would be lost if the writer's machine failed now.
pub fn window(tail: &TailReport) -> String {
    match tail.window_ms {
        0 => "nothing".to_owned(),
        ms => format!("last {}", short_time(ms)),
    }
}

/// Describes the data at risk briefly enough for a table. For a volume without a tail, that is all unpushed data.
pub fn at_risk_cell(volume: &VolumeStatus) -> String {
    match &volume.tail {
        _ if volume.at_risk_unknown => "unknown".to_owned(),
        Some(tail) if volume.at_risk_bytes > 0 => window(tail),
        _ => units::bytes(volume.at_risk_bytes),
    }
}

pub(super) fn with_problem(text: String, problem: Option<&str>) -> String {
    match problem {
        Some(problem) => format!("{text}; {problem}"),
        None => text,
    }
}

/// Describes the size and the place of a tail, and the fsync mode.
pub fn tail_line(tail: &TailReport) -> String {
    let ids: Vec<_> = tail.backends.iter().map(ToString::to_string).collect();
    let place = if ids.is_empty() {
        "the agents".to_owned()
    } else {
        format!("disks {}", ids.join(" and "))
    };
    let degraded = if tail.degraded {
        " (local for now)"
    } else {
        ""
    };
    with_problem(
        format!(
            "tail: {} on {place}, fsync {}{degraded}",
            units::bytes(tail.stored_bytes),
            tail.fsync
        ),
        tail.problem(),
    )
}

/// Describes how far a follower is behind the writer.
pub fn follower_line(follower: &FollowerReport) -> String {
    let role = if follower.standby {
        "standby"
    } else {
        "follower"
    };
    with_problem(
        format!(
            "{role} {}: {} old",
            follower.holder,
            short_time(follower.age_ms)
        ),
        follower.problem(),
    )
}
