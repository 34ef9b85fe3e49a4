//! Deletes expired states, and then the files that no state needs. [`super::publish`] describes how that is safe beside
//! another copier.
//!
//! Nothing is deleted unless the mirror has just been brought up to date, or lacks the room for that. So a volume that
//! was removed, or a cluster that is lost, leaves the mirror as it is.

use super::publish::PlacedMark;
use super::{CheckDepth, Copier};
use crate::error::MirrorError;
use crate::format::catalog::{Catalog, CopierMark, ExpiredStates};
use crate::format::object::MirroredDatafile;
use crate::format::state::{StateFile, TextCopy, TextHash};
use futures::future::FutureExt;
use futures::stream::{self, StreamExt};
use qsfs_proto::clock::millis;
use qsfs_zstor::random::os_random;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The files that one sweep deletes. Its mark lists them, and must be small enough for a slow link.
const SWEEP_FILES_MAX: usize = 10_000;
/// The largest mark of a sweep needs less room than this.
const MARK_ROOM_BYTES: u64 = 1 << 20;
const DELETIONS_MAX: usize = 8;
const KEEP_DEFAULT: Duration = Duration::from_secs(30 * 24 * 3_600);

impl Copier {
    /// Returns how long a state stays after the next one has replaced it.
    pub(super) fn keep(&self) -> Duration {
        let noted = self.holdings.catalog.noted_keeps().map(Duration::from_secs);
        self.options
            .keep
            .unwrap_or_else(|| noted.fold(KEEP_DEFAULT, Duration::max))
    }

    /// Notes in the mirror what must also hold for later runs without these options: a long time to keep, and that a
    /// smaller volume was intended. The cluster must have no say in either.
    pub(super) async fn note_choices(&mut self) -> Result<(), MirrorError> {
        let catalog = &self.holdings.catalog;
        let Some(newest) = catalog.newest() else {
            return Ok(());
        };
        let long_keep = self.options.keep.filter(|keep| *keep > KEEP_DEFAULT);
        let long_keep = long_keep.map(|keep| CopierMark::Keep(keep.as_secs()));
        let accepts =
            self.options.accept_shrink && self.with_holds(ExpiredStates::default()).held > 0;
        let former: Vec<_> = catalog
            .noted_keeps()
            .map(CopierMark::Keep)
            .filter(|mark| long_keep.is_some_and(|new| new != *mark))
            .collect();
        for mark in long_keep
            .into_iter()
            .chain(accepts.then_some(CopierMark::Shrunk(newest.number)))
        {
            if self.holdings.catalog.marks.insert(mark, 0).is_none() {
                let text = "This is a choice of the owner, which later copiers follow.\n";
                self.mirror.put_text(&mark.path(), text.to_owned()).await?;
            }
        }
        for mark in former {
            self.remove_mark(mark).await;
            self.holdings.catalog.marks.remove(&mark);
        }
        Ok(())
    }

    /// Prunes after an upload has failed. Returns whether that has freed anything.
    pub(super) async fn make_room(&mut self) -> bool {
        self.holdings.is_listed = false;
        let pruned = async {
            self.look().await?;
            // The target has no room for the mark of this choice.
            if let Some(newest) = self
                .holdings
                .catalog
                .newest()
                .filter(|_| self.options.accept_shrink)
            {
                self.holdings
                    .catalog
                    .marks
                    .insert(CopierMark::Shrunk(newest.number), 0);
            }
            self.prune(true).await
        };
        if let Err(error) = pruned.await {
            tracing::debug!(%error, "cannot make room in the mirror");
        }
        self.summary.freed_bytes > 0
    }

    pub(super) fn expired_after(&self, keep: Duration) -> ExpiredStates {
        let time = self.source.metad.clock().heard_witnessed();
        let catalog = &self.holdings.catalog;
        let expired =
            time.map(|time| catalog.expired(&time, millis(keep), self.mirror.target.clock()));
        self.with_holds(expired.unwrap_or_default())
    }

    /// Counts the held states. While most of the volume is dead data, the sizes of the states do not show what was
    /// deleted, so all of them are held.
    fn with_holds(&self, mut expired: ExpiredStates) -> ExpiredStates {
        let catalog = &self.holdings.catalog;
        let count = |is_held: fn(&Catalog, &StateFile) -> bool| {
            catalog
                .states
                .keys()
                .filter(|state| is_held(catalog, state))
                .count() as u64
        };
        expired.held = count(Catalog::is_held);
        // Without word from a writer, the states that were held for this reason stay held.
        let was_mostly_dead = self.reporter.current().held_states > expired.held;
        if self.inventory.is_mostly_dead.unwrap_or(was_mostly_dead) {
            expired
                .deletable
                .retain(|state| !catalog.may_be_held(state));
            expired.held = count(Catalog::may_be_held);
        }
        expired
    }

