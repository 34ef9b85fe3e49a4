//! Accounts for the data of a volume: what files use, and what only snapshots use. The rest is dead.

pub use super::ranges::UsedBytes;
use super::ranges::UsedRanges;
use qsfs_fs::namespace::{LiveBytes, Namespace, NamespaceError, Owner};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use tokio_util::sync::CancellationToken;

/// Result of a scan of all files and snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Audit {
    /// The datafiles that are in use.
    pub used: BTreeMap<DatafileId, UsedBytes>,
    /// If the volume is too fragmented for one scan, this is the first datafile that `used` does not cover.
    pub next: Option<DatafileId>,
    /// Datafiles whose counter of live bytes disagrees with the scan.
    pub miscounted: Vec<DatafileId>,
}

/// Accounts for all datafiles. Blocking.
pub fn audit(namespace: &Namespace) -> Result<Audit, NamespaceError> {
    let never = CancellationToken::new();
    let mut all = audit_from(namespace, DatafileId(0), &never)?;
    while let Some(first) = all.next {
        let more = audit_from(namespace, first, &never)?;
        all.used.extend(more.used);
        all.next = more.next;
    }
    Ok(all)
}

/// Accounts for as many datafiles from `first` on as one scan can hold. A cancelled scan returns an empty result.
/// Blocking.
pub(super) fn audit_from(
    namespace: &Namespace,
    first: DatafileId,
    cancelled: &CancellationToken,
) -> Result<Audit, NamespaceError> {
    let mut found = LiveBytes::new();
    let mut ranges = UsedRanges::starting_at(first);
    let counted = namespace.references(&mut |owner, extent| {
        if cancelled.is_cancelled() {
            return ControlFlow::Break(());
        }
        *found.entry(extent.datafile).or_default() += extent.bytes;
        let range = extent.offset..extent.offset + extent.bytes;
        ranges.add(extent.datafile, range, matches!(owner, Owner::Snapshot(_)));
        ControlFlow::Continue(())
    })?;
    let Some(mut counted) = counted else {
        return Ok(Audit::default());
    };
    counted.retain(|id, bytes| found.remove(id).unwrap_or_default() != *bytes);
    let miscounted = counted.into_keys().chain(found.into_keys()).collect();
    let (used, next) = ranges.finish();
    Ok(Audit {
        used,
        next,
        miscounted,
    })
}
