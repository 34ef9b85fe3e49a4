//! How a mount tells the writer which snapshots it is reading. The mount's report to metad lists each snapshot as a
//! pseudo operation `read-snapshot-N` with a count of zero. All versions of metad keep these entries, and `qsfs top`
//! does not show them.

use qsfs_proto::api::{OperationTotal, ProcessReport};
use qsfs_zstor::id::VolumeId;
use std::collections::BTreeSet;

const PREFIX: &str = "read-snapshot-";
/// The maximum number of snapshots in a report, which must stay below 64 KiB. The report lists the oldest snapshots,
/// because they are removed first.
const SNAPSHOTS_MAX: usize = 512;

/// The entries for the report of a mount that reads the snapshots with these numbers.
pub(crate) fn encode(numbers: BTreeSet<u64>) -> impl Iterator<Item = OperationTotal> {
    let entry = |number: u64| OperationTotal {
        operation: format!("{PREFIX}{number}"),
        ..OperationTotal::default()
    };
    numbers.into_iter().take(SNAPSHOTS_MAX).map(entry)
}

/// The numbers of the snapshots that the followers of a volume are reading.
pub(crate) fn decode(reports: &[ProcessReport], volume: VolumeId) -> BTreeSet<u64> {
    reports
        .iter()
        .filter(|report| {
            report
                .follower
                .as_ref()
                .is_some_and(|follower| follower.follows(volume))
        })
        .flat_map(|report| &report.operations)
        .filter_map(|entry| entry.operation.strip_prefix(PREFIX)?.parse().ok())
        .collect()
}
