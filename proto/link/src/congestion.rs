//! Keeps the kernel's BBR from slowing a connection that our windows pace anyway.
//!
//! BBR keeps at most twice its rate times the *smallest* round trip in flight. On a route that has become longer than
//! that, its rate falls with every round trip. It measures anew after ten seconds, but a restart does not help: BBR
//! begins with the smallest round trip of the connection's last five minutes. So Reno stands in meanwhile.

use crate::socket::restart_bbr;
use crate::windows::QUEUE_TARGET;
use crate::{TcpState, use_bbr};
use socket2::SockRef;
use std::os::fd::AsFd;
use std::time::Duration;

/// Ten seconds after its smallest round trip, BBR sends almost nothing for 200 ms and a round trip to measure the empty
/// path. Our windows measure the empty path at less cost, so BBR is restarted before the ten seconds are over.
const BBR_RESTART_AFTER: Duration = Duration::from_secs(7);
/// BBR is replaced when it has held bytes back for a round trip and this long.
const BBR_PATIENCE: Duration = Duration::from_millis(50);
/// Reno has this time and so many round trips to gather speed, and the windows have them to confirm the longer route.
const RENO_PATIENCE: Duration = Duration::from_secs(1);
const RENO_ROUND_TRIPS: u32 = 15;
/// After its return, BBR stays for this long, in which it measures the route itself.
const BBR_STAY: Duration = Duration::from_secs(30);

/// A change of the congestion control of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Switch {
    RestartBbr,
    ToReno,
    ToBbr,
}

impl Switch {
    /// Returns false if the connection does not use BBR, and is therefore left alone.
    pub(crate) fn apply(self, socket: &impl AsFd) -> bool {
        match self {
            Self::RestartBbr => restart_bbr(socket),
            Self::ToBbr => use_bbr(socket),
            Self::ToReno => {
                let name = SockRef::from(socket).tcp_congestion();
                // The restart clears the threshold of slow start, so that Reno doubles its window.
                restart_bbr(socket);
                return name.is_ok_and(|name| name.starts_with(b"bbr"))
                    && SockRef::from(socket).set_tcp_congestion(b"reno").is_ok();
            }
        }
        true
    }
}

/// Decides the switches of one connection. Times count from its beginning.
#[derive(Debug, Default)]
pub(crate) struct CongestionChoice {
    is_reno: bool,
    switched_at: Duration,
    /// Since when the kernel's congestion control holds bytes back, although it should not.
    held_since: Option<Duration>,
    bbr_stays_until: Duration,
}

impl CongestionChoice {
    /// `baseline` is the round trip without our own queue, as the windows see it.
    pub(crate) fn next(
        &mut self,
        now: Duration,
        state: &TcpState,
        baseline: Duration,
    ) -> Option<Switch> {
        let smallest = state.round_trip_min;
        let is_outdated = baseline > smallest * 3 / 2 + QUEUE_TARGET / 2;
        // The windows cannot find the longer route while BBR is what limits the connection.
        let may_be_outdated = is_outdated || state.round_trip > smallest * 2 + QUEUE_TARGET / 2;
        let is_held = may_be_outdated && state.unsent_bytes >= 2 * state.segment_bytes;
        self.held_since = is_held.then(|| self.held_since.unwrap_or(now));
        let held_for = self.held_since.map_or(Duration::ZERO, |since| now - since);
        let age = now - self.switched_at;
        let switch = if self.is_reno {
            // On a route that loses packets, Reno is too slow.
            let patience = RENO_PATIENCE + state.round_trip * RENO_ROUND_TRIPS;
            (held_for > patience || age > patience && !is_outdated).then_some(Switch::ToBbr)
        } else if held_for > state.round_trip + BBR_PATIENCE && now >= self.bbr_stays_until {
            Some(Switch::ToReno)
        } else {
            // Restart BBR only if there is a queue. Otherwise the router's buffer may be too short for our windows to
            // see a queue, and only BBR limits the rate.
            let has_queue = state.round_trip > smallest + QUEUE_TARGET / 2;
            (has_queue && !is_outdated && age > BBR_RESTART_AFTER).then_some(Switch::RestartBbr)
        }?;
        self.is_reno = switch == Switch::ToReno;
        self.switched_at = now;
        self.held_since = None;
        if switch == Switch::ToBbr {
            self.bbr_stays_until = now + BBR_STAY;
        }
        Some(switch)
    }

    /// The connection has a congestion control that we have not chosen, and keeps it.
    pub(crate) const fn leave_alone(&mut self) {
        self.is_reno = false;
        self.bbr_stays_until = Duration::MAX;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// The switches in 20 seconds, with their second, of a connection whose smallest round trip is 10 ms.
    fn switches(
        round_trip_ms: u32,
        baseline_ms: u32,
        is_held: impl Fn(bool) -> bool,
    ) -> Vec<(u64, Switch)> {
        let mut choice = CongestionChoice::default();
        let step = |now: Duration| {
            let mut state = TcpState::default();
            state.round_trip = MS * round_trip_ms;
            state.round_trip_min = MS * 10;
            state.segment_bytes = 1_448;
            state.unsent_bytes = usize::from(is_held(choice.is_reno)) * 10_000;
            Some((now.as_secs(), choice.next(now, &state, MS * baseline_ms)?))
        };
        (0..2_000)
            .map(|tick| MS * 10 * tick)
            .filter_map(step)
            .collect()
    }

    #[test]
    fn bbr_is_restarted_only_while_there_is_a_queue() {
        let restarts = [7, 14].map(|second| (second, Switch::RestartBbr));
        assert_eq!(switches(35, 10, |_| false), restarts);
        assert_eq!(switches(12, 10, |_| true), []);
    }

    /// Each restart gave BBR the round trip of the former route again, so a connection crawled for five minutes.
    #[test]
    fn reno_stands_in_on_a_longer_route() {
        assert_eq!(switches(45, 40, |is_reno| !is_reno), [(0, Switch::ToReno)]);
    }

    #[test]
    fn bbr_returns_if_reno_is_slow_or_the_route_is_the_same() {
        let there_and_back = [(0, Switch::ToReno), (1, Switch::ToBbr)];
        assert_eq!(switches(45, 40, |_| true), there_and_back);
        assert_eq!(switches(45, 10, |is_reno| !is_reno)[..2], there_and_back);
    }
}
