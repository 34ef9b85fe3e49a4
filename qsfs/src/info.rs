//! `qsfs info`: show which datafiles, shards and backends hold a file, how much of it is local, and the hit rate and
//! the limits of its mount.

use crate::cache::describe_reads;
use crate::cache::pins::if_known;
use crate::limit;
use crate::output::{TextTable, print, print_json};
use crate::units;
use clap::Args;
use qsfs_volume::control::{Client, DatafileInfo, FileInfo, find, requests};
use serde_json::json;
use std::collections::BTreeMap;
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

/// The local bytes of a file, by datafile.
type LocalBytes = BTreeMap<u64, u64>;

pub(crate) async fn run(arguments: &InfoArguments) -> anyhow::Result<()> {
    let found = find(&arguments.path)?;
    let client = Client::new(found.socket);
    let path = found.below;
    let info = client.call(requests::Info { path: path.clone() }).await?;
    let parts = if_known(client.call(requests::LocalParts { path }).await)?;
    let local: Option<LocalBytes> = parts.map(|parts| {
        let pairs = parts.iter().map(|part| (part.datafile, part.local_bytes));
        pairs.collect()
    });
    let report = client.call(requests::Report).await?;
    if arguments.json {
        let mut file = serde_json::to_value(&info)?;
        file["local_bytes"] = json!(local.map(|local| local.values().sum::<u64>()));
        file["mount"] = json!({"limits": report.limits, "backlog": report.backlog});
        file["mount"]["read_cache"] = json!(report.cache.read_cache);
        return print_json("file", &file);
    }
    show(&info, local.as_ref())?;
    let reads = describe_reads(&report.cache.read_cache);
    print(&format!("\n{reads}{}", limit::describe(&report)))
}

/// Prints the file. `local` is `None` if the mount is too old to tell.
fn show(info: &FileInfo, local: Option<&LocalBytes>) -> anyhow::Result<()> {
    print(&format!(
        "{}: inode {}, {} in {} extents, {} datafiles\n",
        info.path.display(),
        info.ino,
        units::bytes(info.size),
        info.extents.len(),
        info.datafiles.len()
    ))?;
    if let Some(local) = local.filter(|local| !local.is_empty()) {
        print(&format!(
            "on the local disk: {} of {}\n",
            units::bytes(local.values().sum()),
            units::bytes(info.extents.iter().map(|extent| extent.bytes).sum())
        ))?;
    }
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
        let local_bytes = local.and_then(|local| local.get(&datafile.datafile));
        let heading = heading(datafile, bytes, local_bytes.copied().unwrap_or(0));
        print(&format!("\n{heading}\n"))?;
        if !datafile.shards.is_empty() {
            shards(datafile).print()?;
        }
    }
    Ok(())
}

fn heading(datafile: &DatafileInfo, bytes: u64, local_bytes: u64) -> String {
    let cached = match datafile.local.as_str() {
        "remote" if local_bytes == 0 => "not cached".to_owned(),
        "remote" => format!("{} in the read cache", units::bytes(local_bytes)),
        "lost" => return format!("accepted loss: {} of this file", units::bytes(bytes)),
        other => other.to_owned(),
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
