//! The parts of files whose loss was accepted.

use super::{FileSystem, FsError};
use crate::namespace::{Action, FileExtent, Ino, Time};
use std::ops::Range;

/// An extended attribute that only files with lost bytes have, and that is never listed. Each of its lines has the
/// offset and the length of a lost range.
pub const LOST_XATTR: &str = "user.qsfs.lost";
/// The most ranges in the attribute, whose value is limited to 64 KiB.
const RANGES_MAX: usize = 1_000;
const EXTENTS_PER_PAGE: usize = 1_024;

impl FileSystem {
    /// Marks the bytes of an extent that have the offsets `lost` in its datafile, in the file and in its snapshots.
    #[doc(hidden)]
    pub fn mark_lost(
        &self,
        ino: Ino,
        extent: &FileExtent,
        lost: Range<u64>,
        now: Time,
    ) -> Result<(), FsError> {
        self.execute(now, |_| {
            Ok(Action::MarkLost {
                datafile: extent.datafile,
                lost,
                ino,
                start: extent.start,
            })
        })
    }

    /// Returns the value of [`LOST_XATTR`].
    pub(super) fn lost_ranges(&self, ino: Ino) -> Result<Vec<u8>, FsError> {
        let mut lines = Vec::new();
        let mut next = Some(0);
        while let Some(start) = next.filter(|_| lines.len() < RANGES_MAX) {
            let page = self
                .namespace
                .extents(ino, start, u64::MAX, EXTENTS_PER_PAGE)?;
            let lost = page
                .iter()
                .filter(|extent| extent.is_lost())
                .take(RANGES_MAX - lines.len());
            lines.extend(lost.map(|extent| format!("{} {}\n", extent.start, extent.bytes)));
            next = page.last().map(FileExtent::end);
        }
        match lines.is_empty() {
            true => Err(FsError::NoXattr),
            false => Ok(lines.concat().into_bytes()),
        }
    }
}
