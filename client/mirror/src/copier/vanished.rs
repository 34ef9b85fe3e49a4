//! Notices states that something other than a copier has deleted.
//!
//! The numbers of states are consecutive, and a copier marks the last one and those that it deletes. So any other
//! missing number is a loss. If the cluster was last told of the same newest state, it is reported only if the mirror
//! also has fewer states than then. That reports each loss once, and spares the mirrors that older copiers have pruned
//! without marks.

use super::Copier;
use crate::error::MirrorError;
use crate::format::catalog::{Catalog, CopierMark};
use crate::format::state::StateFile;
use qsfs_proto::clock::millis;

impl Copier {
    /// Whether states are gone that should be there. The holdings must have just been listed.
    pub(super) async fn has_lost_states(&self) -> Result<bool, MirrorError> {
        // A listing during the pruning of another copier may miss both a state and its mark.
        Ok(self.lacks_states(&self.holdings.catalog)
            && self.lacks_states(&self.mirror.catalog().await?))
    }

    fn lacks_states(&self, catalog: &Catalog) -> bool {
        let report = self.reporter.current();
        if report.states > 0 {
            let Some(newest) = catalog.newest() else {
                return true;
            };
            // Otherwise the count may be that of another disk at this mount point, or from before runs at another path.
            let is_counted = newest.time_ms == report.state_ms;
            if is_counted && catalog.states.len() as u64 >= report.states {
                return false;
            }
        }
        // An expired state is no loss, unless it may have been held.
        let time = self.source.metad.clock().heard_witnessed();
        let first_wanted = time
            .filter(|_| report.held_states == 0)
            .and_then(|time| {
                catalog.first_unexpired(&time, millis(self.keep()), self.mirror.target.clock())
            })
            .map_or(0, |state| state.number);
        catalog.last_unexplained_number() > Some(first_wanted)
    }

    /// Marks the number of the newest state. After a failure, the next round tries again.
    pub(super) async fn note_last(&mut self) {
        let catalog = &self.holdings.catalog;
        let Some(mark) = catalog.newest().map(|state| CopierMark::Last(state.number)) else {
            return;
        };
        let mut marks = catalog.marks.keys().copied();
        let former = marks.rfind(|mark| matches!(mark, CopierMark::Last(_)));
        if former >= Some(mark) {
            return;
        }
        let text = "A copier has written the state with this number.\n".to_owned();
        if let Err(error) = self.mirror.put_text(&mark.path(), text).await {
            tracing::debug!(%error, "cannot mark the newest state");
            return;
        }
        self.holdings.catalog.marks.insert(mark, 0);
        // A target that allows no deletions has many such marks. Those before the former one are left to a sweep.
        if let Some(former) = former {
            self.remove_mark(former).await;
            self.holdings.catalog.marks.remove(&former);
        }
    }

    /// Marks the numbers that are missing once these sorted states are deleted. Returns false if there is no room.
    pub(super) async fn note_gone(&mut self, doomed: &[StateFile]) -> Result<bool, MirrorError> {
        let runs = self.holdings.catalog.missing_numbers(doomed);
        for &(first, last) in &runs {
            let mark = CopierMark::Gone(first, last);
            if !self.holdings.catalog.marks.contains_key(&mark) {
                let text =
                    "A copier knows that the states with these numbers are gone.\n".to_owned();
                match self.mirror.put_text(&mark.path(), text).await {
                    Err(error) if error.may_lack_room() => return Ok(false),
                    stored => stored?,
                }
                self.holdings.catalog.marks.insert(mark, 0);
            }
        }
        let is_outdated = |mark: &CopierMark| match *mark {
            CopierMark::Gone(first, last) => {
                let includes =
                    |run: &(u64, u64)| *run != (first, last) && run.0 <= first && last <= run.1;
                runs.iter().any(includes)
            }
            _ => false,
        };
        let marks = self.holdings.catalog.marks.keys().copied();
        let outdated: Vec<_> = marks.filter(is_outdated).collect();
        for mark in outdated {
            self.remove_mark(mark).await;
            self.holdings.catalog.marks.remove(&mark);
        }
        Ok(true)
    }
}
