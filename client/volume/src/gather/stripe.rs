//! What is left of the shards of one stripe, as a source of its object.

use super::{ObjectSource, ObjectVersion};
use async_trait::async_trait;
use bytes::Bytes;
use qsfs_zstor::codec::{PieceRef, Stripe};
use qsfs_zstor::internal::StripeRemains;
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::piece::PieceKey;
use std::ops::Range;

/// Backends or disks that have pieces of a stripe.
#[async_trait]
pub trait PieceHolders: Send + Sync {
    /// Returns the value of a piece, even if it is damaged.
    async fn piece(&self, key: PieceKey) -> Option<Bytes>;
}

/// Reads single chunks from intact and damaged pieces.
pub struct StripeSource<H> {
    /// Where the pieces are.
    pub holders: H,
    pub(super) remains: StripeRemains,
}

impl<H: PieceHolders> StripeSource<H> {
    /// Nothing is read yet.
    pub const fn new(stripe: Stripe, holders: H) -> Self {
        Self {
            holders,
            remains: StripeRemains::new(stripe),
        }
    }

    async fn find(
        &mut self,
        range: Range<u64>,
        authentic: impl Fn(&StripeRemains) -> Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let (stripe, holders) = (*self.remains.stripe(), &self.holders);
        let read = |PieceRef { shard, piece }| {
            holders.piece(stripe.piece_key(u32::try_from(shard).unwrap_or(u32::MAX), piece))
        };
        self.remains.find(range, read, authentic).await
    }
}

#[async_trait]
impl<H: PieceHolders> ObjectSource for StripeSource<H> {
    async fn header(&mut self, key: &VolumeKey) -> Option<Vec<u8>> {
        let range = 0..self.remains.stripe().object_header_bytes() as u64;
        self.find(range, |remains| remains.authentic_header(key))
            .await
    }

    async fn chunk(&mut self, version: &ObjectVersion, chunk: u32) -> Option<Vec<u8>> {
        let header = &version.header;
        if header.object_bytes() != self.remains.stripe().layout().object_bytes() {
            return None;
        }
        let authentic =
            |remains: &StripeRemains| remains.authentic_chunk(header, &version.opener, chunk);
        self.find(header.object_range(chunk..chunk + 1), authentic)
            .await
    }
}
