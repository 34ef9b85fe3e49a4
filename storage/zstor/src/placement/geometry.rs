//! Finds the geometry of a new volume from the losses it must survive. Unlike placement, this never relaxes a
//! requirement.

use super::choose::{asked, missing, place};
use super::disks::{self, SizedBackend};
use super::tree::{Rules, Tree};
use super::volume_policy::VolumePolicy;
use super::{Candidate, safest_policy};
use crate::policy::{Geometry, Policy};

/// Maximum number of shards that [`smallest_policy`] chooses. More shards save little space, and each costs a request.
pub const CHOSEN_SHARDS_MAX: usize = 20;

/// Losses that a volume must survive, each kind on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RequiredSurvival {
    /// Number of locations, whichever they are.
    pub locations: u32,
    /// Number of nodes, whichever they are.
    pub nodes: u32,
}

impl RequiredSurvival {
    /// The policy with this geometry that survives these losses.
    #[doc(hidden)]
    pub const fn with(self, geometry: Geometry) -> Policy {
        Policy {
            geometry,
            survive_locations: self.locations,
            survive_nodes: self.nodes,
        }
    }
}

/// Why the backends cannot meet the policy of a new volume.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnmetPolicy {
    /// The geometry has more shards than there are backends.
    #[error(
        "{geometry} needs {} backends, one per shard, and {backends} {} joined; join more or choose a smaller geometry",
        geometry.total(),
        if *backends == 1 { "is" } else { "are" }
    )]
    TooFewBackends {
        /// The geometry that was asked for.
        geometry: Geometry,
        /// Number of backends that could take a shard.
        backends: usize,
    },
    /// There are fewer than two backends, and every geometry needs at least two.
    #[error("no geometry fits {backends} backends: join at least two")]
    NoGeometry {
        /// Number of backends that could take a shard.
        backends: usize,
    },
    /// No placement survives the required losses. The text says which locations or nodes are missing.
    #[error("{0}")]
    Survival(String),
}

/// The policy with this geometry and the required survival, if these backends satisfy it with one backend per shard.
pub fn exact_policy(
    geometry: Geometry,
    survive: RequiredSurvival,
    candidates: &[Candidate],
) -> Result<Policy, UnmetPolicy> {
    safest_policy(geometry, candidates)?;
    let policy = survive.with(geometry);
    let sized = disks::of_equal_size(candidates);
    let tree = Tree::new(geometry, 0, &sized, |_| 0);
    let (locations, nodes) = asked(&policy);
    let up_to = |count: usize| (0..=count.min(geometry.parity())).rev();
    let rules = up_to(nodes)
        .flat_map(|nodes| {
            up_to(locations).map(move |locations| Rules {
                locations,
                nodes,
                per_backend: 1,
            })
        })
        .find(|rules| tree.completable(1, &tree.thresholds(rules), geometry.total()))
        .expect("there is a backend for each shard");
    match missing(
        &policy.with_disks(1),
        geometry,
        &rules,
        &tree.describe(&sized, 0),
    ) {
        missing if missing.is_empty() => Ok(policy),
        missing => Err(UnmetPolicy::Survival(missing)),
    }
}

/// Checks that the disks can meet a policy if each may take several shards of a stripe. Free space does not count.
pub fn check_placeable(
    policy: impl Into<VolumePolicy>,
    backends: &[SizedBackend],
) -> Result<(), UnmetPolicy> {
    let policy: VolumePolicy = policy.into();
    match place(policy, policy.geometry, 0, backends, &[]) {
        Ok(placement) if placement.full_policy => Ok(()),
        Ok(placement) => Err(UnmetPolicy::Survival(placement.missing)),
        Err(unplaceable) => Err(UnmetPolicy::Survival(unplaceable.missing)),
    }
}

/// The policy with the required survival that takes the least space; of several, the one with the most shards, up to
/// [`CHOSEN_SHARDS_MAX`]. The error says what is missing for the least demanding geometry.
pub fn smallest_policy(
    survive: RequiredSurvival,
    candidates: &[Candidate],
) -> Result<Policy, UnmetPolicy> {
    let widest = candidates.len().min(CHOSEN_SHARDS_MAX);
    let mut geometries: Vec<(usize, usize)> = (2..=widest)
        .flat_map(|total| (1..total).map(move |data| (data, total - data)))
        .collect();
    // Sorts by parity per data shard. The fractions are compared as products, so that rounding has no effect.
    geometries
        .sort_by(|&(k1, m1), &(k2, m2)| (m1 * k2).cmp(&(m2 * k1)).then((k2 + m2).cmp(&(k1 + m1))));
    let mut unmet = UnmetPolicy::NoGeometry {
        backends: candidates.len(),
    };
    for (data, parity) in geometries {
        let (Ok(data), Ok(parity)) = (u32::try_from(data), u32::try_from(parity)) else {
            continue;
        };
        let Ok(geometry) = Geometry::new(data, parity) else {
            continue;
        };
        match exact_policy(geometry, survive, candidates) {
            Ok(policy) => return Ok(policy),
            Err(error) => unmet = error,
        }
    }
    Err(unmet)
}

