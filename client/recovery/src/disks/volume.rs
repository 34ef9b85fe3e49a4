//! Opens one state of a volume on its disks as a read-only filesystem.

mod other_tails;

use super::complete::EarlierStates;
use super::contents::{CountedUses, DatafileSource, DiskContents, DiskStore, StripeSource};
use super::gaps::{GapReplay, PassedGaps};
use super::index::PieceIndex;
use super::mirror::earlier::EarlierMirrorStates;
use super::mirror::set::MirrorSet;
use super::remark::StateRemark;
use super::state::{ChosenChain, JournalSearch, LabelFacts, WantedState};
use super::tail::{
    TailBeyondGap, TailData, TailOutcome, TailReplay, checksum_of, newest_operation,
};
use super::{BackendFiles, DiskError};
use crate::salvage::chain::MetaSpan;
use crate::salvage::is_blank;
use crate::salvage::meta_file::{UnusableMeta, time_ms};
use other_tails::ComparedState;
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_fs::filesystem::{Caller, FileSystem, FileSystemOptions};
use qsfs_fs::namespace::{Namespace, NamespaceError, Operation, Owner};
use qsfs_proto::api::{SEGMENTS_MAX, TailSegment, Volume};
use qsfs_tail::TailCluster;
use qsfs_tail::internal::StoredTailFile;
use qsfs_volume::error::MountError;
use qsfs_volume::internal::COUNTED_ID_MAX;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::recover::replay::{MetaDatafile, load_checkpoint, visit};
use qsfs_volume::store::append::KIND_RECORD;
use qsfs_zstor::id::{BackendId, DatafileId, Epoch, VolumeId};
use qsfs_zstor::key::VolumeKey;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The number of files that [`DiskVolume::endangered_files`] names.
const NAMED_FILES_MAX: usize = 10_000;

/// The disks of a volume, with the index of its pieces.
pub struct VolumeDisks {
    /// The index of the volume's pieces, and of those of the cluster's stored backups.
    pub index: Arc<PieceIndex>,
    /// The mirrors that are read together with the disks.
    pub mirrors: MirrorSet,
    volume: VolumeId,
    key: VolumeKey,
    tail: Vec<StoredTailFile>,
    are_all_tails_listed: bool,
    scratch: PathBuf,
}

/// One state of a volume, read from its disks.
pub struct DiskVolume {
    /// The files and snapshots of the state.
    pub filesystem: Arc<FileSystem>,
    /// The newest journal of the state, and the epoch of its writer.
    pub head: (DatafileId, Epoch),
    /// The time of the last operation, in ms since the Unix epoch.
    pub changed_ms: u64,
    /// The number of operations that came from the tail.
    pub tail_operations: u64,
    /// What is missing of the state as a whole, and how it was chosen.
    pub remarks: Vec<StateRemark>,
    pub(crate) contents: Arc<DiskContents>,
    /// Set if the state has changes from after a lost journal.
    pub(crate) gaps: Option<PassedGaps>,
    /// `None` for a state of a mirror.
    pub(crate) earlier_states: Option<Box<EarlierStates>>,
    /// Set if an extraction may take files from an earlier state of the mirror.
    pub(crate) earlier_in_mirror: Option<Box<EarlierMirrorStates>>,
}

impl std::fmt::Debug for DiskVolume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("DiskVolume").field(&self.head).finish()
    }
}

/// The files that use datafiles of which the disks have too few pieces.
#[derive(Debug, Default)]
pub struct EndangeredFiles {
    /// The number of such files in the present.
    pub count: u64,
    /// The paths of the first of them.
    pub paths: Vec<PathBuf>,
    /// Whether contents that only snapshots have are affected.
    pub affects_snapshots: bool,
}

/// A namespace at the end of a chain and its tail.
pub(crate) struct ReplayedState {
    pub(crate) namespace: Namespace,
    uses: CountedUses,
    data: TailData,
    tail: TailOutcome,
    /// See [`TailReplay::known`].
    tail_checksums: BTreeMap<u64, u32>,
    failure: Option<StateRemark>,
    gaps: Option<PassedGaps>,
}

