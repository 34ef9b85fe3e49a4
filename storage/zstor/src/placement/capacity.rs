//! The capacity model: what fits on a set of disks at a policy, and which share of a stripe each disk takes.
//!
//! Placement, rebuilds, rebalancing, `df`, forecasts and advice all ask [`DiskShares::of`].
//!
//! A large disk is only filled if it takes several shards of a stripe, but such a stripe survives the loss of fewer
//! disks. So each disk has a *limit* of shards, the lowest that wastes next to no space. The limits follow from the
//! capacities and not from the free space, so a new and empty disk does not raise them. Stripes stay below the limits
//! while that costs no space later, and exceed them only when nothing else meets the policy. The number of disks that
//! the owner has demanded caps all of this.

use super::disks::{self, SizedBackend};
use super::fill::{DiskDomains, Fill, rounded, whole_bytes};
use super::losable;
use super::volume_policy::VolumePolicy;
use crate::id::{BackendId, LocationName};
use crate::policy::{Geometry, Policy};
use std::collections::{BTreeMap, BTreeSet};

/// The part of the space that may stay unused for the sake of lower limits.
const WASTE_MAX: f64 = 0.02;
/// Stripes below the limits leave this part of each disk free. A fuller disk would soon delete needed copies.
const RESERVE: f64 = 0.15;

/// What a set of disks gives a policy. Sizes of data are after compression and without parity.
#[derive(Debug, Clone)]
pub struct DiskShares {
    pub(super) policy: VolumePolicy,
    /// Sorted by location, node and disk.
    pub(super) disks: Vec<SizedBackend>,
    domains: DiskDomains,
    /// The fill of the empty disks.
    pub(super) whole: Fill,
    limits: Vec<usize>,
}

impl DiskShares {
    /// Computes the model for these backends. Those on one disk count as one.
    pub fn of(policy: impl Into<VolumePolicy>, backends: &[SizedBackend]) -> Self {
        let policy: &VolumePolicy = &policy.into();
        let disks = disks::merge(backends, 0);
        let domains = DiskDomains::of(&disks, policy);
        let capacities = Vec::from_iter(disks.iter().map(|disk| disk.capacity_bytes as f64));
        let with_limit = |limit| domains.fill(&capacities, &vec![limit; disks.len()]);
        let highest = policy.shards_per_disk_max(policy.geometry);
        let most = with_limit(highest);
        let whole = (1..highest)
            .map(with_limit)
            .find(|fill| fill.shard_bytes >= most.shard_bytes * (1.0 - WASTE_MAX))
            .unwrap_or(most);
        let limits = whole
            .shares
            .iter()
            .map(|share| rounded(*share).1.max(1))
            .collect();
        Self {
            policy: *policy,
            disks,
            domains,
            whole,
            limits,
        }
    }

    /// The data that the empty disks hold at full policy. It is 0 if they cannot meet the policy.
    pub fn total_bytes(&self) -> u64 {
        self.data_bytes(self.whole.shard_bytes)
    }

    /// The data that still fits at full policy, if no shard is moved.
    pub fn free_bytes(&self) -> u64 {
        self.data_bytes(self.all_stages(self.free()))
    }

    /// The part of [`Self::free_bytes`] that fits within the limits of the disks.
    pub fn free_bytes_within_limits(&self) -> u64 {
        self.data_bytes(self.domains.fill(&self.free(), &self.limits).shard_bytes)
    }

    /// The capacity of the disks that stays empty when the volume is full.
    pub fn unusable_bytes(&self) -> u64 {
        let capacity: f64 = self
            .disks
            .iter()
            .map(|disk| disk.capacity_bytes as f64)
            .sum();
        whole_bytes(capacity - self.whole.shard_bytes * self.policy.geometry.total() as f64)
    }

    /// The number of disks, whichever they are, whose loss all stripes within the limits survive.
    pub fn losable_disks(&self) -> u32 {
        let Policy {
            geometry,
            survive_locations,
            survive_nodes,
        } = *self.policy;
        match self.total_bytes() {
            0 => 0,
            _ => losable(self.limits.iter().copied(), geometry.parity())
                .max(survive_locations)
                .max(survive_nodes),
        }
    }

    /// The highest limit of shards that any disk has.
    pub fn highest_limit(&self) -> usize {
        self.limits.iter().copied().max().unwrap_or(0)
    }

    /// The limit of shards of each disk.
    pub fn limits(&self) -> BTreeMap<BackendId, usize> {
        self.disks
            .iter()
            .map(|disk| disk.disk)
            .zip(self.limits.iter().copied())
            .collect()
    }

    /// The mean number of shards that each location has of a stripe when the volume is full.
    pub fn of_locations(&self) -> BTreeMap<&LocationName, f64> {
        let mut shares = BTreeMap::new();
        for (disk, share) in self.disks.iter().zip(&self.whole.shares) {
            *shares.entry(&disk.location).or_default() += share;
        }
        shares
    }

    /// The disks that lack the space for `more_bytes` of data beyond what fits. A shard that moves from one of them to
    /// any other disk makes room for more data.
    pub fn bottlenecks(&self, more_bytes: u64) -> BTreeSet<BackendId> {
        let free = self.free();
        let fill = self.domains.fill(&free, &self.limits);
        let more_bytes = (more_bytes as f64 / self.policy.geometry.data() as f64).max(1.0);
        let marks = self
            .domains
            .bottlenecks(&free, &self.limits, &fill, more_bytes);
        let marked = self
            .disks
            .iter()
            .zip(marks)
            .filter(|(_, is_marked)| *is_marked);
        marked.map(|(disk, _)| disk.disk).collect()
    }

