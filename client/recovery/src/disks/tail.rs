//! Applies the tails on the disks to a namespace, without metad's list of their segments.
//!
//! The segments of each epoch begin at the head, so the newest epoch is applied first. An older epoch continues it
//! only if it has the same operations, because the newer writer may have ended before it had sent them all again.

mod segment;

use super::DiskError;
use super::gaps::GapReplay;
use super::versions::written_by;
use crate::salvage::chain::MetaSpan;
use bytes::Bytes;
use qsfs_fs::internal::RenamableRecord;
use qsfs_fs::namespace::{Ino, Namespace, Operation, Time};
use qsfs_fs::store_api::DataExtent;
use qsfs_proto::api::{TailLog, TailSegment};
use qsfs_tail::entry::TailItem;
use qsfs_tail::internal::StoredTailFile;
use qsfs_tail::reader::TailReader;
use qsfs_tail::{TailCluster, TailError};
use qsfs_volume::recover::replay::MetaDatafile;
use qsfs_zstor::id::{BackendId, DatafileId, Epoch, VolumeId};
use qsfs_zstor::key::VolumeKey;
use segment::read_segment;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file contents that came from the tail. Each datafile is a temporary file.
#[derive(Debug)]
pub(super) struct TailData {
    dir: PathBuf,
    /// The ranges of a datafile ascend, and lost entries separate them.
    ranges: BTreeMap<DatafileId, Vec<Range<u64>>>,
    /// The files whose contents the tail has changed.
    pub(super) written: BTreeSet<Ino>,
}

impl TailData {
    pub(super) fn new(scratch: &Path) -> Self {
        Self {
            dir: scratch.to_owned(),
            ranges: BTreeMap::new(),
            written: BTreeSet::new(),
        }
    }

    fn path(&self, datafile: DatafileId) -> PathBuf {
        self.dir.join(format!("tail-{datafile}"))
    }

    /// Adds those of these bytes that are not known yet.
    fn add(&mut self, datafile: DatafileId, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let path = self.path(datafile);
        let ranges = self.ranges.entry(datafile).or_default();
        let at =
            |position: u64| usize::try_from(position - offset).expect("it lies within the bytes");
        for new in add_range(ranges, offset..offset.saturating_add(bytes.len() as u64)) {
            let mut options = File::options();
            let file = options.create(true).write(true).truncate(false).open(&path);
            file.and_then(|file| file.write_all_at(&bytes[at(new.start)..at(new.end)], new.start))
                .map_err(DiskError::io("write", &path))?;
        }
        Ok(())
    }

    pub(super) fn has(&self, datafile: DatafileId, wanted: &Range<u64>) -> bool {
        let mut ranges = self.ranges.get(&datafile).into_iter().flatten();
        ranges.any(|range| range.start <= wanted.start && wanted.end <= range.end)
    }

    /// Returns `None` unless the tail had all of these bytes.
    pub(super) fn read(&self, datafile: DatafileId, wanted: &Range<u64>) -> Option<Bytes> {
        if !self.has(datafile, wanted) {
            return None;
        }
        let mut bytes = vec![0; usize::try_from(wanted.end - wanted.start).ok()?];
        let file = File::open(self.path(datafile)).ok()?;
        file.read_exact_at(&mut bytes, wanted.start).ok()?;
        Some(bytes.into())
    }

    fn contradicts(&self, extent: &DataExtent) -> bool {
        let range = extent.offset..extent.offset + u64::from(extent.bytes);
        let bytes = self.read(extent.datafile, &range);
        bytes.is_some_and(|bytes| crc32fast::hash(&bytes) != extent.crc)
    }
}

/// Adds a range to ascending ranges that do not touch, and returns its parts that were not among them.
fn add_range(ranges: &mut Vec<Range<u64>>, added: Range<u64>) -> Vec<Range<u64>> {
    let first = ranges.partition_point(|range| range.end < added.start);
    let end = ranges.partition_point(|range| range.start <= added.end);
    let mut joined = added.clone();
    let mut new = Vec::new();
    let mut from = added.start;
    for known in ranges.drain(first..end) {
        new.push(from..known.start);
        from = known.end;
        joined = joined.start.min(known.start)..joined.end.max(known.end);
    }
    ranges.insert(first, joined);
    new.push(from..added.end);
    new.retain(|range| !range.is_empty());
    new
}

/// What the tail has added to a state.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TailOutcome {
    /// The number of operations that were applied.
    pub(super) operations: u64,
    /// The tail of the newest writer continues an operation that the namespace lacks.
    pub(super) has_gap: bool,
    /// The tail of the newest writer cannot be read to its end.
    pub(super) is_damaged: bool,
    /// The epoch of the newest writer, unless its tail is of another history, or an older tail has continued it.
    pub(super) sole_epoch: Option<Epoch>,
}

/// Why the tail of an epoch is not applied to its end.
enum TailStop {
    /// It belongs to another history than the namespace.
    Foreign,
    /// It goes on with this operation, whose predecessor is missing.
    Gap(u64),
    Failed(DiskError),
}

