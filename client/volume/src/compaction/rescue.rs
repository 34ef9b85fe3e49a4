//! Copies what is left of damaged datafiles to new ones, and marks the rest as lost if the owner accepts that.
//!
//! Marks and copies are ordinary operations, each of which is right by itself. So an interrupted rescue is simply
//! repeated, and retained states stay as they are.

use super::{Compaction, CompactionError};
use crate::data_ranges::DataRanges;
use crate::fetch::FetchError;
use crate::fetch::salvage::{GivenCopy, SalvagedDatafile};
use crate::gather::local::SavedObject;
use crate::gather::saved_ranges;
use parking_lot::Mutex;
use qsfs_fs::namespace::copies::References;
use qsfs_fs::namespace::{FileExtent, FileRange, FormerExtent, Owner, Time};
use qsfs_zstor::id::{BackendId, DatafileId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use tokio_util::sync::CancellationToken;

/// The most extents that one scan collects, unless a single datafile has more.
const EXTENTS_MAX: usize = 1 << 20;

type ExtentUses = Vec<(Owner, FileExtent)>;

/// What happens to an extent of which some bytes cannot be read.
#[derive(Debug, Clone)]
pub(crate) enum HitExtents {
    /// It stays in the damaged datafile, which may still be repaired.
    Keep,
    /// These bytes are marked as lost, if the evidence is enough.
    MarkLost(Arc<LossEvidence>),
}

/// Decides whether bytes are lost for good. A disk that fails for a moment looks like one with many bad sectors, so two
/// rescues in a row must find the same loss.
#[derive(Debug)]
pub(crate) struct LossEvidence {
    /// The datafiles of which the owner gives up the lost bytes.
    pub(crate) damaged: BTreeSet<DatafileId>,
    /// All other backends must answer.
    pub(crate) gone: BTreeSet<BackendId>,
    /// The losses that wait for the next rescue.
    pub(crate) seen: Mutex<BTreeMap<DatafileId, Vec<Range<u64>>>>,
}

impl LossEvidence {
    fn confirm(
        &self,
        datafile: DatafileId,
        salvaged: &SalvagedDatafile,
    ) -> Result<(), RescueError> {
        let before = self.seen.lock().remove(&datafile);
        if salvaged.lost.is_empty() {
            Ok(())
        } else if let Some(backend) = salvaged.silent.difference(&self.gone).next() {
            Err(RescueError::Silent(*backend))
        } else if salvaged.has_moved {
            Err(RescueError::Moved)
        } else if !self.damaged.contains(&datafile) {
            Err(RescueError::Unexpected)
        } else if before.as_ref() == Some(&salvaged.lost) {
            Ok(())
        } else {
            self.seen.lock().insert(datafile, salvaged.lost.clone());
            Err(RescueError::Unconfirmed)
        }
    }
}

/// Why one datafile was not rescued.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RescueError {
    #[error("backend {0} does not answer, and may have the missing bytes")]
    Silent(BackendId),
    #[error("its shards have moved meanwhile")]
    Moved,
    #[error("it has lost bytes that the check has not found; --read-data finds them")]
    Unexpected,
    #[error("two reads have not yet agreed on which bytes are lost")]
    Unconfirmed,
    #[error("cannot read what the other sources have of it: {0}")]
    Copy(std::io::Error),
    #[error(
        "there is no room for a copy; first raise the storage limit, add a disk, or delete files"
    )]
    NoRoom,
    #[error("earlier copies are not pushed yet")]
    PushStalled,
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Compaction(#[from] CompactionError),
}

/// What rescues have done.
#[derive(Debug, Default)]
pub(crate) struct RescueTotals {
    pub(crate) saved_bytes: u64,
    pub(crate) lost_bytes: u64,
    pub(crate) last_failure: Option<(DatafileId, RescueError)>,
}

