//! The writes to one file that are not settled. They are collected in batches, and each batch becomes one operation.
//! There is no I/O here.

use crate::error::SharedError;
use bytes::Bytes;
use qsfs_fs::filesystem::WriteRange;
use qsfs_fs::namespace::{Attributes, Time};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// The number of ranges at which a batch is complete. It keeps the journal record small.
const RANGES_MAX: usize = 2048;
/// The size at which the first batches of a file are complete. Small batches get all stages of an upload going soon.
/// With smaller ones, the calls fall behind the push at 100 Mbit/s and 80 ms, because they are made one by one.
const BATCH_BYTES_MIN: usize = 3 << 20;
/// The size at which later batches are complete. Each becomes a datafile, so large batches save records in metad.
const BATCH_BYTES_MAX: usize = 16 << 20;
/// A batch is complete when it has `1 / BATCH_PART` of what was written before it, within the limits above.
const BATCH_PART: usize = 24;
/// The size at which all batches of the leading mount are complete, and the first ones of a file without a name.
/// Larger batches would take too much memory, because the push holds them too.
pub(super) const LEADER_BATCH_BYTES: usize = 8 << 20;

/// Returns the size of the next upload of a large write. The write ends when the leader has pushed the last few
/// uploads, so they stay small beside the whole.
pub(super) fn upload_bytes_after(earlier_bytes: usize) -> usize {
    (earlier_bytes / BATCH_PART).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX)
}

/// Writes in the order in which programs made them.
#[derive(Debug)]
pub(super) struct Batch<Data> {
    pub(super) ranges: Vec<WriteRange>,
    /// The bytes of all ranges, one range after the other.
    pub(super) data: Data,
    pub(super) clear_privileges: bool,
    pub(super) written_at: Time,
    /// The threads that have made the writes, as far as they are known.
    pub(super) writers: BTreeSet<u32>,
    /// The room that the data takes in the buffers of the mount.
    room: OwnedSemaphorePermit,
    /// See [`WriteBuffer::needs_turn`].
    turn: Option<OwnedSemaphorePermit>,
}

/// A batch that takes no more writes.
pub(super) type SealedBatch = Batch<Bytes>;

#[derive(Debug, Default)]
pub(super) struct WriteBuffer {
    open: Option<Batch<Vec<u8>>>,
    sealed: VecDeque<Arc<SealedBatch>>,
    /// The number of the oldest batches in `sealed` that were discarded, and that reads must not show.
    discarded: usize,
    /// The number of the oldest batches in `sealed` that were discarded because a batch before them has failed.
    abandoned: usize,
    /// The number of batches that were sealed.
    pub(super) batches: u64,
    /// The bytes of these batches.
    sealed_bytes: usize,
    /// The bytes of the last of these batches.
    last_batch_bytes: usize,
    /// The size that the file has at least once the buffered writes are settled.
    end: u64,
    /// The number of batches that have failed, and the errno of the last one.
    pub(super) failures: u64,
    pub(super) errno: i32,
}

/// How buffered writes change the attributes of their file.
pub(super) struct BufferSummary {
    end: u64,
    pub(super) bytes: u64,
    written_at: Time,
}

impl BufferSummary {
    pub(super) fn applied_to(&self, file: Attributes) -> Attributes {
        let size = file.size.max(self.end);
        let allocated = size.min(file.allocated + self.bytes);
        Attributes {
            size,
            allocated,
            mtime: self.written_at,
            ctime: self.written_at,
            ..file
        }
    }
}

/// The buffered bytes within the range of a read.
pub(super) struct Overlay {
    /// The length that the result has at least.
    bytes: usize,
    /// Each part with its position in the result. Later parts cover earlier parts.
    parts: Vec<(usize, Vec<u8>)>,
}

impl Overlay {
    /// Changes what the replica has returned into what programs here have written.
    pub(super) fn apply(self, data: &mut Vec<u8>) {
        data.resize(data.len().max(self.bytes), 0);
        for (at, part) in self.parts {
            data[at..][..part.len()].copy_from_slice(&part);
        }
    }
}

/// One write of a program.
pub(super) struct BufferedWrite<'a> {
    pub(super) range: WriteRange,
    pub(super) data: &'a [u8],
    pub(super) clear_privileges: bool,
    /// The size of the file in the replica.
    pub(super) size: u64,
    pub(super) thread: Option<u32>,
    pub(super) room: OwnedSemaphorePermit,
    pub(super) written_at: Time,
}

