//! Measures the sizes of snapshots. Reads only the files that were created or changed after the oldest snapshot.

use super::scan_snapshots;
use crate::namespace::extents::FileExtent;
use crate::namespace::history::{self, RowsAt};
use crate::namespace::rows::{self, Inode, SnapshotLimit, extent_key, inode_key, number_in};
use crate::namespace::table::{FrozenRows, ReadRows, TableError};
use crate::namespace::{Ino, Namespace, NamespaceError};
use fjall::Slice;
use std::collections::BTreeMap;
use std::ops::ControlFlow::Continue;
use std::ops::Range;

/// The sizes of a snapshot, without holes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotSize {
    /// Bytes of all files in the snapshot.
    pub bytes: u64,
    /// Bytes that the snapshot's files have only in this snapshot, and neither in another snapshot nor in the current
    /// state. Bytes that are shared with a different file still count as unique.
    pub unique_bytes: u64,
}

/// Called with the key of a kept row, its former value, and the indexes of the snapshots that show this value.
type VisitKept<'v> = dyn FnMut(&[u8], Option<Slice>, Range<usize>) -> Result<(), TableError> + 'v;

/// Finds extents in one state of the volume. Ranges must be requested in ascending order. The cursor never searches a
/// part of a file twice, because that can be slow: a hole may have any number of kept rows that only record the absence
/// of an extent.
struct ExtentCursor<'a> {
    state: RowsAt<&'a FrozenRows>,
    /// The file that was last asked for.
    ino: Ino,
    /// The offset that was last asked for.
    offset: u64,
    /// The last extent that begins before that offset.
    before: Option<FileExtent>,
}

impl ExtentCursor<'_> {
    fn overlapping(&mut self, ino: Ino, range: Range<u64>) -> Result<Vec<FileExtent>, TableError> {
        if self.ino != ino {
            self.ino = ino;
            self.offset = 0;
            self.before = None;
        }
        let start = extent_key(ino, range.start);
        if let Some((key, row)) = self.state.last(&extent_key(ino, self.offset), &start)? {
            self.before = Some(FileExtent::decode(&key, &row)?);
        }
        self.offset = range.start;
        let reaching = self.before.filter(|extent| extent.end() > range.start);
        let mut found: Vec<FileExtent> = reaching.into_iter().collect();
        self.state
            .scan(&start, &extent_key(ino, range.end), &mut |key, row| {
                found.push(FileExtent::decode(key, row)?);
                Ok(Continue(()))
            })?;
        Ok(found)
    }
}

struct Measurement {
    rows: FrozenRows,
    /// The snapshots from the oldest to the newest, without removed snapshots.
    snapshots: Vec<SnapshotLimit>,
}

impl Namespace {
    /// The sizes of all snapshots by their numbers. Operations continue in the meantime.
    pub fn snapshot_sizes(&self) -> Result<BTreeMap<u64, SnapshotSize>, NamespaceError> {
        let rows = self.frozen_rows()?;
        let mut snapshots = Vec::new();
        scan_snapshots(&rows, &mut |number, row| {
            snapshots.extend((!row.removed).then(|| row.limit(number)));
            Continue(())
        })?;
        let measurement = Measurement { rows, snapshots };
        let sizes = measurement
            .bytes()?
            .into_iter()
            .zip(measurement.unique_bytes()?);
        let sizes = sizes.map(|(bytes, unique_bytes)| SnapshotSize {
            bytes,
            unique_bytes,
        });
        let numbers = measurement.snapshots.iter().map(|snapshot| snapshot.number);
        Ok(numbers.zip(sizes).collect())
    }
}

impl Measurement {
    /// Returns the index of the first snapshot that was made after the inode was created.
    fn first_with(&self, ino: u64) -> usize {
        self.snapshots
            .partition_point(|snapshot| snapshot.next_ino <= ino)
    }

    /// Visits the kept rows of one type.
    fn scan_kept(&self, kind: u8, visit: &mut VisitKept<'_>) -> Result<(), TableError> {
        let mut last_key = Vec::new();
        let mut last_end = 0;
        self.rows
            .scan(&[b'h', kind], &[b'h', kind + 1], &mut |whole, kept| {
                let damaged = || rows::undecodable(whole, "no former row".into());
                let (key, number) = history::split(whole).ok_or_else(damaged)?;
                let mut start = self.first_with(number_in(key, 1)?);
                if key == last_key {
                    start = start.max(last_end);
                }
                let end = self
                    .snapshots
                    .partition_point(|snapshot| snapshot.number <= number);
                last_key = key.to_vec();
                last_end = end;
                if start < end {
                    visit(key, history::decode(kept), start..end)?;
                }
                Ok(Continue(()))
            })
    }