/// Returns the CRC-32 of a record without its ids of datafiles, which the writer after a break changes.
pub(super) fn checksum_of(record: &[u8]) -> u32 {
    let without_ids = RenamableRecord(record).with_ids(|_| DatafileId(0));
    crc32fast::hash(without_ids.as_deref().unwrap_or(record))
}

/// Returns a log for each member of a segment that was left. A reader of a present tail would stop at the shortest
/// copy, and at any member that is down.
pub(crate) fn copies_of(segment: &TailSegment) -> Vec<TailLog> {
    let log_of = |member: &BackendId| TailLog {
        segments: vec![TailSegment {
            members: vec![*member],
            acknowledged: None,
            ..segment.clone()
        }],
        ..TailLog::default()
    };
    segment.members.iter().map(log_of).collect()
}

/// Applies tails to a namespace that is at the head.
pub(super) struct TailReplay<'a> {
    pub(super) volume: VolumeId,
    pub(super) key: &'a VolumeKey,
    pub(super) namespace: &'a Namespace,
    pub(super) data: &'a mut TailData,
    /// The checksums of the records from the head's last operation on, as far as they are known.
    pub(super) known: &'a mut BTreeMap<u64, u32>,
}

impl TailReplay<'_> {
    /// Applies the tails of these epochs.
    pub(super) fn run(
        mut self,
        files: &[StoredTailFile],
        epochs: Range<Epoch>,
    ) -> Result<TailOutcome, DiskError> {
        let mut files: Vec<_> = files.iter().collect();
        files.retain(|file| epochs.contains(&file.segment.epoch));
        files.sort_by_key(|file| (file.segment, file.first));
        let head = self.namespace.applied_sequence();
        let mut newest = None;
        let by_epoch = files.chunk_by(|one, other| one.segment.epoch == other.segment.epoch);
        for files in by_epoch.rev() {
            let outcome = self.apply_epoch(files, head)?;
            newest.get_or_insert(outcome);
        }
        let newest = newest.unwrap_or_default();
        let operations = self.namespace.applied_sequence() - head;
        Ok(TailOutcome {
            operations,
            sole_epoch: newest
                .sole_epoch
                .filter(|_| newest.operations == operations),
            ..newest
        })
    }

    /// Applies the segments that agents have, in their order. Returns false if some operations may be missing.
    pub(super) async fn follow(
        mut self,
        agents: Arc<dyn TailCluster>,
        segments: &[TailSegment],
    ) -> Result<bool, DiskError> {
        let head = self.namespace.applied_sequence();
        let mut is_whole = true;
        for segment in segments {
            let applied = self.namespace.applied_sequence();
            let mut is_read = false;
            for log in copies_of(segment) {
                let mut stop = None;
                let mut sink = |items: Vec<TailItem>| {
                    stop = items
                        .into_iter()
                        .try_for_each(|item| self.apply(item, head))
                        .err();
                    stop.as_ref().map_or(Ok(()), |_| Err(TailError::Gap(0)))
                };
                let read = TailReader::new(Arc::clone(&agents))
                    .follow(&log, &mut sink)
                    .await;
                is_read |= match stop {
                    Some(TailStop::Failed(error)) => return Err(error),
                    Some(TailStop::Foreign) => false,
                    Some(TailStop::Gap(_)) | None => read.is_ok(),
                };
            }
            // A segment that goes on without a gap has repeated what the former ones lacked.
            is_whole = is_read && (is_whole || self.namespace.applied_sequence() > applied);
        }
        Ok(is_whole)
    }

    fn apply_epoch(
        &mut self,
        files: &[&StoredTailFile],
        head: u64,
    ) -> Result<TailOutcome, DiskError> {
        let known_data = self.data.ranges.clone();
        let applied = self.namespace.applied_sequence();
        let mut outcome = TailOutcome {
            sole_epoch: files.first().map(|file| file.segment.epoch),
            ..TailOutcome::default()
        };
        let mut beyond_gap = 0;
        let (volume, key) = (self.volume, self.key);
        for files in files.chunk_by(|one, other| one.segment == other.segment) {
            let read = read_segment(
                files,
                volume,
                key,
                &mut |item| match self.apply(item, head) {
                    Ok(()) => ControlFlow::Continue(()),
                    Err(stop) => ControlFlow::Break(stop),
                },
            );
            match read {
                // A later segment begins again with what this one lacks, if that was never acknowledged.
                ControlFlow::Continue(is_whole) => outcome.is_damaged = !is_whole,
                ControlFlow::Break(TailStop::Gap(sequence)) => {
                    beyond_gap = sequence.max(beyond_gap)
                }
                ControlFlow::Break(TailStop::Foreign) => {
                    outcome.sole_epoch = None;
                    if applied == self.namespace.applied_sequence() {
                        self.data.ranges = known_data;
                    }
                    break;
                }
                ControlFlow::Break(TailStop::Failed(error)) => return Err(error),
            }
        }
        outcome.has_gap = beyond_gap > self.namespace.applied_sequence();
        outcome.operations = self.namespace.applied_sequence() - applied;
        Ok(outcome)
    }

    fn apply(&mut self, item: TailItem, head: u64) -> Result<(), TailStop> {
        let applied = self.namespace.applied_sequence();
        if item.sequence > applied + 1 {
            return Err(TailStop::Gap(item.sequence));
        }
        // Contents from before the head are kept too, because the push of their datafile may have been interrupted.
        if let Some((datafile, offset)) = item.place {
            let added = self.data.add(datafile, offset, &item.bytes);
            return added.map_err(TailStop::Failed);
        }
        if item.sequence < head {
            return Ok(());
        }
        let operation = Operation::decode(&item.bytes).map_err(|_| TailStop::Foreign)?;
        let checksum = checksum_of(&item.bytes);
        let fits = match self.known.get(&item.sequence) {
            Some(known) => *known == checksum,
            // If a checkpoint has replaced the journal with that operation, only the time can be compared.
            None if item.sequence == head => operation.time <= self.namespace.clock(),
            None => {
                let extents = operation.all_extents();
                !extents.iter().any(|extent| self.data.contradicts(extent))
                    && self.namespace.replay(&item.bytes).is_ok()
            }
        };
        if !fits {
            return Err(TailStop::Foreign);
        }
        if item.sequence > head {
            self.data.written.extend(written_by(&operation));
        }
        self.known.insert(item.sequence, checksum);
        Ok(())
    }
}

