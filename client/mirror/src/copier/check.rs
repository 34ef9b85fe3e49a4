//! Finds the files that states need and that are missing or damaged, and uploads them again.
//!
//! A listing shows what is missing, but only a download shows damage. A damaged object keeps a mark until it is
//! repaired or no longer needed, so that later checks find it again.

use super::holdings::Holdings;
use super::{CheckDepth, Copier};
use crate::error::MirrorError;
use crate::format::catalog::CopierMark;
use crate::format::object::MirroredDatafile;
use crate::format::state::{StateFile, TextHash};
use crate::format::{FORMAT_FILE, FORMAT_PAGE, README_FILE, readme};
use futures::future::FutureExt;
use futures::stream::{self, StreamExt};
use qsfs_zstor::id::Stream;
use std::collections::{BTreeMap, BTreeSet};

/// The states and lists that are read at the same time.
pub(super) const READS_MAX: usize = 8;
/// A sample ends when it has found so many objects, or so many bytes, intact since the last damaged one.
const SAMPLE_OBJECTS: u64 = 16;
pub(super) const SAMPLE_BYTES: u64 = 128 << 20;

/// What states need and the mirror does not have intact.
#[derive(Debug, Default)]
pub(super) struct MirrorDamage {
    objects: BTreeSet<MirroredDatafile>,
    lists: Vec<TextHash>,
    states: Vec<StateFile>,
    /// The number of states and lists of which one file was bad, and was replaced at once.
    mended_texts: u64,
}

impl MirrorDamage {
    pub(super) fn count(&self) -> u64 {
        (self.objects.len() + self.lists.len() + self.states.len()) as u64
    }

    /// Whether it is unknown which objects some state needs.
    pub(super) fn hides_objects(&self) -> bool {
        !self.lists.is_empty() || !self.states.is_empty()
    }
}

/// Which files some states need.
#[derive(Debug)]
pub(super) struct StateSurvey {
    /// For each object of the holdings, whether it is needed.
    pub(super) is_needed: Vec<bool>,
    pub(super) lists: BTreeSet<TextHash>,
    /// For each list with missing or damaged objects, these objects.
    pub(super) gaps: BTreeMap<TextHash, Vec<MirroredDatafile>>,
    pub(super) damage: MirrorDamage,
}

impl StateSurvey {
    fn note_needed(&mut self, holdings: &Holdings, needed: &[MirroredDatafile]) {
        let stored = &holdings.objects;
        for object in needed {
            if let Ok(at) = stored.binary_search(&object.twin()) {
                self.is_needed[at] = !holdings.is_superseded(object.twin());
            }
            match stored.binary_search(object) {
                Ok(at) => self.is_needed[at] = true,
                Err(_) => drop(self.damage.objects.insert(*object)),
            }
        }
    }
}

impl Copier {
    /// Reads these states and their lists.
    pub(super) async fn survey(&self, files: Vec<StateFile>) -> Result<StateSurvey, MirrorError> {
        let holdings = &self.holdings;
        let mut survey = StateSurvey {
            is_needed: vec![false; holdings.objects.len()],
            gaps: BTreeMap::new(),
            lists: BTreeSet::new(),
            damage: MirrorDamage::default(),
        };
        let read =
            |file: StateFile| async move { (file, self.mirror.read_state(file).await) }.boxed();
        let mut states = stream::iter(files)
            .map(read)
            .buffer_unordered(READS_MAX)
            .boxed();
        while let Some((file, state)) = states.next().await {
            match state {
                Ok(state) => {
                    survey.note_needed(holdings, &state.journals);
                    survey
                        .lists
                        .extend(state.lists.iter().map(|list| list.hash));
                }
                Err(error) if error.is_loss() => survey.damage.states.push(file),
                Err(error) => return Err(error),
            }
        }
        let read =
            |hash: TextHash| async move { (hash, self.mirror.read_list_named(hash).await) }.boxed();
        let mut lists = stream::iter(survey.lists.clone())
            .map(read)
            .buffer_unordered(READS_MAX)
            .boxed();
        while let Some((hash, list)) = lists.next().await {
            match list {
                Ok(list) => {
                    survey.note_needed(holdings, &list);
                    for object in list.into_iter().filter(|object| !holdings.has(object)) {
                        survey.gaps.entry(hash).or_default().push(object);
                    }
                }
                Err(error) if error.is_loss() => survey.damage.lists.push(hash),
                Err(error) => return Err(error),
            }
        }
        Ok(survey)
    }

    /// Whether the listing has all that the newest state needs, and none of that is marked as damaged.
    pub(super) async fn is_newest_complete(&self) -> Result<bool, MirrorError> {
        let survey = self
            .survey(self.holdings.catalog.newest().into_iter().collect())
            .await?;
        let mut objects = self.holdings.objects.iter().zip(survey.is_needed);
        let is_suspect =
            objects.any(|(object, is_needed)| is_needed && self.holdings.is_suspect(*object));
        Ok(survey.damage.count() == 0 && !is_suspect)
    }

