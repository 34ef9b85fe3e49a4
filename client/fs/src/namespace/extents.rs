//! Extents: which datafiles contain the bytes of a file, and how many live bytes each datafile has.
//!
//! Invariants: the extents of a file do not overlap and do not exceed its size; `allocated` is the sum of their
//! lengths; the live bytes of a datafile are the sum of all extents that refer to it. Bytes shared by several extents
//! count once for each, so the sum may exceed the size of the datafile. The sum is 0 if and only if no file refers to
//! the datafile. Extents that only snapshots have are counted separately.

use super::apply::ApplyError;
use super::operation::Ino;
use super::rows::{self, ExtentRow, Inode, extent_key, held_key, live_key};
use super::table::{Draft, ReadRows, TableError};
use crate::store_api::DataExtent;
use fjall::Slice;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// Maximum length up to which extents are merged if they are contiguous in the file and the datafile.
pub const EXTENT_BYTES_MAX: u64 = 64 << 20;

/// The datafile of all extents whose loss was accepted. No datafile has this id, so no reader can get bytes for them.
pub const LOST_DATAFILE: DatafileId = DatafileId(0);

/// A contiguous part of a file in one datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileExtent {
    /// Offset in the file.
    pub start: u64,
    /// Datafile that contains the bytes.
    pub datafile: DatafileId,
    /// Offset in the datafile.
    pub offset: u64,
    /// Length in bytes.
    pub bytes: u64,
}

impl FileExtent {
    /// Offset in the file after the last byte.
    pub const fn end(&self) -> u64 {
        self.start + self.bytes
    }

    /// Whether the bytes are lost, and the owner has accepted that.
    #[doc(hidden)]
    pub fn is_lost(&self) -> bool {
        self.datafile == LOST_DATAFILE
    }

    /// Returns the part of this extent that has these offsets in its datafile, unless it is empty.
    #[doc(hidden)]
    pub fn stored_in(&self, offsets: &Range<u64>) -> Option<Self> {
        let from = offsets.start.max(self.offset);
        let to = offsets.end.min(self.offset + self.bytes);
        (from < to).then(|| Self {
            bytes: to - from,
            ..self.after(self.start + (from - self.offset))
        })
    }

    pub(super) fn decode(key: &[u8], value: &[u8]) -> Result<Self, TableError> {
        let row: ExtentRow = rows::decode(key, value)?;
        Ok(Self {
            start: rows::number_in(key, 9)?,
            datafile: DatafileId(row.datafile),
            offset: row.offset,
            bytes: row.bytes,
        })
    }

    /// Returns the part of this extent that begins at offset `start` of the file.
    const fn after(self, start: u64) -> Self {
        let skipped = start - self.start;
        Self {
            start,
            datafile: self.datafile,
            offset: self.offset + skipped,
            bytes: self.bytes - skipped,
        }
    }
}

/// A range of a datafile that becomes part of a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct DataRange {
    datafile: DatafileId,
    offset: u64,
    bytes: u64,
}

impl From<&DataExtent> for DataRange {
    fn from(written: &DataExtent) -> Self {
        Self {
            datafile: written.datafile,
            offset: written.offset,
            bytes: written.bytes.into(),
        }
    }
}

impl From<&FileExtent> for DataRange {
    fn from(shared: &FileExtent) -> Self {
        Self {
            datafile: shared.datafile,
            offset: shared.offset,
            bytes: shared.bytes,
        }
    }
}

/// Returns the extents that overlap `start..end`, trimmed to that range.
pub(super) fn within(
    rows: &impl ReadRows,
    ino: Ino,
    start: u64,
    end: u64,
) -> Result<Vec<FileExtent>, TableError> {
    let mut found = overlapping(rows, ino, start, end, usize::MAX)?;
    if let Some(first) = found.first_mut()
        && first.start < start
    {
        *first = first.after(start);
    }
    if let Some(last) = found.last_mut() {
        last.bytes = last.bytes.min(end - last.start);
    }
    Ok(found)
}

