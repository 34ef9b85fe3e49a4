//! An upper bound on the age of the local state, for stale reads and watches.
//!
//! Every second the node asks the leader for the commit index, which the leader returns after a majority has confirmed that it leads. Once
//! that index is applied here, this node was up to date at the moment *before it asked*. The bound depends on this node's clock alone:
//! neither a deposed leader nor a delayed message can make it too small.
//!
//! The request carries the node's report about itself, and on the leader this task also computes the cluster's feature level.

use super::network::Network;
use super::node_info::cluster_level;
use crate::node::consensus::Consensus;
use parking_lot::Mutex;
use qsfs_zstor::id::MetadId;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Time between two requests.
const INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for an answer, and again for its index to be applied.
const TIMEOUT: Duration = Duration::from_secs(3);

/// When this node was last known to be up to date. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Staleness {
    at: Arc<Mutex<Option<Instant>>>,
}

impl Staleness {
    /// Maximum age of the local state; `None` if the node has not been up to date since it was started.
    pub fn age(&self) -> Option<Duration> {
        (*self.at.lock()).map(|at| at.elapsed())
    }

    pub(crate) fn record_up_to_date(&self, asked: Instant) {
        let mut at = self.at.lock();
        *at = (*at).max(Some(asked));
    }
}

/// Sends requests until `stop`.
pub(crate) async fn run(
    consensus: Consensus,
    network: Network,
    fresh: Staleness,
    stop: CancellationToken,
) {
    loop {
        let asked = Instant::now();
        if consensus.leads() {
            let rows = consensus.machine().read(|state| state.members());
            let members = rows.unwrap_or_default();
            let levels = members.iter().map(|row| network.info_of(row.id));
            // A member that is down must not block commands of a level that its log already needs.
            let in_use = consensus.machine().read(|state| state.level_in_use()).ok();
            let level =
                cluster_level(levels.map(|info| info.map(|info| info.feature_level).or(in_use)));
            consensus.set_cluster_level(level);
        }
        if let Ok(Some(index)) = timeout(TIMEOUT, commit_index(&consensus, &network)).await {
            let mut applied = consensus.machine().applied_index();
            let reached = timeout(TIMEOUT, applied.wait_for(|applied| *applied >= index));
            if matches!(reached.await, Ok(Ok(_))) {
                fresh.record_up_to_date(asked);
            }
        }
        tokio::select! {
            () = sleep(INTERVAL) => {}
            () = stop.cancelled() => return,
        }
    }
}

/// The commit index of the cluster, confirmed by a majority.
async fn commit_index(consensus: &Consensus, network: &Network) -> Option<u64> {
    if consensus.leads() {
        return consensus.barrier().await.ok();
    }
    let (leader, address) = {
        let metrics = consensus.raft().metrics();
        let metrics = metrics.borrow();
        let leader = metrics.current_leader?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        (leader, node.addr.clone())
    };
    let clock_ms = consensus.machine().environment().clock.now_ms();
    network.update_own_info(|info| info.clock_ms = clock_ms);
    let asked = network.read_index(MetadId(leader), &address, TIMEOUT);
    asked.await.ok()
}
