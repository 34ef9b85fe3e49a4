//! Pre-vote (D. Ongaro, "Consensus: Bridging Theory and Practice", 9.6): a candidate first asks the other voters
//! whether they would vote for it.
//!
//! Asking for votes deposes the current leader. A node that is cut off, or that gets no processor time to receive
//! messages, would ask whenever it hears nothing. On an overloaded machine, leaders would replace each other endlessly.
//! So a node asks for votes only if a majority of the voters hears no leader either.
//!
//! A voter grants its pre-vote to one candidate at a time. The grant lasts one second, or longer on slow links, and is
//! kept in memory only. It prevents two candidates from disturbing each other; safety depends on votes alone.

use crate::raft::LogId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// A node denies a pre-vote if it heard a leader within this time. The time is openraft's leader lease (450 ms) plus
/// the delay of a message.
pub(crate) const LEASE_OVER_AFTER: Duration = Duration::from_millis(500);
/// Lifetime of a grant. Until it expires, the node neither grants another pre-vote nor asks for one itself.
const GRANT_LIFE: Duration = Duration::from_secs(1);

/// Pre-vote request of a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreVoteRequest {
    /// Last log entry of the candidate.
    pub(crate) last: Option<LogId>,
}

/// Reply to a pre-vote request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PreVoteReply {
    /// The node would vote for the candidate.
    Granted,
    /// The node hears a leader, has a longer log, or has granted the pre-vote to another node.
    Denied,
    /// The node leads, and a majority hears it.
    Leading,
}

/// What a voter knows about itself when it gets a pre-vote request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VoterState {
    /// Whether the voter is the leader and a majority has replied to it recently.
    pub(crate) leads: bool,
    /// How long there has been no leader, as far as the voter knows.
    pub(crate) silence: Duration,
    /// The last entry in the voter's log.
    pub(crate) last: Option<LogId>,
    /// The time that a slow link to the leader adds to [`LEASE_OVER_AFTER`] and to the life of a grant.
    pub(crate) allowance: Duration,
}

/// The node to which a voter has granted its pre-vote, and when the grant expires. A candidate grants its pre-vote to
/// itself.
#[derive(Debug, Default)]
pub(crate) struct PreVoteGrant(Option<(u64, Instant)>);

impl PreVoteGrant {
    /// The holder of the grant, unless it has expired.
    pub(crate) fn holder(&self, now: Instant) -> Option<u64> {
        let (to, until) = self.0?;
        (now < until).then_some(to)
    }

    /// Whether the newest grant went to `node`, even if it has expired.
    pub(crate) fn was_given_to(&self, node: u64) -> bool {
        self.0.is_some_and(|(to, _)| to == node)
    }

    /// Makes the grant expire [`GRANT_LIFE`] after `start`.
    pub(crate) fn count_from(&mut self, start: Instant) {
        self.0 = self.0.map(|(to, _)| (to, start + GRANT_LIFE));
    }

    /// Ends the grant early, so that another candidate can get the pre-vote.
    pub(crate) fn release(&mut self) {
        self.0 = None;
    }

    /// Grants the pre-vote to `to` unless another node holds the grant, and returns whether `to` holds it now. If two
    /// candidates ask each other, the candidate with the lower id wins.
    pub(crate) fn give(&mut self, own: u64, to: u64, now: Instant) -> bool {
        let holder = self.holder(now);
        if holder.is_none_or(|holder| holder == own && to < own) {
            self.0 = Some((to, now + GRANT_LIFE));
        }
        self.holder(now) == Some(to)
    }
}

/// Decides how node `own` replies to the pre-vote request of candidate `from`, and updates the grant.
pub(crate) fn reply(
    voter_state: &VoterState,
    grant: &mut PreVoteGrant,
    (own, from): (u64, u64),
    request: PreVoteRequest,
    now: Instant,
) -> PreVoteReply {
    if voter_state.leads {
        return PreVoteReply::Leading;
    }
    let would = voter_state.silence >= LEASE_OVER_AFTER + voter_state.allowance
        && request.last >= voter_state.last;
    if would && grant.give(own, from, now) {
        grant.count_from(now + voter_state.allowance);
        PreVoteReply::Granted
    } else {
        PreVoteReply::Denied
    }
}