impl WriteBuffer {
    /// Adds a write. Returns whether the write has begun a new batch.
    pub(super) fn add(&mut self, write: BufferedWrite<'_>) -> bool {
        let BufferedWrite {
            range,
            data,
            clear_privileges,
            size,
            thread,
            room,
            written_at,
        } = write;
        let start = range.offset.unwrap_or(self.end.max(size));
        self.end = self.end.max(start + u64::from(range.bytes));
        let Some(batch) = &mut self.open else {
            self.open = Some(Batch {
                ranges: vec![range],
                data: data.to_vec(),
                clear_privileges,
                written_at,
                writers: thread.into_iter().collect(),
                room,
                turn: None,
            });
            return true;
        };
        match batch.ranges.last_mut() {
            Some(last)
                if last.offset.map(|offset| offset + u64::from(last.bytes)) == range.offset =>
            {
                last.bytes += range.bytes;
            }
            _ => batch.ranges.push(range),
        }
        batch.data.extend_from_slice(data);
        batch.clear_privileges |= clear_privileges;
        batch.written_at = written_at;
        batch.writers.extend(thread);
        batch.room.merge(room);
        false
    }

    /// Whether the next write begins another batch of a large write. On the leading mount, such batches take turns,
    /// because many files that share the buffers would otherwise each fill only small batches.
    pub(super) const fn needs_turn(&self) -> bool {
        self.open.is_none() && self.last_batch_bytes > super::writes::INLINE_BYTES_MAX
    }

    /// Keeps a turn until the open batch is settled, or gives its turn up.
    pub(super) fn set_turn(&mut self, turn: Option<OwnedSemaphorePermit>) {
        if let Some(batch) = &mut self.open {
            batch.turn = turn;
        }
    }

    /// Whether the open batch must be sealed before the next write.
    pub(super) fn is_batch_complete(&self, stages_here: bool, is_unnamed: bool) -> bool {
        let grown = upload_bytes_after(self.sealed_bytes);
        let bytes_max = match (stages_here, is_unnamed) {
            (true, _) => LEADER_BATCH_BYTES,
            (false, true) => grown.max(LEADER_BATCH_BYTES),
            (false, false) => grown,
        };
        let open = self.open.as_ref();
        open.is_some_and(|batch| batch.data.len() >= bytes_max || batch.ranges.len() >= RANGES_MAX)
    }

    /// Ends the open batch, if there is one. It stays in the buffer until [`Self::finish`].
    pub(super) fn seal(&mut self) -> Option<Arc<SealedBatch>> {
        let Batch {
            ranges,
            data,
            clear_privileges,
            written_at,
            writers,
            room,
            turn,
        } = self.open.take()?;
        self.last_batch_bytes = data.len();
        self.batches += 1;
        self.sealed_bytes = self.sealed_bytes.saturating_add(data.len());
        let batch = Arc::new(Batch {
            ranges,
            data: data.into(),
            clear_privileges,
            written_at,
            writers,
            room,
            turn,
        });
        self.sealed.push_back(Arc::clone(&batch));
        Some(batch)
    }

    /// Drops the oldest sealed batch, which is settled or has failed with this errno. Returns the errno if that is a
    /// new failure. The writes behind it are then abandoned, because the file would look complete with a hole in it.
    pub(super) fn finish(&mut self, errno: Option<i32>) -> Option<i32> {
        let errno = errno.filter(|_| self.abandoned == 0);
        let was_discarded = self.discarded > 0;
        self.sealed.pop_front();
        self.discarded = self.discarded.saturating_sub(1);
        self.abandoned = self.abandoned.saturating_sub(1);
        if let Some(errno) = errno {
            self.failures += 1;
            self.errno = errno;
            if !was_discarded {
                self.discard();
                self.abandoned = self.discarded;
            }
        }
        self.forget_end_if_empty();
        errno
    }

    /// Whether the batch that was sealed after `earlier` others must not be sent any more.
    pub(super) fn is_abandoned(&self, earlier: u64) -> bool {
        earlier < self.batches - (self.sealed.len() - self.abandoned) as u64
    }

    /// Returns the last failure, if there have been more than `seen`.
    pub(super) const fn failure_since(&self, seen: u64) -> super::Result<()> {
        match self.failures > seen {
            true => Err(SharedError::Refused(self.errno)),
            false => Ok(()),
        }
    }

