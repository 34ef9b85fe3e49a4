//! Writing: a write is buffered and answered at once, and its batch is sent to the leader until it is settled.
//!
//! A small batch travels with its call, and then through the tail. A large batch is uploaded first, and the leader
//! pushes it before the call puts it into the journal. Uploads overlap, but the calls of a file keep their order.

use super::calls::{ChangeCall, PreparedCall, WRITE_SLOTS};
use super::files::{FileHandle, LockWitness, OpenFile};
use super::link::{Link, STAGING_MAX};
use super::programs::calling_thread;
use super::space_waits::Waiter;
use super::uploads::Payload;
use super::write_buffer::{BufferedWrite, SealedBatch, WriteBuffer};
use super::{Result, SharedMount};
use crate::error::SharedError;
use crate::protocol::{Call, Write, WriteData};
use futures::FutureExt;
use parking_lot::MutexGuard;
use qsfs_fs::filesystem::{FsError, WriteRange};
use qsfs_fs::namespace::{FILE_BYTES_MAX, Ino};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// The greatest length of one write. A write is never split, so that an append stays in one piece.
pub const WRITE_BYTES_MAX: usize = 1 << 20;
/// A batch that is larger is uploaded and pushed, because the tail would hold up the changes of all mounts with it.
pub(super) const INLINE_BYTES_MAX: usize = 1 << 20;
/// The same limit for the rest of a large write, which has to wait for a push anyway.
const INLINE_REST_BYTES_MAX: usize = 64 << 10;
/// The data of a call takes one slot for writes for each this many bytes, which limits what waits for the tail.
const BYTES_PER_SLOT: usize = 64 << 10;
/// The part of the buffers that large writes leave to small ones.
const RESERVED_BYTES: usize = 16 << 20;
/// A batch is not uploaded while more earlier batches of its file are on their way, so that files take turns.
const BATCHES_AHEAD_MAX: u64 = 2 * STAGING_MAX as u64;
/// A batch takes further writes for this long, and for as long as the batch before it is on its way.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Nobody else can read a file without a name, such as an upload. So its batch waits this long for a slow writer, to
/// become one datafile instead of many that pass through the tail and are merged later.
const UNNAMED_BATCH_DELAY: Duration = Duration::from_secs(60);
/// After this time a batch begins without a turn, so that every file keeps moving on a slow link.
const TURN_WAIT_MAX: Duration = Duration::from_secs(3);

/// Where a write goes, and what else it does.
#[derive(Debug, Clone, Copy)]
pub struct WriteMode {
    /// The offset in the file, or `None` to append.
    pub offset: Option<u64>,
    /// Whether the write clears set-user-id and set-group-id.
    pub clear_privileges: bool,
    /// Whether the write is answered only when it is settled.
    pub is_synchronous: bool,
}

/// A batch on its way to the leader.
struct BatchCall<'a> {
    mount: &'a SharedMount,
    ino: Ino,
    batch: Arc<SealedBatch>,
    payload: Payload,
}

impl PreparedCall for BatchCall<'_> {
    async fn on(&mut self, link: &Arc<Link>) -> Result<Option<Call>> {
        // Work may have failed while the batch was collected.
        let lowest = self
            .batch
            .ranges
            .iter()
            .filter_map(|range| range.offset)
            .min();
        self.mount.check_write(self.ino, lowest)?;
        let waiter = self.waiter();
        let data = self.payload.on(self.mount, link, waiter).await?;
        if let Some(WriteData::Inline(data)) = &data {
            self.mount.admit_upload(link, data.len()).await;
        }
        Ok(data.map(|data| {
            Call::Write(Write {
                ino: self.ino,
                ranges: self.batch.ranges.clone(),
                data,
                clear_privileges: self.batch.clear_privileges,
                written_at: self.batch.written_at,
            })
        }))
    }

    fn waiter(&self) -> Option<Waiter> {
        Waiter::of(self.batch.writers.first().copied()).or(Some(Waiter::File(self.ino)))
    }
}

impl SharedMount {
    /// Writes at most 1 MiB. Unless the write is synchronous, an error may only show at a later call with the handle.
    pub async fn write(
        self: &Arc<Self>,
        handle: &FileHandle,
        mode: WriteMode,
        data: &[u8],
    ) -> Result<()> {
        self.check_failures_before_write(handle)?;
        let seen = handle.failures_seen.load(Ordering::Acquire);
        let had_privileges = self
            .buffer_write((handle, seen), mode, data, calling_thread())
            .await?;
        // The file must not keep its privileges while it shows the new contents.
        match mode.is_synchronous || (mode.clear_privileges && had_privileges) {
            true => self.sync(handle).await,
            false => Ok(()),
        }
    }

