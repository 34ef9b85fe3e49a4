//! Lets a node of a cluster with two homes detect that the other home has taken the cluster over.
//!
//! A takeover starts the cluster again from the copy at the second home. The former main home knows nothing of that,
//! and its single voter would lead a second cluster. So a node asks its peers when it starts, and whenever it has no
//! contact with them. The newer start wins: the node marks its log and state as given up, and joins again as it does
//! after damage ([`super::rejoin`]).

use super::copies;
use crate::node::consensus::Consensus;
use crate::node::datadir::{DataDir, NodeFile};
use crate::node::elections::election::LeaderContact;
use crate::node::peers::network::Network;
use crate::node::{Core, NodeError};
use crate::state::kv::KvError;
use qsfs_proto::api::Role;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::client::{MetadClient, Timing};
use qsfs_proto::internal::IN_MEMORY_LIFE;
use qsfs_proto::ticks::next_tick;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_random;
use std::path::Path;
use std::time::Duration;

/// The reason with which a node marks its directory after a takeover.
const SUPERSEDED: &str = "another home has taken the cluster over";
/// How long the peers have to answer on a fast network. The start of the main home waits this long for a second home
/// that is off.
const ASK_DEADLINE: Duration = Duration::from_secs(5);
/// Pause between two questions.
const ASK_PAUSE: Duration = Duration::from_secs(2);
/// A node that does not lead asks when it has not heard its leader for this long.
const LEADER_SILENCE: Duration = Duration::from_secs(5);

/// Whether the node in this directory has stood down, and joins again at its next start.
pub fn has_stood_down(data: &Path) -> bool {
    DataDir::has_mark(data, SUPERSEDED)
}

/// Looks for a newer start of the cluster at the peers of a node.
pub(crate) struct TakeoverWatch<'a> {
    pub(crate) core: &'a Core,
    pub(crate) dir: &'a DataDir,
    pub(crate) node: &'a NodeFile,
    pub(crate) authority: CertificateAuthority,
}

impl TakeoverWatch<'_> {
    /// Fails after a takeover. Call this before the node answers anybody.
    pub(crate) async fn check_at_start(&self) -> Result<(), NodeError> {
        let membership = self.core.raft.metrics().borrow().membership_config.clone();
        let votes = membership.voter_ids().any(|id| id == self.node.id.0);
        // The membership is known at once, while the state may still be replayed from the log.
        match votes && membership.membership().learner_ids().next().is_some() {
            true => self.check().await,
            false => Ok(()),
        }
    }

    /// Returns the error with which the node must end after a takeover.
    pub(crate) async fn until_taken_over(
        &self,
        consensus: &Consensus,
        leader_contact: &LeaderContact,
    ) -> NodeError {
        loop {
            next_tick(ASK_PAUSE).await;
            if is_cut_off(consensus, &self.core.network, leader_contact)
                && let Err(error) = self.check().await
            {
                return error;
            }
        }
    }

    async fn check(&self) -> Result<(), NodeError> {
        let peers_s = self.newest_start_of_peers_s().await;
        let own = self
            .core
            .machine
            .read(|state| Ok::<_, KvError>((state.copies()?, state.restarted_at_s()?)));
        // With three homes, a single node that was recovered has no say over the majority.
        if !own.is_ok_and(|(copies, own_s)| !copies.is_empty() && peers_s > Some(own_s)) {
            return Ok(());
        }
        tracing::warn!("{SUPERSEDED}; this metad stands down, and joins again");
        self.dir.begin_renewal(SUPERSEDED)?;
        Err(NodeError::Removed {
            name: self.node.name.clone(),
        })
    }

    /// Returns when the cluster of a peer last started again, in seconds since the epoch, if a peer answers.
    async fn newest_start_of_peers_s(&self) -> Option<u64> {
        let subject = format!("metad-{}", self.node.id);
        let admin = self
            .authority
            .issue_for(Role::Admin, &subject, IN_MEMORY_LIFE)
            .ok()?;
        let timing = Timing {
            read: ASK_DEADLINE,
            backoff: ASK_PAUSE / 4,
            backoff_max: ASK_PAUSE,
            ..Timing::default()
        };
        let own = ClientId::from_bytes(os_random());
        let client = MetadClient::with_timing(self.dir.peers().ok()?, &admin, own, timing).ok()?;
        client.stale().homes().await.ok()?;
        Some(client.began_anew())
    }
}

/// Whether the cluster has two homes, and this node has no contact with the other one.
fn is_cut_off(consensus: &Consensus, network: &Network, leader_contact: &LeaderContact) -> bool {
    match consensus.leads() {
        true => copies::is_any_silent(consensus, network),
        false => leader_contact.silence() > LEADER_SILENCE && !copies::ids(consensus).is_empty(),
    }
}