/// The geometry of a new stripe while only so many backends are up. A backend may hold at most `m` shards, so fewer
/// backends need fewer data shards. Returns `wanted` if that fits, or if nothing does.
///
/// A policy with one data shard can promise to survive the loss of all backends but one. That backend then takes both
/// shards of a 1+1 stripe.
pub fn narrowed_geometry(wanted: Geometry, backends: usize) -> Geometry {
    let (data, parity) = match backends {
        1 if wanted.data() == 1 => (1, 1),
        0 | 1 => return wanted,
        _ => (
            wanted.data().min(wanted.parity() * (backends - 1)),
            wanted.parity(),
        ),
    };
    let count = |shards: usize| u32::try_from(shards).expect("at most SHARDS_MAX");
    Geometry::new(count(data), count(parity)).expect("it is no wider than `wanted`")
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::id::BackendId;
    use crate::placement::choose;

    /// `layout[l][n]` backends on node `n` of location `l`.
    fn candidates(layout: &[&[u32]]) -> Vec<Candidate> {
        let mut all = Vec::new();
        for (location, nodes) in layout.iter().enumerate() {
            for (node, backends) in nodes.iter().enumerate() {
                for _ in 0..*backends {
                    all.push(Candidate {
                        backend: BackendId(all.len() as u64 + 1),
                        location: format!("loc{location}").parse().unwrap(),
                        node: format!("n{node}").parse().unwrap(),
                        free_bytes: 1 << 30,
                    });
                }
            }
        }
        all
    }

    fn survive(locations: u32, nodes: u32) -> RequiredSurvival {
        RequiredSurvival { locations, nodes }
    }

    #[test]
    fn a_narrowed_geometry_is_the_widest_that_can_be_placed() {
        for (data, parity) in (1..=10).flat_map(|data| (1..=4).map(move |parity| (data, parity))) {
            let wanted = Geometry::new(data, parity).unwrap();
            let policy = Policy {
                geometry: wanted,
                survive_locations: 1,
                survive_nodes: 1,
            };
            for backends in 2..=12 {
                let all = candidates(&[&[1], &[backends - 1]]);
                let widest = (1..=data)
                    .rev()
                    .map(|data| Geometry::new(data, parity).unwrap())
                    .find(|geometry| choose(&policy, *geometry, 1, &all, &[]).is_ok());
                assert_eq!(Some(narrowed_geometry(wanted, all.len())), widest);
            }
            let alone = if data == 1 { "1+1".parse() } else { Ok(wanted) };
            assert_eq!(Ok(narrowed_geometry(wanted, 1)), alone);
        }
    }

    #[test]
    fn two_locations_of_four_need_twice_the_bytes() {
        let policy = smallest_policy(survive(1, 1), &candidates(&[&[2, 2], &[2, 2]])).unwrap();
        assert_eq!(policy.geometry.to_string(), "4+4");
    }

    #[test]
    fn three_locations_need_half_as_much_again() {
        let all = candidates(&[&[1, 1], &[1, 1], &[1, 1]]);
        let policy = smallest_policy(survive(1, 1), &all).unwrap();
        assert_eq!(policy.geometry.to_string(), "4+2");
    }

    #[test]
    fn one_location_cannot_survive_its_own_loss() {
        let missing = smallest_policy(survive(1, 0), &candidates(&[&[2, 2]])).unwrap_err();
        assert!(missing.to_string().contains("location"), "{missing}");
        assert!(smallest_policy(survive(0, 0), &[]).is_err());
    }

    #[test]
    fn a_geometry_with_more_shards_than_backends_is_refused() {
        let all = candidates(&[&[2, 2], &[2, 1]]);
        let geometry = Geometry::new(4, 4).unwrap();
        assert!(exact_policy(geometry, survive(0, 0), &all).is_err());
        let policy = exact_policy(Geometry::new(3, 3).unwrap(), survive(0, 1), &all).unwrap();
        assert_eq!(policy.survive_nodes, 1);
    }
}
