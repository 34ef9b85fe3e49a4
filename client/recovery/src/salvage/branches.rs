//! Tells the branches of a history apart, and chooses the journals that become retained states. It does no I/O.
//!
//! A rollback begins a *branch*: the journals of its epoch and of later epochs, up to the next rollback. Journals of
//! different branches may have the same sequence numbers, and their ids are in no order.

use qsfs_zstor::id::{DatafileId, Epoch};
use std::collections::BTreeMap;

/// The first epoch of each branch but the first, with the journal that the branch continues.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Branches<'a>(pub(crate) &'a BTreeMap<Epoch, DatafileId>);

/// The journals from which one branch descends, and its own.
#[derive(Debug)]
pub(crate) struct Lineage<'a> {
    branches: Branches<'a>,
    /// The highest id that is inherited from each branch.
    limits: BTreeMap<Epoch, DatafileId>,
}

impl<'a> Branches<'a> {
    /// Returns the first epoch of the branch that an epoch belongs to.
    pub(crate) fn of(self, epoch: Epoch) -> Epoch {
        self.0
            .range(..=epoch)
            .next_back()
            .map_or(Epoch(0), |(first, _)| *first)
    }

    /// `journals` are the ids and epochs of all meta datafiles of the volume.
    pub(crate) fn lineage<T>(
        self,
        mut branch: Epoch,
        journals: &BTreeMap<(DatafileId, Epoch), T>,
    ) -> Lineage<'a> {
        let mut limits = BTreeMap::from([(branch, DatafileId(u64::MAX))]);
        while let Some(target) = self.0.get(&branch)
            && let Some(((_, epoch), _)) = journals
                .range((*target, Epoch(0))..(*target, branch))
                .next_back()
        {
            branch = self.of(*epoch);
            limits.insert(branch, *target);
        }
        Lineage {
            branches: self,
            limits,
        }
    }
}

impl Lineage<'_> {
    pub(crate) fn includes(&self, (id, epoch): (DatafileId, Epoch)) -> bool {
        self.limits
            .get(&self.branches.of(epoch))
            .is_some_and(|limit| id <= *limit)
    }
}

/// Chooses journals that are about `interval_ms` apart, and returns their indexes. Each journal is given as its epoch
/// and its time. The last journal of every writer is chosen, because the next writer may lie about the time.
pub(crate) fn thin_out(journals: &[(Epoch, u64)], interval_ms: u64) -> Vec<usize> {
    let mut chosen = Vec::new();
    let mut due_ms = 0;
    for (at, (epoch, time_ms)) in journals.iter().enumerate() {
        let next = journals.get(at + 1);
        if next.is_none_or(|(next_epoch, next_ms)| next_epoch != epoch || *next_ms > due_ms) {
            chosen.push(at);
            due_ms = due_ms.max(time_ms.saturating_add(interval_ms));
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_branch_inherits_nothing_from_an_abandoned_branch() {
        // Epoch 2 goes back to journal 10, and epoch 4 undoes that. Epoch 3 has ids between those of epoch 1.
        let rollbacks = [(Epoch(2), DatafileId(10)), (Epoch(4), DatafileId(900))].into();
        let journals = [(10, 1), (500, 3), (900, 1), (950, 5)];
        let journals: BTreeMap<_, _> = journals
            .map(|(id, epoch)| ((DatafileId(id), Epoch(epoch)), ()))
            .into();
        let branches = Branches(&rollbacks);
        let seen_from = |epoch| {
            let lineage = branches.lineage(branches.of(Epoch(epoch)), &journals);
            let included = journals
                .keys()
                .filter(|journal| lineage.includes(**journal));
            included.map(|(id, _)| id.0).collect::<Vec<_>>()
        };
        assert_eq!(seen_from(1), [10, 900]);
        assert_eq!(seen_from(3), [10, 500]);
        assert_eq!(seen_from(5), [10, 900, 950]);
    }

    #[test]
    fn states_are_an_interval_apart_and_end_every_epoch() {
        let times = [
            (1, 0),
            (1, 4),
            (1, 9),
            (1, 12),
            (1, 13),
            (2, 13),
            (2, 13),
            (2, 13),
        ];
        let journals = times.map(|(epoch, time_ms)| (Epoch(epoch), time_ms));
        assert_eq!(thin_out(&journals, 10), [0, 2, 4, 7]);
    }
}
