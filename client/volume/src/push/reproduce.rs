//! Makes the very shards of a record again, from whatever the sources have of its datafile.
//!
//! Encoding is deterministic for one key and salt. But another version of the compressor may give other bytes, and two
//! ciphertexts under one nonce would break the cipher. So no piece leaves this module unless `k` shards have the hashes
//! of the record.

use super::encode::EncodeError;
use super::spool::Spool;
use super::transfer::{TransferContext, TransferError};
use crate::fetch::GROUP_BYTES;
use crate::gather::{Gatherer, ObjectVersion, has_contents_of, is_object_of};
use qsfs_link::Class;
use qsfs_zstor::codec::{
    ChunkSealer, EncodedPiece, ObjectHeader, ObjectIds, ShardHashes, Stripe, StripeEncoder,
};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::PIECE_HEADER_BYTES;
use qsfs_zstor::record::EncodingRecord;
use tokio::task::block_in_place;

const PART_BYTES: usize = super::encode::DATA_CHUNK_BYTES as usize;

/// Why the sources do not give the shards of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unreproducible {
    Incomplete,
    OtherHashes,
}

/// An object whose shards have the hashes of its record.
pub struct ReproducedStripe {
    encoder: StripeEncoder,
    spool: Spool,
}

impl ReproducedStripe {
    /// Returns `None` if the object in `spool` does not give the shards of the record. Blocking.
    pub fn of_object(record: &EncodingRecord, spool: Spool) -> Result<Option<Self>, TransferError> {
        let made = Self {
            encoder: StripeEncoder::new(Stripe::of(record)?),
            spool,
        };
        Ok(made.has_hashes_of(record)?.then_some(made))
    }

    /// Encrypts the plaintext of the sources again. If that is not enough, it only fills the gaps of the stored object.
    pub(super) async fn of(
        context: &TransferContext,
        record: &EncodingRecord,
        gatherer: &mut Gatherer<'_>,
    ) -> Result<Result<Self, Unreproducible>, TransferError> {
        let stripe = Stripe::of(record)?;
        let key = context.key.lock().for_earlier_states();
        let store = &context.store;
        let new_spool = || {
            Spool::new(store.media(), &store.dir().spool(), record.object_bytes)
                .map_err(TransferError::Spool)
        };
        let mut all_ids = Vec::from_iter(stored_ids(context, record, &stripe).await);
        all_ids.push(*stripe.ids());
        all_ids.dedup();
        let mut failure = Unreproducible::OtherHashes;
        'keys: for key in Vec::from_iter(key.generations().rev()) {
            for ids in &all_ids {
                let spool = new_spool()?;
                match block_in_place(|| encrypt(gatherer, record, (&key, ids), &spool))? {
                    // Neither the size nor a gap depends on the key or the salt.
                    Err(why) => {
                        failure = why;
                        break 'keys;
                    }
                    Ok(()) => {
                        if let Some(made) = block_in_place(|| Self::of_object(record, spool))? {
                            return Ok(Ok(made));
                        }
                    }
                }
            }
        }
        let is_wanted = |header: &ObjectHeader| {
            is_object_of(header, record) || has_contents_of(header, record.volume, record.datafile)
        };
        let mut versions = gatherer.find_versions(&key, is_wanted).await;
        versions.retain(|version| version.header.object_bytes() == record.object_bytes);
        for version in versions {
            let spool = new_spool()?;
            if fill_gaps(gatherer, &version, &spool).await? {
                match block_in_place(|| Self::of_object(record, spool))? {
                    Some(made) => return Ok(Ok(made)),
                    None => failure = Unreproducible::OtherHashes,
                }
            }
        }
        Ok(Err(failure))
    }

    pub(super) fn rows(&self) -> u32 {
        self.encoder.rows()
    }

    /// Returns one piece of each shard. Blocking.
    pub(super) fn row(&self, row: u32) -> Result<Vec<EncodedPiece>, TransferError> {
        let read = |offset: u64, buf: &mut [u8]| self.spool.read_at(offset, buf);
        self.encoder
            .encode_row(row, read)
            .map_err(TransferError::Spool)
    }

    fn has_hashes_of(&self, record: &EncodingRecord) -> Result<bool, TransferError> {
        let mut hashes = ShardHashes::new(self.encoder.stripe());
        for row in 0..self.rows() {
            for piece in self.row(row)? {
                hashes.add(&piece.header);
            }
        }
        // A recovery may have left hashes unknown. Any `k` shards determine the whole object.
        let shards = record.shards.iter().enumerate();
        let equal = shards.filter(|(index, shard)| hashes.shard(*index) == Some(shard.hash));
        Ok(equal.count() >= record.geometry.data())
    }
}

