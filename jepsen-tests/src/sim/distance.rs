//! Slow links between the metad nodes: their routers' queues fill, stay full, and drain, again and again.

use std::time::Duration;

/// Length of one cycle in ms.
const CYCLE_MS: u64 = 8_000;
/// Longest time in ms that a message needs in one direction. The round trip is then 600 ms plus a buffer of 2 s.
const ONE_WAY_MAX_MS: u64 = 1_300;

/// The time that a message needs between two nodes, `now_ms` after the start of the faults. It grows half as fast as
/// time passes, so the round trip grows as it does during the slow start of a TCP transfer.
pub(super) fn latency(now_ms: u64) -> Duration {
    let at_ms = now_ms % CYCLE_MS;
    let filling = at_ms / 2;
    let draining = CYCLE_MS - at_ms;
    Duration::from_millis(filling.min(draining).clamp(1, ONE_WAY_MAX_MS))
}
