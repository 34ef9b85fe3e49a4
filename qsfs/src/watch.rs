//! `qsfs watch`: print the paths that change below a directory, on whichever machine.

use crate::exit::CommandError;
use crate::output::printable;
use anyhow::Context as _;
use clap::Args;
use qsfs_fs::internal::FeedPosition;
use qsfs_proto::ErrorKind;
use qsfs_volume::control::{Client, ControlError, find, requests};
use qsfs_volume::internal::{WatchedChange, WatchedPaths};
use serde_json::json;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

/// Pause before a mount that has not answered is asked again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How often that happens in a row. A mount does not answer while it is replaced, or recovers.
const RETRIES_MAX: u32 = 120;

#[derive(Debug, Args)]
pub(crate) struct WatchArguments {
    /// Directory inside the mount
    #[arg(default_value = ".")]
    dir: PathBuf,
    /// Continue from a position that this command has printed for the same directory and mount [default: now]
    #[arg(long, value_name = "POSITION")]
    since: Option<FeedPosition>,
    /// Print what has changed so far and the new position, and end
    #[arg(long)]
    once: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

fn render(paths: &WatchedPaths, as_json: bool) -> anyhow::Result<String> {
    let mut lines = Vec::new();
    if paths.scan_again {
        lines.push(if as_json {
            json!({"change": "scan-again"}).to_string()
        } else {
            "scan again".to_owned()
        });
    }
    for path in &paths.changes {
        let word = match path.change {
            WatchedChange::Created => "created",
            WatchedChange::Modified => "modified",
            WatchedChange::Removed => "removed",
        };
        lines.push(match as_json {
            true => serde_json::to_string(path)?,
            false => format!("{word} {}", printable(&path.path.to_string_lossy())),
        });
    }
    lines.push(match as_json {
        true => json!({"position": paths.position}).to_string(),
        false => format!("position {}", paths.position),
    });
    Ok(lines.join("\n") + "\n")
}

pub(crate) async fn run(arguments: &WatchArguments) -> anyhow::Result<()> {
    let found = find(&arguments.dir)?;
    let client = Client::new(found.socket);
    let mut since = arguments.since.map(|position| position.to_string());
    // The first answer comes at once, and is always printed.
    let (mut is_first, mut failures) = (true, 0);
    loop {
        let request = requests::Watch {
            path: found.below.clone(),
            since: since.clone(),
            waits: !is_first,
        };
        let paths = match client.call(request).await {
            Ok(paths) => paths,
            Err(ControlError::Refused { code, .. }) if code == "INVALID" => {
                let why = "the mount runs an older version of qsfs; upgrade it with `qsfs mount --replace`";
                return Err(CommandError::new(ErrorKind::Other, why).into());
            }
            Err(error) if is_first || failures == RETRIES_MAX || find(&arguments.dir).is_err() => {
                return Err(error.into());
            }
            Err(_) => {
                failures += 1;
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
        };
        if is_first || paths.scan_again || !paths.changes.is_empty() {
            let mut out = io::stdout().lock();
            match out
                .write_all(render(&paths, arguments.json)?.as_bytes())
                .and_then(|()| out.flush())
            {
                // The reader has ended.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => written.context("writing to standard output")?,
            }
        }
        if arguments.once {
            return Ok(());
        }
        (since, is_first, failures) = (Some(paths.position), false, 0);
    }
}
