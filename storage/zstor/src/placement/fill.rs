//! The arithmetic of the capacity model: how far a set of disks can be filled under limits on the shards of a stripe.
//!
//! All stripes together are like one stripe with shards of `T` bytes. A disk, node or location that may hold `c` shards
//! then *offers* its bytes, but at most `c * T`. The stripes fit if all offers add up to `(k + m) * T`. That sum is
//! concave and piecewise linear in `T`, so Newton's method finds the greatest `T` exactly, in a few steps.

use super::disks::SizedBackend;
use super::tree::Thresholds;
use crate::policy::Policy;
use std::iter::Sum;
use std::ops::{Add, Range};

/// Shares that differ by less than this are equal.
const ROUNDING: f64 = 1e-9;

/// The fewest and the most shards of one stripe that a domain with this share gets.
#[expect(
    clippy::cast_possible_truncation,
    reason = "a share is at most SHARDS_MAX"
)]
pub(super) fn rounded(share: f64) -> (usize, usize) {
    (
        (share + ROUNDING).floor() as usize,
        (share - ROUNDING).ceil() as usize,
    )
}

#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
pub(super) fn whole_bytes(bytes: f64) -> u64 {
    bytes as u64
}

/// An offer of `bytes + shards * T`.
#[derive(Debug, Clone, Copy, Default)]
struct Offer {
    bytes: f64,
    shards: f64,
}

impl Offer {
    fn shards(count: usize) -> Self {
        Self {
            bytes: 0.0,
            shards: count as f64,
        }
    }

    fn at(self, shard_bytes: f64) -> f64 {
        self.bytes + self.shards * shard_bytes
    }

    fn min_at(self, other: Self, shard_bytes: f64) -> Self {
        if other.at(shard_bytes) < self.at(shard_bytes) {
            other
        } else {
            self
        }
    }
}

impl Add for Offer {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            shards: self.shards + other.shards,
        }
    }
}

impl Sum for Offer {
    fn sum<I: Iterator<Item = Self>>(offers: I) -> Self {
        offers.fold(Self::default(), Add::add)
    }
}

/// How far the disks can be filled.
#[derive(Debug, Clone)]
pub(super) struct Fill {
    /// The greatest `T`.
    pub(super) shard_bytes: f64,
    /// The mean number of shards that each disk gets of a stripe. All are 0 if nothing fits.
    pub(super) shares: Vec<f64>,
    thresholds: Thresholds,
}

impl Fill {
    /// What remains of these free bytes afterwards.
    pub(super) fn leaves(&self, free: &[f64]) -> Vec<f64> {
        let left =
            |(bytes, share): (&f64, &f64)| (bytes - share * self.shard_bytes).round().max(0.0);
        free.iter().zip(&self.shares).map(left).collect()
    }
}

/// The failure domains of some disks, with the rules of a policy. Disks are known by their position.
#[derive(Debug, Clone)]
pub(super) struct DiskDomains {
    /// The disks of each node of each location.
    locations: Vec<Vec<Range<usize>>>,
    shards: usize,
    thresholds: Vec<Thresholds>,
}

impl DiskDomains {
    /// `disks` are sorted by location and node.
    pub(super) fn of(disks: &[SizedBackend], policy: &Policy) -> Self {
        let mut end = 0;
        let mut next = |node: &[SizedBackend]| {
            end += node.len();
            end - node.len()..end
        };
        let locations = disks.chunk_by(|a, b| a.location == b.location);
        let locations = locations.map(|all| {
            all.chunk_by(|a, b| a.node == b.node)
                .map(&mut next)
                .collect()
        });
        Self::new(locations.collect(), policy)
    }

    pub(super) fn new(locations: Vec<Vec<Range<usize>>>, policy: &Policy) -> Self {
        let shards = policy.geometry.total();
        Self {
            locations,
            shards,
            thresholds: Thresholds::all(
                shards,
                policy.geometry.parity(),
                super::choose::asked(policy),
            ),
        }
    }

    /// Fills disks that have these `bytes`, and take at most these numbers of shards of a stripe.
    pub(super) fn fill(&self, bytes: &[f64], limits: &[usize]) -> Fill {
        let all = self
            .thresholds
            .iter()
            .map(|one| (self.greatest(bytes, limits, one), *one));
        let (shard_bytes, thresholds) = all
            .max_by(|a, b| a.0.total_cmp(&b.0))
            .expect("0 is always a threshold");
        let shares = match shard_bytes > 0.0 {
            true => self.shares(&offered_shards(bytes, limits, shard_bytes), &thresholds),
            false => vec![0.0; bytes.len()],
        };
        Fill {
            shard_bytes,
            shares,
            thresholds,
        }
    }

    /// Marks the disks that lack the space to go `more_bytes` per shard beyond `fill`. The others have space to spare,
    /// or their node or location has.
    pub(super) fn bottlenecks(
        &self,
        bytes: &[f64],
        limits: &[usize],
        fill: &Fill,
        more_bytes: f64,
    ) -> Vec<bool> {
        let offers = offered_shards(bytes, limits, fill.shard_bytes + more_bytes);
        let (location_max, node_max) = fill.thresholds.most();
        let of_node = |node: &Range<usize>| offers[node.clone()].iter().sum::<f64>().min(node_max);
        let mut marks = Vec::new();
        for nodes in &self.locations {
            let is_location_short = nodes.iter().map(of_node).sum::<f64>() < location_max;
            for node in nodes {
                let is_node_short = is_location_short && of_node(node) < node_max;
                marks.extend(
                    node.clone()
                        .map(|disk| is_node_short && offers[disk] < limits[disk] as f64),
                );
            }
        }
        marks
    }

