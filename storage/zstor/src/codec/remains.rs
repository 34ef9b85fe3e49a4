//! Reads from rows that have too few intact pieces, with the help of their damaged pieces.
//!
//! ```text
//! fetch the pieces of a range without verification -> open_chunk() -> if that fails: fetch the whole rows, try again
//! ```
//!
//! A bad sector spoils the hash of a whole piece, but only one or two of its chunks. The erasure code works on each
//! byte position alone, so the same holds for a piece that is reconstructed from a damaged one.
//!
//! Invariant: bytes leave this module only after the volume's key has authenticated them. So they cannot reach a
//! rebuild, which has no key.

use super::{ChunkOpener, ObjectHeader, PieceRef, PieceSlice, Stripe, StripeCoder};
use crate::key::VolumeKey;
use crate::piece::{PIECE_HEADER_BYTES, verify_piece};
use bytes::Bytes;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::ops::Range;

/// The most sets of pieces from which a slice is reconstructed, and the most versions of a range that are tried.
const ATTEMPTS_MAX: usize = 128;
/// The most damaged rows that stay in memory beside the rows being read, so that a bad sector is not read again for
/// every chunk.
const KEPT_ROWS_MAX: usize = 2;

/// What a backend has of the payload of a piece.
#[derive(Clone)]
enum FoundPayload {
    Intact(Bytes),
    Damaged(Bytes),
    Absent,
}

/// The payloads of one row, by shard.
type FoundRow = BTreeMap<usize, FoundPayload>;

fn is_damaged(row: &FoundRow) -> bool {
    row.values()
        .any(|found| matches!(found, FoundPayload::Damaged(_)))
}

/// What is left of some rows of a stripe.
#[derive(Clone)]
pub struct StripeRemains {
    stripe: Stripe,
    rows: BTreeMap<u32, FoundRow>,
    has_doubted: bool,
}

impl StripeRemains {
    /// Starts without any piece.
    pub const fn new(stripe: Stripe) -> Self {
        Self {
            stripe,
            rows: BTreeMap::new(),
            has_doubted: false,
        }
    }

    /// Returns the stripe, which gives the keys of the pieces to fetch.
    pub const fn stripe(&self) -> &Stripe {
        &self.stripe
    }

    /// Whether a range of the object lies in a row of which a damaged piece is in memory.
    pub fn has_damage_in(&self, range: Range<u64>) -> bool {
        let slices = self.stripe.layout().locate(range);
        slices
            .iter()
            .filter_map(|slice| self.rows.get(&slice.piece))
            .any(is_damaged)
    }

    /// Returns the pieces to fetch next for a range of the object, and drops rows that were read before.
    pub fn needed(&mut self, range: Range<u64>) -> Vec<PieceRef> {
        let layout = self.stripe.layout();
        let slices = layout.locate(range);
        let mut room = 0..KEPT_ROWS_MAX;
        self.rows.retain(|index, row| {
            slices.iter().any(|slice| slice.piece == *index)
                || (is_damaged(row) && room.next().is_some())
        });
        let mut needed = Vec::new();
        for PieceSlice { shard, piece, .. } in slices {
            let row = self.rows.entry(piece).or_default();
            let shards = match row.get(&shard) {
                None | Some(FoundPayload::Intact(_)) => shard..shard + 1,
                Some(_) => 0..layout.geometry().total(),
            };
            let unknown = shards.filter(|shard| !row.contains_key(shard));
            needed.extend(unknown.map(|shard| PieceRef { shard, piece }));
        }
        needed.sort_unstable();
        needed.dedup();
        needed
    }

    /// Adds the unverified value of a piece, or `None` if its backend has given nothing.
    pub fn supply(&mut self, piece: PieceRef, value: Option<Bytes>) {
        let bytes = PIECE_HEADER_BYTES + self.stripe.layout().piece_len(piece.piece);
        let shard = u32::try_from(piece.shard).unwrap_or(u32::MAX);
        let is_intact = |value: &[u8]| {
            verify_piece(value)
                .is_ok_and(|(header, _)| header.expect(&self.stripe, shard, piece.piece).is_ok())
        };
        let found = match value.filter(|value| value.len() == bytes) {
            Some(value) if is_intact(&value) => {
                FoundPayload::Intact(value.slice(PIECE_HEADER_BYTES..))
            }
            Some(value) => FoundPayload::Damaged(value.slice(PIECE_HEADER_BYTES..)),
            None => FoundPayload::Absent,
        };
        self.rows
            .entry(piece.piece)
            .or_default()
            .insert(piece.shard, found);
    }

    /// Gets all pieces that may help with a range of the object. `read` returns the unverified value of a piece.
    pub async fn fetch<F: Future<Output = Option<Bytes>>>(
        &mut self,
        range: Range<u64>,
        read: impl Fn(PieceRef) -> F,
    ) {
        loop {
            let needed = self.needed(range.clone());
            if needed.is_empty() {
                return;
            }
            let reads = Vec::from_iter(needed.iter().map(|piece| read(*piece)));
            for (piece, value) in needed.into_iter().zip(join_all(reads).await) {
                self.supply(piece, value);
            }
        }
    }