impl VolumeDisks {
    /// Indexes the pieces of the kit's volume. `scratch` must be an empty private directory, and must exist for as long
    /// as the result is used. See [`PieceIndex::update`] for `expect` and `progress`. Blocks.
    pub fn open(
        backends: &[BackendFiles],
        kit: &RecoveryKit,
        scratch: &Path,
        expect: &(dyn Fn(u64) + Sync),
        progress: &(dyn Fn() + Sync),
    ) -> Result<Self, DiskError> {
        // Backups of the metadata are stored like a volume with the id of the cluster.
        let backups = VolumeId::from_bytes(*kit.cluster.as_bytes());
        let volumes = Some(vec![kit.volume_id, backups]);
        let index = PieceIndex::new(backends, volumes, &scratch.join("pieces"))?;
        index.update(expect, progress)?;
        // Running agents remove an entry of the tail when its journal is stored. So the tail is opened first, and the
        // index is then brought up to date, which also completes what was pushed while the first update ran.
        let (tail, are_all_tails_listed) = index.tail_files(kit.volume_id);
        index.update(expect, progress)?;
        Ok(Self {
            index: Arc::new(index),
            mirrors: MirrorSet::default(),
            volume: kit.volume_id,
            key: kit.key.clone(),
            tail,
            are_all_tails_listed,
            scratch: scratch.to_owned(),
        })
    }

    /// Builds the namespace of a state. A state that was opened before must have been dropped. Blocks.
    pub async fn open_state(
        &self,
        wanted: WantedState,
        label: &LabelFacts,
        hide_snapshots: bool,
    ) -> Result<DiskVolume, DiskError> {
        let mut search = JournalSearch::new(&self.index, self.volume, &self.key, &self.scratch)?;
        search.add_mirrors(&self.mirrors).await?;
        let mut chain = search.choose(wanted, label).await?;
        let mut tail_until = match wanted {
            WantedState::Newest => Some(Epoch(u64::MAX)),
            WantedState::SetAside(_, epoch) => Some(epoch.next()),
            WantedState::Journal(..) | WantedState::Time(_) => None,
        };
        let mut state = self.replay(&search, &chain.spans, label, tail_until)?;
        let mut remarks = Vec::new();
        let compared = self.compare(&state, &search, &chain.spans);
        let (of_winner, of_loser) = compared.find_winner(wanted, label).unzip();
        let (given_label, label) = (label, of_winner.as_ref().unwrap_or(label));
        if of_winner.is_some() {
            drop(state);
            chain = search.choose(wanted, label).await?;
            state = self.replay(&search, &chain.spans, label, tail_until)?;
        }
        // A recovery that could not see the files has begun a new history, which must not hide the former one.
        while wanted == WantedState::Newest
            && let Some(root) = chain.spans.first().filter(|root| root.first == Some(1))
            && chain.newer.is_none()
            && is_blank(&state.namespace)?
            && search.has_before(root.epoch)
        {
            tail_until = Some(root.epoch);
            search.forget_from(root.epoch);
            drop(state);
            chain = search.choose(wanted, label).await?;
            state = self.replay(&search, &chain.spans, label, tail_until)?;
            remarks = vec![StateRemark::EmptyHistorySkipped];
        }
        let head = chain.spans.last().map(|span| (span.id, span.epoch));
        let may_pass_gaps = match wanted {
            WantedState::Newest | WantedState::SetAside(..) => true,
            WantedState::Journal(id, _) => search
                .beyond_gaps(&chain)
                .last()
                .is_some_and(|last| last.id == id),
            WantedState::Time(_) => false,
        };
        if may_pass_gaps && self.pass_gaps(&mut state, &search, &chain)? {
            chain.newer = Some(StateRemark::GapsPassed {
                exact: head.map(|(id, _)| id),
            });
        } else if head.is_none() && state.tail.operations == 0 {
            return Err(self.why_no_state(chain));
        }
        let head = head.unwrap_or_default();
        if state.gaps.is_none() && matches!(wanted, WantedState::Journal(id, _) if id != head.0) {
            return Err(self.why_no_state(chain));
        }
        if wanted == WantedState::Newest {
            let label_head = label.head.filter(|_| remarks.is_empty());
            let is_behind = label_head.is_some_and(|(id, epoch)| id > head.0 && epoch >= head.1);
            let has_tail = self.tail.iter().any(|file| file.segment.epoch >= head.1);
            state.tail.is_damaged |= !has_tail && !self.are_all_tails_listed;
            let newer = chain
                .newer
                .or(self.unidentified_after(head.0, &state.namespace)?);
            remarks.extend(missing_changes(newer, state.tail, is_behind));
            if label.lacks_disks
                && state.tail.operations == 0
                && !remarks.iter().any(StateRemark::is_loss)
            {
                remarks.push(StateRemark::TailMayBeElsewhere);
            }
            remarks.extend(of_loser.or(search.other_history(&chain.spans, label).await?));
            if !remarks.iter().any(StateRemark::is_loss) && tail_until == Some(Epoch(u64::MAX)) {
                let compared = self.compare(&state, &search, &chain.spans);
                remarks.extend(compared.remarks(given_label));
            }
        } else {
            state.tail.is_damaged |= self.lacks_left_tail(wanted, head.1, label);
            let missing = missing_changes(chain.newer, state.tail, false);
            remarks.extend(missing.or(missing_head(wanted, head.0)));
        }
        let volume = (self.volume, &self.key);
        let mut opened = state.finish(
            |uses| {
                self.mirrors
                    .behind(Box::new(StripeSource::new(&self.index, volume, uses)))
            },
            head,
            remarks,
            hide_snapshots,
        )?;
        opened.earlier_states = Some(Box::new(EarlierStates {
            names: search.candidates(wanted, label).await?,
            search,
            chain: chain.spans,
            index: Arc::clone(&self.index),
            volume: self.volume,
            key: self.key.clone(),
            scratch: self.scratch.join("earlier"),
            may_fill_in: wanted == WantedState::Newest,
        }));
        Ok(opened)
    }

