//! Keeps the saved records current while metad re-encodes datafiles to the geometry of the policy.
//!
//! A backup of metad from before the re-encoding refers to shards that have been deleted. For evicted datafiles, only
//! the saved records then say where the new shards are. This module makes no calls to metad while all saved records
//! have the geometry of the policy.

use crate::push::transfer::TransferContext;
use crate::session::mount::Mount;
use qsfs_proto::ticks::{next_idle_tick, next_tick};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

/// The number of records that are requested at once. metad re-encodes the oldest datafiles first.
const BATCH: usize = 32;
/// The pause while there is nothing to do. Each look wakes several threads.
const IDLE_PAUSE: Duration = Duration::from_secs(8);
/// The pause while records change.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The upper limit of the pause. It is far less than the default time for which replaced shards are kept.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Polls metad for the records of re-encoded datafiles and saves them. Runs until the future is dropped.
pub(in crate::session) async fn run(context: TransferContext, mount: Arc<Mount>) {
    // Until they are verified, the records of a restored metad are older than the saved records.
    let is_in_doubt =
        || !mount.cache.may_evict() || mount.store.catalog().unverified().is_pending();
    let mut pause = PAUSE_MIN;
    loop {
        next_tick(pause).await;
        let geometry = context.policy().geometry;
        let outdated =
            block_in_place(|| context.saved_records.with_other_geometry(geometry, BATCH));
        if outdated.is_empty() || is_in_doubt() {
            pause = PAUSE_MIN;
            // A new policy is the usual reason for outdated records, so it ends the pause.
            let since = Instant::now();
            while outdated.is_empty()
                && since.elapsed() < IDLE_PAUSE
                && context.policy().geometry == geometry
            {
                next_idle_tick().await;
            }
            continue;
        }
        pause = (pause * 5 / 4).clamp(PAUSE_MIN, PAUSE_MAX);
        let Ok(records) = context.cluster.records(context.volume, &outdated).await else {
            continue;
        };
        if is_in_doubt() {
            continue;
        }
        match block_in_place(|| context.saved_records.update(&outdated, records)) {
            Ok(0) => {}
            Ok(BATCH) => pause = Duration::ZERO,
            Ok(_) => pause = PAUSE_MIN,
            Err(error) => tracing::warn!(%error, "cannot save the records of re-encoded datafiles"),
        }
    }
}