    /// Drops the writes that are not sealed, and hides the sealed batches until their tasks have given them up.
    pub(super) fn discard(&mut self) {
        self.open = None;
        self.discarded = self.sealed.len();
        self.forget_end_if_empty();
    }

    fn forget_end_if_empty(&mut self) {
        if self.open.is_none() && self.sealed.len() == self.discarded {
            self.end = 0;
        }
    }

    /// Returns the ranges and the data of all batches, the oldest first.
    fn contents(&self) -> impl Iterator<Item = (&[WriteRange], &[u8])> {
        let sealed = self
            .sealed
            .range(self.discarded..)
            .map(|batch| (&batch.ranges[..], &batch.data[..]));
        sealed.chain(
            self.open
                .iter()
                .map(|batch| (&batch.ranges[..], &batch.data[..])),
        )
    }

    /// Returns the threads that have made the buffered writes.
    pub(super) fn writers(&self) -> impl Iterator<Item = u32> {
        let sealed = self.sealed.range(self.discarded..);
        let open = self.open.iter().flat_map(|batch| &batch.writers);
        sealed.flat_map(|batch| &batch.writers).chain(open).copied()
    }

    pub(super) fn has_appends(&self) -> bool {
        self.contents()
            .any(|(ranges, _)| ranges.iter().any(|range| range.offset.is_none()))
    }

    /// Returns `None` if nothing is buffered.
    pub(super) fn summary(&self) -> Option<BufferSummary> {
        let open = self.open.as_ref().map(|batch| batch.written_at);
        let sealed = self.sealed.range(self.discarded..).next_back();
        Some(BufferSummary {
            end: self.end,
            bytes: self.contents().map(|(_, data)| data.len() as u64).sum(),
            written_at: open.or(sealed.map(|batch| batch.written_at))?,
        })
    }

