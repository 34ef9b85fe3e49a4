//! Pieces: the values stored under one 0-db key. A piece describes itself and can be verified without the volume key.
//!
//! ```text
//! value = header (160 bytes) | payload (1 byte to 1 MiB of one shard)
//! ```
//!
//! Every piece describes its whole stripe, so encoding records can be rebuilt from pieces alone.
//! `docs/internals/format.md` has the byte ruler; golden files test that it does not change.
//!
//! Invariants: decoding never panics, never allocates, and accepts exactly what encoding produces.

use crate::codec::{Layout, LayoutError, Stripe, StripeError};
use crate::id::{DatafileId, Epoch, Salt, VolumeId};
use crate::key::{ObjectIds, stream_byte, stream_from_byte};
use crate::policy::{Geometry, PolicyError};
use std::fmt;

/// Length of the header before the payload.
pub const PIECE_HEADER_BYTES: usize = 160;
/// Maximum payload of a piece in bytes.
pub const PIECE_BYTES_MAX: usize = 1 << 20;
/// Version of the header that is written.
pub const PIECE_VERSION: u16 = 1;

const MAGIC: [u8; 8] = *b"QSFSPIEC";
/// The id of the only codec: chunks are compressed with zstd or stored as they are, encrypted with AES-256-GCM, and
/// encoded with a systematic Vandermonde Reed-Solomon code over GF(2^8) with the polynomial 0x11d.
const CODEC: u8 = 1;
const HASH_AT: usize = 104;
const ZERO_AT: usize = 136;
const CRC_AT: usize = 156;

/// A value that is not a valid piece, or not the expected one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PieceError {
    /// Too short, or not as long as its header says.
    #[error("piece has {got} bytes instead of {want}")]
    Length {
        /// Actual length.
        got: usize,
        /// Expected length.
        want: usize,
    },
    /// The magic bytes are missing: QSFS did not write this value.
    #[error("not a QSFS piece (magic does not match)")]
    Magic,
    /// The header's checksum does not match.
    #[error("piece header is damaged (checksum does not match)")]
    HeaderDamaged,
    /// Written by a later version of QSFS.
    #[error("piece has version {0}; this QSFS reads version {PIECE_VERSION}: upgrade it")]
    Version(u16),
    /// A field is out of range although the checksum matches.
    #[error("piece header is invalid: {0} is out of range")]
    Field(&'static str),
    /// The sizes of object, shard and piece contradict each other.
    #[error("piece header is invalid: {0}")]
    Layout(#[from] LayoutError),
    /// The numbers of data and parity shards are out of range.
    #[error("piece header is invalid: {0}")]
    Geometry(#[from] PolicyError),
    /// The sizes of plaintext and object contradict each other.
    #[error("piece header is invalid: {0}")]
    Stripe(#[from] StripeError),
    /// The payload's hash does not match.
    #[error("piece payload is damaged (BLAKE3 does not match)")]
    PayloadDamaged,
    /// The piece is valid, but is not the requested piece.
    #[error("found piece {found} under the key of piece {wanted}")]
    Misplaced {
        /// Key according to the header.
        found: PieceKey,
        /// Requested key.
        wanted: PieceKey,
    },
    /// The piece has the requested key, but the sizes of its stripe differ from those in the record.
    #[error("the stripe sizes in piece {0} differ from those in its record")]
    OtherStripe(PieceKey),
}

/// Identifies a piece; its bytes are the 0-db key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PieceKey {
    /// Volume of the datafile.
    pub volume: VolumeId,
    /// Datafile that the stripe encodes.
    pub datafile: DatafileId,
    /// Salt of the encoding attempt, so that pieces of two attempts never share a key.
    pub salt: Salt,
    /// Index of the shard in the stripe.
    pub shard: u32,
    /// Index of the piece in the shard.
    pub piece: u32,
}

impl PieceKey {
    /// Length of the 0-db key.
    pub const BYTES: usize = 48;
    const PREFIX: [u8; 2] = *b"q1";

    /// The 0-db key: `"q1" | volume 16 | datafile 8 | salt 16 | shard 2 | piece 4`. Numbers are big-endian, so that
    /// keys sort by datafile, shard and piece.
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let shard = u16::try_from(self.shard).expect("shards are below SHARDS_MAX");
        let mut out = [0; Self::BYTES];
        out[0..18].copy_from_slice(&Self::prefix_of(self.volume));
        out[18..26].copy_from_slice(&self.datafile.0.to_be_bytes());
        out[26..42].copy_from_slice(self.salt.as_bytes());
        out[42..44].copy_from_slice(&shard.to_be_bytes());
        out[44..48].copy_from_slice(&self.piece.to_be_bytes());
        out
    }

    /// Prefix of the keys of all pieces of a volume, and of no other keys.
    pub fn prefix_of(volume: VolumeId) -> [u8; 18] {
        let mut out = [0; 18];
        out[0..2].copy_from_slice(&Self::PREFIX);
        out[2..18].copy_from_slice(volume.as_bytes());
        out
    }

    /// Parses a 0-db key. Returns `None` if the key does not belong to a piece, because other programs may store values
    /// in an attached 0-db.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::BYTES] = bytes.try_into().ok()?;
        if bytes[0..2] != Self::PREFIX {
            return None;
        }
        Some(Self {
            volume: VolumeId::from_bytes(array(bytes, 2)),
            datafile: DatafileId(u64::from_be_bytes(array(bytes, 18))),
            salt: Salt::from_bytes(array(bytes, 26)),
            shard: u32::from(u16::from_be_bytes(array(bytes, 42))),
            piece: u32::from_be_bytes(array(bytes, 44)),
        })
    }
}

