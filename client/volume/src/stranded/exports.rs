//! What `qsfs cache export` has copied out of a state directory.
//!
//! The note of an epoch lists the datafiles whose changes were copied. An epoch alone would not do, because more of its
//! datafiles can turn out to be missing from the volume later. These are reported again, and a discard spares them.
//! All calls block.

use super::queued::{queue_bytes, unexported_trees};
use super::{disk, kept_aside};
use crate::error::MountError;
use crate::state::io;
use crate::store::layout::{Stage, StateDir};
use crate::store::open::names_in;
use qsfs_zstor::id::{DatafileId, Epoch};
use std::collections::BTreeSet;
use std::path::Path;

const BEGUN: &str = "begun";
const QUEUE: &str = "queue";

/// Returns the datafiles in a directory that do not count as pushed.
pub fn unpushed_in(dir: &Path) -> Result<BTreeSet<DatafileId>, MountError> {
    let mut names = names_in(&disk(), dir)?;
    names.retain(|name| name.stage != Stage::Pushed);
    Ok(names.iter().map(|name| name.id).collect())
}

/// The notes about the exports of one state directory. A note that cannot be read covers nothing.
#[derive(Debug, Clone, Copy)]
pub struct ExportNotes<'a>(pub &'a StateDir);

impl ExportNotes<'_> {
    fn read(self, name: &str) -> Option<String> {
        std::fs::read_to_string(self.0.exported().join(name)).ok()
    }

    fn write(self, name: &str, text: &str) -> Result<(), MountError> {
        let note = self.0.exported().join(name);
        std::fs::create_dir_all(self.0.exported())
            .and_then(|()| std::fs::write(&note, text))
            .map_err(|error| io("write", &note, &error))
    }

    fn datafiles(self, epoch: Epoch) -> Option<BTreeSet<DatafileId>> {
        let text = self.read(&format!("epoch-{epoch}"))?;
        let ids = text.lines().filter_map(|line| line.parse().ok());
        Some(ids.map(DatafileId).collect())
    }

    /// Notes that the owner wants a copy of the stranded changes, whether or not the export succeeds.
    pub fn note_begun(self) -> Result<(), MountError> {
        self.write(BEGUN, "")
    }

    /// Whether an export has begun since the last discard. Any empty note shows that, including those of 0.10.0.
    pub fn has_begun(self) -> bool {
        let notes = std::fs::read_dir(self.0.exported()).into_iter().flatten();
        notes
            .flatten()
            .any(|note| note.metadata().is_ok_and(|found| found.len() == 0))
    }

    /// Notes that all changes in these datafiles of an epoch were exported.
    pub fn add(self, epoch: Epoch, datafiles: &BTreeSet<DatafileId>) -> Result<(), MountError> {
        let all = datafiles | &self.datafiles(epoch).unwrap_or_default();
        let lines: Vec<_> = all.iter().map(|id| format!("{}\n", id.0)).collect();
        self.write(&format!("epoch-{epoch}"), &lines.concat())
    }

    /// Whether all changes in these datafiles of an epoch were exported.
    pub fn covers(self, epoch: Epoch, datafiles: &BTreeSet<DatafileId>) -> bool {
        datafiles.is_subset(&self.datafiles(epoch).unwrap_or_default())
    }

    /// Returns the oldest epoch with changes that were kept aside and not exported.
    pub(super) fn first_left_out(self) -> Result<Option<Epoch>, MountError> {
        for kept in kept_aside(&disk(), self.0)? {
            if !self.covers(kept.epoch, &unpushed_in(&kept.dir)?) {
                return Ok(Some(kept.epoch));
            }
        }
        Ok(None)
    }

    /// Whether everything that was kept aside was exported.
    pub fn covers_aside(self) -> Result<bool, MountError> {
        Ok(self.first_left_out()?.is_none() && unexported_trees(self.0).is_empty())
    }

    /// Notes that the queue of write-behind was exported as it is now.
    pub fn add_queue(self) -> Result<(), MountError> {
        queue_bytes(self.0).map_or(Ok(()), |bytes| self.write(QUEUE, &bytes.to_string()))
    }

    /// Whether the queue of write-behind was exported as it is now.
    pub fn covers_queue(self) -> bool {
        self.read(QUEUE) == queue_bytes(self.0).map(|bytes| bytes.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::store::layout::DatafileName;
    use crate::stranded::{find_kept_aside, note_exported};
    use qsfs_zstor::id::Stream;

    /// The note of an epoch also hid the journals that were found to be stranded after the export.
    #[test]
    fn a_note_covers_only_the_datafiles_that_the_export_has_seen() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::new(temp.path());
        let notes = ExportNotes(&dir);
        let aside = dir.aside().join("epoch-7");
        std::fs::create_dir_all(&aside).unwrap();
        let strand = |id| {
            let name = DatafileName {
                id: DatafileId(id),
                stream: Stream::Meta,
                stage: Stage::Sealed,
            };
            std::fs::write(aside.join(name.file_name()), "").unwrap();
        };
        let is_reported = || find_kept_aside(&dir).unwrap().is_some();
        strand(2);
        assert!(is_reported() && !notes.has_begun());

        // Version 0.10.0 has written such a note, perhaps after an incomplete export.
        notes.write("epoch-7", "").unwrap();
        assert!(is_reported() && notes.has_begun());
        note_exported(&dir, Epoch(7)).unwrap();
        assert!(!is_reported() && notes.covers_aside().unwrap());
        strand(1);
        assert!(is_reported() && !notes.covers_aside().unwrap());
    }
}
