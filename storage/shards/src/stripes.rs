//! Makes encoding records from the shards that a scan has found.
//!
//! A record needs the hashes of all shards. The hash of a missing shard comes from an earlier record, or else from
//! reading the whole stripe. If that fails but a part of the datafile may be readable, the hash stays unknown.

use crate::progress::ProgressFile;
use crate::scan::FoundShard;
use crate::{PieceFault, ShardClients, ShardsError};
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use qsfs_zstor::codec::{ShardHashes, Stripe, StripeCoder};
use qsfs_zstor::id::{BackendId, Salt, ShardHash};
use qsfs_zstor::piece::{PieceHeader, encode_piece};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::{BTreeSet, HashMap};
use std::path::Path;

/// Stripes that are read at once, each with one row in memory.
const READS_MAX: usize = 32;

/// A stripe on the backends.
#[derive(Debug, Clone)]
pub struct FoundStripe {
    /// The ids and sizes of the stripe.
    pub stripe: Stripe,
    /// The encoding record, or `None` if the hashes are unknown and nothing of the datafile can be read.
    pub record: Option<EncodingRecord>,
    /// Whether the whole stripe can be read now.
    pub readable: bool,
    /// Number of its shards that are complete.
    pub complete: usize,
    /// Whole shards that contradict the others, and are not used.
    pub contradicting: Vec<FoundShard>,
}

impl FoundStripe {
    /// Whether damage keeps the stripe from being read. An interrupted push leaves only missing pieces.
    #[doc(hidden)]
    pub fn is_damaged(&self) -> bool {
        let mut shards = self.record.iter().flat_map(|record| &record.shards);
        shards.any(|shard| shard.state == ShardState::Corrupt)
    }

    /// Returns the record if all its hashes are known, which proves that the whole stripe has existed.
    #[doc(hidden)]
    pub fn full_record(&self) -> Option<&EncodingRecord> {
        self.record.as_ref().filter(|record| {
            record
                .shards
                .iter()
                .all(|shard| shard.hash != ShardHash::UNKNOWN)
        })
    }
}

/// Makes a record for each stripe in `found`. `known` has earlier records by their salts. Missing shards are assigned
/// to `backends`, where they will be rebuilt.
pub async fn assemble(
    clients: &ShardClients,
    found: HashMap<Stripe, Vec<FoundShard>>,
    mut known: HashMap<Salt, EncodingRecord>,
    backends: &[BackendId],
    work_dir: &Path,
    progress: &dyn Fn(u64),
) -> Result<Vec<FoundStripe>, ShardsError> {
    let mut saved = ProgressFile::open(&work_dir.join("records"), |record: EncodingRecord| {
        known.insert(record.salt, record);
    })?;
    let one = async |(stripe, shards): (Stripe, Vec<FoundShard>)| {
        let earlier = known
            .get(&stripe.ids().salt)
            .filter(|record| Stripe::of(record) == Ok(stripe));
        let is_new = earlier.is_none() && agreed_hashes(&stripe, &shards).contains(&None);
        let found = assemble_one(clients, stripe, shards, earlier, backends).await;
        (found, is_new)
    };
    let mut stripes = stream::iter(found).map(one).buffer_unordered(READS_MAX);
    let mut all = Vec::new();
    while let Some((found, is_new)) = stripes.next().await {
        if let (Some(record), true) = (found.full_record(), is_new) {
            saved.save(record)?;
        }
        all.push(found);
        progress(1);
    }
    Ok(all)
}

/// Makes the record of one stripe, as [`assemble`] does.
#[doc(hidden)]
pub async fn assemble_one(
    clients: &ShardClients,
    stripe: Stripe,
    shards: Vec<FoundShard>,
    earlier: Option<&EncodingRecord>,
    backends: &[BackendId],
) -> FoundStripe {
    let agreed = agreed_hashes(&stripe, &shards);
    let known = known_hashes(&agreed, earlier);
    let hashes = (!known.contains(&ShardHash::UNKNOWN)).then(|| known.clone());
    let mut damaged = Vec::new();
    let must_read =
        hashes.is_none() || agreed.iter().flatten().count() < stripe.layout().geometry().data();
    let read = if must_read {
        read_hashes(clients, &stripe, &shards, &agreed, &mut damaged).await
    } else {
        None
    };
    let readable = !must_read || read.is_some();
    let mut found = FoundStripe {
        stripe,
        record: None,
        readable,
        complete: agreed.iter().flatten().count(),
        contradicting: Vec::new(),
    };
    let is_worth_a_record = earlier.is_some() || may_have_header(&stripe, &shards);
    if let Some(hashes) = hashes.or(read).or(is_worth_a_record.then_some(known)) {
        let (contradicting, fitting): (_, Vec<_>) = shards.into_iter().partition(|copy| {
            copy.hash.is_some_and(|hash| {
                hash != ShardHash::UNKNOWN && !hashes[copy.shard as usize].admits(hash)
            })
        });
        found.contradicting = contradicting;
        found.record = place(
            &stripe,
            &hashes,
            &fitting,
            earlier,
            backends,
            &clients.failed().into_keys().collect(),
        );
    }
    if let Some(record) = &mut found.record {
        for shard in damaged {
            record.shards[shard as usize].state = ShardState::Corrupt;
        }
    }
    found
}

