//! A stripe: one object stored as `k + m` shards. Stripes are encoded and shards rebuilt row by row.
//!
//! ```text
//! object --read--> row p: [header room | payload] x k --parity--> x (k + m) --hash, header--> values to store
//! ```
//!
//! Invariants: [`ShardRebuilder`] produces the same bytes as [`StripeEncoder`] did. A shard's hash is the BLAKE3 hash
//! of the BLAKE3 hashes of its pieces' payloads, in order, so that piece headers suffice to compute it.

use crate::codec::layout::{Layout, LayoutError};
use crate::codec::object::{ObjectError, ObjectHeader};
use crate::codec::reed_solomon::{CoderError, StripeCoder};
use crate::codec::spare_buffers::{SharedSpareBuffers, SpareBuffers};
use crate::id::{BackendId, ShardHash};
use crate::key::ObjectIds;
use crate::key::VolumeKey;
use crate::piece::{PIECE_HEADER_BYTES, PieceHeader, PieceKey, finish_piece};
use crate::record::{EncodingRecord, Shard, ShardState};
use bytes::Bytes;

/// The buffers of pieces that were sent, for the pieces of the next rows.
static PIECE_BUFFERS: SharedSpareBuffers = SharedSpareBuffers::new(24 << 20);

/// Sizes that do not describe a stripe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StripeError {
    /// Plaintext size or chunk size is out of range.
    #[error(transparent)]
    Object(#[from] ObjectError),
    /// Shard size or piece size does not fit.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The object is too small or too large for its plaintext.
    #[error("an object of {object_bytes} bytes cannot hold {plain_bytes} bytes of plaintext")]
    Sizes {
        /// Plaintext bytes.
        plain_bytes: u64,
        /// Object bytes.
        object_bytes: u64,
    },
    /// The record does not list `k + m` shards.
    #[error("the record lists {got} shards instead of {want}")]
    Shards {
        /// Number of shards listed.
        got: usize,
        /// Number of shards in the geometry, `k + m`.
        want: usize,
    },
}

/// Ids and sizes of a stripe: everything except the places of its shards. A value of this type is always consistent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Stripe {
    ids: ObjectIds,
    chunk_bytes: u32,
    plain_bytes: u64,
    layout: Layout,
}

impl Stripe {
    /// Checks that the sizes fit together.
    pub fn new(
        ids: ObjectIds,
        chunk_bytes: u32,
        plain_bytes: u64,
        layout: Layout,
    ) -> Result<Self, StripeError> {
        let chunks = ObjectHeader::chunks_of(plain_bytes, chunk_bytes)?;
        let header = ObjectHeader::encoded_len(chunks) as u64;
        // Every chunk has a tag, and compression never enlarges a chunk.
        let tags = u64::from(chunks) * crate::codec::TAG_BYTES as u64;
        let object_bytes = layout.object_bytes();
        if object_bytes < header + tags || object_bytes > header + tags + plain_bytes {
            return Err(StripeError::Sizes {
                plain_bytes,
                object_bytes,
            });
        }
        Ok(Self {
            ids,
            chunk_bytes,
            plain_bytes,
            layout,
        })
    }

    /// The stripe of an object that will be encoded.
    pub fn of_object(
        header: &ObjectHeader,
        geometry: crate::policy::Geometry,
        piece_bytes: u32,
    ) -> Result<Self, StripeError> {
        let layout = Layout::new(geometry, header.object_bytes(), piece_bytes)?;
        Self::new(
            *header.ids(),
            header.chunk_bytes(),
            header.plain_bytes(),
            layout,
        )
    }

    /// The stripe that a record describes. The sizes are checked.
    pub fn of(record: &EncodingRecord) -> Result<Self, StripeError> {
        let want = record.geometry.total();
        if record.shards.len() != want {
            return Err(StripeError::Shards {
                got: record.shards.len(),
                want,
            });
        }
        let ids = ObjectIds {
            volume: record.volume,
            stream: record.stream,
            datafile: record.datafile,
            epoch: record.epoch,
            salt: record.salt,
        };
        Self::new(
            ids,
            record.chunk_bytes,
            record.plain_bytes,
            Layout::of(record)?,
        )
    }

