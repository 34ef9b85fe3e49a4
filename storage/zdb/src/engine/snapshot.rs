//! Snapshots of datafiles: the metadata of all entries in a datafile, stored next to it, so that
//! opening a namespace need not read the datafile itself. Byte layout: `docs/internals/format.md`, section
//! "zdb datafile".
//!
//! A snapshot has no information of its own. It is bound to its datafile by the salt and the
//! covered length, and it is used only if it is complete and undamaged. Otherwise the datafile is
//! read and the snapshot written again.

use super::EngineError;
use super::compact::KeepGoing;
use super::entry::{EntryHeader, KIND_COUNTERS, NamespaceCounters};
use super::index::EntryLocation;
use super::recent_entries::CompletedDatafile;
use super::store::{DatafileStore, StoreState};
use qsfs_disk::datafile::{
    Datafile, DatafileError, DatafileHeader, DatafileId, DatafileReader, FrameInfo, frame_bytes,
};
use qsfs_disk::media::Media;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

const PURPOSE: [u8; 4] = *b"ZDBI";
/// A block of entries.
const KIND_ENTRIES: u8 = 1;
/// The last frame: identifies the datafile and holds the number of entries.
const KIND_END: u8 = 2;
/// Size at which a block is written.
const BLOCK_BYTES: usize = 256 << 10;
const FIXED: usize = 32;
const END_BYTES: usize = 40;
/// A snapshot is written when the part of a datafile that no snapshot covers exceeds `1 / DUE_PART` of a full datafile.
const DUE_PART: u64 = 64;

/// The metadata of an entry, without its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryInfo<'a> {
    pub(super) header: EntryHeader<'a>,
    pub(super) kind: u8,
    pub(super) location: EntryLocation,
    pub(super) value_bytes: u32,
    pub(super) value_crc: u32,
}

/// A decoded frame of a datafile.
pub(super) enum FrameKind<'a> {
    Entry(EntryInfo<'a>),
    Counters(NamespaceCounters),
    Other,
}

impl<'a> EntryInfo<'a> {
    /// Decode the metadata of a frame.
    pub(super) fn decode_frame(file: u32, frame: &FrameInfo<'a>) -> FrameKind<'a> {
        if frame.kind == KIND_COUNTERS {
            return NamespaceCounters::decode(frame.prefix)
                .map_or(FrameKind::Other, FrameKind::Counters);
        }
        let Some(header) = EntryHeader::decode(frame.kind, frame.prefix) else {
            return FrameKind::Other;
        };
        let header_bytes = u32::try_from(header.bytes()).unwrap_or(u32::MAX);
        FrameKind::Entry(Self {
            header,
            kind: frame.kind,
            location: EntryLocation {
                file,
                offset: frame.offset,
            },
            value_bytes: frame.payload_bytes.saturating_sub(header_bytes),
            value_crc: frame.rest_crc,
        })
    }

    /// Offset at which its frame ends.
    pub(super) fn end(&self) -> u64 {
        let payload = self.header.bytes() as u64 + u64::from(self.value_bytes);
        self.location.offset + frame_bytes(payload)
    }

    pub(super) fn encode(&self, to: &mut Vec<u8>) {
        to.push(self.kind);
        to.push(u8::try_from(self.header.key.len()).expect("keys have at most 255 bytes"));
        to.extend_from_slice(&[0; 2]);
        to.extend_from_slice(&self.value_bytes.to_le_bytes());
        to.extend_from_slice(&self.header.version.to_le_bytes());
        to.extend_from_slice(&self.header.timestamp.to_le_bytes());
        to.extend_from_slice(&self.value_crc.to_le_bytes());
        to.extend_from_slice(&self.location.offset.to_le_bytes());
        to.extend_from_slice(self.header.key);
        if let Some(previous) = self.header.previous {
            to.extend_from_slice(&previous.to_le_bytes());
        }
    }

    /// Decode the entries of a block in order, stopping at the first invalid one.
    pub(super) fn all(file: u32, mut block: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let (known, behind) = Self::decode(file, block)?;
            block = behind;
            Some(known)
        })
    }

    /// Decode the first entry of a block and return the remaining bytes.
    fn decode(file: u32, bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let word = |at: usize| -> Option<u32> {
            Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
        };
        let long = |at: usize| -> Option<u64> {
            Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
        };
        let kind = *bytes.first()?;
        let mut end = FIXED + usize::from(*bytes.get(1)?);
        let key = bytes.get(FIXED..end)?;
        let mut previous = None;
        if kind == super::entry::KIND_SET_LINKED {
            previous = Some(long(end)?);
            end += 8;
        }
        let known = Self {
            header: EntryHeader {
                version: long(8)?,
                previous,
                timestamp: word(16)?,
                deleted: kind == super::entry::KIND_DELETE,
                key,
            },
            kind,
            location: EntryLocation {
                file,
                offset: long(24)?,
            },
            value_bytes: word(4)?,
            value_crc: word(20)?,
        };
        Some((known, bytes.get(end..)?))
    }
}

