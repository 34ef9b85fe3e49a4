//! Chooses the shards to move so that a stripe returns to its policy.

use super::choose::{keep_or_none, missing, tree_with, unplaceable};
use super::disks::{self, SizedBackend};
use super::order::is_in_home_order;
use super::tree::{Rules, Thresholds, Tree};
use super::volume_policy::VolumePolicy;
use super::{Candidate, Unplaceable};
use crate::id::{BackendId, LocationName};
use crate::policy::{Geometry, Policy};

/// The shards of one stripe that re-silver has to rebuild or move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moves {
    /// Index and new backend of every shard that is missing or violates a rule, in shard order.
    pub moves: Vec<(u32, BackendId)>,
    /// Whether the stripe satisfies its policy after these moves.
    pub full_policy: bool,
    /// What will still be missing, as text; otherwise empty.
    pub missing: String,
}

/// The fewest moves that bring a stripe to its policy, or as close to it as the candidates allow. No moves: nothing can
/// be improved.
///
/// `current` has one entry per shard: its backend, which must be among the candidates, or `None` when the shard is
/// missing or has to leave its backend. `shard_bytes` is the same as for [`super::choose`].
pub fn moves(
    policy: &Policy,
    geometry: Geometry,
    shard_bytes: u64,
    current: &[Option<BackendId>],
    candidates: &[Candidate],
) -> Result<Moves, Unplaceable> {
    repair(
        policy,
        geometry,
        shard_bytes,
        current,
        &disks::of_equal_size(candidates),
    )
}

/// Like [`moves`], but gives each disk its share.
pub fn repair(
    policy: impl Into<VolumePolicy>,
    geometry: Geometry,
    shard_bytes: u64,
    current: &[Option<BackendId>],
    candidates: &[SizedBackend],
) -> Result<Moves, Unplaceable> {
    repair_in_home_order(policy, geometry, shard_bytes, current, candidates, None)
}

/// Like [`repair`]. Where several shards could move, parity leaves the `home`, and data shards leave other locations.
pub fn repair_in_home_order(
    policy: impl Into<VolumePolicy>,
    geometry: Geometry,
    shard_bytes: u64,
    current: &[Option<BackendId>],
    candidates: &[SizedBackend],
    home: Option<&LocationName>,
) -> Result<Moves, Unplaceable> {
    let policy: &VolumePolicy = &policy.into();
    let current = &keep_or_none(geometry, current)?;
    let (mut tree, places) = tree_with(geometry, shard_bytes, candidates, current)?;
    let mut rules = tree
        .adopt_rules(policy, geometry, geometry.total())
        .ok_or_else(|| unplaceable(geometry, shard_bytes, candidates, &tree, current))?;
    tree.follow_shares(policy, geometry, candidates, &mut rules);
    let backend_of = |shard: usize| {
        candidates
            .iter()
            .find(|one| Some(one.backend) == current[shard])
    };
    let mut preferred = Vec::from_iter(0..current.len());
    preferred.sort_by_key(|shard| {
        home.zip(backend_of(*shard))
            .is_some_and(|(home, one)| !is_in_home_order(geometry, *shard, one.location == *home))
    });
    let mut kept = most_kept(&tree, &rules, &places, &preferred);
    // Of two shards on one disk, the one on the fuller backend leaves.
    let free_bytes = |shard: usize| backend_of(shard).map(|one| one.free_bytes);
    for leaving in 0..kept.len() {
        let is_fuller = |other: &usize| {
            kept[*other]
                && places[*other] == places[leaving]
                && free_bytes(*other) < free_bytes(leaving)
        };
        if !kept[leaving]
            && let Some(other) = (0..kept.len()).find(is_fuller)
        {
            kept.swap(leaving, other);
        }
    }
    let (shards, targets) = place_rest(tree.clone(), &rules, &places, &kept);
    Ok(Moves {
        moves: shards
            .into_iter()
            .zip(disks::split(&targets, candidates, shard_bytes))
            .collect(),
        full_policy: missing(policy, geometry, &rules, "").is_empty(),
        missing: missing(
            policy,
            geometry,
            &rules,
            &tree.describe(candidates, shard_bytes),
        ),
    })
}

/// Marks the shards that stay: the largest set found over all thresholds. The search is greedy. It is not proven to be
/// optimal, but the comparison with brute force in the tests never found a larger set. Among equal shards, those stay
/// that come first in `preferred`.
fn most_kept(
    tree: &Tree,
    rules: &Rules,
    places: &[Option<usize>],
    preferred: &[usize],
) -> Vec<bool> {
    let mut best: Vec<bool> = Vec::new();
    let mut best_count = 0;
    for choice in tree.thresholds(rules) {
        if let Some(kept) = kept_under(tree.clone(), rules.per_backend, &choice, places, preferred)
        {
            let count = kept.iter().filter(|stays| **stays).count();
            if best.is_empty() || count > best_count {
                (best, best_count) = (kept, count);
            }
        }
    }
    best
}

/// Keeps one shard after the other, starting in the emptiest domains, as long as the others can still be placed.
fn kept_under(
    mut tree: Tree,
    per_backend: usize,
    choice: &Thresholds,
    places: &[Option<usize>],
    preferred: &[usize],
) -> Option<Vec<bool>> {
    let only = std::slice::from_ref(choice);
    let mut left = places.len();
    if !tree.completable(per_backend, only, left) {
        return None;
    }
    let mut kept = vec![false; places.len()];
    let mut open: Vec<(usize, usize)> = preferred
        .iter()
        .filter_map(|shard| Some((*shard, places[*shard]?)))
        .collect();
    while let Some(next) = open
        .iter()
        .enumerate()
        .min_by_key(|(_, (_, place))| tree.load(*place))
        .map(|(at, _)| at)
    {
        let (shard, place) = open.remove(next);
        tree.keep(place);
        if tree.completable(per_backend, only, left - 1) {
            kept[shard] = true;
            left -= 1;
        } else {
            tree.unkeep(place);
        }
    }
    Some(kept)
}

/// Returns the shards that do not stay, and their new disks.
fn place_rest(
    mut tree: Tree,
    rules: &Rules,
    places: &[Option<usize>],
    kept: &[bool],
) -> (Vec<u32>, Vec<BackendId>) {
    for (place, _) in places.iter().zip(kept).filter(|(_, stays)| **stays) {
        tree.keep(place.expect("only shards that are somewhere stay"));
    }
    let mut moving: Vec<usize> = (0..places.len()).filter(|shard| !kept[*shard]).collect();
    let targets = tree.add_shards(rules, moving.len());
    let mut moves = Vec::new();
    for target in targets {
        // A shard whose current backend is among the targets does not need to move.
        match moving
            .iter()
            .position(|shard| places[*shard] == tree.find(target))
        {
            Some(at) => drop(moving.remove(at)),
            None => moves.push(target),
        }
    }
    let narrow = |shard| u32::try_from(shard).expect("below SHARDS_MAX");
    (moving.into_iter().map(narrow).collect(), moves)
}
