//! Describes the segments of a log for operators.

use super::scan::LogChange;
use super::{LogEntryLocation, header, segment_path};
use crate::environment::CommandSet;
use crate::log::LogError;
use qsfs_disk::datafile::{Datafile, FrameView, ScanReport};
use qsfs_disk::media::Media;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Describes every segment and its content, without changing anything.
pub fn inspect(media: &Arc<dyn Media>, dir: &Path) -> Result<Vec<(PathBuf, String)>, LogError> {
    let mut found = Vec::new();
    if !media.exists(dir) {
        return Ok(found);
    }
    let names = media.list(dir).map_err(|source| LogError::Io {
        step: "list",
        path: dir.to_owned(),
        source,
    })?;
    for name in names {
        let Some(id) = name
            .strip_suffix(".log")
            .and_then(|id| u64::from_str_radix(id, 16).ok())
        else {
            continue;
        };
        let path = segment_path(dir, id);
        let mut locations = BTreeMap::new();
        let mut failure = None;
        let mut visit = |frame: FrameView<'_>| match LogChange::parse(
            &path,
            id,
            frame,
            CommandSet::default(),
        ) {
            Ok(change) => change.apply(&mut locations),
            Err(error) => failure = failure.take().or(Some(error)),
        };
        let read = Datafile::inspect(media, &path, header(id), &mut visit);
        let text = match (read, failure) {
            (Err(error), _) => format!("DAMAGED: {error}"),
            (_, Some(error)) => format!("DAMAGED: {error}"),
            (Ok((_, report)), None) => describe(&report, &locations),
        };
        found.push((path, text));
    }
    Ok(found)
}

fn describe(report: &ScanReport, locations: &BTreeMap<u64, LogEntryLocation>) -> String {
    let ends = (locations.first_key_value(), locations.last_key_value());
    let entries = match ends {
        (Some((_, first)), Some((_, last))) => format!("entries {} to {}", first.id, last.id),
        _ => "no entries".to_owned(),
    };
    match report.damaged.first() {
        Some(damage) => format!(
            "DAMAGED at byte {} ({} bytes); {entries}",
            damage.offset, damage.bytes
        ),
        None if report.torn_bytes_cut > 0 => {
            format!(
                "{entries}; {} bytes at the end do not verify: an unfinished write, unless the log once held more",
                report.torn_bytes_cut
            )
        }
        None => format!("whole: {entries}"),
    }
}
