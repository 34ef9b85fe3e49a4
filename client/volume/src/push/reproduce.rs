//! Makes the very shards of a record again, from the local copy of its datafile or from a copy of its object.
//!
//! Encoding is deterministic for one key and salt. But another version of the compressor may give other bytes, and two
//! ciphertexts under one nonce would break the cipher. So no piece leaves this module unless `k` shards have the hashes
//! of the record.

use super::encode::encode_paced;
use super::spool::Spool;
use super::transfer::{TransferContext, TransferError};
use crate::store::catalog::LocalFile;
use qsfs_link::Class;
use qsfs_zstor::codec::{
    EncodedPiece, ObjectHeader, ObjectIds, ShardHashes, Stripe, StripeEncoder,
};
use qsfs_zstor::piece::PIECE_HEADER_BYTES;
use qsfs_zstor::record::EncodingRecord;
use std::sync::Arc;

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

    /// Returns `None` if no generation of the key gives the shards of the record.
    pub(super) async fn of(
        context: &TransferContext,
        record: &EncodingRecord,
        file: Arc<LocalFile>,
    ) -> Result<Option<Self>, TransferError> {
        let stripe = Stripe::of(record)?;
        let mut all_ids = Vec::from_iter(stored_ids(context, record, &stripe).await);
        all_ids.push(*stripe.ids());
        all_ids.dedup();
        let record = record.clone();
        let store = Arc::clone(&context.store);
        let key = context.key.lock().clone();
        let reproduce = move || {
            for key in key.generations().rev() {
                for ids in &all_ids {
                    let object = encode_paced(&store, &file, &key, ids, &|| false)?;
                    // The size depends neither on the key nor on the salt.
                    if object.header.object_bytes() != record.object_bytes {
                        return Ok(None);
                    }
                    if let Some(made) = Self::of_object(&record, object.spool)? {
                        return Ok(Some(made));
                    }
                }
            }
            Ok(None)
        };
        tokio::task::spawn_blocking(reproduce).await?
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
