//! The damage found in a namespace: reported once, and dropped when it no longer matters.

use super::store::{DatafileStore, file_name, file_number};
use bytes::Bytes;
use std::ffi::OsStr;
use std::path::PathBuf;

/// Entries kept in the damage list. Further damage is only logged.
const DAMAGE_REPORTS_MAX: usize = 10_000;

/// Bytes that were durable and now fail their checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamageReport {
    /// Path of the damaged datafile.
    pub path: PathBuf,
    /// Offset of the first damaged byte.
    pub offset: u64,
    /// Number of damaged bytes.
    pub bytes: u64,
    /// The key whose value is damaged, if known.
    pub key: Option<Bytes>,
}

impl DatafileStore {
    /// Log damage and add it to the list, unless it is already there.
    pub(super) fn report(&self, report: DamageReport) {
        let mut damaged = self.damaged.lock();
        let known = damaged
            .iter()
            .any(|old| old.path == report.path && old.offset == report.offset);
        if !known {
            tracing::warn!(
                path = %report.path.display(),
                offset = report.offset,
                bytes = report.bytes,
                "a datafile is damaged"
            );
            // The reader of a datafile also reports a sector that gives an I/O error as damage.
            let path = report.path.display();
            let reason = format!("{path} is unreadable or damaged at byte {}", report.offset);
            self.observer.note_failure(&reason);
            if damaged.len() < DAMAGE_REPORTS_MAX {
                damaged.push(report);
            }
        }
    }

    /// Damage that still exists. Reports are dropped once the value was overwritten or deleted, or
    /// the datafile was compacted.
    pub(super) fn damaged(&self) -> Vec<DamageReport> {
        let mut damaged = self.damaged.lock();
        let state = self.state.read();
        damaged.retain(|report| match &report.key {
            // Keep the report if the lookup fails.
            Some(key) => state.index.get(key).map_or(true, |entry| {
                entry.is_some_and(|entry| {
                    entry.location.offset == report.offset
                        && report.path.ends_with(file_name(entry.location.file))
                })
            }),
            None => {
                let name = report.path.file_name().and_then(OsStr::to_str);
                let file = name.and_then(file_number);
                let is_missing =
                    file.is_some_and(|file| self.manifest_files.lock().contains_key(&file));
                is_missing || self.media.exists(&report.path)
            }
        });
        damaged.clone()
    }
}
