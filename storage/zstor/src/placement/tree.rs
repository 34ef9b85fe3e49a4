//! Counts shards per location, node and backend, and computes whether a partial placement can still be completed.
//!
//! A stripe survives the loss of any `L` domains if the `L` largest shard counts sum to at most `m`. That sum equals
//! the minimum over integers `t` of `L * t + sum of max(0, count - t)`. So the rule holds exactly if there is a
//! threshold `t` for which all shards above `t` per domain fit into the budget `m - L * t`. With fixed thresholds for
//! locations and nodes, the next shard in a domain costs nothing up to the threshold and one unit of the budget above
//! it. Taking the cheapest shards first is therefore optimal, and four sums tell whether a placement can be completed.
//!
//! Backends on one disk count as one backend here, which has the id of that disk.

use super::capacity::DiskShares;
use super::disks::{self, SizedBackend};
use super::fill::{Fill, rounded};
use super::volume_policy::VolumePolicy;
use crate::id::{BackendId, LocationName, NodeName};
use crate::policy::Geometry;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A disk that is fuller than another by this many millionths is passed over. Rebalancing would otherwise move its
/// shards later, perhaps between locations.
const FULLER_BY: u128 = 40_000;

/// Requirements on a placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rules {
    /// Number of locations that may be lost.
    pub(super) locations: usize,
    /// Number of nodes that may be lost.
    pub(super) nodes: usize,
    /// Maximum number of shards on one backend.
    pub(super) per_backend: usize,
}

/// A threshold `t` for locations and one for nodes, with the resulting budgets.
#[derive(Debug, Clone, Copy)]
pub(super) struct Thresholds {
    pub(super) location_free: usize,
    pub(super) location_budget: usize,
    pub(super) node_free: usize,
    pub(super) node_budget: usize,
}

impl Thresholds {
    /// All thresholds under which a stripe of `total` shards survives the loss of so many locations and nodes.
    pub(super) fn all(
        total: usize,
        parity: usize,
        (locations, nodes): (usize, usize),
    ) -> Vec<Self> {
        let free = |losable: usize| match losable {
            0 => vec![(total, 0)],
            // A lower threshold would allow nothing more.
            1 => vec![(parity, 0)],
            _ => (0..=parity / losable)
                .map(|t| (t, parity - losable * t))
                .collect(),
        };
        let mut all = Vec::new();
        for (location_free, location_budget) in free(locations) {
            for (node_free, node_budget) in free(nodes) {
                all.push(Self {
                    location_free,
                    location_budget,
                    node_free,
                    node_budget,
                });
            }
        }
        all
    }

    /// The most shards in one location, and on one node.
    pub(super) fn most(&self) -> (f64, f64) {
        (
            (self.location_free + self.location_budget) as f64,
            (self.node_free + self.node_budget) as f64,
        )
    }
}

#[derive(Debug, Clone)]
pub(super) struct BackendSlots {
    pub(super) id: BackendId,
    capacity_bytes: u64,
    free_bytes: u64,
    /// The fewest and the most shards that the capacity model gives the backend, its node and its location.
    wanted: [(usize, usize); 3],
    /// Number of shards on the backend.
    pub(super) count: usize,
    /// Maximum number of shards that it can hold.
    pub(super) max: usize,
    /// Index of its node and location.
    node: usize,
    location: usize,
}

impl BackendSlots {
    /// The free part of the capacity, in millionths.
    fn emptiness(&self) -> u128 {
        u128::from(self.free_bytes) * 1_000_000 / u128::from(self.capacity_bytes.max(1))
    }
}

/// All backends with their shard counts, sorted by location, node and id.
#[derive(Debug, Clone)]
pub(super) struct Tree {
    pub(super) parity: usize,
    pub(super) total: usize,
    shard_bytes: u64,
    pub(super) backends: Vec<BackendSlots>,
    /// Location of each node.
    node_location: Vec<usize>,
    locations: usize,
}

