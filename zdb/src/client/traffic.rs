//! What a client has measured on its connections.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The measurements of all connections of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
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
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
}

impl TrafficMeter {
    pub(super) fn read(&self) -> Traffic {
        Traffic {
            round_trip: *self.round_trip.lock(),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
        }
    }
}
