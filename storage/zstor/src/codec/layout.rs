//! How an object is divided into shards, and shards into pieces.
//!
//! ```text
//! object   |<------- S ------->|<------- S ------->| ... zero padding to k * S
//! shard 0  | p0 | p1 | .. | pl |   shard 1 ...            parity shards are divided in the same way
//! row p    = piece p of every shard; reconstruction works on one row at a time
//! ```
//!
//! Invariants: `k * S >= object bytes`; every piece except the last of a shard has exactly `piece_bytes`; a [`Layout`]
//! is always consistent.

use crate::codec::read_plan::PieceRef;
use crate::piece::PIECE_BYTES_MAX;
use crate::policy::Geometry;
use crate::record::EncodingRecord;
use std::ops::Range;

/// Shard sizes are rounded up to this many bytes.
pub const SHARD_ALIGN_BYTES: u64 = 64;

/// Default shard bytes under one 0-db key.
///
/// With 512 KiB, an incompressible chunk of 1 MiB lies in 3 pieces, so that 1.5 MiB are fetched for it instead of the 2
/// MiB that pieces of 1 MiB would need, and a backend needs only 2 index entries per stored MiB. Every record and every
/// piece contains the size, so it can change without a new format.
pub const PIECE_BYTES: u32 = 512 << 10;

/// Maximum size of an object. It keeps all products of sizes far from overflow.
pub const OBJECT_BYTES_MAX: u64 = 1 << 40;

/// Sizes that are out of range or contradict each other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// An object must have 1 to [`OBJECT_BYTES_MAX`] bytes.
    #[error("object of {0} bytes is outside 1 to {OBJECT_BYTES_MAX}")]
    ObjectBytes(u64),
    /// Pieces must have 1 to [`PIECE_BYTES_MAX`] bytes.
    #[error("pieces of {0} bytes are outside 1 to {PIECE_BYTES_MAX}")]
    PieceBytes(u32),
    /// The shard size does not follow from object size and geometry.
    #[error("shards have {got} bytes, but an object of this size has shards of {want} bytes")]
    ShardBytes {
        /// Given shard size.
        got: u64,
        /// Computed shard size.
        want: u64,
    },
    /// More than 2^32 pieces per shard.
    #[error("a shard of {shard_bytes} bytes has too many pieces of {piece_bytes} bytes")]
    PieceCount {
        /// Shard size.
        shard_bytes: u64,
        /// Piece size.
        piece_bytes: u32,
    },
}

/// Part of an object range that lies in one piece.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PieceSlice {
    /// Index of the data shard.
    pub shard: usize,
    /// Index of the piece in the shard.
    pub piece: u32,
    /// Bytes within the piece's payload.
    pub range: Range<usize>,
    /// Position of these bytes in the requested object range.
    pub offset: u64,
}

impl PieceSlice {
    /// The piece that contains these bytes.
    pub const fn piece_ref(&self) -> PieceRef {
        PieceRef {
            shard: self.shard,
            piece: self.piece,
        }
    }
}

/// Sizes of object, shards and pieces of a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Layout {
    geometry: Geometry,
    object_bytes: u64,
    shard_bytes: u64,
    piece_bytes: u32,
}

impl Layout {
    /// Divides an object of `object_bytes` into shards, and these into pieces of at most `piece_bytes`.
    pub fn new(
        geometry: Geometry,
        object_bytes: u64,
        piece_bytes: u32,
    ) -> Result<Self, LayoutError> {
        if object_bytes == 0 || object_bytes > OBJECT_BYTES_MAX {
            return Err(LayoutError::ObjectBytes(object_bytes));
        }
        if piece_bytes == 0 || piece_bytes as usize > PIECE_BYTES_MAX {
            return Err(LayoutError::PieceBytes(piece_bytes));
        }
        let shard_bytes = object_bytes
            .div_ceil(geometry.data() as u64)
            .next_multiple_of(SHARD_ALIGN_BYTES);
        if u32::try_from(shard_bytes.div_ceil(u64::from(piece_bytes))).is_err() {
            return Err(LayoutError::PieceCount {
                shard_bytes,
                piece_bytes,
            });
        }
        Ok(Self {
            geometry,
            object_bytes,
            shard_bytes,
            piece_bytes,
        })
    }