/// Writes the object that these ids give to `spool`, as a push does. Blocking.
fn encrypt(
    gatherer: &Gatherer<'_>,
    record: &EncodingRecord,
    (key, ids): (&VolumeKey, &ObjectIds),
    spool: &Spool,
) -> Result<Result<(), Unreproducible>, TransferError> {
    let (chunk_bytes, plain_bytes) = (record.chunk_bytes, record.plain_bytes);
    let chunks = ObjectHeader::chunks_of(plain_bytes, chunk_bytes).map_err(EncodeError::from)?;
    let sealer = ChunkSealer::new(key, ids, chunk_bytes);
    let group_chunks = (GROUP_BYTES / chunk_bytes).max(1);
    let mut end = ObjectHeader::encoded_len(chunks) as u64;
    let (mut plain, mut cipher, mut entries) = (Vec::new(), Vec::new(), Vec::new());
    for first in (0..chunks).step_by(group_chunks as usize) {
        let offset = u64::from(first) * u64::from(chunk_bytes);
        let bytes = (plain_bytes - offset).min((group_chunks * chunk_bytes).into());
        plain.resize(usize::try_from(bytes).unwrap_or(usize::MAX), 0);
        // Each part may be in another source.
        let mut parts = (offset..)
            .step_by(PART_BYTES)
            .zip(plain.chunks_mut(PART_BYTES));
        if !parts.all(|(offset, part)| gatherer.read_plaintext(offset, part)) {
            return Ok(Err(Unreproducible::Incomplete));
        }
        let sealed = sealer.seal_run(first, &plain, &mut cipher);
        entries.extend(sealed.map_err(EncodeError::from)?);
        spool.write_at(&cipher, end).map_err(TransferError::Spool)?;
        end += cipher.len() as u64;
    }
    if end != record.object_bytes {
        return Ok(Err(Unreproducible::OtherHashes));
    }
    let header = ObjectHeader::new(*ids, chunk_bytes, plain_bytes, entries);
    let header = header.map_err(EncodeError::from)?.encode(key);
    spool.write_at(&header, 0).map_err(TransferError::Spool)?;
    Ok(Ok(()))
}

/// Writes a stored object to `spool`, and encrypts its lost chunks again. Returns false at the first chunk that no
/// source has.
async fn fill_gaps(
    gatherer: &mut Gatherer<'_>,
    version: &ObjectVersion,
    spool: &Spool,
) -> Result<bool, TransferError> {
    let header = &version.header;
    let sealer = ChunkSealer::new(&version.key, header.ids(), header.chunk_bytes());
    let write = |bytes: &[u8], offset| spool.write_at(bytes, offset).map_err(TransferError::Spool);
    write(&header.encode(&version.key), 0)?;
    for chunk in 0..header.chunks() {
        let mut cipher = gatherer.chunk(version, chunk).await;
        if cipher.is_none() {
            let mut plain = vec![0; header.plain_bytes_of(chunk)];
            let offset = u64::from(chunk) * u64::from(header.chunk_bytes());
            let read = gatherer.read(offset, &mut plain).await;
            cipher = read.and_then(|_| sealer.seal_again(chunk, header.entry(chunk), &plain));
        }
        let Some(cipher) = cipher else {
            return Ok(false);
        };
        write(&cipher, header.object_range(chunk..chunk + 1).start)?;
    }
    Ok(true)
}

/// Reads the ids from the header of the stored object, which alone has the cipher's salt after a re-encoding.
async fn stored_ids(
    context: &TransferContext,
    record: &EncodingRecord,
    stripe: &Stripe,
) -> Option<ObjectIds> {
    // With one data shard, every shard is a copy of the object.
    let copies = if record.geometry.data() == 1 {
        record.shards.len()
    } else {
        1
    };
    let part = PIECE_HEADER_BYTES..PIECE_HEADER_BYTES + ObjectHeader::encoded_len(0);
    for (shard, place) in (0..).zip(&record.shards).take(copies) {
        let key = stripe.piece_key(shard, 0).to_bytes();
        if context.backends.living_site(place.backend).is_some()
            && let Some(client) = context.backends.client(place.backend).await
            && let Ok(Some(start)) = client.get_part(Class::Background, &key, part.clone()).await
            && ObjectHeader::names(stripe.ids(), &start)
        {
            return Some(ObjectHeader::encryption_ids(stripe.ids(), &start));
        }
    }
    None
}
