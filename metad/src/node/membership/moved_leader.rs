//! Lets a leader hand over when its machine loses the address at which the cluster knows it.
//!
//! Such a leader still reaches its followers, so they elect no other. But no client reaches it, not even the one that
//! would record its new address.

use super::members;
use crate::node::Core;
use crate::node::consensus::Consensus;
use qsfs_proto::ticks::next_idle_tick;
use qsfs_zstor::id::MetadId;
use std::convert::Infallible;
use std::net::SocketAddr;

/// Runs until it is dropped.
pub(crate) async fn watch(core: &Core, consensus: &Consensus, own: MetadId) -> Infallible {
    // An address that was never local belongs to a router, and may work.
    let mut once_local = None;
    loop {
        next_idle_tick().await;
        let membership = core.raft.metrics().borrow().membership_config.clone();
        let node = membership.membership().get_node(&own.0);
        let Some(address) = node.and_then(|node| node.addr.parse::<SocketAddr>().ok()) else {
            continue;
        };
        if !qsfs_link::has_lost_address(address) {
            once_local = Some(address);
        } else if once_local == Some(address) && consensus.leads() {
            let successor = membership
                .voter_ids()
                .map(MetadId)
                .find(|id| *id != own && core.network.is_responsive(*id, members::HEALTHY_WITHIN));
            if let Some(successor) = successor {
                tracing::warn!(%address, "this machine has lost its address; run `qsfs metad set-address`");
                if let Err(error) =
                    members::transfer(consensus, (&core.network, &core.log), successor).await
                {
                    tracing::warn!(%error, "no other metad has taken the leadership yet");
                }
            }
        }
    }
}