    const fn compare<'a>(
        &'a self,
        state: &'a ReplayedState,
        search: &'a JournalSearch,
        chain: &'a [MetaSpan],
    ) -> ComparedState<'a> {
        ComparedState {
            disks: self,
            state,
            search,
            chain,
        }
    }

    /// Whether the end of the tail that was left with a state is on a missing disk. `since` is the epoch of its head.
    fn lacks_left_tail(&self, wanted: WantedState, since: Epoch, label: &LabelFacts) -> bool {
        let WantedState::SetAside(_, until) = wanted else {
            return false;
        };
        let segments = label.left_segments.iter();
        let last = segments
            .filter(|id| (since..=until).contains(&id.epoch))
            .max();
        label.lacks_disks && last.is_some_and(|id| self.tail.iter().all(|file| file.segment != *id))
    }

    /// Adds what the journals and the tail have after a gap. Returns false if they have nothing.
    fn pass_gaps(
        &self,
        state: &mut ReplayedState,
        search: &JournalSearch,
        chain: &ChosenChain,
    ) -> Result<bool, DiskError> {
        let journals = search.beyond_gaps(chain);
        let epoch = state.tail.sole_epoch;
        // Another writer need not have continued the operations that came from the tail.
        if state.tail.operations > 0 && journals.iter().any(|span| Some(span.epoch) != epoch) {
            return Ok(false);
        }
        let is_lost = |remark: &StateRemark| {
            matches!(
                remark,
                StateRemark::NewerJournals {
                    reason: UnusableMeta::Incomplete,
                    ..
                }
            )
        };
        let precedes_tail = |last: &MetaSpan| last.id > COUNTED_ID_MAX && Some(last.epoch) <= epoch;
        let goes_on = state.tail.has_gap
            && chain.newer.as_ref().is_none_or(is_lost)
            && journals
                .last()
                .or(chain.spans.last())
                .is_some_and(precedes_tail);
        let tail = goes_on.then(|| TailBeyondGap {
            volume: self.volume,
            key: &self.key,
            files: self
                .tail
                .iter()
                .filter(|file| Some(file.segment.epoch) == epoch)
                .collect(),
        });
        state.pass_gaps(&self.scratch, &search.files(&journals), tail)
    }

    /// Looks for a datafile after the head that has lost all its headers. Unless files use it, it may be a journal.
    fn unidentified_after(
        &self,
        head: DatafileId,
        namespace: &Namespace,
    ) -> Result<Option<StateRemark>, DiskError> {
        for id in self.index.unidentified(self.volume)? {
            if id > head && namespace.live_bytes(id)? == 0 {
                return Ok(Some(StateRemark::NewerJournals {
                    count: 1,
                    reason: UnusableMeta::Incomplete,
                }));
            }
        }
        Ok(None)
    }

    fn why_no_state(&self, chain: ChosenChain) -> DiskError {
        match chain.newer {
            Some(StateRemark::NewerJournals { reason, .. })
                if reason != UnusableMeta::Incomplete =>
            {
                DiskError::Journal(reason)
            }
            _ if self.index.knows(self.volume) => DiskError::TooFewDisks,
            _ => DiskError::NoPieces,
        }
    }

    /// Replays a chain, and the tails of the epochs before `tail_until`. A journal that does not fit ends the replay.
    fn replay(
        &self,
        search: &JournalSearch,
        chain: &[MetaSpan],
        label: &LabelFacts,
        tail_until: Option<Epoch>,
    ) -> Result<ReplayedState, DiskError> {
        let mut state = replay_chain(&self.scratch, search.files(chain))?;
        if let Some(until) = tail_until.filter(|_| state.failure.is_none()) {
            let replay = state.tail_replay((self.volume, &self.key), search, chain);
            let head_epoch = chain.last().map(|head| head.epoch);
            let from = head_epoch.max(
                label
                    .rollbacks
                    .keys()
                    .copied()
                    .rfind(|epoch| *epoch < until),
            );
            state.tail = replay.run(&self.tail, from.unwrap_or_default()..until)?;
        }
        Ok(state)
    }
}

