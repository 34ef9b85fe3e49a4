//! Finds the tails on the disks whose changes a state lacks, because they belong to another history.

use super::{ReplayedState, VolumeDisks};
use crate::disks::remark::StateRemark;
use crate::disks::state::{JournalSearch, LabelFacts, WantedState};
use crate::disks::tail::{checksum_of, newest_operation};
use crate::salvage::chain::MetaSpan;
use crate::salvage::meta_file::time_ms;
use qsfs_zstor::id::{DatafileId, Epoch};
use std::collections::BTreeSet;

/// A state, and the journals from which it was replayed.
#[derive(Clone, Copy)]
pub(super) struct ComparedState<'a> {
    pub(super) disks: &'a VolumeDisks,
    pub(super) state: &'a ReplayedState,
    pub(super) search: &'a JournalSearch,
    pub(super) chain: &'a [MetaSpan],
}

impl ComparedState<'_> {
    /// Returns the epoch that the last break began and the head that it continued, if it has left this state behind.
    fn passing_break(self, label: &LabelFacts) -> Option<(Epoch, DatafileId)> {
        let (&epoch, &continued) = label.continued.last_key_value()?;
        let head = self.chain.last()?;
        // A writer commits what it has uploaded before a break with the former epoch.
        let is_committed = label.head.is_some_and(|(id, _)| id == head.id);
        (head.epoch < epoch && head.id > continued && !is_committed).then_some((epoch, continued))
    }

    /// The losing side of the last break may have pushed, while the winner has only a tail so far. If this state is
    /// only the newest for that reason, returns the facts that lead to the winner, and a remark that names this state.
    pub(super) fn find_winner(
        self,
        wanted: WantedState,
        label: &LabelFacts,
    ) -> Option<(LabelFacts, StateRemark)> {
        let (epoch, continued) = self.passing_break(label)?;
        if wanted != WantedState::Newest || self.other_tails(epoch).is_empty() {
            return None;
        }
        // Such a break leaves the later journals behind, just as a rollback does.
        let mut facts = label.clone();
        facts.rollbacks.insert(epoch, continued);
        let remark = StateRemark::OtherHistory {
            journal: self.chain.last()?.id,
            time_ms: time_ms(self.state.namespace.clock()),
        };
        Some((facts, remark))
    }

    /// Says if this state was left behind, and names the other tails. The user knows of those from before a rollback
    /// that the label lists.
    pub(super) fn remarks(self, label: &LabelFacts) -> Vec<StateRemark> {
        let since = label.rollbacks.keys().last().copied().unwrap_or_default();
        let files = self.disks.tail.iter();
        let of_head = self.chain.last().map(|head| head.epoch);
        let newest = files.map(|file| file.segment.epoch).chain(of_head).max();
        let remark = |(epoch, time_ms)| match Some(epoch) == newest {
            true => StateRemark::LaterTail { time_ms },
            false => StateRemark::OtherTail { epoch, time_ms },
        };
        let left_behind = self
            .passing_break(label)
            .map(|(_, continued)| StateRemark::LeftBehind { continued });
        let tails = self.other_tails(since).into_iter().map(remark);
        left_behind.into_iter().chain(tails).collect()
    }

    /// Returns the epoch and the time of each tail whose last operation is not in the state, the newest first.
    fn other_tails(self, since: Epoch) -> Vec<(Epoch, u64)> {
        let Self { disks, state, .. } = self;
        // A tail may also continue what is lost, which another remark tells.
        if state.failure.is_some() || state.tail.has_gap {
            return Vec::new();
        }
        let epochs: BTreeSet<_> = disks.tail.iter().map(|file| file.segment.epoch).collect();
        let other = |&epoch: &Epoch| {
            let files = disks.tail.iter().filter(|file| file.segment.epoch == epoch);
            let last = newest_operation(files, disks.volume, &disks.key)?;
            let in_chain = || {
                Some(checksum_of(
                    &self.search.record_at(self.chain, last.sequence)?,
                ))
            };
            let in_tail = state.tail_checksums.get(&last.sequence).copied();
            let is_in_state = match in_tail.or_else(in_chain) {
                Some(checksum) => checksum == last.checksum,
                // If a checkpoint has replaced the journal with that operation, only the time can be compared. A
                // later writer that has continued the checkpoint does not end before it.
                None => {
                    let end = state.namespace.applied_sequence();
                    let is_earlier = self.chain.last().is_some_and(|head| epoch <= head.epoch);
                    (last.sequence == end || (last.sequence < end && is_earlier))
                        && last.time <= state.namespace.clock()
                }
            };
            (!is_in_state).then(|| (epoch, time_ms(last.time)))
        };
        // A tail that has brought the state to its end need not be read again.
        let applied = state.tail.sole_epoch.filter(|_| state.tail.operations > 0);
        let epochs = epochs.range(since..).rev();
        let unapplied = epochs.filter(|epoch| Some(**epoch) != applied);
        unapplied.filter_map(other).collect()
    }
}
