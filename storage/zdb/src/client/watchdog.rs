//! Ends a connection on which a request waits while no byte moves.
//!
//! A slow connection is never ended. Time counts only while the kernel sees neither data from the server nor an
//! acknowledgement for the oldest request.

use super::pipeline::{Interruption, Unanswered};
use qsfs_link::{TcpState, has_lost_address};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Round trips that are added to a request's patience. The repair of lost packets can take as long.
const ROUND_TRIPS: u32 = 8;
/// After this many retransmission timeouts in a row, a new connection is tried beside the silent one.
const DOUBTFUL_TIMEOUTS: u8 = 3;

/// A second handle of a connection's socket, through which the kernel can be asked about it.
#[derive(Debug)]
pub(super) struct TcpHandle {
    socket: OwnedFd,
    local: SocketAddr,
    peer: SocketAddr,
}

impl TcpHandle {
    /// The kernel connects to one of its own addresses from that very address.
    pub(super) fn is_same_machine(&self) -> bool {
        self.peer.ip() == self.local.ip() || self.peer.ip().is_loopback()
    }

    pub(super) fn of(stream: &TcpStream) -> io::Result<Self> {
        Ok(Self {
            socket: stream.as_fd().try_clone_to_owned()?,
            local: stream.local_addr()?,
            peer: stream.peer_addr()?,
        })
    }

    pub(super) fn state(&self) -> Option<TcpState> {
        TcpState::of(&self.socket).ok()
    }

    pub(super) fn has_lost_address(&self) -> bool {
        has_lost_address(self.local)
    }

    /// True if the server accepts a new connection although this one stays silent. That happens when a router has
    /// forgotten the connection, or has got another public address.
    async fn is_cut_off(&self, state: TcpState) -> bool {
        let time_limit = LOOK_EVERY + state.round_trip * 2;
        let connected = timeout(time_limit, TcpStream::connect(self.peer)).await;
        matches!(connected, Ok(Ok(_)))
            && self
                .state()
                .is_some_and(|now| now.timeouts >= DOUBTFUL_TIMEOUTS)
    }
}

/// Tells from counters whether the oldest request of a connection has come closer to its answer.
#[derive(Debug, Default)]
struct Progress {
    received: (u64, u32),
    acknowledged_bytes: u64,
    /// Acknowledgements beyond this count are for later requests. They do not count as progress, because the kernel of
    /// a frozen server sends them too.
    acknowledged_max: u64,
}

impl Progress {
    fn new(received_bytes: u64, tcp: TcpState, oldest_request_bytes: usize) -> Self {
        // TLS adds a header to every record.
        let on_the_wire = (oldest_request_bytes + oldest_request_bytes / 64 + 64) as u64;
        Self {
            received: (received_bytes, tcp.received_packets),
            acknowledged_bytes: tcp.acknowledged_bytes,
            acknowledged_max: tcp.acknowledged_bytes + on_the_wire,
        }
    }

    fn advance(&mut self, now: Self) -> bool {
        if now.received != self.received {
            *self = now;
            return true;
        }
        let acknowledged = now.acknowledged_bytes.min(self.acknowledged_max);
        std::mem::replace(&mut self.acknowledged_bytes, acknowledged) != acknowledged
    }
}

/// Returns when the connection must be given up. A unix socket has no `tcp`.
pub(super) async fn watch(
    unanswered: &Unanswered,
    received_bytes: &AtomicU64,
    tcp: Option<&TcpHandle>,
) -> Interruption {
    let look = || {
        let oldest = unanswered.oldest()?;
        let state = tcp.and_then(TcpHandle::state).unwrap_or_default();
        let received = received_bytes.load(Ordering::Relaxed);
        let progress = Progress::new(received, state, oldest.bytes);
        Some((oldest.patience, state, progress))
    };
    loop {
        unanswered.until_some().await;
        let Some((mut patience, _, mut progress)) = look() else {
            continue;
        };
        let mut moved_at = Instant::now();
        loop {
            sleep(LOOK_EVERY.min(patience)).await;
            let Some((oldest_patience, state, now)) = look() else {
                break;
            };
            patience = oldest_patience;
            if progress.advance(now) {
                moved_at = Instant::now();
            } else if let Some(tcp) = tcp
                && (tcp.has_lost_address()
                    || state.timeouts >= DOUBTFUL_TIMEOUTS && tcp.is_cut_off(state).await)
            {
                return Interruption::Broken("the address of this machine has changed".to_owned());
            } else if moved_at.elapsed() >= patience.saturating_add(state.round_trip * ROUND_TRIPS)
            {
                return Interruption::Stalled(patience);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Progress, TcpState};

    fn seen(received_bytes: u64, acknowledged_bytes: u64) -> Progress {
        let mut tcp = TcpState::default();
        tcp.acknowledged_bytes = acknowledged_bytes;
        Progress::new(received_bytes, tcp, 1000)
    }

    #[test]
    fn acknowledgements_count_only_as_far_as_the_oldest_request_reaches() {
        let mut progress = seen(0, 50);
        assert!(!progress.advance(seen(0, 50)));
        assert!(progress.advance(seen(0, 1000)));
        assert!(progress.advance(seen(0, 2000)));
        assert!(!progress.advance(seen(0, 3000)));
        // An answer has begun, so the next request is the oldest.
        assert!(progress.advance(seen(1, 3000)));
        assert!(progress.advance(seen(1, 3500)));
    }
}