    /// Writes pages that were changed through a mapping, and waits until they are settled, because `munmap` waits for
    /// nothing else. A failure does not count as reported, because the kernel may tell no program of it.
    #[doc(hidden)]
    pub async fn write_back(
        self: &Arc<Self>,
        handle: &FileHandle,
        mode: WriteMode,
        data: &[u8],
    ) -> Result<()> {
        let file = &handle.file;
        let before = file.buffer.lock().failures;
        // The kernel writes pages back in a thread of its own.
        if let Err(error) = self
            .buffer_write((handle, before), mode, data, handle.opener)
            .await
        {
            self.failed_files.lock().add(file, error.errno());
            return Err(error);
        }
        // The pages that arrive while a batch is on its way share the next batch.
        let earlier = file.buffer.lock().batches;
        file.until_finished(earlier).await;
        let batches = match file.buffer.lock() {
            buffer if buffer.batches == earlier => self.seal(file, buffer),
            buffer => buffer.batches,
        };
        file.until_finished(batches).await;
        handle.witness.check()?;
        file.buffer.lock().failure_since(before)
    }

    /// Adds a write of this thread to the buffer, unless more than `failures` batches have failed by then. Returns
    /// whether the file is set-user-id or set-group-id.
    async fn buffer_write(
        self: &Arc<Self>,
        (handle, failures): (&FileHandle, u64),
        mode: WriteMode,
        data: &[u8],
        thread: Option<u32>,
    ) -> Result<bool> {
        let file = &handle.file;
        let bytes = match u32::try_from(data.len()) {
            Ok(0) => return Ok(false),
            Ok(bytes) if data.len() <= WRITE_BYTES_MAX => bytes,
            _ => return Err(FsError::Invalid("the write is too long").into()),
        };
        if mode
            .offset
            .is_some_and(|offset| offset > FILE_BYTES_MAX - u64::from(bytes))
        {
            return Err(FsError::TooBig.into());
        }
        if self.write_in_tree(handle, mode, data, thread).await? {
            return Ok(false);
        }
        self.check_write(file.ino, mode.offset)?;
        let turn = self.wait_for_turn(file).await?;
        self.leave_room_for_small_writes(file).await;
        let room = Arc::clone(&self.buffer_room)
            .acquire_many_owned(bytes)
            .await;
        let room = room.expect("the semaphore is never closed");
        let (view, link) = self.linked().await?;
        let found = view.filesystem.getattr(file.ino)?;
        drop(view);
        {
            let mut buffer = file.buffer.lock();
            // The locks are lost under the lock of the buffer, so no write slips in afterwards.
            handle.witness.check()?;
            self.check_program(thread)?;
            buffer.failure_since(failures)?;
            handle.has_written.store(true, Ordering::Release);
            let range = WriteRange {
                offset: mode.offset,
                bytes,
            };
            let clear_privileges = mode.clear_privileges;
            let is_first = buffer.add(BufferedWrite {
                range,
                data,
                clear_privileges,
                size: found.size,
                thread,
                room,
                written_at: qsfs_fs::namespace::Time::for_files(self.cluster_clock()),
            });
            if turn.is_some() {
                buffer.set_turn(turn);
            }
            // Where a call costs no round trip, writes are collected only while an earlier batch is held up.
            let goes_at_once = link.answers_early && *file.finished.borrow() == buffer.batches;
            if goes_at_once || buffer.is_batch_complete(link.stages_here(), file.is_unnamed()) {
                self.seal(file, buffer);
            } else if is_first {
                tokio::spawn(Arc::clone(self).seal_soon(Arc::clone(file), buffer.batches));
            }
        }
        Ok(found.mode & (libc::S_ISUID | libc::S_ISGID) != 0)
    }

    /// Waits until a large write may begin its next batch. Returns `None` if no turn is needed, or none comes in time.
    async fn wait_for_turn(&self, file: &OpenFile) -> Result<Option<OwnedSemaphorePermit>> {
        if !file.buffer.lock().needs_turn() {
            return Ok(None);
        }
        let (_, link) = self.linked().await?;
        if !link.stages_here() {
            return Ok(None);
        }
        let turn = tokio::time::timeout(TURN_WAIT_MAX, Arc::clone(&link.turns).acquire_owned());
        Ok(turn.await.ok().and_then(std::result::Result::ok))
    }

    /// Lets a file with much buffered data wait while the buffers are nearly full.
    async fn leave_room_for_small_writes(&self, file: &OpenFile) {
        while self.buffer_room.available_permits() < RESERVED_BYTES {
            let finished = *file.finished.borrow();
            if file
                .buffer
                .lock()
                .summary()
                .is_none_or(|buffered| buffered.bytes < WRITE_BYTES_MAX as u64)
            {
                break;
            }
            // The time limit covers a buffer that is discarded.
            let _ = tokio::time::timeout(BATCH_DELAY, file.until_finished(finished + 1)).await;
        }
    }