    fn greatest(&self, bytes: &[f64], limits: &[usize], thresholds: &Thresholds) -> f64 {
        let shards = self.shards as f64;
        let mut shard_bytes = bytes.iter().sum::<f64>() / shards;
        loop {
            let offer = self.offer(bytes, limits, thresholds, shard_bytes);
            let next = offer.bytes / (shards - offer.shards);
            if offer.shards >= shards || next >= shard_bytes {
                return shard_bytes;
            }
            shard_bytes = next;
        }
    }

    /// The offer of all disks near this `T`. It is limited by the budget of the nodes, of the locations, of both, or of
    /// neither.
    fn offer(
        &self,
        bytes: &[f64],
        limits: &[usize],
        thresholds: &Thresholds,
        shard_bytes: f64,
    ) -> Offer {
        let at_most = |offer: Offer, count| offer.min_at(Offer::shards(count), shard_bytes);
        let of_disk = |disk: usize| {
            at_most(
                Offer {
                    bytes: bytes[disk],
                    shards: 0.0,
                },
                limits[disk],
            )
        };
        let within = |location_max, node_max, budget| {
            let of_node = |node: &Range<usize>| at_most(node.clone().map(of_disk).sum(), node_max);
            let of_location =
                |nodes: &Vec<_>| at_most(nodes.iter().map(of_node).sum(), location_max);
            self.locations.iter().map(of_location).sum::<Offer>() + Offer::shards(budget)
        };
        let Thresholds {
            location_free,
            location_budget,
            node_free,
            node_budget,
        } = *thresholds;
        let of_both = within(location_free, node_free, location_budget + node_budget);
        if location_budget + node_budget == 0 {
            return of_both;
        }
        of_both
            .min_at(
                within(location_free, self.shards, location_budget),
                shard_bytes,
            )
            .min_at(within(self.shards, node_free, node_budget), shard_bytes)
            .min_at(within(self.shards, self.shards, 0), shard_bytes)
    }

    /// Divides a stripe among the disks. Shards that need no budget come first, and those that need both come last.
    fn shares(&self, offers: &[f64], thresholds: &Thresholds) -> Vec<f64> {
        let (location_max, node_max) = thresholds.most();
        let location_free = thresholds.location_free as f64;
        let node_free = thresholds.node_free as f64;
        let mut left = self.shards as f64;
        let mut taken = Vec::from_iter(self.locations.iter().map(|nodes| vec![0.0; nodes.len()]));
        for (location_max, node_max, budget) in [
            (location_free, node_free, left),
            (location_max, node_free, location_max - location_free),
            (location_free, node_max, node_max - node_free),
            (location_max, node_max, left),
        ] {
            let of_nodes =
                Vec::from_iter(self.locations.iter().zip(&taken).map(|(nodes, taken)| {
                    let more = |(node, taken): (&Range<usize>, &f64)| {
                        offers[node.clone()].iter().sum::<f64>().min(node_max) - taken
                    };
                    Vec::from_iter(nodes.iter().zip(taken).map(more))
                }));
            let of_locations = Vec::from_iter(of_nodes.iter().zip(&taken).map(|(more, taken)| {
                more.iter()
                    .sum::<f64>()
                    .min(location_max - taken.iter().sum::<f64>())
            }));
            for (location, share) in spread(left.min(budget), &of_locations)
                .into_iter()
                .enumerate()
            {
                left -= share;
                for (taken, more) in taken[location]
                    .iter_mut()
                    .zip(spread(share, &of_nodes[location]))
                {
                    *taken += more;
                }
            }
            if left < ROUNDING {
                break;
            }
        }
        let nodes = self
            .locations
            .iter()
            .flatten()
            .zip(taken.into_iter().flatten());
        nodes
            .flat_map(|(node, share)| spread(share, &offers[node.clone()]))
            .collect()
    }
}

fn offered_shards(bytes: &[f64], limits: &[usize], shard_bytes: f64) -> Vec<f64> {
    let offer = |(bytes, limit): (&f64, &usize)| (bytes / shard_bytes).min(*limit as f64);
    bytes.iter().zip(limits).map(offer).collect()
}

/// Divides a share among domains. None gets a part of a second shard before all have what they offer of a first one,
/// and so on.
fn spread(mut share: f64, offers: &[f64]) -> Vec<f64> {
    let mut parts = vec![0.0; offers.len()];
    for level in 0..rounded(share).1 {
        let next = |offer: &f64| (offer - level as f64).clamp(0.0, 1.0);
        let offered: f64 = offers.iter().map(next).sum();
        let taken = share.min(offered);
        if taken < ROUNDING {
            break;
        }
        for (part, offer) in parts.iter_mut().zip(offers) {
            *part += next(offer) * taken / offered;
        }
        share -= taken;
    }
    parts
}
