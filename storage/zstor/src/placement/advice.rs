//! What the capacity model advises: a policy for a set of disks, and the disks that would free unusable space.

use super::capacity::DiskShares;
use super::disks::{self, SizedBackend};
use super::fill::{rounded, whole_bytes};
use super::{CHOSEN_SHARDS_MAX, RequiredSurvival, losable};
use crate::id::{BackendId, LocationName, NodeName};
use crate::policy::{Geometry, Policy};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// So many shards suffice for disks of any sizes. A cluster with more disks may have a shard for each.
const SHARDS_FOR_ANY_SIZES: usize = 8;
/// A policy holds about as much as the roomiest one if it holds this part of it.
const ABOUT_AS_MUCH: f64 = 0.97;
/// With more disks than this, a policy that names no location and no node should survive the loss of two, because a
/// second disk may fail during a rebuild. It must still hold this part of what the roomiest policy holds.
const MANY_DISKS: (usize, f64) = (6, 0.8);

/// Returns the policy that holds most, and survives these losses and that of `disks_min` disks. Of policies that hold
/// about as much, it returns the one that survives the loss of more disks, and then the one with fewer shards.
pub fn advised_policy(
    survive: RequiredSurvival,
    disks_min: u32,
    backends: &[SizedBackend],
) -> Option<Policy> {
    advised_policy_for_disks((survive, 1), disks_min, backends)
}

/// Like [`advised_policy`], for a volume that gives up room in order to survive the loss of `survive_disks` disks.
pub fn advised_policy_for_disks(
    (survive, survive_disks): (RequiredSurvival, u32),
    disks_min: u32,
    backends: &[SizedBackend],
) -> Option<Policy> {
    let mut disks = disks::merge(backends, 0);
    disks
        .iter_mut()
        .for_each(|disk| disk.free_bytes = disk.capacity_bytes);
    let widest = u32::try_from(disks.len().clamp(SHARDS_FOR_ANY_SIZES, CHOSEN_SHARDS_MAX)).ok()?;
    let geometries = (2..=widest).flat_map(|total| {
        (1..total).filter_map(move |data| Geometry::new(data, total - data).ok())
    });
    let policies = geometries.map(|geometry| survive.with(geometry).with_disks(survive_disks));
    let mut choices = Vec::from_iter(policies.map(|policy| DiskShares::of(policy, &disks)));
    choices.retain(|one| one.losable_disks() >= disks_min.max(1));
    let holding = |choices: &[DiskShares], part: f64| {
        let most = choices
            .iter()
            .map(DiskShares::total_bytes)
            .max()
            .unwrap_or(0);
        move |one: &DiskShares| one.total_bytes() as f64 >= most as f64 * part
    };
    let (many, part) = MANY_DISKS;
    let holds_enough = holding(&choices, part);
    let is_safer = |one: &DiskShares| one.losable_disks() >= 2 && holds_enough(one);
    if survive == RequiredSurvival::default() && disks.len() > many && choices.iter().any(is_safer)
    {
        choices.retain(is_safer);
    }
    choices.retain(holding(&choices, ABOUT_AS_MUCH));
    let rank = |one: &&DiskShares| {
        let geometry = one.policy.geometry;
        // Spare space at a large location could hold ever more copies. More parity than data is spent only to survive a
        // second disk, and only if it need not be uploaded.
        let is_lean = geometry.parity() <= geometry.data();
        let disks = match one.uploads() {
            _ if is_lean => one.losable_disks(),
            Some((_, ..=1.01)) => one.losable_disks().min(2),
            _ => 1,
        };
        (
            disks,
            is_lean,
            disks > 1 || one.mostly_survives_two_disks(),
            Reverse(geometry.total()),
            geometry.data(),
        )
    };
    choices.iter().max_by_key(rank).map(|one| *one.policy)
}

