//! The queue of write-behind: the journal and the data of the local filesystem, in files that outlive the process.
//!
//! The files are *segments*, which consist of [frames](super::frames). They are not synced, because `fsync` waits for
//! the leader instead. Nothing behind a damaged operation is ever sent.

#[cfg(test)]
mod tests;

use super::frames::{Finding, Frame, FrameReader, QueueWriter};
use super::marking::created_by;
use crate::mount::replica::Subject;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_fs::internal::filled_by;
use qsfs_fs::namespace::{Action, Ino, Operation, Time};
use qsfs_fs::store_api::{Capacity, DataExtent, Store, StoreError};
use qsfs_zstor::id::DatafileId;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A segment ends with the first operation beyond an eighth of the queue's limit, within these sizes. With the longest
/// queue, 300 are open.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 32 << 20;
/// About what an operation takes in memory besides its record.
const ENTRY_BYTES: u64 = 80;
/// No process makes this many calls, so a successor that begins this much higher repeats no number.
const CALLS_PER_PROCESS: u64 = 1 << 40;
/// The free space that a mount knows may not reflect what was sent in this time.
const SPACE_KNOWN_AFTER: Duration = Duration::from_secs(20);

/// Lost operations may have continued the work of this many operations before them, since programs copy in parallel.
const DOUBTED_OPERATIONS: usize = 16;
/// Stands for the position of a lost operation, which is never sent.
pub(super) const NEVER: u64 = u64::MAX;

/// An operation that is not settled yet.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) position: u64,
    pub(super) root: Ino,
    /// Empty if the operation is cancelled or destroyed.
    pub(super) record: Bytes,
    pub(super) data_bytes: u64,
    /// Whether the operation or its data cannot be read.
    pub(super) is_damaged: bool,
    queued_at: Instant,
}

impl Entry {
    pub(super) fn operation(&self) -> Option<Operation> {
        Operation::decode(&self.record).ok()
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.record.is_empty() && !self.is_damaged
    }
}

struct Segment {
    file: Arc<File>,
    bytes: u64,
    /// The position of the last operation in this segment or before it.
    last: u64,
}

#[derive(Default)]
struct Contents {
    segments: BTreeMap<u64, Segment>,
    entries: VecDeque<Entry>,
    end: u64,
    data_bytes: u64,
    record_bytes: u64,
    /// The tree of the operation that is being executed.
    root: Option<Ino>,
    /// The data that was stored for that operation.
    next_data_bytes: u64,
    /// The position of the last operation on each subject, by the hash of the subject. Some are settled already.
    subjects: HashMap<u64, u64>,
    /// The same for each inode that an operation names.
    inodes: BTreeMap<Ino, u64>,
    /// The same for each file whose bytes an operation changes, and for each directory to which it adds a name.
    fillings: HashMap<Ino, u64>,
    /// Whether a former process has left the queue, and nobody has looked for lost operations yet.
    may_have_losses: bool,
    /// The position of the last operation that changes an inode without naming it, as a removal or a rename does.
    last_indirect: u64,
    /// When data was settled lately, and how much.
    sent: VecDeque<(Instant, u64)>,
}

impl Contents {
    fn push(&mut self, position: u64, root: Ino, record: &[u8], is_damaged: bool) {
        let data_bytes = std::mem::take(&mut self.next_data_bytes);
        self.data_bytes += data_bytes;
        self.record_bytes += record.len() as u64;
        self.end = position;
        let entry = Entry {
            position,
            root,
            record: Bytes::copy_from_slice(record),
            data_bytes,
            is_damaged,
            queued_at: Instant::now(),
        };
        for action in entry.operation().iter().flat_map(Operation::actions) {
            let subjects = Subject::changed_by(action);
            (self.subjects).extend(subjects.map(|subject| (subject.hashed(), position)));
            let named = Subject::changed_by(action).filter_map(Subject::ino);
            self.inodes.extend(named.map(|ino| (ino, position)));
            (self.fillings).extend(filled_by(action).map(|ino| (ino, position)));
            match action {
                Action::Create { ino, .. } => drop(self.inodes.insert(*ino, position)),
                Action::Unlink { .. }
                | Action::Rmdir { .. }
                | Action::Rename { .. }
                | Action::Reap { .. } => self.last_indirect = position,
                _ => {}
            }
        }
        self.entries.push_back(entry);
        if let Some(mut newest) = self.segments.last_entry() {
            newest.get_mut().last = position;
        }
    }

