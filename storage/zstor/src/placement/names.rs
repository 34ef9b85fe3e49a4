//! Journals and checkpoints hold the names of all files, so they are stored to survive one fault more than the policy.
//!
//! Their stripes have a [`names_geometry`], and are placed as if they needed one shard more than they do. A loss that
//! the policy allows then leaves a spare shard. [`names_margin`] tells which further fault a placement survives.

use super::choose::{asked, place};
use super::disks::SizedBackend;
use super::tree::{Rules, Tree};
use super::{Site, survival};
use crate::id::BackendId;
use crate::policy::{Geometry, Policy};
use std::collections::BTreeSet;

/// The further fault that a stripe survives after any loss that its policy allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NamesMargin {
    /// A bad sector may then cost the stripe.
    None,
    /// It survives a bad sector, but its last shards may share a disk although there are other disks. Of disks that
    /// hold several shards, only one may be lost before that.
    Sector,
    /// It also survives a dead disk that is not the last one.
    Disk,
}

/// Returns the geometry of journals and checkpoints: one data shard of the policy becomes parity. A policy of whole
/// copies gets twice as many, so that even the last disk has two. Returns `None` if these are too many shards.
pub fn names_geometry(policy: &Policy) -> Option<Geometry> {
    match policy.geometry.into() {
        (1, parity) => Geometry::new(1, 2 * parity + 1).ok(),
        (data, parity) => Geometry::new(data - 1, parity + 1).ok(),
    }
}

/// Returns the margin of a stripe with its shards on these disks. `cluster` has all disks that are in service.
pub fn names_margin(
    policy: &Policy,
    geometry: Geometry,
    shards: &[BackendId],
    cluster: &[Site],
) -> NamesMargin {
    let site = |id: &BackendId| cluster.iter().find(|site| site.backend == *id).cloned();
    let survives = |geometry, sites: &[Option<Site>], domains: [usize; 3]| {
        let (locations, nodes) = asked(policy);
        let allowed = [locations, nodes, policy.geometry.parity()];
        survival(geometry, sites).is_some_and(|left| {
            let survived = [left.locations, left.nodes, left.backends];
            // Nothing survives the loss of all domains.
            (0..3).all(|kind| {
                survived[kind] as usize >= allowed[kind].min(domains[kind].saturating_sub(1))
            })
        })
    };
    let (data, parity) = geometry.into();
    let all = Vec::from_iter(shards.iter().map(site));
    let has_spare_after = |disks: usize| {
        let domains = [usize::MAX, usize::MAX, disks + 1];
        Geometry::new(data + 1, parity - 1).is_ok_and(|stricter| survives(stricter, &all, domains))
    };
    if !has_spare_after(policy.geometry.parity()) {
        return match has_spare_after(1) {
            true => NamesMargin::Sector,
            false => NamesMargin::None,
        };
    }
    // The spare shard already covers a disk that has only one shard.
    let is_shared = |id: &&BackendId| shards.iter().filter(|other| other == id).count() > 1;
    let may_die = |dead: &BackendId| {
        let left = Vec::from_iter(shards.iter().filter(|id| *id != dead).map(site));
        let others = || cluster.iter().filter(|site| site.backend != *dead);
        let locations = BTreeSet::from_iter(others().map(|site| &site.location));
        let nodes = BTreeSet::from_iter(others().map(|site| (&site.location, &site.node)));
        survives(
            geometry,
            &left,
            [
                locations.len(),
                nodes.len(),
                BTreeSet::from_iter(others()).len(),
            ],
        )
    };
    match shards.iter().filter(is_shared).all(may_die) {
        true => NamesMargin::Disk,
        false => NamesMargin::Sector,
    }
}

/// Chooses backends for a stripe of the [`names_geometry`], whose first shards go to `first`. Returns `None` unless the
/// placement has a margin.
pub fn place_names(
    policy: &Policy,
    shard_bytes: u64,
    candidates: &[SizedBackend],
    first: &[BackendId],
) -> Option<Vec<BackendId>> {
    let geometry = names_geometry(policy)?;
    let keep = Vec::from_iter((0..geometry.total()).map(|shard| first.get(shard).copied()));
    let backends = place(policy, geometry, shard_bytes, candidates, &keep)
        .ok()?
        .backends;
    let cluster = Vec::from_iter(candidates.iter().map(SizedBackend::site));
    let disk_of = |id: &BackendId| Some(candidates.iter().find(|one| one.backend == *id)?.disk);
    let disks = Vec::from_iter(backends.iter().filter_map(disk_of));
    (names_margin(policy, geometry, &disks, &cluster) > NamesMargin::None).then_some(backends)
}

