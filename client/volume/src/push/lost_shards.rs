//! Stores lost shards of a committed datafile again, until the cluster can read it. Agents rebuild the other shards.
//!
//! The client changes no record. It stores the pieces and offers the shard, and the agent records it if it has the hash
//! of the record. After a crash, the next attempt repeats the same pieces, or scrubs delete them as orphans.

use super::reproduce::ReproducedStripe;
use super::transfer::{PLACEMENTS_MAX, TransferContext, TransferError};
use crate::store::catalog::LocalFile;
use futures::stream::{self, StreamExt, TryStreamExt};
use qsfs_link::Class;
use qsfs_proto::api::MetadError;
use qsfs_zstor::id::{BackendId, ShardHash};
use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;

const PIECES_AT_ONCE: usize = 4;
/// How long an agent may take to record an offered shard, and the time between two looks at the record.
const RECORDED_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Why a datafile was not stored again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreAgainError {
    #[error(
        "the local copy does not give the same shards, because another version has encoded them, or they were \
         re-encoded and their first piece is lost"
    )]
    OtherBytes,
    #[error("no backend can take a lost shard; add a disk")]
    NoBackend,
    #[error("the agent of backend {0} has not recorded the shard; see `qsfs heal status`")]
    NotRecorded(BackendId),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Metad(#[from] MetadError),
}

/// Returns when the datafile is readable or released, or lacks only shards on backends that may return.
pub(crate) async fn store_again(
    context: &TransferContext,
    mut record: EncodingRecord,
    file: Arc<LocalFile>,
) -> Result<(), StoreAgainError> {
    context.backends.refresh(Duration::ZERO).await?;
    let mut refused = BTreeSet::new();
    // Look for a place first, so that nothing is encoded in vain.
    if next_place(context, &record, &refused)?.is_none() {
        return Ok(());
    }
    let stripe = ReproducedStripe::of(context, &record, file).await?;
    let stripe = Arc::new(stripe.ok_or(StoreAgainError::OtherBytes)?);
    for _ in 0..record.shards.len() + PLACEMENTS_MAX {
        let Some((shard, backend)) = next_place(context, &record, &refused)? else {
            return Ok(());
        };
        if let Err(error) = store_shard(context, &stripe, shard, backend).await {
            tracing::warn!(shard, %backend, %error, "a lost shard could not be stored; another backend is chosen");
            refused.insert(backend);
            continue;
        }
        match offer(context, &record, shard, backend).await? {
            Some(changed) => record = changed,
            None => return Ok(()),
        }
        tracing::info!(datafile = %record.datafile, shard, %backend, "stored a lost shard again from the local copy");
    }
    Err(StoreAgainError::NoBackend)
}

/// Chooses a lost shard and its backend: its former one if possible, or else one with few shards of this record.
/// Returns `None` if no shard is needed.
fn next_place(
    context: &TransferContext,
    record: &EncodingRecord,
    refused: &BTreeSet<BackendId>,
) -> Result<Option<(u32, BackendId)>, StoreAgainError> {
    let backends = &context.backends;
    let is_lost =
        |shard: &Shard| shard.state != ShardState::Stored || backends.site(shard.backend).is_none();
    let readable = record
        .shards
        .iter()
        .filter(|shard| !is_lost(shard) && backends.living_site(shard.backend).is_some());
    if readable.count() >= record.geometry.data() || !record.shards.iter().any(is_lost) {
        return Ok(None);
    }
    let mut candidates = backends.candidates(refused);
    candidates.retain(|candidate| candidate.free_bytes > record.shard_bytes);
    let lost = (0u32..)
        .zip(&record.shards)
        .filter(|(_, shard)| is_lost(shard) && shard.hash != ShardHash::UNKNOWN);
    let places = lost.flat_map(|(index, shard)| {
        candidates.iter().filter_map(move |to| {
            let stays = shard.backend == to.backend;
            let there = record
                .shards
                .iter()
                .filter(|other| other.backend == to.backend);
            let others = there.count() - usize::from(stays);
            let rank = (!stays, others, Reverse(to.free_bytes));
            (others < record.geometry.parity()).then_some((rank, (index, to.backend)))
        })
    });
    let (_, place) = places.min().ok_or(StoreAgainError::NoBackend)?;
    Ok(Some(place))
}

/// Stores all pieces of a shard. A backend keeps the pieces that it has, and replaces those that it finds damaged.
async fn store_shard(
    context: &TransferContext,
    stripe: &Arc<ReproducedStripe>,
    shard: u32,
    backend: BackendId,
) -> Result<(), TransferError> {
    let client = context.backends.client(backend).await;
    let client = &client.ok_or_else(|| MetadError::NotFound(format!("backend {backend}")))?;
    let store = |row: u32| async move {
        let stripe = Arc::clone(stripe);
        let piece = spawn_blocking(move || stripe.row(row))
            .await??
            .swap_remove(shard as usize);
        let key = piece.header.key().to_bytes();
        let bytes = piece.value.len();
        let stored = client.set_as(Class::Push, &key, piece.value).await;
        stored.map_err(|error| TransferError::Backends(error.to_string()))?;
        qsfs_metrics::transferred("shards", "write", bytes);
        context.backends.note_stored(backend, bytes as u64);
        Ok::<_, TransferError>(())
    };
    stream::iter(0..stripe.rows())
        .map(store)
        .buffer_unordered(PIECES_AT_ONCE)
        .try_collect()
        .await
}

/// Offers a shard, and waits until it is recorded. Returns the new record, or `None` if the stripe was released.
async fn offer(
    context: &TransferContext,
    record: &EncodingRecord,
    shard: u32,
    backend: BackendId,
) -> Result<Option<EncodingRecord>, StoreAgainError> {
    let deadline = Instant::now() + RECORDED_WITHIN;
    let mut offered = context.cluster.offer_shard(record, shard, backend).await;
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let records = context
            .cluster
            .records(record.volume, &[record.datafile])
            .await?;
        let now = records.into_iter().find(|now| now.salt == record.salt);
        let place = now.as_ref().and_then(|now| now.shards.get(shard as usize));
        // The offer is also refused if a running rebuild has found the pieces first.
        if place.is_none_or(|place| {
            place.state == ShardState::Stored && *place != record.shards[shard as usize]
        }) {
            return Ok(now);
        }
        let is_late = Instant::now() >= deadline;
        match offered {
            Err(MetadError::Busy(_)) if !is_late => {
                offered = context.cluster.offer_shard(record, shard, backend).await
            }
            Err(error) => return Err(error.into()),
            Ok(()) if is_late => return Err(StoreAgainError::NotRecorded(backend)),
            Ok(()) => {}
        }
    }
}
