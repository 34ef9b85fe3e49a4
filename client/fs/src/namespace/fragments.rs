//! Finds *fragments*: parts of files that consist of many small extents, such as logs that were written in turns.
//! Compaction copies their bytes next to each other, and then joins the extents.
//!
//! Snapshots see the current rows unless a row was kept for them. So two extents can be joined only if the same
//! snapshots see both, that is, if the newest rows that were kept for their keys are of the same snapshot.

use super::extents::{self, EXTENT_BYTES_MAX, FileExtent};
use super::operation::{FORMAT_JOIN, FileRange};
use super::rows::{self, extent_key, number_in};
use super::table::{ReadRows, TableError};
use super::{Ino, Namespace, NamespaceError, history};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// A longer extent is worth its row.
const SMALL_BYTES_MAX: u64 = 16 << 10;
/// Fewer small extents in a row are not worth a copy.
const FRAGMENT_EXTENTS_MIN: usize = 32;
/// Limit on the extents that one operation joins. No other operation runs while it is applied.
const FRAGMENT_EXTENTS_MAX: usize = 1024;

/// Small extents that follow each other in a file without a hole, and that the same snapshots see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fragment {
    /// The file that has the extents.
    pub ino: Ino,
    /// The extents in the order of the file.
    pub extents: Vec<FileExtent>,
}

impl Fragment {
    /// Returns the part of the file that the extents cover.
    pub fn range(&self) -> FileRange {
        FileRange {
            ino: self.ino,
            offset: self.extents.first().map_or(0, |first| first.start),
            bytes: self.extents.iter().map(|extent| extent.bytes).sum(),
        }
    }

    /// Whether the bytes already follow each other in one datafile, so that they need no copy.
    pub fn is_contiguous(&self) -> bool {
        self.extents.is_sorted_by(is_stored_before)
    }
}

fn is_stored_before(left: &FileExtent, right: &FileExtent) -> bool {
    left.datafile == right.datafile && left.offset + left.bytes == right.offset
}

/// Splits extents of one file into runs that have no hole, and that the same snapshots see.
fn runs<'a>(
    rows: &impl ReadRows,
    ino: Ino,
    extents: &'a [FileExtent],
) -> Result<Vec<&'a [FileExtent]>, TableError> {
    let (Some(first), Some(last)) = (extents.first(), extents.last()) else {
        return Ok(Vec::new());
    };
    let [from, to] =
        [first.start, last.end()].map(|offset| [b"h", &extent_key(ino, offset)[..]].concat());
    let mut newest_kept = BTreeMap::new();
    rows.scan(&from, &to, &mut |key, _| {
        let (former, snapshot) =
            history::split(key).ok_or_else(|| rows::undecodable(key, "no former row".into()))?;
        // The rows of one key come in the order of their snapshots.
        newest_kept.insert(number_in(former, 9)?, snapshot);
        Ok(ControlFlow::Continue(()))
    })?;
    let continues = |left: &FileExtent, right: &FileExtent| {
        left.end() == right.start && newest_kept.get(&left.start) == newest_kept.get(&right.start)
    };
    Ok(extents.chunk_by(continues).collect())
}

/// Returns the lists of extents in a part of a file that can each become one extent.
pub(super) fn joinable(
    rows: &impl ReadRows,
    range: FileRange,
) -> Result<Vec<Vec<FileExtent>>, TableError> {
    let end = range.offset.saturating_add(range.bytes);
    let found = extents::overlapping(rows, range.ino, range.offset, end, FRAGMENT_EXTENTS_MAX)?;
    let runs = runs(rows, range.ino, &found)?.into_iter();
    let fits = |run: &&[FileExtent]| {
        run.iter().map(|extent| extent.bytes).sum::<u64>() <= EXTENT_BYTES_MAX
    };
    Ok(runs
        .flat_map(|run| run.chunk_by(is_stored_before))
        .filter(|run| run.len() > 1 && fits(run))
        .map(<[_]>::to_vec)
        .collect())
}

impl Namespace {
    /// Passes the fragments of all files to `visit`, until it returns `Break`. Operations continue in the meantime.
    /// The scan asks `is_cancelled` for every row.
    #[doc(hidden)]
    pub fn fragments(
        &self,
        is_cancelled: &dyn Fn() -> bool,
        visit: &mut dyn FnMut(Fragment) -> ControlFlow<()>,
    ) -> Result<(), NamespaceError> {
        let rows = self.frozen_rows()?;
        // If `goes_on`, a short run at the end stays in `small`, because the next extent may continue it.
        let mut finish = |ino: Ino, small: &mut Vec<FileExtent>, goes_on: bool| {
            let mut flow = ControlFlow::Continue(());
            let mut kept = 0;
            if small.len() >= FRAGMENT_EXTENTS_MIN {
                let mut long = runs(&rows, ino, small)?;
                let short_end = long.pop_if(|last| goes_on && last.len() < FRAGMENT_EXTENTS_MIN);
                kept = short_end.map_or(0, <[_]>::len);
                long.retain(|run| run.len() >= FRAGMENT_EXTENTS_MIN);
                let mut fragments = long.into_iter().map(<[_]>::to_vec);
                flow = fragments.try_for_each(|extents| visit(Fragment { ino, extents }));
            }
            small.drain(..small.len() - kept);
            Ok::<_, TableError>(flow)
        };
        let mut file = Ino::ROOT;
        let mut small = Vec::new();
        rows.scan(b"e", b"f", &mut |key, value| {
            let ino = Ino(number_in(key, 1)?);
            let extent = FileExtent::decode(key, value)?;
            let is_small = extent.bytes <= SMALL_BYTES_MAX && !extent.is_lost();
            let goes_on = ino == file && is_small;
            let ends = !goes_on || small.len() == FRAGMENT_EXTENTS_MAX;
            if is_cancelled() || (ends && finish(file, &mut small, goes_on)?.is_break()) {
                small.clear();
                return Ok(ControlFlow::Break(()));
            }
            file = ino;
            small.extend(is_small.then_some(extent));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(finish(file, &mut small, false).map(drop)?)
    }

    /// Whether [`Action::JoinExtents`](super::Action::JoinExtents) would change this part of a file.
    pub(crate) fn can_join(&self, range: FileRange) -> Result<bool, NamespaceError> {
        Ok(!joinable(&self.table.view(), range)?.is_empty())
    }

    /// Whether the volume already has the format that joining extents needs, which programs before 0.8.0 refuse.
    #[doc(hidden)]
    pub fn has_joined_extents(&self) -> bool {
        self.writer.lock().format >= FORMAT_JOIN
    }
}
