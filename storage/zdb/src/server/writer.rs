//! The writing half of a connection. It sends answers in order and combines those that are ready
//! into one write.
//!
//! Many clients send a whole pipeline before they read the first answer. While such a client
//! accepts no data, further answers are buffered as long as the connection's memory budget allows,
//! so that its requests are still read.

use super::command_watchers::ExecutedCommand;
use super::memory_budget::MemoryPermit;
use super::resp::{Outgoing, RespValue};
use super::transfer_rate::{RATE_CHECK_INTERVAL, is_too_slow};
use super::value_commands::PendingWrite;
use super::{BUDGET_UNIT, Server};
use bytes::Buf;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// Write as soon as this many bytes are ready, even if more answers are available.
const WRITE_BYTES: usize = 1 << 20;

/// Maximum number of queued answers per connection.
const ANSWERS_MAX: usize = 256;

/// An answer, or a write whose answer is pending.
pub(super) enum AnswerSource {
    Reply(RespValue),
    Write(PendingWrite),
}

/// An entry of the answer queue.
pub(super) struct QueuedAnswer {
    pub(super) outcome: AnswerSource,
    /// Event for clients in WAIT, sent when the answer is ready.
    pub(super) ran: Option<ExecutedCommand>,
    pub(super) _held: Option<MemoryPermit>,
}

/// Counts SETs and DELs in progress, so that the reader can wait for them.
#[derive(Default)]
pub(super) struct UnfinishedWrites {
    writes: AtomicUsize,
    all_done: Notify,
}

impl UnfinishedWrites {
    pub(super) fn begin(&self) {
        self.writes.fetch_add(1, Ordering::AcqRel);
    }

    fn end(&self) {
        if self.writes.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.all_done.notify_one();
        }
    }

    pub(super) async fn wait(&self) {
        while self.writes.load(Ordering::Acquire) > 0 {
            self.all_done.notified().await;
        }
    }
}

/// The queue of answers between reader and writer. Both run in one task, and the writer is always
/// polled after the reader. So adding an answer wakes nobody: a task that wakes itself is polled
/// once more per request, possibly by another thread.
#[derive(Default)]
pub(super) struct AnswerQueue {
    state: Mutex<AnswerQueueState>,
    room: Notify,
}

#[derive(Default)]
struct AnswerQueueState {
    queued: VecDeque<QueuedAnswer>,
    ended: bool,
}

impl AnswerQueue {
    /// Add an answer. Waits while the queue is full.
    pub(super) async fn push(&self, queued: QueuedAnswer) {
        loop {
            {
                let mut state = self.state.lock();
                if state.queued.len() < ANSWERS_MAX {
                    state.queued.push_back(queued);
                    return;
                }
            }
            self.room.notified().await;
        }
    }

    /// Signal that no more answers will come.
    pub(super) fn end(&self) {
        self.state.lock().ended = true;
    }

    fn try_next(&self) -> Option<QueuedAnswer> {
        let mut state = self.state.lock();
        if state.queued.len() == ANSWERS_MAX {
            self.room.notify_one();
        }
        state.queued.pop_front()
    }

    /// True if no more answers will be added.
    fn has_ended(&self) -> bool {
        self.state.lock().ended
    }
}

/// The result of a step in [`AnswerWriter::send`].
enum SendStep {
    /// Number of bytes that were sent.
    Sent(usize),
    /// No bytes were sent, but further answers were added to the buffer.
    Buffered,
    /// Everything was sent.
    Done,
}

pub(super) struct AnswerWriter<W> {
    write: W,
    answers: Arc<AnswerQueue>,
    unfinished_writes: Arc<UnfinishedWrites>,
    server: Arc<Server>,
    /// An answer that was taken from the queue, but whose outcome is still pending.
    next: Option<QueuedAnswer>,
    outgoing: Outgoing,
    /// Memory reservations of buffered answers, released when the answers are sent.
    held: Vec<MemoryPermit>,
}

impl<W: AsyncWrite + Unpin> AnswerWriter<W> {
    pub(super) fn new(
        write: W,
        answers: Arc<AnswerQueue>,
        unfinished_writes: Arc<UnfinishedWrites>,
        server: Arc<Server>,
    ) -> Self {
        Self {
            write,
            answers,
            unfinished_writes,
            server,
            next: None,
            outgoing: Outgoing::default(),
            held: Vec::new(),
        }
    }