/// The extent that begins before `offset`, and contains it.
fn around(rows: &impl ReadRows, ino: Ino, offset: u64) -> Result<Option<FileExtent>, TableError> {
    let file = rows.shown_snapshot().map(|number| (number, ino));
    let hints = rows.extent_hints();
    let known = file
        .and_then(|file| hints.hole_before(file, offset))
        .unwrap_or_default();
    if known.end >= offset {
        return Ok(None);
    }
    let hole_start = match before(rows, ino, known.end..offset)? {
        Some(extent) if extent.end() > offset => return Ok(Some(extent)),
        Some(extent) => extent.end(),
        None => known.start,
    };
    if let Some(file) = file.filter(|_| hole_start < offset) {
        hints.add_hole(file, hole_start..offset);
    }
    Ok(None)
}

/// The last extent that begins at one of these offsets. No extent may lie across the first of them.
fn before(
    rows: &impl ReadRows,
    ino: Ino,
    offsets: Range<u64>,
) -> Result<Option<FileExtent>, TableError> {
    let start = offsets.end;
    let hints = rows.extent_hints();
    while let Some(hint) = hints
        .before(ino, start)
        .filter(|hint| *hint >= offsets.start)
    {
        match beginning_at(rows, ino, hint)? {
            // Extents do not overlap, so no other extent begins between this extent and `start`.
            Some(extent) if extent.end() >= start => return Ok(Some(extent)),
            Some(_) => break,
            None => hints.remove(ino, hint),
        }
    }
    let last = rows.last(&extent_key(ino, offsets.start), &extent_key(ino, start))?;
    let Some((key, value)) = last else {
        return Ok(None);
    };
    let extent = FileExtent::decode(&key, &value)?;
    hints.add(ino, extent.start);
    Ok(Some(extent))
}

fn beginning_at(
    rows: &impl ReadRows,
    ino: Ino,
    start: u64,
) -> Result<Option<FileExtent>, TableError> {
    let key = extent_key(ino, start);
    let value = rows.get(&key)?;
    value
        .map(|value| FileExtent::decode(&key, &value))
        .transpose()
}

/// Returns at most `limit` extents that overlap `start..end`, in order.
pub(super) fn overlapping(
    rows: &impl ReadRows,
    ino: Ino,
    start: u64,
    end: u64,
    limit: usize,
) -> Result<Vec<FileExtent>, TableError> {
    // One extent often covers the whole range. Looking that extent up first avoids a scan, which costs as much as
    // several lookups.
    let first = match beginning_at(rows, ino, start)? {
        Some(extent) => (start < end).then_some(extent),
        None => around(rows, ino, start)?,
    };
    let mut found = Vec::from_iter(first);
    rows.scan(
        &extent_key(ino, first.map_or(start, |first| first.end())),
        &extent_key(ino, end),
        &mut |key, value| {
            if found.len() >= limit {
                return Ok(ControlFlow::Break(()));
            }
            found.push(FileExtent::decode(key, value)?);
            Ok(ControlFlow::Continue(()))
        },
    )?;
    found.truncate(limit);
    Ok(found)
}

pub(super) fn put(draft: &mut Draft<'_>, ino: Ino, extent: FileExtent) {
    draft.put(extent_key(ino, extent.start), encode(&extent));
    draft.extent_hints().add(ino, extent.start);
}

pub(super) fn encode(extent: &FileExtent) -> Slice {
    rows::encode(&ExtentRow {
        datafile: extent.datafile.0,
        offset: extent.offset,
        bytes: extent.bytes,
    })
}

pub(super) fn count_live(
    draft: &mut Draft<'_>,
    datafile: DatafileId,
    change: i128,
) -> Result<(), ApplyError> {
    count(draft, live_key(datafile), change)
}

/// Adds `change` to the counter of the datafile's bytes that only snapshots refer to.
pub(super) fn count_held(
    draft: &mut Draft<'_>,
    datafile: DatafileId,
    change: i128,
) -> Result<(), ApplyError> {
    let key = held_key(datafile);
    count(draft, key.clone(), change)?;
    if draft.get_as::<u64>(&key)? == Some(0) {
        draft.delete(key);
    }
    Ok(())
}

