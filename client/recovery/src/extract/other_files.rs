//! Finds what the target has beside the files of the state. That is the owner's business, unless an extraction of
//! another state may have left it there: the target would then be a mix that the volume has never been.
//!
//! An extended attribute of the target names the state that was extracted into it, and so does the work directory.
//! That stays on exFAT and FAT, which have no such attributes.

use super::Extraction;
use super::plan::{OTHER_FILES, PlannedDirectory, PlannedPath, numbered};
use super::report::FileFault;
use super::target::{Target, is_negligible};
use super::work_dir::{ExtractDir, STATE_NOTE};
use crate::disks::DiskError;
use qsfs_volume::internal::INCOMPLETE_SUFFIX;
use qsfs_zstor::id::VolumeId;
use rustix::fs::XattrFlags;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

pub(super) const STATE_XATTR: &[u8] = b"user.qsfs.extracted";
const SEVERAL_STATES: &str = "several";

/// What earlier extractions of the volume have put into the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EarlierState {
    /// There was none, or the filesystem has no extended attributes.
    Unknown,
    Same,
    Other,
}

/// The note that says which state of which volume the target has.
pub(super) struct StateNote {
    volume: VolumeId,
    state: String,
    earlier: EarlierState,
}

impl StateNote {
    /// Reads the note, and adds this run to it.
    pub(super) fn begin(
        dir: &ExtractDir,
        target: &Target,
        volume: VolumeId,
        state: &[u8],
    ) -> Result<Self, DiskError> {
        let state = blake3::hash(state).to_hex()[..16].to_owned();
        let mut value = [0; 64];
        let in_xattr = rustix::fs::fgetxattr(target.root(), STATE_XATTR, &mut value[..]);
        let in_xattr = in_xattr
            .ok()
            .map(|bytes| String::from_utf8_lossy(&value[..bytes]).into_owned());
        let found = dir.note(STATE_NOTE).or(in_xattr).unwrap_or_default();
        let earlier = match found.strip_prefix(&format!("{volume} ")) {
            None => EarlierState::Unknown,
            Some(found) if found == state => EarlierState::Same,
            Some(_) => EarlierState::Other,
        };
        let note = Self {
            volume,
            state,
            earlier,
        };
        dir.set_note(
            STATE_NOTE,
            &note.set(target, earlier == EarlierState::Other),
        )?;
        Ok(note)
    }

    /// Whether another state of the volume was extracted into the target.
    pub(super) fn follows_other_state(&self) -> bool {
        self.earlier == EarlierState::Other
    }

    /// Sets the extended attribute if that is possible, and returns its value.
    fn set(&self, target: &Target, has_several: bool) -> String {
        let state = if has_several {
            SEVERAL_STATES
        } else {
            &self.state
        };
        let text = format!("{} {state}", self.volume);
        let _ = rustix::fs::fsetxattr(
            target.root(),
            STATE_XATTR,
            text.as_bytes(),
            XattrFlags::empty(),
        );
        text
    }
}

impl Extraction<'_> {
    /// Notes the entries of a directory that the state does not have. Its own entries must have been planned.
    pub(super) fn find_other_files(&mut self, dir: &PlannedDirectory) -> Result<(), DiskError> {
        let (path, ino) = (dir.path.path(), dir.attributes.ino);
        let entries = self.target.entries(path);
        for name in self.reporter.check(path, entries)?.into_iter().flatten() {
            let Some(name) = self.reporter.check(path, name)? else {
                break;
            };
            // Snapshots lie within no other path.
            let is_snapshots =
                |name: &[u8]| name.strip_suffix(b".from-volume").unwrap_or(name) == self.snapshots;
            if !is_negligible(path, &name)
                && !name.ends_with(INCOMPLETE_SUFFIX.as_bytes())
                && !is_snapshots(&name)
                && !matches!(self.volume.filesystem.lookup(ino, &name), Ok(Some(_)))
                && !self.is_claimed(ino, &name)?
            {
                let count = &mut self.reporter.report.other_files;
                *count += 1;
                let other = PlannedPath::of(&path.join(OsStr::from_bytes(&name)));
                self.plan.insert(&numbered(OTHER_FILES, *count), &other)?;
            }
        }
        Ok(())
    }

    /// Lists the other files as problems if they may be of another state. `is_whole` says that no paths were given.
    pub(super) fn report_other_files(
        &mut self,
        note: &StateNote,
        dir: &ExtractDir,
        is_whole: bool,
    ) -> Result<(), DiskError> {
        let report = &self.reporter.report;
        let may_be_mixed = match note.earlier {
            // A target that had files of the volume was probably made by an extraction.
            EarlierState::Unknown => report.known > 0,
            EarlierState::Same => false,
            EarlierState::Other => true,
        };
        if !may_be_mixed {
            return Ok(());
        }
        let has_several =
            report.other_files > 0 || (note.earlier == EarlierState::Other && !is_whole);
        dir.set_note(STATE_NOTE, &note.set(&self.target, has_several))?;
        let plan = Arc::clone(&self.plan);
        for row in plan.with_prefix::<PlannedPath>(&[OTHER_FILES]) {
            self.reporter
                .problem(row?.1.path(), FileFault::NotInState)?;
        }
        Ok(())
    }
}