    /// The fill to which the next stripe belongs. If each disk, node and location gets its share rounded up or down,
    /// the stripe takes no more from [`Self::free_bytes`] than its own size.
    pub(super) fn for_stripe(&self, shard_bytes: u64) -> Option<Fill> {
        let holds_stripe = |fill: &Fill| fill.shard_bytes >= shard_bytes.max(1) as f64;
        // The remainders of several full disks must not add up to a shard.
        let usable = |bytes: f64| {
            if bytes < shard_bytes as f64 {
                0.0
            } else {
                bytes
            }
        };
        let free = Vec::from_iter(self.free().into_iter().map(usable));
        let planned = self.stages(free.clone()).find(holds_stripe)?;
        let above_reserve = |disk: &SizedBackend| {
            usable(disk.free_bytes as f64 - disk.capacity_bytes as f64 * RESERVE)
        };
        let ample = Vec::from_iter(self.disks.iter().map(above_reserve));
        let with_limit = |most: usize| {
            let limits = Vec::from_iter(self.limits.iter().map(|limit| most.min(*limit)));
            self.domains.fill(&ample, &limits)
        };
        let costs_no_space = |first: &Fill| {
            let left = first.leaves(&free);
            // Each disk may lose a byte to rounding in each stage.
            let done = first.shard_bytes + (self.disks.len() * self.policy.geometry.total()) as f64;
            done + self.domains.fill(&left, &self.limits).shard_bytes >= planned.shard_bytes
                && done + self.all_stages(left) >= self.all_stages(free.clone())
        };
        let safer = (1..self.highest_limit())
            .map(with_limit)
            .filter(holds_stripe)
            .find(costs_no_space);
        Some(safer.unwrap_or(planned))
    }

    /// The fills that use up the free space one after the other: first within the limits, then ever further beyond.
    fn stages(&self, mut free: Vec<f64>) -> impl Iterator<Item = Fill> {
        (1..=self.policy.shards_per_disk_max(self.policy.geometry)).map(move |least| {
            let limits = Vec::from_iter(self.limits.iter().map(|limit| least.max(*limit)));
            let fill = self.domains.fill(&free, &limits);
            free = fill.leaves(&free);
            fill
        })
    }

    fn all_stages(&self, free: Vec<f64>) -> f64 {
        self.stages(free).map(|fill| fill.shard_bytes).sum()
    }

    fn free(&self) -> Vec<f64> {
        self.disks
            .iter()
            .map(|disk| disk.free_bytes as f64)
            .collect()
    }

    fn data_bytes(&self, shard_bytes: f64) -> u64 {
        whole_bytes(shard_bytes).saturating_mul(self.policy.geometry.data() as u64)
    }
}

/// Bytes per shard that stripes of this geometry can still store on backends with these free bytes, such that every
/// stripe survives the loss of any one backend. This is the most that can be pushed, also below policy. With too few
/// backends for such stripes, only the sum of free bytes counts.
pub fn capacity_per_shard(free_bytes: &[u64], geometry: Geometry) -> u64 {
    let count = free_bytes.len();
    let limit = match geometry.total() <= geometry.parity() * count {
        true => geometry.parity(),
        false => geometry.total(),
    };
    let policy = Policy {
        geometry,
        survive_locations: 0,
        survive_nodes: 0,
    };
    let node = 0..count;
    let bytes = Vec::from_iter(free_bytes.iter().map(|bytes| *bytes as f64));
    whole_bytes(
        DiskDomains::new(vec![vec![node]], &policy)
            .fill(&bytes, &vec![limit; count])
            .shard_bytes,
    )
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn fits(free: &[u64], geometry: Geometry, room: u64) -> bool {
        let most = room * geometry.parity() as u64;
        let given: u64 = free.iter().map(|bytes| (*bytes).min(most)).sum();
        given >= room * geometry.total() as u64
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

        #[test]
        fn it_is_the_greatest_that_fits(
            free in proptest::collection::vec(0_u64..200, 0..12),
            k in 1_u32..6,
            m in 1_u32..5,
        ) {
            let geometry = Geometry::new(k, m).unwrap();
            let room = capacity_per_shard(&free, geometry);
            if geometry.total() > geometry.parity() * free.len() {
                prop_assert_eq!(room, free.iter().sum::<u64>() / geometry.total() as u64);
            } else {
                let naive = (0..=2400).rev().find(|room| fits(&free, geometry, *room));
                prop_assert_eq!(Some(room), naive);
            }
        }
    }

    #[test]
    fn one_backend_cannot_take_more_of_a_stripe_than_may_be_lost() {
        let geometry = Geometry::new(2, 1).unwrap();
        assert_eq!(capacity_per_shard(&[100, 100, 7], geometry), 7);
        assert_eq!(capacity_per_shard(&[100, 100, 7, 50], geometry), 57);
        assert_eq!(capacity_per_shard(&[], geometry), 0);
        let doubled = Geometry::new(2, 2).unwrap();
        assert_eq!(capacity_per_shard(&[100, 100, 0, 0], doubled), 50);
    }
}