impl fmt::Display for PieceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}/{}/{}/{}",
            self.volume, self.datafile, self.salt, self.shard, self.piece
        )
    }
}

/// The header of a piece. A value of this type is always valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PieceHeader {
    stripe: Stripe,
    shard: u32,
    piece: u32,
    payload_hash: [u8; 32],
}

impl PieceHeader {
    /// The stripe that the piece belongs to.
    pub const fn stripe(&self) -> &Stripe {
        &self.stripe
    }

    /// Shard index.
    pub const fn shard(&self) -> u32 {
        self.shard
    }

    /// Piece index within the shard.
    pub const fn piece(&self) -> u32 {
        self.piece
    }

    /// Length of the payload.
    pub fn payload_bytes(&self) -> usize {
        self.stripe.layout().piece_len(self.piece)
    }

    /// BLAKE3 of the payload.
    pub const fn payload_hash(&self) -> &[u8; 32] {
        &self.payload_hash
    }

    /// The 0-db key of the piece.
    pub const fn key(&self) -> PieceKey {
        self.stripe.piece_key(self.shard, self.piece)
    }

    /// Like [`finish_piece`], for the piece of another shard that has the same payload.
    pub(crate) fn finish_copy(self, shard: u32, value: &mut [u8]) -> Self {
        let header = Self { shard, ..self };
        header.encode_into(value.first_chunk_mut().expect("header room is reserved"));
        header
    }

    /// Checks that this is piece `(shard, piece)` of `stripe`. A valid piece under a wrong key must not be used.
    pub fn expect(&self, stripe: &Stripe, shard: u32, piece: u32) -> Result<(), PieceError> {
        let wanted = stripe.piece_key(shard, piece);
        let found = self.key();
        if found != wanted {
            return Err(PieceError::Misplaced { found, wanted });
        }
        if self.stripe != *stripe {
            return Err(PieceError::OtherStripe(found));
        }
        Ok(())
    }

    /// Decodes and checks the header only. The payload may follow or be missing.
    pub fn decode(bytes: &[u8]) -> Result<Self, PieceError> {
        let length = PieceError::Length {
            got: bytes.len(),
            want: PIECE_HEADER_BYTES,
        };
        let head: &[u8; PIECE_HEADER_BYTES] = bytes
            .get(..PIECE_HEADER_BYTES)
            .and_then(|head| head.try_into().ok())
            .ok_or(length)?;
        if head[0..8] != MAGIC {
            return Err(PieceError::Magic);
        }
        if crc32fast::hash(&head[..CRC_AT]) != u32::from_le_bytes(array(head, CRC_AT)) {
            return Err(PieceError::HeaderDamaged);
        }
        let version = u16::from_le_bytes(array(head, 8));
        if version != PIECE_VERSION {
            return Err(PieceError::Version(version));
        }
        if head[11] != CODEC {
            return Err(PieceError::Field("codec"));
        }
        if head[ZERO_AT..CRC_AT].iter().any(|byte| *byte != 0) {
            return Err(PieceError::Field("reserved"));
        }
        let geometry = Geometry::new(u32::from(head[12]), u32::from(head[13]))?;
        let ids = ObjectIds {
            volume: VolumeId::from_bytes(array(head, 16)),
            stream: stream_from_byte(head[10]).ok_or(PieceError::Field("stream"))?,
            datafile: DatafileId(u64::from_le_bytes(array(head, 48))),
            epoch: Epoch(u64::from_le_bytes(array(head, 56))),
            salt: Salt::from_bytes(array(head, 32)),
        };
        let number = |at| u64::from_le_bytes(array(head, at));
        let small = |at| u32::from_le_bytes(array(head, at));
        let layout = Layout::checked(geometry, number(72), number(80), small(92))?;
        let stripe = Stripe::new(ids, small(88), number(64), layout)?;
        let header = Self {
            stripe,
            shard: u32::from(u16::from_le_bytes(array(head, 14))),
            piece: small(96),
            payload_hash: array(head, HASH_AT),
        };
        if header.shard as usize >= geometry.total() {
            return Err(PieceError::Field("shard"));
        }
        if header.piece >= layout.pieces_per_shard() {
            return Err(PieceError::Field("piece"));
        }
        if header.payload_bytes() != small(100) as usize {
            return Err(PieceError::Field("payload length"));
        }
        Ok(header)
    }

