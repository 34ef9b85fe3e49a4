//! The value of `qsfs drill --schedule`, and the command with which a mount carries out a scheduled drill.

use crate::units::parse_duration;
use qsfs_admin::internal::ParseError;
use qsfs_admin::program;
use qsfs_fuse_client::run::MountOptions;
use qsfs_proto::clock::millis;
use qsfs_recovery::drill::{DrillScheduler, DueDrill};
use qsfs_volume::store::layout::StateDir;
use tokio::process::Command;

/// Parses the time between two drills, in ms.
pub(super) fn parse(text: &str) -> Result<u64, ParseError> {
    let lower = text.trim().to_lowercase();
    let duration = match lower.as_str() {
        "off" | "none" => "0",
        "daily" => "1d",
        "weekly" => "7d",
        "monthly" => "30d",
        other => other,
    };
    parse_duration(duration)
        .map(millis)
        .map_err(|_| ParseError::new("write daily, weekly, monthly, off, or a duration such as 3d"))
}

/// Carries out the scheduled drills of a mount until the mount ends.
pub(crate) async fn run(options: MountOptions) {
    let scheduler = DrillScheduler {
        state_dir: StateDir::new(options.state_dir),
        cluster_file: options.cluster_file,
        command,
    };
    scheduler.run().await;
}

fn command(drill: DueDrill) -> std::io::Result<Command> {
    let mut command = Command::from(program::command()?);
    if let Some(file) = drill.cluster_file {
        command.arg("--cluster").arg(file);
    }
    command
        .args(["drill", &drill.volume, "--kit"])
        .arg(drill.kit);
    Ok(command)
}
