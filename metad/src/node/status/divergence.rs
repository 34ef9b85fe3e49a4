//! Notices that metadata nodes have different states after the same entries.

use crate::node::consensus::Consensus;
use crate::node::peers::network::Network;
use crate::state::command::MemberRow;
use crate::state_machine::StateMachine;
use qsfs_metad_storage::internal::StateSum;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use std::collections::{BTreeMap, BTreeSet};

/// A node reports its newest sums, because a slower one may still be at an earlier entry.
const SUMS_MAX: usize = 3;

/// Adds the sums of the states that the nodes compare to the report of this node. Runs until it is dropped.
pub(crate) async fn report_sums(machine: StateMachine, network: Network) {
    loop {
        let state = machine.next_compared_state().await;
        let machine = machine.clone();
        let summing = tokio::task::spawn_blocking(move || {
            let sum = state.sum();
            // Each view leaves a layer of rows in memory, which every read must search.
            machine.flush_memory().and(sum.map_err(Into::into))
        });
        match summing.await {
            Ok(Ok(sum)) => network.update_own_info(|info| {
                info.state_sums.insert(0, sum);
                info.state_sums.truncate(SUMS_MAX);
            }),
            Ok(Err(error)) => tracing::warn!(%error, "cannot sum the state for the other nodes"),
            Err(_) => return,
        }
    }
}

/// Compares the reports of these members, which only the leader has.
pub(super) fn among<'a>(
    members: impl Iterator<Item = &'a MemberRow>,
    consensus: &Consensus,
    network: &Network,
) -> Option<Finding> {
    let mut members = Vec::from_iter(members.filter(|_| consensus.leads()));
    let leader = consensus.raft().metrics().borrow().id;
    members.sort_by_key(|member| member.id.0 != leader);
    let sums = |member: &'a MemberRow| {
        let info = network.info_of(member.id).unwrap_or_default();
        (member.name.as_str(), info.state_sums)
    };
    find(&Vec::from_iter(members.into_iter().map(sums)))
}

/// Compares each pair of nodes at the newest entry that both have summed. The leader comes first.
fn find(nodes: &[(&str, Vec<StateSum>)]) -> Option<Finding> {
    let differ = |one: &[StateSum], other: &[StateSum]| {
        let sums = BTreeMap::from_iter(other.iter().map(|sum| (sum.entry, sum.sum)));
        let common = one.iter().find(|sum| sums.contains_key(&sum.entry));
        common.is_some_and(|sum| sums[&sum.entry] != sum.sum)
    };
    let mut pairs = nodes.iter().enumerate().map(|(at, (name, sums))| {
        let others = nodes[at + 1..].iter();
        let others = others.filter(|(_, other)| differ(sums, other));
        (name, BTreeSet::from_iter(others.map(|(name, _)| *name)))
    });
    let (name, others) = pairs.find(|(_, others)| !others.is_empty())?;
    let text = format!(
        "metad {name} has other records than {}, after the same changes; the leader is {}. Test the memory of these \
         machines",
        Vec::from_iter(others).join(" and "),
        nodes[0].0
    );
    let kind = FindingKind::MetadDiverged;
    Some(Finding::new(kind, "metad", StatusVerdict::Critical, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_entry_that_two_nodes_have_summed_decides() {
        let differ = |one: &[(u64, u64)], other: &[(u64, u64)]| {
            let sum = |&(index, sum): &(u64, u64)| StateSum {
                entry: (1, index),
                sum,
            };
            let nodes = [("a", one), ("b", other)];
            find(&nodes.map(|(name, sums)| (name, sums.iter().map(sum).collect()))).is_some()
        };
        assert!(differ(&[(9, 1), (5, 2)], &[(5, 3)]));
        assert!(!differ(&[(9, 1), (5, 2)], &[(9, 1), (5, 3)]));
        assert!(!differ(&[(9, 1)], &[(5, 3)]));
    }
}
