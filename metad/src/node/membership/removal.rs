//! Lets a node detect that it was removed from the cluster, so that it stops instead of asking for votes forever.
//!
//! A node that was offline during its removal is sent nothing any more. But it asks for votes, and the others refuse
//! with [`removed_message`]. It believes them when both are true:
//!
//! - A majority of the other voters says so. A single one may belong to a cluster that was recovered from one survivor
//!   (`qsfs metad recover`), which has no say over a remaining majority.
//! - No leader has been heard for a while. Between the removal of the member's row and of its vote, the others may
//!   still need that vote.

use crate::node::Core;
use crate::node::elections::election::LeaderContact;
use parking_lot::Mutex;
use qsfs_proto::raft::RaftCallError;
use qsfs_proto::ticks::next_idle_tick;
use qsfs_zstor::id::MetadId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Silence after which removal notices are believed. A leader sends every 300 ms, and a new one is elected within a
/// second or two.
const LEADER_SILENCE: Duration = Duration::from_secs(5);

/// The text with which a removed node is refused. The removed node recognises the refusal by this text, which is
/// therefore part of the protocol between metads.
pub(crate) fn removed_message(of: MetadId) -> String {
    format!("metad {of} was removed from the cluster")
}

/// Peers that refused a request because this node was removed, and when. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct RemovalNotices(Arc<Mutex<BTreeMap<u64, Instant>>>);

impl RemovalNotices {
    /// Records a refusal by a peer. Returns whether the reason was the removal of node `own`.
    pub(crate) fn record(&self, by: u64, own: u64, refusal: &RaftCallError) -> bool {
        let removed = refusal
            .to_string()
            .ends_with(&removed_message(MetadId(own)));
        if removed {
            self.0.lock().insert(by, Instant::now());
        }
        removed
    }

    /// Whether a majority of `others` sent a recent notice.
    fn are_majority(&self, others: &BTreeSet<u64>) -> bool {
        let removal_notices = self.0.lock();
        let fresh = |peer: &&u64| {
            removal_notices
                .get(peer)
                .is_some_and(|at| at.elapsed() < LEADER_SILENCE)
        };
        others.iter().filter(fresh).count() * 2 > others.len()
    }
}

/// Returns when this node is certain to have been removed.
pub(crate) async fn wait_until_removed(core: &Core, leader_contact: &LeaderContact, own: MetadId) {
    loop {
        next_idle_tick().await;
        if leader_contact.silence() < LEADER_SILENCE {
            continue;
        }
        let metrics = core.raft.metrics().borrow().clone();
        let voters = metrics.membership_config.membership().voter_ids();
        let mut others: BTreeSet<u64> = voters.collect();
        let votes = others.remove(&own.0);
        // A node that has applied its own removal asks for no votes. A read error is ignored here; corrupt state is
        // detected elsewhere.
        let knows = || core.machine.read(|state| state.was_removed(own));
        if core.network.removal_notices().are_majority(&others)
            || (!votes && knows().unwrap_or(false))
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{LEADER_SILENCE, RemovalNotices, removed_message};
    use qsfs_proto::raft::RaftCallError;
    use qsfs_zstor::id::MetadId;
    use std::collections::BTreeSet;

    #[tokio::test(start_paused = true)]
    async fn one_peer_alone_is_not_believed_nor_what_was_said_long_ago() {
        let removal_notices = RemovalNotices::default();
        let others = BTreeSet::from([1, 2]);
        let refused = |reason: String| RaftCallError::Refused {
            target: MetadId(1),
            address: "a:1".into(),
            reason,
        };
        let removed = refused(removed_message(MetadId(3)));
        removal_notices.record(1, 3, &removed);
        removal_notices.record(2, 3, &refused(removed_message(MetadId(13))));
        removal_notices.record(2, 3, &refused("busy".into()));
        assert!(!removal_notices.are_majority(&others));
        assert!(removal_notices.are_majority(&BTreeSet::from([1])));
        assert!(!removal_notices.are_majority(&BTreeSet::new()));
        removal_notices.record(2, 3, &removed);
        assert!(removal_notices.are_majority(&others));
        tokio::time::advance(LEADER_SILENCE).await;
        assert!(!removal_notices.are_majority(&others));
    }
}
