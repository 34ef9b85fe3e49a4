//! What must hold after each takeover. The first word of a violation names its check.

use super::HomesWorld;
use super::work::{AcknowledgedChange, WRITTEN};
use crate::sim::workload::volume_id;
use crate::sim::world::NodeHandles;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;

/// For each start that has lost, the newest datafile of the copy from which the winner began.
pub(super) type CopiedUpTo = BTreeMap<u64, u64>;

pub(super) fn start_s(node: &NodeHandles) -> u64 {
    node.machine
        .read(|state| state.restarted_at_s())
        .expect("no disk rots")
}

pub(super) fn newest_datafile(node: &NodeHandles) -> u64 {
    let records = node
        .machine
        .read(|state| state.records_after(volume_id(WRITTEN), DatafileId(0), usize::MAX));
    records
        .expect("no disk rots")
        .last()
        .map_or(0, |record| record.datafile.0)
}

pub(super) fn voters(node: &NodeHandles) -> Vec<u64> {
    node.consensus
        .raft()
        .metrics()
        .borrow()
        .membership_config
        .voter_ids()
        .collect()
}

impl HomesWorld {
    pub(super) fn handles(&self, home: usize) -> Option<NodeHandles> {
        self.world.nodes.lock()[home].handles.clone()
    }

    /// Whether this home has a second one, and every machine either has the same state or stays out.
    pub(super) fn is_one_cluster(&self, main: usize) -> bool {
        let position = |home| {
            self.handles(home)
                .map(|node| (start_s(&node), node.machine.raft_row().applied))
        };
        let members = (0..self.options.homes).filter(|home| !self.slots.lock()[*home].stays_out);
        let positions: Vec<_> = members.map(position).collect();
        positions.len() > 1
            && positions
                .iter()
                .all(|one| one.is_some() && *one == position(main))
    }

    pub(super) fn check_winner(
        &self,
        winner: &NodeHandles,
        copied: &CopiedUpTo,
    ) -> turmoil::Result {
        let voters = voters(winner);
        if voters != [winner.consensus.raft().metrics().borrow().id] {
            return Err(
                format!("votes: a machine that had left is among the voters {voters:?}").into(),
            );
        }
        let acknowledged = self.acknowledged.lock().clone();
        winner.machine.read(|state| {
            for (start_s, change) in &acknowledged {
                let (check, holds) = match change {
                    AcknowledgedChange::Commit { datafile } => {
                        let is_stranded =
                            copied.get(start_s).is_some_and(|newest| datafile > newest);
                        let record = state.record(volume_id(WRITTEN), DatafileId(*datafile))?;
                        ("commits", is_stranded || record.is_some())
                    }
                    AcknowledgedChange::Fence { client } => {
                        ("protection", state.is_fenced(client)?)
                    }
                    AcknowledgedChange::Retention { volume, retain_ms } => (
                        "protection",
                        state.retain_ms(volume_id(*volume))? >= *retain_ms,
                    ),
                };
                if !holds {
                    return Err(format!(
                        "{check}: the winner lacks {change:?} of the start {start_s}"
                    )
                    .into());
                }
            }
            Ok(())
        })
    }
}
