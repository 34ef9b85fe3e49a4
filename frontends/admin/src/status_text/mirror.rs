//! The sentences about the mirrors of a volume.

use crate::units;
use qsfs_proto::internal::MirrorReport;
use qsfs_proto::status::VolumeStatus;
use qsfs_proto::units::counted;

/// A rate that was reported longer ago is not shown, because its copier has stopped.
const RATE_AGE_MAX_MS: u64 = 900_000;

/// Says how old the newest complete state is, or how far the first copy has come.
pub fn mirror_state(volume: &VolumeStatus, report: &MirrorReport) -> String {
    let is_running =
        qsfs_proto::clock::now_ms().saturating_sub(report.reported_ms) < RATE_AGE_MAX_MS;
    let eta_s = report
        .left_bytes
        .checked_div(report.bytes_per_s)
        .filter(|_| is_running);
    let left = units::transfer_left(report.left_bytes, report.bytes_per_s, eta_s);
    let mut text = if report.state_ms == 0 {
        let done = report.state_bytes.saturating_sub(report.left_bytes);
        let percent = done
            .saturating_mul(100)
            .checked_div(report.state_bytes)
            .unwrap_or(0);
        format!("first copy at {percent} %, {left}")
    } else if report.head == volume.head && !volume.tail_absent {
        format!("current, state of {}", units::since(report.state_ms))
    } else if report.left_bytes > 0 {
        format!("state of {}, {left}", units::since(report.state_ms))
    } else {
        format!("state of {}", units::since(report.state_ms))
    };
    if report.is_unplugged {
        text += ", unplugged";
    } else if !report.problem.is_empty() {
        text += ", failing";
    }
    text
}

/// Says what a mirror holds, when it was checked, and why its copier fails.
pub fn mirror_details(report: &MirrorReport) -> String {
    let mut text = format!(
        "{} in {}",
        counted(report.states, "state"),
        units::bytes(report.stored_bytes)
    );
    if report.checked_ms > 0 {
        text += &format!(", checked {}", units::since(report.checked_ms));
    }
    if report.repaired_objects > 0 {
        text += &format!(", {} repaired", counted(report.repaired_objects, "object"));
    }
    if !report.problem.is_empty() {
        text += &format!("; {}", report.problem);
    }
    text
}
