//! Makes openraft offer heartbeats when a follower needs one. `heartbeats` decides what is sent.
//!
//! openraft's own timer ticks at a fixed rate on every node, although only the leader needs it, and an idle leader only
//! three times a second. That timer cannot be stopped, so it runs as slowly as openraft allows.

use super::heartbeats::{BEAT_EVERY, OFFER_TIME};
use super::network::Network;
use crate::raft::Raft;
use openraft::{Config, ServerState};
use std::sync::Arc;

/// The settings of openraft for a node on which [`run`] runs.
pub(crate) fn raft_config() -> Arc<Config> {
    let mut config = Arc::unwrap_or_clone(crate::raft::config());
    config.heartbeat_interval = config.election_timeout_min - 1;
    Arc::new(config)
}

/// Runs until Raft stops.
pub(crate) async fn run(raft: Raft, network: Network) {
    raft.runtime_config().heartbeat(false);
    let mut server = raft.server_metrics();
    loop {
        let pause = match server
            .wait_for(|now| now.state == ServerState::Leader)
            .await
        {
            Ok(now) => {
                let followers = now
                    .membership_config
                    .nodes()
                    .filter(|(id, _)| **id != now.id);
                followers.map(|(id, _)| network.next_offer_in(*id)).min()
            }
            Err(_) => return,
        };
        tokio::time::sleep(pause.unwrap_or(BEAT_EVERY)).await;
        if raft.trigger().heartbeat().await.is_err() {
            return;
        }
        // The next pause depends on what the offer has sent.
        tokio::time::sleep(OFFER_TIME).await;
    }
}