/// The content of the last frame of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SnapshotEnd {
    salt: u32,
    covered: u64,
    entries: u64,
    counters: NamespaceCounters,
}

impl SnapshotEnd {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(END_BYTES);
        bytes.extend_from_slice(&self.salt.to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&self.covered.to_le_bytes());
        bytes.extend_from_slice(&self.entries.to_le_bytes());
        bytes.extend_from_slice(&self.counters.encode());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let long = |at: usize| -> Option<u64> {
            Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
        };
        Some(Self {
            salt: u32::from_le_bytes(bytes.get(0..4)?.try_into().ok()?),
            covered: long(8)?,
            entries: long(16)?,
            counters: NamespaceCounters::decode(bytes.get(24..)?)?,
        })
    }
}

/// A valid snapshot.
#[derive(Debug)]
pub(super) struct DatafileSnapshot {
    reader: DatafileReader,
    file: u32,
    end: SnapshotEnd,
}

/// A whole snapshot in one frame of a pack.
pub(super) struct PackedSnapshot<'a> {
    pub(super) file: u32,
    end: SnapshotEnd,
    entries: &'a [u8],
}

impl<'a> PackedSnapshot<'a> {
    /// Returns `None` if the frame is not a complete snapshot.
    pub(super) fn decode(frame: &'a [u8]) -> Option<Self> {
        let (file, rest) = frame.split_first_chunk()?;
        let (end, entries) = rest.split_at_checked(END_BYTES)?;
        let file = u32::from_le_bytes(*file);
        let end = SnapshotEnd::decode(end)?;
        (count(file, entries)? == end.entries).then_some(Self { file, end, entries })
    }

    /// The datafile that the snapshot describes, with the length that it covers.
    pub(super) fn datafile(&self) -> DatafileId {
        DatafileId {
            salt: self.end.salt,
            bytes: self.end.covered,
        }
    }

    pub(super) fn counters(&self) -> NamespaceCounters {
        self.end.counters
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = EntryInfo<'a>> {
        EntryInfo::all(self.file, self.entries)
    }
}

pub(super) fn file_name(file: u32) -> String {
    format!("{file:08x}.idx")
}

/// The datafile number in the name of a snapshot.
pub(super) fn file_number(name: &str) -> Option<u32> {
    super::store::number_before(name, ".idx")
}

fn header(file: u32) -> DatafileHeader {
    DatafileHeader {
        purpose: PURPOSE,
        id: u64::from(file),
    }
}

impl DatafileSnapshot {
    /// Open and verify the snapshot of a datafile; `None` if it is missing or invalid.
    pub(super) fn open(media: &Arc<dyn Media>, dir: &Path, file: u32) -> Option<Self> {
        let path = dir.join(file_name(file));
        if !media.exists(&path) {
            return None;
        }
        let mut end = None;
        let mut behind_end = false;
        let mut entries = 0;
        let opened = Datafile::inspect(media, &path, header(file), &mut |frame| {
            behind_end |= end.is_some();
            match frame.kind {
                KIND_END => end = SnapshotEnd::decode(frame.payload),
                _ => entries += count(file, frame.payload).unwrap_or(u64::MAX / 2),
            }
        });
        let found = match (opened, end) {
            (Ok((reader, report)), Some(end))
                if report.damaged.is_empty() && !behind_end && entries == end.entries =>
            {
                Some(Self { reader, file, end })
            }
            _ => None,
        };
        if found.is_none() {
            tracing::info!(path = %path.display(), "the snapshot is incomplete; reading the datafile instead");
        }
        found
    }

