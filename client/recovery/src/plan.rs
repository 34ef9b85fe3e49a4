//! The plan of `qsfs recover`: the records and heads with which the metadata service is rebuilt from the backends.
//!
//! ```text
//! BackendScan:  pieces -> stripes
//! RecoveryPlan: from_backup -> for each volume: use_salvaged with a kit, keep_backup without one -> decide
//! ```
//!
//! A volume with retention takes `use_history` or `keep_history` instead.
//!
//! This file only decides and does no I/O. The caller opens the label of the cluster, and writes and restores the
//! resulting backup, because both are formats of the metadata service.

mod history;
mod scan;
#[cfg(test)]
mod tests;
pub(crate) mod unread;
mod work_dir;

pub use history::{deleted_volume, newest_kit};
pub use scan::{BackendScan, FoundPieces, FoundStripes};
pub use work_dir::WorkDir;

use crate::salvage::Salvaged;
use qsfs_metad_state::state::retention::import::RecoveredVolume;
use qsfs_proto::api::{Head, Volume};
use qsfs_shards::stripes::FoundStripe;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::{DatafileId, Stream, VolumeId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use std::collections::BTreeMap;

/// Returns the kit that has the current key of a volume, or `None` if no kit has it.
///
/// A rotation may be newer than the label of the cluster, so the kit with the most keys is chosen.
pub fn choose_kit<'a>(kits: &'a [RecoveryKit], volume: &Volume) -> Option<&'a RecoveryKit> {
    kits.iter()
        .filter(|kit| kit.verify(volume).is_ok())
        .max_by_key(|kit| kit.key.generations().count())
}

/// What the plan restores of one volume.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VolumePlan {
    /// Where the records come from.
    pub source: RecordSource,
    /// The number of records that are restored.
    pub records: usize,
    /// Choices that were made, one sentence each.
    pub notes: Vec<String>,
    /// What would be lost, one sentence each.
    pub missing: Vec<String>,
}

/// Where the records of a volume come from.
#[derive(Debug, PartialEq, Eq)]
pub enum RecordSource {
    /// The newest backup, because the journals cannot be read without a kit.
    Backup,
    /// The newest complete state in the journals.
    Journals {
        /// The newest journal of that state.
        head: DatafileId,
        /// The time of its last operation, in ms since the Unix epoch.
        changed_ms: u64,
        /// The number of shards that are missing or corrupt.
        shards_to_rebuild: usize,
    },
}

/// What the user has allowed.
#[derive(Debug, Clone, Copy)]
pub struct Consent {
    /// The plan may be carried out.
    pub apply: bool,
    /// The plan may be carried out even if something is missing.
    pub accept_loss: bool,
}

/// What the caller must do with a finished plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Nothing is changed, because data would be lost.
    Refuse,
    /// Nothing is changed, because the user only wants to see the plan.
    ShowOnly,
    /// The metadata service is restored.
    Apply,
}

/// The records and heads to restore for all volumes. They start as those of the newest backup, and are replaced for
/// each volume whose kit allows a newer state to be salvaged.
#[derive(Debug)]
pub struct RecoveryPlan {
    records: BTreeMap<VolumeId, Vec<EncodingRecord>>,
    heads: BTreeMap<VolumeId, Head>,
    /// The volumes with retention and those that the label lacks. Their records are not in `records`.
    recovered: Vec<RecoveredVolume>,
    unrecorded: BTreeMap<VolumeId, u64>,
    is_complete: bool,
}

