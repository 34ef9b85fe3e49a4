//! Metadata nodes and their quorum.

use qsfs_zstor::id::{LocationName, MetadId, NodeName};
use serde::{Deserialize, Serialize};

/// A metadata node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Raft id.
    pub id: MetadId,
    /// Name, such as `m1`.
    pub name: NodeName,
    /// The location in which the node runs.
    pub location: LocationName,
    /// The `host:port` at which others reach the node.
    pub address: String,
    /// Whether it votes; otherwise it is a learner.
    pub voter: bool,
    /// Whether it answered the leader recently.
    pub healthy: bool,
    /// Whether it is the leader.
    pub leader: bool,
}

/// The voters that removing a metad node would leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VotersLeft {
    /// All remaining voters.
    pub voters: usize,
    /// Remaining voters that answer.
    pub answering: usize,
}

impl VotersLeft {
    /// Counts the voters without the member `removed`.
    pub fn without(members: &[Member], removed: MetadId) -> Self {
        let left = members.iter().filter(|m| m.voter && m.id != removed);
        Self {
            voters: left.clone().count(),
            answering: left.filter(|member| member.healthy).count(),
        }
    }

    /// Number of voters that must answer for the cluster to work.
    pub fn majority(self) -> usize {
        self.voters / 2 + 1
    }

    /// Whether a majority answers.
    pub fn have_quorum(self) -> bool {
        self.answering >= self.majority()
    }

    /// Number of further voters that may fail before the majority is lost.
    pub fn spare(self) -> usize {
        self.answering.saturating_sub(self.majority())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn members(healthy: &[bool], learners: usize) -> Vec<Member> {
        let all = healthy.iter().map(|healthy| (*healthy, true));
        let all = all.chain(std::iter::repeat_n((true, false), learners));
        let member = |(id, (healthy, voter)): (u64, (bool, bool))| Member {
            id: MetadId(id),
            name: format!("m{id}").parse().unwrap(),
            location: "ams".parse().unwrap(),
            address: "h:1".into(),
            voter,
            healthy,
            leader: id == 1,
        };
        (1..).zip(all).map(member).collect()
    }

    #[test]
    fn removal_of_a_healthy_member_counts_silent_voters() {
        let left = |healthy: &[bool], learners, removed| {
            let left = VotersLeft::without(&members(healthy, learners), MetadId(removed));
            (left.have_quorum(), left.spare())
        };
        let up = true;
        let down = false;
        assert_eq!(left(&[up, up, up], 0, 2), (true, 0));
        assert_eq!(left(&[up, up, down], 0, 3), (true, 0));
        assert_eq!(left(&[up, up, down], 0, 2), (false, 0));
        assert_eq!(left(&[up; 5], 0, 2), (true, 1));
        assert_eq!(left(&[up, up, up, up, down], 0, 2), (true, 0));
        assert_eq!(left(&[up, up, up, down, down], 0, 2), (false, 0));
        // A learner does not vote.
        assert_eq!(left(&[up, up, down], 1, 2), (false, 0));
        assert_eq!(left(&[up], 0, 1), (false, 0));
    }
}
