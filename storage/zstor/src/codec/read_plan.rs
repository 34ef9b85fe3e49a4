//! Reads a range of an object: chooses the pieces to fetch, replaces those that fail, and assembles the bytes.
//!
//! ```text
//! needed() -> fetch -> supply(piece) | fail(piece) | fail_shard(shard) -> needed() ... empty -> assemble()
//! ```
//!
//! The plan is pure: the caller fetches and verifies the pieces. Normally only the pieces of data shards that contain
//! the range are needed. When such a piece fails, it is reconstructed from `k` other pieces of its row.

use crate::codec::layout::{Layout, PieceSlice};
use crate::codec::reed_solomon::StripeCoder;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Identifies a piece within its stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PieceRef {
    /// Index of the shard.
    pub shard: usize,
    /// Index of the piece in the shard, which is its row.
    pub piece: u32,
}

/// More pieces of a row failed than the stripe has parity shards.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("row {row} has {usable} usable shards, {needed} are needed; failed: {failed:?}")]
pub struct TooFewShards {
    /// Index of the row that cannot be reconstructed.
    pub row: u32,
    /// Number of shards that did not fail.
    pub usable: usize,
    /// Number of shards that are needed, `k`.
    pub needed: usize,
    /// Shards that failed in this row.
    pub failed: Vec<usize>,
}

/// Plan to read one range of an object.
pub struct ReadPlan {
    layout: Layout,
    range: Range<u64>,
    slices: Vec<PieceSlice>,
    /// All shards, in the order in which they are used to replace a failed shard.
    order: Vec<usize>,
    got: BTreeMap<PieceRef, Bytes>,
    failed: BTreeSet<PieceRef>,
    failed_shards: BTreeSet<usize>,
}

impl ReadPlan {
    /// Plans to read `range`, which is cut at the end of the object.
    pub fn new(layout: &Layout, range: Range<u64>) -> Self {
        let end = range.end.min(layout.object_bytes());
        let range = range.start.min(end)..end;
        Self {
            layout: *layout,
            slices: layout.locate(range.clone()),
            range,
            order: (0..layout.geometry().total()).collect(),
            got: BTreeMap::new(),
            failed: BTreeSet::new(),
            failed_shards: BTreeSet::new(),
        }
    }

    /// Prefers shards with a low cost (a near location, a fast backend) as replacements, then those with a low index.
    /// Shards whose piece of the row is present or needed anyway always come first.
    pub fn prefer(&mut self, cost: impl Fn(usize) -> u64) {
        self.order.sort_by_key(|shard| (cost(*shard), *shard));
    }

    /// The pieces to fetch next. When none is left, call [`ReadPlan::assemble`].
    pub fn needed(&self) -> Result<Vec<PieceRef>, TooFewShards> {
        let mut needed = Vec::new();
        for (row, direct) in self.rows() {
            let missing = |shard: &usize| {
                !self.got.contains_key(&PieceRef {
                    shard: *shard,
                    piece: row,
                })
            };
            if direct.iter().all(|shard| !self.is_failed(*shard, row)) {
                needed.extend(
                    direct
                        .iter()
                        .filter(|shard| missing(shard))
                        .map(|shard| PieceRef {
                            shard: *shard,
                            piece: row,
                        }),
                );
                continue;
            }
            let sources = self.sources(row, &direct)?;
            needed.extend(
                sources
                    .iter()
                    .filter(|shard| missing(shard))
                    .map(|shard| PieceRef {
                        shard: *shard,
                        piece: row,
                    }),
            );
        }
        Ok(needed)
    }

    /// Adds the verified payload of a piece. A payload of the wrong length counts as failed.
    pub fn supply(&mut self, piece: PieceRef, payload: Bytes) {
        if payload.len() == self.layout.piece_len(piece.piece) {
            self.got.insert(piece, payload);
        } else {
            self.failed.insert(piece);
        }
    }

    /// Marks a piece as failed: it is missing, damaged or late.
    pub fn fail(&mut self, piece: PieceRef) {
        if !self.got.contains_key(&piece) {
            self.failed.insert(piece);
        }
    }

    /// Marks all remaining pieces of a shard as failed: its backend is down.
    pub fn fail_shard(&mut self, shard: usize) {
        self.failed_shards.insert(shard);
    }