impl Tree {
    /// A tree without shards. Every candidate has space for its free bytes and for the `held` shards that it stores
    /// already.
    pub(super) fn new(
        geometry: Geometry,
        shard_bytes: u64,
        candidates: &[SizedBackend],
        held: impl Fn(BackendId) -> usize,
    ) -> Self {
        let total = geometry.total();
        let sorted = disks::merge(candidates, shard_bytes);
        let mut tree = Self {
            parity: geometry.parity(),
            total,
            shard_bytes,
            backends: Vec::with_capacity(sorted.len()),
            node_location: Vec::new(),
            locations: 0,
        };
        let mut last: Option<(&LocationName, &NodeName)> = None;
        for &SizedBackend {
            ref location,
            ref node,
            disk: id,
            capacity_bytes,
            free_bytes,
            ..
        } in &sorted
        {
            if last.is_none_or(|(known, _)| known != location) {
                tree.locations += 1;
            }
            if last != Some((location, node)) {
                tree.node_location.push(tree.locations - 1);
            }
            last = Some((location, node));
            let slots = free_bytes.checked_div(shard_bytes).unwrap_or(u64::MAX);
            let slots = usize::try_from(slots).map_or(total, |slots| slots.min(total));
            tree.backends.push(BackendSlots {
                id,
                capacity_bytes,
                free_bytes,
                wanted: [(0, 1), (0, total), (0, total)],
                count: 0,
                max: (slots + held(id)).min(total),
                node: tree.node_location.len() - 1,
                location: tree.locations - 1,
            });
        }
        tree
    }

    /// Index of a backend.
    pub(super) fn find(&self, id: BackendId) -> Option<usize> {
        self.backends.iter().position(|backend| backend.id == id)
    }

    /// All thresholds under which these rules can hold.
    pub(super) fn thresholds(&self, rules: &Rules) -> Vec<Thresholds> {
        Thresholds::all(self.total, self.parity, (rules.locations, rules.nodes))
    }

    /// Makes new shards follow the capacity model, and lets `rules` allow that. Stripes that are below policy or have
    /// another geometry are spread as far as possible instead.
    pub(super) fn follow_shares(
        &mut self,
        policy: &VolumePolicy,
        geometry: Geometry,
        candidates: &[SizedBackend],
        rules: &mut Rules,
    ) {
        if geometry != policy.geometry
            || (rules.locations, rules.nodes) != super::choose::asked(policy)
        {
            return;
        }
        let model = DiskShares::of(policy, candidates);
        let Some(Fill { shares, .. }) = model.for_stripe(self.shard_bytes) else {
            return;
        };
        let mut nodes = vec![0.0; self.node_location.len()];
        let mut locations = vec![0.0; self.locations];
        for (backend, share) in self.backends.iter().zip(&shares) {
            nodes[backend.node] += share;
            locations[backend.location] += share;
        }
        let nodes = wanted_counts(&nodes, rules.nodes, self.total);
        let locations = wanted_counts(&locations, rules.locations, self.total);
        for (backend, share) in self.backends.iter_mut().zip(shares) {
            backend.wanted = [
                rounded(share),
                nodes[backend.node],
                locations[backend.location],
            ];
            rules.per_backend = rules
                .per_backend
                .max(backend.wanted[0].1.min(model.highest_limit()));
        }
    }

    /// Whether `left` more shards can be placed so that the rules hold for one of the thresholds.
    pub(super) fn completable(&self, per_backend: usize, all: &[Thresholds], left: usize) -> bool {
        if self
            .backends
            .iter()
            .any(|backend| backend.count > per_backend)
        {
            return false;
        }
        let mut nodes = vec![(0, 0); self.node_location.len()];
        let mut locations = vec![(0, 0); self.locations];
        for backend in &self.backends {
            let room = per_backend.min(backend.max).saturating_sub(backend.count);
            for (count, more) in [&mut nodes[backend.node], &mut locations[backend.location]] {
                *count += backend.count;
                *more += room;
            }
        }
        all.iter()
            .any(|choice| self.completable_with(choice, &nodes, &locations, left))
    }