fn count(draft: &mut Draft<'_>, key: Vec<u8>, change: i128) -> Result<(), ApplyError> {
    let before: u64 = draft.get_as(&key)?.unwrap_or(0);
    let after = u64::try_from(i128::from(before) + change)
        .map_err(|_| ApplyError::Inconsistent("live bytes of a datafile below zero"))?;
    draft.put(key, rows::encode(&after));
    Ok(())
}

/// Turns `start..end` into a hole.
pub(super) fn cut(
    draft: &mut Draft<'_>,
    ino: Ino,
    inode: &mut Inode,
    start: u64,
    end: u64,
) -> Result<(), ApplyError> {
    if inode.allocated == 0 || start >= inode.size || start >= end {
        return Ok(());
    }
    if inode.tail.is_some_and(|tail| end > tail) {
        inode.tail = None;
    }
    let mut freed = BTreeMap::<DatafileId, u64>::new();
    for extent in overlapping(draft, ino, start, end.min(inode.size), usize::MAX)? {
        let gone = extent.end().min(end) - extent.start.max(start);
        *freed.entry(extent.datafile).or_default() += gone;
        if extent.start < start {
            put(
                draft,
                ino,
                FileExtent {
                    bytes: start - extent.start,
                    ..extent
                },
            );
        } else {
            draft.delete(extent_key(ino, extent.start));
        }
        if extent.end() > end {
            put(draft, ino, extent.after(end));
        }
    }
    release(draft, inode, &freed)
}

fn release(
    draft: &mut Draft<'_>,
    inode: &mut Inode,
    freed: &BTreeMap<DatafileId, u64>,
) -> Result<(), ApplyError> {
    for (&datafile, &bytes) in freed {
        count_live(draft, datafile, -i128::from(bytes))?;
        inode.allocated = inode
            .allocated
            .checked_sub(bytes)
            .ok_or(ApplyError::Inconsistent(
                "allocated bytes of a file below zero",
            ))?;
    }
    Ok(())
}

/// Inserts an extent into a hole at `start`. The inode must still have the size from before the write, and this
/// function does not update the size.
pub(super) fn insert(
    draft: &mut Draft<'_>,
    ino: Ino,
    inode: &mut Inode,
    start: u64,
    data: DataRange,
) -> Result<(), ApplyError> {
    let bytes = data.bytes;
    let left = match inode.tail {
        _ if inode.allocated == 0 => None,
        Some(tail) if start >= inode.size => beginning_at(draft, ino, tail)?,
        _ => before(draft, ino, 0..start)?,
    };
    let merged = match left {
        Some(left)
            if left.end() == start
                && left.datafile == data.datafile
                && left.offset + left.bytes == data.offset
                && left.bytes + bytes <= EXTENT_BYTES_MAX =>
        {
            FileExtent {
                bytes: left.bytes + bytes,
                ..left
            }
        }
        _ => FileExtent {
            start,
            datafile: data.datafile,
            offset: data.offset,
            bytes,
        },
    };
    put(draft, ino, merged);
    if merged.end() >= inode.size {
        inode.tail = Some(merged.start);
    }
    inode.allocated += bytes;
    count_live(draft, data.datafile, i128::from(bytes))
}

/// Frees up to `limit` extents of a file that is being removed. Returns true if none is left.
pub(super) fn drain(
    draft: &mut Draft<'_>,
    ino: Ino,
    inode: &mut Inode,
    limit: usize,
) -> Result<bool, ApplyError> {
    if inode.allocated == 0 {
        return Ok(true);
    }
    inode.tail = None;
    let found = overlapping(draft, ino, 0, inode.size, limit)?;
    remove(draft, ino, inode, &found)?;
    Ok(inode.allocated == 0)
}

/// Frees whole extents of a file.
pub(super) fn remove(
    draft: &mut Draft<'_>,
    ino: Ino,
    inode: &mut Inode,
    extents: &[FileExtent],
) -> Result<(), ApplyError> {
    let mut freed = BTreeMap::<DatafileId, u64>::new();
    for extent in extents {
        *freed.entry(extent.datafile).or_default() += extent.bytes;
        draft.delete(extent_key(ino, extent.start));
    }
    release(draft, inode, &freed)
}
