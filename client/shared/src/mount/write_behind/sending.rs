//! Sends the queue to the leader, in order.
//!
//! The data of a parcel is uploaded and pushed while earlier parcels are carried out. Only the records go through the
//! tail, one call at a time, and in calls that are short enough not to hold up the changes of other mounts.

use super::parcel::Parcel;
use super::stranding::Cause;
use crate::blocking;
use crate::error::SharedError;
use crate::mount::calls::failure;
use crate::mount::link::STAGING_MAX;
use crate::mount::write_buffer::upload_bytes_after;
use crate::mount::writes::INLINE_BYTES_MAX;
use crate::mount::{Result, SharedMount};
use crate::protocol::{Answer, Reply, WriteData};
use qsfs_fs::filesystem::FsError;
use qsfs_fs::internal::QUEUE_SLOT;
use qsfs_fs::namespace::Ino;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// Operations for which nobody waits are collected for this long.
const COLLECT_TIME: Duration = Duration::from_millis(100);
/// Time between two checks whether the next parcel is due.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// A parcel takes at most what the link carries in this many seconds, within the two limits below. Each becomes a
/// datafile.
const PARCEL_SECONDS: u64 = 4;
const PARCEL_BYTES_MIN: u64 = 2 << 20;
const PARCEL_BYTES_MAX: u64 = 8 << 20;
/// The limit on the records of a parcel, all of which may be sent in one message.
const PARCEL_RECORD_BYTES_MAX: usize = 512 << 10;
/// The number of parcels that may wait behind the one whose calls are being made.
const PARCELS_AHEAD: usize = STAGING_MAX + 1;
/// The limit on the sizes of all parcels that are on their way, because their data is in memory.
const PARCELS_KIB_MAX: u32 = 32 << 10;
/// More data is pushed before its call, unless it is the rest of the queue and somebody waits for it.
const UNAWAITED_INLINE_BYTES_MAX: usize = 128 << 10;
/// The data that may go with the first call of a queue, which must be quick on the slowest link too.
const ANNOUNCING_BYTES_MAX: u64 = 16 << 10;
/// The limits of the number of operations in a call.
const CALL_OPERATIONS_MIN: usize = 64;
const CALL_OPERATIONS_MAX: usize = 4096;
/// Sent data stays on the local disk for reads, up to this size and a quarter of the free space, within the cache
/// limit.
const KEPT_BYTES_MAX: u64 = 1 << 30;
/// Pause before the queue is sent again after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns the size at which a parcel is full. `rate` is in bytes per second, and 0 until it is measured.
fn parcel_bytes(rate: u64, earlier_bytes: usize) -> u64 {
    let carried = (rate * PARCEL_SECONDS).clamp(PARCEL_BYTES_MIN, PARCEL_BYTES_MAX);
    carried.min(upload_bytes_after(earlier_bytes) as u64)
}

/// Chooses the length of the calls. A call that takes much longer than the quickest has filled a queue on the way.
struct CallLength {
    operations: usize,
    quickest: Duration,
}

impl CallLength {
    fn note(&mut self, operations: usize, took: Duration) {
        self.quickest = self.quickest.min(took);
        if took > self.quickest * 3 / 2 {
            // If even the shortest calls are slow, the way itself has become longer.
            if self.operations == CALL_OPERATIONS_MIN {
                self.quickest = (self.quickest + took) / 2;
            }
            self.operations = (self.operations * 3 / 4).max(CALL_OPERATIONS_MIN);
        } else if operations == self.operations {
            self.operations = (self.operations * 3 / 2).min(CALL_OPERATIONS_MAX);
        }
    }
}

/// Why the sending begins anew.
enum Interruption {
    /// The work in the tree with this root, or else in all trees, can never be sent.
    Lost(Option<Ino>, Cause),
    /// All operations before a damaged one have been sent.
    Damage,
    Failed(SharedError),
}

impl From<SharedError> for Interruption {
    fn from(error: SharedError) -> Self {
        Self::Failed(error)
    }
}

type Sending = std::result::Result<Infallible, Interruption>;
/// A parcel that is being uploaded, and its part of [`PARCELS_KIB_MAX`].
type UploadedParcel = (JoinHandle<Result<Parcel>>, OwnedSemaphorePermit);

