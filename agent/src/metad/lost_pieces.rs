//! Decides which pieces a writer may add without the lease: those that the cluster has lost and cannot rebuild.
//!
//! `qsfs fsck --repair --from` stores them. Taking the lease for that would strand what a stopped mount has not pushed.

use qsfs_proto::api::{Intent, MetadError, Verdict};
use qsfs_proto::client::MetadClient;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::ShardHash;
use qsfs_zstor::piece::PieceKey;
use qsfs_zstor::record::{Shard, ShardState};

/// Whether the piece belongs to a lost shard of an unreadable datafile, and the record can verify that shard.
pub(crate) async fn is_lost(metad: &MetadClient, key: PieceKey) -> Result<bool, MetadError> {
    let records = metad.records(key.volume, &[key.datafile]).await?;
    let Some(record) = records.iter().find(|record| record.salt == key.salt) else {
        return Ok(false);
    };
    let backends = metad.backends().await?;
    let verdict = |shard: &Shard| {
        let backend = backends.iter().find(|backend| backend.id == shard.backend);
        backend
            .filter(|backend| shard.state == ShardState::Stored && backend.intent != Intent::Retire)
            .map_or(Verdict::Lost, |backend| backend.verdict)
    };
    let readable = record
        .shards
        .iter()
        .filter(|shard| matches!(verdict(shard), Verdict::Up | Verdict::Suspect));
    let shard = record.shards.get(key.shard as usize);
    Ok(readable.count() < record.geometry.data()
        && shard.is_some_and(|shard| {
            verdict(shard) == Verdict::Lost && shard.hash != ShardHash::UNKNOWN
        })
        && Stripe::of(record).is_ok_and(|stripe| key.piece < stripe.layout().pieces_per_shard()))
}
