//! The reading half of a connection: reads requests, executes them and queues their answers.
//!
//! Memory is reserved before it is needed: for large requests while they arrive, and for values
//! before they are read.

use super::command::ZdbCommand;
use super::memory_budget::{MemoryPermit, take, units};
use super::parser::Parser;
use super::resp::{RespValue, engine_error};
use super::session::{ClientSession, CommandResponse};
use super::transfer_rate::{RATE_CHECK_INTERVAL, is_too_slow};
use super::value_buffers;
use super::value_commands::Values;
use super::writer::{AnswerQueue, AnswerSource, QueuedAnswer, UnfinishedWrites};
use super::{BUDGET_UNIT, Server};
use crate::engine::Namespace;
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::OptionFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

/// Bytes per read. The size grows while a connection fills its buffer.
const READ_BYTES_FIRST: usize = 4 << 10;
const READ_BYTES_MAX: usize = 16 << 10;
/// Requests and answers up to this size are not counted individually.
const UNCOUNTED_BYTES: usize = 256;
/// Instead, memory is reserved once per this many small answers, including their overhead.
const SMALL_ANSWERS: usize = 64;
const SMALL_ANSWER_BYTES: usize = UNCOUNTED_BYTES + size_of::<QueuedAnswer>();
/// Longest request before a namespace is selected.
const UNSELECTED_REQUEST_BYTES_MAX: usize = 4096;
/// A value of this size is sent before the next one is read, as far as the client accepts it: it is
/// still in the CPU cache, and the next value may reuse its buffer.
const SENT_FIRST_BYTES: usize = 256 << 10;
/// Memory reserved beyond the announced size, so that small arguments after a value need no
/// reservation of their own.
const ROOM_AHEAD_BYTES: usize = 32 << 10;
/// How long a request that already holds memory waits for more.
const MORE_MEMORY_TIMEOUT: Duration = Duration::from_secs(3);
/// After malformed input, this much more is read and discarded, for at most this long, so that the
/// client receives the error.
const DROPPED_BYTES_MAX: usize = 16 << 20;
const DROPPING_MAX: Duration = Duration::from_secs(5);

/// Why reading ended.
pub(super) enum ReadEnd {
    /// The client closed the connection, or the server shuts down.
    Done,
    /// The input is malformed.
    Malformed,
}

/// A large request that is being received.
struct LargeRequest {
    began: Instant,
    /// Number of its bytes for which memory is reserved.
    bytes: usize,
    permit: OwnedSemaphorePermit,
}

pub(super) struct RequestReader<R> {
    read: R,
    session: ClientSession,
    server: Arc<Server>,
    parser: Parser,
    buffer: BytesMut,
    read_bytes: usize,
    answers: Arc<AnswerQueue>,
    unfinished_writes: Arc<UnfinishedWrites>,
    budget: Arc<Semaphore>,
    budget_units: usize,
    /// Number of small answers since the last reservation for them.
    small_answers: usize,
    large_request: Option<LargeRequest>,
    started_at: Instant,
}

impl<R: AsyncRead + Unpin> RequestReader<R> {
    pub(super) fn new(
        read: R,
        session: ClientSession,
        answers: Arc<AnswerQueue>,
        unfinished_writes: Arc<UnfinishedWrites>,
    ) -> Self {
        let server = Arc::clone(&session.server);
        let units = server.config.connection_inflight_bytes / BUDGET_UNIT;
        Self {
            read,
            session,
            server,
            parser: Parser::default(),
            buffer: BytesMut::new(),
            read_bytes: READ_BYTES_FIRST,
            answers,
            unfinished_writes,
            budget: Arc::new(Semaphore::new(units)),
            budget_units: units,
            small_answers: 0,
            large_request: None,
            started_at: Instant::now(),
        }
    }

