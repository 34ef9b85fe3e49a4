//! Recovery drills: a volume is mounted from its recovery kit alone, and compared with the live volume.
//!
//! ```text
//! settle the live mount -> the caller mounts the copy -> TreeComparison
//! ```

mod compare;
mod schedule;

pub use compare::{ComparisonError, TreeComparison};
pub use schedule::{DrillScheduler, DueDrill};

use qsfs_volume::control::{Client, ControlError, Report, requests};
use std::time::{Duration, SystemTime};

/// The maximum delay with which a follower shows the writer's changes.
const FOLLOWER_DELAY: Duration = Duration::from_secs(5);

/// Prepares a live mount for the comparison: a writer pushes its changes. Returns the time from which changes may
/// differ between this mount and a copy that is mounted afterwards.
pub async fn settle(mount: &Client, report: &Report) -> Result<SystemTime, ControlError> {
    let now = SystemTime::now();
    if report.read_only {
        return Ok(now - FOLLOWER_DELAY);
    }
    let push = requests::Sync {
        timeout_ms: None,
        allow_degraded: true,
    };
    mount.call(push).await?;
    Ok(now)
}
