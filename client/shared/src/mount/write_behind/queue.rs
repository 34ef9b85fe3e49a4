//! The queue of write-behind: the journal and the data of the local filesystem, in files that outlive the process.
//!
//! The files are *segments*, which consist of frames. `docs/internals/format.md` has their layout. They are not synced,
//! because `fsync` waits for the leader instead. After a power cut, the queue ends before the first damaged frame.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_fs::namespace::{Ino, MountId, Operation};
use qsfs_fs::store_api::{Capacity, DataExtent, Store, StoreError};
use qsfs_zstor::id::DatafileId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A segment ends with the first operation beyond this size. With the longest queue, 300 are open.
const SEGMENT_BYTES: u64 = 32 << 20;
/// The length and the checksum of a frame.
const FRAME_HEAD_BYTES: usize = 8;
/// About what an operation takes in memory besides its record.
const ENTRY_BYTES: u64 = 80;
/// No process makes this many calls, so a successor that begins this much higher repeats no number.
const CALLS_PER_PROCESS: u64 = 1 << 40;

/// New variants must be added at the end.
#[derive(Debug, Serialize, Deserialize)]
enum Frame<'a> {
    /// Begins each segment.
    Writer(QueueWriter),
    Data(#[serde(serialize_with = "as_bytes")] &'a [u8]),
    Operation {
        position: u64,
        /// The position up to which the queue was settled at that time.
        settled: u64,
        root: Ino,
        /// A journal record whose extents point into the segments.
        #[serde(serialize_with = "as_bytes")]
        record: &'a [u8],
    },
}

/// Serde would otherwise encode one byte at a time.
fn as_bytes<S: serde::Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// The mount that has written a queue.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct QueueWriter {
    pub(super) mount: MountId,
    /// The number of a call that the process has made, or after which it began.
    pub(super) first_call: u64,
}

/// An operation that is not settled yet.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) position: u64,
    pub(super) root: Ino,
    /// Empty if the operation is stranded.
    pub(super) record: Bytes,
    pub(super) data_bytes: u64,
    queued_at: Instant,
}

impl Entry {
    pub(super) fn operation(&self) -> Option<Operation> {
        Operation::decode(&self.record).ok()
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
}

impl Contents {
    fn push(&mut self, position: u64, root: Ino, record: &[u8]) {
        let data_bytes = std::mem::take(&mut self.next_data_bytes);
        self.data_bytes += data_bytes;
        self.record_bytes += record.len() as u64;
        self.end = position;
        let (record, queued_at) = (Bytes::copy_from_slice(record), Instant::now());
        self.entries.push_back(Entry {
            position,
            root,
            record,
            data_bytes,
            queued_at,
        });
        if let Some(mut newest) = self.segments.last_entry() {
            newest.get_mut().last = position;
        }
    }
}

/// One thread at a time may append.
pub(super) struct Queue {
    dir: PathBuf,
    pub(super) writer: QueueWriter,
    /// A position that a former process has known to be settled, or 0.
    pub(super) formerly_settled: u64,
    contents: Mutex<Contents>,
}

fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.queue"))
}

fn encode(frame: &Frame<'_>) -> Vec<u8> {
    let mut bytes =
        postcard::to_extend(frame, vec![0; FRAME_HEAD_BYTES]).expect("a vector takes all bytes");
    let (head, body) = bytes.split_at_mut(FRAME_HEAD_BYTES);
    let length = u32::try_from(body.len()).expect("a write has at most 1 MiB");
    head[..4].copy_from_slice(&length.to_le_bytes());
    head[4..].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    bytes
}

/// Splits the next frame off. Returns `None` at the end or at damage, and fails for a frame of a newer program.
fn decode<'a>(bytes: &mut &'a [u8]) -> io::Result<Option<Frame<'a>>> {
    let body = || {
        let (length, rest) = bytes.split_first_chunk()?;
        let (checksum, rest) = rest.split_first_chunk()?;
        let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        (!body.is_empty() && crc32fast::hash(body) == u32::from_le_bytes(*checksum))
            .then_some((body, rest))
    };
    let Some((body, rest)) = body() else {
        return Ok(None);
    };
    *bytes = rest;
    postcard::from_bytes(body)
        .map(Some)
        .map_err(|_| newer_program())
}

