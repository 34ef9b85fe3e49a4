//! Chooses the journals of a state. They are fetched from the newest to the oldest, and only as far as needed.
//!
//! Unlike `qsfs recover`, this takes the newest journal even if some of its data is missing, because the other files
//! in it can still be had. The module `complete` looks for an earlier state that has the rest.

use super::DiskError;
use super::index::PieceIndex;
use super::mirror::set::MirrorSet;
use super::pieces::record_of;
use super::remark::StateRemark;
use crate::salvage::branches::Branches;
use crate::salvage::chain::{
    ContinuedHeads, MetaSpan, chain_to, follows_closely, heads, is_left_behind, is_settled,
    predecessors,
};
use crate::salvage::meta_file::{self, FetchedMeta, UnusableMeta};
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_fs::internal::RenamableRecord;
use qsfs_fs::namespace::Namespace;
use qsfs_proto::api::SegmentId;
use qsfs_shards::ShardClients;
use qsfs_volume::internal::COUNTED_ID_MAX;
use qsfs_volume::recover::replay::{MetaDatafile, visit};
use qsfs_volume::store::append::KIND_RECORD;
use qsfs_zstor::id::{DatafileId, Epoch, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::record::EncodingRecord;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Which state of a volume is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WantedState {
    /// The newest state, with the changes in the tail.
    Newest,
    /// The state at the end of this journal, which a writer of at most this epoch has pushed.
    Journal(DatafileId, Epoch),
    /// A state that a takeover has set aside, with its tail. If journals are missing, this is the newest state from
    /// before that takeover: kept tails may stand in for them, and what follows a gap is used as for [`Self::Newest`].
    SetAside(DatafileId, Epoch),
    /// The newest journal that ends by this time, in ms since the Unix epoch and by the clock of its writer. The whole
    /// second counts.
    Time(u64),
}

impl WantedState {
    /// Stands for the head of a state that was left behind, if nobody has noted that head.
    pub(super) const ANY_JOURNAL: DatafileId = DatafileId(u64::MAX);

    /// The newest state that the writers before this epoch have left, with its tail.
    pub const fn last_before(epoch: Epoch) -> Self {
        Self::SetAside(Self::ANY_JOURNAL, Epoch(epoch.0.saturating_sub(1)))
    }
}

/// What the label of the cluster says about a volume. The default stands for no label.
#[derive(Debug, Clone, Default)]
pub struct LabelFacts {
    /// The epoch that each rollback began, with the journal to which it went back.
    pub rollbacks: BTreeMap<Epoch, DatafileId>,
    /// The same for every break that was recorded.
    pub continued: ContinuedHeads,
    /// The head of the volume, and the epoch of its writer.
    pub head: Option<(DatafileId, Epoch)>,
    /// Whether the label lists disks that were not given.
    pub lacks_disks: bool,
    /// The segments of the tails that breaks have left behind.
    pub left_segments: Vec<SegmentId>,
}

/// Identifies a journal or a checkpoint. All stripes with one name have the same contents.
pub(super) type MetaName = (DatafileId, Epoch);

/// Returns the key by which meta datafiles sort from the oldest to the newest.
const fn age((id, epoch): MetaName) -> (Epoch, DatafileId) {
    (epoch, id)
}

const fn name_of(span: &MetaSpan) -> MetaName {
    (span.id, span.epoch)
}

/// The journals of a state.
pub(crate) struct ChosenChain {
    /// The checkpoint or first journal, and the journals after it.
    pub(crate) spans: Vec<MetaSpan>,
    /// Set if newer journals are left out.
    pub(crate) newer: Option<StateRemark>,
}

/// The meta datafiles of one volume, and what was fetched of them.
pub(crate) struct JournalSearch {
    clients: ShardClients,
    pub(super) mirrors: MirrorSet,
    key: VolumeKey,
    scratch: PathBuf,
    stripes: BTreeMap<MetaName, Vec<EncodingRecord>>,
    fetched: BTreeMap<MetaName, Result<FetchedMeta, UnusableMeta>>,
    /// What the label of the last choice says about breaks.
    continued: ContinuedHeads,
}

impl JournalSearch {
    pub(super) fn new(
        index: &Arc<PieceIndex>,
        volume: VolumeId,
        key: &VolumeKey,
        scratch: &Path,
    ) -> Result<Self, DiskError> {
        let stripes = index.meta_stripes(volume)?.iter().map(record_of).collect();
        Ok(Self::of_stripes(index.clients(), stripes, key, scratch))
    }

    pub(crate) fn of_stripes(
        clients: ShardClients,
        records: Vec<EncodingRecord>,
        key: &VolumeKey,
        scratch: &Path,
    ) -> Self {
        let mut stripes = BTreeMap::<_, Vec<_>>::new();
        for record in records {
            let name = (record.datafile, record.epoch);
            stripes
                .entry(name)
                .or_insert_with(|| Vec::with_capacity(1))
                .push(record);
        }
        Self {
            clients,
            mirrors: MirrorSet::default(),
            key: key.clone(),
            scratch: scratch.to_owned(),
            stripes,
            fetched: BTreeMap::new(),
            continued: ContinuedHeads::new(),
        }
    }

    /// Makes the meta datafiles of these mirrors count like those on the disks.
    pub(super) async fn add_mirrors(&mut self, mirrors: &MirrorSet) -> Result<(), DiskError> {
        for name in mirrors.journals().await? {
            self.stripes.entry(name).or_default();
        }
        self.mirrors = mirrors.clone();
        Ok(())
    }

    /// Whether the disks have a meta datafile of an earlier epoch.
    pub(super) fn has_before(&self, epoch: Epoch) -> bool {
        self.stripes.keys().any(|(_, other)| *other < epoch)
    }

    /// Leaves out the meta datafiles from this epoch on.
    pub(super) fn forget_from(&mut self, epoch: Epoch) {
        self.stripes.retain(|(_, other), _| *other < epoch);
    }

    pub(super) fn file(&self, (id, epoch): MetaName) -> MetaDatafile {
        MetaDatafile {
            id,
            path: self.scratch.join(format!("journal-{id}-{epoch}")),
        }
    }

    /// Returns each span of a chain with its fetched file.
    pub(crate) fn files(&self, chain: &[MetaSpan]) -> Vec<(MetaSpan, MetaDatafile)> {
        let with_file = |span: &MetaSpan| (*span, self.file(name_of(span)));
        chain.iter().map(with_file).collect()
    }

    async fn fetch(
        &mut self,
        name: MetaName,
    ) -> Result<Result<FetchedMeta, UnusableMeta>, DiskError> {
        if let Some(known) = self.fetched.get(&name) {
            return Ok(known.clone());
        }
        let mut outcome = Err(UnusableMeta::Incomplete);
        for record in &self.stripes[&name] {
            match meta_file::fetch(&self.clients, &self.key, record, &self.file(name)).await? {
                Err(UnusableMeta::Incomplete) => {}
                other => outcome = other,
            }
            if outcome.is_ok() {
                break;
            }
        }
        if outcome.is_err() {
            match Box::pin(self.mirrors.fetch(name.1, &self.file(name))).await? {
                Err(UnusableMeta::Incomplete) => {}
                other => outcome = other,
            }
        }
        self.fetched.insert(name, outcome.clone());
        Ok(outcome)
    }

    fn newest_first(&self) -> Vec<MetaName> {
        let mut names: Vec<_> = self.stripes.keys().copied().collect();
        names.sort_unstable_by_key(|name| std::cmp::Reverse(age(*name)));
        names
    }

    /// Returns the meta datafiles that may lead to the wanted state, the newest first.
    pub(super) async fn candidates(
        &mut self,
        wanted: WantedState,
        label: &LabelFacts,
    ) -> Result<Vec<MetaName>, DiskError> {
        let mut names = self.newest_first();
        let mut newest = None;
        for (at, &name) in names.iter().enumerate() {
            let is_wanted = match wanted {
                WantedState::Newest => true,
                WantedState::Journal(id, epoch) => name.0 == id && name.1 <= epoch,
                WantedState::SetAside(id, epoch) => name.0 <= id && name.1 <= epoch,
                WantedState::Time(limit_ms) => {
                    self.fetch(name).await?.is_ok_and(|(span, time_ms)| {
                        span.first.is_some() && time_ms / 1_000 <= limit_ms / 1_000
                    })
                }
            };
            if is_wanted {
                newest = Some(at);
                break;
            }
        }
        let Some(newest) = newest else {
            return match wanted {
                WantedState::Newest | WantedState::SetAside(WantedState::ANY_JOURNAL, _) => {
                    Ok(Vec::new())
                }
                _ => Err(DiskError::NoSuchState),
            };
        };
        let mut epoch = names[newest].1;
        if wanted == WantedState::Newest {
            // A rollback counts even if nothing was written after it.
            epoch = epoch.max(label.rollbacks.keys().last().copied().unwrap_or_default());
        }
        let branches = Branches(&label.rollbacks);
        let lineage = branches.lineage(branches.of(epoch), &self.stripes);
        names.drain(..newest);
        names.retain(|name| lineage.includes(*name));
        Ok(names)
    }

    /// Returns the newest chain that leads to the wanted state, or comes closest to it. It is empty if there is none.
    pub(crate) async fn choose(
        &mut self,
        wanted: WantedState,
        label: &LabelFacts,
    ) -> Result<ChosenChain, DiskError> {
        let names = self.candidates(wanted, label).await?;
        self.continued.clone_from(&label.continued);
        self.newest_chain(&names).await
    }

    /// Returns the newest chain among these meta datafiles, which are in order from the newest to the oldest.
    pub(super) async fn newest_chain(
        &mut self,
        names: &[MetaName],
    ) -> Result<ChosenChain, DiskError> {
        let mut spans = Vec::new();
        for &name in names {
            let Ok((span, _)) = self.fetch(name).await? else {
                continue;
            };
            spans.push(span);
            if span.first.is_none_or(|first| first == 1) {
                spans.sort_unstable_by_key(name_of);
                let continues_it =
                    |(id, epoch): &MetaName| *epoch < span.epoch && follows_closely(span.id, *id);
                if is_settled(&spans, &span) && !names.iter().any(continues_it) {
                    break;
                }
            }
        }
        spans.sort_unstable_by_key(name_of);
        let links = predecessors(&spans, &self.continued);
        let head = heads(&spans, &links).first().copied();
        let reached = head.map(|(at, epoch)| age((spans[at].id, epoch)));
        let spans = head.map_or_else(Vec::new, |(at, _)| chain_to(at, &spans, &links));
        let newer = &names[..names.partition_point(|name| Some(age(*name)) > reached)];
        let newer = newer.last().map(|next| StateRemark::NewerJournals {
            count: newer.len(),
            // A journal that can be read is left out only because its predecessor is on none of the disks.
            reason: self.fetched[next]
                .clone()
                .err()
                .unwrap_or(UnusableMeta::Incomplete),
        });
        Ok(ChosenChain { spans, newer })
    }

    /// Returns the readable journals that only lost journals separate from a chain, in the order of their operations.
    pub(super) fn beyond_gaps(&self, chain: &ChosenChain) -> Vec<MetaSpan> {
        let Some(StateRemark::NewerJournals {
            reason: UnusableMeta::Incomplete,
            ..
        }) = chain.newer
        else {
            return Vec::new();
        };
        let head = chain.spans.last();
        let mut journals: Vec<MetaSpan> = Vec::new();
        for name in self.newest_first() {
            let Some(Ok((span, _))) = self.fetched.get(&name) else {
                continue;
            };
            // A later writer has not continued this journal.
            if journals
                .last()
                .is_some_and(|next| Some(span.last) >= next.first)
            {
                continue;
            }
            let follows =
                |head: &MetaSpan| age(name) > age(name_of(head)) && span.first > Some(head.last);
            // Only the journals of its own history tell what a counted id means.
            if span.id <= COUNTED_ID_MAX || !head.is_none_or(follows) {
                break;
            }
            journals.push(*span);
        }
        journals.reverse();
        journals
    }

    /// Returns the record of an operation, unless a checkpoint has replaced its journal.
    pub(super) fn record_at(&self, chain: &[MetaSpan], sequence: u64) -> Option<Vec<u8>> {
        let has_it = |span: &&MetaSpan| {
            let operations = span.first.map(|first| first..=span.last);
            operations.is_some_and(|operations| operations.contains(&sequence))
        };
        let file = self.file(name_of(chain.iter().find(has_it)?));
        let media: Arc<dyn Media> = Arc::new(DiskMedia);
        let mut found = None;
        let visited = visit(&media, &file, |frame| {
            if frame.kind == KIND_RECORD && Namespace::record_sequence(frame.payload)? == sequence {
                found = Some(frame.payload.to_vec());
            }
            Ok(())
        });
        visited.ok().and(found)
    }

    /// Looks for the newest journal of an earlier writer that has operations which the chain lacks.
    pub(crate) async fn other_history(
        &mut self,
        chain: &[MetaSpan],
        label: &LabelFacts,
    ) -> Result<Option<StateRemark>, DiskError> {
        let branches = Branches(&label.rollbacks);
        let branch = chain.last().map(|head| branches.of(head.epoch));
        let is_other = |name: &MetaName| {
            let fetched = self.fetched.get(name).and_then(|known| known.as_ref().ok());
            // The user knows of a rollback that the label lists.
            Some(branches.of(name.1)) == branch
                && is_left_behind(chain, *name, fetched.map(|(span, _)| span))
        };
        let Some(name) = self.newest_first().into_iter().find(is_other) else {
            return Ok(None);
        };
        let Ok((span, time_ms)) = self.fetch(name).await? else {
            return Ok(None);
        };
        // After a takeover, the next writer pushes the operations of the tail again.
        let last = self.record_at(&[span], span.last);
        let versions = last.zip(self.record_at(chain, span.last));
        let is_repeated =
            versions.is_some_and(|(one, other)| RenamableRecord(&one).is_same_as(&other));
        Ok((!is_repeated).then_some(StateRemark::OtherHistory {
            journal: name.0,
            time_ms,
        }))
    }
}
