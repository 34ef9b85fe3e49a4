//! What may still fail before a volume can no longer be mounted and read.
//!
//! The loss budget of a volume only counts shards. It is lowered here by the metadata nodes, which need a majority, by
//! backends that share a disk, and by backends that may not keep what was synced. No record is read: for shared disks
//! that placement ignores, the worst combination of backends is assumed. The result can be too low, but never too high.

#[cfg(test)]
pub(super) mod tests;

use crate::node::peers::node_info::NodeInfo;
use crate::placement::SiteMap;
use crate::state::backends::BackendLoad;
use qsfs_proto::api::{Backend, BackendFacts, Intent, Member, Verdict};
use qsfs_proto::status::{Finding, FindingKind, LossBudget, StatusVerdict};
use qsfs_zstor::id::BackendId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A sentence lists at most so many backends by their ids.
const LISTED_MAX: usize = 4;

/// The facts about the cluster that can lower the loss budget of any volume.
pub(super) struct FailureDomains<'a> {
    /// The backends whose shards count in loss budgets, by the disks below them.
    disks: BTreeMap<String, Vec<&'a Backend>>,
    /// The backends that may not keep what was synced, each with the type of its filesystem.
    unsafe_backends: Vec<(&'a Backend, &'a str)>,
    /// Whether several nodes have all their backends on one disk, as when a cluster is tried out on one machine.
    is_trial: bool,
    /// The voters that answer, each with the disks below its data directory.
    voters: Vec<(&'a Member, &'a [String])>,
    /// Number of all voters.
    voter_count: usize,
}

/// The number of groups that may fail, whichever they are, if `spare` of their members may. It is unlimited if all may.
fn losable(sizes: impl Iterator<Item = usize>, spare: usize) -> u32 {
    let mut sizes: Vec<_> = sizes.collect();
    sizes.sort_unstable_by_key(|size| Reverse(*size));
    let mut lost = 0;
    let too_many = sizes.iter().position(|size| {
        lost += size;
        lost > spare
    });
    too_many.map_or(u32::MAX, saturated)
}

