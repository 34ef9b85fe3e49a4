//! The time of day by the clocks of a majority of the voters. Leader time follows it instead of the leader's own clock,
//! so a minority of wrong clocks dates nothing and ends no protection.
//!
//! A node learns the clocks of a majority from the votes that elect it, and from the reports of its followers.

use crate::environment::WallClock;
use parking_lot::Mutex;
use qsfs_proto::clock::millis;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Clocks that differ by less agree.
pub(crate) const TOLERANCE_MS: u64 = 30_000;
/// An older reading does not count, because that clock may have been set since. Followers report every 15 seconds.
const READING_AGE_MAX: Duration = Duration::from_secs(60);

/// A time of day, with the moment at which it was true.
#[derive(Debug, Clone, Copy)]
struct Reading {
    at: Instant,
    time_ms: u64,
}

impl Reading {
    fn now(time_ms: u64) -> Self {
        let at = Instant::now();
        Self { at, time_ms }
    }

    fn now_ms(self) -> u64 {
        self.time_ms.saturating_add(millis(self.at.elapsed()))
    }
}

/// The newest reading of each peer's clock, with the term in which it arrived. Clones share the readings.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerClocks(Arc<Mutex<BTreeMap<u64, (u64, Reading)>>>);

impl PeerClocks {
    pub(crate) fn record(&self, peer: u64, term: u64, time_ms: u64) {
        self.0.lock().insert(peer, (term, Reading::now(time_ms)));
    }

    fn now_ms(&self, peer: u64, term: u64) -> Option<u64> {
        let (of_term, reading) = *self.0.lock().get(&peer)?;
        (of_term == term && reading.at.elapsed() < READING_AGE_MAX).then(|| reading.now_ms())
    }
}

/// The id of this node, its term, and the ids of the voters.
pub(super) type Electorate = (u64, u64, Vec<u64>);

/// What the known clocks say about the time of day.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Agreement {
    /// From the time that a majority has reached to the time that a majority has not passed. If only a minority is
    /// wrong, the true time is in this range.
    range: RangeInclusive<u64>,
    /// The time of day, unless it may be one that only a minority shows.
    time_ms: Option<u64>,
}

/// Returns `None` unless the clocks of a majority are known. `own_ms` is among `clocks_ms` if this node votes.
fn agreement(own_ms: u64, mut clocks_ms: Vec<u64>, voters: usize) -> Option<Agreement> {
    let majority = voters / 2 + 1;
    clocks_ms.sort_unstable();
    let reached_ms = clocks_ms[clocks_ms.len().checked_sub(majority)?];
    let unpassed_ms = clocks_ms[majority - 1];
    let is_near = |time_ms: &&u64| time_ms.abs_diff(own_ms) < TOLERANCE_MS;
    // The own clock is preferred, because the readings of the others are late by their way.
    let time_ms = match clocks_ms.iter().filter(is_near).count() >= majority {
        true => Some(own_ms),
        false => (unpassed_ms - reached_ms < TOLERANCE_MS).then_some(reached_ms),
    };
    Some(Agreement {
        range: reached_ms..=unpassed_ms,
        time_ms,
    })
}

/// A clock that shows the time of the majority. While the known clocks disagree, it runs on by itself.
pub(super) struct MajorityClock {
    own: Arc<dyn WallClock>,
    peers: PeerClocks,
    electorate: Box<dyn Fn() -> Electorate + Send + Sync>,
    last: Mutex<Reading>,
}

impl std::fmt::Debug for MajorityClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("MajorityClock").field(&self.last).finish()
    }
}

impl MajorityClock {
    pub(super) fn new(
        own: Arc<dyn WallClock>,
        peers: PeerClocks,
        electorate: impl Fn() -> Electorate + Send + Sync + 'static,
    ) -> Self {
        Self {
            own,
            peers,
            electorate: Box::new(electorate),
            last: Mutex::new(Reading::now(0)),
        }
    }

    fn agreement(&self) -> Option<Agreement> {
        let (own, term, voters) = (self.electorate)();
        let own_ms = self.own.now_ms();
        let clock_of = |voter: &u64| match *voter == own {
            true => Some(own_ms),
            false => self.peers.now_ms(*voter, term),
        };
        agreement(
            own_ms,
            voters.iter().filter_map(clock_of).collect(),
            voters.len(),
        )
    }

    /// Continues from this time for as long as the clocks disagree.
    pub(super) fn continue_from(&self, time_ms: u64) {
        *self.last.lock() = Reading::now(time_ms);
    }

    /// A time that the clocks of a majority have reached; 0 if too few are known.
    pub(super) fn reached_ms(&self) -> u64 {
        self.agreement().map_or(0, |found| *found.range.start())
    }

    /// The time of day, if the clocks of a majority vouch for it.
    pub(super) fn certain_ms(&self) -> Option<u64> {
        self.agreement()?.time_ms
    }
}

impl WallClock for MajorityClock {
    fn now_ms(&self) -> u64 {
        let agreement = self.agreement();
        let mut last = self.last.lock();
        let running_ms = last.now_ms();
        let now_ms = agreement.map_or(running_ms, |Agreement { range, time_ms }| {
            time_ms.unwrap_or_else(|| running_ms.clamp(*range.start(), *range.end()))
        });
        // A new reading every time would lose fractions of milliseconds.
        if now_ms != running_ms {
            *last = Reading::now(now_ms);
        }
        now_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TRUE_MS: u64 = 1_800_000_000_000;

    proptest! {
        #[test]
        fn a_minority_of_wrong_clocks_decides_nothing(
            voters in 1..8_usize,
            wrong_ms in prop::collection::vec(0..2 * TRUE_MS, 0..4),
            unknown in 0..4_usize,
            is_own_wrong: bool,
        ) {
            let mut clocks_ms: Vec<_> = wrong_ms.into_iter().take((voters - 1) / 2).collect();
            clocks_ms.resize(voters - unknown.min((voters - 1) / 2), TRUE_MS);
            let own_ms = if is_own_wrong { clocks_ms[0] } else { TRUE_MS };
            let found = agreement(own_ms, clocks_ms, voters).expect("a majority is known");
            prop_assert!(found.range.contains(&TRUE_MS));
            prop_assert!(found.time_ms.is_none_or(|time_ms| time_ms.abs_diff(TRUE_MS) < TOLERANCE_MS));
        }
    }

    #[test]
    fn the_time_is_certain_only_if_enough_clocks_are_known() {
        let certain = |clocks_ms: &[u64]| agreement(clocks_ms[0], clocks_ms.to_vec(), 3)?.time_ms;
        assert_eq!(certain(&[TRUE_MS]), None);
        assert_eq!(certain(&[TRUE_MS, TRUE_MS - 5]), Some(TRUE_MS));
        assert_eq!(certain(&[2 * TRUE_MS, TRUE_MS]), None);
        assert_eq!(certain(&[2 * TRUE_MS, TRUE_MS, 0]), Some(TRUE_MS));
    }
}
