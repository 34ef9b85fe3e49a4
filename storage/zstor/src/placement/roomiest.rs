//! Finds the policy with which the most data fits on a set of backends.

use super::{CHOSEN_SHARDS_MAX, Candidate, RequiredSurvival, capacity_per_shard, exact_policy};
use crate::policy::{Geometry, Policy};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// From this many backends on, a policy has two parity shards, because a second disk may fail during a rebuild.
const BACKENDS_FOR_TWO_PARITY: usize = 6;

/// Returns how many bytes of data fit into the free space. A location or node whose loss the policy must survive takes
/// at most `m` shards of a stripe, so a large location cannot make up for a small one.
pub fn room(backends: &[Candidate], policy: Policy) -> u64 {
    let mut by_backend = Vec::new();
    let (mut by_node, mut by_location) = (BTreeMap::<_, u64>::new(), BTreeMap::<_, u64>::new());
    for backend in backends {
        by_backend.push(backend.free_bytes);
        *by_node
            .entry((&backend.location, &backend.node))
            .or_default() += backend.free_bytes;
        *by_location.entry(&backend.location).or_default() += backend.free_bytes;
    }
    let free_bytes: Vec<u64> = match policy {
        policy if policy.survive_locations > 0 => by_location.into_values().collect(),
        policy if policy.survive_nodes > 0 => by_node.into_values().collect(),
        _ => by_backend,
    };
    capacity_per_shard(&free_bytes, policy.geometry).saturating_mul(policy.geometry.data() as u64)
}

/// Returns the policy with the most room that survives these losses and has at least `parity_min` parity shards. Of
/// policies with nearly the same room, it returns the widest, which survives the loss of more disks.
pub fn roomiest_policy(
    survive: RequiredSurvival,
    parity_min: usize,
    backends: &[Candidate],
) -> Option<Policy> {
    let parity_min = parity_min.max(1 + usize::from(backends.len() >= BACKENDS_FOR_TWO_PARITY));
    let locations: BTreeSet<_> = backends.iter().map(|backend| &backend.location).collect();
    let widest = u32::try_from(backends.len().min(CHOSEN_SHARDS_MAX)).ok()?;
    let geometries = (2..=widest).flat_map(|total| {
        (1..total).filter_map(move |data| Geometry::new(data, total - data).ok())
    });
    // This cheap test leaves out most geometries that no placement could satisfy.
    let may_fit = |geometry: &Geometry| {
        geometry.parity() >= parity_min
            && geometry.total() * survive.locations as usize <= geometry.parity() * locations.len()
    };
    let with_room = |geometry| {
        let policy = Policy {
            geometry,
            survive_locations: survive.locations,
            survive_nodes: survive.nodes,
        };
        (room(backends, policy), geometry)
    };
    let mut choices: Vec<_> = geometries.filter(may_fit).map(with_room).collect();
    let policy_of = |geometry| exact_policy(geometry, survive, backends).ok();
    choices.sort_by_key(|(room, _)| Reverse(*room));
    let (most, _) = *choices
        .iter()
        .find(|(_, geometry)| policy_of(*geometry).is_some())?;
    choices.retain(|(room, _)| *room >= most - most / 100);
    choices.sort_by_key(|(_, geometry)| (Reverse(geometry.total()), geometry.parity()));
    choices
        .into_iter()
        .find_map(|(_, geometry)| policy_of(geometry))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::id::BackendId;

    /// The geometry for locations with one machine each, whose disks have these sizes in TB.
    fn chosen(locations: u32, layout: &[&[u64]]) -> Option<String> {
        let disks = layout
            .iter()
            .enumerate()
            .flat_map(|(at, sizes)| sizes.iter().map(move |size| (at, size)));
        let backend = |(id, (at, size)): (u64, (usize, &u64))| Candidate {
            backend: BackendId(id),
            location: format!("loc{at}").parse().unwrap(),
            node: "n".parse().unwrap(),
            free_bytes: size * 1_000_000_000_000,
        };
        let backends: Vec<_> = (1..).zip(disks).map(backend).collect();
        let survive = RequiredSurvival {
            locations,
            nodes: 0,
        };
        roomiest_policy(survive, 1, &backends).map(|policy| policy.geometry.to_string())
    }

    #[test]
    fn the_policy_follows_the_number_and_the_sizes_of_the_disks() {
        assert_eq!(chosen(0, &[&[4, 4, 4, 4]]).unwrap(), "3+1");
        assert_eq!(chosen(0, &[&[4; 6]]).unwrap(), "4+2");
        // With 2+1, the smallest disk would be full after 2 TB.
        assert_eq!(chosen(0, &[&[8, 8, 1]]).unwrap(), "1+1");
        assert_eq!(chosen(1, &[&[4, 4]]), None);
        assert_eq!(chosen(1, &[&[4, 4], &[4, 4]]).unwrap(), "2+2");
        assert_eq!(chosen(1, &[&[4, 4], &[4, 4], &[4, 4]]).unwrap(), "4+2");
        assert_eq!(chosen(1, &[&[8, 8], &[8, 8], &[1]]).unwrap(), "2+2");
    }
}
