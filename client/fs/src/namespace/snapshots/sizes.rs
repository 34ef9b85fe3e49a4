//! Measures the sizes of snapshots, and what their removal frees.
//!
//! The sizes follow from the files that were created or changed after the oldest snapshot. What is freed follows from
//! the stored bytes, which any present file may share. So that takes a scan of the present extents.

use super::kept_bytes::{KeptBytes, Needers, StoredAt};
use super::timeline::Timeline;
use crate::namespace::extents::FileExtent;
use crate::namespace::rows::{self, Inode, hold_key, inode_key, live_key, number_in};
use crate::namespace::table::{ReadRows, TableError};
use crate::namespace::{Ino, Namespace, NamespaceError};
use fjall::Slice;
use qsfs_zstor::id::DatafileId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

/// Limit on the ranges of stored bytes in memory, which take about 100 bytes each. Further ranges take another scan.
const RANGES_MAX: usize = 1 << 20;

/// The sizes of a snapshot, without holes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotSize {
    /// Bytes of all files in the snapshot.
    pub bytes: u64,
    /// Stored bytes that only this snapshot needs, and neither another snapshot nor the current state.
    pub unique_bytes: u64,
    /// Stored bytes that the removal of this snapshot and all older ones frees, if those with a hold stay.
    #[doc(hidden)]
    pub with_older_bytes: u64,
}

impl Namespace {
    /// The sizes of all snapshots by their numbers. Operations continue in the meantime.
    pub fn snapshot_sizes(&self) -> Result<BTreeMap<u64, SnapshotSize>, NamespaceError> {
        self.snapshot_sizes_removing(&|_| true, &|| false)
    }

    /// Like [`Self::snapshot_sizes`], if the snapshots stay for whose names `is_removed` returns false. Once
    /// `is_cancelled` returns true, the scans end, and the result is empty.
    #[doc(hidden)]
    pub fn snapshot_sizes_removing(
        &self,
        is_removed: &dyn Fn(&[u8]) -> bool,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<BTreeMap<u64, SnapshotSize>, NamespaceError> {
        let timeline = Timeline::of(self)?;
        // `staying_before[i]` is the number of snapshots before snapshot `i` that stay.
        let mut staying_before = vec![0];
        let mut staying = 0;
        for (snapshot, name) in timeline.snapshots.iter().zip(&timeline.names) {
            let is_held = timeline.rows.get(&hold_key(snapshot.number))?.is_some();
            staying += usize::from(is_held || !is_removed(name));
            staying_before.push(staying);
        }
        let size = |bytes| SnapshotSize {
            bytes,
            unique_bytes: 0,
            with_older_bytes: 0,
        };
        let mut sizes: Vec<_> = timeline
            .bytes(is_cancelled)?
            .into_iter()
            .map(size)
            .collect();
        let mut next = Some((DatafileId(0), 0));
        while let Some(first) = next {
            let kept = timeline.only_in_snapshots(first, &staying_before, is_cancelled)?;
            if is_cancelled() {
                return Ok(BTreeMap::new());
            }
            for (_, bytes, needers) in kept.iter() {
                let size = &mut sizes[needers.newest];
                if needers.oldest == needers.newest {
                    size.unique_bytes += bytes;
                }
                if !needers.one_stays {
                    size.with_older_bytes += bytes;
                }
            }
            next = kept.next();
        }
        let mut freed = 0;
        for size in &mut sizes {
            freed += size.with_older_bytes;
            size.with_older_bytes = freed;
        }
        let numbers = timeline.snapshots.iter().map(|snapshot| snapshot.number);
        Ok(numbers.zip(sizes).collect())
    }
}

impl Timeline {
    /// Computes the size of each snapshot. It starts with the current size, subtracts the files that are newer than the
    /// snapshot, and undoes the changes of the other files.
    fn bytes(&self, is_cancelled: &dyn Fn() -> bool) -> Result<Vec<u64>, TableError> {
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
                Ok(if is_cancelled() {
                    Break(())
                } else {
                    Continue(())
                })
            })?;
        self.scan_kept(b'i', is_cancelled, &mut |key, former, snapshots| {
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

    /// Returns the stored bytes from `first` on that snapshots need and present files do not.
    fn only_in_snapshots(
        &self,
        first: StoredAt,
        staying_before: &[usize],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<KeptBytes, TableError> {
        let stored = |extent: &FileExtent| extent.offset..extent.offset + extent.bytes;
        let mut kept = KeptBytes::starting_at(first, RANGES_MAX);
        self.scan_kept(b'e', is_cancelled, &mut |key, former, snapshots| {
            let extent = former.map(|row| FileExtent::decode(key, &row));
            if let Some(extent) = extent.transpose()?.filter(|extent| !extent.is_lost()) {
                let needers = Needers {
                    oldest: snapshots.start,
                    newest: snapshots.end - 1,
                    one_stays: staying_before[snapshots.start] < staying_before[snapshots.end],
                };
                kept.add(extent.datafile, stored(&extent), needers);
            }
            Ok(())
        })?;
        // The scan ends as soon as it has seen all bytes that present files have in these datafiles.
        let datafiles: BTreeSet<_> = kept.iter().map(|(datafile, ..)| datafile).collect();
        let mut unseen_bytes = 0_u64;
        for datafile in &datafiles {
            let live = self.rows.get_as(&live_key(*datafile))?;
            unseen_bytes = unseen_bytes.saturating_add(live.unwrap_or(0));
        }
        self.rows.scan(b"e", b"f", &mut |key, row| {
            if unseen_bytes == 0 || is_cancelled() {
                return Ok(Break(()));
            }
            let extent = FileExtent::decode(key, row)?;
            if datafiles.contains(&extent.datafile) {
                kept.remove(extent.datafile, stored(&extent));
                unseen_bytes = unseen_bytes.saturating_sub(extent.bytes);
            }
            Ok(Continue(()))
        })?;
        Ok(kept)
    }
}