impl RecoveryPlan {
    /// Starts a plan with the records and heads of a backup. Records of volumes that are not in `volumes` are left out,
    /// because those volumes were deleted after the backup.
    pub fn from_backup(
        volumes: &[Volume],
        mut records: Vec<EncodingRecord>,
        heads: BTreeMap<VolumeId, Head>,
    ) -> Self {
        let mut by_volume: BTreeMap<_, _> = volumes
            .iter()
            .map(|volume| (volume.id, Vec::new()))
            .collect();
        // Each volume takes the end of the list, so that the records do not exist twice.
        records.sort_unstable_by_key(|record| (record.volume, record.datafile));
        while let Some(volume) = records.last().map(|record| record.volume) {
            let of_volume = match records.partition_point(|record| record.volume < volume) {
                0 => std::mem::take(&mut records),
                first => records.split_off(first),
            };
            records.shrink_to_fit();
            by_volume
                .entry(volume)
                .and_modify(|records| *records = of_volume);
        }
        Self {
            records: by_volume,
            heads,
            recovered: Vec::new(),
            unrecorded: BTreeMap::new(),
            is_complete: true,
        }
    }

    /// Keeps a volume as it is in the backup. `found` holds the volume's stripes on the backends. If they include a
    /// journal that is newer than the backup, the plan reports a loss.
    pub fn keep_backup(&mut self, volume: VolumeId, found: &[&FoundStripe]) -> VolumePlan {
        let records = self.records.entry(volume).or_default();
        let newest_journal = records
            .iter()
            .filter(|record| record.stream == Stream::Meta)
            .map(|record| record.datafile)
            .max();
        let is_behind = found
            .iter()
            .map(|one| one.stripe.ids())
            .any(|ids| ids.stream == Stream::Meta && Some(ids.datafile) > newest_journal);
        let mut missing = Vec::new();
        if is_behind {
            self.is_complete = false;
            missing.push("its changes since then; give its recovery kit".to_owned());
        }
        VolumePlan {
            source: RecordSource::Backup,
            records: records.len(),
            notes: Vec::new(),
            missing,
        }
    }

    /// Replaces the records and the head of a volume with the state that was salvaged from the stripes in `found`.
    pub fn use_salvaged(
        &mut self,
        volume: VolumeId,
        state: Salvaged,
        found: &[&FoundStripe],
    ) -> VolumePlan {
        let shards_to_rebuild = state
            .records
            .iter()
            .flat_map(|record| &record.shards)
            .filter(|shard| shard.state != ShardState::Stored)
            .count();
        let mut notes = state.notes;
        for one in found {
            let datafile = one.stripe.ids().datafile;
            notes.extend(one.contradicting.iter().map(|copy| {
                format!(
                    "shard {} of datafile {datafile} on backend {} contradicts the others and is not used",
                    copy.shard, copy.backend
                )
            }));
        }
        let records = state.records.len();
        if let unused @ 1.. = found.len().saturating_sub(records) {
            notes.push(format!(
                "not placed: {unused} stripes that this state does not use"
            ));
        }
        self.is_complete &= state.problems.is_empty();
        self.heads.insert(volume, state.head);
        self.unrecorded.insert(volume, state.unrecorded);
        self.records.insert(volume, state.records);
        VolumePlan {
            source: RecordSource::Journals {
                head: state.head.datafile,
                changed_ms: state.time_s.unsigned_abs() * 1_000,
                shards_to_rebuild,
            },
            records,
            notes,
            missing: state.problems,
        }
    }

    /// Decides whether the plan is carried out. A loss is refused in a dry run too, so that scripts notice it.
    pub const fn decide(&self, consent: Consent) -> Decision {
        if !self.is_complete && !consent.accept_loss {
            Decision::Refuse
        } else if consent.apply {
            Decision::Apply
        } else {
            Decision::ShowOnly
        }
    }

    /// Returns for each volume with a kit how many of the datafiles that it uses get no record.
    #[doc(hidden)]
    pub const fn unrecorded(&self) -> &BTreeMap<VolumeId, u64> {
        &self.unrecorded
    }

    /// Returns the records and heads of all volumes, for the backup that is restored.
    pub fn into_backup(self) -> (Vec<EncodingRecord>, BTreeMap<VolumeId, Head>) {
        (self.records.into_values().flatten().collect(), self.heads)
    }
}
