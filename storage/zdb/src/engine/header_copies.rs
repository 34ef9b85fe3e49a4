//! Copies of entry headers, written some distance after the entries.
//!
//! If a disk block is lost, so are the headers of the entries in it, and with them the keys. Reads
//! would then return previous values, and deleted keys would reappear. Snapshots have the headers
//! too, but exist only for datafiles that were completed or closed cleanly. Therefore the headers
//! of recent entries are written again in frames of their own (kind 5, encoded as in a snapshot):
//! before the next commit once there are enough of them, and when nothing is written for a while.
//! When a damaged datafile is opened, these copies tell which entries were lost.
//!
//! A header in the same page as the start of such a frame could be lost together with it, so it is
//! copied once more by the next frame.

use super::commit::PlannedEntry;
use super::entry::{EntryHeader, KIND_HEADER_COPIES};
use super::snapshot::EntryInfo;
use super::store::ActiveDatafile;
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileReader};
use std::collections::BTreeMap;
use std::ops::Range;

/// Bytes of headers that are worth a frame. At most this many headers have no copy.
const DUE_BYTES: usize = 4 << 10;
/// Size of a disk block that can be lost.
const PAGE_BYTES: u64 = 4 << 10;
/// Pending headers are dropped when they exceed this size. That happens only in a datafile of an older program that
/// wrote no copies.
const UNCOPIED_BYTES_MAX: usize = 4 << 20;

/// The headers that must be copied.
#[derive(Debug, Default)]
pub(super) struct HeaderCopies {
    headers: Vec<u8>,
    /// For each header, where the frame of its entry ends in the datafile and where the header ends
    /// in `headers`.
    ends: Vec<(u64, usize)>,
    /// Number of bytes in `headers` that have been copied once.
    copied_bytes: usize,
}

impl HeaderCopies {
    /// Add the header of an appended entry.
    pub(super) fn push(&mut self, entry: &EntryInfo<'_>) {
        if self.headers.len() > UNCOPIED_BYTES_MAX {
            *self = Self::default();
        }
        entry.encode(&mut self.headers);
        self.ends.push((entry.end(), self.headers.len()));
    }

    fn uncopied_bytes(&self) -> usize {
        self.headers.len() - self.copied_bytes
    }

    /// True if enough headers are pending for a frame.
    pub(super) fn is_due(&self) -> bool {
        self.uncopied_bytes() >= DUE_BYTES
    }

    /// Write the pending headers to their datafile. Returns false if there were none. Best effort:
    /// the frame becomes durable with the next sync, and after an error the headers stay pending.
    pub(super) fn write(&mut self, datafile: &mut Datafile) -> bool {
        if self.uncopied_bytes() == 0 {
            return false;
        }
        match datafile.append(KIND_HEADER_COPIES, &[&self.headers]) {
            Ok(offset) => self.mark_copied(offset),
            Err(error) => tracing::debug!(%error, "cannot write copies of entry headers"),
        }
        true
    }

    /// Drop the headers that a frame of copies at this offset covers, except those in the same page
    /// as its start.
    pub(super) fn mark_copied(&mut self, offset: u64) {
        let page = offset - offset % PAGE_BYTES;
        let safe = self.ends.partition_point(|(end, _)| *end <= page);
        let cut = safe.checked_sub(1).map_or(0, |last| self.ends[last].1);
        self.headers.drain(..cut);
        self.ends.drain(..safe);
        for (_, end) in &mut self.ends {
            *end -= cut;
        }
        self.copied_bytes = self.headers.len();
        // Release the memory after a large commit.
        self.headers.shrink_to(4 * DUE_BYTES);
    }
}

impl PlannedEntry {
    fn info(&self) -> Option<EntryInfo<'_>> {
        Some(EntryInfo {
            header: EntryHeader::decode(self.kind, &self.header)?,
            kind: self.kind,
            location: self.location,
            value_bytes: u32::try_from(self.value.len()).ok()?,
            value_crc: self.value_crc,
        })
    }
}

impl ActiveDatafile {
    /// Remember the headers of appended entries.
    pub(super) fn record_entries(&mut self, run: &[PlannedEntry]) {
        for entry in run.iter().filter_map(PlannedEntry::info) {
            self.header_copies.push(&entry);
            self.recent_entries.push(&entry);
        }
    }

    /// Write the pending header copies if there are enough of them.
    pub(super) fn write_copies_if_due(&mut self) {
        if self.header_copies.is_due() {
            self.write_copies();
        }
    }

    /// Write all pending header copies. Returns false if there were none.
    pub(super) fn write_copies(&mut self) -> bool {
        self.header_copies.write(&mut self.active)
    }
}

/// Find the entries that were in the lost ranges of a datafile, using the header copies from `from`
/// on. Each is visited once. Returns their offsets and ends.
pub(super) fn find_lost(
    file: u32,
    reader: &DatafileReader,
    from: u64,
    lost: &[Range<u64>],
    visit: &mut dyn FnMut(&EntryInfo<'_>),
) -> Result<BTreeMap<u64, u64>, DatafileError> {
    let mut found = BTreeMap::new();
    let mut frames = reader.frame_infos(from);
    while let Some(header) = frames.next_info() {
        let at = match header {
            Ok(header) if header.kind == KIND_HEADER_COPIES => header.offset,
            Ok(_) | Err(DatafileError::Damaged { .. }) => continue,
            Err(error) => return Err(error),
        };
        // Skip damaged copies.
        let Ok(frame) = reader.read(at) else { continue };
        for entry in EntryInfo::all(file, &frame.payload) {
            let offset = entry.location.offset;
            let is_lost = lost.iter().any(|range| range.contains(&offset));
            if is_lost && found.insert(offset, entry.end()).is_none() {
                visit(&entry);
            }
        }
    }
    Ok(found)
}

/// True if the entries cover the range without gaps.
pub(super) fn covers(found: &BTreeMap<u64, u64>, range: &Range<u64>) -> bool {
    let mut at = range.start;
    while at < range.end
        && let Some(end) = found.get(&at)
    {
        at = *end;
    }
    at == range.end
}