    pub(super) async fn run(mut self) -> io::Result<()> {
        loop {
            let taken = self.take_next(None);
            if taken == Poll::Ready(true) && self.outgoing.pending_bytes() < WRITE_BYTES {
                continue;
            }
            // Send ready answers without waiting for pending ones.
            self.send().await?;
            if taken.is_pending() {
                poll_fn(|context| self.take_next(Some(context))).await;
            } else if taken == Poll::Ready(false) {
                // Close the stream. With TLS, this also tells the client that the data is complete.
                let stall = self.server.config.stall_timeout;
                let _ = timeout(stall, self.write.shutdown()).await;
                return Ok(());
            }
        }
    }

    /// Move the next answer to the output buffer if it is ready. With a context, register to be
    /// woken otherwise. Returns false after the last answer.
    fn take_next(&mut self, context: Option<&mut Context<'_>>) -> Poll<bool> {
        let Some(mut next) = self.next.take().or_else(|| self.answers.try_next()) else {
            return if self.answers.has_ended() {
                Poll::Ready(false)
            } else {
                Poll::Pending
            };
        };
        let reply = match (&mut next.outcome, context) {
            (AnswerSource::Reply(reply), _) => {
                Poll::Ready(std::mem::replace(reply, RespValue::Nil))
            }
            (AnswerSource::Write(write), Some(context)) => pin!(write.wait()).poll(context),
            (AnswerSource::Write(write), None) => {
                write.try_reply().map_or(Poll::Pending, Poll::Ready)
            }
        };
        let Poll::Ready(reply) = reply else {
            self.next = Some(next);
            return Poll::Pending;
        };
        if let AnswerSource::Write(write) = &next.outcome {
            self.record_outcome(write, &reply);
        }
        self.outgoing.push(&reply);
        self.held.extend(next._held);
        if let Some(ran) = next.ran {
            self.server.watch.notify(&ran);
        }
        Poll::Ready(true)
    }

    fn record_outcome(&self, write: &PendingWrite, reply: &RespValue) {
        self.unfinished_writes.end();
        match reply {
            RespValue::Bulk(_) => self.server.counters.count_write(Some(write.value_bytes)),
            RespValue::Error(_) if write.is_fault => self.server.counters.count_write(None),
            _ => {}
        }
    }

    /// Send the whole output buffer.
    async fn send(&mut self) -> io::Result<()> {
        self.outgoing.seal();
        if !self.outgoing.has_remaining() {
            return Ok(());
        }
        let stall = self.server.config.stall_timeout;
        let began = Instant::now();
        let mut moved = began;
        let mut sent = 0;
        loop {
            // The deadline applies to progress, not to the whole transfer. A slow client may take
            // its time unless others wait for memory.
            match timeout(RATE_CHECK_INTERVAL, poll_fn(|context| self.step(context))).await {
                Ok(step) => {
                    match step? {
                        SendStep::Sent(0) => return Err(io::ErrorKind::WriteZero.into()),
                        SendStep::Sent(count) => sent += count,
                        SendStep::Buffered => {}
                        SendStep::Done => break,
                    }
                    moved = Instant::now();
                }
                Err(_) if moved.elapsed() >= stall => return Err(io::ErrorKind::TimedOut.into()),
                Err(_) => {}
            }
            let evicts = self.server.evicts_slow_transfers();
            if evicts && is_too_slow(began.elapsed(), sent as u64, moved.elapsed()) {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        self.server.counters.sent_bytes.add(sent);
        self.held.clear();
        Ok(())
    }

    fn step(&mut self, context: &mut Context<'_>) -> Poll<io::Result<SendStep>> {
        let sent = if self.outgoing.has_remaining() {
            let sending = pin!(self.write.write_buf(&mut self.outgoing));
            sending.poll(context).map_ok(SendStep::Sent)
        } else {
            let flushing = Pin::new(&mut self.write).poll_flush(context);
            flushing.map_ok(|()| SendStep::Done)
        };
        if sent.is_ready() {
            return sent;
        }
        let mut buffered = false;
        while self.take_next(Some(context)) == Poll::Ready(true) {
            buffered = true;
        }
        if !buffered {
            return Poll::Pending;
        }
        self.outgoing.seal();
        self.release_surplus();
        Poll::Ready(Ok(SendStep::Buffered))
    }

    /// Release surplus reservations: small answers reserve more than their size, which matters when
    /// they are buffered for long.
    fn release_surplus(&mut self) {
        let held: usize = self.held.iter().map(MemoryPermit::units).sum();
        let needed = self.outgoing.pending_bytes().div_ceil(BUDGET_UNIT);
        let mut surplus = held.saturating_sub(needed);
        while surplus > 0
            && let Some(mut last) = self.held.pop()
        {
            let units = last.units();
            if units > surplus {
                last.shrink(units - surplus);
                self.held.push(last);
            }
            surplus = surplus.saturating_sub(units);
        }
    }
}