    fn encode_into(&self, head: &mut [u8; PIECE_HEADER_BYTES]) {
        let ids = self.stripe.ids();
        let layout = self.stripe.layout();
        let geometry = layout.geometry();
        let byte = |count: usize| u8::try_from(count).expect("at most SHARDS_MAX");
        let shard = u16::try_from(self.shard).expect("below SHARDS_MAX");
        let payload = u32::try_from(self.payload_bytes()).expect("at most PIECE_BYTES_MAX");
        head.fill(0);
        head[0..8].copy_from_slice(&MAGIC);
        head[8..10].copy_from_slice(&PIECE_VERSION.to_le_bytes());
        head[10] = stream_byte(ids.stream);
        head[11] = CODEC;
        head[12] = byte(geometry.data());
        head[13] = byte(geometry.parity());
        head[14..16].copy_from_slice(&shard.to_le_bytes());
        head[16..32].copy_from_slice(ids.volume.as_bytes());
        head[32..48].copy_from_slice(ids.salt.as_bytes());
        head[48..56].copy_from_slice(&ids.datafile.0.to_le_bytes());
        head[56..64].copy_from_slice(&ids.epoch.0.to_le_bytes());
        head[64..72].copy_from_slice(&self.stripe.plain_bytes().to_le_bytes());
        head[72..80].copy_from_slice(&layout.object_bytes().to_le_bytes());
        head[80..88].copy_from_slice(&layout.shard_bytes().to_le_bytes());
        head[88..92].copy_from_slice(&self.stripe.chunk_bytes().to_le_bytes());
        head[92..96].copy_from_slice(&layout.piece_bytes().to_le_bytes());
        head[96..100].copy_from_slice(&self.piece.to_le_bytes());
        head[100..104].copy_from_slice(&payload.to_le_bytes());
        head[HASH_AT..ZERO_AT].copy_from_slice(&self.payload_hash);
        let crc = crc32fast::hash(&head[..CRC_AT]);
        head[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Builds the value of a piece from its payload. Panics if shard, piece or payload length do not fit the stripe.
pub fn encode_piece(stripe: &Stripe, shard: u32, piece: u32, payload: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(PIECE_HEADER_BYTES + payload.len());
    value.resize(PIECE_HEADER_BYTES, 0);
    value.extend_from_slice(payload);
    finish_piece(stripe, shard, piece, &mut value);
    value
}

/// Like [`encode_piece`], without a copy: `value` is [`PIECE_HEADER_BYTES`] of reserved space, then the payload.
pub fn finish_piece(stripe: &Stripe, shard: u32, piece: u32, value: &mut [u8]) -> PieceHeader {
    let (head, payload) = value
        .split_first_chunk_mut::<PIECE_HEADER_BYTES>()
        .expect("header room is reserved");
    let header = PieceHeader {
        stripe: *stripe,
        shard,
        piece,
        payload_hash: *blake3::hash(payload).as_bytes(),
    };
    assert!(
        (shard as usize) < stripe.layout().geometry().total(),
        "no shard {shard}"
    );
    assert!(
        piece < stripe.layout().pieces_per_shard(),
        "no piece {piece}"
    );
    assert_eq!(
        payload.len(),
        header.payload_bytes(),
        "payload length of {}",
        header.key()
    );
    header.encode_into(head);
    header
}

/// Verifies header, length and payload hash of a stored value. No key is needed.
pub fn verify_piece(value: &[u8]) -> Result<(PieceHeader, &[u8]), PieceError> {
    let header = PieceHeader::decode(value)?;
    let want = PIECE_HEADER_BYTES + header.payload_bytes();
    if value.len() != want {
        return Err(PieceError::Length {
            got: value.len(),
            want,
        });
    }
    let payload = &value[PIECE_HEADER_BYTES..];
    if blake3::hash(payload) != header.payload_hash {
        return Err(PieceError::PayloadDamaged);
    }
    Ok((header, payload))
}

/// Whether a value was made as a piece, but does not verify or has another key. Other values, and pieces of a later
/// version, cannot be judged.
#[doc(hidden)]
pub fn is_damaged_piece(key: &[u8], value: &[u8]) -> bool {
    match verify_piece(value) {
        Ok((header, _)) => header.key().to_bytes() != key,
        Err(PieceError::Version(_)) => false,
        // The damage may be in the magic itself.
        Err(_) => {
            let equal = MAGIC.iter().zip(value).filter(|(own, found)| own == found);
            equal.count() >= MAGIC.len() - 1
        }
    }
}

/// The `N` bytes at `at`. Panics when they are not within `bytes`.
pub(crate) fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N]
        .try_into()
        .expect("fixed offsets within a fixed length")
}

#[cfg(test)]
mod tests;