    /// Turns the chosen operations into operations that do nothing. `chooses` gets the newest operation first.
    fn cancel(&mut self, mut chooses: impl FnMut(&Entry) -> bool) -> bool {
        let mut has_cancelled = false;
        for entry in self.entries.iter_mut().rev().filter(|entry| chooses(entry)) {
            self.data_bytes -= std::mem::take(&mut entry.data_bytes);
            self.record_bytes -= std::mem::take(&mut entry.record).len() as u64;
            (entry.is_damaged, has_cancelled) = (false, true);
        }
        has_cancelled
    }
}

/// One thread at a time may append.
pub(super) struct Queue {
    dir: PathBuf,
    /// `None` only in a left queue whose segments are damaged at their start.
    pub(super) writer: Option<QueueWriter>,
    /// A position that a former process has known to be settled, or 0.
    pub(super) formerly_settled: u64,
    segment_bytes: u64,
    contents: Mutex<Contents>,
}

fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.queue"))
}

/// Removes a directory if it exists.
pub(super) fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl Queue {
    /// Begins an empty queue of up to `bytes_max` whose first operation follows the position `end`. Whatever is in
    /// `dir` is deleted.
    pub(super) fn create(
        dir: &Path,
        writer: QueueWriter,
        end: u64,
        bytes_max: u64,
    ) -> io::Result<Self> {
        remove_dir(dir)?;
        fs::create_dir_all(dir)?;
        let contents = Contents {
            end,
            ..Contents::default()
        };
        let queue = Self {
            dir: dir.to_owned(),
            writer: Some(writer),
            formerly_settled: 0,
            segment_bytes: (bytes_max / 8).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX),
            contents: contents.into(),
        };
        queue.begin_segment()?;
        Ok(queue)
    }

    /// Reads the queue that a former process has left, without changing it. It is empty if there is none.
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        let listing = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listing => listing?.collect::<io::Result<Vec<_>>>()?,
        };
        let number = |file: &fs::DirEntry| {
            u64::from_str_radix(file.file_name().to_str()?.strip_suffix(".queue")?, 16).ok()
        };
        let (mut contents, mut writer, mut formerly_settled) = (Contents::default(), None, 0);
        let mut reader = FrameReader::default();
        for number in listing.iter().filter_map(number).collect::<BTreeSet<_>>() {
            let path = segment_path(dir, number);
            let (file, whole) = (Arc::new(File::open(&path)?), fs::read(&path)?);
            let segment = Segment {
                file,
                bytes: whole.len() as u64,
                last: contents.end,
            };
            contents.segments.insert(number, segment);
            reader.read(&whole, |finding| match finding {
                Finding::Writer(newest) => writer = Some(newest),
                Finding::Root(..) => {}
                Finding::Operation(found) => {
                    for lost in found.position - found.lost_before..found.position {
                        contents.push(lost, found.root, &[], true);
                    }
                    if !found.is_doubtful {
                        formerly_settled = found.settled;
                    }
                    let extents = found.operation.all_extents();
                    contents.next_data_bytes =
                        extents.iter().map(|extent| u64::from(extent.bytes)).sum();
                    let record = found.operation.encode();
                    contents.push(found.position, found.root, &record, found.is_doubtful);
                }
            })?;
        }
        contents.may_have_losses = true;
        Ok(Self {
            dir: dir.to_owned(),
            writer,
            formerly_settled,
            segment_bytes: SEGMENT_BYTES_MAX,
            contents: contents.into(),
        })
    }

    /// Notes durably that this process continues the calls of the mount that has left this queue, and returns that
    /// mount. Returns `None` if the queue does not say which mount that was.
    pub(super) fn take_over(&mut self) -> io::Result<Option<QueueWriter>> {
        if let Some(writer) = &mut self.writer {
            writer.first_call += CALLS_PER_PROCESS;
            self.begin_segment()?.sync_all()?;
            File::open(&self.dir)?.sync_all()?;
        }
        Ok(self.writer)
    }

    /// Reads all that the segments still have, including operations that are settled or cancelled.
    pub(super) fn history(&self, mut visit: impl FnMut(Finding)) -> io::Result<()> {
        let numbers = Vec::from_iter(self.contents.lock().segments.keys().copied());
        let mut reader = FrameReader::default();
        numbers.into_iter().try_for_each(|number| {
            reader.read(&fs::read(segment_path(&self.dir, number))?, &mut visit)
        })
    }

    fn begin_segment(&self) -> io::Result<Arc<File>> {
        let number = self
            .contents
            .lock()
            .segments
            .last_key_value()
            .map_or(1, |(last, _)| last + 1);
        let path = segment_path(&self.dir, number);
        let file = Arc::new(
            File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(true)
                .open(path)?,
        );
        let writer = self.writer.expect("only a queue with a writer is written");
        let frame = Frame::Writer(writer).encode();
        file.write_all_at(&frame, 0)?;
        let contents = &mut *self.contents.lock();
        let segment = Segment {
            file: Arc::clone(&file),
            bytes: frame.len() as u64,
            last: contents.end,
        };
        contents.segments.insert(number, segment);
        Ok(file)
    }

    /// Appends a frame, and returns its segment and its end. After a failure, the next frame overwrites it.
    fn append(&self, frame: &Frame<'_>) -> Result<(u64, u64), StoreError> {
        let (number, file, offset) = {
            let segments = &self.contents.lock().segments;
            let (number, segment) = segments
                .last_key_value()
                .expect("the newest segment always stays");
            (*number, Arc::clone(&segment.file), segment.bytes)
        };
        let frame = frame.encode();
        file.write_all_at(&frame, offset)
            .map_err(|error| self.failed("write", error))?;
        let end = offset + frame.len() as u64;
        self.contents
            .lock()
            .segments
            .entry(number)
            .and_modify(|segment| segment.bytes = end);
        Ok((number, end))
    }

    fn failed(&self, step: &'static str, source: io::Error) -> StoreError {
        StoreError::Io {
            step,
            path: self.dir.display().to_string(),
            source,
        }
    }

    /// Notes how the root of a new tree was created.
    pub(super) fn note_root(&self, root: Ino, creation: &Operation) -> Result<(), StoreError> {
        self.append(&Frame::Root(root, &creation.encode()))
            .map(drop)
    }

    /// Says to which tree the next operations belong.
    pub(super) fn enter(&self, root: Ino) {
        let contents = &mut *self.contents.lock();
        (contents.root, contents.next_data_bytes) = (Some(root), 0);
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the position of the newest operation.
    pub(super) fn end(&self) -> u64 {
        self.contents.lock().end
    }

    /// Returns the bytes that are not settled, and the age of the oldest.
    pub(super) fn backlog(&self) -> (u64, Duration) {
        let contents = self.contents.lock();
        let age = contents
            .entries
            .front()
            .map(|oldest| oldest.queued_at.elapsed());
        (
            contents.data_bytes + contents.record_bytes,
            age.unwrap_or_default(),
        )
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        let contents = self.contents.lock();
        contents.record_bytes + contents.entries.len() as u64 * ENTRY_BYTES
    }

    /// Returns the size of all segments.
    pub(super) fn disk_bytes(&self) -> u64 {
        let segments = &self.contents.lock().segments;
        segments.values().map(|segment| segment.bytes).sum()
    }

    /// Returns the bytes that were settled so recently that the known free space of the volume may not reflect them.
    pub(super) fn lately_sent_bytes(&self) -> u64 {
        let sent = &self.contents.lock().sent;
        let lately = sent
            .iter()
            .filter(|(at, _)| at.elapsed() < SPACE_KNOWN_AFTER);
        lately.map(|(_, bytes)| bytes).sum()
    }

    /// Returns the position of the last operation on a subject, or 0 if all such operations are settled.
    pub(super) fn last_change(&self, subject: Subject<'_>) -> u64 {
        let contents = self.contents.lock();
        let oldest = contents.entries.front().map(|oldest| oldest.position);
        let last = contents.subjects.get(&subject.hashed()).copied();
        last.filter(|last| oldest.is_some_and(|oldest| oldest <= *last))
            .unwrap_or(0)
    }

    /// Returns the position of the last operation that fills an inode. It may be settled, or 0.
    pub(super) fn last_filling(&self, ino: Ino) -> u64 {
        let fillings = &self.contents.lock().fillings;
        fillings.get(&ino).copied().unwrap_or(0)
    }

    /// Looks once for destroyed operations, and for an end that is missing up to `known_end`. Nobody knows what they
    /// have filled, so the inodes that were being filled then, or that are `marked` by now, never count as complete.
    /// Returns whether there is such a loss. Blocking.
    pub(super) fn doubt_losses(&self, known_end: u64, marked: impl Fn(Ino) -> bool) -> bool {
        let contents = &mut *self.contents.lock();
        if !std::mem::take(&mut contents.may_have_losses) {
            return false;
        }
        let entries = &contents.entries;
        let is_destroyed =
            |index: &usize| entries[*index].is_damaged && entries[*index].record.is_empty();
        let cut = (known_end > contents.end).then_some(entries.len());
        let losses = Vec::from_iter((0..entries.len()).filter(is_destroyed).chain(cut));
        if losses.is_empty() {
            return false;
        }
        let mut doubted =
            BTreeSet::from_iter(contents.fillings.keys().copied().filter(|ino| marked(*ino)));
        for loss in losses {
            let before = entries.range(loss.saturating_sub(DOUBTED_OPERATIONS)..loss);
            for operation in before.filter_map(Entry::operation) {
                doubted.extend(filled_by(&operation.action));
                doubted.extend(created_by(&operation.action));
            }
        }
        (contents.fillings).extend(doubted.into_iter().map(|ino| (ino, NEVER)));
        true
    }

    /// Returns the time of the oldest operation that is neither settled nor cancelled.
    pub(super) fn oldest_time(&self) -> Option<Time> {
        let entries = &self.contents.lock().entries;
        Some(entries.iter().find_map(Entry::operation)?.time)
    }

    /// Returns a position from `settled` on, and the inodes that the operations after it change, in ascending order.
    pub(super) fn changed_inodes(&self, settled: u64) -> (u64, Vec<Ino>) {
        let contents = self.contents.lock();
        let position = settled.max(contents.last_indirect);
        let later = contents.inodes.iter().filter(|(_, last)| **last > position);
        (position, later.map(|(ino, _)| *ino).collect())
    }

    /// Returns the roots of the trees that have operations, each with the position of its last operation.
    pub(super) fn last_positions(&self) -> BTreeMap<Ino, u64> {
        let entries = &self.contents.lock().entries;
        entries
            .iter()
            .filter(|entry| !entry.is_cancelled())
            .map(|entry| (entry.root, entry.position))
            .collect()
    }

    /// Returns the operations after a position, for as long as `takes` accepts them.
    pub(super) fn entries_after(
        &self,
        position: u64,
        mut takes: impl FnMut(&Entry) -> bool,
    ) -> Vec<Entry> {
        let entries = &self.contents.lock().entries;
        let first = entries.partition_point(|entry| entry.position <= position);
        entries
            .range(first..)
            .take_while(|entry| takes(entry))
            .cloned()
            .collect()
    }

    /// Turns the operations of a tree into operations that do nothing.
    pub(super) fn cancel(&self, root: Ino) {
        self.contents.lock().cancel(|entry| entry.root == root);
    }

    /// Cancels the writes to files that are `gone`, and those that a later operation empties. Returns whether there
    /// were any.
    pub(super) fn cancel_useless_writes(&self, mut gone: BTreeSet<Ino>) -> bool {
        self.contents.lock().cancel(|entry| {
            match entry.operation().map(|operation| operation.action) {
                Some(Action::Write { ino, .. }) => return gone.contains(&ino),
                Some(Action::SetAttr {
                    ino, size: Some(0), ..
                }) => drop(gone.insert(ino)),
                // Only version 0.8.0 has queued copies.
                Some(Action::Share { from, .. }) => drop(gone.remove(&from)),
                _ => {}
            }
            false
        })
    }

    pub(super) fn note_damage(&self, position: u64) {
        let entries = &mut self.contents.lock().entries;
        if let Some(entry) = entries.iter_mut().find(|entry| entry.position == position) {
            entry.is_damaged = true;
        }
    }

    /// Whether the operation that is to be sent next is damaged.
    pub(super) fn begins_with_damage(&self) -> bool {
        let entries = &self.contents.lock().entries;
        entries.front().is_some_and(|oldest| oldest.is_damaged)
    }

    /// Forgets the operations up to this position. Of their data, the newest `kept_bytes` stay readable.
    pub(super) fn trim(&self, position: u64, kept_bytes: u64) {
        let contents = &mut *self.contents.lock();
        let data_bytes = contents.data_bytes;
        while let Some(entry) = contents
            .entries
            .pop_front_if(|entry| entry.position <= position)
        {
            contents.data_bytes -= entry.data_bytes;
            contents.record_bytes -= entry.record.len() as u64;
        }
        (contents.sent).retain(|(at, _)| at.elapsed() < SPACE_KNOWN_AFTER);
        if data_bytes > contents.data_bytes {
            (contents.sent).push_back((Instant::now(), data_bytes - contents.data_bytes));
        }
        // An operation has at most four subjects, so this runs only when it removes half of them.
        if contents.subjects.len() > 8 * contents.entries.len() {
            contents.subjects.retain(|_, last| *last > position);
            contents.inodes.retain(|_, last| *last > position);
            contents.fillings.retain(|_, last| *last > position);
        }
        let older = contents.segments.iter().rev().skip(1);
        let mut sent_bytes = 0;
        let surplus = older.filter(|(_, segment)| {
            sent_bytes += segment.bytes * u64::from(segment.last <= position);
            segment.last <= position && sent_bytes > kept_bytes
        });
        // The oldest goes first, so that a crash leaves no gap.
        for number in surplus.map(|(number, _)| *number).collect::<BTreeSet<_>>() {
            if fs::remove_file(segment_path(&self.dir, number)).is_err() {
                break;
            }
            contents.segments.remove(&number);
        }
    }

    /// Adds the bytes of a queued write to `data`, after checking them.
    pub(super) fn read_extent(
        &self,
        extent: &DataExtent,
        data: &mut Vec<u8>,
    ) -> Result<(), StoreError> {
        let start = data.len();
        data.resize(start + extent.bytes as usize, 0);
        let part = &mut data[start..];
        match self.read_local(extent.datafile, extent.offset, part)?
            && crc32fast::hash(part) == extent.crc
        {
            true => Ok(()),
            false => Err(self.failed("read", io::Error::other("queued data is damaged"))),
        }
    }
}

