//! `qsfs metad watch`: print changes as they happen.

use crate::output::print;
use clap::Args;
use qsfs_admin::connection::ClusterConnection;
use qsfs_proto::api::MetadError;
use qsfs_proto::client::WatchStream;
use qsfs_proto::watch::{Change, WatchEvent, WatchRequest};
use qsfs_zstor::id::VolumeName;
use serde_json::json;
use std::time::Duration;

/// Schema version of the JSON lines.
const SCHEMA_VERSION: u32 = 1;

/// Interval for checking whether the watch is interrupted.
const TROUBLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct WatchArguments {
    /// Log index after which to start [default: now]
    #[arg(long, value_name = "INDEX")]
    after: Option<u64>,
    /// Limit changes of volumes and encoding records to this volume
    #[arg(long, value_name = "VOLUME")]
    volume: Option<VolumeName>,
    /// Do not show changes of encoding records
    #[arg(long)]
    no_records: bool,
    /// Stop after this many log indexes with changes [default: run until interrupted]
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Print one JSON object per line, including progress
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(
    connection: &ClusterConnection,
    arguments: &WatchArguments,
) -> anyhow::Result<()> {
    let volume = match &arguments.volume {
        Some(name) => Some(connection.volume(name).await?.id),
        None => None,
    };
    // Save the addresses of all nodes, so that a long watch can continue at another node.
    connection.members().await?;
    let request = WatchRequest {
        volume,
        records: !arguments.no_records,
        ..WatchRequest::everything(arguments.after)
    };
    let mut watch = connection.client().watch(request);
    let mut left = arguments.count.unwrap_or(u64::MAX);
    while left > 0 {
        let Some(event) = next(&mut watch).await else {
            anyhow::bail!("the watch ended");
        };
        let event = event?;
        left -= u64::from(matches!(event, WatchEvent::Changes { .. }));
        print(&render(&event, arguments.json))?;
    }
    Ok(())
}

/// Waits for the next event. While no node serves the watch, each new reason is logged once.
async fn next(watch: &mut WatchStream) -> Option<Result<WatchEvent, MetadError>> {
    let mut reported = None;
    loop {
        tokio::select! {
            event = watch.next() => return event,
            () = tokio::time::sleep(TROUBLE_POLL_INTERVAL) => {}
        }
        let trouble = watch.trouble();
        if trouble != reported {
            if let Some(trouble) = &trouble {
                tracing::warn!(trouble, "no metadata node serves the watch; retrying");
            }
            reported = trouble;
        }
    }
}

fn render(event: &WatchEvent, json: bool) -> String {
    if json {
        return json_line(event);
    }
    match event {
        WatchEvent::Began(index) => format!("{index} watching\n"),
        WatchEvent::Progress(_) => String::new(),
        WatchEvent::Changes { index, changes } => changes
            .iter()
            .map(|change| format!("{index} {}\n", line(change)))
            .collect(),
    }
}

fn json_line(event: &WatchEvent) -> String {
    let value = match event {
        WatchEvent::Began(index) => json!({ "event": "began", "index": index }),
        WatchEvent::Progress(index) => json!({ "event": "progress", "index": index }),
        WatchEvent::Changes { index, changes } => {
            let shown: Vec<_> = changes.iter().map(json_change).collect();
            json!({ "event": "changes", "index": index, "changes": shown })
        }
    };
    let mut value = value;
    value["schema_version"] = json!(SCHEMA_VERSION);
    format!("{value}\n")
}

/// Converts a change to JSON, without the password of a backend.
fn json_change(change: &Change) -> serde_json::Value {
    match change {
        Change::Volume(volume) => json!({
            "volume": volume.name, "id": volume.id, "epoch": volume.epoch, "head": volume.head.datafile,
            "writer": volume.lease.as_ref().map(|lease| &lease.holder),
        }),
        Change::VolumeRemoved(id) => json!({ "volume_removed": id }),
        Change::Record(record) => json!({
            "record": record.datafile, "volume": record.volume, "version": record.version,
            "backends": record.shards.iter().map(|shard| shard.backend).collect::<Vec<_>>(),
        }),
        Change::RecordRemoved { volume, datafile } => {
            json!({ "record_removed": datafile, "volume": volume })
        }
        Change::Backend(backend) => json!({
            "backend": backend.id, "location": backend.location, "node": backend.node,
            "verdict": backend.verdict, "intent": backend.intent,
        }),
        Change::Settings(settings) => json!({ "settings": settings }),
    }
}

fn line(change: &Change) -> String {
    match change {
        Change::Volume(volume) => format!(
            "volume {}: epoch {}, head {}, writer {}",
            volume.name,
            volume.epoch,
            volume.head.datafile,
            volume.lease.as_ref().map_or("none", |lease| &lease.holder)
        ),
        Change::VolumeRemoved(id) => format!("volume {id}: deleted"),
        Change::Record(record) => format!(
            "datafile {} of {}: version {}, {} shards, {} bytes",
            record.datafile,
            record.volume,
            record.version,
            record.shards.len(),
            record.plain_bytes
        ),
        Change::RecordRemoved { volume, datafile } => {
            format!("datafile {datafile} of {volume}: released")
        }
        Change::Backend(backend) => format!(
            "backend {} on {}/{}: {:?}, {:?}",
            backend.id, backend.location, backend.node, backend.verdict, backend.intent
        )
        .to_lowercase(),
        Change::Settings(_) => "settings changed".into(),
    }
}
