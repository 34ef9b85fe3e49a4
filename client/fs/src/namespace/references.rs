//! Finds out which bytes of the datafiles are referred to by any file or snapshot.

use super::extents::FileExtent;
use super::history;
use super::operation::{FileRange, FormerExtent};
use super::rows::{self, number_in};
use super::table::{FrozenRows, ReadRows, RowSum, TableError, sum_of};
use super::{Ino, Namespace, NamespaceError};
use fjall::Slice;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// For each datafile, the number of its bytes that files and snapshots refer to.
pub type LiveBytes = BTreeMap<DatafileId, u64>;

/// The user of an extent: a current file, or a file of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// A part of a current file.
    File(FileRange),
    /// An extent that only snapshots have, because its file has changed since.
    Snapshot(FormerExtent),
}

/// Maximum number of live-byte counters that are read from one view of the table. The number is limited because
/// operations wait while a view exists.
const LIVE_ROWS_AT_ONCE: usize = 4_096;

/// Returns the counters of live bytes by datafile. They include the bytes of files and the bytes that only snapshots
/// need.
pub(super) fn live_datafiles<R: ReadRows>(view: impl Fn() -> R) -> Result<LiveBytes, TableError> {
    let mut counted = LiveBytes::new();
    // Read the counters of files first, so that bytes that move from a file to a snapshot in the meantime are not
    // missed.
    for (first, to) in [(b"l", b"m"), (b"s", b"t")] {
        let mut next = Some(first.to_vec());
        while let Some(from) = next.take() {
            let mut read = 0;
            view().scan(&from, to, &mut |key, value| {
                if read == LIVE_ROWS_AT_ONCE {
                    next = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                read += 1;
                let bytes: u64 = rows::decode(key, value)?;
                *counted.entry(DatafileId(number_in(key, 1)?)).or_default() += bytes;
                Ok(ControlFlow::Continue(()))
            })?;
        }
    }
    Ok(counted)
}

fn former_extent(key: &[u8], kept: &Slice) -> Result<Option<(Owner, FileExtent)>, TableError> {
    let damaged = || rows::undecodable(key, "no former row".into());
    let (former, snapshot) = history::split(key).ok_or_else(damaged)?;
    let Some(row) = history::decode(kept) else {
        return Ok(None);
    };
    let extent = FileExtent::decode(former, &row)?;
    let owner = FormerExtent {
        snapshot,
        ino: Ino(number_in(former, 1)?),
        offset: extent.start,
    };
    Ok(Some((Owner::Snapshot(owner), extent)))
}

impl Namespace {
    /// Returns whether files use at least `at_least` datafiles. Reads at most that many rows.
    pub fn uses_datafiles(&self, at_least: usize) -> Result<bool, NamespaceError> {
        let mut count = 0;
        self.table.view().scan(b"l", b"m", &mut |_, _| {
            count += 1;
            Ok(match count < at_least {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            })
        })?;
        Ok(count >= at_least)
    }

    /// All rows as they are now, for long scans. Operations continue in the meantime.
    pub(super) fn frozen_rows(&self) -> Result<FrozenRows, NamespaceError> {
        let _meta = self.lock_without_cut()?;
        self.table.flush()?;
        Ok(self.table.frozen_rows()?)
    }

    /// Passes every extent of every file and snapshot to `visit`. Then returns the live bytes that the namespace has
    /// counted for each datafile, or `None` if `visit` returned `Break`. The extents and the counters are from the same
    /// moment, and operations continue in the meantime. Fails at the end if an extent has changed in memory.
    pub fn references(
        &self,
        visit: &mut dyn FnMut(Owner, &FileExtent) -> ControlFlow<()>,
    ) -> Result<Option<LiveBytes>, NamespaceError> {
        let rows = self.frozen_rows()?;
        let mut flow = ControlFlow::Continue(());
        let mut sum = RowSum::default();
        rows.scan(b"e", b"f", &mut |key, value| {
            let extent = FileExtent::decode(key, value)?;
            let owner = FileRange {
                ino: Ino(number_in(key, 1)?),
                offset: extent.start,
                bytes: extent.bytes,
            };
            flow = visit(Owner::File(owner), &extent);
            sum += sum_of(key)(Some(value));
            Ok(flow)
        })?;
        if flow.is_continue() {
            rows.scan(b"he", b"hf", &mut |key, value| {
                if let Some((owner, extent)) = former_extent(key, value)? {
                    flow = visit(owner, &extent);
                }
                sum += sum_of(key)(Some(value));
                Ok(flow)
            })?;
        }
        if flow.is_break() {
            return Ok(None);
        }
        rows.check_extents(sum)?;
        Ok(Some(live_datafiles(|| &rows)?))
    }
}