    /// `nodes` and `locations` give the number of shards in each domain, and the number that still fit.
    fn completable_with(
        &self,
        choice: &Thresholds,
        nodes: &[(usize, usize)],
        locations: &[(usize, usize)],
        left: usize,
    ) -> bool {
        let mut node_spent = 0;
        // Shards that fit into each location within the thresholds of its nodes.
        let mut node_free = vec![0; self.locations];
        for (index, (count, room)) in nodes.iter().enumerate() {
            node_spent += count.saturating_sub(choice.node_free);
            node_free[self.node_location[index]] +=
                choice.node_free.saturating_sub(*count).min(*room);
        }
        let mut location_spent = 0;
        // Numbers of shards that need no budget, the location budget, the node budget, or both.
        let mut nothing = 0;
        let mut location_only = 0;
        let mut node_only = 0;
        let mut both = 0;
        for ((count, room), node_free) in locations.iter().zip(node_free) {
            location_spent += count.saturating_sub(choice.location_free);
            let location_free = choice.location_free.saturating_sub(*count).min(*room);
            nothing += location_free.min(node_free);
            location_only += node_free.saturating_sub(location_free);
            node_only += location_free.saturating_sub(node_free);
            both += room - location_free.max(node_free);
        }
        let (Some(location_left), Some(node_left)) = (
            choice.location_budget.checked_sub(location_spent),
            choice.node_budget.checked_sub(node_spent),
        ) else {
            return false;
        };
        let location_only = location_only.min(location_left);
        let node_only = node_only.min(node_left);
        let both = both
            .min(location_left - location_only)
            .min(node_left - node_only);
        nothing + location_only + node_only + both >= left
    }

    /// Places `count` more shards, and returns their disks. These take turns by location and node, so that the data
    /// shards are spread too. Panics if the rules cannot hold: check [`Tree::completable`] first.
    pub(super) fn add_shards(&mut self, rules: &Rules, count: usize) -> Vec<BackendId> {
        let thresholds = self.thresholds(rules);
        let mut before = self.clone();
        let mut chosen = Vec::from_iter(
            (0..count).map(|placed| self.add_best(rules, &thresholds, count - placed)),
        );
        for next in 0..count {
            chosen[next..].sort_by_cached_key(|index| {
                let backend = &before.backends[*index];
                (before.load(*index), Reverse(backend.free_bytes), backend.id)
            });
            before.keep(chosen[next]);
        }
        chosen
            .iter()
            .map(|index| self.backends[*index].id)
            .collect()
    }

    /// Adds a shard to the best backend such that `left - 1` more can still be placed. The shares decide first, then
    /// the fewest shards in the location and on the node, then the emptier backend.
    fn add_best(&mut self, rules: &Rules, all: &[Thresholds], left: usize) -> usize {
        let per_backend = rules.per_backend;
        let mut nodes = vec![0_usize; self.node_location.len()];
        let mut locations = vec![0_usize; self.locations];
        for backend in &self.backends {
            nodes[backend.node] += backend.count;
            locations[backend.location] += backend.count;
        }
        let mut order: Vec<usize> = (0..self.backends.len())
            .filter(|index| {
                let backend = &self.backends[*index];
                backend.count < per_backend.min(backend.max)
            })
            .collect();
        // The capacity model gives each backend, node and location a minimum and a maximum of shards. Prefer a backend
        // where one more shard exceeds no maximum, and among those a backend where a minimum is not reached yet.
        let fit = |backend: &BackendSlots| {
            let counts = [
                backend.count,
                nodes[backend.node],
                locations[backend.location],
            ];
            let excess = [0, 1, 2].map(|level| match counts[level] < backend.wanted[level].1 {
                true => 0,
                false => counts[level] + 1,
            });
            (
                excess,
                [0, 1, 2].map(|level| counts[level] >= backend.wanted[level].0),
            )
        };
        let open = order.iter().map(|index| &self.backends[*index]);
        let emptiest = open.min_by_key(|backend| (fit(backend), Reverse(backend.emptiness())));
        let emptiest = emptiest.map_or(0, BackendSlots::emptiness);
        order.sort_by_cached_key(|index| {
            let backend = &self.backends[*index];
            let has_location_share = backend.wanted[2].1 < self.total;
            (
                fit(backend),
                has_location_share && backend.emptiness() + FULLER_BY < emptiest,
                locations[backend.location],
                nodes[backend.node],
                Reverse((backend.emptiness(), backend.free_bytes)),
                backend.id,
            )
        });
        let mut tried = vec![false; self.node_location.len()];
        for index in order {
            // Whether a placement can be completed is the same for all backends of one node.
            if std::mem::replace(&mut tried[self.backends[index].node], true) {
                continue;
            }
            self.backends[index].count += 1;
            if self.completable(per_backend, all, left - 1) {
                let backend = &mut self.backends[index];
                backend.free_bytes = backend.free_bytes.saturating_sub(self.shard_bytes);
                return index;
            }
            self.backends[index].count -= 1;
        }
        unreachable!("completable said that {left} shards can be placed")
    }

