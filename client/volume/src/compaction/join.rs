//! Joins the extents of [fragments](qsfs_fs::namespace::fragments), so that files which were written in small parts do
//! not grow the namespace for ever.
//!
//! The first join raises the format of the volume. It therefore waits until no running mount is too old for it.

use super::{AUDIT_SHARE, Compaction, CompactionError, SCAN_SHARE, TimedWork};
use crate::space_check::VolumeSpace;
use qsfs_fs::internal::Fragment;
use qsfs_fs::namespace::copies::PlannedCopy;
use qsfs_fs::namespace::{FileRange, Owner, Time};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Instant;
use tokio_util::sync::CancellationToken;

/// Fewer extents are not worth a datafile of copies and a journal.
const JOINED_EXTENTS_MIN: usize = 2048;
/// Limit on the extents that one compaction keeps in memory.
const JOINED_EXTENTS_MAX: usize = 1 << 18;
/// A datafile that is not local is fetched in parts of this size.
const FETCHED_BYTES: u64 = 1 << 20;
/// A fragment is left alone if fewer of its extents share each fetched part, on average.
const EXTENTS_PER_FETCH_MIN: usize = 8;

/// Whether the other mounts of the volume can replay a join.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum JoinPermit {
    /// No fragments were found so far.
    #[default]
    NotNeeded,
    /// Fragments wait for an answer.
    Wanted,
    /// No running mount is too old.
    Granted,
}

/// The state of the search for fragments.
#[derive(Debug, Default)]
pub(super) struct JoinSearch {
    permit: JoinPermit,
    last_scan: Option<TimedWork>,
    /// The sequence number of the newest operation at the last scan, unless that scan has left work.
    finished_at: Option<u64>,
    /// The last scan has found more than one compaction can hold.
    is_behind: bool,
}

fn copies_of(fragment: &Fragment) -> impl Iterator<Item = PlannedCopy> {
    fragment.extents.iter().map(|extent| PlannedCopy {
        datafile: extent.datafile,
        offset: extent.offset,
        bytes: extent.bytes,
        owners: vec![Owner::File(FileRange {
            ino: fragment.ino,
            offset: extent.start,
            bytes: extent.bytes,
        })],
    })
}

impl Compaction {
    /// Whether fragments wait for [`Self::permit_joins`].
    pub(crate) fn wants_join_permit(&self) -> bool {
        self.joins.lock().permit == JoinPermit::Wanted
    }

    pub(crate) fn permit_joins(&self) {
        self.joins.lock().permit = JoinPermit::Granted;
    }

    /// Copies and joins fragments if there are enough of them. Returns whether the journal has changed.
    pub(super) fn join_if_due(
        &self,
        cancelled: &CancellationToken,
    ) -> Result<bool, CompactionError> {
        let namespace = self.filesystem.namespace();
        let sequence = namespace.applied_sequence();
        let is_due = {
            let search = self.joins.lock();
            let share = if search.is_behind {
                SCAN_SHARE
            } else {
                AUDIT_SHARE
            };
            search.permit != JoinPermit::Wanted
                && search.finished_at != Some(sequence)
                && self.may_scan(search.last_scan, share)
        };
        // A join frees no space.
        if !is_due
            || !self.may_copy()
            || self.volume_store.spares_link()
            || self.volume_store.space().is_some_and(VolumeSpace::is_low)
        {
            return Ok(false);
        }
        let begun = Instant::now();
        let (fragments, is_behind) = self.find_fragments(cancelled)?;
        let extents: usize = fragments
            .iter()
            .map(|fragment| fragment.extents.len())
            .sum();
        let is_worthwhile = is_behind || extents >= JOINED_EXTENTS_MIN;
        let has_format = namespace.has_joined_extents();
        let mut search = self.joins.lock();
        search.last_scan = Some(TimedWork::since(begun));
        search.is_behind = is_behind;
        if !is_worthwhile || fragments.is_empty() {
            search.finished_at = Some(sequence);
            return Ok(false);
        }
        if !has_format && search.permit != JoinPermit::Granted {
            search.permit = JoinPermit::Wanted;
            return Ok(false);
        }
        drop(search);
        let scattered = fragments
            .iter()
            .filter(|fragment| !fragment.is_contiguous());
        let copies = scattered.flat_map(copies_of).collect();
        self.copy_and_relocate(copies, self.safe_copy_bytes_max(), cancelled)?;
        for fragment in &fragments {
            if cancelled.is_cancelled() {
                return Err(CompactionError::Cancelled);
            }
            self.filesystem
                .join_extents(fragment.range(), Time::now())?;
        }
        Ok(namespace.applied_sequence() != sequence)
    }

    /// Returns the fragments that are cheap enough to join, and whether there are more.
    fn find_fragments(
        &self,
        cancelled: &CancellationToken,
    ) -> Result<(Vec<Fragment>, bool), CompactionError> {
        let mut bytes_left = self.safe_copy_bytes_max();
        let mut extents_left = JOINED_EXTENTS_MAX;
        let mut found = Vec::new();
        let mut is_behind = false;
        let committed = self.committed.all();
        let left_alone = self.left_alone.lock().clone();
        let namespace = self.filesystem.namespace();
        namespace.fragments(&|| cancelled.is_cancelled(), &mut |fragment| {
            // What is not pushed yet may well be overwritten soon.
            let mut sources = fragment.extents.iter().map(|extent| extent.datafile);
            let is_settled =
                sources.all(|id| committed.contains_key(&id) && !left_alone.contains_key(&id));
            if !is_settled || !self.is_cheap_to_read(&fragment) {
                return ControlFlow::Continue(());
            }
            let bytes = bytes_left.checked_sub(fragment.range().bytes);
            let Some(left) = bytes.zip(extents_left.checked_sub(fragment.extents.len())) else {
                is_behind = true;
                return ControlFlow::Break(());
            };
            (bytes_left, extents_left) = left;
            found.push(fragment);
            ControlFlow::Continue(())
        })?;
        Ok((found, is_behind))
    }

    fn is_cheap_to_read(&self, fragment: &Fragment) -> bool {
        let catalog = self.local.catalog();
        let remote = fragment
            .extents
            .iter()
            .filter(|extent| catalog.get(extent.datafile).is_none());
        let fetches: BTreeSet<_> = remote
            .map(|extent| (extent.datafile, extent.offset / FETCHED_BYTES))
            .collect();
        fetches.len() * EXTENTS_PER_FETCH_MIN <= fragment.extents.len()
    }
}
