//! Observes the bytes of a connection, so that a call is not given up while a large request or answer is on its way.

use crate::dial::ByteStream;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// Each time this many bytes have been received, a transfer counts as making progress. Pings and the small answers of
/// other calls stay below this size.
const RECEIVED_STEP_BYTES: usize = 16 << 10;
/// A write of this size is part of a transfer.
const LARGE_WRITE_BYTES: usize = 2 << 10;
/// The rate at which written bytes are assumed to leave the buffers: an eighth of the rate of the slowest link.
const DRAIN_BYTES_PER_S: f64 = 32_000.0;
/// Longest time that written bytes are expected to spend in buffers.
const DRAIN_MAX: Duration = Duration::from_secs(8);

/// What has moved on one connection, and when. Clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct Activity(Arc<Mutex<ActivityState>>);

#[derive(Debug)]
struct ActivityState {
    heard_at: Instant,
    /// Until when a transfer is known or expected to make progress. The time may be in the future.
    moving_until: Instant,
    /// Bytes received since the last step.
    received_bytes: usize,
    written_bytes: u64,
    /// The part of the written bytes that has certainly arrived.
    arrived_bytes: u64,
}

impl Activity {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self(Arc::new(Mutex::new(ActivityState {
            heard_at: now,
            moving_until: now,
            received_bytes: 0,
            written_bytes: 0,
            arrived_bytes: 0,
        })))
    }

    /// Wraps the stream of the connection.
    pub(crate) fn observe(&self, stream: Box<dyn ByteStream>) -> ObservedStream {
        ObservedStream {
            stream,
            activity: self.clone(),
        }
    }

    /// Whether both belong to the same connection.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Until when a large request or answer was on its way.
    pub(crate) fn moving_until(&self) -> Instant {
        self.lock().moving_until
    }

    /// Returns the last time at which the connection showed a sign of life.
    pub(crate) fn silent_since(&self) -> Instant {
        let state = self.lock();
        state.heard_at.max(state.moving_until)
    }

    /// Runs a call. Its answer proves that everything written before the call has arrived.
    pub(crate) async fn call<T>(&self, call: impl Future<Output = T>) -> T {
        let written_before = self.lock().written_bytes;
        let answer = call.await;
        let mut state = self.lock();
        state.arrived_bytes = state.arrived_bytes.max(written_before);
        answer
    }

    fn record_read(&self, bytes: usize) {
        let (mut state, now) = (self.lock(), Instant::now());
        state.heard_at = now;
        state.received_bytes += bytes;
        if state.received_bytes >= RECEIVED_STEP_BYTES {
            state.received_bytes = 0;
            state.moving_until = state.moving_until.max(now);
        }
    }

    fn record_write(&self, bytes: usize) {
        let mut state = self.lock();
        state.written_bytes += bytes as u64;
        if bytes >= LARGE_WRITE_BYTES {
            let buffered = (state.written_bytes - state.arrived_bytes) as f64;
            let drain = Duration::from_secs_f64(buffered / DRAIN_BYTES_PER_S);
            state.moving_until = Instant::now() + drain.min(DRAIN_MAX);
        }
    }

    fn lock(&self) -> MutexGuard<'_, ActivityState> {
        // A panic under the lock cannot leave the state inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A stream that reports to an [`Activity`].
pub(crate) struct ObservedStream {
    stream: Box<dyn ByteStream>,
    activity: Activity,
}

impl AsyncRead for ObservedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.activity.record_read(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ObservedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        written.map_ok(|bytes| {
            self.activity.record_write(bytes);
            bytes
        })
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        written.map_ok(|bytes| {
            self.activity.record_write(bytes);
            bytes
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
