//! `qsfs info`: show which datafiles, shards and backends hold a file, and the limits of its mount.

use crate::limit;
use crate::output::{TextTable, print, print_json};
use crate::units;
use clap::Args;
use qsfs_volume::control::{Client, DatafileInfo, FileInfo, find, requests};
use serde_json::json;
use std::path::PathBuf;

/// Arguments of `qsfs info`.
#[derive(Debug, Args)]
pub(crate) struct InfoArguments {
    /// File in a mounted volume
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(arguments: &InfoArguments) -> anyhow::Result<()> {
    let found = find(&arguments.path)?;
    let client = Client::new(found.socket);
    let info = client.call(requests::Info { path: found.below }).await?;
    let report = client.call(requests::Report).await?;
    if arguments.json {
        let mut file = serde_json::to_value(&info)?;
        file["mount"] = json!({"limits": report.limits, "backlog": report.backlog});
        return print_json("file", &file);
    }
    show(&info)?;
    print(&format!("\n{}", limit::describe(&report)))
}

fn show(info: &FileInfo) -> anyhow::Result<()> {
    print(&format!(
        "{}: inode {}, {} in {} extents, {} datafiles\n",
        info.path.display(),
        info.ino,
        units::bytes(info.size),
        info.extents.len(),
        info.datafiles.len()
    ))?;
    if !info.records_missing.is_empty() {
        print(&format!(
            "shards are unknown because metad did not answer: {}\n",
            info.records_missing
        ))?;
    }
    for datafile in &info.datafiles {
        let bytes: u64 = info
            .extents
            .iter()
            .filter(|extent| extent.datafile == datafile.datafile)
            .map(|extent| extent.bytes)
            .sum();
        print(&format!("\n{}\n", heading(datafile, bytes)))?;
        if !datafile.shards.is_empty() {
            shards(datafile).print()?;
        }
    }
    Ok(())
}

fn heading(datafile: &DatafileInfo, bytes: u64) -> String {
    let cached = match datafile.local.as_str() {
        "remote" => "not cached",
        other => other,
    };
    let committed = match datafile.committed {
        true => format!("committed at {}", datafile.geometry),
        false => "not pushed yet".to_owned(),
    };
    format!(
        "datafile {}: {} of this file, {cached}, {committed}",
        datafile.datafile,
        units::bytes(bytes)
    )
}

fn shards(datafile: &DatafileInfo) -> TextTable {
    let mut table = TextTable::new(&[
        "SHARD",
        "BACKEND",
        "LOCATION",
        "NODE",
        "BACKEND STATE",
        "SHARD STATE",
    ]);
    for shard in &datafile.shards {
        table.row(vec![
            shard.shard.to_string(),
            shard.backend.to_string(),
            shard.location.clone(),
            shard.node.clone(),
            shard.verdict.clone(),
            shard.state.clone(),
        ]);
    }
    table
}