    /// Whether a state has been expired for `slack`, and the last pruning is as long ago. If the target allows no
    /// deletions, every round would otherwise list all records for another attempt.
    pub(super) fn is_pruning_overdue(&self, slack: Duration) -> bool {
        let expired = self.expired_after(self.keep().saturating_add(slack));
        !expired.deletable.is_empty() && self.pruned_at.is_none_or(|at| at.elapsed() >= slack)
    }

    /// Reports the states that are held. If a pruning is due, deletes the other expired states, and sweeps.
    pub(super) async fn prune(&mut self, is_due: bool) -> Result<(), MirrorError> {
        if self.inventory.is_empty() {
            return Ok(());
        }
        let expired = self.expired_after(self.keep());
        self.reporter
            .change(|report| report.held_states = expired.held);
        if !is_due {
            return Ok(());
        }
        // The owner may still bring the lost states back, and a sweep would take their data for garbage.
        if self.reporter.current().emptied_ms > 0 {
            self.pruned_at = Some(Instant::now());
            return Ok(());
        }
        self.before_gaps = self.states_before_gaps(&expired.deletable).await?;
        self.summary.states_before_gaps = self.before_gaps.len() as u64;
        let pruned = async {
            let mut doomed = expired.deletable;
            doomed.retain(|state| !self.before_gaps.contains(state));
            // A full target takes the marks only afterwards. Until then, the lower count of the report covers for them.
            let is_noted = doomed.is_empty() || self.note_gone(&doomed).await?;
            for state in doomed {
                self.delete_state(state).await?;
                self.summary.expired_states += 1;
                self.reporter
                    .change(|report| report.states = report.states.saturating_sub(1));
            }
            while self.sweep().await? {}
            if !is_noted {
                self.note_gone(&[]).await?;
            }
            Ok::<_, MirrorError>(())
        }
        .await;
        match pruned {
            Err(error) if error.is_denied() => self.summary.may_not_delete = true,
            other => other?,
        }
        self.pruned_at = Some(Instant::now());
        self.reporter
            .change(|report| self.holdings.describe(report));
        if self.summary.expired_states > 0 && self.reporter.current().lost_objects > 0 {
            // The states that needed the lost files may be gone now.
            self.options.check = Some(CheckDepth::Sample);
            let damage = self.check().await?;
            self.end_check(&damage);
        }
        Ok(())
    }

    /// The spare goes first, so that an interruption does not look like the loss of the original.
    pub(super) async fn delete_state(&mut self, state: StateFile) -> Result<(), MirrorError> {
        for copy in [TextCopy::Spare, TextCopy::Original] {
            self.mirror.target.delete(&copy.path(state)).await?;
            self.holdings.catalog.copies.remove(&(state, copy));
        }
        self.holdings.catalog.states.remove(&state);
        Ok(())
    }

    /// Returns the paths and sizes of the first files that no state needs, nor the one that is being copied.
    async fn garbage(&self) -> Result<Vec<(String, u64)>, MirrorError> {
        let survey = self
            .survey(self.holdings.catalog.states.keys().copied().collect())
            .await?;
        if survey.damage.hides_objects() {
            return Ok(Vec::new());
        }
        let objects = self
            .holdings
            .objects
            .iter()
            .zip(&survey.is_needed)
            .filter(|(object, is_needed)| !**is_needed && !self.is_in_inventory(**object));
        let objects = objects.map(|(object, _)| (object.path(), object.bytes()));
        // The path of a list stands for its spare too, because an older copier takes an unknown path for any file.
        let stored: BTreeSet<_> = self.holdings.lists.iter().map(|(hash, _)| *hash).collect();
        let lists = stored
            .difference(&survey.lists)
            .map(|hash| (hash.list_path(), 0));
        Ok(lists.chain(objects).take(SWEEP_FILES_MAX).collect())
    }