    /// Computes the size of each snapshot. It starts with the current size, subtracts the files that are newer than the
    /// snapshot, and undoes the changes of the other files.
    fn bytes(&self) -> Result<Vec<u64>, TableError> {
        let Some(oldest) = self.snapshots.first() else {
            return Ok(Vec::new());
        };
        // `growth[i]` is the number of bytes by which snapshot `i` is larger than the snapshot before it.
        let mut growth = vec![0_i128; self.snapshots.len() + 1];
        let mut add = |snapshots: Range<usize>, bytes: i128| {
            growth[snapshots.start] += bytes;
            growth[snapshots.end] -= bytes;
        };
        let allocated = |key: &[u8], row: Option<&Slice>| -> Result<i128, TableError> {
            let inode: Option<Inode> = row.map(|row| rows::decode(key, row)).transpose()?;
            Ok(inode.map_or(0, |inode| inode.allocated.into()))
        };
        self.rows.scan(b"l", b"m", &mut |key, live| {
            add(
                0..self.snapshots.len(),
                rows::decode::<u64>(key, live)?.into(),
            );
            Ok(Continue(()))
        })?;
        self.rows
            .scan(&inode_key(Ino(oldest.next_ino)), b"j", &mut |key, row| {
                add(
                    0..self.first_with(number_in(key, 1)?),
                    -allocated(key, Some(row))?,
                );
                Ok(Continue(()))
            })?;
        self.scan_kept(b'i', &mut |key, former, snapshots| {
            let today = self.rows.get(key)?;
            add(
                snapshots,
                allocated(key, former.as_ref())? - allocated(key, today.as_ref())?,
            );
            Ok(())
        })?;
        let sums = growth.into_iter().scan(0_i128, |sum, bytes| {
            *sum += bytes;
            Some(u64::try_from(*sum).unwrap_or_default())
        });
        Ok(sums.take(self.snapshots.len()).collect())
    }

    fn unique_bytes(&self) -> Result<Vec<u64>, TableError> {
        let mut unique = vec![0_u64; self.snapshots.len()];
        // There is one cursor for each snapshot, and one for the current state.
        let mut cursors: Vec<ExtentCursor<'_>> = (0..=self.snapshots.len())
            .map(|index| ExtentCursor {
                state: RowsAt::new(&self.rows, self.snapshots.get(index).copied()),
                ino: Ino::ROOT,
                offset: 0,
                before: None,
            })
            .collect();
        self.scan_kept(b'e', &mut |key, former, snapshots| {
            let (Some(row), 1) = (former, snapshots.len()) else {
                return Ok(());
            };
            let ino = Ino(number_in(key, 1)?);
            let index = snapshots.start;
            let extent = FileExtent::decode(key, &row)?;
            let mut others = cursors[index + 1].overlapping(ino, extent.start..extent.end())?;
            if index > 0 {
                others.extend(cursors[index - 1].overlapping(ino, extent.start..extent.end())?);
            }
            unique[index] = unique[index].saturating_add(unshared_bytes(&extent, others));
            Ok(())
        })?;
        Ok(unique)
    }
}

/// Returns the number of bytes of an extent that `others` do not share. `others` are the extents of the same file in
/// the previous and the next state. The comparison is needed because a write into an extent replaces its row, although
/// the file keeps the rest of the bytes.
fn unshared_bytes(extent: &FileExtent, mut others: Vec<FileExtent>) -> u64 {
    let place = |extent: &FileExtent| (extent.datafile, extent.offset.wrapping_sub(extent.start));
    others.retain(|other| place(other) == place(extent));
    others.sort_by_key(|other| other.start);
    let mut unshared = 0_u64;
    let mut at = extent.start;
    for other in others {
        unshared += other.start.saturating_sub(at);
        at = at.max(other.end());
    }
    unshared + extent.end().saturating_sub(at)
}
