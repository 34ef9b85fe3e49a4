//! Rebuilds the header of a piece that holds a whole object, because no other piece may describe its stripe.
//!
//! The sizes come from the header of the object. They are only a guess until a reader has authenticated that header.

use qsfs_zstor::codec::{ChunkEntry, ObjectHeader, ObjectIds, PIECE_BYTES, Stripe};
use qsfs_zstor::id::{Epoch, Stream};
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, PieceKey, encode_piece};
use qsfs_zstor::policy::Geometry;

// These are offsets in the header of an object.
const CHUNK_BYTES_AT: usize = 12;
const PLAIN_BYTES_AT: usize = 16;
const CHUNKS_AT: usize = 24;
const EPOCH_AT: usize = 72;
const TABLE_AT: usize = 88;
const COMPRESSED: u32 = 1 << 31;

/// Returns a header for the piece with this key and payload, if the payload is a whole object.
pub(super) fn rebuild(key: PieceKey, payload: &[u8]) -> Option<Vec<u8>> {
    let u32_at = |at: usize| Some(u32::from_le_bytes(*payload.get(at..)?.first_chunk()?));
    let u64_at = |at: usize| Some(u64::from_le_bytes(*payload.get(at..)?.first_chunk()?));
    let epoch = Epoch(u64_at(EPOCH_AT)?);
    let ids_in = |stream| ObjectIds {
        volume: key.volume,
        stream,
        datafile: key.datafile,
        epoch,
        salt: key.salt,
    };
    let mut candidates = [Stream::Data, Stream::Meta].map(ids_in).into_iter();
    let ids = candidates.find(|ids| ObjectHeader::names(ids, payload))?;
    let entry = |chunk| {
        u32_at(TABLE_AT + 4 * chunk).map(|raw| ChunkEntry {
            cipher_bytes: raw & !COMPRESSED,
            compressed: raw & COMPRESSED != 0,
        })
    };
    let entries = (0..u32_at(CHUNKS_AT)? as usize)
        .map(entry)
        .collect::<Option<_>>()?;
    let header = ObjectHeader::new(
        ids,
        u32_at(CHUNK_BYTES_AT)?,
        u64_at(PLAIN_BYTES_AT)?,
        entries,
    )
    .ok()?;
    // With one data shard, all shards are equal, so their number does not matter.
    let geometry = Geometry::new(1, key.shard.max(1)).ok()?;
    let stripe = Stripe::of_object(&header, geometry, PIECE_BYTES).ok()?;
    let layout = stripe.layout();
    let fits =
        key.piece == 0 && layout.pieces_per_shard() == 1 && layout.piece_len(0) == payload.len();
    fits.then(|| encode_piece(&stripe, key.shard, 0, payload)[..PIECE_HEADER_BYTES].to_vec())
}
