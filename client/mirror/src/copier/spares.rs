//! Keeps two copies of every state, journal and checkpoint, and makes either one from the other.
//!
//! Release 0.9.0 neither writes nor deletes spares. So a missing spare is no damage, and a spare may be left over.

use super::Copier;
use crate::error::MirrorError;
use crate::format::object::MirroredDatafile;
use crate::format::state::{StateCopy, StateFile};
use qsfs_zstor::id::Stream;

impl Copier {
    /// Copies a journal or a checkpoint within the mirror. Returns false if there is no intact copy to read.
    pub(super) async fn copy_from_twin(
        &self,
        object: MirroredDatafile,
    ) -> Result<bool, MirrorError> {
        let twin = object.twin();
        if object.stream() != Stream::Meta || !self.holdings.has(&twin) {
            return Ok(false);
        }
        match self
            .mirror
            .put_object(object, self.mirror.verified(twin))
            .await
        {
            Ok(()) => Ok(true),
            Err(MirrorError::Missing(_)) => Ok(false),
            Err(MirrorError::Damaged(_)) => self.mark_damaged(twin).await.map(|()| false),
            Err(error) => Err(error),
        }
    }

    /// Adds the copies that the listing lacks. It follows the new state and the pruning, so that it delays neither.
    pub(super) async fn add_spares(&mut self) -> Result<(), MirrorError> {
        let states = self.lasting_states();
        for &state in &states {
            if !StateCopy::BOTH
                .iter()
                .all(|copy| self.holdings.catalog.has(state, *copy))
            {
                self.mend_state(state).await?;
            }
        }
        let holdings = &self.holdings;
        let is_single = |object: &MirroredDatafile| {
            object.stream() == Stream::Meta && !holdings.has(&object.twin())
        };
        if !holdings.has_spares && holdings.objects.iter().any(is_single) {
            let survey = self.survey(states).await?;
            let missing = holdings
                .objects
                .iter()
                .zip(survey.is_needed)
                .filter(|(object, is_needed)| *is_needed && is_single(object))
                .map(|(object, _)| object.twin())
                .rev()
                .collect();
            self.copy_available(missing).await?;
        }
        self.holdings.has_spares = true;
        Ok(())
    }

    /// Returns the states that this copier would not delete. Another copier may be deleting the others right now.
    pub(super) fn lasting_states(&self) -> Vec<StateFile> {
        let expired = self.expired_after(self.keep()).deletable;
        let states = self.holdings.catalog.states.keys().copied();
        states
            .filter(|state| {
                expired.binary_search(state).is_err() || self.before_gaps.contains(state)
            })
            .collect()
    }

    /// Reads both files of a state, and replaces a bad one. Returns whether that has repaired any damage.
    pub(super) async fn mend_state(&mut self, state: StateFile) -> Result<bool, MirrorError> {
        // A pruning deletes the spare first. In this order, a state that is being deleted never loses only its
        // original between the two reads.
        let original = self
            .mirror
            .read_state_copy(state, StateCopy::Original)
            .await;
        let spare = self.mirror.read_state_copy(state, StateCopy::Spare).await;
        let (text, bad, is_damage) = match (original, spare) {
            (Ok(text), Err(error)) => (
                text,
                StateCopy::Spare,
                !matches!(error, MirrorError::Missing(_)),
            ),
            (Err(_), Ok(text)) => (text, StateCopy::Original, true),
            (Err(error), _) | (_, Err(error)) if !error.is_loss() => return Err(error),
            _ => return Ok(false),
        };
        self.mirror.put_state_copy(state, bad, text).await?;
        self.holdings.catalog.copies.insert((state, bad));
        Ok(is_damage)
    }

    /// Deletes the spares of states that were pruned with their objects, so that they do not count as damaged states.
    pub(super) async fn remove_leftover_states(&mut self) -> Result<(), MirrorError> {
        for file in self.holdings.catalog.maybe_pruned() {
            let state = match self.mirror.read_state(file).await {
                Err(error) if error.is_loss() => continue,
                read => read?,
            };
            // A sweep deletes a list before the objects in it.
            let is_whole = state
                .lists
                .iter()
                .all(|list| self.holdings.lists.contains(&list.hash))
                && state
                    .journals
                    .iter()
                    .all(|journal| self.holdings.has_file(journal));
            if !is_whole {
                match self.delete_state(file).await {
                    Err(error) if error.is_denied() => break,
                    deleted => deleted?,
                }
            }
        }
        Ok(())
    }
}
