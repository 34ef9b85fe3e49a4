//! `qsfs quota`: limit what a directory may hold.

use crate::output::{TextTable, print, print_json};
use crate::units;
use crate::units::parse_size;
use clap::Subcommand;
use qsfs_volume::control::{Client, QuotaChange, QuotaStatus, find, requests};
use std::path::{Path, PathBuf};

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Limit what a directory may hold, with everything below it
    Set {
        /// Directory in a mounted volume
        dir: PathBuf,
        /// Maximum size of all files together; 0 for no limit [default: as before]
        #[arg(value_parser = parse_size, required_unless_present = "files")]
        size: Option<u64>,
        /// Maximum number of files and directories; 0 for no limit [default: as before]
        #[arg(long, value_name = "N")]
        files: Option<u64>,
    },
    /// Show the quota that applies to a directory, and what is used of it
    Get {
        /// Directory in a mounted volume
        dir: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove the quota of a directory
    Rm {
        /// Directory in a mounted volume
        dir: PathBuf,
    },
}

pub(crate) async fn run(command: &QuotaCommand) -> anyhow::Result<()> {
    match command {
        QuotaCommand::Set { dir, size, files } => {
            let bytes = *size;
            let files = *files;
            let quota = ask(dir, QuotaChange::Set { bytes, files }).await?;
            show(quota)
        }
        QuotaCommand::Get { dir, json: true } => {
            print_json("quota", &ask(dir, QuotaChange::Show).await?)
        }
        QuotaCommand::Get { dir, .. } => show(ask(dir, QuotaChange::Show).await?),
        QuotaCommand::Rm { dir } => ask(dir, QuotaChange::Remove).await.map(drop),
    }
}

async fn ask(dir: &Path, change: QuotaChange) -> anyhow::Result<Option<QuotaStatus>> {
    let found = find(dir)?;
    let path = found.below;
    Ok(Client::new(found.socket)
        .call(requests::Quota { path, change })
        .await?)
}

fn show(quota: Option<QuotaStatus>) -> anyhow::Result<()> {
    let Some(quota) = quota else {
        return print("no quota\n");
    };
    let limit = |limit: u64, text: String| if limit == 0 { "none".to_owned() } else { text };
    let mut table = TextTable::new(&["", "USED", "LIMIT"]);
    table.row(vec![
        "size".to_owned(),
        units::bytes(quota.used_bytes),
        limit(quota.limit_bytes, units::bytes(quota.limit_bytes)),
    ]);
    table.row(vec![
        "files".to_owned(),
        quota.used_files.to_string(),
        limit(quota.limit_files, quota.limit_files.to_string()),
    ]);
    table.print()
}
