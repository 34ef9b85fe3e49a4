//! Chooses backends for new stripes and for missing shards.

use super::disks::{self, SizedBackend};
use super::tree::{Rules, Tree, plural};
use super::volume_policy::VolumePolicy;
use super::{Candidate, Placement, UnmetPolicy, Unplaceable};
use crate::id::BackendId;
use crate::policy::{Geometry, Policy};

/// What a stripe lacks that was placed as if no backends shared a disk.
const SHARES_A_DISK: &str = "the stripe does not survive the loss of a disk that several backends share, \
     because the other disks are too few, full or down";

/// Chooses backends for the `k + m` shards of a stripe, and takes the candidates for separate disks of one size.
///
/// `shard_bytes` is the space that one shard takes on a backend (`Layout::stored_shard_bytes`). `keep` is empty for a
/// new stripe. Otherwise it has one entry per shard: `Some` for a shard that stays where it is, `None` for one to be
/// placed. The backends in `keep` must be among the candidates, even when they are full.
pub fn choose(
    policy: &Policy,
    geometry: Geometry,
    shard_bytes: u64,
    candidates: &[Candidate],
    keep: &[Option<BackendId>],
) -> Result<Placement, Unplaceable> {
    place(
        policy,
        geometry,
        shard_bytes,
        &disks::of_equal_size(candidates),
        keep,
    )
}

/// Like [`choose`], but gives each disk its share, so that disks of any sizes are filled.
pub fn place(
    policy: impl Into<VolumePolicy>,
    geometry: Geometry,
    shard_bytes: u64,
    candidates: &[SizedBackend],
    keep: &[Option<BackendId>],
) -> Result<Placement, Unplaceable> {
    let policy: &VolumePolicy = &policy.into();
    let keep = keep_or_none(geometry, keep)?;
    place_on_disks(policy, geometry, shard_bytes, candidates, &keep).or_else(|unplaceable| {
        let separate = disks::separate(candidates).ok_or(unplaceable)?;
        Ok(Placement {
            full_policy: false,
            missing: SHARES_A_DISK.to_owned(),
            ..place_on_disks(policy, geometry, shard_bytes, &separate, &keep)?
        })
    })
}

fn place_on_disks(
    policy: &VolumePolicy,
    geometry: Geometry,
    shard_bytes: u64,
    candidates: &[SizedBackend],
    keep: &[Option<BackendId>],
) -> Result<Placement, Unplaceable> {
    let (mut tree, places) = tree_with(geometry, shard_bytes, candidates, keep)?;
    places.iter().flatten().for_each(|index| tree.keep(*index));
    let left = keep.iter().filter(|backend| backend.is_none()).count();
    let mut rules = tree
        .adopt_rules(policy, geometry, left)
        .ok_or_else(|| unplaceable(geometry, shard_bytes, candidates, &tree, keep))?;
    tree.follow_shares(policy, geometry, candidates, &mut rules);
    let mut new = disks::split(&tree.add_shards(&rules, left), candidates, shard_bytes).into_iter();
    let backends = keep
        .iter()
        .filter_map(|kept| kept.or_else(|| new.next()))
        .collect();
    let missing = missing(
        policy,
        geometry,
        &rules,
        &tree.describe(candidates, shard_bytes),
    );
    Ok(Placement {
        backends,
        full_policy: missing.is_empty(),
        missing,
    })
}

/// The policy that survives the most losses with this geometry on these backends, with one backend per shard: first as
/// many locations as possible, then as many nodes. This is the default of a new volume.
pub fn safest_policy(geometry: Geometry, candidates: &[Candidate]) -> Result<Policy, UnmetPolicy> {
    let tree = Tree::new(geometry, 0, &disks::of_equal_size(candidates), |_| 0);
    let possible = |locations: usize, nodes: usize| {
        let rules = Rules {
            locations,
            nodes,
            per_backend: 1,
        };
        tree.completable(1, &tree.thresholds(&rules), geometry.total())
    };
    if !possible(0, 0) {
        return Err(UnmetPolicy::TooFewBackends {
            geometry,
            backends: tree.backends.len(),
        });
    }
    let most = |possible: &dyn Fn(usize) -> bool| {
        (0..=geometry.parity())
            .rev()
            .find(|count| possible(*count))
            .unwrap_or(0)
    };
    let locations = most(&|locations| possible(locations, 0));
    let nodes = most(&|nodes| possible(locations, nodes));
    let narrow = |count: usize| u32::try_from(count).expect("at most SHARDS_MAX");
    Ok(Policy {
        geometry,
        survive_locations: narrow(locations),
        survive_nodes: narrow(nodes),
    })
}