fn newer_program() -> io::Error {
    io::Error::other("a newer version of qsfs has written it; mount with that version")
}

/// Removes a directory if it exists.
pub(super) fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl Queue {
    /// Begins an empty queue whose first operation follows the position `end`. Whatever is in `dir` is deleted.
    pub(super) fn create(dir: &Path, writer: QueueWriter, end: u64) -> io::Result<Self> {
        remove_dir(dir)?;
        fs::create_dir_all(dir)?;
        let contents = Contents {
            end,
            ..Contents::default()
        };
        let queue = Self {
            dir: dir.to_owned(),
            writer,
            formerly_settled: 0,
            contents: contents.into(),
        };
        queue.begin_segment()?;
        Ok(queue)
    }

    /// Reads the queue that a former process has left, and notes durably that this process continues its calls.
    pub(super) fn recover(dir: &Path) -> io::Result<Option<Self>> {
        let listing = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            listing => listing?.collect::<io::Result<Vec<_>>>()?,
        };
        let number = |file: &fs::DirEntry| {
            u64::from_str_radix(file.file_name().to_str()?.strip_suffix(".queue")?, 16).ok()
        };
        let mut numbers: Vec<_> = listing.iter().filter_map(number).collect();
        numbers.sort_unstable();
        let (mut contents, mut writer, mut formerly_settled) = (Contents::default(), None, 0);
        for number in numbers {
            let path = segment_path(dir, number);
            let (file, whole) = (Arc::new(File::open(&path)?), fs::read(&path)?);
            contents.segments.insert(
                number,
                Segment {
                    file,
                    bytes: whole.len() as u64,
                    last: contents.end,
                },
            );
            let mut rest = &whole[..];
            while let Some(frame) = decode(&mut rest)? {
                match frame {
                    Frame::Writer(newest) => writer = Some(newest),
                    Frame::Data(_) => {}
                    // Operations behind a gap must not reach the volume.
                    Frame::Operation { position, .. }
                        if contents.end > 0 && position != contents.end + 1 =>
                    {
                        break;
                    }
                    Frame::Operation {
                        position,
                        settled,
                        root,
                        record,
                    } => {
                        formerly_settled = settled;
                        let extents = Operation::decode(record)
                            .map_err(|_| newer_program())?
                            .all_extents();
                        contents.next_data_bytes =
                            extents.iter().map(|extent| u64::from(extent.bytes)).sum();
                        contents.push(position, root, record);
                    }
                }
            }
        }
        let Some(mut writer) = writer else {
            return remove_dir(dir).map(|()| None);
        };
        writer.first_call += CALLS_PER_PROCESS;
        let queue = Self {
            dir: dir.to_owned(),
            writer,
            formerly_settled,
            contents: contents.into(),
        };
        queue.begin_segment()?.sync_all()?;
        File::open(dir)?.sync_all()?;
        Ok(Some(queue))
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
        let frame = encode(&Frame::Writer(self.writer));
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
        let frame = encode(frame);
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

    /// Says to which tree the next operations belong.
    pub(super) fn enter(&self, root: Ino) {
        let contents = &mut *self.contents.lock();
        (contents.root, contents.next_data_bytes) = (Some(root), 0);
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

    /// Returns the roots of the trees that have operations, each with the position of its last operation.
    pub(super) fn last_positions(&self) -> BTreeMap<Ino, u64> {
        let entries = &self.contents.lock().entries;
        entries
            .iter()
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
        let contents = &mut *self.contents.lock();
        for entry in contents
            .entries
            .iter_mut()
            .filter(|entry| entry.root == root)
        {
            contents.data_bytes -= std::mem::take(&mut entry.data_bytes);
            contents.record_bytes -= std::mem::take(&mut entry.record).len() as u64;
        }
    }

    /// Forgets the operations up to this position. Of their data, the newest `kept_bytes` stay readable.
    pub(super) fn trim(&self, position: u64, kept_bytes: u64) {
        let contents = &mut *self.contents.lock();
        while let Some(entry) = contents
            .entries
            .pop_front_if(|entry| entry.position <= position)
        {
            contents.data_bytes -= entry.data_bytes;
            contents.record_bytes -= entry.record.len() as u64;
        }
        let older = contents.segments.iter().rev().skip(1);
        let sent = older
            .filter(|(_, segment)| segment.last <= position)
            .map(|(number, _)| *number);
        let kept = usize::try_from(kept_bytes / SEGMENT_BYTES).unwrap_or(usize::MAX);
        // The oldest goes first, so that a crash leaves no gap.
        for number in sent.skip(kept).collect::<Vec<_>>().into_iter().rev() {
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
        self.contents.lock().push(position, root, record);
        if end >= SEGMENT_BYTES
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

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use qsfs_fs::namespace::{Action, Time};

    const WRITER: QueueWriter = QueueWriter {
        mount: MountId(7),
        first_call: 5,
    };

    fn write(queue: &Queue, data: &[u8]) {
        queue.enter(Ino(2));
        let extents = queue.append_data(data).unwrap();
        let write = Action::Write {
            ino: Ino(2),
            offset: 0,
            extents,
            clear_privileges: false,
        };
        queue
            .append_journal(&Operation::new(1, Time::default(), write).encode())
            .unwrap();
    }

    fn writes(queue: &Queue) -> Vec<u8> {
        let mut data = Vec::new();
        for entry in queue.entries_after(0, |_| true) {
            queue
                .read_extent(&entry.operation().unwrap().extents()[0], &mut data)
                .unwrap();
        }
        data
    }

    #[test]
    fn any_damage_leaves_a_prefix_and_no_call_number_is_used_twice() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("queue");
        let fill = || {
            let queue = Queue::create(&dir, WRITER, 40).unwrap();
            write(&queue, b"a");
            queue.begin_segment().unwrap();
            [b"b", b"c"].iter().for_each(|data| write(&queue, *data));
            queue.begin_segment().unwrap();
            write(&queue, b"d");
            fs::read(segment_path(&dir, 2)).unwrap()
        };
        for damaged in 0..fill().len() {
            let mut bytes = fill();
            bytes[damaged] ^= 0x10;
            fs::write(segment_path(&dir, 2), bytes).unwrap();
            let kept = writes(&Queue::recover(&dir).unwrap().unwrap());
            assert!(kept == b"a" || kept == b"ab", "{damaged}: {kept:?}");
        }
        fill();
        for restarts in 1..3 {
            let queue = Queue::recover(&dir).unwrap().unwrap();
            assert_eq!((writes(&queue), queue.end()), (b"abcd".to_vec(), 44));
            assert_eq!(queue.writer.first_call, 5 + restarts * CALLS_PER_PROCESS);
        }
    }

    #[test]
    fn the_encoding_of_frames_stays_as_it_is() {
        let frames = [
            Frame::Writer(WRITER),
            Frame::Data(b"ab"),
            Frame::Operation {
                position: 300,
                settled: 9,
                root: Ino(2),
                record: b"r",
            },
        ];
        let bodies = frames.map(|frame| encode(&frame)[FRAME_HEAD_BYTES..].to_vec());
        assert_eq!(
            bodies,
            [
                &[0, 7, 5][..],
                &[1, 2, b'a', b'b'],
                &[2, 0xac, 2, 9, 2, 1, b'r']
            ]
        );
    }

    proptest::proptest! {
        #[test]
        fn no_frame_with_a_valid_checksum_makes_the_decoder_panic(kind in 0_u8..4, rest: Vec<u8>) {
            let body = [&[kind][..], &rest].concat();
            let length = u32::try_from(body.len()).unwrap();
            let bytes = [&length.to_le_bytes()[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat();
            proptest::prop_assert!(!matches!(decode(&mut &bytes[..]), Ok(None)));
        }
    }
}
