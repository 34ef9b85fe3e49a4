//! Makes openraft offer heartbeats when a follower needs one. `heartbeats` decides what is sent.
//!
//! openraft's own timer ticks at a fixed rate on every node, although only the leader needs it, and an idle leader only
//! every 384 ms. That timer cannot be stopped, so it runs as slowly as openraft allows.

use super::heartbeats::{BEAT_EVERY, OFFER_EVERY, OFFER_TIME};
use super::network::Network;
use crate::raft::Raft;
use openraft::{Config, ServerState};
use qsfs_proto::ticks::sleep_at_most;
use std::sync::Arc;

/// The settings of openraft for a node on which [`run`] runs.
pub(crate) fn raft_config() -> Arc<Config> {
    let mut config = Arc::unwrap_or_clone(crate::raft::config());
    config.heartbeat_interval = config.election_timeout_min - 1;
    // A sole voter would elect itself before it has asked its peers and its witnesses.
    config.enable_elect = false;
    Arc::new(config)
}

/// Runs until Raft stops.
pub(crate) async fn run(raft: Raft, network: Network) {
    raft.runtime_config().heartbeat(false);
    let mut server = raft.server_metrics();
    loop {
        let leading = server.wait_for(|now| now.state == ServerState::Leader);
        let followers: Vec<u64> = match leading.await {
            Ok(now) => {
                let nodes = now.membership_config.nodes().map(|(id, _)| *id);
                nodes.filter(|id| *id != now.id).collect()
            }
            Err(_) => return,
        };
        let pause = || {
            let pauses = followers.iter().map(|id| network.next_offer_in(*id));
            pauses.min().unwrap_or(BEAT_EVERY)
        };
        sleep_at_most(pause()).await;
        if raft.trigger().heartbeat().await.is_err() {
            return;
        }
        // The next pause depends on what the offer has sent.
        let all_sent = async {
            while pause() <= OFFER_EVERY {
                network.until_sent().await;
            }
        };
        let _ = tokio::time::timeout(OFFER_TIME, all_sent).await;
    }
}
