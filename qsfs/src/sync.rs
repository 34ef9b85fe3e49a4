//! `qsfs sync`: push now, and wait until everything written before is committed.

pub(crate) mod write_back;

use crate::umount::{ask_with_progress, control_error};
use crate::units;
use clap::Args;
use qsfs_fuse_client::control::{Answer, Client, Request, find};
use std::path::PathBuf;
use tokio::time::Instant;

/// Arguments of `qsfs sync`.
#[derive(Debug, Args)]
pub(crate) struct SyncArguments {
    /// Directory inside the mount
    #[arg(default_value = ".")]
    dir: PathBuf,
    /// Accept datafiles below policy if the running backends allow no better
    #[arg(long)]
    allow_degraded: bool,
    /// Maximum time to wait, in seconds
    #[arg(long, value_name = "S", value_parser = crate::units::parse_seconds, default_value = "600")]
    timeout: u64,
}

/// Runs `qsfs sync`.
pub(crate) async fn run(arguments: &SyncArguments) -> anyhow::Result<()> {
    let deadline = write_back::deadline_after(arguments.timeout);
    let dir = arguments.dir.clone();
    let found = write_back::run_until(&arguments.dir, deadline, move || find(&dir)).await?;
    let found = found.map_err(control_error)?;
    write_back::write_back(&found, deadline).await?;
    let client = Client::new(found.socket);
    let left = deadline.saturating_duration_since(Instant::now());
    let request = Request::Sync {
        timeout_ms: Some(units::millis(left)),
        allow_degraded: arguments.allow_degraded,
    };
    let answer = ask_with_progress("syncing", &client, &request)
        .await
        .map_err(control_error)?;
    if let Answer::Synced(synced) = answer
        && synced.below_policy > 0
    {
        eprintln!(
            "{} datafiles are below policy: {}",
            synced.below_policy, synced.missing
        );
    }
    Ok(())
}
