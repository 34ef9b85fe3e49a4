//! The whole result of a check. [`FsckReport`] is a released type, and cannot get further fields.

use super::FsckReport;
use super::snapshots::UnreadableVersions;
use serde::Serialize;

/// The output of `qsfs fsck --json`.
#[derive(Debug, Serialize)]
pub struct FsckOutcome {
    /// The counts, the problems, and the affected files of the present.
    #[serde(flatten)]
    pub report: FsckReport,
    /// The files of snapshots of which some bytes cannot be read.
    pub unreadable_in_snapshots: Vec<UnreadableVersions>,
    /// Whether too many files are affected to look for all of them in the snapshots.
    pub snapshots_may_have_more: bool,
}