    /// Deletes files that no state needs. Returns whether there may be more.
    async fn sweep(&mut self) -> Result<bool, MirrorError> {
        let garbage = self.garbage().await?;
        if garbage.is_empty() {
            return Ok(false);
        }
        let number = os_random();
        let mark = CopierMark::Sweep(number);
        // Find out first whether this key may delete, because the mark could not be removed otherwise.
        self.mirror
            .target
            .delete(&CopierMark::Sweep(!number).path())
            .await?;
        let text: String = garbage
            .iter()
            .map(|(path, _)| format!("{path}\n"))
            .collect();
        let placed = match self.place_mark(mark, text).await {
            Err(error) if error.lacks_room() => {
                return match self.free_without_mark(garbage).await? {
                    true => Ok(true),
                    false => Err(error),
                };
            }
            placed => placed?,
        };
        let catalog = &placed.catalog;
        let is_writing = |mark: &CopierMark| {
            matches!(mark, CopierMark::Begun(_)) && catalog.is_live(*mark, placed.target_ms)
        };
        let is_alone = catalog
            .states
            .keys()
            .eq(self.holdings.catalog.states.keys())
            && !catalog.marks.keys().any(is_writing);
        let count = garbage.len();
        self.holdings.is_listed = false;
        let deleted = match is_alone {
            true => self.delete_all(garbage, &placed).await,
            false => Ok(0),
        };
        // After any other error, a deletion may still take effect, so the mark must stay.
        if deleted.as_ref().is_err_and(|error| !error.is_denied()) {
            return deleted.map(|_| false);
        }
        self.mark_swept(number).await?;
        self.end_mark(mark, &placed).await;
        self.look().await?;
        self.summary.freed_bytes += deleted?;
        let is_stale = |old: &CopierMark| match old {
            CopierMark::Damaged(object) => !self.holdings.has_file(object),
            _ => !catalog.is_live(*old, placed.target_ms),
        };
        let stale: Vec<_> = catalog.marks.keys().copied().filter(is_stale).collect();
        for old in stale {
            self.remove_mark(old).await;
            self.holdings.catalog.marks.remove(&old);
        }
        Ok(is_alone && count == SWEEP_FILES_MAX)
    }

    async fn mark_swept(&self, number: u64) -> Result<(), MirrorError> {
        let text = "A copier has deleted unneeded files.\n".to_owned();
        self.mirror
            .put_text(&CopierMark::Swept(number).path(), text)
            .await
    }

    /// Makes room for the mark of a sweep in a target that is completely full. Returns whether it has deleted anything.
    ///
    /// No mark protects this step. So it takes only a few objects, and only those that the volume had released before
    /// the state that is being copied. Another copier could need them only for an outdated state, for which it has no
    /// room either.
    async fn free_without_mark(
        &mut self,
        mut garbage: Vec<(String, u64)>,
    ) -> Result<bool, MirrorError> {
        let head = self.inventory.volume.head.datafile;
        garbage.retain(|(path, _)| {
            MirroredDatafile::parse_path(path).is_some_and(|object| object.id < head)
        });
        garbage.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let has_new_states = !self.mirror.catalog().await?.is_like(&self.holdings.catalog);
        if garbage.is_empty() || has_new_states {
            return Ok(false);
        }
        // A bucket may be far beyond its quota, so each attempt frees as much as all earlier ones.
        let wanted_bytes = self
            .summary
            .freed_bytes
            .saturating_mul(2)
            .max(MARK_ROOM_BYTES);
        self.holdings.is_listed = false;
        for (path, bytes) in garbage {
            self.mirror.target.delete(&path).await?;
            self.summary.freed_bytes += bytes;
            if self.summary.freed_bytes >= wanted_bytes {
                break;
            }
        }
        // Other copiers must list the objects again. If there is still no room, the next attempt tells them.
        let _ = self.mark_swept(os_random()).await;
        self.look().await?;
        Ok(true)
    }

    /// Deletes files for as long as the mark allows. Returns their size.
    async fn delete_all(
        &self,
        files: Vec<(String, u64)>,
        placed: &PlacedMark,
    ) -> Result<u64, MirrorError> {
        let delete = |(path, bytes): (String, u64)| {
            async move {
                let list = TextHash::parse_list_path(&path);
                let spare = list.map(|(hash, _)| TextCopy::Spare.list_path(hash));
                for path in spare.into_iter().chain([path]) {
                    if placed.time_left().is_zero() {
                        return Ok(0);
                    }
                    self.mirror.target.delete(&path).await?;
                }
                Ok::<_, MirrorError>(bytes)
            }
            .boxed()
        };
        let mut deletions = stream::iter(files)
            .map(delete)
            .buffer_unordered(DELETIONS_MAX)
            .boxed();
        let mut freed_bytes = 0;
        while let Some(deleted) = deletions.next().await {
            freed_bytes += deleted?;
        }
        Ok(freed_bytes)
    }
}