    /// The stripe of the same object in another geometry. The new salt gives its pieces other keys.
    pub fn reencoded(
        &self,
        geometry: crate::policy::Geometry,
        salt: crate::id::Salt,
    ) -> Result<Self, StripeError> {
        let layout = Layout::new(
            geometry,
            self.layout.object_bytes(),
            self.layout.piece_bytes(),
        )?;
        Ok(Self {
            ids: ObjectIds { salt, ..self.ids },
            layout,
            ..*self
        })
    }

    /// Ids of the encoding attempt.
    pub const fn ids(&self) -> &ObjectIds {
        &self.ids
    }

    /// Plaintext bytes per chunk.
    pub const fn chunk_bytes(&self) -> u32 {
        self.chunk_bytes
    }

    /// Plaintext bytes of the datafile.
    pub const fn plain_bytes(&self) -> u64 {
        self.plain_bytes
    }

    /// Sizes of shards and pieces.
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Bytes of the object header, which a reader fetches first.
    pub fn object_header_bytes(&self) -> usize {
        let chunks = ObjectHeader::chunks_of(self.plain_bytes, self.chunk_bytes)
            .expect("checked when the stripe was made");
        ObjectHeader::encoded_len(chunks)
    }

    /// Returns the key of one piece of the stripe.
    pub const fn piece_key(&self, shard: u32, piece: u32) -> PieceKey {
        PieceKey {
            volume: self.ids.volume,
            datafile: self.ids.datafile,
            salt: self.ids.salt,
            shard,
            piece,
        }
    }

    /// Keys of all pieces of a shard.
    pub fn shard_keys(&self, shard: u32) -> impl Iterator<Item = PieceKey> + use<> {
        let stripe = *self;
        (0..self.layout.pieces_per_shard()).map(move |piece| stripe.piece_key(shard, piece))
    }

    /// Decodes the header of the object, and returns it together with the generation of `key` that authenticates it.
    pub fn open_header(
        &self,
        key: &VolumeKey,
        bytes: &[u8],
    ) -> Result<(ObjectHeader, VolumeKey), ObjectError> {
        let ids = ObjectHeader::encryption_ids(&self.ids, bytes);
        for key in key.trusted() {
            match ObjectHeader::decode(&key, &ids, self.chunk_bytes, self.plain_bytes, bytes) {
                Err(ObjectError::Unauthentic) => {}
                found => return Ok((found?, key)),
            }
        }
        Err(ObjectError::Unauthentic)
    }

    /// The record to commit: version 0, with every shard stored on the given backend, in shard order.
    pub fn record(
        &self,
        hashes: &[ShardHash],
        backends: &[BackendId],
    ) -> Result<EncodingRecord, StripeError> {
        let want = self.layout.geometry().total();
        for got in [hashes.len(), backends.len()] {
            if got != want {
                return Err(StripeError::Shards { got, want });
            }
        }
        let shard = |(hash, backend): (&ShardHash, &BackendId)| Shard {
            backend: *backend,
            hash: *hash,
            state: ShardState::Stored,
        };
        Ok(EncodingRecord {
            volume: self.ids.volume,
            datafile: self.ids.datafile,
            stream: self.ids.stream,
            epoch: self.ids.epoch,
            salt: self.ids.salt,
            geometry: self.layout.geometry(),
            chunk_bytes: self.chunk_bytes,
            plain_bytes: self.plain_bytes,
            object_bytes: self.layout.object_bytes(),
            shard_bytes: self.layout.shard_bytes(),
            piece_bytes: self.layout.piece_bytes(),
            shards: hashes.iter().zip(backends).map(shard).collect(),
            version: 0,
        })
    }
}

/// A piece ready to be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedPiece {
    /// The decoded header; `header.key()` is the 0-db key.
    pub header: PieceHeader,
    /// The value to store: header and payload.
    pub value: Bytes,
}

/// Encodes an object row by row, in any order and from several threads.
pub struct StripeEncoder {
    stripe: Stripe,
    coder: StripeCoder,
    buffers: SpareBuffers,
}

impl StripeEncoder {
    /// Computes the erasure code of the stripe's geometry.
    pub fn new(stripe: Stripe) -> Self {
        Self {
            stripe,
            coder: StripeCoder::new(stripe.layout.geometry()),
            buffers: PIECE_BUFFERS.join(),
        }
    }

    /// The stripe that is encoded.
    pub const fn stripe(&self) -> &Stripe {
        &self.stripe
    }

    /// Number of rows.
    pub fn rows(&self) -> u32 {
        self.stripe.layout.pieces_per_shard()
    }

