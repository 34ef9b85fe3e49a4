//! A TCP stream that sends only as much as the scheduler allows.

use crate::congestion::CongestionChoice;
use crate::windows::{Decision, Observation, Sender};
use crate::{SharedClass, TcpState, scheduler, use_bbr};
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// An allowance is valid for this long. Until then, small writes do not query the kernel again.
const ALLOWANCE_LIFE: Duration = Duration::from_millis(50);

/// A TCP stream whose writes wait while the window of its peer and class is full. Reads are not affected.
#[derive(Debug)]
pub struct PacedStream {
    stream: TcpStream,
    peer: IpAddr,
    class: SharedClass,
    connection: u64,
    allowed_bytes: usize,
    allowed_until: Instant,
    /// The bytes that the kernel has accepted so far.
    written_bytes: u64,
    /// The kernel's count of acknowledged bytes at the last decision.
    acknowledged_bytes: Option<u64>,
    pause: Option<Pin<Box<Sleep>>>,
    opened_at: Instant,
    congestion: CongestionChoice,
}

impl PacedStream {
    /// Wraps a connected stream.
    pub fn new(stream: TcpStream, class: SharedClass) -> io::Result<Self> {
        static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
        use_bbr(&stream);
        Ok(Self {
            peer: stream.peer_addr()?.ip().to_canonical(),
            stream,
            class,
            connection: CONNECTIONS.fetch_add(1, Ordering::Relaxed),
            allowed_bytes: 0,
            allowed_until: Instant::now(),
            written_bytes: 0,
            acknowledged_bytes: None,
            pause: None,
            opened_at: Instant::now(),
            congestion: CongestionChoice::default(),
        })
    }

    /// Waits until `allowed_bytes` is positive.
    fn poll_allowance(&mut self, context: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<()> {
        while self.allowed_bytes == 0 || self.allowed_until < Instant::now() {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }
            match self.decide(parts.iter().map(|part| part.len()).sum()) {
                Decision::Send(bytes) => {
                    self.allowed_bytes = bytes;
                    self.allowed_until = Instant::now() + ALLOWANCE_LIFE;
                }
                Decision::Wait(time) => self.pause = Some(Box::pin(sleep(time))),
            }
        }
        Poll::Ready(())
    }

    fn decide(&mut self, wanted_bytes: usize) -> Decision {
        let Ok(state) = TcpState::of(&self.stream) else {
            // Send without a limit. If the connection is broken, the write reports the error. If the kernel is too old
            // to report the state, only the kernel's congestion control applies.
            return Decision::Send(usize::MAX);
        };
        let acknowledged = self.acknowledged_bytes.replace(state.acknowledged_bytes);
        let has_new_sample = acknowledged != Some(state.acknowledged_bytes);
        let sender = Sender {
            peer: self.peer,
            class: self.class.get(),
            connection: self.connection,
            has_reverse_queue: self.class.has_reverse_queue(),
        };
        let seen = Observation {
            round_trip: has_new_sample.then_some(state.round_trip),
            in_flight_bytes: state.in_flight_of(self.written_bytes),
            unsent_bytes: state.unsent_bytes,
            wanted_bytes,
            segment_bytes: state.segment_bytes,
        };
        let (decision, baseline) = scheduler().decide(sender, seen);
        let switch = self
            .congestion
            .next(self.opened_at.elapsed(), &state, baseline);
        if switch.is_some_and(|switch| !switch.apply(&self.stream)) {
            self.congestion.leave_alone();
        }
        decision
    }
}

impl AsyncRead for PacedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for PacedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_allowance(context, parts));
        let (shortened, mut parts) = (first_bytes(parts, self.allowed_bytes), parts);
        if let Some(shortened) = &shortened {
            parts = shortened;
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, parts))?;
        self.allowed_bytes -= written;
        self.written_bytes += written as u64;
        scheduler().note_sent(self.class.get(), written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Returns the first `bytes` of these parts; `None` if the parts are no longer than that.
fn first_bytes<'a>(parts: &'a [IoSlice<'_>], mut bytes: usize) -> Option<Vec<IoSlice<'a>>> {
    if parts.iter().map(|part| part.len()).sum::<usize>() <= bytes {
        return None;
    }
    let shorten = |part: &'a IoSlice<'_>| {
        let taken = (bytes > 0).then(|| part.len().min(bytes))?;
        bytes -= taken;
        Some(IoSlice::new(&part[..taken]))
    };
    Some(parts.iter().map_while(shorten).collect())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::PacedStream;
    use crate::{Class, SharedClass, scheduler};
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    async fn pair(class: Class) -> (PacedStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let stream = PacedStream::new(stream.unwrap(), SharedClass::new(class));
        (stream.unwrap(), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn all_bytes_arrive_in_order_and_are_counted() {
        let (mut sender, mut receiver) = pair(Class::Push).await;
        let sent: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
        let mut received = vec![0; sent.len()];
        let both = tokio::try_join!(sender.write_all(&sent), receiver.read_exact(&mut received));
        both.unwrap();
        assert!(sent == received);
        assert_eq!(scheduler().sent_bytes(Class::Push), sent.len() as u64);
    }

    #[tokio::test]
    async fn a_write_that_waits_for_the_window_fails_when_the_peer_is_gone() {
        let (mut sender, receiver) = pair(Class::Background).await;
        let (endless, moment) = (vec![0; 64 << 20], Duration::from_millis(100));
        let mut writing = std::pin::pin!(sender.write_all(&endless));
        assert!(tokio::time::timeout(moment, &mut writing).await.is_err());
        drop(receiver);
        let ended = tokio::time::timeout(Duration::from_secs(60), writing).await;
        assert!(ended.unwrap().is_err());
    }
}
