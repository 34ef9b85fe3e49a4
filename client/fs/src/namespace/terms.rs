//! Tells a former leading mount whether the volume has all changes that were answered while it led.
//!
//! A leading mount that is killed or deposed keeps datafiles that it has not pushed. Usually they are only copies,
//! because a change is answered when it is in the tail. Only the next writer knows whether it has got the whole tail,
//! so it notes that in the journal, as a [`WriterTerm`].

use super::table::ReadRows;
use super::{Namespace, NamespaceError, rows};
use qsfs_zstor::id::Epoch;
use serde::{Deserialize, Serialize};

/// What the newest writer of a volume that has had shared mounts says about itself and about the writers before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterTerm {
    /// The epoch of the writer's lease.
    pub epoch: Epoch,
    /// Whether the writer answers changes only when they are in the tail.
    pub answers_from_tail: bool,
    /// The volume has every change that was answered from this epoch on, and before `epoch`.
    complete_since: Epoch,
}

impl WriterTerm {
    /// Returns the term that a new writer must record, if any. `former` is the recorded term. `intact_since` is the
    /// last epoch in which the tail was taken over or forgotten, or `None` if the new writer has discarded some of it.
    pub fn next(
        former: Option<Self>,
        intact_since: Option<Epoch>,
        epoch: Epoch,
        answers_from_tail: bool,
    ) -> Option<Self> {
        let former = former.filter(|former| former.answers_from_tail);
        if former.is_none() && !answers_from_tail {
            // There is nothing to say. A volume that was never shared keeps its format.
            return None;
        }
        let continued =
            former.filter(|former| intact_since.is_some_and(|since| since <= former.epoch));
        Some(Self {
            epoch,
            answers_from_tail,
            complete_since: continued.map_or(epoch, |former| former.complete_since),
        })
    }

    /// Whether it is certain that the volume has every change that was answered in this earlier epoch.
    pub fn covers(&self, epoch: Epoch) -> bool {
        (self.complete_since..self.epoch).contains(&epoch)
    }
}

impl Namespace {
    /// Returns the term that was recorded last.
    pub fn writer_term(&self) -> Result<Option<WriterTerm>, NamespaceError> {
        Ok(self.table.view().get_as(rows::TERM_KEY)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the covered epochs after writers with the epochs 1, 2 and so on.
    fn covered(writers: &[(Option<u64>, bool)]) -> Vec<u64> {
        let mut term = None;
        for (epoch, (intact_since, answers_from_tail)) in (1..).zip(writers) {
            let intact_since = intact_since.map(Epoch);
            term = WriterTerm::next(term, intact_since, Epoch(epoch), *answers_from_tail).or(term);
        }
        let is_covered = |epoch: &u64| term.is_some_and(|term| term.covers(Epoch(*epoch)));
        (0..10).filter(is_covered).collect()
    }

    #[test]
    fn only_epochs_whose_whole_tail_was_taken_over_are_covered() {
        let first = (Some(0), true);
        assert_eq!(covered(&[first, (Some(1), true), (Some(2), true)]), [1, 2]);
        assert_eq!(covered(&[first, (Some(1), false), (Some(2), false)]), [1]);
        // The first writer answers early.
        assert_eq!(
            covered(&[(Some(0), false), (Some(1), true), (Some(2), true)]),
            [2]
        );
        // The second writer discards the tail.
        assert!(covered(&[first, (None, false), (Some(2), true)]).is_empty());
        // A rollback, or a writer that has left no term, has come between.
        assert_eq!(covered(&[first, (Some(2), true), (Some(2), true)]), [2]);
    }
}