    /// The salt of the datafile.
    pub(super) fn salt(&self) -> u32 {
        self.end.salt
    }

    /// The length of the datafile that the snapshot covers.
    pub(super) fn covered(&self) -> u64 {
        self.end.covered
    }

    /// The number of entries.
    pub(super) fn entries(&self) -> u64 {
        self.end.entries
    }

    pub(super) fn counters(&self) -> NamespaceCounters {
        self.end.counters
    }

    /// Encode the snapshot as a [`PackedSnapshot`].
    pub(super) fn packed(&self) -> Result<Vec<u8>, DatafileError> {
        let mut frame = [&self.file.to_le_bytes()[..], &self.end.encode()].concat();
        self.visit(&mut |entry| entry.encode(&mut frame))?;
        Ok(frame)
    }

    /// Call `visit` for every entry, in order.
    pub(super) fn visit(&self, visit: &mut dyn FnMut(&EntryInfo<'_>)) -> Result<(), DatafileError> {
        for frame in self.reader.frames(0) {
            let frame = frame?;
            if frame.kind == KIND_ENTRIES {
                EntryInfo::all(self.file, &frame.payload).for_each(|entry| visit(&entry));
            }
        }
        Ok(())
    }
}

/// Count the entries in a block; `None` if it has trailing bytes.
fn count(file: u32, mut block: &[u8]) -> Option<u64> {
    let mut entries = 0;
    while !block.is_empty() {
        block = EntryInfo::decode(file, block)?.1;
        entries += 1;
    }
    Some(entries)
}

/// Write the snapshot of a datafile, which must be durable. Returns the number of entries, or `None`
/// if the datafile is damaged: only reading the datafile itself reports that. The entries that are
/// `known` are not read.
fn write(
    media: &Arc<dyn Media>,
    dir: &Path,
    file: u32,
    reader: &DatafileReader,
    known: Option<&CompletedDatafile>,
) -> Result<Option<u64>, EngineError> {
    let path = dir.join(file_name(file));
    remove(media, dir, file)?;
    let written = write_new(media, &path, file, reader, known);
    if !matches!(written, Ok(Some(_))) {
        // An incomplete snapshot is ignored when opened. If this fails too, it only takes space.
        let _ = media.remove(&path);
        return written;
    }
    let named = media.sync_dir(dir);
    named.map_err(EngineError::io("sync directory", dir))?;
    written
}

fn write_new(
    media: &Arc<dyn Media>,
    path: &Path,
    file: u32,
    reader: &DatafileReader,
    known: Option<&CompletedDatafile>,
) -> Result<Option<u64>, EngineError> {
    let mut snapshot = Datafile::create_unsynced(media, path, header(file))?;
    let mut end = SnapshotEnd {
        salt: reader.salt(),
        covered: reader.len(),
        entries: 0,
        counters: NamespaceCounters::FIRST,
    };
    let mut block = Vec::with_capacity(BLOCK_BYTES + 1024);
    let mut add = |entry: &EntryInfo<'_>| {
        entry.encode(&mut block);
        end.entries += 1;
        if block.len() >= BLOCK_BYTES {
            snapshot.append(KIND_ENTRIES, &[&block])?;
            block.clear();
        }
        Ok::<_, DatafileError>(())
    };
    let mut frames = reader.frame_infos(0);
    while let Some(header) = frames.next_info() {
        let header = match header {
            Ok(header) => header,
            Err(DatafileError::Damaged { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if known.is_some_and(|known| header.offset >= known.entries.from) {
            break;
        }
        match EntryInfo::decode_frame(file, &header) {
            FrameKind::Entry(entry) => add(&entry)?,
            // The last counters apply, because a flush restarts ids.
            FrameKind::Counters(counters) => end.counters = counters,
            FrameKind::Other => {}
        }
    }
    if let Some(known) = known {
        known.entries.all(file).try_for_each(|entry| add(&entry))?;
        end.counters = known.counters;
    }
    if !block.is_empty() {
        snapshot.append(KIND_ENTRIES, &[&block])?;
    }
    snapshot.append(KIND_END, &[&end.encode()])?;
    snapshot.sync()?;
    Ok(Some(end.entries))
}

/// Remove the snapshot of a datafile if it exists.
pub(super) fn remove(media: &Arc<dyn Media>, dir: &Path, file: u32) -> Result<(), EngineError> {
    let path = dir.join(file_name(file));
    if media.exists(&path) {
        media
            .remove(&path)
            .map_err(EngineError::io("remove", &path))?;
    }
    Ok(())
}

impl DatafileStore {
    /// True if a snapshot of a complete datafile is due.
    pub(super) fn lacks_snapshots(&self) -> bool {
        self.snapshots_due(&self.state.read()).next().is_some()
    }

    /// The complete datafiles whose snapshot is due.
    fn snapshots_due<'a>(
        &self,
        state: &'a StoreState,
    ) -> impl Iterator<Item = (u32, DatafileReader)> + 'a {
        let worth = self.datafile_bytes / DUE_PART;
        let due = state.readers.iter().filter(move |(file, reader)| {
            let covered = state.snapshots.get(file).copied().unwrap_or(0);
            !state.is_written_to(**file) && reader.len().saturating_sub(covered) > worth
        });
        due.map(|(file, reader)| (*file, reader.clone()))
    }

    /// Write the snapshots of the datafiles that were still being appended to.
    pub(super) fn write_last_snapshots(&self, active: &DatafileReader) {
        let (number, output) = {
            let mut state = self.state.write();
            (state.active, state.output.take())
        };
        self.write_snapshot_if_due(number, active);
        if let Some(output) = output {
            self.write_snapshot_if_due(output.number, &output.datafile.reader());
        }
    }

    /// Write the snapshots that are due for complete datafiles.
    pub(super) fn write_snapshots(&self, keep_going: KeepGoing<'_>) {
        let complete: Vec<_> = self.snapshots_due(&self.state.read()).collect();
        for (file, reader) in complete {
            let began = Instant::now();
            self.write_snapshot_if_due(file, &reader);
            if !keep_going(began.elapsed()) {
                return;
            }
        }
    }

    fn write_snapshot_if_due(&self, file: u32, reader: &DatafileReader) {
        let covered = reader.len();
        // A snapshot must not list entries that may be lost in a crash.
        let is_durable = reader.durable_bytes() >= covered;
        let known = self.state.read().snapshots.get(&file).copied();
        let behind = covered.saturating_sub(known.unwrap_or(0));
        // Reading a small part of a datafile at the next start costs less than another file.
        if behind <= self.datafile_bytes / DUE_PART || self.check_directory().is_err() {
            return;
        }
        // The last free space is for data that cannot be recreated.
        if is_durable && !self.was_low_on_space() {
            let mut state = self.state.write();
            let completed = state.completed.take_if(|completed| completed.file == file);
            drop(state);
            match write(&self.media, &self.dir, file, reader, completed.as_ref()) {
                Ok(Some(entries)) => self.packs.lock().add_waiting(file, entries),
                Ok(None) => {}
                Err(error) => tracing::info!(
                    file,
                    %error,
                    "cannot write the snapshot of a datafile; the datafile is read at the next start"
                ),
            }
        }
        // Count the datafile as covered even if no snapshot was written. In that case the datafile is damaged or the
        // disk is full, so retrying does not help.
        self.state.write().snapshots.insert(file, covered);
        let gone = !self.state.read().readers.contains_key(&file);
        if gone {
            self.remove_snapshot(file);
        }
    }

    pub(super) fn remove_snapshot(&self, file: u32) {
        self.state.write().snapshots.remove(&file);
        self.packs.lock().forget(&self.media, &self.dir, file);
        // If the removal fails, the next open removes the snapshot.
        if let Err(error) = remove(&self.media, &self.dir, file) {
            tracing::debug!(file, %error, "cannot remove the snapshot of a removed datafile");
        }
    }

    /// Free the space of what can be written again: some packs, or else all snapshots. Without its snapshot, the next
    /// start must read a whole datafile.
    pub(super) fn free_snapshot_space(&self) {
        if self.packs.lock().free_space(&self.media, &self.dir) {
            return;
        }
        let files: Vec<u32> = self.state.read().snapshots.keys().copied().collect();
        for file in files {
            self.remove_snapshot(file);
        }
    }
}
