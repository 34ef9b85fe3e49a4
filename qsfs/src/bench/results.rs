//! What `qsfs bench` prints. A value is `None` if it was not measured.

use crate::output::{TextTable, printable};
use crate::units;
use qsfs_volume::control::Report;
use serde::Serialize;
use std::path::PathBuf;

/// The results of the workloads in one directory.
#[derive(Debug, Default, Serialize)]
pub(super) struct FileSpeeds {
    pub(super) write_bytes_per_s: Option<f64>,
    pub(super) read_bytes_per_s: Option<f64>,
    pub(super) creates_per_s: Option<f64>,
    pub(super) fsync_ms: Option<f64>,
}

#[derive(Debug, Serialize)]
pub(super) struct LocationRoundTrip {
    pub(super) location: String,
    pub(super) round_trip_ms: Option<f64>,
}

/// The fields are those of the JSON output.
#[derive(Debug, Default, Serialize)]
pub(super) struct BenchResults {
    volume: String,
    #[serde(skip)]
    state_dir: PathBuf,
    /// Size of the large file.
    pub(super) file_bytes: u64,
    /// Size of all files that were written to the volume.
    pub(super) written_bytes: u64,
    pub(super) mount: FileSpeeds,
    pub(super) disk: FileSpeeds,
    pub(super) push_bytes_per_s: Option<f64>,
    pub(super) fetch_bytes_per_s: Option<f64>,
    pub(super) locations: Vec<LocationRoundTrip>,
    pub(super) retain_ms: Option<u64>,
    pub(super) notes: Vec<String>,
}

impl BenchResults {
    pub(super) fn new(report: &Report) -> Self {
        let following = report.shared.iter().filter(|shared| !shared.leads);
        let notes = following.map(|shared| {
            format!(
                "Changes go through the leading mount, with a round trip of {} ms.",
                shared.round_trip_ms
            )
        });
        Self {
            volume: report.volume.clone(),
            state_dir: report.state_dir.clone(),
            notes: notes.collect(),
            ..Self::default()
        }
    }

    /// Whether all rates were measured. The fetch is the last step.
    pub(super) fn is_complete(&self) -> bool {
        self.fetch_bytes_per_s.is_some()
    }

    pub(super) fn render(&self) -> String {
        let mut table = TextTable::new(&["WORK", "MOUNT", "LOCAL DISK"]);
        let mut both = |work: &str, show: fn(&FileSpeeds) -> String| {
            table.row(vec![work.to_owned(), show(&self.mount), show(&self.disk)]);
        };
        let file = match self.file_bytes {
            0 => "a file".to_owned(),
            bytes => units::bytes(bytes),
        };
        both(&format!("write {file} and fsync"), |speeds| {
            megabytes(speeds.write_bytes_per_s)
        });
        both("read it", |speeds| megabytes(speeds.read_bytes_per_s));
        both("create files of 4 KiB", |speeds| {
            cell(speeds.creates_per_s, "files/s")
        });
        both("append 4 KiB and fsync", |speeds| {
            cell(speeds.fsync_ms, "ms")
        });
        for (work, rate) in [
            ("write and push", self.push_bytes_per_s),
            ("fetch", self.fetch_bytes_per_s),
        ] {
            table.row(vec![work.to_owned(), megabytes(rate)]);
        }
        for location in &self.locations {
            table.row(vec![
                format!("round trip to {}", location.location),
                cell(location.round_trip_ms, "ms"),
            ]);
        }
        let retention = match self.retain_ms {
            Some(0) => String::new(),
            Some(ms) => format!(
                " Retention may hold that space for {}.",
                units::seconds(ms / 1_000)
            ),
            None => " If the volume has retention, that space may stay held.".to_owned(),
        };
        let notes: String = self
            .notes
            .iter()
            .map(|note| printable(note) + "\n")
            .collect();
        format!(
            "{}\nThe local disk is that of {}.\nThe run wrote {} to volume {}.{retention}\n{notes}",
            table.render(),
            self.state_dir.display(),
            units::bytes(self.written_bytes),
            self.volume
        )
    }
}

fn megabytes(bytes_per_s: Option<f64>) -> String {
    cell(bytes_per_s.map(|rate| rate / 1e6), "MB/s")
}

fn cell(value: Option<f64>, unit: &str) -> String {
    match value {
        Some(value) if value < 10.0 => format!("{value:.2} {unit}"),
        Some(value) => format!("{value:.0} {unit}"),
        None => "unknown".to_owned(),
    }
}
