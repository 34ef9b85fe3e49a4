//! Finds the newest *complete state*: one whose journals are on the disks, with all data of its files and snapshots.
//!
//! Disks that are catching up get journals before their data, so their newest state may have less than an earlier one.
//! The search replays each chain once, from the newest chain to the oldest, and stops at the first chain that has a
//! complete state. It asks the index for pieces, and reads no file contents.

use super::DiskError;
use super::contents::{DatafileSource, StripeSource};
use super::index::PieceIndex;
use super::state::{JournalSearch, MetaName};
use super::versions::{EarlierFiles, LaterWrites};
use super::volume::{DiskVolume, ReplayedState, replay_chain};
use crate::salvage::chain::MetaSpan;
use crate::salvage::is_blank;
use crate::salvage::meta_file::time_ms;
use qsfs_fs::internal::LOST_DATAFILE;
use qsfs_fs::namespace::Namespace;
use qsfs_zstor::id::{DatafileId, VolumeId};
use qsfs_zstor::key::VolumeKey;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// A state of which the disks have enough pieces for all files and snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompleteState {
    /// Its newest journal or checkpoint.
    pub journal: DatafileId,
    /// The time of its last operation, in ms since the Unix epoch.
    pub changed_ms: u64,
    /// Its number, if it is a state of a mirror.
    pub mirror_state: Option<u64>,
}

/// The states on the disks that lead to an open state.
pub(crate) struct EarlierStates {
    pub(super) search: JournalSearch,
    /// The meta datafiles of the open state's history, the newest first.
    pub(super) names: Vec<MetaName>,
    /// The chain of the open state. After a search, it is the chain of the complete state.
    pub(super) chain: Vec<MetaSpan>,
    pub(super) index: Arc<PieceIndex>,
    pub(super) volume: VolumeId,
    pub(super) key: VolumeKey,
    /// A directory that nothing else uses.
    pub(super) scratch: PathBuf,
    /// Whether files may be taken from an earlier state. A user who names a state gets exactly that state.
    pub(crate) may_fill_in: bool,
}

/// The datafiles that a replay has met and not yet found on the disks, each with the end of its used bytes.
#[derive(Default)]
struct NeededDatafiles(BTreeMap<DatafileId, u64>);

impl NeededDatafiles {
    fn add(&mut self, datafile: DatafileId, end: u64) {
        let known = self.0.entry(datafile).or_default();
        *known = end.max(*known);
    }

    /// Whether the disks have all that the namespace uses. A datafile that is stored or unused is forgotten, and the
    /// check ends at the first missing one, so that a check after each journal costs only what that journal has added.
    fn are_stored(
        &mut self,
        namespace: &Namespace,
        source: &dyn DatafileSource,
        damaged: &BTreeSet<DatafileId>,
    ) -> Result<bool, DiskError> {
        while let Some((&datafile, &end)) = self.0.last_key_value() {
            if datafile != LOST_DATAFILE
                && namespace.live_bytes(datafile)? > 0
                && (damaged.contains(&datafile) || source.stored_bytes(datafile)? < end)
            {
                return Ok(false);
            }
            self.0.pop_last();
        }
        Ok(true)
    }
}

impl EarlierStates {
    /// Returns the newest complete state that has any files, and what was written between it and `open`. The datafiles
    /// in `damaged` count as missing. Can be called only once. Blocks.
    pub(crate) async fn find_complete(
        &mut self,
        open: &DiskVolume,
        damaged: &BTreeSet<DatafileId>,
    ) -> Result<Option<(CompleteState, LaterWrites)>, DiskError> {
        Namespace::reset(&self.scratch)?;
        std::fs::create_dir(&self.scratch).map_err(DiskError::io("create", &self.scratch))?;
        let head = self.chain.last().map_or(0, |head| head.last);
        let mut writes = LaterWrites::create(&self.scratch.join("writes"), head)?;
        for &ino in &open.contents.tail.written {
            writes.add(ino, u64::MAX)?;
        }
        while let Some(&root) = self.chain.first() {
            if let Some((at, state)) = self.search_chain(open, damaged, &mut writes)? {
                self.chain.truncate(at + 1);
                return Ok(Some((state, writes)));
            }
            if root.first.is_some() {
                break;
            }
            // Under retention, all checkpoints together may be larger than the temporary directory.
            self.names.retain(|&(id, epoch)| {
                let is_earlier = id < root.id && epoch <= root.epoch;
                if !is_earlier {
                    let _ = std::fs::remove_file(self.search.file((id, epoch)).path);
                }
                is_earlier
            });
            self.chain = self.search.newest_chain(&self.names).await?.spans;
        }
        Ok(None)
    }

    /// Replays the chain, and returns its last complete state with its position in the chain.
    fn search_chain(
        &self,
        open: &DiskVolume,
        damaged: &BTreeSet<DatafileId>,
        writes: &mut LaterWrites,
    ) -> Result<Option<(usize, CompleteState)>, DiskError> {
        let mut state = ReplayedState::new(&self.scratch)?;
        let mut needed = NeededDatafiles::default();
        let mut found = None;
        for (at, (span, file)) in self.search.files(&self.chain).into_iter().enumerate() {
            let mut noted = Ok(());
            let fits = state.apply(&span, file, &mut |operation| {
                for extent in operation.all_extents() {
                    needed.add(
                        extent.datafile,
                        extent.offset.saturating_add(extent.bytes.into()),
                    );
                }
                if noted.is_ok() {
                    noted = writes.add_operation(operation, span.last);
                }
            })?;
            noted?;
            if !fits {
                return Ok(found);
            }
            let namespace = &state.namespace;
            if span.first.is_none() {
                // A checkpoint does not say where the used bytes end, but it refers only to sealed datafiles.
                for (datafile, _) in namespace.live_datafiles()? {
                    needed.add(datafile, 1);
                }
            }
            if needed.are_stored(namespace, &*open.contents.source, damaged)?
                && !is_blank(namespace)?
            {
                let complete = CompleteState {
                    journal: span.id,
                    changed_ms: time_ms(namespace.clock()),
                    mirror_state: None,
                };
                found = Some((at, complete));
            }
        }
        writes.add_chain(&self.chain);
        Ok(found)
    }

    /// Opens the state that [`Self::find_complete`] has found. Blocks.
    pub(crate) fn open(self, writes: LaterWrites) -> Result<EarlierFiles, DiskError> {
        let head = self.chain.last().map(|head| (head.id, head.epoch));
        let volume = replay_chain(&self.scratch, self.search.files(&self.chain))?.finish(
            |uses| {
                self.search.mirrors.behind(Box::new(StripeSource::new(
                    &self.index,
                    (self.volume, &self.key),
                    uses,
                )))
            },
            head.unwrap_or_default(),
            Vec::new(),
            false,
        )?;
        Ok(EarlierFiles { volume, writes })
    }
}

impl DiskVolume {
    /// Looks for the newest complete state that leads to this state. Finds none in a mirror, or on a second call.
    /// Blocks.
    pub async fn find_complete_state(&mut self) -> Result<Option<CompleteState>, DiskError> {
        let Some(mut states) = self.earlier_states.take() else {
            return Ok(None);
        };
        let found = states.find_complete(self, &BTreeSet::new()).await;
        let found = found.map(|found| found.map(|(state, _)| state));
        Namespace::reset(&states.scratch)?;
        found
    }
}