/// Returns a remark if a state that was set aside has a later head than the disks give.
fn missing_head(wanted: WantedState, head: DatafileId) -> Option<StateRemark> {
    matches!(wanted, WantedState::SetAside(id, _) if id != head && id != WantedState::ANY_JOURNAL)
        .then_some(StateRemark::NewerChangesElsewhere)
}

/// Replays a checkpoint or first journal and the journals after it. A journal that does not fit ends the replay.
pub(crate) fn replay_chain(
    scratch: &Path,
    chain: Vec<(MetaSpan, MetaDatafile)>,
) -> Result<ReplayedState, DiskError> {
    let mut state = ReplayedState::new(scratch)?;
    for (span, file) in chain {
        if !state.apply(&span, file, &mut |_| {})? {
            break;
        }
    }
    Ok(state)
}

impl ReplayedState {
    /// Begins with an empty namespace. A former state in this directory must have been dropped.
    pub(super) fn new(scratch: &Path) -> Result<Self, DiskError> {
        let dir = scratch.join("names");
        Namespace::reset(&dir)?;
        Ok(Self {
            namespace: Namespace::open(&dir)?,
            uses: CountedUses::default(),
            data: TailData::new(scratch),
            tail: TailOutcome::default(),
            tail_checksums: BTreeMap::new(),
            failure: None,
            gaps: None,
        })
    }

