//! Decrypts all chunks of an object from its rows, in the order in which a check of the stripe reads them. No I/O.
//!
//! A chunk lies in a few consecutive rows of one shard, or at the end of one shard and the beginning of the next. It is
//! opened when its last row has arrived, and a piece is kept only while a chunk still needs it.

use crate::object::Pieces;
use bytes::Bytes;
use qsfs_zstor::codec::{ChunkOpener, ObjectHeader, PieceRef, PieceSlice, Stripe, StripeCoder};
use qsfs_zstor::key::VolumeKey;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The chunks of an object whose header has authenticated.
struct Chunks {
    header: ObjectHeader,
    opener: ChunkOpener,
    /// The chunks that are not opened yet, by their last row.
    pending: BTreeMap<u32, Vec<u32>>,
    /// For each data piece, the row after which no chunk needs it.
    needed_until: BTreeMap<PieceRef, u32>,
}

/// Finds out which chunks of an object authenticate.
pub(crate) struct ChunkCheck<'a> {
    stripe: Stripe,
    key: &'a VolumeKey,
    /// The data pieces that are still needed.
    pieces: Pieces,
    chunks: Option<Chunks>,
    authentic: BTreeSet<u32>,
}

fn last_row(slices: &[PieceSlice]) -> u32 {
    slices.iter().map(|slice| slice.piece).max().unwrap_or(0)
}

impl<'a> ChunkCheck<'a> {
    pub(crate) const fn new(stripe: Stripe, key: &'a VolumeKey) -> Self {
        Self {
            stripe,
            key,
            pieces: Pieces::new(),
            chunks: None,
            authentic: BTreeSet::new(),
        }
    }

    /// Takes the good payloads of the next row, by shard.
    pub(crate) fn add_row(&mut self, row: u32, payloads: &[Option<Bytes>]) {
        self.keep_data_pieces(row, payloads);
        let header_range = 0..self.stripe.object_header_bytes() as u64;
        let header_row = last_row(&self.stripe.layout().locate(header_range.clone()));
        if row < header_row {
            return;
        }
        if row == header_row {
            self.chunks = self.open_header(header_range);
        }
        let Some(mut chunks) = self.chunks.take() else {
            return self.pieces.clear();
        };
        let later = chunks.pending.split_off(&(row + 1));
        let complete = std::mem::replace(&mut chunks.pending, later);
        let Chunks { header, opener, .. } = &chunks;
        for chunk in complete.into_values().flatten() {
            let (entry, plain_bytes) = (header.entry(chunk), header.plain_bytes_of(chunk));
            let cipher = self.bytes(header.object_range(chunk..chunk + 1));
            if cipher.is_some_and(|cipher| opener.open(chunk, entry, plain_bytes, cipher).is_ok()) {
                self.authentic.insert(chunk);
            }
        }
        let is_needed = |piece: &PieceRef| chunks.needed_until.get(piece) > Some(&row);
        self.pieces.retain(|piece, _| is_needed(piece));
        self.chunks = Some(chunks);
    }

    /// The chunks that have authenticated, each with its range in the object.
    pub(crate) fn authentic(&self) -> impl Iterator<Item = (u32, Range<u64>)> {
        self.chunks.iter().flat_map(|chunks| {
            let with_range = |chunk: &u32| (*chunk, chunks.header.object_range(*chunk..chunk + 1));
            self.authentic.iter().map(with_range)
        })
    }

    /// Keeps the data pieces of a row, and reconstructs the bad ones if enough others are good.
    fn keep_data_pieces(&mut self, piece: u32, payloads: &[Option<Bytes>]) {
        let geometry = self.stripe.layout().geometry();
        let mut lost = Vec::new();
        for (shard, payload) in payloads.iter().enumerate().take(geometry.data()) {
            match payload {
                Some(payload) => drop(
                    self.pieces
                        .insert(PieceRef { shard, piece }, payload.clone()),
                ),
                None => lost.push(shard),
            }
        }
        if lost.is_empty() {
            return;
        }
        let present: Vec<_> = (payloads.iter().enumerate())
            .filter_map(|(shard, payload)| Some((shard, &payload.as_ref()?[..])))
            .collect();
        let made = StripeCoder::new(geometry).reconstruct(&present, &lost);
        for (shard, payload) in lost.into_iter().zip(made.unwrap_or_default()) {
            self.pieces
                .insert(PieceRef { shard, piece }, payload.into());
        }
    }

