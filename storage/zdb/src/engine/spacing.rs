//! Keeps two pieces that can replace each other out of one sector.
//!
//! A backend may hold two copies of a journal, so that a bad sector leaves one. They arrive together and are often
//! tiny, so a frame of padding keeps them the length of a sector apart. A third copy gets no padding: files that are
//! almost only padding would count as small, and be merged again and again.

use super::entry::{EntryHeader, KIND_PADDING};
use qsfs_disk::datafile::{Datafile, DatafileError, FRAME_HEADER_BYTES, FrameParts, frame_bytes};
use std::ops::Range;

const SECTOR_BYTES: usize = 4 << 10;
static ZEROS: [u8; SECTOR_BYTES] = [0; SECTOR_BYTES];

const PIECE_KEY_PREFIX: &[u8] = b"q1";
/// Where the key of a piece has the number of its shard.
const SHARD_IN_KEY: Range<usize> = 42..44;

/// The key of a piece without its shard, which is the same for a whole row of a stripe.
type StripeRow = [u8; 48];

fn row_of(frame: &FrameParts<'_>) -> Option<StripeRow> {
    let header = EntryHeader::decode(frame.kind, frame.prefix).filter(|header| !header.deleted)?;
    let mut row = StripeRow::try_from(header.key).ok()?;
    row[SHARD_IN_KEY].fill(0);
    row.starts_with(PIECE_KEY_PREFIX).then_some(row)
}

/// How large values reach the disk.
#[derive(Debug, Clone, Copy)]
pub(super) enum WritePath {
    Direct,
    Cached,
}

/// Appends entries to one datafile, with padding where it is needed.
#[derive(Debug, Default, Clone)]
pub(super) struct PieceSpacing {
    /// The pieces that end less than a sector before the next frame, with the offsets of their ends.
    recent: Vec<(StripeRow, u64)>,
    /// The row that got the last padding.
    separated: Option<StripeRow>,
}

impl PieceSpacing {
    /// Like [`Datafile::append_summed`], or like [`Datafile::append_batch`] if there are no `crcs`.
    pub(super) fn append(
        &mut self,
        datafile: &mut Datafile,
        frames: &[FrameParts<'_>],
        crcs: Option<(&[u32], WritePath)>,
    ) -> Result<Vec<u64>, DatafileError> {
        let mut after = self.clone();
        let mut end = datafile.len();
        let paddings = Vec::from_iter(frames.iter().map(|frame| after.advance(&mut end, frame)));
        let mut all = Vec::with_capacity(frames.len());
        let mut all_crcs = Vec::with_capacity(frames.len());
        for (index, padding) in paddings.iter().enumerate() {
            if let Some(zeros) = padding {
                all.push(FrameParts {
                    kind: KIND_PADDING,
                    prefix: &[],
                    parts: std::slice::from_ref(zeros),
                });
                all_crcs.push(crc32fast::hash(zeros));
            }
            all.push(frames[index]);
            all_crcs.extend(crcs.map(|(crcs, _)| crcs[index]));
        }
        let offsets = match crcs {
            Some((_, WritePath::Direct)) => datafile.append_summed(&all, &all_crcs)?,
            Some((_, WritePath::Cached)) => datafile.append_summed_cached(&all, &all_crcs)?,
            None => datafile.append_batch(&all)?,
        };
        // The datafile may have put gaps before large frames.
        for (_, piece_end) in &mut after.recent {
            *piece_end += datafile.len() - end;
        }
        *self = after;
        let entries = all
            .iter()
            .zip(offsets)
            .filter(|(frame, _)| frame.kind != KIND_PADDING);
        Ok(entries.map(|(_, offset)| offset).collect())
    }

    /// Moves `end` past a frame. Returns the payload of the padding that must precede the frame.
    fn advance(&mut self, end: &mut u64, frame: &FrameParts<'_>) -> Option<&'static [u8]> {
        let row = row_of(frame);
        self.recent
            .retain(|(_, piece_end)| piece_end + SECTOR_BYTES as u64 > *end);
        let mut padding = None;
        if row != self.separated
            && let Some((_, twin_end)) = self.recent.iter().find(|(other, _)| Some(*other) == row)
        {
            let distance = end.saturating_sub(*twin_end) + FRAME_HEADER_BYTES;
            let zeros = ZEROS
                .get(usize::try_from(distance).unwrap_or(0)..)
                .unwrap_or_default();
            *end += frame_bytes(zeros.len() as u64);
            self.separated = row;
            padding = Some(zeros);
        }
        let value_bytes: usize = frame.parts.iter().map(|part| part.len()).sum();
        *end += frame_bytes((frame.prefix.len() + value_bytes) as u64);
        self.recent.extend(row.map(|row| (row, *end)));
        padding
    }
}