    /// Copies the buffered bytes that a read of this range must return. Appends are left out.
    pub(super) fn overlay(&self, offset: u64, bytes: usize) -> Overlay {
        let end = offset.saturating_add(bytes as u64);
        let index =
            |bytes: u64| usize::try_from(bytes).expect("it is within the read or within a batch");
        let mut overlay = Overlay {
            bytes: 0,
            parts: Vec::new(),
        };
        for (ranges, mut data) in self.contents() {
            for range in ranges {
                let written;
                (written, data) = data.split_at(range.bytes as usize);
                let Some(start) = range.offset else { continue };
                let (from, to) = (start.max(offset), end.min(start + u64::from(range.bytes)));
                // A write after the range makes the range part of the file too.
                overlay.bytes = overlay.bytes.max(index(to.saturating_sub(offset)));
                if from < to {
                    let part = &written[index(from - start)..index(to - start)];
                    overlay.parts.push((index(from - offset), part.to_vec()));
                }
            }
        }
        overlay
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tokio::sync::Semaphore;

    fn write_to(file: &mut Vec<u8>, offset: usize, data: &[u8]) {
        file.resize(file.len().max(offset + data.len()), 0);
        file[offset..][..data.len()].copy_from_slice(data);
    }

    /// The next holder of a lock could read what a program had written under a lock that the mount had lost.
    #[test]
    fn reads_do_not_show_a_sealed_batch_that_is_discarded() {
        let room = Arc::new(Semaphore::new(2));
        let write_and_seal = |buffer: &mut WriteBuffer, offset| {
            buffer.add(BufferedWrite {
                written_at: Time::now(),
                range: WriteRange {
                    offset: Some(offset),
                    bytes: 1,
                },
                data: b"x",
                clear_privileges: false,
                size: 2,
                thread: None,
                room: Arc::clone(&room).try_acquire_owned().expect("it fits"),
            });
            buffer.seal();
        };
        let read = |buffer: &WriteBuffer| {
            let mut data = b"ab".to_vec();
            buffer.overlay(0, 2).apply(&mut data);
            data
        };
        let mut buffer = WriteBuffer::default();
        write_and_seal(&mut buffer, 0);
        buffer.discard();
        assert!(buffer.summary().is_none());
        write_and_seal(&mut buffer, 1);
        assert_eq!(read(&buffer), b"ax");
        buffer.finish(Some(libc::EIO));
        assert_eq!(read(&buffer), b"ax");
    }

    #[test]
    fn a_failure_drops_the_later_batches_and_counts_once() {
        let room = Arc::new(Semaphore::new(5));
        let append = |buffer: &mut WriteBuffer| {
            buffer.add(BufferedWrite {
                written_at: Time::now(),
                range: WriteRange {
                    offset: None,
                    bytes: 1,
                },
                data: b"x",
                clear_privileges: false,
                size: 0,
                thread: None,
                room: Arc::clone(&room).try_acquire_owned().expect("it fits"),
            });
        };
        let mut buffer = WriteBuffer::default();
        for _ in 0..3 {
            append(&mut buffer);
            buffer.seal();
        }
        append(&mut buffer);
        assert!(!buffer.is_abandoned(0));
        assert_eq!(buffer.finish(Some(libc::EDQUOT)), Some(libc::EDQUOT));
        assert!(buffer.summary().is_none());

        append(&mut buffer);
        buffer.seal();
        let abandoned = [1, 2, 3].map(|earlier| buffer.is_abandoned(earlier));
        assert_eq!(abandoned, [true, true, false]);
        for errno in [Some(libc::EDQUOT), None] {
            assert_eq!(buffer.finish(errno), None);
        }
        assert_eq!((buffer.failures, buffer.is_abandoned(3)), (1, false));
        assert_eq!(buffer.summary().map(|summary| summary.bytes), Some(1));
    }

    #[test]
    fn a_large_write_of_the_leader_fills_large_batches_in_turns() {
        let room = Arc::new(Semaphore::new(16 << 20));
        let turns = Arc::new(Semaphore::new(1));
        let append = |buffer: &mut WriteBuffer, bytes| {
            buffer.add(BufferedWrite {
                written_at: Time::now(),
                range: WriteRange {
                    offset: None,
                    bytes,
                },
                data: &vec![0; bytes as usize],
                clear_privileges: false,
                size: 0,
                thread: None,
                room: Arc::clone(&room)
                    .try_acquire_many_owned(bytes)
                    .expect("it fits"),
            });
        };
        let mut buffer = WriteBuffer::default();
        append(&mut buffer, 7 << 20);
        assert!(buffer.is_batch_complete(false, false) && !buffer.is_batch_complete(true, false));
        assert!(!buffer.is_batch_complete(false, true));
        append(&mut buffer, 1 << 20);
        assert!(buffer.is_batch_complete(true, false) && !buffer.needs_turn());
        buffer.seal();
        assert!(buffer.needs_turn());

        append(&mut buffer, 100);
        buffer.set_turn(Arc::clone(&turns).try_acquire_owned().ok());
        buffer.seal();
        assert!(!buffer.needs_turn(), "the large write has ended");
        for free in [0, 1] {
            buffer.finish(None);
            assert_eq!(turns.available_permits(), free);
        }
    }

    proptest! {
        #[test]
        fn reads_show_all_writes_whichever_batches_are_settled(
            steps in prop::collection::vec((0..40_usize, 1..9_u8, any::<(bool, bool)>(), 0..50_usize), 1..40),
        ) {
            let room = Arc::new(Semaphore::new(1_000));
            let mut buffer = WriteBuffer::default();
            let (mut replica, mut expected) = (Vec::new(), Vec::new());
            for ((offset, bytes, (seals, settles), read_offset), value) in steps.into_iter().zip(1_u8..) {
                let data = vec![value; bytes.into()];
                write_to(&mut expected, offset, &data);
                buffer.add(BufferedWrite {
                    range: WriteRange { offset: Some(offset as u64), bytes: bytes.into() },
                    data: &data,
                    clear_privileges: false,
                    size: replica.len() as u64,
                    thread: None,
                    written_at: Time::now(),
                    room: Arc::clone(&room).try_acquire_many_owned(bytes.into()).expect("it fits"),
                });
                if seals {
                    buffer.seal();
                }
                if let Some(batch) = buffer.sealed.front().filter(|_| settles).cloned() {
                    let mut data = &batch.data[..];
                    for range in &batch.ranges {
                        let part = data.split_off(..range.bytes as usize).expect("it fits");
                        let offset = range.offset.expect("the test makes no appends");
                        write_to(&mut replica, offset.try_into().expect("it fits"), part);
                    }
                    buffer.finish(None);
                }
                let read = |file: &[u8]| Vec::from_iter(file.iter().skip(read_offset).take(10).copied());
                let mut found = read(&replica);
                buffer.overlay(read_offset as u64, 10).apply(&mut found);
                prop_assert_eq!(found, read(&expected));
                let buffered_bytes = buffer.summary().map_or(0, |summary| summary.bytes);
                prop_assert_eq!(room.available_permits() as u64, 1_000 - buffered_bytes);
            }
        }
    }
}