    /// Fetches a range, and returns what `authentic` finds in it. If that is nothing, the parity is tried even for
    /// pieces that have their hashes: a piece may have changed before it got its hash, but after its parity was made.
    pub async fn find<F: Future<Output = Option<Bytes>>>(
        &mut self,
        range: Range<u64>,
        read: impl Fn(PieceRef) -> F,
        authentic: impl Fn(&Self) -> Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        self.fetch(range.clone(), &read).await;
        let found = authentic(self);
        if found.is_some() || !self.doubt(range.clone()) {
            return found;
        }
        self.has_doubted = true;
        self.fetch(range, read).await;
        authentic(self)
    }

    /// Whether pieces that have their hashes did not authenticate.
    pub const fn has_doubted(&self) -> bool {
        self.has_doubted
    }

    /// Treats the intact pieces with this range as damaged, and returns whether there were any.
    fn doubt(&mut self, range: Range<u64>) -> bool {
        let mut has_any = false;
        for slice in self.stripe.layout().locate(range) {
            let row = self.rows.get_mut(&slice.piece);
            if let Some(found) = row.and_then(|row| row.get_mut(&slice.shard))
                && let FoundPayload::Intact(payload) = found
            {
                *found = FoundPayload::Damaged(payload.clone());
                has_any = true;
            }
        }
        has_any
    }

    /// Makes the absent pieces needed again, because their backends may have returned.
    pub fn forget_absent(&mut self) {
        for row in self.rows.values_mut() {
            row.retain(|_, found| !matches!(found, FoundPayload::Absent));
        }
    }

    /// Returns the encoded header of the object if it authenticates.
    pub fn authentic_header(&self, key: &VolumeKey) -> Option<Vec<u8>> {
        self.versions(0..self.stripe.object_header_bytes() as u64)
            .find(|bytes| self.stripe.open_header(key, bytes).is_ok())
    }

    /// Returns the ciphertext of a chunk if it authenticates.
    pub fn authentic_chunk(
        &self,
        header: &ObjectHeader,
        opener: &ChunkOpener,
        chunk: u32,
    ) -> Option<Vec<u8>> {
        let entry = header.entry(chunk);
        let plain_bytes = header.plain_bytes_of(chunk);
        self.versions(header.object_range(chunk..chunk + 1))
            .find(|cipher| {
                opener
                    .open(chunk, entry, plain_bytes, cipher.clone())
                    .is_ok()
            })
    }

    /// Returns the plaintext of a chunk if it authenticates.
    pub fn open_chunk(
        &self,
        header: &ObjectHeader,
        opener: &ChunkOpener,
        chunk: u32,
    ) -> Option<Vec<u8>> {
        let entry = header.entry(chunk);
        let plain_bytes = header.plain_bytes_of(chunk);
        self.versions(header.object_range(chunk..chunk + 1))
            .find_map(|cipher| opener.open(chunk, entry, plain_bytes, cipher).ok())
    }

    /// Returns the bytes that a range may have: each combination of the versions of its slices.
    fn versions(&self, range: Range<u64>) -> impl Iterator<Item = Vec<u8>> {
        let slices = self.stripe.layout().locate(range);
        let slices: Vec<_> = slices.iter().map(|slice| self.versions_of(slice)).collect();
        let count = slices.iter().map(Vec::len).fold(1, usize::saturating_mul);
        (0..count.min(ATTEMPTS_MAX)).map(move |mut number| {
            let mut bytes = Vec::new();
            for versions in &slices {
                bytes.extend_from_slice(&versions[number % versions.len()]);
                number /= versions.len();
            }
            bytes
        })
    }

    /// Returns the different bytes that a slice has in its own piece and in reconstructions from the other pieces.
    fn versions_of(&self, slice: &PieceSlice) -> Vec<Vec<u8>> {
        let mut versions = Vec::new();
        let mut intact = Vec::new();
        let mut damaged = Vec::new();
        for (&shard, found) in self.rows.get(&slice.piece).into_iter().flatten() {
            let range = slice.range.clone();
            match (found, shard == slice.shard) {
                (FoundPayload::Intact(payload), true) => return vec![payload[range].to_vec()],
                (FoundPayload::Damaged(payload), true) => versions.push(payload[range].to_vec()),
                (FoundPayload::Intact(payload), false) => intact.push((shard, &payload[range])),
                (FoundPayload::Damaged(payload), false) => damaged.push((shard, &payload[range])),
                (FoundPayload::Absent, _) => {}
            }
        }
        let geometry = self.stripe.layout().geometry();
        let coder = StripeCoder::new(geometry);
        for mut sources in subsets(&damaged, geometry.data().saturating_sub(intact.len())) {
            sources.extend(&intact);
            for made in coder
                .reconstruct(&sources, &[slice.shard])
                .unwrap_or_default()
            {
                if !versions.contains(&made) {
                    versions.push(made);
                }
            }
        }
        versions
    }
}

/// Returns up to [`ATTEMPTS_MAX`] ways to choose `count` of the items.
fn subsets<T: Copy>(items: &[T], count: usize) -> Vec<Vec<T>> {
    let mut by_size = vec![Vec::new(); count + 1];
    by_size[0].push(Vec::new());
    for &item in items {
        for size in (1..=count).rev() {
            let smaller = by_size[size - 1]
                .iter()
                .take(ATTEMPTS_MAX - by_size[size].len());
            let grown: Vec<_> = smaller
                .map(|set: &Vec<T>| [&set[..], &[item]].concat())
                .collect();
            by_size[size].extend(grown);
        }
    }
    by_size.swap_remove(count)
}