impl Tree {
    /// Returns the strictest rules under which `left` more shards can be placed. For a [`names_geometry`], the tree
    /// sets one parity shard aside if the policy can be met without it.
    pub(super) fn adopt_rules(
        &mut self,
        policy: &Policy,
        geometry: Geometry,
        left: usize,
    ) -> Option<Rules> {
        let (locations, nodes) = asked(policy);
        if names_geometry(policy) == Some(geometry) && locations.max(nodes) < self.parity {
            self.parity -= 1;
            for per_backend in 1..=self.parity {
                let rules = Rules {
                    locations,
                    nodes,
                    per_backend,
                };
                if self.completable(per_backend, &self.thresholds(&rules), left) {
                    return Some(rules);
                }
            }
            self.parity += 1;
        }
        self.strictest(locations, nodes, left)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::placement::disks::of_equal_size;
    use crate::placement::{Candidate, choose, moves, safest_policy};
    use proptest::prelude::*;

    /// Each disk is given by its location, its node and its free bytes.
    fn candidates(disks: &[(u8, u8, u64)]) -> Vec<Candidate> {
        let candidate = |(id, (location, node, free_bytes)): (u64, &(u8, u8, u64))| Candidate {
            backend: BackendId(id),
            location: format!("l{location}").parse().unwrap(),
            node: format!("n{node}").parse().unwrap(),
            free_bytes: *free_bytes,
        };
        (0..).zip(disks).map(candidate).collect()
    }

    /// Tries every set of lost disks that the policy allows, with every further fault.
    fn margin_by_trial(policy: &Policy, shards: &[BackendId], all: &[Candidate]) -> NamesMargin {
        let needed = names_geometry(policy).unwrap().data();
        let left = |lost: u32| shards.iter().filter(|id| lost >> id.0 & 1 == 0).count();
        let mut margin = NamesMargin::Disk;
        for lost in 0..1_u32 << all.len() {
            let disks = || all.iter().filter(|disk| lost >> disk.backend.0 & 1 == 1);
            let locations = BTreeSet::from_iter(disks().map(|disk| &disk.location));
            let nodes = BTreeSet::from_iter(disks().map(|disk| (&disk.location, &disk.node)));
            let others = || all.iter().filter(|disk| lost >> disk.backend.0 & 1 == 0);
            let are_whole_locations = others().all(|disk| !locations.contains(&disk.location));
            let are_whole_nodes =
                others().all(|disk| !nodes.contains(&(&disk.location, &disk.node)));
            let is_promised = disks().count() <= 1
                || (are_whole_locations && locations.len() <= policy.survive_locations as usize)
                || (are_whole_nodes && nodes.len() <= policy.survive_nodes as usize);
            if is_promised && left(lost) <= needed {
                return NamesMargin::None;
            }
            let is_allowed = is_promised || disks().count() <= policy.geometry.parity();
            if is_allowed && left(lost) <= needed {
                margin = NamesMargin::Sector;
            }
            let has_fatal_disk = (0..all.len()).any(|dead| left(lost | 1 << dead) < needed);
            if is_allowed && disks().count() + 1 < all.len() && has_fatal_disk {
                margin = NamesMargin::Sector;
            }
        }
        margin
    }

    proptest! {
        #[test]
        fn names_survive_a_further_fault_wherever_the_policy_fits(
            disks in prop::collection::vec((0..3_u8, 0..3_u8, 100..200_u64), 2..8),
            data in prop_oneof![Just(1), 1..5_u32],
            parity in 1..4_u32,
            (locations, nodes) in (0..4_u32, 0..4_u32),
        ) {
            let all = candidates(&disks);
            let Ok(mut policy) = safest_policy(Geometry::new(data, parity).unwrap(), &all) else {
                return Ok(());
            };
            policy.survive_locations = policy.survive_locations.min(locations);
            policy.survive_nodes = policy.survive_nodes.min(nodes);
            let geometry = names_geometry(&policy).unwrap();
            let cluster = Vec::from_iter(all.iter().map(Candidate::site));
            let of_contents = choose(&policy, policy.geometry, 1, &all, &[]).unwrap().backends;
            for first in [&[][..], &of_contents] {
                let shards = place_names(&policy, 1, &of_equal_size(&all), first).unwrap();
                prop_assert_eq!(margin_by_trial(&policy, &shards, &all), NamesMargin::Disk, "{:?}", shards);
                prop_assert_eq!(names_margin(&policy, geometry, &shards, &cluster), NamesMargin::Disk);
            }
            let anywhere = disks.iter().cycle().map(|disk| BackendId(disk.2 % all.len() as u64));
            let anywhere = Vec::from_iter(anywhere.take(geometry.total()));
            let margin = names_margin(&policy, geometry, &anywhere, &cluster);
            prop_assert_eq!(margin, margin_by_trial(&policy, &anywhere, &all), "{:?}", anywhere);
        }
    }

    #[test]
    fn the_only_disk_of_a_home_gets_two_copies_back() {
        let all = candidates(&[(0, 0, 9), (1, 0, 9), (1, 0, 9), (1, 0, 9)]);
        let policy = safest_policy("1+1".parse().unwrap(), &all).unwrap();
        let current = [None, Some(BackendId(1)), None, Some(BackendId(2))];
        let found = moves(&policy, names_geometry(&policy).unwrap(), 1, &current, &all).unwrap();
        assert_eq!(found.moves, [(0, BackendId(0)), (2, BackendId(0))]);
    }

    #[test]
    fn a_disk_with_room_for_one_copy_gives_no_margin() {
        let all = candidates(&[(0, 0, 1), (0, 0, 9)]);
        let policy = safest_policy("1+1".parse().unwrap(), &all).unwrap();
        assert_eq!(place_names(&policy, 1, &of_equal_size(&all), &[]), None);
    }
}