    /// Seals the open batch after a delay, unless more than `batches` batches have been sealed by then.
    async fn seal_soon(self: Arc<Self>, file: Arc<OpenFile>, batches: u64) {
        let begun = Instant::now();
        tokio::time::sleep(BATCH_DELAY).await;
        file.until_finished(batches).await;
        while file.is_unnamed()
            && begun.elapsed() < UNNAMED_BATCH_DELAY
            && self.buffer_room.available_permits() > RESERVED_BYTES
        {
            match &mut *file.buffer.lock() {
                buffer if buffer.batches == batches => buffer.set_turn(None),
                _ => return,
            }
            tokio::time::sleep(BATCH_DELAY).await;
        }
        let buffer = file.buffer.lock();
        if buffer.batches == batches {
            self.seal(&file, buffer);
        }
    }

    /// Sends the open batch on its way, in this thread for as long as nothing has to wait. Returns the number of the
    /// file's batches so far.
    fn seal(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        mut buffer: MutexGuard<'_, WriteBuffer>,
    ) -> u64 {
        let earlier = buffer.batches;
        let Some(batch) = buffer.seal() else {
            return earlier;
        };
        let (mount, file, witness) = (Arc::clone(self), Arc::clone(file), file.witness());
        drop(buffer);
        let mut sending = Box::pin(async move {
            let outcome = mount.send_batch(&file, batch, earlier, &witness).await;
            let errno = outcome.as_ref().err().map(SharedError::errno);
            if let (Some(libc::EIO), Err(error)) = (errno, outcome) {
                tracing::warn!(ino = file.ino.0, %error, "buffered writes have failed");
            }
            file.until_finished(earlier).await;
            {
                let mut buffer = file.buffer.lock();
                if let Some(errno) = buffer.finish(errno) {
                    mount.failed_files.lock().add(&file, errno);
                }
            }
            file.finished.send_replace(earlier + 1);
        });
        if sending.as_mut().now_or_never().is_none() {
            tokio::spawn(sending);
        }
        earlier + 1
    }

    /// Has the leader write a batch, after the `earlier` batches of the file.
    async fn send_batch(
        &self,
        file: &OpenFile,
        batch: Arc<SealedBatch>,
        earlier: u64,
        witness: &LockWitness,
    ) -> Result<()> {
        let buffered = file.buffer.lock().summary();
        let is_rest = buffered
            .is_some_and(|buffered| buffered.bytes > (batch.data.len() + INLINE_BYTES_MAX) as u64);
        let inline_bytes_max = if is_rest {
            INLINE_REST_BYTES_MAX
        } else {
            INLINE_BYTES_MAX
        };
        let lengths = batch.ranges.iter().map(|range| range.bytes).collect();
        let payload = Payload::new(batch.data.clone(), lengths, inline_bytes_max);
        let mut call = BatchCall {
            mount: self,
            ino: file.ino,
            batch,
            payload,
        };
        let is_abandoned = || file.buffer.lock().is_abandoned(earlier);
        file.until_finished(earlier.saturating_sub(BATCHES_AHEAD_MAX))
            .await;
        if is_abandoned() {
            return Ok(());
        }
        let (_, link) = self.linked().await?;
        let waiter = call.waiter();
        let inline_bytes = match call.payload.on(self, &link, waiter).await? {
            Some(WriteData::Inline(data)) => data.len(),
            _ => 0,
        };
        file.until_finished(earlier).await;
        if is_abandoned() {
            return Ok(());
        }
        self.call_with_contents(&link, call, inline_bytes, Some(witness))
            .await
            .map(drop)
    }

    /// Sends a change that carries `bytes` bytes of a file, within the same limits as a write.
    pub(super) async fn change_with_contents(
        &self,
        call: ChangeCall<'_>,
        bytes: usize,
    ) -> Result<u64> {
        if bytes > WRITE_BYTES_MAX {
            return Err(FsError::Invalid("the write is too long").into());
        }
        let (_, link) = self.linked().await?;
        self.admit_upload(&link, bytes).await;
        self.call_with_contents(&link, call, bytes, None).await
    }

    /// Makes a call whose `inline_bytes` go through the tail.
    async fn call_with_contents(
        &self,
        link: &Link,
        call: impl PreparedCall,
        inline_bytes: usize,
        witness: Option<&LockWitness>,
    ) -> Result<u64> {
        let slots = u32::try_from(inline_bytes.div_ceil(BYTES_PER_SLOT)).unwrap_or(WRITE_SLOTS);
        let _slots = self
            .slots
            .for_writes
            .acquire_many(slots.clamp(1, WRITE_SLOTS))
            .await;
        let waiter = call.waiter();
        let result = self.call(call, witness).await?;
        if let Some(waiter) = waiter {
            self.space_waits.end(waiter);
        }
        // Without the wait for the tail, only this slows down a program that writes faster than the push.
        if let Some(filesystem) = self.filesystem().filter(|_| link.answers_early) {
            let delay = filesystem.store().write_delay(inline_bytes as u64);
            if !delay.is_zero() {
                filesystem.store().delay_over(delay).await;
            }
        }
        Ok(result)
    }