/// The tail of one writer, which goes on after a gap.
pub(super) struct TailBeyondGap<'a> {
    pub(super) volume: VolumeId,
    pub(super) key: &'a VolumeKey,
    pub(super) files: Vec<&'a StoredTailFile>,
}

impl TailBeyondGap<'_> {
    /// Replays the journals, and between them the operations that only the tail has, with their contents. Returns the
    /// number of these operations.
    pub(super) fn run(
        mut self,
        replay: &mut GapReplay<'_>,
        journals: &[(MetaSpan, MetaDatafile)],
        data: &mut TailData,
    ) -> Result<u64, DiskError> {
        self.files.sort_by_key(|file| (file.segment, file.first));
        let epoch = self.files.first().map(|file| file.segment.epoch);
        let of_former_writers = journals.partition_point(|(span, _)| Some(span.epoch) < epoch);
        let (earlier, mut journals) = journals.split_at(of_former_writers);
        replay.add_journals(earlier)?;
        let mut operations = 0;
        let mut add = |item: TailItem| -> Result<bool, DiskError> {
            if let Some((datafile, offset)) = item.place {
                return data.add(datafile, offset, &item.bytes).map(|()| true);
            }
            let Ok(operation) = Operation::decode(&item.bytes) else {
                return Ok(false);
            };
            let is_added = replay.add_between(&mut journals, &operation)?;
            operations += u64::from(is_added == Some(true));
            Ok(is_added.is_some())
        };
        let mut visit = |item| match add(item) {
            Ok(true) => ControlFlow::Continue(()),
            ended => ControlFlow::Break(ended),
        };
        let mut is_whole = true;
        for files in self
            .files
            .chunk_by(|one, other| one.segment == other.segment)
        {
            match read_segment(files, self.volume, self.key, &mut visit) {
                ControlFlow::Continue(has_end) => is_whole = has_end,
                ControlFlow::Break(ended) => {
                    is_whole = ended?;
                    break;
                }
            }
        }
        replay.add_journals(journals)?;
        if !is_whole {
            replay.lose_rest();
        }
        Ok(operations)
    }
}

/// What identifies an operation in a tail. The later of two operations is the greater one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TailOperation {
    pub(super) time: Time,
    pub(super) sequence: u64,
    pub(super) checksum: u32,
}

/// Returns the newest operation in these files of the tail, if they have one.
pub(super) fn newest_operation<'a>(
    files: impl IntoIterator<Item = &'a StoredTailFile>,
    volume: VolumeId,
    key: &VolumeKey,
) -> Option<TailOperation> {
    let mut files: Vec<_> = files.into_iter().collect();
    files.sort_by_key(|file| (file.segment, file.first));
    let mut newest = None;
    for files in files.chunk_by(|one, other| one.segment == other.segment) {
        let _ = read_segment::<()>(files, volume, key, &mut |item| {
            if item.place.is_none()
                && let Ok(operation) = Operation::decode(&item.bytes)
            {
                newest = newest.max(Some(TailOperation {
                    time: operation.time,
                    sequence: item.sequence,
                    checksum: checksum_of(&item.bytes),
                }));
            }
            ControlFlow::Continue(())
        });
    }
    newest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_of_a_datafile_is_added_once() {
        let all = || (0..6).flat_map(|start| (start..7).map(move |end| start..end));
        for pair in all().flat_map(|one| all().map(move |other| [one.clone(), other])) {
            for last in all() {
                let mut ranges = Vec::new();
                let mut model = BTreeSet::new();
                for added in pair.iter().cloned().chain([last]) {
                    let new: Vec<u64> = added.clone().filter(|at| model.insert(*at)).collect();
                    assert!(add_range(&mut ranges, added).into_iter().flatten().eq(new));
                }
                assert!(ranges.is_sorted_by(|one, next| one.end < next.start));
                assert!(ranges.into_iter().flatten().eq(model));
            }
        }
    }
}