fn given_copy(dir: Option<&Path>, datafile: DatafileId) -> std::io::Result<GivenCopy> {
    let object = match dir.map(|dir| std::fs::read(dir.join(datafile.0.to_string()))) {
        Some(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => None,
        read => read.transpose()?,
    };
    let mut borders = BTreeSet::new();
    let ranges = dir.map(|dir| saved_ranges::load(dir, datafile, &mut borders));
    Ok(GivenCopy {
        object: SavedObject(object.unwrap_or_default()),
        ranges: ranges.transpose()?,
        borders,
    })
}

const fn stored(extent: &FileExtent) -> Range<u64> {
    extent.offset..extent.offset + extent.bytes
}

const fn owner_of_part(owner: Owner, part: &FileExtent) -> Owner {
    match owner {
        Owner::File(range) => Owner::File(FileRange {
            ino: range.ino,
            offset: part.start,
            bytes: part.bytes,
        }),
        Owner::Snapshot(former) => Owner::Snapshot(FormerExtent {
            offset: part.start,
            ..former
        }),
    }
}

impl Compaction {
    /// Sets the datafiles that the cluster cannot read, so that they do not hold up the compaction of others.
    pub(crate) fn set_lost(&self, datafiles: BTreeSet<DatafileId>) {
        *self.lost.lock() = datafiles;
    }

    /// Rescues each of the datafiles once, and confirms which are unused then. `copies` is a directory with what
    /// mirrors and old disks have of them. Blocking.
    pub(crate) fn rescue(
        &self,
        mut datafiles: BTreeSet<DatafileId>,
        (hit, copies): (&HitExtents, Option<&Path>),
        cancelled: &CancellationToken,
    ) -> Result<RescueTotals, CompactionError> {
        let _running = self.running.lock();
        let mut totals = RescueTotals::default();
        let copied_before = self.copied_bytes();
        while !datafiles.is_empty() {
            for (datafile, uses) in self.uses_of(&datafiles, cancelled)? {
                datafiles.remove(&datafile);
                match self.rescue_one(datafile, uses, (hit, copies), cancelled) {
                    Ok(lost_bytes) => totals.lost_bytes += lost_bytes,
                    Err(error @ RescueError::Unconfirmed) => {
                        totals.last_failure = Some((datafile, error))
                    }
                    Err(RescueError::Compaction(error)) => return Err(error),
                    Err(error) => {
                        tracing::warn!(%datafile, %error, "the rest of a damaged datafile cannot be saved now");
                        let is_stalled = matches!(error, RescueError::PushStalled);
                        totals.last_failure = Some((datafile, error));
                        if is_stalled {
                            datafiles.clear();
                            break;
                        }
                    }
                }
            }
        }
        totals.saved_bytes = self.copied_bytes() - copied_before;
        self.scan(Vec::new(), cancelled)?;
        Ok(totals)
    }

    /// Finds the extents in as many of the datafiles as fit into memory.
    fn uses_of(
        &self,
        datafiles: &BTreeSet<DatafileId>,
        cancelled: &CancellationToken,
    ) -> Result<BTreeMap<DatafileId, ExtentUses>, CompactionError> {
        let mut found: BTreeMap<_, _> = datafiles
            .iter()
            .map(|id| (*id, ExtentUses::new()))
            .collect();
        let mut count = 0;
        let scanned = self
            .filesystem
            .namespace()
            .references(&mut |owner, extent| {
                if let Some(uses) = found.get_mut(&extent.datafile) {
                    uses.push((owner, *extent));
                    count += 1;
                }
                while count > EXTENTS_MAX && found.len() > 1 {
                    count -= found.pop_last().map_or(0, |(_, uses)| uses.len());
                }
                match cancelled.is_cancelled() {
                    true => ControlFlow::Break(()),
                    false => ControlFlow::Continue(()),
                }
            })?;
        scanned.map(|_| found).ok_or(CompactionError::Cancelled)
    }

    /// Returns the number of bytes that were marked as lost.
    fn rescue_one(
        &self,
        datafile: DatafileId,
        mut uses: ExtentUses,
        (hit, copies): (&HitExtents, Option<&Path>),
        cancelled: &CancellationToken,
    ) -> Result<u64, RescueError> {
        if uses.is_empty() {
            return Ok(0);
        }
        if !self.wait_for_push(cancelled)? {
            return Err(RescueError::PushStalled);
        }
        let mut used = DataRanges::default();
        for (_, extent) in &uses {
            used.insert_exactly(datafile, stored(extent));
        }
        let claim = self
            .volume_store
            .claim_for_copies(used.bytes())
            .ok_or(RescueError::NoRoom)?;
        let evidence = match hit {
            HitExtents::Keep => None,
            HitExtents::MarkLost(evidence) => Some(evidence),
        };
        let mut copy = given_copy(copies, datafile).map_err(RescueError::Copy)?;
        // The read cache may have one file without its neighbours too.
        let extents = uses.iter().map(|(_, extent)| stored(extent));
        copy.borders
            .extend(extents.flat_map(|range| [range.start, range.end]));
        let salvaging = self
            .volume_store
            .fetcher()
            .salvage(&self.local, datafile, &used, copy);
        let salvaged = self
            .runtime
            .block_on(cancelled.run_until_cancelled(salvaging));
        let salvaged = salvaged.ok_or(CompactionError::Cancelled)??;
        let mut lost_bytes = 0;
        if let Some(evidence) = evidence {
            evidence.confirm(datafile, &salvaged)?;
        }
        if evidence.is_some() && !salvaged.lost.is_empty() {
            uses = self.mark_lost(uses, &salvaged)?;
            lost_bytes = salvaged.lost.iter().map(|lost| lost.end - lost.start).sum();
            tracing::warn!(%datafile, lost_bytes, "the loss of a part of a datafile was accepted");
        }
        let mut references = References::to(vec![datafile]);
        for (owner, extent) in uses {
            if salvaged.read(&stored(&extent)).is_some() {
                references.add(owner, &extent);
            }
        }
        self.rewrite(
            references.into_copies(),
            Some(&salvaged),
            claim,
            Instant::now(),
            cancelled,
        )?;
        Ok(lost_bytes)
    }

    /// Marks the lost parts of the extents, and returns their other parts.
    fn mark_lost(
        &self,
        uses: ExtentUses,
        salvaged: &SalvagedDatafile,
    ) -> Result<ExtentUses, CompactionError> {
        let mut intact = ExtentUses::new();
        for (owner, whole) in uses {
            let (Owner::File(FileRange { ino, .. }) | Owner::Snapshot(FormerExtent { ino, .. })) =
                owner;
            let with_owner = |part: FileExtent| (owner_of_part(owner, &part), part);
            let mut rest = Some(whole);
            for lost in &salvaged.lost[salvaged
                .lost
                .partition_point(|lost| lost.end <= whole.offset)..]
            {
                let Some(extent) = rest.filter(|rest| rest.stored_in(lost).is_some()) else {
                    break;
                };
                self.filesystem
                    .mark_lost(ino, &extent, lost.clone(), Time::now())?;
                intact.extend(extent.stored_in(&(0..lost.start)).map(with_owner));
                rest = extent.stored_in(&(lost.end..u64::MAX));
            }
            intact.extend(rest.map(with_owner));
        }
        Ok(intact)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk that failed for two seconds cost a whole datafile.
    #[test]
    fn only_a_loss_that_two_reads_in_a_row_have_found_is_confirmed() {
        let evidence = LossEvidence {
            damaged: [DatafileId(1)].into(),
            gone: BTreeSet::new(),
            seen: Mutex::default(),
        };
        let confirms = |datafile, lost_bytes| {
            let mut salvaged = SalvagedDatafile::default();
            salvaged.lost.push(0..lost_bytes);
            evidence.confirm(DatafileId(datafile), &salvaged).is_ok()
        };
        assert_eq!(
            [900, 64, 900, 64, 64].map(|bytes| confirms(1, bytes)),
            [false, false, false, false, true]
        );
        assert_eq!([64, 64].map(|bytes| confirms(2, bytes)), [false; 2]);
    }
}
