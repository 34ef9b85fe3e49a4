//! Proves that the pieces of a stripe hold an object, although bits may flip in memory at any time.
//!
//! ```text
//! chunks --CRC--> wait in a spool --> row --parity--> hashes of the pieces --> check the parity --> CRC again
//! ```
//!
//! A flipped bit stays flipped. So one check after the hashes exist covers the whole wait before them.

use super::chunk::ChunkOpener;
use super::object::ObjectHeader;
use super::parity_check::ParityCheck;
use super::stripe::{EncodedPiece, ShardHashes, Stripe, StripeEncoder};
use crate::id::ShardHash;
use crate::key::VolumeKey;
use crate::piece::PIECE_HEADER_BYTES;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

/// Bytes that have changed in memory, or were computed wrongly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[doc(hidden)]
pub enum MemoryError {
    /// An encrypted chunk or a header does not open, or gives other bytes.
    #[error("encrypted data did not decrypt to its original")]
    Cipher,
    /// The pieces do not have the checksum of the object.
    #[error("encrypted data changed while it waited to be stored")]
    Object,
    /// The parity does not fit the data.
    #[error("parity did not fit its data")]
    Parity,
    /// The noted hashes or ids of the pieces have changed.
    #[error("the hashes of stored pieces changed before they were committed")]
    Hashes,
    /// An agent has refused a piece that does not have its hash.
    #[error("a piece changed on its way to a disk, in the sender or in the agent")]
    Piece,
}

/// The CRC-32 and the length of consecutive bytes of an object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ObjectSum {
    crc: u32,
    bytes: u64,
}

impl ObjectSum {
    /// Computes the sum of these bytes.
    pub fn of(bytes: &[u8]) -> Self {
        Self {
            crc: crc32fast::hash(bytes),
            bytes: bytes.len() as u64,
        }
    }

    /// Returns the sum of these bytes, followed by those of `next`.
    #[must_use]
    pub fn then(self, next: Self) -> Self {
        let hasher = |sum: Self| crc32fast::Hasher::new_with_initial_len(sum.crc, sum.bytes);
        let mut both = hasher(self);
        both.combine(&hasher(next));
        Self {
            crc: both.finalize(),
            bytes: self.bytes + next.bytes,
        }
    }

    /// Returns the sum of an encoded header, which must decode to `header` afterwards.
    pub fn of_header(
        header: &ObjectHeader,
        key: &VolumeKey,
        encoded: &[u8],
    ) -> Result<Self, MemoryError> {
        let sum = Self::of(encoded);
        match ObjectHeader::open(key, encoded) {
            Ok((decoded, _)) if decoded == *header => Ok(sum),
            _ => Err(MemoryError::Cipher),
        }
    }

    /// Returns the sum of an object, each part of which must open after it is summed. `read(offset, buffer)` gives its
    /// bytes, and `is_original(chunk, plaintext)` may compare them with their source.
    pub fn of_authentic<E: From<MemoryError>>(
        header: &ObjectHeader,
        key: &VolumeKey,
        mut read: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
        is_original: impl Fn(u32, &[u8]) -> bool,
    ) -> Result<Self, E> {
        let mut cipher = vec![0; ObjectHeader::encoded_len(header.chunks())];
        read(0, &mut cipher)?;
        let mut sum = Self::of_header(header, key, &cipher)?;
        let (_, key) = ObjectHeader::open(key, &cipher).map_err(|_| MemoryError::Cipher)?;
        let opener = ChunkOpener::new(&key, header.ids());
        let mut plain = Vec::new();
        for chunk in 0..header.chunks() {
            let entry = header.entry(chunk);
            cipher.resize(entry.cipher_bytes as usize, 0);
            plain.resize(header.plain_bytes_of(chunk), 0);
            read(header.object_range(chunk..chunk + 1).start, &mut cipher)?;
            sum = sum.then(Self::of(&cipher));
            let opened = opener.open_into(chunk, entry, &cipher, &mut plain);
            if opened.is_err() || !is_original(chunk, &plain) {
                return Err(MemoryError::Cipher.into());
            }
        }
        Ok(sum)
    }
}

/// The sums of the data pieces of a stripe, by their offsets in the object.
#[derive(Debug, Default)]
pub struct PieceSums(BTreeMap<u64, ObjectSum>);

impl PieceSums {
    /// Computes the sum of a data piece without its padding, and returns it with the offset of the piece.
    pub fn measure(stripe: &Stripe, shard: usize, row: u32, payload: &[u8]) -> (u64, ObjectSum) {
        let offset = stripe.layout().piece_offset(shard, row);
        let left = stripe.layout().object_bytes().saturating_sub(offset);
        let bytes = usize::try_from(left).map_or(payload.len(), |left| left.min(payload.len()));
        (offset, ObjectSum::of(&payload[..bytes]))
    }