/// Locations and nodes that the policy requires to be losable.
pub(super) fn asked(policy: &Policy) -> (usize, usize) {
    (
        policy.survive_locations as usize,
        policy.survive_nodes as usize,
    )
}

/// `keep` with one entry per shard.
pub(super) fn keep_or_none(
    geometry: Geometry,
    keep: &[Option<BackendId>],
) -> Result<Vec<Option<BackendId>>, Unplaceable> {
    match keep.len() {
        0 => Ok(vec![None; geometry.total()]),
        count if count == geometry.total() => Ok(keep.to_vec()),
        count => Err(Unplaceable {
            missing: format!(
                "{count} shards are given, but a {geometry} stripe has {}",
                geometry.total()
            ),
        }),
    }
}

/// A tree without shards, in which the disks have space for the shards in `keep`, and the index of each shard's disk.
pub(super) fn tree_with(
    geometry: Geometry,
    shard_bytes: u64,
    candidates: &[SizedBackend],
    keep: &[Option<BackendId>],
) -> Result<(Tree, Vec<Option<usize>>), Unplaceable> {
    let disk_of = |id| {
        let candidate = candidates.iter().find(|one| one.backend == id);
        candidate
            .map(|one| one.disk)
            .ok_or_else(|| not_a_candidate(id))
    };
    let disks: Vec<_> = keep
        .iter()
        .map(|kept| kept.map(disk_of).transpose())
        .collect::<Result<_, _>>()?;
    let tree = Tree::new(geometry, shard_bytes, candidates, |id| {
        disks.iter().filter(|kept| **kept == Some(id)).count()
    });
    let places = disks.iter().map(|disk| tree.find((*disk)?)).collect();
    Ok((tree, places))
}

fn not_a_candidate(backend: BackendId) -> Unplaceable {
    Unplaceable {
        missing: format!("a shard stays on backend {backend}, which is not among the candidates"),
    }
}

pub(super) fn unplaceable(
    geometry: Geometry,
    shard_bytes: u64,
    candidates: &[SizedBackend],
    tree: &Tree,
    keep: &[Option<BackendId>],
) -> Unplaceable {
    let kept = keep.iter().flatten().count();
    let kept = if kept == 0 {
        String::new()
    } else {
        format!(" ({kept} of them stay where they are)")
    };
    let size = match shard_bytes {
        0 => " each".to_owned(),
        bytes => format!(" of {bytes} bytes each"),
    };
    let least = geometry.total().div_ceil(geometry.parity());
    Unplaceable {
        missing: format!(
            "the {} shards of a {geometry} stripe{kept} cannot be placed so that any one backend may be lost: \
             at least {} with room for up to \
             {}{size} are needed; {}",
            geometry.total(),
            plural(least, "backend"),
            plural(geometry.parity(), "shard"),
            tree.describe(candidates, shard_bytes),
        ),
    }
}

/// Describes what the rules lack compared to the policy; empty when they lack nothing.
pub(super) fn missing(
    policy: &VolumePolicy,
    geometry: Geometry,
    rules: &Rules,
    usable: &str,
) -> String {
    let mut given_up = Vec::new();
    let (locations, nodes) = asked(policy);
    let mut rule = |asked: usize, got: usize, noun: &str| {
        if got < asked {
            let got = if got == 0 {
                "none".to_owned()
            } else {
                format!("only {got}")
            };
            given_up.push(format!(
                "should survive the loss of any {} but survives {got}",
                plural(asked, noun)
            ));
        }
    };
    rule(locations, rules.locations, "location");
    rule(nodes, rules.nodes, "node");
    let per_disk = policy.shards_per_disk_max(geometry);
    if policy.demands_disks() && rules.per_backend > per_disk {
        let disks = policy.survive_disks;
        let needed = match per_disk {
            0 => plural(disks as usize, "parity shard"),
            _ => format!("room on {} disks", geometry.total().div_ceil(per_disk)),
        };
        given_up.push(format!(
            "should survive the loss of any {disks} disks, which needs {needed}"
        ));
    }
    if given_up.is_empty() {
        return String::new();
    }
    format!("a {geometry} stripe {}; {usable}", given_up.join("; "))
}