    /// Read and execute requests until the connection ends.
    pub(super) async fn run(&mut self) -> io::Result<ReadEnd> {
        loop {
            self.parser.request_bytes_max =
                (!self.session.has_namespace()).then_some(UNSELECTED_REQUEST_BYTES_MAX);
            match self.parser.next(&mut self.buffer) {
                Ok(Some(request)) => {
                    if !self.handle(request).await? {
                        return Ok(ReadEnd::Done);
                    }
                }
                Ok(None) => {
                    let shutdown = self.server.shutdown.clone();
                    // An idle connection would keep the files of a closed backend open, so that its disk could not be
                    // unmounted. Clients of a plain 0-db expect an error for their next request instead.
                    let knows_clients = self.server.knows_clients();
                    let backend = self.session.namespace.clone().filter(|_| knows_clients);
                    let closed = OptionFuture::from(backend.as_deref().map(Namespace::closed));
                    let more = tokio::select! {
                        biased;
                        more = self.fill() => more?,
                        () = shutdown.cancelled() => false,
                        Some(()) = closed => false,
                    };
                    if !more {
                        return Ok(ReadEnd::Done);
                    }
                }
                Err(malformed) => {
                    let reply = AnswerSource::Reply(RespValue::error(malformed.text));
                    self.answer(reply, None, None).await?;
                    if malformed.close {
                        return Ok(ReadEnd::Malformed);
                    }
                }
            }
        }
    }

    /// Read more bytes. Returns false at the end of the stream.
    async fn fill(&mut self) -> io::Result<bool> {
        let wanted = self.parser.wanted_bytes(&self.buffer);
        let announced = self.parser.announced_bytes();
        let arrived = announced.saturating_sub(wanted);
        // Reserve memory only after the first bytes of a large request have arrived.
        if announced > READ_BYTES_MAX && arrived >= READ_BYTES_FIRST {
            self.reserve_arriving(announced).await?;
        }
        let is_large = self.large_request.is_some() && wanted > READ_BYTES_MAX;
        if is_large {
            self.parser.use_own_buffer(&mut self.buffer);
        }
        if self.parser.incoming().is_none() {
            if is_large {
                self.reserve_whole(wanted);
            } else {
                self.buffer.reserve(self.read_bytes);
            }
        }
        let count = self.receive().await?;
        self.server.counters.received_bytes.add(count);
        if count >= self.read_bytes {
            self.read_bytes = (self.read_bytes * 2).min(READ_BYTES_MAX);
        }
        Ok(count > 0)
    }

    /// Read what has already arrived, without waiting. Nothing after a large value was read yet,
    /// and this shows whether the client sends several requests at once. The next read reports the
    /// end of the stream and errors.
    fn read_available(&mut self) {
        self.buffer.reserve(self.read_bytes);
        if let Some(Ok(bytes)) = self.read.read_buf(&mut self.buffer).now_or_never() {
            self.server.counters.received_bytes.add(bytes);
        }
    }

    /// Allocate exactly what a large value still needs, so that it has a buffer of its own and is
    /// never moved.
    fn reserve_whole(&mut self, wanted: usize) {
        if self.buffer.capacity() - self.buffer.len() < wanted {
            let mut whole = value_buffers::fresh(self.buffer.len() + wanted, self.parser.residue());
            whole.extend_from_slice(&self.buffer);
            self.buffer = whole;
        }
    }

    /// Reserve memory for a request that has announced this many bytes so far.
    async fn reserve_arriving(&mut self, announced: usize) -> io::Result<()> {
        let most = self.server.config.arriving_bytes / BUDGET_UNIT;
        let held = self
            .large_request
            .as_ref()
            .map_or(0, |large_request| large_request.bytes);
        if announced <= held {
            return Ok(());
        }
        let bytes = announced + ROOM_AHEAD_BYTES;
        let (time_limit, held) = match held {
            0 => (self.server.config.stall_timeout, 0),
            // Do not wait long: others may also hold memory and wait for more.
            held => (MORE_MEMORY_TIMEOUT, units(held, most)),
        };
        let room = take(
            &self.server,
            &self.server.arriving,
            units(bytes, most) - held,
        );
        let room = timeout(time_limit, room).await??;
        match &mut self.large_request {
            Some(large_request) => {
                large_request.bytes = bytes;
                large_request.permit.merge(room);
            }
            None => {
                self.large_request = Some(LargeRequest {
                    began: Instant::now(),
                    bytes,
                    permit: room,
                });
            }
        }
        Ok(())
    }