    /// Returns the bytes of the range. Panics while pieces are still [needed](ReadPlan::needed).
    pub fn assemble(&self) -> Vec<u8> {
        let present = self
            .slices
            .iter()
            .map(|slice| Some(&self.payload(slice.shard, slice.piece)?[slice.range.clone()]));
        if let Some(parts) = present.collect::<Option<Vec<_>>>() {
            return parts.concat();
        }
        let bytes =
            usize::try_from(self.range.end - self.range.start).expect("a range that was asked for");
        let mut out = vec![0; bytes];
        for (row, direct) in self.rows() {
            let lost: Vec<usize> = direct
                .iter()
                .copied()
                .filter(|shard| self.payload(*shard, row).is_none())
                .collect();
            let window = self.window(row, &lost);
            let made = self.reconstruct(row, &lost, window.clone());
            for slice in self.slices.iter().filter(|slice| slice.piece == row) {
                let at = usize::try_from(slice.offset).expect("within the range");
                let to = &mut out[at..at + slice.range.len()];
                match lost.iter().position(|shard| *shard == slice.shard) {
                    None => {
                        let payload = self.payload(slice.shard, row).expect("not lost");
                        to.copy_from_slice(&payload[slice.range.clone()]);
                    }
                    Some(index) => {
                        let start = slice.range.start - window.start;
                        to.copy_from_slice(&made[index][start..start + slice.range.len()]);
                    }
                }
            }
        }
        out
    }

    fn payload(&self, shard: usize, row: u32) -> Option<&Bytes> {
        self.got.get(&PieceRef { shard, piece: row })
    }

    fn is_failed(&self, shard: usize, row: u32) -> bool {
        let piece = PieceRef { shard, piece: row };
        !self.got.contains_key(&piece)
            && (self.failed.contains(&piece) || self.failed_shards.contains(&shard))
    }

    /// The rows of the range, each with the data shards that contain a part of it.
    fn rows(&self) -> BTreeMap<u32, BTreeSet<usize>> {
        let mut rows = BTreeMap::<u32, BTreeSet<usize>>::new();
        for slice in &self.slices {
            rows.entry(slice.piece).or_default().insert(slice.shard);
        }
        rows
    }

    /// Returns the shards from which to reconstruct a row. Shards whose piece is present come first, then shards whose
    /// piece is needed anyway, then the other shards by preference.
    fn sources(&self, row: u32, direct: &BTreeSet<usize>) -> Result<Vec<usize>, TooFewShards> {
        let needed = self.layout.geometry().data();
        let mut usable: Vec<usize> = self
            .order
            .iter()
            .copied()
            .filter(|shard| !self.is_failed(*shard, row))
            .collect();
        if usable.len() < needed {
            let failed =
                (0..self.layout.geometry().total()).filter(|shard| self.is_failed(*shard, row));
            return Err(TooFewShards {
                row,
                usable: usable.len(),
                needed,
                failed: failed.collect(),
            });
        }
        usable.sort_by_key(|shard| (self.payload(*shard, row).is_none(), !direct.contains(shard)));
        // Pieces of the range itself are always needed, even when that makes more than k.
        let extra: Vec<usize> = usable[needed..]
            .iter()
            .copied()
            .filter(|shard| direct.contains(shard))
            .collect();
        usable.truncate(needed);
        usable.extend(extra);
        Ok(usable)
    }

    /// The byte range within the row's pieces that covers everything to be reconstructed.
    fn window(&self, row: u32, lost: &[usize]) -> Range<usize> {
        let slices = self
            .slices
            .iter()
            .filter(|slice| slice.piece == row && lost.contains(&slice.shard));
        let mut start = usize::MAX;
        let mut end = 0;
        for slice in slices {
            start = start.min(slice.range.start);
            end = end.max(slice.range.end);
        }
        start..end
    }

    fn reconstruct(&self, row: u32, lost: &[usize], window: Range<usize>) -> Vec<Vec<u8>> {
        if lost.is_empty() {
            return Vec::new();
        }
        let total = 0..self.layout.geometry().total();
        let present: Vec<(usize, &[u8])> = total
            .filter_map(|shard| Some((shard, &self.payload(shard, row)?[window.clone()])))
            .collect();
        StripeCoder::new(self.layout.geometry())
            .reconstruct(&present, lost)
            .expect("needed() was empty: k payloads of one length are there")
    }
}
