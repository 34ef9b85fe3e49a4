//! Compares the pieces of a stripe with its record.

use crate::{PieceFault, ShardClients, ShardsError};
use futures::future::join_all;
use qsfs_zstor::codec::{ShardHashes, Stripe};
use qsfs_zstor::record::{EncodingRecord, Shard};
use std::collections::BTreeMap;
use std::ops::Range;

/// The bad pieces of a stripe.
#[derive(Debug)]
pub struct StripeHealth {
    stripe: Stripe,
    /// By shard and piece.
    bad: Vec<BTreeMap<u32, PieceFault>>,
}

impl StripeHealth {
    /// Reads the headers of all pieces, which have the hashes of their payloads; with `payloads`, also these.
    pub async fn check(
        clients: &ShardClients,
        record: &EncodingRecord,
        payloads: bool,
    ) -> Result<Self, ShardsError> {
        let stripe = Stripe::of(record)?;
        let shards = (0..)
            .zip(&record.shards)
            .map(|(index, shard)| check_shard(clients, &stripe, index, shard, payloads));
        Ok(Self {
            bad: join_all(shards).await,
            stripe,
        })
    }

    /// The shards with a bad piece, each with its worst fault.
    pub fn bad_shards(&self) -> impl Iterator<Item = (u32, PieceFault)> {
        (0..)
            .zip(&self.bad)
            .filter_map(|(shard, pieces)| Some((shard, *pieces.values().max()?)))
    }

    /// Whether these bytes of the object can be read or reconstructed.
    pub fn can_read(&self, range: Range<u64>) -> bool {
        let layout = self.stripe.layout();
        layout.locate(range).iter().all(|slice| {
            let is_good = |shard: &&BTreeMap<_, _>| !shard.contains_key(&slice.piece);
            is_good(&&self.bad[slice.shard])
                || self.bad.iter().filter(is_good).count() >= layout.geometry().data()
        })
    }
}

async fn check_shard(
    clients: &ShardClients,
    stripe: &Stripe,
    index: u32,
    shard: &Shard,
    payloads: bool,
) -> BTreeMap<u32, PieceFault> {
    let keys: Vec<_> = stripe.shard_keys(index).collect();
    let (mut bad, mut hashes) = (BTreeMap::new(), ShardHashes::new(stripe));
    for (key, mut found) in keys.iter().zip(clients.headers(shard.backend, &keys).await) {
        if payloads && found.is_ok() {
            found = clients.piece(shard.backend, stripe, *key).await;
        }
        match found {
            Ok((header, _)) if header.stripe() == stripe => hashes.add(&header),
            other => drop(bad.insert(key.piece, other.err().unwrap_or(PieceFault::Corrupt))),
        }
    }
    if hashes
        .shard(index as usize)
        .is_some_and(|hash| hash != shard.hash)
    {
        bad.extend(keys.iter().map(|key| (key.piece, PieceFault::Corrupt)));
    }
    bad
}