    /// Read once, with a deadline.
    async fn receive(&mut self) -> io::Result<usize> {
        let config = &self.server.config;
        if !self.session.has_namespace() {
            let deadline = self.started_at + config.handshake_timeout;
            return timeout_at(deadline, self.read.read_buf(&mut self.buffer)).await?;
        }
        if !self.parser.has_partial_request() && self.buffer.is_empty() {
            return self.read.read_buf(&mut self.buffer).await;
        }
        let Some(large_request) = &self.large_request else {
            return timeout(config.stall_timeout, self.read.read_buf(&mut self.buffer)).await?;
        };
        let still = Instant::now();
        loop {
            let evicts = self.server.evicts_slow_transfers();
            let wanted = self.parser.wanted_bytes(&self.buffer);
            let bytes = self.parser.announced_bytes().saturating_sub(wanted) as u64;
            let elapsed = large_request.began.elapsed();
            if evicts && is_too_slow(elapsed, bytes, still.elapsed()) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let reading = async {
                let Some(incoming) = self.parser.incoming() else {
                    return self.read.read_buf(&mut self.buffer).await;
                };
                let read = self.read.read(incoming.unfilled()).await;
                read.inspect(|bytes| incoming.advance(*bytes))
            };
            match timeout(RATE_CHECK_INTERVAL, reading).await {
                Ok(read) => return read,
                Err(_) if still.elapsed() < config.stall_timeout => {}
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
    }

    /// Execute a request. Returns false if the connection must be closed after the answer.
    async fn handle(&mut self, request: Vec<Bytes>) -> io::Result<bool> {
        let bytes = request.iter().map(Bytes::len).sum();
        let held = self.reserve_memory(bytes).await?;
        self.large_request = None;
        let Some(command) = request.first().and_then(|name| ZdbCommand::named(name)) else {
            self.server.counters.failed.add(1);
            let reply = AnswerSource::Reply(RespValue::error("Command not supported"));
            self.answer(reply, held, None).await?;
            return Ok(true);
        };
        self.server.counters.executed.add(1);
        let timer = qsfs_metrics::requests("zdb", command.name()).start_timer();
        if !command.may_overtake_writes() {
            self.unfinished_writes.wait().await;
        }
        let held = match self.session.reading_bytes(command, &request) {
            0 => held,
            reading => {
                drop(held);
                self.reserve_memory(reading).await?
            }
        };
        if bytes > READ_BYTES_MAX && self.buffer.is_empty() {
            self.read_available();
        }
        let response = if command == ZdbCommand::Wait {
            match self.execute_wait(request).await? {
                Some(response) => response,
                None => return Ok(false),
            }
        } else {
            self.session.execute(command, request).await
        };
        let mut last = false;
        let outcome = match response {
            CommandResponse::Write(mut write) => {
                write.timer = Some(timer);
                self.unfinished_writes.begin();
                AnswerSource::Write(write)
            }
            CommandResponse::Values(values) => return self.read_values(command, values).await,
            CommandResponse::Now(reply) => AnswerSource::Reply(reply),
            CommandResponse::Last(reply) => {
                last = true;
                AnswerSource::Reply(reply)
            }
        };
        let held = match &outcome {
            AnswerSource::Reply(reply) => self.reserve_reply(held, reply.bytes()).await?,
            AnswerSource::Write(_) => held,
        };
        self.answer(outcome, held, Some(command)).await?;
        Ok(!last)
    }

    /// Answer GET and MGET. Memory for each value is reserved before it is read.
    async fn read_values(&mut self, command: ZdbCommand, values: Values) -> io::Result<bool> {
        if values.array {
            let header = AnswerSource::Reply(RespValue::ArrayHeader(values.keys.len()));
            self.answer(header, None, None).await?;
        }
        let mut last = false;
        for (number, key) in values.keys.iter().enumerate() {
            let held = self.reserve_memory(values.answer_bytes(key)).await?;
            let read = values.read(key).await;
            match &read {
                Ok(RespValue::Bulk(value)) => self.server.counters.count_read(Some(value.len())),
                Err(error) if error.is_fault() => self.server.counters.count_read(None),
                _ => {}
            }
            let reply = read.unwrap_or_else(|error| engine_error(&error));
            last |= reply.is_namespace_removed();
            let ran = (number + 1 == values.keys.len()).then_some(command);
            let bytes = reply.bytes();
            self.answer(AnswerSource::Reply(reply), held, ran).await?;
            if bytes >= SENT_FIRST_BYTES {
                tokio::task::yield_now().await;
            }
        }
        Ok(!last)
    }

    /// Execute WAIT, and end it early if the client disconnects or the server shuts down.
    async fn execute_wait(&mut self, request: Vec<Bytes>) -> io::Result<Option<CommandResponse>> {
        let mut waiting = std::pin::pin!(self.session.execute(ZdbCommand::Wait, request));
        loop {
            // Buffer what the client sends meanwhile, up to a small limit.
            let room = READ_BYTES_MAX.saturating_sub(self.buffer.len());
            self.buffer.reserve(room.min(READ_BYTES_FIRST));
            tokio::select! {
                response = &mut waiting => return Ok(Some(response)),
                () = self.server.shutdown.cancelled() => return Ok(None),
                read = self.read.read_buf(&mut self.buffer), if room >= READ_BYTES_FIRST => {
                    let count = read?;
                    self.server.counters.received_bytes.add(count);
                    if count == 0 {
                        return Ok(None);
                    }
                }
            }
        }
    }

    async fn answer(
        &mut self,
        outcome: AnswerSource,
        mut held: Option<MemoryPermit>,
        command: Option<ZdbCommand>,
    ) -> io::Result<()> {
        if held.is_none() {
            self.small_answers += 1;
            if self.small_answers == SMALL_ANSWERS {
                self.small_answers = 0;
                // Attach the reservation to the last of these answers, because it is written last.
                held = self
                    .reserve_memory(SMALL_ANSWERS * SMALL_ANSWER_BYTES)
                    .await?;
            }
        }
        let queued = QueuedAnswer {
            outcome,
            ran: command.and_then(|command| self.session.ran(command)),
            _held: held,
        };
        self.answers.push(queued).await;
        Ok(())
    }

    /// Reserve memory for an answer, reusing the reservation of its request if that is large
    /// enough.
    async fn reserve_reply(
        &self,
        held: Option<MemoryPermit>,
        bytes: usize,
    ) -> io::Result<Option<MemoryPermit>> {
        let needed = units(bytes, self.budget_units) as usize;
        match held {
            Some(mut held) if bytes > UNCOUNTED_BYTES && held.units() >= needed => {
                held.shrink(needed);
                Ok(Some(held))
            }
            held => {
                drop(held);
                self.reserve_memory(bytes).await
            }
        }
    }

    /// Reserve memory from the budgets of the connection and the server.
    async fn reserve_memory(&self, bytes: usize) -> io::Result<Option<MemoryPermit>> {
        if bytes <= UNCOUNTED_BYTES {
            return Ok(None);
        }
        let units = units(bytes, self.budget_units);
        let connection = match Arc::clone(&self.budget).try_acquire_many_owned(units) {
            Ok(permit) => permit,
            Err(_) => {
                let room = Arc::clone(&self.budget).acquire_many_owned(units);
                let room = timeout(self.server.config.stall_timeout, room).await?;
                room.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?
            }
        };
        let room = take(&self.server, &self.server.budget, units);
        let server = timeout(self.server.config.stall_timeout, room).await??;
        Ok(Some(MemoryPermit { connection, server }))
    }

    /// Discard further input for a moment: closing a socket with unread data could discard the
    /// error message.
    pub(super) async fn drain(&mut self) {
        let (buffer, read) = (&mut self.buffer, &mut self.read);
        let dropping = async {
            let mut dropped = 0;
            while dropped < DROPPED_BYTES_MAX {
                buffer.clear();
                buffer.reserve(READ_BYTES_FIRST);
                match read.read_buf(buffer).await {
                    Ok(1..) => dropped += buffer.len(),
                    Ok(0) | Err(_) => return,
                }
            }
        };
        tokio::select! {
            _ = timeout(DROPPING_MAX, dropping) => {}
            () = self.server.shutdown.cancelled() => {}
        }
    }
}
