//! Tells the tail whether earlier pushes may still be below their policy. The push only counts such datafiles, and does
//! not learn of their repair.

use crate::push::transfer::TransferContext;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The least time between two questions to metad.
const ASK_EVERY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct RepairWatch {
    /// The count of the push when metad last knew of no datafile below the policy.
    repaired: Arc<AtomicUsize>,
    asked_at: Option<Instant>,
}

impl RepairWatch {
    pub(super) fn is_pending(&self, below_policy: usize) -> bool {
        below_policy > self.repaired.load(Ordering::Relaxed)
    }

    /// Asks metad in the background, because an `fsync` may wait for the tail.
    pub(super) fn ask(&mut self, context: &TransferContext, below_policy: usize) {
        if self.asked_at.is_some_and(|at| at.elapsed() < ASK_EVERY) {
            return;
        }
        self.asked_at = Some(Instant::now());
        let cluster = Arc::clone(&context.cluster);
        let id = context.volume;
        let repaired = Arc::clone(&self.repaired);
        tokio::spawn(tokio::time::timeout(ASK_EVERY, async move {
            if let Ok(volume) = cluster.volume_by_id(id).await
                && let Ok(standing) = cluster.policy_standing(&volume.name).await
                && standing.below_policy == 0
                && !standing.counting
            {
                repaired.fetch_max(below_policy, Ordering::Relaxed);
            }
        }));
    }
}
