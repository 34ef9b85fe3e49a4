//! What the winner of a takeover keeps about the losing side.
//!
//! A cluster that starts again notes the [choices](super::choices) from which it starts, as a [`CommonState`]. They
//! tell the later changes of the loser from those of the winner. When a losing node returns, the leader compares the
//! three, and logs one [`ChoiceMerge`]. What is not applied stays in a list until the owner dismisses it.

use super::choices::{Choice, ChoiceDigest};
use super::command::Command;
use super::kv::{Kv, KvError, RowKey};
use super::settings::single;
use super::{ApplyCommandError, State};
use qsfs_zstor::id::MetadId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The common states of only so many earlier starts are kept.
const COMMON_STATES_MAX: usize = 4;
/// Further changes are only counted.
const LISTED_MAX: usize = 200;
/// Only so many of the latest nodes are remembered as merged.
const MERGED_NODES_MAX: usize = 64;

/// The newest choices of an earlier start that this cluster has taken into account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommonState {
    pub start_s: u64,
    /// The term and the index of the last entry in the log of that start.
    pub position: (u64, u64),
    pub digests: BTreeSet<ChoiceDigest>,
}

/// A change of the losing side that this cluster lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostChange {
    /// What was changed, and the command that repeats it.
    pub text: String,
    /// Whether the cluster is less protected without it.
    pub is_protection: bool,
}

/// The changes that the owner has not dismissed yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostChanges {
    pub listed: Vec<LostChange>,
    /// The number of changes beyond the limit of the list.
    pub omitted: u64,
    /// The nodes whose choices were merged. A node that repeats its request changes nothing.
    pub merged_nodes: Vec<MetadId>,
}

/// The result of the comparison with one losing node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChoiceMerge {
    /// It is `None` if the choices come from a label on the disks of that node's side.
    pub node: Option<MetadId>,
    /// Each command restores a protection. The change is listed if there is no command, or if it is refused.
    pub steps: Vec<(Option<Command>, LostChange)>,
    /// Replaces the common state, so that the other nodes of that side do not bring the same changes again.
    pub common: Option<CommonState>,
}

fn list_key() -> RowKey {
    single("lost-changes")
}

fn common_key() -> RowKey {
    single("common-states")
}

pub(super) fn merge<K: Kv>(
    state: &mut State<K>,
    merge: &ChoiceMerge,
    now_ms: u64,
) -> Result<(), KvError> {
    let mut lost = state.lost_changes()?;
    if let Some(node) = merge.node {
        if lost.merged_nodes.contains(&node) {
            return Ok(());
        }
        lost.merged_nodes.insert(0, node);
        lost.merged_nodes.truncate(MERGED_NODES_MAX);
    }
    for (command, change) in &merge.steps {
        match command
            .as_ref()
            .map(|command| super::run(state, command, now_ms))
        {
            Some(Ok(_)) => state.finish_entry(),
            Some(Err(ApplyCommandError::Store(error))) => return Err(error),
            Some(Err(ApplyCommandError::Refused(_))) | None => {
                state.undo_entry();
                lost.add(change);
            }
        }
    }
    state.put_row(list_key(), &lost);
    merge
        .common
        .clone()
        .map_or(Ok(()), |common| state.put_common_state(common))
}

impl LostChanges {
    /// Protections come first, so that other changes cannot push them out.
    fn add(&mut self, change: &LostChange) {
        if self.listed.contains(change) {
            return;
        }
        self.listed.push(change.clone());
        self.listed.sort_by_key(|change| !change.is_protection);
        self.omitted += u64::from(self.listed.len() > LISTED_MAX);
        self.listed.truncate(LISTED_MAX);
    }
}

pub(super) fn dismiss<K: Kv>(state: &mut State<K>) -> Result<(), KvError> {
    let merged_nodes = state.lost_changes()?.merged_nodes;
    state.put_row(
        list_key(),
        &LostChanges {
            merged_nodes,
            ..LostChanges::default()
        },
    );
    Ok(())
}

impl<K: Kv> State<K> {
    /// Reads what the losing sides of takeovers had changed.
    #[doc(hidden)]
    pub fn lost_changes(&self) -> Result<LostChanges, KvError> {
        Ok(self.row(&list_key())?.unwrap_or_default())
    }

    /// The common states with the earlier starts, the latest first.
    #[doc(hidden)]
    pub fn common_states(&self) -> Result<Vec<CommonState>, KvError> {
        Ok(self.row(&common_key())?.unwrap_or_default())
    }

    /// Notes the present choices, just before the cluster starts again from this position of its log.
    #[doc(hidden)]
    pub fn note_common_state(&mut self, position: (u64, u64)) -> Result<(), KvError> {
        let digests = self.choices()?.iter().map(Choice::digest).collect();
        let start_s = self.restarted_at_s()?;
        self.put_common_state(CommonState {
            start_s,
            position,
            digests,
        })
    }

    fn put_common_state(&mut self, common: CommonState) -> Result<(), KvError> {
        let mut all = self.common_states()?;
        all.retain(|other| other.start_s != common.start_s);
        all.insert(0, common);
        all.truncate(COMMON_STATES_MAX);
        self.put_row(common_key(), &all);
        Ok(())
    }

    /// Whether this node was removed from an earlier start of the cluster, and not merely left behind.
    #[doc(hidden)]
    pub fn was_removed_from_earlier_start(&self, id: MetadId) -> Result<bool, KvError> {
        let Some(node) = self.member(id)?.filter(|node| node.removed) else {
            return Ok(false);
        };
        let removal = Choice::RemovedNode {
            id,
            name: node.name,
        }
        .digest();
        Ok(self
            .common_states()?
            .iter()
            .any(|common| common.digests.contains(&removal)))
    }
}
