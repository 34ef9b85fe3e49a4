//! How fast each backend delivers pieces, measured from the bytes that arrive. No I/O and no clock.
//!
//! A backend has two rates. Its *pace* is what it delivers now, while it shares the client's link with other backends.
//! Its *capacity* is what it could deliver alone. A full link lowers the pace but not the capacity, so that our own
//! queue never makes a backend look slow.

use super::HEDGE_AFTER;
use qsfs_zstor::codec::PIECE_BYTES;
use qsfs_zstor::id::BackendId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Bytes per round trip that are expected from a backend until it is measured: a new TCP connection needs about four
/// round trips for a piece.
const ASSUMED_BYTES_PER_ROUND_TRIP: f64 = 128.0 * 1024.0;
/// Highest rate that is expected from a backend until it is measured.
const ASSUMED_BYTES_PER_S_MAX: f64 = 100e6;
/// Lowest rate that is used in calculations.
const BYTES_PER_S_MIN: f64 = 1e3;
/// Bytes after which an answer counts as flowing. Before that, time goes to connecting and to the round trip.
const FLOWING_AFTER_BYTES: u64 = 32 << 10;
/// After this many bytes a measurement counts, however short it was.
const MEASURED_AFTER_BYTES: f64 = 256.0 * 1024.0;
/// After this time a measurement counts, however few bytes have arrived.
const MEASURED_AFTER_S: f64 = 0.4;
/// The faded time of a measurement that is settled. A meter reaches it after two seconds.
const SETTLED_AFTER_S: f64 = 1.1;
/// Time constant with which earlier samples fade.
const FADE_S: f64 = 1.5;
/// Age at which a measurement is dropped, so that a backend that was slow gets another chance.
const FORGET_AFTER: Duration = Duration::from_secs(30);
/// If other backends use at least this part of the link, a sample says nothing about the capacity of a backend.
const CROWDED_PART: f64 = 0.4;
/// A backend may normally be silent for this many round trips, which a new connection needs for TCP, TLS and selecting
/// its namespace.
const QUIET_ROUND_TRIPS: f64 = 4.0;
/// On a full link, a connection may have to wait for this many bytes of every other request before it gets its turn.
const TURN_BYTES: f64 = 64.0 * 1024.0;

/// What the client knows about a backend at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Observation {
    /// Smallest recent round trip to the backend; `None` before the first connection.
    pub(super) round_trip: Option<Duration>,
    /// Total bytes that have arrived from the backend, including the bytes of incomplete answers.
    pub(super) received_bytes: u64,
    /// Whether the backend has failed recently, or metad considers it down.
    pub(super) avoided: bool,
    /// Whether the backend is outside of the client's home.
    pub(super) is_remote: bool,
}

/// A rate in which recent samples count most.
#[derive(Debug, Clone, Copy, Default)]
struct Meter {
    bytes: f64,
    seconds: f64,
    sampled: Option<Instant>,
}

impl Meter {
    fn add(&mut self, bytes: u64, seconds: f64, now: Instant) {
        let weight = match self.is_recent(now) {
            true => (-seconds / FADE_S).exp(),
            false => 0.0,
        };
        self.bytes = self.bytes * weight + bytes as f64;
        self.seconds = self.seconds * weight + seconds;
        self.sampled = Some(now);
    }

    fn is_recent(&self, now: Instant) -> bool {
        self.sampled.is_some_and(|at| now - at < FORGET_AFTER)
    }

    fn bytes_per_s(&self, now: Instant) -> Option<f64> {
        let is_enough = self.bytes >= MEASURED_AFTER_BYTES || self.seconds >= MEASURED_AFTER_S;
        (is_enough && self.is_recent(now)).then(|| self.average())
    }

    /// Returns the rate, even if there are too few samples to rely on it.
    fn average(&self) -> f64 {
        (self.bytes / self.seconds.max(1e-6)).max(BYTES_PER_S_MIN)
    }
}