/// Whether the nodes in `yes` are a majority of every set of voters. There are two sets during a change of the
/// membership.
pub(crate) fn is_majority(configs: &[BTreeSet<u64>], yes: &BTreeSet<u64>) -> bool {
    let most = |voters: &BTreeSet<u64>| voters.intersection(yes).count() * 2 > voters.len();
    !configs.is_empty() && configs.iter().all(most)
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn log(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(term, 1), index))
    }

    fn quiet(last: Option<LogId>) -> VoterState {
        VoterState {
            leads: false,
            silence: LEASE_OVER_AFTER,
            last,
            allowance: Duration::ZERO,
        }
    }

    #[test]
    fn only_who_hears_no_leader_and_has_no_more_gives_its_word() {
        let now = Instant::now();
        let ask = |voter_state: VoterState, last| {
            let mut grant = PreVoteGrant::default();
            reply(
                &voter_state,
                &mut grant,
                (3, 1),
                PreVoteRequest { last },
                now,
            )
        };
        assert_eq!(ask(quiet(log(2, 7)), log(2, 7)), PreVoteReply::Granted);
        assert_eq!(ask(quiet(log(2, 7)), log(3, 5)), PreVoteReply::Granted);
        assert_eq!(ask(quiet(None), None), PreVoteReply::Granted);
        assert_eq!(ask(quiet(log(2, 7)), log(2, 6)), PreVoteReply::Denied);
        let hears = VoterState {
            silence: LEASE_OVER_AFTER - Duration::from_millis(1),
            ..quiet(None)
        };
        assert_eq!(ask(hears, log(9, 9)), PreVoteReply::Denied);
        let distant = VoterState {
            allowance: Duration::from_secs(3),
            ..quiet(None)
        };
        assert_eq!(ask(distant, log(9, 9)), PreVoteReply::Denied);
        let leads = VoterState {
            leads: true,
            ..quiet(None)
        };
        assert_eq!(ask(leads, log(9, 9)), PreVoteReply::Leading);
    }

    #[test]
    fn a_word_is_given_to_one_at_a_time_and_of_two_that_ask_each_other_one_gets_it() {
        let now = Instant::now();
        let mut grant = PreVoteGrant::default();
        assert!(grant.give(3, 1, now) && grant.give(3, 1, now));
        assert!(!grant.give(3, 2, now), "node 1 holds the grant");
        assert!(!grant.give(3, 3, now), "nor may it be a candidate itself");
        assert!(grant.give(3, 2, now + GRANT_LIFE));
        // Nodes 1 and 2 are candidates and ask each other.
        let mut first = PreVoteGrant::default();
        let mut second = PreVoteGrant::default();
        assert!(first.give(1, 1, now) && second.give(2, 2, now));
        assert!(!first.give(1, 2, now) && second.give(2, 1, now));
        assert_eq!(second.holder(now), Some(1));
        second.release();
        assert_eq!(second.holder(now), None);
    }

    #[test]
    fn while_voters_change_most_of_the_old_and_of_the_new_are_needed() {
        let old = BTreeSet::from([1, 2, 3]);
        let new = BTreeSet::from([3, 4, 5]);
        let yes = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        assert!(is_majority(std::slice::from_ref(&old), &yes(&[1, 2])));
        assert!(!is_majority(std::slice::from_ref(&old), &yes(&[1, 4, 5])));
        let joint = [old, new];
        assert!(!is_majority(&joint, &yes(&[1, 2])));
        assert!(is_majority(&joint, &yes(&[1, 3, 4])));
        assert!(!is_majority(&[], &yes(&[1])));
    }
}