impl Store for Queue {
    fn append_data(&self, data: &[u8]) -> Result<Vec<DataExtent>, StoreError> {
        let (segment, end) = self.append(&Frame::Data(data))?;
        self.contents.lock().next_data_bytes += data.len() as u64;
        Ok(vec![DataExtent {
            datafile: DatafileId(segment),
            offset: end - data.len() as u64,
            bytes: u32::try_from(data.len()).expect("a write has at most 1 MiB"),
            crc: crc32fast::hash(data),
        }])
    }

    fn append_journal(&self, record: &[u8]) -> Result<(), StoreError> {
        let (position, oldest, root) = {
            let contents = self.contents.lock();
            let oldest = contents.entries.front().map(|oldest| oldest.position);
            (
                contents.end + 1,
                oldest,
                contents.root.ok_or(StoreError::ReadOnly)?,
            )
        };
        let settled = oldest.unwrap_or(position) - 1;
        let (_, end) = self.append(&Frame::Operation {
            position,
            settled,
            root,
            record,
        })?;
        self.contents.lock().push(position, root, record, false);
        if end >= self.segment_bytes
            && let Err(error) = self.begin_segment()
        {
            tracing::debug!(%error, "the queue of write-behind continues in its last segment");
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn read_local(
        &self,
        datafile: DatafileId,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<bool, StoreError> {
        let file = self
            .contents
            .lock()
            .segments
            .get(&datafile.0)
            .map(|segment| Arc::clone(&segment.file));
        let read = file.map(|file| file.read_exact_at(buf, offset)).transpose();
        Ok(read.map_err(|error| self.failed("read", error))?.is_some())
    }

    /// What has left the queue is read through the replica.
    fn fetch(
        &self,
        datafile: DatafileId,
        _offset: u64,
        _bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, StoreError>> {
        std::future::ready(Err(StoreError::Released(datafile))).boxed()
    }

    fn capacity(&self) -> Capacity {
        Capacity::default()
    }
}