    /// Adds the result of [`Self::measure`]. Fails if the piece had another sum before.
    pub fn add(&mut self, (offset, sum): (u64, ObjectSum)) -> Result<(), MemoryError> {
        match *self.0.entry(offset).or_insert(sum) == sum {
            true => Ok(()),
            false => Err(MemoryError::Object),
        }
    }

    /// Returns the sum of the object, if all pieces were added.
    pub fn total(&self) -> ObjectSum {
        let sums = self.0.values().copied();
        sums.fold(ObjectSum::default(), ObjectSum::then)
    }
}

struct EncodedRows {
    sums: PieceSums,
    /// They are kept twice, because they wait for as long as the object.
    hashes: [ShardHashes; 2],
}

/// A [`StripeEncoder`] that gives the hashes for a record only if they are those of the object and of its right parity.
pub struct ProvenEncoder {
    encoder: StripeEncoder,
    parity: ParityCheck,
    expected: ObjectSum,
    rows: Mutex<EncodedRows>,
    has_recomputed: AtomicBool,
}

impl ProvenEncoder {
    /// Prepares to encode the object with this sum.
    pub fn new(stripe: Stripe, expected: ObjectSum) -> Self {
        Self {
            encoder: StripeEncoder::new(stripe),
            parity: ParityCheck::new(stripe.layout().geometry()),
            expected,
            rows: Mutex::new(EncodedRows {
                sums: PieceSums::default(),
                hashes: [ShardHashes::new(&stripe), ShardHashes::new(&stripe)],
            }),
            has_recomputed: AtomicBool::new(false),
        }
    }

    /// Number of rows.
    pub fn rows(&self) -> u32 {
        self.encoder.rows()
    }

    /// Whether parity was wrong, and had to be computed again.
    pub fn has_recomputed_parity(&self) -> bool {
        self.has_recomputed.load(Ordering::Relaxed)
    }

    /// Like [`StripeEncoder::encode_pieces`]. The pieces count for nothing until [`Self::finish`] succeeds.
    pub fn encode_pieces<E: From<MemoryError>>(
        &self,
        row: u32,
        is_wanted: impl Fn(usize) -> bool,
        read: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Vec<EncodedPiece>, E> {
        let values = self.encoder.fill_row(row, &is_wanted, read)?;
        Ok(self.prove_row(row, &is_wanted, values)?)
    }

    fn prove_row(
        &self,
        row: u32,
        is_wanted: &impl Fn(usize) -> bool,
        mut values: Vec<Vec<u8>>,
    ) -> Result<Vec<EncodedPiece>, MemoryError> {
        let stripe = self.encoder.stripe();
        let geometry = stripe.layout().geometry();
        let mut headers = self.encoder.hash_row(row, is_wanted, &mut values);
        let has_parity = (geometry.data()..geometry.total()).any(is_wanted);
        if has_parity && !self.parity.holds(&payloads(&values)) {
            self.has_recomputed.store(true, Ordering::Relaxed);
            let (data, parity) = values.split_at_mut(geometry.data());
            let parity = parity.iter_mut();
            let mut parity = Vec::from_iter(parity.map(|value| &mut value[PIECE_HEADER_BYTES..]));
            self.parity.recompute(&payloads(data), &mut parity);
            headers = self.encoder.hash_row(row, is_wanted, &mut values);
            if !self.parity.holds(&payloads(&values)) {
                return Err(MemoryError::Parity);
            }
        }
        let data = payloads(&values[..geometry.data()]).into_iter().enumerate();
        let sums = data.map(|(shard, payload)| PieceSums::measure(stripe, shard, row, payload));
        let sums = Vec::from_iter(sums);
        let mut rows = self.rows.lock().unwrap_or_else(PoisonError::into_inner);
        sums.into_iter().try_for_each(|sum| rows.sums.add(sum))?;
        for header in headers.iter().flatten() {
            for hashes in &mut rows.hashes {
                if hashes.stripe() != header.stripe() {
                    return Err(MemoryError::Hashes);
                }
                hashes.add(header);
            }
        }
        drop(rows);
        Ok(self.encoder.pieces_of(headers, values))
    }

    /// Returns the hashes of all shards, after every piece was encoded. `stripe` is the one for the record.
    pub fn finish(&self, stripe: &Stripe) -> Result<Vec<ShardHash>, MemoryError> {
        let rows = self.rows.lock().unwrap_or_else(PoisonError::into_inner);
        if rows.sums.total() != self.expected {
            return Err(MemoryError::Object);
        }
        match rows.hashes.each_ref().map(ShardHashes::all) {
            [Some(first), Some(second)] if first == second && stripe == self.encoder.stripe() => {
                Ok(first)
            }
            _ => Err(MemoryError::Hashes),
        }
    }
}

fn payloads(values: &[Vec<u8>]) -> Vec<&[u8]> {
    let values = values.iter();
    values.map(|value| &value[PIECE_HEADER_BYTES..]).collect()
}

#[cfg(test)]
mod tests;
