//! What the leader owes to the node of a second home, which keeps a copy and may take the cluster over.
//!
//! The main home never depends on that node. But while the node answers, it gets each push before the writer is told,
//! and while it is silent, nothing is deleted that a takeover may have continued from.

use super::members::{CAUGHT_UP_ENTRIES, HEALTHY_WITHIN};
use crate::node::consensus::Consensus;
use crate::node::peers::network::Network;
use qsfs_zstor::id::MetadId;
use std::time::Duration;

/// Longest wait for a copy on a fast network. A copy that has just failed delays commits until it counts as silent.
const COPY_WAIT_MAX: Duration = Duration::from_secs(2);

/// The ids of the members that keep a copy. A read error stops the node elsewhere.
pub(crate) fn ids(consensus: &Consensus) -> Vec<MetadId> {
    let copies = consensus.machine().read(|state| state.copies());
    copies.iter().flatten().map(|copy| copy.id).collect()
}

/// Whether a node that keeps a copy does not answer, so that it may have taken over behind a broken link.
pub(crate) fn is_any_silent(consensus: &Consensus, network: &Network) -> bool {
    let is_silent = |id: MetadId| !network.is_responsive(id, HEALTHY_WITHIN);
    ids(consensus).into_iter().any(is_silent)
}

/// Waits until the copies that answer and are not far behind have stored all that is in the log now.
pub(crate) async fn wait_until_copied(consensus: &Consensus, network: &Network) {
    let mut copies = ids(consensus);
    copies.retain(|id| network.is_responsive(*id, HEALTHY_WITHIN));
    if copies.is_empty() {
        return;
    }
    let wanted = *consensus.machine().applied_index().borrow();
    let mut metrics = consensus.raft().data_metrics();
    let copied = metrics.wait_for(|metrics| {
        !copies.iter().any(|id| {
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|all| *all.get(&id.0)?);
            matched.is_some_and(|matched| {
                (wanted.saturating_sub(CAUGHT_UP_ENTRIES)..wanted).contains(&matched.index)
            })
        })
    });
    let is_late = tokio::time::timeout(COPY_WAIT_MAX + network.allowance_max(), copied)
        .await
        .is_err();
    if is_late {
        tracing::debug!(
            index = wanted,
            "the other home has not confirmed its copy in time"
        );
    }
}

/// Whether all copies have stored every entry that this node has applied.
pub(crate) fn have_all_applied_entries(consensus: &Consensus) -> bool {
    let applied = *consensus.machine().applied_index().borrow();
    lacking(consensus, applied).is_some_and(|copies| copies.is_empty())
}

/// Returns the copies that lack a change from before this call. It first waits for changes that are on their way.
pub(crate) async fn behind(consensus: &Consensus, network: &Network) -> Vec<MetadId> {
    let wanted = *consensus.machine().applied_index().borrow();
    wait_until_copied(consensus, network).await;
    lacking(consensus, wanted).unwrap_or_default()
}

/// Returns the copies that lack the entry with this index. Only the leader knows that.
fn lacking(consensus: &Consensus, wanted: u64) -> Option<Vec<MetadId>> {
    let progress = consensus
        .raft()
        .data_metrics()
        .borrow()
        .replication
        .clone()?;
    let mut copies = ids(consensus);
    copies.retain(|id| {
        let matched = progress.get(&id.0).copied().flatten();
        matched.is_none_or(|matched| matched.index < wanted)
    });
    Some(copies)
}