    /// Like [`Layout::new`], and checks that the shards have `shard_bytes`.
    pub fn checked(
        geometry: Geometry,
        object_bytes: u64,
        shard_bytes: u64,
        piece_bytes: u32,
    ) -> Result<Self, LayoutError> {
        let layout = Self::new(geometry, object_bytes, piece_bytes)?;
        if layout.shard_bytes != shard_bytes {
            return Err(LayoutError::ShardBytes {
                got: shard_bytes,
                want: layout.shard_bytes,
            });
        }
        Ok(layout)
    }

    /// The layout of the stripe that a record describes.
    pub fn of(record: &EncodingRecord) -> Result<Self, LayoutError> {
        Self::checked(
            record.geometry,
            record.object_bytes,
            record.shard_bytes,
            record.piece_bytes,
        )
    }

    /// Numbers of data and parity shards.
    pub const fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// Bytes of the object before padding.
    pub const fn object_bytes(&self) -> u64 {
        self.object_bytes
    }

    /// Bytes of every shard.
    pub const fn shard_bytes(&self) -> u64 {
        self.shard_bytes
    }

    /// Bytes of every piece except the last of a shard.
    pub const fn piece_bytes(&self) -> u32 {
        self.piece_bytes
    }

    /// Number of pieces of every shard, which is the number of rows; at least 1.
    pub fn pieces_per_shard(&self) -> u32 {
        let pieces = self.shard_bytes.div_ceil(u64::from(self.piece_bytes));
        u32::try_from(pieces).expect("checked when the layout was made")
    }

    /// Payload bytes of a piece of any shard; 0 past the last one.
    pub fn piece_len(&self, piece: u32) -> usize {
        let start = u64::from(piece) * u64::from(self.piece_bytes);
        let bytes = self
            .shard_bytes
            .saturating_sub(start)
            .min(u64::from(self.piece_bytes));
        usize::try_from(bytes).expect("at most piece_bytes")
    }

    /// Offset in the object of the first byte of a data shard's piece. It may lie in the padding.
    pub fn piece_offset(&self, shard: usize, piece: u32) -> u64 {
        shard as u64 * self.shard_bytes + u64::from(piece) * u64::from(self.piece_bytes)
    }

    /// Bytes that one shard takes on a backend, including piece headers. Placement needs this much free space.
    pub fn stored_shard_bytes(&self) -> u64 {
        self.shard_bytes
            + u64::from(self.pieces_per_shard()) * crate::piece::PIECE_HEADER_BYTES as u64
    }

    /// The parts of pieces that contain an object range, in the order of the object. A range past the object's end is
    /// cut.
    pub fn locate(&self, range: Range<u64>) -> Vec<PieceSlice> {
        let end = range.end.min(self.object_bytes);
        let mut slices = Vec::new();
        let mut at = range.start;
        while at < end {
            let shard = at / self.shard_bytes;
            let in_shard = at % self.shard_bytes;
            let piece_bytes = u64::from(self.piece_bytes);
            let piece = in_shard / piece_bytes;
            let in_piece = in_shard % piece_bytes;
            let run = (piece_bytes - in_piece)
                .min(self.shard_bytes - in_shard)
                .min(end - at);
            let narrow = |value: u64| usize::try_from(value).expect("at most piece_bytes");
            slices.push(PieceSlice {
                shard: usize::try_from(shard).expect("below k"),
                piece: u32::try_from(piece).expect("below pieces_per_shard"),
                range: narrow(in_piece)..narrow(in_piece + run),
                offset: at - range.start,
            });
            at += run;
        }
        slices
    }
}
