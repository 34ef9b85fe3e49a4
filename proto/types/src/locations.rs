//! The locations whose disks a volume uses.
//!
//! A policy that names no location protects nothing against the loss of one, so every further location that holds a
//! part of the volume is a further way to lose it. Such a volume therefore stays at its own locations.

use qsfs_zstor::id::{BackendId, LocationName};
use qsfs_zstor::internal::{SizedBackend, VolumePolicy, check_placeable, place};
use qsfs_zstor::placement::{Placement, Unplaceable};
use qsfs_zstor::policy::{Geometry, Policy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// The locations at which a volume stays. The default allows all locations, also those that join later.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct VolumeLocations {
    /// The sorted names. If there are none, the volume may be anywhere.
    pub names: Vec<LocationName>,
}

impl VolumeLocations {
    /// Collects these locations, which may be repeated.
    pub fn of<'a>(names: impl IntoIterator<Item = &'a LocationName>) -> Self {
        Self {
            names: BTreeSet::from_iter(names).into_iter().cloned().collect(),
        }
    }

    /// Returns where a volume without data begins: at the main home if that can meet its policy, and otherwise at all
    /// locations of the `backends`.
    pub fn of_new_volume(
        policy: &Policy,
        main: Option<&LocationName>,
        backends: &[SizedBackend],
    ) -> Self {
        if policy.survive_locations > 0 {
            return Self::default();
        }
        let home = Self::of(main);
        match main.is_some() && check_placeable(policy, &home.select(backends)).is_ok() {
            true => home,
            false => Self::of(backends.iter().map(|one| &one.location)),
        }
    }

    /// Whether the volume may use every location.
    pub const fn is_anywhere(&self) -> bool {
        self.names.is_empty()
    }

    /// Whether the volume may use this location.
    pub fn allows(&self, location: &LocationName) -> bool {
        self.is_anywhere() || self.names.contains(location)
    }

    /// Returns those of the `backends` that the volume may use.
    pub fn select(&self, backends: &[SizedBackend]) -> Vec<SizedBackend> {
        let own = backends.iter().filter(|one| self.allows(&one.location));
        own.cloned().collect()
    }

    /// The value of the option `--locations`.
    pub fn as_option(&self) -> String {
        Vec::from_iter(self.names.iter().map(LocationName::as_str)).join(",")
    }

    /// Places a stripe at these locations. Shards in `keep` stay even if they are elsewhere.
    pub fn place(
        &self,
        policy: impl Into<VolumePolicy>,
        geometry: Geometry,
        shard_bytes: u64,
        candidates: &[SizedBackend],
        keep: &[Option<BackendId>],
    ) -> Result<Placement, Unplaceable> {
        let policy: VolumePolicy = policy.into();
        // A client may learn of a new policy before it learns that the policy has lifted the limit.
        if policy.survive_locations > 0 || candidates.iter().all(|one| self.allows(&one.location)) {
            return place(policy, geometry, shard_bytes, candidates, keep);
        }
        let mut own = self.select(candidates);
        let kept = candidates
            .iter()
            .filter(|one| !self.allows(&one.location) && keep.contains(&Some(one.backend)));
        own.extend(kept.map(|one| SizedBackend {
            free_bytes: 0,
            ..one.clone()
        }));
        place(policy, geometry, shard_bytes, &own, keep).map_err(|unplaceable| Unplaceable {
            missing: self.explain(&unplaceable.missing),
        })
    }

    /// Places a new stripe like [`Self::place`]. If too few disks are up at these locations, others may take the
    /// parity. The volume does not depend on them, because `k` shards stay here.
    pub fn place_with_parity_elsewhere(
        &self,
        policy: impl Into<VolumePolicy>,
        shard_bytes: u64,
        candidates: &[SizedBackend],
    ) -> Result<Placement, Unplaceable> {
        let policy: VolumePolicy = policy.into();
        let geometry = policy.geometry;
        let placed = self.place(policy, geometry, shard_bytes, candidates, &[]);
        let own = self.select(candidates);
        if placed.as_ref().is_ok_and(|placed| placed.full_policy)
            || own.len() == candidates.len()
            || check_placeable(policy, &own).is_ok()
        {
            return placed;
        }
        readable_part(geometry, shard_bytes, own)
            .and_then(|keep| place(policy, geometry, shard_bytes, candidates, &keep).ok())
            .filter(|wider| wider.full_policy || placed.is_err())
            .map_or(placed, Ok)
    }

    /// Adds to the reason for a failed placement that the disks at other locations do not count.
    pub fn explain(&self, missing: &str) -> String {
        format!(
            "{missing}; the volume stays at {self}, so add a disk there, or allow further locations with `qsfs volume \
             set NAME --locations`"
        )
    }
}

/// Gives the first `k` shards of a stripe to these backends, as evenly as their disks allow.
fn readable_part(
    geometry: Geometry,
    shard_bytes: u64,
    mut backends: Vec<SizedBackend>,
) -> Option<Vec<Option<BackendId>>> {
    let mut keep = vec![None; geometry.total()];
    let mut disks = Vec::new();
    for place in &mut keep[..geometry.data()] {
        let shards_on = |one: &SizedBackend| disks.iter().filter(|disk| **disk == one.disk).count();
        let chosen = backends
            .iter_mut()
            .filter(|one| one.free_bytes >= shard_bytes && shards_on(one) < geometry.parity())
            .min_by_key(|one| (shards_on(one), std::cmp::Reverse(one.free_bytes)))?;
        chosen.free_bytes -= shard_bytes;
        disks.push(chosen.disk);
        *place = Some(chosen.backend);
    }
    Some(keep)
}

impl fmt::Display for VolumeLocations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match Vec::from_iter(self.names.iter().map(LocationName::as_str)).split_last() {
            None => f.write_str("all locations"),
            Some((only, [])) => f.write_str(only),
            Some((last, others)) => write!(f, "{} and {last}", others.join(", ")),
        }
    }
}