    /// Checks all states, and uploads the lost objects of which there is a copy. The next pass writes lost lists.
    pub(super) async fn check(&mut self) -> Result<MirrorDamage, MirrorError> {
        let mut survey = self
            .survey(self.holdings.catalog.states.keys().copied().collect())
            .await?;
        let mut damage = survey.damage;
        if damage.hides_objects() {
            survey.is_needed.fill(true);
        }
        self.refresh_texts().await;
        let rotten = self.find_rot(&survey.is_needed).await?;
        self.holdings.rotten.clone_from(&rotten);
        for state in self.lasting_states() {
            damage.mended_texts += u64::from(self.mend_state(state).await?);
        }
        damage.mended_texts += self.mend_lists(survey.lists.into_iter().collect()).await?;
        damage.objects.extend(&rotten);
        if damage.count() == 0 {
            return Ok(damage);
        }
        // Another copier may have pruned meanwhile. What it has deleted is no loss, and is not uploaded again.
        if !self.mirror.catalog().await?.is_like(&self.holdings.catalog) {
            damage = MirrorDamage {
                objects: rotten.clone(),
                mended_texts: damage.mended_texts,
                ..MirrorDamage::default()
            };
        }
        tracing::warn!(
            files = damage.count(),
            "the mirror has lost files or has never received them, or they are damaged"
        );
        self.reporter
            .change(|report| report.lost_objects = damage.count());
        self.holdings
            .lists
            .retain(|(hash, _)| !damage.lists.contains(hash));
        if self
            .holdings
            .catalog
            .newest()
            .is_some_and(|newest| damage.states.contains(&newest))
        {
            self.holdings.newest = None;
        }
        self.copy_available(damage.objects.iter().copied().collect())
            .await?;
        let repaired: Vec<_> = rotten
            .into_iter()
            .filter(|object| self.holdings.has(object))
            .collect();
        for object in repaired {
            self.remove_mark(CopierMark::Damaged(object)).await;
        }
        Ok(damage)
    }

    /// Gives the mirror the texts of this version for somebody who finds it. It works without them.
    async fn refresh_texts(&self) {
        for (path, text) in [
            (README_FILE, readme(&self.volume_name)),
            (FORMAT_FILE, FORMAT_PAGE.to_owned()),
        ] {
            let found = self.mirror.target.get(path, None).await;
            if found.map_or_else(|error| error.is_loss(), |found| found != text)
                && let Err(error) = self.mirror.put_text(path, text).await
            {
                tracing::debug!(%error, "cannot update {path}");
            }
        }
    }

    /// Downloads the objects with a mark, those with the newest names, and a sample of the others or all of them.
    /// Returns the damaged ones.
    async fn find_rot(
        &mut self,
        is_needed: &[bool],
    ) -> Result<BTreeSet<MirroredDatafile>, MirrorError> {
        let depth = self.options.check.unwrap_or(CheckDepth::Sample);
        let objects = &self.holdings.objects;
        let journals = self
            .holdings
            .newest
            .as_ref()
            .map_or(&[][..], |state| &state.journals);
        let mut rotten = BTreeSet::new();
        let mut checked_bytes = 0;
        let mut intact_objects = 0;
        let mut intact_bytes = 0;
        // Steps of a prime length visit every object once, and spread a sample over old and new objects.
        let step = if depth == CheckDepth::All {
            1
        } else {
            2_147_483_647
        };
        let mut at = rand::random_range(0..objects.len().max(1));
        for _ in 0..objects.len() {
            at = (at + step) % objects.len();
            let object = objects[at];
            let is_suspect = self.holdings.is_suspect(object);
            let has_names = journals.binary_search(&object.original()).is_ok();
            let is_wanted = depth == CheckDepth::All
                || (intact_objects < SAMPLE_OBJECTS && intact_bytes < SAMPLE_BYTES);
            if !is_needed[at] || !(is_wanted || is_suspect || has_names) {
                continue;
            }
            checked_bytes += object.bytes();
            if self.is_intact(object).await? {
                if !has_names {
                    intact_objects += 1;
                    intact_bytes += object.bytes();
                }
                if is_suspect {
                    self.remove_mark(CopierMark::Damaged(object)).await;
                }
            } else {
                intact_objects = 0;
                intact_bytes = 0;
                rotten.insert(object);
                self.mark_damaged(object).await?;
            }
        }
        self.summary.checked_bytes = Some(checked_bytes);
        Ok(rotten)
    }

    /// Some servers fail every request for a damaged file. That is no outage if they deliver its other copy.
    async fn is_intact(&self, object: MirroredDatafile) -> Result<bool, MirrorError> {
        match self.mirror.is_intact(object).await {
            Err(_)
                if object.stream() == Stream::Meta
                    && self.mirror.is_intact(object.twin()).await? =>
            {
                Ok(false)
            }
            other => other,
        }
    }

    pub(super) async fn mark_damaged(&self, object: MirroredDatafile) -> Result<(), MirrorError> {
        let text = "A check has found this object damaged.\n".to_owned();
        self.mirror
            .put_text(&CopierMark::Damaged(object).path(), text)
            .await
    }

    /// Reports what a check has found, and how much of that was repaired since.
    pub(super) fn end_check(&mut self, damage: &MirrorDamage) {
        let objects = damage
            .objects
            .iter()
            .filter(|object| self.holdings.has(object));
        let lists = damage
            .lists
            .iter()
            .filter(|hash| self.holdings.has_list(**hash));
        let repaired = (objects.count() + lists.count()) as u64;
        let new_gaps = self
            .left_out
            .keys()
            .filter(|object| !damage.objects.contains(object))
            .count() as u64;
        // The cluster has lost these, the mirror has what was left, and the volume no longer uses them.
        let is_given_up = |object: &&MirroredDatafile| {
            object.stream() == Stream::Data
                && !self.holdings.has_file(object)
                && self.holdings.has(&object.twin())
                && !self.left_out.contains_key(object)
        };
        let given_up = damage.objects.iter().filter(is_given_up).count() as u64;
        self.options.check = None;
        self.reporter.change(|report| {
            report.checked_ms = self.source.metad.clock().now_ms();
            report.lost_objects = damage.count() - repaired - given_up + new_gaps;
            report.repaired_objects = repaired + damage.mended_texts;
        });
    }
}
