//! Fetches pieces without verifying them, for the chunks that a damaged row still has.

use crate::{ShardClients, ShardsError};
use bytes::Bytes;
use qsfs_zdb::client::ClientError;
use qsfs_zstor::codec::{PieceRef, ReadPlan, Stripe};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::internal::StripeRemains;
use qsfs_zstor::piece::{PIECE_HEADER_BYTES, PieceKey};
use qsfs_zstor::record::EncodingRecord;
use std::ops::Range;

impl ShardClients {
    /// Returns what `authentic` finds in the remains of a range of the object.
    pub(crate) async fn find_in_remains(
        &self,
        record: &EncodingRecord,
        range: Range<u64>,
        remains: &mut StripeRemains,
        authentic: impl Fn(&StripeRemains) -> Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let stripe = *remains.stripe();
        let read = |PieceRef { shard, piece }| {
            let key = stripe.piece_key(u32::try_from(shard).unwrap_or(u32::MAX), piece);
            self.unverified(record.shards[shard].backend, key)
        };
        remains.find(range, read, authentic).await
    }

    /// Reads a range of an object from its pieces as they are. Any byte may be wrong, so the result is only of use to a
    /// reader with the key, and must never become a shard.
    #[doc(hidden)]
    pub async fn read_damaged_ciphertext(
        &self,
        record: &EncodingRecord,
        range: Range<u64>,
    ) -> Result<Bytes, ShardsError> {
        let stripe = Stripe::of(record)?;
        let mut plan = ReadPlan::new(stripe.layout(), range);
        while let Some(piece) = plan.needed()?.pop() {
            let key = stripe.piece_key(u32::try_from(piece.shard).unwrap_or(u32::MAX), piece.piece);
            let value = self
                .unverified(record.shards[piece.shard].backend, key)
                .await;
            match value.filter(|value| value.len() > PIECE_HEADER_BYTES) {
                Some(value) => plan.supply(piece, value.slice(PIECE_HEADER_BYTES..)),
                None => plan.fail(piece),
            }
        }
        Ok(plan.assemble().into())
    }

    /// Reads the value of a piece even if it is damaged.
    #[doc(hidden)]
    pub async fn unverified(&self, backend: BackendId, key: PieceKey) -> Option<Bytes> {
        if let Some(source) = self.source(backend) {
            return source.unverified(key).await;
        }
        match self
            .client(backend)
            .ok()?
            .get_unverified(&key.to_bytes())
            .await
        {
            Ok(value) => value,
            Err(ClientError::Corrupt { .. }) => None,
            Err(error) => {
                self.note_failed(backend, error);
                None
            }
        }
    }
}