fn saturated(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn distinct<T: Ord>(items: impl Iterator<Item = T>) -> u32 {
    saturated(items.collect::<BTreeSet<_>>().len())
}

/// The name of a disk on its own machine.
fn disk_name(disk: &str) -> &str {
    disk.split_once('/').map_or(disk, |(_, name)| name)
}

/// Names some backends, such as `backends 1, 2` or `8 backends`.
fn named(backends: &[&Backend]) -> String {
    let ids: Vec<_> = backends.iter().map(|one| one.id.to_string()).collect();
    match &ids[..] {
        [id] => format!("backend {id}"),
        _ if ids.len() <= LISTED_MAX => format!("backends {}", ids.join(", ")),
        _ => format!("{} backends", ids.len()),
    }
}

impl<'a> FailureDomains<'a> {
    /// `nodes` has the reports of the `members`, in the same order.
    pub(super) fn new(
        backends: &'a [(Backend, BackendLoad)],
        facts: &'a BTreeMap<BackendId, BackendFacts>,
        members: &'a [Member],
        nodes: &'a [Option<NodeInfo>],
    ) -> Self {
        let in_use = backends.iter().filter(|(backend, load)| {
            backend.intent == Intent::Serve || (backend.intent == Intent::Drain && load.shards > 0)
        });
        let in_use: Vec<_> = in_use.map(|(backend, _)| backend).collect();
        let mut disks = BTreeMap::<_, Vec<_>>::new();
        let mut unsafe_backends = Vec::new();
        let mut healthy_places = BTreeSet::new();
        for &backend in &in_use {
            let Some(facts) = facts.get(&backend.id).filter(|facts| facts.healthy) else {
                continue;
            };
            healthy_places.insert(&facts.disks);
            if matches!(backend.verdict, Verdict::Down | Verdict::Lost) {
                continue;
            }
            // The namespaces of one attached 0-db are in one directory.
            let attached = format!("/0-db at {}", backend.address.endpoint);
            let attached = (!backend.address.tls).then_some(attached);
            for disk in facts.disks.iter().cloned().chain(attached) {
                disks.entry(disk).or_default().push(backend);
            }
            if !facts.unsafe_filesystem.is_empty() {
                unsafe_backends.push((backend, facts.unsafe_filesystem.as_str()));
            }
        }
        let voters = members.iter().zip(nodes);
        let voters = voters.filter(|(member, _)| member.voter && member.healthy);
        let agents = distinct(in_use.iter().map(|backend| backend.agent));
        Self {
            disks,
            unsafe_backends,
            is_trial: agents > 1 && healthy_places.len() == 1,
            voters: voters
                .map(|(member, info)| (member, info.as_ref().map_or(&[][..], |info| &info.disks)))
                .collect(),
            voter_count: members.iter().filter(|member| member.voter).count(),
        }
    }

    /// Keeps one backend of each disk that loss budgets count as one already.
    pub(super) fn without_counted(mut self, sites: &SiteMap) -> Self {
        for sharing in self.disks.values_mut() {
            let mut seen = BTreeSet::new();
            sharing.retain(|backend| seen.insert(sites.disk_of(backend.id)));
        }
        self
    }

    /// Lowers the loss budget of a volume to what may really fail. Also returns a sentence for each reason.
    pub(super) fn apply(&self, mut budget: LossBudget) -> (LossBudget, Vec<String>) {
        let limits = [
            self.limit_by_filesystems(&mut budget),
            self.limit_by_shared_disks(&mut budget),
            self.limit_by_voters(&mut budget),
            self.limit_by_disks_of_voters(&mut budget),
        ];
        (budget, limits.into_iter().flatten().collect())
    }

    /// Lowers the loss budget of a volume to what its files survive, even if the metadata nodes do not.
    pub(super) fn of_files(&self, mut budget: LossBudget) -> LossBudget {
        self.limit_by_filesystems(&mut budget);
        self.limit_by_shared_disks(&mut budget);
        budget
    }

    /// The backends on unsafe filesystems that are a finding. A trial on one machine often runs in `/tmp` or in a
    /// container, and survives no loss of a disk anyway.
    fn distrusted(&self) -> impl Iterator<Item = &(&'a Backend, &'a str)> {
        let all = self.unsafe_backends.iter();
        all.filter(|(_, filesystem)| !self.is_trial || filesystem.starts_with("fuse"))
    }

    /// Counts distrusted backends as failed already.
    fn limit_by_filesystems(&self, budget: &mut LossBudget) -> Option<String> {
        self.unsafe_backends.first()?;
        let filesystems = self
            .unsafe_backends
            .iter()
            .map(|(_, filesystem)| *filesystem);
        let filesystem = Vec::from_iter(filesystems.collect::<BTreeSet<_>>()).join(", ");
        let failed = || self.distrusted().map(|(backend, _)| backend);
        let locations = distinct(failed().map(|backend| &backend.location));
        let nodes = distinct(failed().map(|backend| backend.agent));
        *budget = LossBudget {
            locations: budget.locations.saturating_sub(locations),
            nodes: budget.nodes.saturating_sub(nodes),
            backends: budget.backends.saturating_sub(saturated(failed().count())),
        };
        let backends: Vec<_> = self.unsafe_backends.iter().map(|(one, _)| *one).collect();
        let backends = named(&backends);
        Some(format!(
            "{backends} may not keep what was synced ({filesystem})"
        ))
    }

    fn limit_by_shared_disks(&self, budget: &mut LossBudget) -> Option<String> {
        let (disk, sharing) = self.disks.iter().max_by_key(|(_, all)| all.len())?;
        let spare = budget.backends as usize;
        // Each backend whose disks are unknown may have one of its own.
        let sizes = self.disks.values().map(Vec::len);
        let mut disks = losable(sizes.chain(std::iter::repeat_n(1, spare + 1)), spare);
        // The loss of a disk is no worse than the loss of the node or the location that it is in.
        let mut groups = self.disks.values();
        if groups
            .clone()
            .all(|all| all.iter().all(|one| one.agent == all[0].agent))
        {
            disks = disks.max(budget.nodes);
        }
        if groups.all(|all| all.iter().all(|one| one.location == all[0].location)) {
            disks = disks.max(budget.locations);
        }
        (disks < budget.backends).then(|| {
            budget.backends = disks;
            format!("{} share one disk ({})", named(sharing), disk_name(disk))
        })
    }

    /// The number of voters that may fail. It is `None` without a majority.
    fn spare_voters(&self) -> Option<usize> {
        self.voters.len().checked_sub(self.voter_count / 2 + 1)
    }

    fn limit_by_voters(&self, budget: &mut LossBudget) -> Option<String> {
        let before = *budget;
        let Some(spare) = self.spare_voters() else {
            *budget = LossBudget::default();
            return (*budget != before).then(|| "no majority of the metadata nodes answers".into());
        };
        let mut locations = BTreeMap::<_, usize>::new();
        for (member, _) in &self.voters {
            *locations.entry(&member.location).or_default() += 1;
        }
        budget.nodes = budget.nodes.min(saturated(spare));
        budget.locations = (budget.locations).min(losable(locations.values().copied(), spare));
        let (location, most) = locations.into_iter().max_by_key(|(_, count)| *count)?;
        // Three voters nearly always lower the number of nodes. That needs no sentence while a location may fail.
        let is_shown = budget.locations < before.locations
            || (budget.locations == 0 && budget.nodes < before.nodes);
        is_shown.then(|| match &self.voters[..] {
            [(only, _)] => format!(
                "the only voting metadata node, {} at {location}, must not fail",
                only.name
            ),
            _ if spare > 0 && most > spare => {
                format!("without {location}, the metadata nodes have no majority")
            }
            all => format!(
                "{} of the {} answering metadata nodes are needed for a majority",
                all.len() - spare,
                all.len()
            ),
        })
    }

    /// Counts the voters that fail with the disk of a backend.
    fn limit_by_disks_of_voters(&self, budget: &mut LossBudget) -> Option<String> {
        let voters_on = |disk| {
            let voters = self.voters.iter();
            voters.filter(move |(_, disks)| disks.contains(disk))
        };
        let counts = self.disks.keys().map(|disk| voters_on(disk).count());
        let disks = losable(counts, self.spare_voters()?);
        let all = self.disks.iter();
        let (disk, backends) = all.max_by_key(|(disk, _)| voters_on(*disk).count())?;
        let (voter, _) = voters_on(disk).next()?;
        (disks < budget.backends).then(|| {
            budget.backends = disks;
            format!(
                "metadata node {} shares a disk ({}) with {}",
                voter.name,
                disk_name(disk),
                named(backends)
            )
        })
    }

    /// Reports the backends that may not keep what was synced.
    pub(super) fn find(&self, found: &mut Vec<Finding>) {
        for (backend, filesystem) in self.distrusted() {
            let Backend {
                id, location, node, ..
            } = backend;
            let text = format!(
                "backend {id} on {location}/{node} is on {filesystem}, which may not keep what was synced: a crash \
                 there can lose confirmed data. Add a local disk (`qsfs backend attach`), then run \
                 `qsfs backend drain {id} --apply`"
            );
            found.push(Finding::new(
                FindingKind::BackendFilesystem,
                id,
                StatusVerdict::Warning,
                text,
            ));
        }
    }
}
