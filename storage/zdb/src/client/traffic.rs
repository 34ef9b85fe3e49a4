//! What a client has measured on its connections.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Rate from which a client uses more than one connection of a class. Below it, several connections only divide the
/// rate: each piece takes longer, and the last piece of a transfer leaves most of the link idle.
const FAST_BYTES_PER_S: f64 = 8e6;
/// Shortest time over which the rate is measured.
const SAMPLE_TIME: Duration = Duration::from_millis(100);

/// The measurements of all connections of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Traffic {
    /// The smallest round trip of the last minutes; `None` before the first TCP connection.
    pub round_trip: Option<Duration>,
    /// Bytes that have arrived. The count also grows in the middle of an answer.
    pub received_bytes: u64,
    /// Bytes that were handed to the network.
    pub sent_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct TrafficMeter {
    pub(super) round_trip: Mutex<Option<Duration>>,
    pub(super) is_same_machine: AtomicBool,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    sample: Mutex<Option<RateSample>>,
}

#[derive(Debug, Clone, Copy)]
struct RateSample {
    at: Instant,
    moved_bytes: u64,
    is_fast: bool,
}

impl TrafficMeter {
    /// Whether the client has lately moved enough bytes to gain from several connections.
    pub(super) fn is_fast(&self, now: Instant) -> bool {
        let mut sample = self.sample.lock();
        if let Some(last) = sample.filter(|last| now < last.at + SAMPLE_TIME) {
            return last.is_fast;
        }
        let traffic = self.read();
        let moved_bytes = traffic.received_bytes + traffic.sent_bytes;
        let is_fast = sample.is_some_and(|last| {
            let seconds = (now - last.at).as_secs_f64();
            (moved_bytes - last.moved_bytes) as f64 >= FAST_BYTES_PER_S * seconds
        });
        *sample = Some(RateSample {
            at: now,
            moved_bytes,
            is_fast,
        });
        is_fast
    }

    pub(super) fn read(&self) -> Traffic {
        Traffic {
            round_trip: *self.round_trip.lock(),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_fast_only_while_it_moves_many_bytes() {
        let meter = TrafficMeter::default();
        let start = Instant::now();
        let after = |ms, bytes| {
            meter.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
            meter.is_fast(start + Duration::from_millis(ms))
        };
        assert!(!after(0, 0));
        assert!(!after(1, 500_000), "too short to tell");
        assert!(after(100, 500_000));
        assert!(after(150, 0));
        assert!(!after(1_000, 1_000_000));
    }
}
