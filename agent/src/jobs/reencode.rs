//! Encodes a stored object in another geometry, without its key.
//!
//! The data shards are copied into a temporary file and checked against the hashes of the record. Every row of the new stripe is then
//! computed from that file, and the pieces for this agent's backends are stored. Only one row is in memory at a time.

use super::source_shards::SourceShards;
use crate::backends::store::BackendStores;
use anyhow::Result;
use qsfs_proto::api::AgentReport;
use qsfs_zstor::codec::{ShardHashes, ShardRebuilder, Stripe, StripeEncoder};
use qsfs_zstor::id::ShardHash;
use qsfs_zstor::piece::PIECE_HEADER_BYTES;
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use tokio::task::spawn_blocking;

/// Carries out the order, and returns the answer to it.
pub(super) async fn run(
    stores: &BackendStores,
    spool_dir: &Path,
    from: &EncodingRecord,
    to: &EncodingRecord,
) -> AgentReport {
    let working = async {
        let spool = Arc::new(tempfile::tempfile_in(spool_dir)?);
        for shard in 0..u32::try_from(from.geometry.data())? {
            copy_shard(stores, from, shard, &spool).await?;
        }
        store_shards(stores, to, &spool).await
    };
    let (hashes, error) = match working.await {
        Ok(hashes) => (hashes, None),
        Err(error) => (Vec::new(), Some(format!("{error:#}"))),
    };
    AgentReport::Reencoded {
        salt: to.salt,
        hashes,
        error,
    }
}

async fn copy_shard(
    stores: &BackendStores,
    record: &EncodingRecord,
    shard: u32,
    spool: &Arc<File>,
) -> Result<()> {
    let mut rebuilder = ShardRebuilder::new(record, shard)?;
    let stripe = *rebuilder.stripe();
    let sources = SourceShards::new(record, stripe, shard, stores);
    if record.shards[shard as usize].state != ShardState::Stored {
        sources.exclude(shard);
    }
    for row in 0..rebuilder.rows() {
        let payloads = match sources.fetch_own(row).await {
            Some(own) => own,
            None => sources.fetch_row(row).await.map_err(anyhow::Error::msg)?,
        };
        let spool = Arc::clone(spool);
        let copy = move || {
            let present: Vec<_> = payloads
                .iter()
                .map(|(shard, payload)| (*shard, &payload[..]))
                .collect();
            let piece = rebuilder.rebuild_row(row, &present)?;
            let offset = stripe.layout().piece_offset(shard as usize, row);
            spool.write_all_at(&piece.value[PIECE_HEADER_BYTES..], offset)?;
            anyhow::Ok(rebuilder)
        };
        rebuilder = spawn_blocking(copy).await??;
    }
    Ok(rebuilder.verify()?)
}

async fn store_shards(
    stores: &BackendStores,
    record: &EncodingRecord,
    spool: &Arc<File>,
) -> Result<Vec<ShardHash>> {
    let encoder = Arc::new(StripeEncoder::new(Stripe::of(record)?));
    let mut hashes = ShardHashes::new(encoder.stripe());
    // metad relies on this agent for all backends that it lists for it, also for one that an interrupted attach has not opened.
    let listed = stores.listed();
    let agent = listed
        .iter()
        .find(|backend| stores.own(backend.id).is_some())
        .map(|backend| backend.agent);
    let is_elsewhere = |id| {
        agent.is_some()
            && listed
                .iter()
                .any(|backend| backend.id == id && Some(backend.agent) != agent)
    };
    let targets: Vec<_> = record
        .shards
        .iter()
        .map(|shard| stores.own(shard.backend))
        .collect();
    for (shard, target) in record.shards.iter().zip(&targets) {
        anyhow::ensure!(
            target.is_some() || is_elsewhere(shard.backend),
            "backend {} is not open",
            shard.backend
        );
    }
    for row in 0..encoder.rows() {
        let (encoder, spool) = (Arc::clone(&encoder), Arc::clone(spool));
        let encode =
            move || encoder.encode_row(row, |offset, buffer| spool.read_exact_at(buffer, offset));
        for (piece, target) in spawn_blocking(encode).await??.into_iter().zip(&targets) {
            hashes.add(&piece.header);
            if let Some(store) = target {
                store
                    .set(&piece.header.key().to_bytes(), piece.value)
                    .await?;
            }
        }
    }
    Ok(hashes.all().expect("all rows were encoded"))
}
