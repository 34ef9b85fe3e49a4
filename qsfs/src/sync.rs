//! `qsfs sync`: push now, and wait until everything written before is committed.

use crate::control::call_with_progress;
use clap::Args;
use qsfs_admin::write_back::{self, CommandDeadline};
use qsfs_volume::control::{Client, find, requests};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct SyncArguments {
    /// Directory inside the mount
    #[arg(default_value = ".")]
    dir: PathBuf,
    /// Accept datafiles below policy if the running backends allow no better
    #[arg(long)]
    allow_degraded: bool,
    /// Maximum time to wait, in seconds [default: until the push has moved nothing for 10 minutes]
    #[arg(long, value_name = "S", value_parser = crate::units::parse_seconds)]
    timeout: Option<u64>,
}

/// Pushes the changes of a mount as well as the backends allow.
pub(crate) async fn push(dir: PathBuf, timeout: Duration) -> anyhow::Result<()> {
    let arguments = SyncArguments {
        dir,
        allow_degraded: true,
        timeout: Some(timeout.as_secs()),
    };
    run(&arguments).await
}

pub(crate) async fn run(arguments: &SyncArguments) -> anyhow::Result<()> {
    let deadline = CommandDeadline::new(arguments.timeout.map(Duration::from_secs));
    let dir = arguments.dir.clone();
    let found = write_back::run_until(&arguments.dir, deadline.at, move || find(&dir)).await?;
    let found = found?;
    write_back::write_back(&found, deadline).await?;
    let client = Client::new(found.socket);
    let request = requests::Sync {
        timeout_ms: deadline.timeout_ms(),
        allow_degraded: arguments.allow_degraded,
    };
    let synced = call_with_progress("syncing", &client, request).await?;
    if synced.below_policy > 0 {
        eprintln!(
            "{} datafiles are below policy: {}",
            synced.below_policy, synced.missing
        );
    }
    Ok(())
}
