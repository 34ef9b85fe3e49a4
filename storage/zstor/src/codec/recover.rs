//! Rebuilds encoding records from pieces alone, for when all metadata is lost.

use crate::codec::stripe::{ShardHashes, Stripe, StripeError};
use crate::id::{BackendId, ShardHash};
use crate::piece::PieceHeader;
use crate::record::EncodingRecord;

/// Pieces that do not form one stripe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    /// No pieces were given.
    #[error("no pieces were given")]
    Nothing,
    /// The pieces belong to several stripes. Group them by volume, datafile and salt first.
    #[error("piece {0} belongs to another stripe than the first one")]
    Mixed(crate::piece::PieceKey),
}

/// A stripe as described by its pieces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredStripe {
    /// Ids and sizes of the stripe.
    pub stripe: Stripe,
    /// For every shard that is complete on one backend: that backend and the shard's hash.
    pub shards: Vec<Option<(BackendId, ShardHash)>>,
}

impl RecoveredStripe {
    /// Number of complete shards.
    pub fn complete(&self) -> usize {
        self.shards.iter().flatten().count()
    }

    /// Whether enough shards are complete to read the datafile.
    pub fn readable(&self) -> bool {
        self.complete() >= self.stripe.layout().geometry().data()
    }

    /// Returns the record, if every shard is complete. Otherwise the incomplete shards must be rebuilt first, because
    /// their hashes are not known.
    pub fn record(&self) -> Result<EncodingRecord, StripeError> {
        let known: Vec<_> = self.shards.iter().flatten().collect();
        let hashes: Vec<ShardHash> = known.iter().map(|(_, hash)| *hash).collect();
        let backends: Vec<BackendId> = known.iter().map(|(backend, _)| *backend).collect();
        self.stripe.record(&hashes, &backends)
    }
}

/// Collects the verified pieces of one encoding attempt, each with the backend that stores it. When a shard is complete
/// on several backends, the one with the lowest id counts.
pub fn record_from_pieces(
    pieces: impl IntoIterator<Item = (BackendId, PieceHeader)>,
) -> Result<RecoveredStripe, RecoverError> {
    let mut backends = std::collections::BTreeMap::<BackendId, ShardHashes>::new();
    let mut stripe: Option<Stripe> = None;
    for (backend, header) in pieces {
        let stripe = *stripe.get_or_insert(*header.stripe());
        if *header.stripe() != stripe {
            return Err(RecoverError::Mixed(header.key()));
        }
        backends
            .entry(backend)
            .or_insert_with(|| ShardHashes::new(&stripe))
            .add(&header);
    }
    let stripe = stripe.ok_or(RecoverError::Nothing)?;
    let find = |shard| {
        backends
            .iter()
            .find_map(|(backend, hashes)| Some((*backend, hashes.shard(shard)?)))
    };
    let shards = (0..stripe.layout().geometry().total()).map(find).collect();
    Ok(RecoveredStripe { stripe, shards })
}
