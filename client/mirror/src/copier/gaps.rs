//! Goes on without the datafiles that the cluster has lost.
//!
//! A state names such a datafile like any other, so it has a *gap*, which an upload of the object closes at any later
//! time. The state before a gap may have the last good copy of the files in it, as when a compaction has moved them. So
//! that state stays for as long as a state with the gap has not expired.

use super::{CheckDepth, Copier};
use crate::error::MirrorError;
use crate::format::object::MirroredDatafile;
use crate::format::state::StateFile;
use qsfs_proto::internal::MirrorReport;
use qsfs_proto::units::counted;
use rand::seq::SliceRandom as _;
use std::collections::{BTreeMap, BTreeSet};

/// Datafiles that the cluster has lost, each with the offset of a lost byte in its object.
pub(super) type LostDatafiles = BTreeMap<MirroredDatafile, u64>;

/// Visits states from the newest to the oldest, and finds those after which a gap begins.
#[derive(Default)]
struct GapWalk {
    /// The gaps of the last visited state that an unexpired state has too.
    open: BTreeSet<MirroredDatafile>,
}

impl GapWalk {
    /// Returns whether the state with these gaps is the last one before another gap.
    fn visit(&mut self, gaps: BTreeSet<MirroredDatafile>, is_expired: bool) -> bool {
        let precedes_gap = !self.open.is_subset(&gaps);
        self.open = if is_expired { &self.open & &gaps } else { gaps };
        precedes_gap
    }
}

impl Copier {
    /// Lets the next state do without these datafiles, and saves what the cluster has left of them.
    pub(super) async fn leave_out(&mut self, lost: LostDatafiles) -> Result<(), MirrorError> {
        if !lost.keys().eq(self.left_out.keys()) {
            // Only a check counts what all states lack.
            self.options.check.get_or_insert(CheckDepth::Sample);
        }
        self.left_out = lost;
        let parts = self
            .left_out
            .keys()
            .filter(|object| !self.holdings.has_file(object))
            .map(|object| object.twin())
            .filter(|part| !self.holdings.has(part))
            .collect();
        self.copy_available(parts).await
    }

    /// Adds to the parts of lost datafiles what the cluster can deliver by now. A sample takes some at random.
    pub(super) async fn complete_parts(&mut self, depth: CheckDepth) {
        let parts = self.left_out.keys().map(|object| object.twin());
        let mut parts = Vec::from_iter(parts.filter(|part| self.holdings.has(part)));
        parts.shuffle(&mut rand::rng());
        let mut bytes = 0;
        for part in parts {
            if depth == CheckDepth::Sample && bytes >= super::check::SAMPLE_BYTES {
                break;
            }
            bytes += part.bytes();
            // A locked bucket refuses that, and keeps what it has.
            if let Err(error) = self.copy_from_cluster(part).await {
                tracing::debug!(%part, %error, "cannot add to the part of a lost datafile");
            }
        }
    }

    /// Says what the newest state lacks, if anything.
    pub(super) fn describe_gaps(&self) -> Option<String> {
        let Some(first) = self.left_out.keys().next() else {
            return (self.inventory.unrecorded > 0).then(|| {
                format!(
                    "the newest state is incomplete, because the files use {} that a recovery has not found, or \
                     that cannot be decrypted; `qsfs fsck {}` names these files",
                    counted(self.inventory.unrecorded, "datafile"),
                    self.volume_name
                )
            });
        };
        Some(format!(
            "the newest state is incomplete, because the cluster cannot deliver {}, such as {}; `qsfs fsck {}` names \
             the affected files",
            counted(self.left_out.len() as u64, "datafile"),
            first.id,
            self.volume_name
        ))
    }

    /// Reports the state of the inventory, which the mirror has now. Only a complete state makes a mirror current.
    pub(super) fn describe_published(&self, report: &mut MirrorReport) {
        self.holdings.describe(report);
        if self.left_out.is_empty() && self.inventory.unrecorded == 0 {
            self.holdings.describe_state(report);
            report.current_ms = self.inventory.time_ms;
            return;
        }
        report.left_bytes = self.left_out.keys().map(|object| object.bytes()).sum();
        report.lost_objects = report.lost_objects.max(self.left_out.len() as u64);
        if report.head == self.inventory.volume.head.datafile.0 {
            report.head = 0;
        }
    }

    /// Whether the files use datafiles that have no record, or do not decrypt. No state names these as a gap, so any
    /// earlier state may have their last copy.
    async fn has_unnamed_gaps(&self) -> Result<bool, MirrorError> {
        let metad = &self.source.metad;
        let name = metad.volume_by_id(self.mirror.volume).await?.name;
        let volumes = metad.status().await?.volumes;
        let volume = volumes.iter().find(|one| one.name == name.as_str());
        Ok(volume.is_none_or(|volume| volume.unrecorded + volume.undecryptable > 0))
    }

    /// Returns the states that must stay because of a gap. `expired` is sorted.
    pub(super) async fn states_before_gaps(
        &self,
        expired: &[StateFile],
    ) -> Result<BTreeSet<StateFile>, MirrorError> {
        let mut kept = BTreeSet::new();
        if expired.is_empty() {
            return Ok(kept);
        }
        if self.has_unnamed_gaps().await? {
            return Ok(expired.iter().copied().collect());
        }
        let files: Vec<_> = self.holdings.catalog.states.keys().rev().copied().collect();
        let by_list = self.survey(files.clone()).await?.gaps;
        if by_list.is_empty() {
            return Ok(kept);
        }
        let mut walk = GapWalk::default();
        for file in files {
            let state = match self.mirror.read_state(file).await {
                Err(error) if error.is_loss() => continue,
                read => read?,
            };
            let gaps = state
                .lists
                .iter()
                .filter_map(|list| by_list.get(&list.hash));
            let is_expired = expired.binary_search(&file).is_ok();
            if walk.visit(gaps.flatten().copied().collect(), is_expired) && is_expired {
                kept.insert(file);
            }
        }
        Ok(kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_zstor::id::{DatafileId, Epoch, Stream};

    /// Takes the gaps of each state, the oldest first. All states but the newest have expired.
    fn kept(states: &[&[u64]]) -> Vec<usize> {
        let object = |id: &u64| MirroredDatafile::new(Stream::Data, DatafileId(*id), Epoch(1), 100);
        let mut walk = GapWalk::default();
        let stays = |at: &usize| {
            walk.visit(
                states[*at].iter().map(object).collect(),
                at + 1 < states.len(),
            )
        };
        (0..states.len()).rev().filter(stays).collect()
    }

    #[test]
    fn the_state_before_each_gap_stays_until_the_gap_has_expired() {
        assert_eq!(kept(&[&[], &[], &[7], &[7], &[7, 9], &[7, 9]]), [3, 1]);
        assert_eq!(kept(&[&[], &[7], &[7, 9]]), [1, 0]);
        assert_eq!(kept(&[&[], &[7], &[7, 9], &[9]]), [1]);
        assert_eq!(kept(&[&[], &[7], &[]]), [0; 0]);
        assert_eq!(kept(&[&[7], &[7]]), [0; 0]);
    }
}
