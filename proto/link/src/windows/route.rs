//! Tells a longer route from a queue.
//!
//! A queue of our own follows our windows. So a round trip that stays long and level while the windows shrink suggests
//! a longer route. It may also be a buffer that overflows, or the queue of another process that takes what we give up.
//! A *probe* decides: the flow almost stops for a moment, which shortens such a queue, but not a route.

use super::baseline::tolerance;
use std::time::Duration;

/// A probe begins when the window has shrunk to this part without an effect on the round trip.
const SHRUNK_PART: f64 = 0.85;
/// The round trips for which the round trip must have been level before a probe, and during a probe.
const LEVEL_ROUND_TRIPS: f64 = 1.0;
const PROBE_ROUND_TRIPS: f64 = 2.5;
/// With a strong suspicion, a probe begins after this many level round trips, even if the window has not shrunk.
const STUCK_ROUND_TRIPS: f64 = 4.0;
/// These times are longer by this much, because the kernel's smoothed round trip follows with a delay.
const EXTRA_TIME: Duration = Duration::from_millis(50);

/// The windows at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    /// The window of the flow.
    pub(super) own_bytes: f64,
    /// The sum of all windows of the process that are full.
    pub(super) total_bytes: f64,
}

/// A time in which the round trip was level.
#[derive(Debug, Clone, Copy)]
pub(super) struct Plateau {
    since: Duration,
    pub(super) first: Load,
    pub(super) shortest: Duration,
    longest: Duration,
}

impl Plateau {
    const fn new(now: Duration, round_trip: Duration, load: Load) -> Self {
        Self {
            since: now,
            first: load,
            shortest: round_trip,
            longest: round_trip,
        }
    }

    fn has_lasted(&self, now: Duration, round_trips: f64) -> bool {
        now >= self.since + self.longest.mul_f64(round_trips) + EXTRA_TIME
    }

    fn has_shrunk(&self, load: Load) -> bool {
        let own_bytes = self.first.own_bytes - load.own_bytes;
        let total_bytes = self.first.total_bytes - load.total_bytes;
        // A queue also stays level when another flow of this process takes what this flow gives up.
        load.own_bytes <= self.first.own_bytes * SHRUNK_PART && total_bytes >= own_bytes / 2.0
    }
}

/// Whether a sample suggests a longer route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Suspicion {
    /// The round trip is not too long, or the window is not what limits the flow.
    None,
    Weak,
    /// The round trip is far too long, and the window has already shrunk as far as it will.
    Strong,
}

/// What a flow knows about a round trip that is too long.
#[derive(Debug, Clone, Copy)]
pub(super) enum RouteCheck {
    Idle,
    Watching(Plateau),
    Probing(Plateau),
    /// The probe has shortened the round trip.
    FoundQueue,
    /// The probe has not shortened the round trip.
    FoundRoute(Plateau),
}

impl RouteCheck {
    /// The state after a sample.
    pub(super) fn next(
        self,
        now: Duration,
        round_trip: Duration,
        load: Load,
        suspicion: Suspicion,
    ) -> Self {
        match self {
            Self::Probing(plateau) if round_trip + tolerance(round_trip) < plateau.shortest => {
                Self::FoundQueue
            }
            Self::Probing(plateau) if plateau.has_lasted(now, PROBE_ROUND_TRIPS) => {
                Self::FoundRoute(plateau)
            }
            Self::Probing(_) => self,
            _ if suspicion == Suspicion::None => Self::Idle,
            Self::Watching(mut plateau) => {
                plateau.shortest = plateau.shortest.min(round_trip);
                plateau.longest = plateau.longest.max(round_trip);
                if plateau.longest > plateau.shortest + tolerance(plateau.shortest) {
                    Self::Watching(Plateau::new(now, round_trip, load))
                } else if plateau.has_lasted(now, LEVEL_ROUND_TRIPS) && plateau.has_shrunk(load)
                    || plateau.has_lasted(now, STUCK_ROUND_TRIPS) && suspicion == Suspicion::Strong
                {
                    Self::Probing(Plateau {
                        since: now,
                        ..plateau
                    })
                } else {
                    Self::Watching(plateau)
                }
            }
            _ => Self::Watching(Plateau::new(now, round_trip, load)),
        }
    }

    pub(super) const fn is_probing(self) -> bool {
        matches!(self, Self::Probing(_))
    }
}
