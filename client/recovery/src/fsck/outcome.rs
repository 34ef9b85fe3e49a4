//! The whole result of a check. [`FsckReport`] is a released type, and cannot get further fields.

use super::FsckReport;
use super::snapshots::UnreadableVersions;
use crate::restore::RestoreReport;
use crate::restore::earlier_states::{EarlierFinds, LostParts};
use serde::Serialize;

/// The output of `qsfs fsck --json`.
#[derive(Debug, Serialize)]
pub struct FsckOutcome {
    /// The counts, the problems, and the affected files of the present.
    #[serde(flatten)]
    pub report: FsckReport,
    /// What was taken from mirrors and old disks, if any were given.
    #[serde(flatten)]
    pub restore: Option<RestoreReport>,
    /// The files of snapshots of which some bytes cannot be read.
    pub unreadable_in_snapshots: Vec<UnreadableVersions>,
    /// Whether too many files are affected to look for all of them in the snapshots.
    pub snapshots_may_have_more: bool,
    /// The files with bytes whose loss was accepted. They do not count as a problem.
    pub accepted_files: Vec<String>,
    /// The same for the files of snapshots.
    pub accepted_in_snapshots: Vec<UnreadableVersions>,
    /// The files and directories of which a mount with write-behind has sent only a part.
    pub incomplete_files: Vec<String>,
    /// The datafiles of which some chunks cannot be read.
    pub damaged_datafiles: Vec<u64>,
    /// The part of `damaged_datafiles` of which files use bytes that no record describes.
    pub unrecorded_datafiles: Vec<u64>,
    /// Where the files use the lost chunks.
    #[serde(skip)]
    pub lost_parts: LostParts,
    /// What the earlier states of the given mirrors have of these parts.
    #[serde(skip)]
    pub earlier: EarlierFinds,
}
