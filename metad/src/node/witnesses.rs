//! Keeps a node that has gone back in time, as after the restore of an image, from committing or deleting anything.
//!
//! Raft assumes that a log never shrinks. So the data disks and the other nodes remember how far the log has come, and
//! a voter gives no vote to a log that is shorter than that, not even to its own. A sole voter then has no leader.
//!
//! - `position`: a place in the history, and whether this node has it
//! - `inquiry`: asks the witnesses at the start, and tells the owner what to do
//! - `disks`: the leader judges and renews the positions on the disks, which also shows a disk that has gone back
//! - `kept_copies`: finds the shards without a record that such a disk lacks
//! - `went_back`: the objection of a witness, and the file that keeps it
//!
//! An objection only stops the node. It deletes and replaces nothing, and a new start of the cluster ends it.

pub(crate) mod disks;
pub(crate) mod inquiry;
pub(crate) mod kept_copies;
pub(crate) mod position;
pub(crate) mod went_back;

use crate::raft::LogId;
use openraft::{BasicNode, RaftMetrics};
use parking_lot::Mutex;
use position::PositionKey;
use qsfs_proto::status::Finding;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, watch};
use went_back::Objection;

/// What this node has heard from the witnesses. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Witnesses {
    heard: watch::Sender<Testimony>,
    /// The peers whose history this node has compared with its own since it last lost contact with them.
    compared: Arc<Mutex<BTreeSet<u64>>>,
    key: Arc<OnceLock<PositionKey>>,
    /// Wakes the check of `kept_copies`.
    pub(crate) copies_due: Arc<Notify>,
    metrics: Arc<OnceLock<watch::Receiver<RaftMetrics<u64, BasicNode>>>>,
}

#[derive(Debug, Clone, Default)]
struct Testimony {
    /// Whether the node has just started, and still waits for the witnesses.
    is_awaited: bool,
    objection: Option<Objection>,
    /// Set once the objection proves that the voters have gone back, as opposed to this one having been off.
    finding: Option<Finding>,
}

impl Witnesses {
    /// Whether this node may help to elect a leader whose log ends with this entry.
    pub(crate) fn allow_leader_with(&self, last: Option<LogId>) -> bool {
        let heard = self.heard.borrow();
        let mut objections = heard.objection.iter();
        !heard.is_awaited && objections.all(|objection| objection.is_met_by(last))
    }

    /// Notes what a witness has seen beyond this node's history. The objection that reaches furthest stays.
    pub(crate) fn object(&self, new: Objection) {
        self.heard.send_modify(|heard| {
            heard.objection = Some(match heard.objection.take() {
                Some(former) => former.join(new),
                None => new,
            });
        });
    }

    /// The finding for the status, if the voters have gone back.
    pub(crate) fn finding(&self) -> Option<Finding> {
        self.heard.borrow().finding.clone()
    }

    pub(crate) fn is_compared(&self, peer: u64) -> bool {
        self.compared.lock().contains(&peer)
    }

    pub(crate) fn set_compared(&self, peer: u64, is_compared: bool) {
        let mut compared = self.compared.lock();
        match is_compared {
            true => compared.insert(peer),
            false => compared.remove(&peer),
        };
    }

    /// Gives the node the key that seals positions. It is derived from the key of the authority.
    pub(crate) fn set_key(&self, authority_key: &str) {
        self.key.get_or_init(|| PositionKey::derive(authority_key));
    }

    /// Whether the newest membership in the log has further voters. It counts even before it is applied.
    fn needs_other_votes(&self) -> bool {
        let mut metrics = self.metrics.get().into_iter();
        metrics.any(|metrics| metrics.borrow().membership_config.voter_ids().count() > 1)
    }

    fn objection(&self) -> Option<Objection> {
        self.heard.borrow().objection.clone()
    }
}