#[derive(Debug, Default)]
struct History {
    received_bytes: u64,
    requests: usize,
    /// Bytes of the answers that were completed since the last sample.
    completed_bytes: u64,
    /// Bytes that have arrived since the backend was last idle.
    arrived_bytes: u64,
    /// Bytes that have arrived as part of answers that are still incomplete.
    partial_bytes: u64,
    /// Time for which requests have waited without a byte arriving.
    quiet_s: f64,
    pace: Meter,
    alone: Meter,
}

/// What is expected from a backend now.
#[derive(Debug, Clone, Copy)]
pub(super) struct Speed {
    pub(super) round_trip_s: f64,
    /// Bytes per second while our other transfers run too.
    pub(super) pace: f64,
    /// Bytes per second without our other transfers; at least the pace.
    pub(super) capacity: f64,
    /// Whether the pace was measured for longer than a spinning disk stays with another reader.
    pub(super) is_settled: bool,
    /// Bytes that have arrived as part of answers that are still incomplete.
    pub(super) partial_bytes: f64,
    /// Whether requests wait for the backend, and nothing has arrived for longer than the delay and load of the link
    /// can explain.
    pub(super) silent: bool,
    pub(super) avoided: bool,
    pub(super) is_remote: bool,
}

/// What is expected from the backends and the client's link now.
#[derive(Debug)]
pub(super) struct Forecast {
    pub(super) backends: BTreeMap<BackendId, Speed>,
    /// The highest rate that all backends together have reached recently.
    pub(super) link_bytes_per_s: f64,
}

/// The measurements of all backends.
#[derive(Debug, Default)]
pub(super) struct Speeds {
    backends: BTreeMap<BackendId, History>,
    link: Meter,
    link_peak: Option<(f64, Instant)>,
    sampled: Option<Instant>,
    progress: Option<Instant>,
}

impl Speeds {
    /// Notes that a request was handed to a backend.
    pub(super) fn requested(&mut self, backend: BackendId) {
        let history = self.backends.entry(backend).or_default();
        if history.requests == 0 {
            history.arrived_bytes = 0;
            history.partial_bytes = 0;
            history.quiet_s = 0.0;
        }
        history.requests += 1;
    }

    /// Notes that a request has ended, with this many bytes.
    pub(super) fn completed(&mut self, backend: BackendId, bytes: u64) {
        let history = self.backends.entry(backend).or_default();
        history.requests -= 1;
        history.completed_bytes += bytes;
    }

    /// The backends with a request in progress, or with an answer that no sample has counted yet.
    pub(super) fn busy(&self) -> impl Iterator<Item = BackendId> {
        let backends = self.backends.iter();
        backends
            .filter(|(_, history)| history.requests > 0 || history.completed_bytes > 0)
            .map(|(backend, _)| *backend)
    }

    /// When requested bytes last arrived, or were still held back by the download limit.
    pub(super) const fn progress(&self) -> Option<Instant> {
        self.progress
    }

