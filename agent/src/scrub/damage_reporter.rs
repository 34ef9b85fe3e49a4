//! Reports damage to metad that the storage engine found by itself, without waiting for the next scrub.
//!
//! Invariants: a piece is read again before it is reported, because the damaged value may be an old one that is not in
//! use; the same damage is reported once; a report that fails is repeated later.

use crate::backends::store::{BackendStore, DamagedPiece};
use crate::jobs::ShardKey;
use crate::jobs::source_shards::verify_value;
use crate::metad::MetadApi;
use crate::scrub::orphans::{ShardClaim, claim};
use qsfs_proto::api::{ClusterSettings, MetadError, ShardReport};
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::codec::Stripe;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::piece::PieceKey;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Maximum number of damaged places remembered. Further damage is left to scrubs.
const REPORTED_MAX: usize = 65_536;
/// Maximum number of damaged pieces checked per backend and heartbeat.
const CHECKED_MAX: usize = 64;

/// Task that reports damage on all backends of the agent.
pub(crate) struct DamageReporter {
    pub(crate) cluster: Arc<dyn MetadApi>,
    pub(crate) stores: BTreeMap<BackendId, Arc<dyn BackendStore>>,
    pub(crate) settings: watch::Receiver<Option<ClusterSettings>>,
    pub(crate) shutdown: CancellationToken,
}

impl DamageReporter {
    /// Checks all backends every two heartbeats until shutdown.
    pub(crate) async fn run(self) {
        let mut reported: BTreeSet<(BackendId, DamagedPiece)> = BTreeSet::new();
        let shutdown = self.shutdown.clone();
        loop {
            let pause_ms = self
                .settings
                .borrow()
                .as_ref()
                .map_or(1_000, |settings| settings.heartbeat_ms.max(50));
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = next_tick(Duration::from_millis(pause_ms) * 2) => {}
            }
            for (backend, store) in &self.stores {
                let mut news: Vec<DamagedPiece> = store.damaged().await;
                news.retain(|damaged| !reported.contains(&(*backend, damaged.clone())));
                news.truncate(CHECKED_MAX.min(REPORTED_MAX.saturating_sub(reported.len())));
                for damaged in news {
                    match self.report(*backend, store, &damaged).await {
                        Ok(()) => drop(reported.insert((*backend, damaged))),
                        Err(error) => {
                            tracing::debug!(%backend, %error, "cannot report damage yet");
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Reads a damaged piece again, and reports it if it is in use and still damaged.
    async fn report(
        &self,
        backend: BackendId,
        store: &Arc<dyn BackendStore>,
        damaged: &DamagedPiece,
    ) -> Result<(), MetadError> {
        let Some(piece) = PieceKey::from_bytes(&damaged.key) else {
            return Ok(());
        };
        let key = ShardKey {
            volume: piece.volume,
            datafile: piece.datafile,
            salt: piece.salt,
            shard: piece.shard,
        };
        let records = self
            .cluster
            .records(piece.volume, &[piece.datafile])
            .await?;
        let Some(record) = records
            .into_iter()
            .find(|record| claim(&key, backend, Some(record), false) == ShardClaim::Here)
        else {
            return Ok(());
        };
        let Ok(stripe) = Stripe::of(&record) else {
            return Ok(());
        };
        let read = verify_value(
            store.get(&damaged.key).await,
            &stripe,
            piece.shard,
            piece.piece,
        );
        let Some(state) = read.err().and_then(|problem| problem.finding()) else {
            return Ok(());
        };
        tracing::warn!(
            %backend,
            volume = %piece.volume,
            datafile = %piece.datafile,
            shard = piece.shard,
            place = damaged.place,
            "backend found a damaged piece"
        );
        let report = ShardReport {
            volume: piece.volume,
            datafile: piece.datafile,
            shard: piece.shard,
            backend,
            state,
            by_scrub: false,
        };
        self.cluster.report_shards(vec![report]).await
    }
}
