//! Takes the files that the copy has left incomplete from the newest complete state, and reports what remains.
//!
//! This is a second run of the copy, with other steps and another source. It begins when all that can be read of the
//! newest state is in the target, so it can only add to that.

use super::plan::{FILLED, INCOMPLETE, PlanCounts, PlannedFile, StepAction, numbered};
use super::report::FileFault;
use super::work_dir::{ExtractDir, Parts};
use super::{ExtractProgress, Extraction};
use crate::disks::DiskError;
use crate::disks::complete::EarlierStates;
use crate::disks::mirror::earlier::EarlierMirrorStates;
use crate::disks::versions::{ContentChange, EarlierFiles};
use crate::salvage::meta_file::time_ms;
use qsfs_fs::namespace::{Attributes, Ino};
use std::sync::Arc;
use tokio::runtime::Handle;

/// A file of the newest state, and the number of its bytes that cannot be read.
pub(super) type IncompleteFile = (PlannedFile, u64);

/// Where earlier states are.
pub(super) enum EarlierSource {
    Disks(Box<EarlierStates>),
    Mirror(Box<EarlierMirrorStates>),
}

impl PlannedFile {
    /// Returns what must be reported once this version of the file is in the target.
    pub(super) fn outdated(&self) -> Option<FileFault> {
        let modified_ms = time_ms(self.attributes.mtime);
        match self.earlier?.1 {
            ContentChange::Unchanged => None,
            ContentChange::Unknown => Some(FileFault::MaybeOutdated { modified_ms }),
            ContentChange::Changed => Some(FileFault::Outdated { modified_ms }),
        }
    }
}

impl Extraction<'_> {
    /// Does nothing if the copy could read everything.
    pub(super) fn fill_in(
        &mut self,
        source: EarlierSource,
        dir: &ExtractDir,
        runtime: &Handle,
    ) -> Result<(), DiskError> {
        // No disk has the bytes whose loss was accepted.
        self.unreadable.remove(&qsfs_fs::internal::LOST_DATAFILE);
        if self.unreadable.is_empty() {
            return Ok(());
        }
        (self.progress)(ExtractProgress::SearchBegins);
        let opened = match source {
            EarlierSource::Disks(states) => self.open_complete(*states, runtime),
            EarlierSource::Mirror(states) => {
                runtime.block_on(states.open_complete()).map(|found| {
                    let (state, files) = found?;
                    self.reporter.report.complete_state = Some(Ok(state));
                    Some(files)
                })
            }
        };
        match opened {
            Ok(earlier) => self.earlier = earlier,
            // An old journal that is invalid must not keep the extraction from ending.
            Err(error) => self.reporter.report.complete_state = Some(Err(error.to_string())),
        }
        let Some(earlier) = &self.earlier else {
            return Ok(());
        };
        // These parts have other contents, so the next run must not take them for parts of the newest state.
        self.parts = Parts::open(dir, b"earlier versions".to_vec())?;
        let mut counts = PlanCounts::default();
        for row in self.plan.with_prefix::<IncompleteFile>(&[INCOMPLETE]) {
            let (_, (mut file, _)) = row?;
            if self.volume.filesystem.is_incomplete(file.attributes.ino)? {
                continue;
            }
            let version = earlier.version_of(&file.attributes, file.parent, file.path.path())?;
            let Some((then, change)) = version else {
                continue;
            };
            if self.source().0.filesystem.is_incomplete(then.ino)? {
                continue;
            }
            if change == ContentChange::Changed {
                let ino = file.attributes.ino;
                file.attributes = Attributes { ino, ..then };
            }
            file.earlier = Some((then.ino, change));
            file.has_incomplete = true;
            self.add_steps(file, StepAction::Write, &mut counts)?;
        }
        (self.progress)(ExtractProgress::CopyBegins(counts.bytes));
        self.copy_all(runtime)
    }

    fn open_complete(
        &mut self,
        mut states: EarlierStates,
        runtime: &Handle,
    ) -> Result<Option<EarlierFiles>, DiskError> {
        // The index does not show damage. If pieces are missing as well, damage is not held against a state: one bad
        // sector in an old file would otherwise rule out every state that has the other files.
        let mut damaged = std::mem::take(&mut self.unreadable);
        let source = &self.volume.contents.source;
        if damaged
            .iter()
            .any(|id| matches!(source.stored_bytes(*id), Ok(0)))
        {
            damaged.clear();
        }
        let found = runtime.block_on(states.find_complete(self.volume, &damaged))?;
        let Some((state, writes)) = found else {
            return Ok(None);
        };
        self.reporter.report.complete_state = Some(Ok(state));
        states.may_fill_in.then(|| states.open(writes)).transpose()
    }

    /// Returns the version of a file that the target has got from the complete state.
    pub(super) fn filled(&self, ino: Ino) -> Result<Option<PlannedFile>, DiskError> {
        Ok(self.plan.get(&numbered(FILLED, ino.0))?)
    }

    /// Reports the files that are still incomplete, and those that are outdated.
    pub(super) fn report_incomplete(&mut self) -> Result<(), DiskError> {
        let plan = Arc::clone(&self.plan);
        for row in plan.with_prefix::<IncompleteFile>(&[INCOMPLETE]) {
            let (_, (file, missing_bytes)) = row?;
            let fault = match self.filled(file.attributes.ino)? {
                Some(filled) => {
                    self.reporter.report.from_complete_state += 1;
                    filled.outdated()
                }
                // The plan has reported what write-behind has not sent.
                None if missing_bytes == 0 => None,
                None => Some(FileFault::Incomplete {
                    missing_bytes,
                    bytes: file.attributes.size,
                }),
            };
            if let Some(fault) = fault {
                self.reporter.problem(file.path.path(), fault)?;
            }
        }
        Ok(())
    }
}
