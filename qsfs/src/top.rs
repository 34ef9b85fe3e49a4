//! `qsfs top`: throughput by client and operation, from the differences between the reports of the mounts. It also
//! shows the shared mounts, and the locks that programs wait for.

use crate::output::{TextTable, print, print_value, printable};
use crate::units;
use clap::Args;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::status_text::shared;
use qsfs_proto::api::ProcessReport;
use qsfs_proto::process::REPORT_INTERVAL;
use qsfs_proto::status::{SCHEMA_VERSION, SharedMountStatus, VolumeStatus};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;

#[derive(Debug, Args)]
pub(crate) struct TopArguments {
    /// Print one measurement and end
    #[arg(long)]
    once: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// One operation of one mount.
#[derive(Debug, Serialize)]
struct OperationRate {
    client: String,
    host: String,
    volume: String,
    operation: String,
    requests_per_s: f64,
    bytes_per_s: u64,
    mean_us: Option<u64>,
}

/// The JSON of one measurement.
#[derive(Debug, Serialize)]
struct TopMeasurement<'a> {
    schema_version: u32,
    rates: &'a [OperationRate],
    shared_mounts: Vec<SharedMountRow<'a>>,
}

#[derive(Debug, Serialize)]
struct SharedMountRow<'a> {
    volume: &'a str,
    #[serde(flatten)]
    mount: &'a SharedMountStatus,
}

fn shared_mounts(volumes: &[VolumeStatus]) -> Vec<SharedMountRow<'_>> {
    let rows = volumes.iter().flat_map(|volume| {
        volume.shared_mounts.iter().map(|mount| SharedMountRow {
            volume: &volume.name,
            mount,
        })
    });
    rows.collect()
}

fn rates(before: &ProcessReport, now: &ProcessReport) -> Vec<OperationRate> {
    let elapsed_ms = now.received_ms.saturating_sub(before.received_ms).max(1);
    let rates = now.operations.iter().filter_map(|total| {
        let old = before
            .operations
            .iter()
            .find(|old| old.operation == total.operation)
            .cloned()
            .unwrap_or_default();
        let count = total.count.saturating_sub(old.count);
        let bytes = total.bytes.saturating_sub(old.bytes);
        (count > 0 || bytes > 0).then(|| OperationRate {
            client: now.name.clone(),
            host: now.host.clone(),
            volume: now.volume.clone(),
            operation: total.operation.clone(),
            requests_per_s: count as f64 * 1_000.0 / elapsed_ms as f64,
            bytes_per_s: bytes.saturating_mul(1_000) / elapsed_ms,
            mean_us: total.time_us.saturating_sub(old.time_us).checked_div(count),
        })
    });
    rates.collect()
}

pub(crate) async fn run(arguments: &TopArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    let mounts = async || {
        let mounts = connection
            .client()
            .processes()
            .await?
            .into_iter()
            .filter(|process| process.role == "mount");
        anyhow::Ok(
            mounts
                .map(|mount| ((mount.name.clone(), mount.host.clone(), mount.pid), mount))
                .collect::<BTreeMap<_, _>>(),
        )
    };
    let mut before = mounts().await?;
    loop {
        // Wait long enough for every mount that is in use to send a new report.
        tokio::time::sleep(REPORT_INTERVAL * 3 / 2).await;
        let now = mounts().await?;
        let mut rows: Vec<_> = now
            .iter()
            .filter_map(|(key, mount)| Some(rates(before.get(key)?, mount)))
            .flatten()
            .collect();
        rows.sort_by(|a, b| b.requests_per_s.total_cmp(&a.requests_per_s));
        rows.sort_by_key(|row| Reverse(row.bytes_per_s));
        let volumes = connection.client().status().await?.volumes;
        if arguments.json {
            print_value(&TopMeasurement {
                schema_version: SCHEMA_VERSION,
                rates: &rows,
                shared_mounts: shared_mounts(&volumes),
            })?;
        } else {
            show(rows, shared_lines(&volumes), now.len(), arguments.once)?;
        }
        if arguments.once {
            return Ok(());
        }
        before = now;
    }
}

/// The locks that programs wait for, followed by the shared mounts.
fn shared_lines(volumes: &[VolumeStatus]) -> Vec<String> {
    let waits = volumes.iter().flat_map(|volume| {
        shared::lock_waits(volume)
            .map(|wait| format!("{}, {}", volume.name, shared::lock_wait(wait)))
    });
    let mounts = shared_mounts(volumes).into_iter();
    let mounts = mounts.map(|row| format!("{}, {}", row.volume, shared::mount_line(row.mount)));
    waits
        .chain(mounts)
        .map(|line| printable(&line) + "\n")
        .collect()
}

fn show(
    mut rows: Vec<OperationRate>,
    mut shared: Vec<String>,
    mounts: usize,
    once: bool,
) -> anyhow::Result<()> {
    let terminal = console::Term::stdout();
    if !once && terminal.is_term() {
        terminal.clear_screen()?;
        let room = usize::from(terminal.size().0).saturating_sub(3);
        shared.truncate(room.saturating_sub(rows.len()).max(room / 2));
        rows.truncate(room - shared.len());
    }
    let idle = if rows.is_empty() { ", all idle" } else { "" };
    print(&format!(
        "{}, mounts: {mounts}{idle}\n{}",
        units::date(units::now_ms()),
        shared.concat()
    ))?;
    let mut table = TextTable::new(&[
        "CLIENT",
        "HOST",
        "VOLUME",
        "OPERATION",
        "CALLS/S",
        "BYTES/S",
        "MEAN",
    ]);
    for row in rows {
        let mean = row
            .mean_us
            .map(|us| format!("{:.2} ms", us as f64 / 1_000.0));
        table.row(vec![
            row.client,
            row.host,
            row.volume,
            row.operation,
            format!("{:.1}", row.requests_per_s),
            units::bytes(row.bytes_per_s),
            mean.unwrap_or_default(),
        ]);
    }
    table.print()
}