    fn open_header(&self, range: Range<u64>) -> Option<Chunks> {
        let (header, key) = self
            .stripe
            .open_header(self.key, &self.bytes(range)?)
            .ok()?;
        let (mut pending, mut needed_until) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for chunk in 0..header.chunks() {
            let slices = self
                .stripe
                .layout()
                .locate(header.object_range(chunk..chunk + 1));
            let last = last_row(&slices);
            pending.entry(last).or_default().push(chunk);
            for slice in &slices {
                let until = needed_until.entry(slice.piece_ref()).or_insert(last);
                *until = last.max(*until);
            }
        }
        Some(Chunks {
            opener: ChunkOpener::new(&key, header.ids()),
            header,
            pending,
            needed_until,
        })
    }

    /// A range of the object; `None` if one of its pieces is lost.
    fn bytes(&self, range: Range<u64>) -> Option<Vec<u8>> {
        let slices = self.stripe.layout().locate(range).into_iter();
        let parts = slices.map(|slice| self.pieces.get(&slice.piece_ref())?.get(slice.range));
        Some(parts.collect::<Option<Vec<_>>>()?.concat())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use qsfs_zstor::codec::{ChunkSealer, ObjectIds, StripeEncoder};
    use qsfs_zstor::id::{DatafileId, Epoch, Salt, Stream, VolumeId};
    use qsfs_zstor::piece::PIECE_HEADER_BYTES;
    use std::convert::Infallible;

    const CHUNKS: u32 = 60;
    const CHUNK_BYTES: u32 = 200;

    /// Checks an object at 4+2 whose payloads `change` may alter. Returns the chunks that do not authenticate, and the
    /// most pieces that were kept.
    fn check(piece_bytes: u32, change: impl Fn(u32, &mut [Option<Bytes>])) -> (Vec<u32>, usize) {
        let key = VolumeKey::from_bytes([3; 32]);
        let ids = ObjectIds {
            volume: VolumeId::from_bytes([1; 16]),
            stream: Stream::Data,
            datafile: DatafileId(1),
            epoch: Epoch(1),
            salt: Salt::from_bytes([2; Salt::LEN]),
        };
        let (sealer, mut sealed) = (ChunkSealer::new(&key, &ids, CHUNK_BYTES), Vec::new());
        let plain: Vec<u8> = (0..=u8::MAX).take(CHUNK_BYTES as usize).collect();
        let entries = (0..CHUNKS).map(|chunk| sealer.seal(chunk, &plain, &mut sealed).unwrap());
        let plain_bytes = (CHUNKS * CHUNK_BYTES).into();
        let header = ObjectHeader::new(ids, CHUNK_BYTES, plain_bytes, entries.collect()).unwrap();
        let object = [header.encode(&key), sealed].concat();
        let stripe = Stripe::of_object(&header, "4+2".parse().unwrap(), piece_bytes).unwrap();
        let (encoder, mut check, mut kept) =
            (StripeEncoder::new(stripe), ChunkCheck::new(stripe, &key), 0);
        for row in 0..encoder.rows() {
            let Ok(pieces) = encoder.encode_row(row, |offset, part: &mut [u8]| {
                part.copy_from_slice(&object[usize::try_from(offset).unwrap()..][..part.len()]);
                Ok::<_, Infallible>(())
            });
            let payloads = pieces
                .iter()
                .map(|piece| Some(piece.value.slice(PIECE_HEADER_BYTES..)));
            let mut payloads: Vec<_> = payloads.collect();
            change(row, &mut payloads);
            check.add_row(row, &payloads);
            kept = kept.max(check.pieces.len());
        }
        let lost = (0..CHUNKS).filter(|chunk| !check.authentic.contains(chunk));
        (lost.collect(), kept)
    }

    #[test]
    fn all_chunks_open_with_few_pieces_in_memory_although_two_shards_are_lost() {
        for piece_bytes in [100, 128, 1_000, 1 << 19] {
            let (lost, kept) = check(piece_bytes, |_, payloads| payloads[..2].fill(None));
            assert!(
                lost.is_empty() && kept <= 24,
                "{piece_bytes}: {lost:?}, {kept}"
            );
        }
    }

    #[test]
    fn only_the_chunks_of_a_lost_or_forged_piece_fail() {
        let (lost, _) = check(128, |row, payloads| {
            if row == 10 {
                payloads[3..].fill(None);
            }
        });
        let (forged, _) = check(128, |row, payloads| {
            if row == 10 {
                payloads[3] = Some(vec![0; 128].into());
            }
        });
        assert!((1..=2).contains(&lost.len()), "{lost:?}");
        assert_eq!(lost, forged);
    }

    #[test]
    fn no_chunk_opens_without_the_header() {
        let (lost, _) = check(128, |row, payloads| {
            if row == 0 {
                payloads.fill(None);
            }
        });
        assert_eq!(lost.len(), CHUNKS as usize);
    }
}