    /// Adds a shard that the backend stores already, so that it takes no free space.
    pub(super) fn keep(&mut self, index: usize) {
        self.backends[index].count += 1;
    }

    /// Reverts [`Self::keep`].
    pub(super) fn unkeep(&mut self, index: usize) {
        self.backends[index].count -= 1;
    }

    /// Numbers of shards in the backend's location, on its node, and on the backend itself.
    pub(super) fn load(&self, index: usize) -> (usize, usize, usize) {
        let of = &self.backends[index];
        let sum = |same: &dyn Fn(&BackendSlots) -> bool| {
            self.backends
                .iter()
                .filter(|other| same(other))
                .map(|other| other.count)
                .sum()
        };
        (
            sum(&|other| other.location == of.location),
            sum(&|other| other.node == of.node),
            of.count,
        )
    }

    /// The strictest rules, up to the given ones, under which `left` more shards can be placed.
    pub(super) fn strictest(&self, locations: usize, nodes: usize, left: usize) -> Option<Rules> {
        // No stripe survives the loss of more domains than it has parity shards.
        let locations = locations.min(self.parity);
        let nodes = nodes.min(self.parity);
        for locations in (0..=locations).rev() {
            for nodes in (0..=nodes).rev() {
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
            }
        }
        None
    }

    /// Describes the backends that can take shards, as text.
    pub(super) fn describe(&self, candidates: &[SizedBackend], shard_bytes: u64) -> String {
        let mut lines = BTreeMap::<&LocationName, (BTreeMap<&NodeName, ()>, usize, usize)>::new();
        for candidate in candidates {
            let (nodes, usable, full) = lines.entry(&candidate.location).or_default();
            if candidate.free_bytes >= shard_bytes {
                nodes.insert(&candidate.node, ());
                *usable += 1;
            } else {
                *full += 1;
            }
        }
        if lines.is_empty() {
            return "no backend is usable".into();
        }
        let line = |(location, (nodes, usable, full)): (_, (BTreeMap<_, ()>, usize, usize))| {
            let full = if full == 0 {
                String::new()
            } else {
                format!(", {full} full or not answering")
            };
            format!(
                "{location}: {} on {}{full}",
                plural(usable, "backend"),
                plural(nodes.len(), "node")
            )
        };
        format!(
            "usable are {}",
            lines.into_iter().map(line).collect::<Vec<_>>().join("; ")
        )
    }
}

/// The fewest and the most shards for nodes or locations with these shares, of which `losable` may be lost.
fn wanted_counts(shares: &[f64], losable: usize, total: usize) -> Vec<(usize, usize)> {
    if losable == 0 {
        // Such domains do not limit what fits, so shards are spread evenly over them.
        return vec![(0, total); shares.len()];
    }
    let mut counts = Vec::from_iter(shares.iter().copied().map(rounded));
    if losable > 1 {
        // The largest domains share a budget. A stripe that left it unused would take too much from the small ones.
        let most = counts.iter().map(|count| count.1).max().unwrap_or(0);
        let mut large = Vec::from_iter(
            (0..shares.len()).filter(|at| most > 1 && counts[*at] == (most - 1, most)),
        );
        large.sort_by(|a, b| shares[*b].total_cmp(&shares[*a]));
        large.truncate(rounded(large.iter().map(|at| shares[*at].fract()).sum()).0);
        large.into_iter().for_each(|at| counts[at].0 = most);
    }
    counts
}

/// `1 node`, `2 nodes`.
pub(super) fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
