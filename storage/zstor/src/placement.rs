//! Decides which backend gets which shard, and computes which losses a stripe survives. Commits, repairs and audits all
//! use these functions.
//!
//! A policy requires that a stripe survives the loss of any `L` locations and of any `N` nodes. A disk takes several
//! shards of a stripe before any of that is given up. Then the survival of nodes is relaxed one by one, and that of
//! locations last. The loss of any one backend must always be survivable. Stripes of journals and checkpoints keep a
//! further shard to spare where they can. An owner can demand more disks; see `volume_policy.rs`.
//!
//! Invariants: the functions are pure and deterministic, whatever the order of the candidates; a placement is at full
//! policy whenever that is possible; each disk gets the share that the capacity model in `capacity.rs` gives it.
//!
//! - [`survival`], [`meets_policy`]: the losses that a stripe survives, and whether they satisfy its policy
//! - [`choose`]: a placement for a new stripe, or for the missing shards of an existing one
//! - [`moves`]: the fewest shards to move so that a stripe returns to its policy
//! - [`safest_policy`]: the most losses that a geometry can survive on these backends
//! - [`capacity_per_shard`]: how much more data fits on these backends
//! - [`exact_policy`], [`smallest_policy`]: the policy of a new volume; requirements are never relaxed
//! - [`narrowed_geometry`]: the geometry of new stripes while too few backends are up for that of the policy

pub(crate) mod advice;
pub(crate) mod capacity;
pub(crate) mod choose;
pub(crate) mod disks;
mod fill;
pub(crate) mod geometry;
pub(crate) mod moves;
pub(crate) mod names;
pub(crate) mod order;
mod tree;
pub(crate) mod volume_policy;

use crate::id::{BackendId, LocationName, NodeName};
use crate::policy::{Geometry, Policy};
use std::collections::BTreeMap;

pub use capacity::capacity_per_shard;
pub use choose::{choose, safest_policy};
pub use geometry::{
    CHOSEN_SHARDS_MAX, RequiredSurvival, UnmetPolicy, exact_policy, narrowed_geometry,
    smallest_policy,
};
pub use moves::{Moves, moves};

#[doc(hidden)]
pub use crate::compat::placement::*;

/// A backend and its failure domains.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Site {
    /// The backend.
    pub backend: BackendId,
    /// Its location.
    pub location: LocationName,
    /// Its node. Node names are unique only within a location.
    pub node: NodeName,
}

/// A backend that can take shards, or that stores some shards of the stripe already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The backend.
    pub backend: BackendId,
    /// Its location.
    pub location: LocationName,
    /// Its node.
    pub node: NodeName,
    /// Free space. A backend with less than one shard's worth is never chosen, but shards that it stores may stay.
    pub free_bytes: u64,
}

impl Candidate {
    /// The backend and its failure domains.
    pub fn site(&self) -> Site {
        Site {
            backend: self.backend,
            location: self.location.clone(),
            node: self.node.clone(),
        }
    }
}

/// Losses that a stripe survives, each kind on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Survival {
    /// Number of locations, whichever they are.
    pub locations: u32,
    /// Number of nodes, whichever they are.
    pub nodes: u32,
    /// Number of backends, whichever they are.
    pub backends: u32,
}

/// Backends for all `k + m` shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// The backend of each shard. Shards to keep are where they were.
    pub backends: Vec<BackendId>,
    /// Whether the stripe satisfies its policy. If not, it is re-silvered later.
    pub full_policy: bool,
    /// What is missing when the stripe is below policy, as text; otherwise empty.
    pub missing: String,
}

/// No placement survives the loss of any one backend, or a shard to keep is not on a candidate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{missing}")]
pub struct Unplaceable {
    /// What is missing, as text.
    pub missing: String,
}

/// The losses that a stripe survives with its shards at `sites`; missing shards are `None`. Returns `None` when fewer
/// than `k` shards are left.
pub fn survival(geometry: Geometry, sites: &[Option<Site>]) -> Option<Survival> {
    let alive: Vec<&Site> = sites.iter().flatten().collect();
    let spare = alive.len().checked_sub(geometry.data())?;
    let mut locations = BTreeMap::<&LocationName, usize>::new();
    let mut nodes = BTreeMap::<(&LocationName, &NodeName), usize>::new();
    let mut backends = BTreeMap::<BackendId, usize>::new();
    for site in &alive {
        *locations.entry(&site.location).or_default() += 1;
        *nodes.entry((&site.location, &site.node)).or_default() += 1;
        *backends.entry(site.backend).or_default() += 1;
    }
    Some(Survival {
        locations: losable(locations.into_values(), spare),
        nodes: losable(nodes.into_values(), spare),
        backends: losable(backends.into_values(), spare),
    })
}

/// Whether `survival` satisfies the policy. The stripe may have another geometry than the policy.
pub const fn meets_policy(policy: &Policy, survival: &Survival) -> bool {
    survival.locations >= policy.survive_locations && survival.nodes >= policy.survive_nodes
}

/// Number of domains that may be lost when `spare` shards may be. The worst case is the loss of the fullest domains.
fn losable(counts: impl Iterator<Item = usize>, spare: usize) -> u32 {
    let mut counts: Vec<usize> = counts.collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    let mut lost = 0;
    let fits = counts.iter().take_while(|count| {
        lost += **count;
        lost <= spare
    });
    u32::try_from(fits.count()).expect("at most SHARDS_MAX domains hold shards")
}

#[cfg(test)]
mod layout_tests;
#[cfg(test)]
mod tests;