impl SharedMount {
    /// Sends the queue whenever it has operations. Runs until the future is dropped.
    pub(in crate::mount) async fn send_queue(self: &Arc<Self>) {
        let behind = &self.write_behind;
        loop {
            while behind.state.lock().pending().is_none() {
                behind.sendable.notified().await;
            }
            let Err(interruption) = self.send_parcels().await;
            self.update(|_| {
                let state = &mut *behind.state.lock();
                state.sent = state.done;
            });
            let went_on = match interruption {
                Interruption::Damage => Ok(true),
                Interruption::Lost(root, cause) => {
                    let queue = behind.state.lock().queue.clone();
                    let all = || {
                        queue
                            .iter()
                            .flat_map(|queue| queue.last_positions().into_keys())
                            .collect()
                    };
                    let roots = root.map_or_else(all, |root| [root].into());
                    self.strand(roots, cause).await.map(|()| true)
                }
                Interruption::Failed(error) if error.errno() == libc::ENOSPC => {
                    self.note_blocked(&error);
                    self.make_way().await
                }
                Interruption::Failed(error) => Err(error),
            };
            match went_on {
                Ok(true) => continue,
                // Calls that wait find out themselves that the mount is cut off.
                Ok(false) | Err(SharedError::Unavailable(_)) => {}
                Err(error) => self.note_blocked(&error),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn send_parcels(self: &Arc<Self>) -> Sending {
        // A former process, or a call without a reply, may have got further than this mount knows.
        self.settle().await?;
        let done = self.write_behind.state.lock().done;
        self.note_progress().await?;
        if self.write_behind.state.lock().done != done {
            self.note_marked(0);
        }
        self.doubt_losses().await?;
        self.check_queue()?;
        let (parcels, uploaded) = mpsc::channel(PARCELS_AHEAD);
        tokio::select! {
            biased;
            ended = self.make_calls(uploaded) => ended,
            ended = self.cut_parcels(parcels) => ended,
        }
    }

    /// Fails if the next operation must never be sent.
    fn check_queue(&self) -> std::result::Result<(), Interruption> {
        let state = self.write_behind.state.lock();
        match &state.queue {
            // What a rollback has undone must not come back.
            Some(queue)
                if queue.formerly_settled > state.done && !queue.last_positions().is_empty() =>
            {
                Err(Interruption::Lost(None, Cause::Rollback))
            }
            Some(queue) if queue.begins_with_damage() => {
                Err(Interruption::Lost(None, Cause::Damage))
            }
            _ => Ok(()),
        }
    }

    /// Reads from the replica how far the queue has got. No operation of the queue may be unsettled.
    async fn note_progress(&self) -> Result<()> {
        let namespace = Arc::clone(self.view().await?.filesystem.namespace());
        let progress = namespace
            .queue_progress(self.identity.mount)
            .map_err(FsError::from)?;
        let queue = self.write_behind.state.lock().queue.clone();
        if let Some(queue) = queue {
            blocking(|| {
                let limits = self.host.queue_limits();
                let room = limits.cache_bytes.saturating_sub(queue.backlog().0);
                queue.trim(
                    progress,
                    KEPT_BYTES_MAX.min(limits.disk_bytes / 4).min(room),
                )
            });
        }
        self.update(|_| {
            let state = &mut *self.write_behind.state.lock();
            state.done = state.done.max(progress);
            state.sent = state.done;
            // A call that has failed here may have taken effect all the same.
            if state.pending().is_none() {
                (state.blocked, state.refused_at) = (None, None);
            }
        });
        self.write_behind.endable.notify_one();
        Ok(())
    }

    /// Begins to upload each parcel when it is full, or when the link would otherwise be idle.
    async fn cut_parcels(self: &Arc<Self>, parcels: mpsc::Sender<UploadedParcel>) -> Sending {
        let behind = &self.write_behind;
        let mut cut = behind.state.lock().done;
        let memory = Arc::new(Semaphore::new(PARCELS_KIB_MAX as usize));
        // The data that was cut since the link was last idle.
        let mut cut_bytes = 0_usize;
        loop {
            let room = parcels
                .reserve()
                .await
                .expect("the calls are made for as long as this runs");
            let bytes_max = {
                let state = behind.state.lock();
                if state.done >= cut {
                    cut_bytes = 0;
                }
                parcel_bytes(state.rate, cut_bytes)
            };
            let kib = u32::try_from(bytes_max >> 10).expect("a parcel has a few MiB");
            let held = Arc::clone(&memory).acquire_many_owned(kib).await;
            let held = held.expect("the semaphore is never closed");
            let (queue, is_idle, is_awaited, is_announced) = {
                let state = behind.state.lock();
                (
                    state.queue.clone().filter(|_| state.end() > cut),
                    state.done >= cut,
                    state.awaited > cut,
                    state.announced > cut,
                )
            };
            let Some(queue) = queue else {
                // Only an operation in an empty queue wakes this task.
                let _ = timeout(
                    if is_idle { Duration::MAX } else { LOOK_EVERY },
                    behind.sendable.notified(),
                )
                .await;
                continue;
            };
            let (mut data_bytes, mut record_bytes, mut is_full) = (0, 0, false);
            let mut entries = queue.entries_after(cut, |entry| {
                is_full = data_bytes >= bytes_max
                    || record_bytes >= PARCEL_RECORD_BYTES_MAX
                    || entry.is_damaged;
                data_bytes += entry.data_bytes;
                record_bytes += entry.record.len().max(1);
                !is_full
            });
            if is_full && is_idle && entries.is_empty() {
                return Err(Interruption::Damage);
            }
            // The volume must learn soon that its files are incomplete, so no upload goes before the first call.
            let with_data = entries.iter().position(|entry| entry.data_bytes > 0);
            let first_bytes_max = if is_awaited {
                UNAWAITED_INLINE_BYTES_MAX as u64
            } else {
                ANNOUNCING_BYTES_MAX
            };
            if let Some(count @ 1..) = with_data
                && !is_announced
                && data_bytes > first_bytes_max
            {
                entries.truncate(count);
                is_full = true;
            }
            let is_due = is_full || is_awaited || (is_idle && queue.backlog().1 >= COLLECT_TIME);
            let Some(last) = entries.last().filter(|_| is_due) else {
                drop(queue);
                let _ = timeout(LOOK_EVERY, behind.sendable.notified()).await;
                continue;
            };
            cut = last.position;
            let inline_bytes_max = match is_awaited && is_idle && !is_full {
                true => INLINE_BYTES_MAX,
                false => UNAWAITED_INLINE_BYTES_MAX,
            };
            let parcel = blocking(|| Parcel::read(&queue, &entries, inline_bytes_max));
            let mut parcel = match parcel {
                Ok(parcel) => parcel,
                Err(damaged) => {
                    queue.note_damage(damaged);
                    cut = entries[0].position - 1;
                    continue;
                }
            };
            cut_bytes = cut_bytes.saturating_add(parcel.data_bytes);
            let mount = Arc::clone(self);
            // A task of its own, because an upload must not be cancelled.
            let uploading = tokio::spawn(async move {
                let (_, link) = mount.linked().await?;
                parcel
                    .payload
                    .on(&mount, &link, mount.queue_waiter())
                    .await
                    .map(|_| parcel)
            });
            room.send((uploading, held));
            // The next parcel grows while this one is uploaded, unless the queue is long.
            if !is_full {
                self.until_queue(|state| Ok((state.sent >= cut).then_some(())))
                    .await?;
            }
        }
    }

    async fn make_calls(self: &Arc<Self>, mut parcels: mpsc::Receiver<UploadedParcel>) -> Sending {
        let behind = &self.write_behind;
        let mut length = CallLength {
            operations: CALL_OPERATIONS_MIN,
            quickest: Duration::MAX,
        };
        // The moment from which the link has been busy with the next parcel.
        let mut busy_since = None;
        loop {
            let (uploading, _memory) = parcels
                .recv()
                .await
                .expect("parcels are cut for as long as this runs");
            let begun = *busy_since.get_or_insert_with(Instant::now);
            let mut parcel = uploading
                .await
                .map_err(|error| SharedError::Unavailable(error.to_string()))??;
            while !parcel.is_sent() {
                match self.make_call(&mut parcel, &mut length).await? {
                    Answer::Done(_) => self.update(|_| behind.state.lock().blocked = None),
                    Answer::Lost(None) => return Err(Interruption::Lost(None, Cause::Rollback)),
                    Answer::Lost(root) => return Err(Interruption::Lost(root, Cause::Taken)),
                    other => return Err(failure(&other).into()),
                }
            }
            if parcel.data_bytes as u64 >= PARCEL_BYTES_MIN {
                let rate = parcel.data_bytes as u128 * 1_000 / begun.elapsed().as_millis().max(1);
                let state = &mut *behind.state.lock();
                // Parcels may arrive in bursts, so one quick parcel proves little.
                let rate = u64::try_from(rate)
                    .unwrap_or(u64::MAX)
                    .min((4 * state.rate).max(PARCEL_BYTES_MAX));
                state.rate = (state.rate + rate) / 2;
            }
            busy_since = (!parcels.is_empty()).then(Instant::now);
        }
    }

    /// Sends the next operations of a parcel, and returns the answer when it is settled.
    async fn make_call(&self, parcel: &mut Parcel, length: &mut CallLength) -> Result<Answer> {
        let begun = Instant::now();
        loop {
            let (view, link) = self.linked().await?;
            let Some(data) = parcel.payload.on(self, &link, self.queue_waiter()).await? else {
                continue;
            };
            let Some(knows_marks) = self.knows_marks(&link).await? else {
                continue;
            };
            let call = parcel.next_call(length.operations, data);
            if let WriteData::Inline(data) = &call.data {
                self.admit_upload(&link, data.len()).await;
            }
            let (count, asked) = (call.operations.len(), Instant::now());
            let last = call.operations.last().map_or(0, |last| last.position);
            let end = self.update(|_| {
                let state = &mut *self.write_behind.state.lock();
                (state.sent, state.announced) = (last, state.end());
                state.announced
            });
            let call = blocking(|| self.call_with_news(call, (&view.filesystem, knows_marks), end));
            let Some(Reply { sequence, answer }) = link.call((QUEUE_SLOT, 0), call, None).await
            else {
                continue;
            };
            if link.answers_early {
                self.settle().await?;
            }
            if self.is_repeated(&answer, begun, self.queue_waiter()).await
                || !self.until_visible(&view, sequence).await?
            {
                continue;
            }
            self.note_progress().await?;
            let is_done = matches!(answer, Answer::Done(_));
            self.note_marked(if is_done && knows_marks { end } else { 0 });
            if is_done {
                parcel.note_sent(last);
                length.note(count, asked.elapsed());
            }
            return Ok(answer);
        }
    }
}