/// A disk that the cluster lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedDisk {
    /// Where it is needed.
    pub location: LocationName,
    /// The machine there, which matters only if the policy names nodes and no location.
    pub node: NodeName,
    /// Its size. Several smaller disks do as well.
    pub bytes: u64,
}

impl DiskShares {
    /// The location of the oldest disk, which is where most owners write, and the bytes that leave it per byte of data.
    pub fn uploads(&self) -> Option<(&LocationName, f64)> {
        let first = &self.disks.iter().min_by_key(|disk| disk.disk)?.location;
        let geometry = self.policy.geometry;
        Some((
            first,
            (geometry.total() as f64 - self.of_locations()[first]) / geometry.data() as f64,
        ))
    }

    /// Whether the stripes of empty disks survive the loss of two of them until the volume is at least half full.
    fn mostly_survives_two_disks(&self) -> bool {
        self.for_stripe(1).is_some_and(|first| {
            let counts = first.shares.iter().map(|share| rounded(*share).1);
            first.shard_bytes >= self.whole.shard_bytes / 2.0
                && losable(counts, self.policy.geometry.parity()) > 1
        })
    }

    /// Returns the disks with which the present ones could be filled, and the data that would fit then.
    pub fn wanted_disks(&self) -> (Vec<WantedDisk>, u64) {
        let Policy {
            survive_locations,
            survive_nodes,
            geometry,
        } = *self.policy;
        let disks = Vec::from_iter(self.disks.iter().zip(&self.whole.shares));
        // These are the domains whose loss the policy survives, each with its bytes and its share.
        let domains = disks.chunk_by(|(a, _), (b, _)| {
            a.location == b.location
                && (survive_locations > 0 || (survive_nodes > 0 && a.node == b.node))
        });
        let mut domains = Vec::from_iter(domains.map(|all| {
            let bytes: f64 = all.iter().map(|(disk, _)| disk.capacity_bytes as f64).sum();
            (
                all[0].0,
                bytes,
                all.iter().map(|(_, share)| **share).sum::<f64>(),
            )
        }));
        domains.sort_by(|a, b| a.1.total_cmp(&b.1));
        let Some(&(_, largest, share)) = domains.last().filter(|_| self.total_bytes() > 0) else {
            return (Vec::new(), 0);
        };
        let needed = largest / rounded(share).1.max(1) as f64 * geometry.total() as f64;
        let mut missing = needed - domains.iter().map(|(_, bytes, _)| bytes).sum::<f64>();
        let taken = BTreeSet::from_iter(self.disks.iter().map(|disk| disk.disk));
        let unused_ids = (0..=u64::MAX)
            .map(BackendId)
            .filter(|id| !taken.contains(id));
        let mut grown = self.disks.clone();
        let mut wanted = Vec::new();
        for ((beside, bytes, _), disk) in domains.into_iter().zip(unused_ids) {
            let is_own_domain = survive_locations == 0 && survive_nodes == 0;
            let bytes = missing.min(if is_own_domain {
                largest
            } else {
                largest - bytes
            });
            // Nobody buys a disk for the last percent.
            if bytes < largest / 100.0 {
                break;
            }
            missing -= bytes;
            let bytes = whole_bytes(bytes);
            grown.push(SizedBackend {
                disk,
                capacity_bytes: bytes,
                ..beside.clone()
            });
            wanted.push(WantedDisk {
                location: beside.location.clone(),
                node: beside.node.clone(),
                bytes,
            });
        }
        (wanted, Self::of(self.policy, &grown).total_bytes())
    }
}

impl Policy {
    /// The options of `qsfs volume set` that choose this policy.
    #[doc(hidden)]
    pub fn as_options(&self) -> String {
        let nodes = match self.survive_nodes {
            0 => String::new(),
            nodes => format!(",node={nodes}"),
        };
        format!(
            "--policy {} --survive location={}{nodes}",
            self.geometry, self.survive_locations
        )
    }
}
