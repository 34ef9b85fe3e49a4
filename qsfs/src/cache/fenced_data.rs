//! Datafiles that a mount kept aside because they were not pushed before another client took over the volume.
//! The volume has only those of their changes that had reached the tail.

use crate::output::TextTable;
use crate::units;
use anyhow::Context as _;
use qsfs_volume::store::layout::{DatafileName, Stage, StateDir};
use serde::Serialize;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A datafile that was not pushed.
#[derive(Debug, Serialize)]
pub(crate) struct FencedDatafile {
    path: PathBuf,
    bytes: u64,
    /// Time of the last write, in milliseconds since the Unix epoch.
    written_ms: u64,
}

/// Lists the datafiles that were kept aside in a state directory, oldest epoch first.
pub(crate) fn list(state_dir: &Path) -> anyhow::Result<Vec<FencedDatafile>> {
    let mut kept = Vec::new();
    for epoch in entries(&StateDir::new(state_dir).aside())? {
        for path in entries(&epoch)? {
            let name = path.file_name().and_then(|name| name.to_str());
            // Skip checksum files, and committed datafiles that are kept because the others depend on them.
            let name = name.and_then(DatafileName::parse);
            if name.is_none_or(|name| name.stage == Stage::Pushed) {
                continue;
            }
            let found = fs::metadata(&path).and_then(|found| Ok((found.len(), found.modified()?)));
            let (bytes, written) = found.with_context(|| format!("reading {}", path.display()))?;
            let written = written.duration_since(std::time::UNIX_EPOCH);
            kept.push(FencedDatafile {
                path,
                bytes,
                written_ms: written.map_or(0, units::millis),
            });
        }
    }
    Ok(kept)
}

/// Lists a directory, sorted; empty if it does not exist.
fn entries(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let failed = || format!("listing {}", dir.display());
    let found = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        found => found.with_context(failed)?,
    };
    let paths = found.map(|entry| entry.map(|entry| entry.path()));
    let mut paths: Vec<PathBuf> = paths.collect::<Result<_, _>>().with_context(failed)?;
    paths.sort_unstable();
    Ok(paths)
}

pub(super) fn total_bytes(kept: &[FencedDatafile]) -> u64 {
    kept.iter().map(|file| file.bytes).sum()
}

/// Summarises the datafiles in one sentence; `None` if there are none.
pub(crate) fn summary(kept: &[FencedDatafile], state_dir: &Path) -> Option<String> {
    (!kept.is_empty()).then(|| {
        format!(
            "{} datafiles ({}) were not pushed before another client took over the volume, or before they were set \
             aside; the volume has only what had reached the tail. They are kept in {}",
            kept.len(),
            units::bytes(total_bytes(kept)),
            StateDir::new(state_dir).aside().display()
        )
    })
}

/// Formats the datafiles as text for `qsfs cache status`.
pub(crate) fn render(kept: &[FencedDatafile], state_dir: &Path) -> String {
    let trees = super::write_behind::describe_trees(&StateDir::new(state_dir));
    let Some(summary) = summary(kept, state_dir) else {
        return trees.unwrap_or_else(|| "kept aside: nothing\n".to_owned());
    };
    let mut table = TextTable::new(&["WRITTEN", "BYTES", "DATAFILE"]);
    for file in kept {
        table.row(vec![
            units::date(file.written_ms),
            units::bytes(file.bytes),
            file.path.display().to_string(),
        ]);
    }
    format!(
        "kept aside: {summary}\n{}to list the files in them: qsfs cache export\n",
        table.render()
    ) + &trees.unwrap_or_default()
}