    /// Loads a checkpoint, or replays a journal and passes its operations to `observe`. Returns false if an operation
    /// does not fit.
    pub(super) fn apply(
        &mut self,
        span: &MetaSpan,
        file: MetaDatafile,
        observe: &mut dyn FnMut(&Operation),
    ) -> Result<bool, DiskError> {
        let media: Arc<dyn Media> = Arc::new(DiskMedia);
        if span.first.is_none() {
            load_checkpoint(&media, &self.namespace, &[file])?;
            self.uses.checkpoint = span.epoch;
            return Ok(true);
        }
        let replayed = visit(&media, &file, |frame| {
            if frame.kind == KIND_RECORD {
                self.namespace.replay(frame.payload)?;
                let operation = Operation::decode(frame.payload)?;
                observe(&operation);
                let extents = operation.all_extents().into_iter();
                let counted = extents.filter(|extent| extent.datafile <= COUNTED_ID_MAX);
                let uses = counted.map(|extent| (extent.datafile, (span.epoch, extent)));
                self.uses.named.extend(uses);
            }
            Ok(())
        });
        match replayed {
            Ok(_) => Ok(true),
            Err(MountError::Namespace(error @ NamespaceError::Replay { .. })) => {
                self.failure = Some(StateRemark::ReplayFailed(error.to_string()));
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Whether an operation of the chain did not fit.
    pub(crate) const fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Prepares to apply a tail. The namespace must be at the end of `chain`.
    fn tail_replay<'a>(
        &'a mut self,
        (volume, key): (VolumeId, &'a VolumeKey),
        search: &JournalSearch,
        chain: &[MetaSpan],
    ) -> TailReplay<'a> {
        let sequence = self.namespace.applied_sequence();
        let last = search.record_at(chain, sequence);
        let known = last.map(|record| (sequence, checksum_of(&record)));
        self.tail_checksums = known.into_iter().collect();
        TailReplay {
            volume,
            key,
            namespace: &self.namespace,
            data: &mut self.data,
            known: &mut self.tail_checksums,
        }
    }

    /// Applies a tail that agents have. Returns false if some of its operations may be missing.
    pub(crate) async fn follow_tail(
        &mut self,
        agents: Arc<dyn TailCluster>,
        segments: &[TailSegment],
        (search, chain): (&JournalSearch, &[MetaSpan]),
    ) -> Result<bool, DiskError> {
        if segments.is_empty() || self.has_failed() {
            return Ok(segments.is_empty());
        }
        let key = agents.key();
        let replay = self.tail_replay((agents.volume(), &key), search, chain);
        replay.follow(agents, segments).await
    }

    /// Adds the changes that follow a gap. Returns false if there are none, or if the replay of the chain has failed.
    pub(super) fn pass_gaps(
        &mut self,
        scratch: &Path,
        journals: &[(MetaSpan, MetaDatafile)],
        tail: Option<TailBeyondGap<'_>>,
    ) -> Result<bool, DiskError> {
        if (journals.is_empty() && tail.is_none()) || self.failure.is_some() {
            return Ok(false);
        }
        let mut written = std::mem::take(&mut self.data.written);
        let mut rewritten = |ino| written.extend([ino]);
        let mut replay = GapReplay::new(&self.namespace, scratch, &mut rewritten)?;
        match tail {
            Some(tail) => {
                self.tail.operations += tail.run(&mut replay, journals, &mut self.data)?
            }
            None => replay.add_journals(journals)?,
        }
        self.gaps = replay.finish();
        self.data.written = written;
        Ok(self.gaps.is_some())
    }

    /// Puts a filesystem on top of the namespace and the source that `source_of` makes.
    pub(crate) fn finish(
        self,
        source_of: impl FnOnce(CountedUses) -> Box<dyn DatafileSource>,
        head: (DatafileId, Epoch),
        mut remarks: Vec<StateRemark>,
        hide_snapshots: bool,
    ) -> Result<DiskVolume, DiskError> {
        let contents = Arc::new(DiskContents {
            tail: self.data,
            source: source_of(self.uses),
        });
        let live = self.namespace.live_datafiles()?.into_iter();
        let store = Arc::new(DiskStore {
            contents: Arc::clone(&contents),
            used_bytes: live.fold(0, |sum, (_, bytes)| bytes.saturating_add(sum)),
        });
        let options = FileSystemOptions {
            read_only: true,
            control_socket: None,
            hide_snapshots,
        };
        let changed_ms = time_ms(self.namespace.clock());
        let namespace = Arc::new(self.namespace);
        let filesystem = FileSystem::new(namespace, store, options, Caller::current())?;
        remarks.extend(self.failure);
        remarks.extend(
            filesystem
                .is_restoring()
                .then_some(StateRemark::RestoreUnfinished),
        );
        Ok(DiskVolume {
            filesystem: Arc::new(filesystem),
            head,
            changed_ms,
            tail_operations: self.tail.operations,
            remarks,
            contents,
            gaps: self.gaps,
            earlier_states: None,
            earlier_in_mirror: None,
        })
    }
}

/// Decides whether changes after the newest state are missing. `is_behind` says that the label has a newer head.
fn missing_changes(
    newer_journals: Option<StateRemark>,
    tail: TailOutcome,
    is_behind: bool,
) -> Option<StateRemark> {
    // The tail has the operations of a journal whose push was interrupted.
    let is_continued = tail.operations > 0 && !tail.has_gap;
    let unexplained = newer_journals.filter(|remark| {
        let is_incomplete = matches!(
            remark,
            StateRemark::NewerJournals {
                count: 1,
                reason: UnusableMeta::Incomplete
            }
        );
        !(is_continued && is_incomplete)
    });
    let is_elsewhere = tail.has_gap || (is_behind && !is_continued);
    unexplained
        .or(is_elsewhere.then_some(StateRemark::NewerChangesElsewhere))
        .or(tail.is_damaged.then_some(StateRemark::TailDamaged))
}

impl DiskVolume {
    /// Lists what a mirror stores, which [`Self::endangered_files`] needs. The pieces of disks are listed already.
    pub async fn list_stored(&self) -> Result<(), DiskError> {
        self.contents.source.list_stored().await
    }

    /// Finds the files of which a part cannot be read, as far as the index tells. Damage shows only when a piece is
    /// read, and an accepted loss does not count. Blocks.
    pub fn endangered_files(&self) -> Result<EndangeredFiles, DiskError> {
        let namespace = self.filesystem.namespace();
        let mut stored = BTreeMap::new();
        for (datafile, _) in namespace.live_datafiles()? {
            stored.insert(datafile, self.contents.source.stored_bytes(datafile)?);
        }
        let mut found = EndangeredFiles::default();
        let mut named = BTreeSet::new();
        let mut last = None;
        namespace.references(&mut |owner, extent| {
            let range = extent.offset..extent.offset + extent.bytes;
            let is_stored = stored.get(&extent.datafile) >= Some(&range.end);
            if !is_stored && !extent.is_lost() && !self.contents.tail.has(extent.datafile, &range) {
                match owner {
                    // The extents of a file follow each other.
                    Owner::File(file) if last.replace(file.ino) != Some(file.ino) => {
                        found.count += 1;
                        named.extend((named.len() < NAMED_FILES_MAX).then_some(file.ino));
                    }
                    Owner::File(_) => {}
                    Owner::Snapshot(_) => found.affects_snapshots = true,
                }
            }
            ControlFlow::Continue(())
        })?;
        found.paths = namespace.paths(&named)?.into_keys().collect();
        Ok(found)
    }
}

/// Returns the segments of the newest writer of a volume that these backends hold, unless that writer is older than
/// the volume's epoch. Its segments begin at a head, so they have all changes that were not pushed. Blocks.
pub fn newest_tail(backends: &[(BackendId, BackendFiles)], volume: &Volume) -> Vec<TailSegment> {
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    for (backend, files) in backends {
        for file in StoredTailFile::open_all(&files.tails, volume.id).unwrap_or_default() {
            found.entry(file.segment).or_default().insert(*backend);
        }
    }
    let epochs = found.keys().map(|id| id.epoch);
    let newest = epochs.fold(volume.epoch, Epoch::max);
    found.retain(|id, _| id.epoch == newest);
    let surplus = found.len().saturating_sub(SEGMENTS_MAX);
    let segment = |(id, members)| TailSegment {
        id,
        members: Vec::from_iter(members),
        required: false,
        acknowledged: None,
        last_sequence: None,
    };
    found.into_iter().skip(surplus).map(segment).collect()
}

/// Returns the time of the newest operation in the tails that these backends hold of a volume, in ms since the Unix
/// epoch. Blocks.
pub fn newest_tail_ms(backends: &[BackendFiles], kit: &RecoveryKit) -> Option<u64> {
    let of_backend = |files: &BackendFiles| StoredTailFile::open_all(&files.tails, kit.volume_id);
    let files: Vec<_> = backends.iter().flat_map(of_backend).flatten().collect();
    newest_operation(&files, kit.volume_id, &kit.key).map(|operation| time_ms(operation.time))
}