    /// Takes a sample and returns the expected speeds. `observed` must include every backend with a request in
    /// progress; `limit_bytes_per_s` is the download limit of the process.
    pub(super) fn forecast(
        &mut self,
        observed: &BTreeMap<BackendId, Observation>,
        limit_bytes_per_s: Option<u64>,
        now: Instant,
    ) -> Forecast {
        self.sample(observed, limit_bytes_per_s.is_some(), now);
        let link = self.link_peak.map(|(bytes_per_s, _)| bytes_per_s);
        let requests: usize = self.backends.values().map(|one| one.requests).sum();
        let held_back_s = limit_bytes_per_s.map_or(0.0, |limit| {
            requests as f64 * f64::from(PIECE_BYTES) / limit.max(1) as f64
        });
        let turns_s = link.map_or(0.0, |link| requests as f64 * TURN_BYTES / link);
        let longest = observed.values().filter_map(|one| one.round_trip).max();
        let mut backends = BTreeMap::new();
        for (backend, observation) in observed {
            let history = &self.backends[backend];
            let round_trip_s = observation.round_trip.or(longest);
            let round_trip_s = round_trip_s.unwrap_or_default().as_secs_f64();
            let normal_quiet_s = match observation.round_trip {
                Some(_) => QUIET_ROUND_TRIPS * round_trip_s,
                None => HEDGE_AFTER.as_secs_f64(),
            };
            let patience_s = HEDGE_AFTER.as_secs_f64() + normal_quiet_s + turns_s + held_back_s;
            if history.requests > 0 && history.quiet_s < held_back_s {
                self.progress = Some(now);
            }
            let assumed =
                (ASSUMED_BYTES_PER_ROUND_TRIP / round_trip_s).min(ASSUMED_BYTES_PER_S_MAX);
            let alone = history.alone.bytes_per_s(now).unwrap_or(assumed);
            let pace = history.pace.bytes_per_s(now).unwrap_or(alone);
            let speed = Speed {
                round_trip_s,
                pace,
                capacity: pace.max(alone),
                is_settled: history.pace.seconds >= SETTLED_AFTER_S && history.pace.is_recent(now),
                partial_bytes: history.partial_bytes as f64,
                silent: history.requests > 0 && history.quiet_s > patience_s,
                avoided: observation.avoided,
                is_remote: observation.is_remote,
            };
            backends.insert(*backend, speed);
        }
        let fastest = backends.values().map(|speed| speed.capacity);
        Forecast {
            link_bytes_per_s: link.unwrap_or_else(|| fastest.fold(BYTES_PER_S_MIN, f64::max)),
            backends,
        }
    }

    fn sample(
        &mut self,
        observed: &BTreeMap<BackendId, Observation>,
        is_limited: bool,
        now: Instant,
    ) {
        let seconds = self.sampled.replace(now).map(|last| now - last);
        let seconds = seconds.unwrap_or_default().as_secs_f64();
        self.link_peak.take_if(|(_, at)| now - *at > FORGET_AFTER);
        let mut flowing = Vec::new();
        for (backend, observation) in observed {
            let history = self.backends.entry(*backend).or_default();
            let before = std::mem::replace(&mut history.received_bytes, observation.received_bytes);
            let completed = std::mem::take(&mut history.completed_bytes);
            if history.requests > 0 || completed > 0 {
                // A `PieceStore` that does not count received bytes shows progress only through completed answers.
                let bytes = (observation.received_bytes.saturating_sub(before))
                    .max(completed.saturating_sub(history.partial_bytes));
                history.partial_bytes = (history.partial_bytes + bytes).saturating_sub(completed);
                history.arrived_bytes += bytes;
                history.quiet_s += seconds;
                if bytes > 0 {
                    history.quiet_s = 0.0;
                    self.progress = Some(now);
                }
                if history.arrived_bytes >= FLOWING_AFTER_BYTES {
                    history.pace.add(bytes, seconds, now);
                    flowing.push((*backend, bytes, history.pace.average()));
                }
            }
        }
        if flowing.is_empty() {
            return;
        }
        let all_bytes = flowing.iter().map(|(_, bytes, _)| bytes).sum();
        self.link.add(all_bytes, seconds, now);
        if let Some(rate) = self.link.bytes_per_s(now)
            && self.link_peak.is_none_or(|(peak, _)| rate >= peak)
        {
            self.link_peak = Some((rate, now));
        }
        let all_paces: f64 = flowing.iter().map(|(.., pace)| pace).sum();
        let link = self.link_peak.map_or(all_paces, |(peak, _)| peak);
        for (backend, bytes, pace) in &flowing {
            let is_crowded = all_paces - pace >= link * CROWDED_PART;
            if !is_crowded && !is_limited {
                let history = self.backends.entry(*backend).or_default();
                history.alone.add(*bytes, seconds, now);
            }
        }
    }
}
