//! Decides whether the backends that could not be read may hide the newest state of a volume. It does no I/O.
//!
//! A single shard on a backend that was read shows that a journal exists. So a journal is hidden only if all its shards
//! are on unread backends. The policy does not rule that out, because pushes go on below it while disks are away.

use super::{RecoveryPlan, VolumePlan};
use qsfs_proto::api::{Backend, Verdict};
use qsfs_zstor::policy::Policy;
use std::collections::BTreeSet;

/// The shards of a lost backend were rebuilt elsewhere.
fn is_in_use(backend: &Backend) -> bool {
    backend.verdict != Verdict::Lost
}

/// Whether a stripe that meets this policy can lie on these backends.
pub(crate) fn can_hide_stripe(unread: &[&Backend], policy: Policy) -> bool {
    let unread: Vec<_> = unread.iter().filter(|backend| is_in_use(backend)).collect();
    let locations: BTreeSet<_> = unread.iter().map(|backend| &backend.location).collect();
    let nodes: BTreeSet<_> = unread
        .iter()
        .map(|backend| (&backend.location, &backend.node))
        .collect();
    unread.len() >= policy.geometry.total()
        && locations.len() > policy.survive_locations as usize
        && nodes.len() > policy.survive_nodes as usize
}

/// Whether the writer may have pushed to the `unread` backends alone. Half of the disks can go on without the others,
/// and so can one of two homes. If pushes may wait at home, any location can be that home.
fn can_work_alone(all: &[Backend], unread: &[&Backend], may_wait_at_home: bool) -> bool {
    let is_unread = |backend: &&Backend| unread.iter().any(|other| other.id == backend.id);
    let (unread, read): (Vec<_>, Vec<_>) = all.iter().partition(is_unread);
    let in_use = |some: &[&Backend]| some.iter().filter(|backend| is_in_use(backend)).count();
    // The verdicts do not count here, because a home that was given up for lost may have taken over since.
    let read_locations = BTreeSet::from_iter(read.iter().map(|backend| &backend.location));
    let locations = BTreeSet::from_iter(all.iter().map(|backend| &backend.location));
    let unread_locations = locations.len() - read_locations.len();
    (in_use(&unread) > 0 && in_use(&unread) >= in_use(&read))
        || (unread_locations > 0 && (may_wait_at_home || unread_locations >= read_locations.len()))
}

impl RecoveryPlan {
    /// Counts it as a loss if the `unread` ones among `all` backends may have newer journals of a volume than the
    /// others. Returns whether they may. `may_wait_at_home` says that the volume has ever had `--offsite-within`.
    #[doc(hidden)]
    pub fn allow_for_hidden_pushes(
        &mut self,
        (all, unread): (&[Backend], &[&Backend]),
        policy: Policy,
        may_wait_at_home: bool,
        planned: &mut VolumePlan,
    ) -> bool {
        let may_hide =
            can_hide_stripe(unread, policy) || can_work_alone(all, unread, may_wait_at_home);
        if may_hide {
            self.note_unread(planned);
        }
        may_hide
    }

    pub(crate) fn note_unread(&mut self, planned: &mut VolumePlan) {
        self.is_complete = false;
        planned
            .missing
            .push("whatever is only on the backends that were not read".to_owned());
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
    fn only_a_loss_beyond_the_policy_can_hide_a_stripe_that_meets_it() {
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

    /// A recovery passed over the second home, which had taken over and had the newest files.
    #[test]
    fn half_of_the_homes_or_of_the_disks_may_have_gone_on_alone() {
        // Each word is a location. Its disks were read (r), were not read (u), or were not read and are lost (l).
        for (layout, may_wait_at_home, expected) in [
            ("rr rr", true, false),
            ("rr uu", false, true),
            ("rrrr u", false, true),
            ("rr ll", false, true),
            ("rr ru", true, false),
            ("rr rr uu", false, false),
            ("rr rr uu", true, true),
            ("r r uu", false, true),
            ("rr rr u u", false, true),
            ("ru", false, true),
            ("rl", false, false),
            ("rru", false, false),
        ] {
            let mut all = Vec::new();
            let mut unread = Vec::new();
            for (home, disks) in layout.split(' ').enumerate() {
                for disk in disks.chars() {
                    let mut backend = backend_at(&format!("home{home}"));
                    backend.id = BackendId(all.len().try_into().unwrap());
                    if disk == 'l' {
                        backend.verdict = Verdict::Lost;
                    }
                    unread.extend((disk != 'r').then(|| backend.clone()));
                    all.push(backend);
                }
            }
            let found = can_work_alone(&all, &Vec::from_iter(&unread), may_wait_at_home);
            assert_eq!(found, expected, "{layout}, {may_wait_at_home}");
        }
    }
}
