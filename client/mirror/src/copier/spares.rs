//! Keeps two copies of every state, list, journal and checkpoint, and makes either one from the other.
//!
//! Release 0.9.0 neither writes nor deletes spares, and 0.10.0 knows none of lists. So a missing spare is no damage,
//! and a spare may be left over.

use super::Copier;
use super::check::READS_MAX;
use crate::error::MirrorError;
use crate::format::object::MirroredDatafile;
use crate::format::state::{StateFile, TextCopy, TextHash};
use futures::future::FutureExt;
use futures::stream::{self, StreamExt, TryStreamExt};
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
            if !TextCopy::BOTH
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
        let is_single_list = |hash: &TextHash| !holdings.has_list_twice(*hash);
        if !holdings.has_spares
            && (holdings.objects.iter().any(is_single)
                || holdings.lists.iter().any(|(hash, _)| is_single_list(hash)))
        {
            let survey = self.survey(states).await?;
            let missing = holdings
                .objects
                .iter()
                .zip(survey.is_needed)
                .filter(|(object, is_needed)| *is_needed && is_single(object))
                .map(|(object, _)| object.twin())
                .rev()
                .collect();
            let lists = survey.lists.into_iter().filter(is_single_list).collect();
            self.mend_lists(lists).await?;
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

    /// Reads both files of a state or of a list, and replaces a bad one. Returns the copy that it has written, and
    /// whether that has repaired any damage.
    async fn mend(
        &self,
        [original_path, spare_path]: [String; 2],
        hash: TextHash,
    ) -> Result<Option<(TextCopy, bool)>, MirrorError> {
        // A pruning deletes the spare first. In this order, a text that is being deleted never loses only its
        // original between the two reads.
        let mirror = &self.mirror;
        let original = mirror
            .read_copy(original_path.clone(), hash, TextCopy::Original)
            .await;
        let spare = mirror
            .read_copy(spare_path.clone(), hash, TextCopy::Spare)
            .await;
        let (text, path, bad, is_damage) = match (original, spare) {
            (Ok(text), Err(error)) => (
                text,
                spare_path,
                TextCopy::Spare,
                !matches!(error, MirrorError::Missing(_)),
            ),
            (Err(_), Ok(text)) => (text, original_path, TextCopy::Original, true),
            (Err(error), _) | (_, Err(error)) if !error.is_loss() => return Err(error),
            _ => return Ok(None),
        };
        mirror.put_copy(&path, bad, text).await?;
        Ok(Some((bad, is_damage)))
    }

    /// Mends a state. Returns whether that has repaired any damage.
    pub(super) async fn mend_state(&mut self, state: StateFile) -> Result<bool, MirrorError> {
        let paths = TextCopy::BOTH.map(|copy| copy.path(state));
        let Some((copy, is_damage)) = self.mend(paths, state.hash).await? else {
            return Ok(false);
        };
        self.holdings.catalog.copies.insert((state, copy));
        Ok(is_damage)
    }

    /// Mends lists. Returns the number of those that were damaged.
    pub(super) async fn mend_lists(&mut self, lists: Vec<TextHash>) -> Result<u64, MirrorError> {
        let copier = &*self;
        let mend = |hash: TextHash| {
            async move {
                let paths = TextCopy::BOTH.map(|copy| copy.list_path(hash));
                let mended = copier.mend(paths, hash).await?;
                Ok::<_, MirrorError>(mended.map(|(copy, is_damage)| (hash, copy, is_damage)))
            }
            .boxed()
        };
        let mending = stream::iter(lists)
            .map(mend)
            .buffer_unordered(READS_MAX)
            .boxed();
        let mended: Vec<_> = mending.try_collect().await?;
        let mut damaged = 0;
        for (hash, copy, is_damage) in mended.into_iter().flatten() {
            self.holdings.lists.insert((hash, copy));
            damaged += u64::from(is_damage);
        }
        Ok(damaged)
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
                .all(|list| self.holdings.has_list(list.hash))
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