    /// Waits until the writes to a file so far are settled or have failed.
    pub(super) async fn flush_file(self: &Arc<Self>, file: &Arc<OpenFile>) {
        let batches = self.seal(file, file.buffer.lock());
        file.until_finished(batches).await;
    }

    /// As [`Self::flush_file`], and fails if writes fail meanwhile.
    pub(super) async fn try_flush(self: &Arc<Self>, file: &Arc<OpenFile>) -> Result<()> {
        let before = file.buffer.lock().failures;
        self.flush_file(file).await;
        file.buffer.lock().failure_since(before)
    }

    pub(super) async fn flush_inode(self: &Arc<Self>, ino: Ino) {
        if let Some(file) = self.open_file(ino) {
            self.flush_file(&file).await;
        }
    }

    /// Waits until all writes so far are settled. Fails if some of them fail meanwhile.
    pub async fn flush_all(self: &Arc<Self>) -> Result<()> {
        let flush = async |file: Arc<OpenFile>| self.try_flush(&file).await;
        let outcomes = futures::future::join_all(self.open_files().into_iter().map(flush)).await;
        outcomes.into_iter().collect::<Result<()>>()?;
        self.settle_answered().await
    }

    /// Waits until the writes to the file so far have been carried out, and reports those that have failed.
    pub async fn flush(self: &Arc<Self>, handle: &FileHandle) -> Result<()> {
        self.flush_file(&handle.file).await;
        self.check_failures(handle)?;
        // As on Linux, a failure of which nobody was told is reported to a handle that is younger than the failure.
        let errno = self.failed_files.lock().take(handle.ino());
        errno.map_or(Ok(()), |errno| Err(SharedError::Refused(errno)))
    }

    /// As [`Self::check_failures`], but the first refusal does not count as a report. The kernel sends a long write in
    /// parts, and if a later part is refused, the program only learns that fewer bytes were written.
    fn check_failures_before_write(&self, handle: &FileHandle) -> Result<()> {
        {
            let buffer = handle.file.buffer.lock();
            let at_refusal = &handle.failures_at_refusal;
            if at_refusal.swap(buffer.failures, Ordering::AcqRel) < buffer.failures {
                handle.witness.check()?;
                buffer.failure_since(handle.failures_seen.load(Ordering::Acquire))?;
            }
        }
        self.check_failures(handle)
    }

    /// Reports failed writes once for each handle, as Linux does, and lost locks every time.
    fn check_failures(&self, handle: &FileHandle) -> Result<()> {
        let buffer = handle.file.buffer.lock();
        let seen = handle.failures_seen.swap(buffer.failures, Ordering::AcqRel);
        handle
            .witness
            .check()
            .and(buffer.failure_since(seen))
            .inspect_err(|_| {
                self.failed_files.lock().take(handle.ino());
            })
    }

    /// As [`Self::flush`], but a failure does not count as reported. Each copy of a descriptor is closed, for example
    /// by a child process in `exec`, and such a `close` must not hide the failure from the program that has written.
    pub(super) async fn flush_for_close(self: &Arc<Self>, handle: &FileHandle) -> Result<()> {
        self.flush_file(&handle.file).await;
        handle.witness.check()?;
        let seen = handle.failures_seen.load(Ordering::Acquire);
        handle.file.buffer.lock().failure_since(seen)
    }

    /// Implements `fsync`: waits until the writes to the file so far are settled, and reports those that have failed.
    pub async fn sync(self: &Arc<Self>, handle: &FileHandle) -> Result<()> {
        self.flush(handle).await?;
        self.settle_answered().await?;
        // Queued writes may have been stranded meanwhile.
        handle.witness.check()?;
        self.check_not_stranded(handle.ino())
    }

    /// Implements `fsync` of a directory.
    #[doc(hidden)]
    pub async fn sync_directory(&self, directory: Ino) -> Result<()> {
        self.settle_answered().await?;
        self.check_not_stranded(directory)
    }
}

impl OpenFile {
    async fn until_finished(&self, batches: u64) {
        if *self.finished.borrow() < batches {
            // The sender is a part of this file, so it cannot be dropped.
            let _ = self
                .finished
                .subscribe()
                .wait_for(|finished| *finished >= batches)
                .await;
        }
    }
}