    /// Returns piece `row` of all `k + m` shards, in shard order. `read(offset, buffer)` fills the buffer with bytes of
    /// the object. It is never called for bytes past the object's end; the padding is added here.
    pub fn encode_row<E>(
        &self,
        row: u32,
        read: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Vec<EncodedPiece>, E> {
        self.encode_pieces(row, |_| true, read)
    }

    /// Like [`Self::encode_row`], but returns only the pieces of the wanted shards.
    #[doc(hidden)]
    pub fn encode_pieces<E>(
        &self,
        row: u32,
        is_wanted: impl Fn(usize) -> bool,
        read: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Vec<EncodedPiece>, E> {
        let mut values = self.fill_row(row, &is_wanted, read)?;
        let headers = self.hash_row(row, &is_wanted, &mut values);
        Ok(self.pieces_of(headers, values))
    }

    /// Returns the values of all shards, without their headers. They have parity only if any of it is wanted.
    pub(super) fn fill_row<E>(
        &self,
        row: u32,
        is_wanted: &impl Fn(usize) -> bool,
        mut read: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Vec<Vec<u8>>, E> {
        let layout = &self.stripe.layout;
        assert!(row < self.rows(), "no row {row}");
        let k = layout.geometry().data();
        let mut values: Vec<Vec<u8>> = (0..layout.geometry().total())
            .map(|_| {
                self.buffers
                    .take(PIECE_HEADER_BYTES + layout.piece_len(row))
            })
            .collect();
        let (data, parity) = values.split_at_mut(k);
        for (shard, value) in data.iter_mut().enumerate() {
            let offset = layout.piece_offset(shard, row);
            let payload = &mut value[PIECE_HEADER_BYTES..];
            let left = layout.object_bytes().saturating_sub(offset);
            let bytes = usize::try_from(left).map_or(payload.len(), |left| left.min(payload.len()));
            if bytes > 0 {
                read(offset, &mut payload[..bytes])?;
            }
            payload[bytes..].fill(0);
        }
        let inputs: Vec<&[u8]> = data
            .iter()
            .map(|value| &value[PIECE_HEADER_BYTES..])
            .collect();
        let mut outputs: Vec<&mut [u8]> = parity
            .iter_mut()
            .map(|value| &mut value[PIECE_HEADER_BYTES..])
            .collect();
        if (k..layout.geometry().total()).any(is_wanted) {
            self.coder.parity(&inputs, &mut outputs);
        }
        Ok(values)
    }

    /// Writes the headers of the wanted values, and returns them by shard.
    pub(super) fn hash_row(
        &self,
        row: u32,
        is_wanted: &impl Fn(usize) -> bool,
        values: &mut [Vec<u8>],
    ) -> Vec<Option<PieceHeader>> {
        // With one data shard, all payloads are equal. A payload that differs does not have the hash, and is refused.
        let are_copies = self.stripe.layout.geometry().data() == 1;
        let mut first = None::<PieceHeader>;
        let finish = |(shard, value): (u32, &mut Vec<u8>)| {
            is_wanted(shard as usize).then(|| match first.filter(|_| are_copies) {
                Some(first) => first.finish_copy(shard, value),
                None => *first.insert(finish_piece(&self.stripe, shard, row, value)),
            })
        };
        (0..).zip(values).map(finish).collect()
    }

    /// Returns the values that have a header, and keeps the buffers of the others.
    pub(super) fn pieces_of(
        &self,
        headers: Vec<Option<PieceHeader>>,
        values: Vec<Vec<u8>>,
    ) -> Vec<EncodedPiece> {
        let mut pieces = Vec::new();
        for (header, value) in headers.into_iter().zip(values) {
            match header {
                Some(header) => pieces.push(EncodedPiece {
                    header,
                    value: self.buffers.lend(value),
                }),
                None => self.buffers.give_back(value),
            }
        }
        pieces
    }
}

/// Computes shard hashes from piece hashes, which may come in any order.
pub struct ShardHashes {
    stripe: Stripe,
    /// The payload hashes, indexed by shard and then by piece.
    pieces: Vec<Vec<Option<[u8; 32]>>>,
}

impl ShardHashes {
    /// Starts without any piece.
    pub fn new(stripe: &Stripe) -> Self {
        let rows = stripe.layout.pieces_per_shard() as usize;
        let pieces = vec![vec![None; rows]; stripe.layout.geometry().total()];
        Self {
            stripe: *stripe,
            pieces,
        }
    }

    pub(super) const fn stripe(&self) -> &Stripe {
        &self.stripe
    }

    /// Adds a piece. Panics when it belongs to another stripe.
    pub fn add(&mut self, header: &PieceHeader) {
        assert_eq!(*header.stripe(), self.stripe, "a piece of another stripe");
        self.pieces[header.shard() as usize][header.piece() as usize] =
            Some(*header.payload_hash());
    }

    /// Hash of a shard; `None` until all its pieces were added.
    pub fn shard(&self, shard: usize) -> Option<ShardHash> {
        let mut hasher = blake3::Hasher::new();
        for piece in &self.pieces[shard] {
            hasher.update(piece.as_ref()?);
        }
        Some(ShardHash::from_bytes(*hasher.finalize().as_bytes()))
    }

    /// Hashes of all shards; `None` until all pieces were added.
    pub fn all(&self) -> Option<Vec<ShardHash>> {
        (0..self.pieces.len())
            .map(|shard| self.shard(shard))
            .collect()
    }
}

/// A shard that could not be rebuilt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RebuildError {
    /// The record is inconsistent.
    #[error(transparent)]
    Stripe(#[from] StripeError),
    /// The source shards are too few or differ in length.
    #[error(transparent)]
    Coder(#[from] CoderError),
    /// The stripe has no shard with this index.
    #[error("no shard {0} in this geometry")]
    NoSuchShard(u32),
    /// Some rows were not rebuilt yet.
    #[error("shard {0} is not complete: rebuild every row first")]
    Incomplete(u32),
    /// The rebuilt shard differs from the committed one.
    #[error(
        "rebuilt shard {0} does not match the hash in its record: a survivor is wrong, or the record is"
    )]
    HashMismatch(u32),
}

/// Rebuilds a lost shard row by row. No key is needed.
pub struct ShardRebuilder {
    stripe: Stripe,
    shard: u32,
    expected: ShardHash,
    coder: StripeCoder,
    hashes: ShardHashes,
}

impl ShardRebuilder {
    /// Prepares to rebuild one shard of a record.
    pub fn new(record: &EncodingRecord, shard: u32) -> Result<Self, RebuildError> {
        let stripe = Stripe::of(record)?;
        let line = record
            .shards
            .get(shard as usize)
            .ok_or(RebuildError::NoSuchShard(shard))?;
        Ok(Self {
            stripe,
            shard,
            expected: line.hash,
            coder: StripeCoder::new(stripe.layout.geometry()),
            hashes: ShardHashes::new(&stripe),
        })
    }

    /// Returns the stripe, which gives the keys of the pieces to fetch. Check each fetched piece with
    /// [`PieceHeader::expect`].
    pub const fn stripe(&self) -> &Stripe {
        &self.stripe
    }

    /// Number of rows.
    pub fn rows(&self) -> u32 {
        self.stripe.layout.pieces_per_shard()
    }

    /// Rebuilds the shard's piece of this row from the verified payloads (index, payload) of any `k` shards, or from
    /// the shard's own payload if that is still readable. The result equals the original piece, including its header.
    pub fn rebuild_row(
        &mut self,
        row: u32,
        present: &[(usize, &[u8])],
    ) -> Result<EncodedPiece, RebuildError> {
        assert!(row < self.rows(), "no row {row}");
        let want = self.stripe.layout.piece_len(row);
        if let Some((shard, slice)) = present.iter().find(|(_, slice)| slice.len() != want) {
            return Err(CoderError::Length {
                shard: *shard,
                got: slice.len(),
                want,
            }
            .into());
        }
        let mut value = vec![0; PIECE_HEADER_BYTES + want];
        let payload = &mut value[PIECE_HEADER_BYTES..];
        self.coder
            .reconstruct_into(present, &[self.shard as usize], &mut [payload])?;
        let piece = EncodedPiece {
            header: finish_piece(&self.stripe, self.shard, row, &mut value),
            value: value.into(),
        };
        self.hashes.add(&piece.header);
        Ok(piece)
    }

    /// Checks after the last row that the rebuilt shard is the committed one. Call this before the shard's new place is
    /// recorded.
    pub fn verify(&self) -> Result<(), RebuildError> {
        match self.hashes.shard(self.shard as usize) {
            None => Err(RebuildError::Incomplete(self.shard)),
            Some(hash) if self.expected.admits(hash) => Ok(()),
            Some(_) => Err(RebuildError::HashMismatch(self.shard)),
        }
    }
}
