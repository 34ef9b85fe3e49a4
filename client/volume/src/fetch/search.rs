//! Searches for shards that are not where their record says.
//!
//! This happens if metad was restored from a backup older than the last move of the shards, or if a backend joined
//! again under another id.

use crate::backends::Backends;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeSet;

/// Whether the backend has the shard. Reads only the shard's last piece, which may be the shortest.
async fn has_shard(backends: &Backends, id: BackendId, stripe: &Stripe, shard: usize) -> bool {
    let shard = u32::try_from(shard).unwrap_or(u32::MAX);
    let (Some(key), Some(client)) = (stripe.shard_keys(shard).last(), backends.client(id).await)
    else {
        return false;
    };
    matches!(client.get(&key.to_bytes()).await, Ok(Some(_)))
}

/// Whether the backends that a record names have `k` of its shards.
pub(crate) async fn has_enough_shards(backends: &Backends, record: &EncodingRecord) -> bool {
    let Ok(stripe) = Stripe::of(record) else {
        return false;
    };
    let shards = record.shards.iter().enumerate();
    let looks = shards.map(|(shard, place)| has_shard(backends, place.backend, &stripe, shard));
    let found = futures::future::join_all(looks).await;
    found.into_iter().filter(|is_found| *is_found).count() >= record.geometry.data()
}

/// Searches the other backends for a shard.
pub(crate) async fn find_shard(
    backends: &Backends,
    record: &EncodingRecord,
    shard: usize,
) -> Option<BackendId> {
    let stripe = Stripe::of(record).ok()?;
    let named = BTreeSet::from([record.shards.get(shard)?.backend]);
    for other in backends.candidates_anywhere(&named) {
        if has_shard(backends, other.backend, &stripe, shard).await {
            return Some(other.backend);
        }
    }
    None
}

/// Searches for all shards of a record and returns the record with their actual backends; `None` if no shard was found
/// elsewhere.
pub(super) async fn find_relocated_shards(
    backends: &Backends,
    record: &EncodingRecord,
) -> Option<EncodingRecord> {
    let stripe = Stripe::of(record).ok()?;
    let look = |shard: usize| async move {
        let named = record.shards[shard].backend;
        if has_shard(backends, named, &stripe, shard).await {
            return None;
        }
        find_shard(backends, record, shard).await
    };
    let found = futures::future::join_all((0..record.shards.len()).map(look)).await;
    if found.iter().all(Option::is_none) {
        return None;
    }
    let mut record = record.clone();
    for (shard, place) in record.shards.iter_mut().zip(found) {
        shard.backend = place.unwrap_or(shard.backend);
    }
    Some(record)
}