/// For each shard, the hash in the earlier record, or else the hash of its copies, or else [`ShardHash::UNKNOWN`].
fn known_hashes(agreed: &[Option<ShardHash>], earlier: Option<&EncodingRecord>) -> Vec<ShardHash> {
    let known = |index: usize| {
        let recorded = earlier.map(|record| record.shards[index].hash);
        let recorded = recorded.filter(|hash| *hash != ShardHash::UNKNOWN);
        recorded.or(agreed[index]).unwrap_or(ShardHash::UNKNOWN)
    };
    (0..agreed.len()).map(known).collect()
}

/// Whether these shards may give the header of the object, without which no chunk can be read.
fn may_have_header(stripe: &Stripe, shards: &[FoundShard]) -> bool {
    let found: BTreeSet<_> = shards.iter().map(|copy| copy.shard).collect();
    found.contains(&0) || found.len() >= stripe.layout().geometry().data()
}

/// For each shard, the hash that all its complete copies have.
fn agreed_hashes(stripe: &Stripe, shards: &[FoundShard]) -> Vec<Option<ShardHash>> {
    let agreed = |index| {
        let mut hashes = shards
            .iter()
            .filter(|copy| copy.shard as usize == index)
            .filter_map(|copy| copy.hash);
        hashes
            .next()
            .filter(|first| hashes.all(|other| other == *first))
    };
    (0..stripe.layout().geometry().total())
        .map(agreed)
        .collect()
}

/// Computes the hashes of all shards by reading the stripe. Reads only shards whose copies do not contradict each
/// other. If a row fails only because pieces are corrupt, `damaged` gets their shards.
async fn read_hashes(
    clients: &ShardClients,
    stripe: &Stripe,
    shards: &[FoundShard],
    agreed: &[Option<ShardHash>],
    damaged: &mut Vec<u32>,
) -> Option<Vec<ShardHash>> {
    let geometry = stripe.layout().geometry();
    let mut sources: Vec<_> = shards
        .iter()
        .filter(|copy| copy.hash == agreed[copy.shard as usize])
        .collect();
    sources.sort_by_key(|copy| (copy.hash.is_none(), copy.shard));
    sources.dedup_by_key(|copy| copy.shard);
    let coder = StripeCoder::new(geometry);
    let mut hashes = ShardHashes::new(stripe);
    for row in 0..stripe.layout().pieces_per_shard() {
        let mut pieces = Vec::new();
        let mut rest = &sources[..];
        let mut corrupt = Vec::new();
        while pieces.len() < geometry.data() {
            if pieces.len() + corrupt.len() + rest.len() < geometry.data() {
                return None;
            }
            if rest.is_empty() {
                *damaged = corrupt;
                return None;
            }
            let asked = rest.split_off(..rest.len().min(geometry.data() - pieces.len()))?;
            let found = join_all(asked.iter().map(|copy| {
                clients.piece(copy.backend, stripe, stripe.piece_key(copy.shard, row))
            }))
            .await;
            for (found, copy) in found.into_iter().zip(asked) {
                corrupt.extend(matches!(found, Err(PieceFault::Corrupt)).then_some(copy.shard));
                pieces.extend(found);
            }
        }
        pieces.iter().for_each(|(header, _)| hashes.add(header));
        let present: Vec<_> = pieces
            .iter()
            .map(|(header, payload)| (header.shard() as usize, &payload[..]))
            .collect();
        let wanted: Vec<_> = (0..geometry.total())
            .filter(|shard| present.iter().all(|(there, _)| there != shard))
            .collect();
        for (payload, shard) in coder
            .reconstruct(&present, &wanted)
            .ok()?
            .iter()
            .zip(wanted)
        {
            hashes.add(
                &PieceHeader::decode(&encode_piece(stripe, shard.try_into().ok()?, row, payload))
                    .ok()?,
            );
        }
    }
    hashes.all()
}

/// Returns the record of a stripe, with a backend for each shard. A shard that was not found is assigned to the backend
/// that probably has it: its former backend, or else a backend that did not answer.
fn place(
    stripe: &Stripe,
    hashes: &[ShardHash],
    shards: &[FoundShard],
    earlier: Option<&EncodingRecord>,
    backends: &[BackendId],
    silent: &BTreeSet<BackendId>,
) -> Option<EncodingRecord> {
    let mut record = stripe
        .record(hashes, &vec![BackendId(0); hashes.len()])
        .ok()?;
    let mut used: Vec<_> = shards.iter().map(|copy| copy.backend).collect();
    for (index, shard) in record.shards.iter_mut().enumerate() {
        let best = shards
            .iter()
            .filter(|copy| copy.shard as usize == index)
            .max_by_key(|copy| (copy.hash.is_some(), backends.contains(&copy.backend)));
        if best.is_none_or(|copy| copy.hash.is_none()) {
            shard.state = ShardState::Missing;
        }
        let before = earlier.map(|record| record.shards[index].backend);
        let rank = |backend: &&BackendId| {
            (
                used.iter().filter(|used| used == backend).count(),
                before != Some(**backend),
                !silent.contains(backend),
            )
        };
        shard.backend = best
            .map(|copy| copy.backend)
            .or_else(|| backends.iter().min_by_key(rank).copied())?;
        used.push(shard.backend);
    }
    Some(record)
}
