//! Scheduled drills. The mount that writes the volume runs them, with the kit in its state directory.

use crate::units::{millis, now_ms, parse_duration};
use qsfs_fuse_client::control::{Answer, Client, Request};
use qsfs_fuse_client::kit::RecoveryKit;
use qsfs_fuse_client::run::MountOptions;
use qsfs_fuse_client::store::layout::StateDir;
use qsfs_proto::context::Context;
use qsfs_zstor::id::ClientId;
use std::time::Duration;
use tokio::process::Command;

/// Shortest and longest time between two looks at the schedule.
const LOOK_MIN: Duration = Duration::from_secs(5);
const LOOK_MAX: Duration = Duration::from_secs(600);

/// Parses the time between two drills, in ms.
pub(super) fn parse(text: &str) -> Result<u64, String> {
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
        .map_err(|_| "write daily, weekly, monthly, off, or a duration such as 3d".to_owned())
}

/// Runs until the mount ends.
pub(crate) async fn run(options: MountOptions) {
    let mut pause = LOOK_MIN;
    loop {
        tokio::time::sleep(pause).await;
        pause = run_if_due(&options).await.unwrap_or_else(|error| {
            // A drill that stays away becomes a finding.
            tracing::debug!("cannot look for a scheduled drill: {error:#}");
            LOOK_MAX
        });
    }
}

/// Returns the time until the next look.
async fn run_if_due(options: &MountOptions) -> anyhow::Result<Duration> {
    let dir = StateDir::new(&options.state_dir);
    if !matches!(Client::new(dir.control_socket()).ask(&Request::Report, |_| {}).await?, Answer::Report(report) if !report.read_only && report.fenced_by.is_none())
    {
        return Ok(LOOK_MAX);
    }
    // From the files, because certificates are renewed and volumes renamed.
    let kit = RecoveryKit::load(&dir.kit())?;
    let context = options
        .cluster_file
        .as_deref()
        .map_or(Ok(kit.context()), Context::load)?;
    let client = context.client(ClientId::random(&mut rand::rng()))?;
    let name = client.volume_by_id(kit.volume_id).await?.name.to_string();
    let status = client
        .status()
        .await?
        .volumes
        .into_iter()
        .find(|volume| volume.name == name);
    let drills = status.and_then(|volume| volume.drills).unwrap_or_default();
    let Some(due_ms) = drills.due_ms() else {
        return Ok(LOOK_MAX);
    };
    if due_ms <= now_ms() {
        let mut command = Command::new(std::env::current_exe()?);
        if let Some(file) = &options.cluster_file {
            command.arg("--cluster").arg(file);
        }
        let output = command
            .args(["drill", &name, "--kit"])
            .arg(dir.kit())
            .output()
            .await?;
        tracing::info!(
            "scheduled {}",
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim()
        );
    }
    Ok(Duration::from_millis(drills.every_ms / 10).clamp(LOOK_MIN, LOOK_MAX))
}
