//! Decides whether the backends that could not be read may hide the newest state of a volume. It does no I/O.

use super::{RecoveryPlan, VolumePlan};
use qsfs_proto::api::{Backend, Verdict};
use qsfs_zstor::policy::Policy;
use std::collections::BTreeSet;

/// Whether a whole stripe can lie on these backends. A single shard elsewhere would show that the stripe exists.
fn can_hide_stripe(unread: &[&Backend], policy: Policy) -> bool {
    // The shards of a lost backend were rebuilt elsewhere.
    let unread: Vec<_> = unread
        .iter()
        .filter(|backend| backend.verdict != Verdict::Lost)
        .collect();
    let locations: BTreeSet<_> = unread.iter().map(|backend| &backend.location).collect();
    let nodes: BTreeSet<_> = unread
        .iter()
        .map(|backend| (&backend.location, &backend.node))
        .collect();
    unread.len() >= policy.geometry.total()
        && locations.len() > policy.survive_locations as usize
        && nodes.len() > policy.survive_nodes as usize
}

impl RecoveryPlan {
    /// Counts it as a loss if the `unread` backends may have newer journals of a volume than the others. Returns
    /// whether they may.
    #[doc(hidden)]
    pub fn allow_for_unread(
        &mut self,
        unread: &[&Backend],
        policy: Policy,
        planned: &mut VolumePlan,
    ) -> bool {
        let may_hide = can_hide_stripe(unread, policy);
        if may_hide {
            self.is_complete = false;
            planned
                .missing
                .push("whatever is only on the backends that were not read".to_owned());
        }
        may_hide
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use qsfs_proto::api::{BackendAddress, Intent};
    use qsfs_zstor::id::{AgentId, BackendId};

    fn backend_at(location: &str) -> Backend {
        Backend {
            id: BackendId(1),
            agent: AgentId(1),
            location: location.parse().unwrap(),
            node: "nas".parse().unwrap(),
            address: BackendAddress {
                endpoint: String::new(),
                namespace: String::new(),
                password: None,
                tls: true,
            },
            capacity_bytes: 0,
            verdict: Verdict::Up,
            verdict_since_ms: 0,
            intent: Intent::Serve,
        }
    }

    #[test]
    fn only_a_loss_beyond_the_policy_can_hide_a_journal() {
        let hides = |locations: &[&str], survive_locations| {
            let unread: Vec<_> = locations.iter().copied().map(backend_at).collect();
            let policy = Policy {
                geometry: "2+1".parse().unwrap(),
                survive_locations,
                survive_nodes: 0,
            };
            can_hide_stripe(&unread.iter().collect::<Vec<_>>(), policy)
        };
        assert!(!hides(&["ams", "par"], 0));
        assert!(hides(&["ams", "ams", "ams"], 0));
        assert!(!hides(&["ams", "ams", "ams", "ams"], 1));
        assert!(hides(&["ams", "par", "fra"], 1));
    }
}
