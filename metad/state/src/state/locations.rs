//! The locations at which a volume stays while its policy names no location.
//!
//! The leader notes them soon after the volume is created, or after an upgrade. Until then they are derived in the same
//! way, so they also hold while some metadata nodes are too old for the note. Only the owner changes them afterwards,
//! unless all their disks are gone.

use super::kv::{Kv, KvError, RowKey, prefix_end};
use super::settings::single;
use super::{ApplyCommandError, State, volumes};
use crate::placement::SiteMap;
use qsfs_types::api::{Applied, Backend, Intent, MetadError, Verdict, Volume};
use qsfs_types::internal::VolumeLocations;
use qsfs_zstor::id::{DatafileId, LocationName, VolumeId};
use qsfs_zstor::internal::check_placeable;
use qsfs_zstor::policy::Policy;
use serde::{Deserialize, Serialize};

const KEY_PREFIX: &str = "locations-";

/// How a volume came to its locations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LocationsOrigin {
    /// It had no data yet.
    Creation,
    /// It had shards there. An older version may have moved them there unasked.
    Shards,
    Owner,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocationsRow {
    pub(crate) locations: VolumeLocations,
    pub(crate) origin: LocationsOrigin,
}

pub(super) fn key(volume: VolumeId) -> RowKey {
    single(&format!("{KEY_PREFIX}{volume}"))
}

fn put<K: Kv>(state: &mut State<K>, volume: VolumeId, row: &LocationsRow) {
    state.put_row(key(volume), row);
    state.changed_keys().volumes = true;
}

/// Stores the locations that a volume has now, unless it needs no note.
pub(super) fn note<K: Kv>(state: &mut State<K>, id: VolumeId) -> Result<(), KvError> {
    let sites = state.sites()?;
    if let Some(volume) = state.kept_volume(id)?
        && state.lacks_locations(&volume, &sites)?
    {
        let row = state.first_locations(&volume, &sites)?;
        put(state, id, &row);
    }
    Ok(())
}

/// Stores the choice of the owner, together with the policy that goes with it.
pub(super) fn set<K: Kv>(
    state: &mut State<K>,
    id: VolumeId,
    policy: Policy,
    names: &[LocationName],
) -> Result<Applied, ApplyCommandError> {
    if names.is_empty() || policy.survive_locations > 0 {
        let text =
            "--locations needs at least one location, and a policy with --survive location=0";
        return Err(MetadError::Invalid(text.into()).into());
    }
    let sites = state.sites()?;
    let has_disks = |name: &&LocationName| {
        sites
            .backends()
            .any(|one| one.location == **name && one.intent == Intent::Serve)
    };
    if let Some(name) = names.iter().find(|name| !has_disks(name)) {
        return Err(MetadError::NotFound(format!("a disk at {name}")).into());
    }
    let row = LocationsRow {
        locations: VolumeLocations::of(names),
        origin: LocationsOrigin::Owner,
    };
    put(state, id, &row);
    volumes::set_policy(state, id, policy)
}

/// Refuses a new policy that would need further locations. A policy that names a location ends the limit.
pub(super) fn follow_policy<K: Kv>(
    state: &mut State<K>,
    volume: &Volume,
) -> Result<(), ApplyCommandError> {
    // Without a row, the log may still be applied by nodes that know no such rule.
    let Some(row) = state.locations_row(volume.id)? else {
        return Ok(());
    };
    if volume.policy.survive_locations > 0 {
        state.delete(key(volume.id));
        return Ok(());
    }
    let sites = state.sites()?;
    let locations = match row.origin {
        LocationsOrigin::Owner => row.locations,
        _ => state.locations_of(volume, &sites)?,
    };
    let all = sites.in_service();
    let own = locations.select(&all);
    if own.len() < all.len() {
        check_placeable(&volume.policy, &own)
            .map_err(|unmet| MetadError::PolicyUnmet(locations.explain(&unmet.to_string())))?;
    }
    Ok(())
}

impl<K: Kv> State<K> {
    /// Returns the locations at which a volume stays.
    #[doc(hidden)]
    pub fn locations_of(
        &self,
        volume: &Volume,
        sites: &SiteMap,
    ) -> Result<VolumeLocations, KvError> {
        let row = self.present_locations(volume, sites)?;
        Ok(row.map(|row| row.locations).unwrap_or_default())
    }

    /// Like [`Self::locations_of`], with their origin. Returns `None` if the policy names a location.
    pub(crate) fn present_locations(
        &self,
        volume: &Volume,
        sites: &SiteMap,
    ) -> Result<Option<LocationsRow>, KvError> {
        if volume.policy.survive_locations > 0 {
            return Ok(None);
        }
        let row = self.locations_row(volume.id)?;
        let mut row = match row.filter(|row| has_backends(&row.locations, sites)) {
            Some(row) => row,
            None => self.first_locations(volume, sites)?,
        };
        // A silent location is expected back, unless it is lost or another home has the vote.
        let main = self.main_location()?;
        let is_awaited = main.is_none_or(|main| row.locations.allows(&main));
        let own = || {
            sites
                .backends()
                .filter(|one| row.locations.allows(&one.location))
        };
        if own().any(|one| {
            takes_shards(one) || (is_awaited && is_serving(one) && one.verdict == Verdict::Down)
        }) {
            return Ok(Some(row));
        }
        // The volume goes on where it has shards. This is not noted, so the shards return when its own disks do.
        let mut others = self.locations_with_shards(volume.id, sites, takes_shards)?;
        if others.is_anywhere() && !own().any(is_serving) {
            others = self.locations_without_data(volume, sites)?;
        }
        row.locations = VolumeLocations::of(row.locations.names.iter().chain(&others.names));
        Ok(Some(row))
    }

    /// Whether the leader must note the locations of a volume: it has none yet, or all their disks are retired.
    pub(crate) fn lacks_locations(
        &self,
        volume: &Volume,
        sites: &SiteMap,
    ) -> Result<bool, KvError> {
        Ok(volume.policy.survive_locations == 0
            && sites.backends().any(takes_shards)
            && !self
                .locations_row(volume.id)?
                .is_some_and(|row| has_backends(&row.locations, sites)))
    }

    /// Returns the locations that the owner has chosen, if any.
    pub(super) fn chosen_locations(
        &self,
        volume: VolumeId,
    ) -> Result<Option<VolumeLocations>, KvError> {
        let row = self.locations_row(volume)?;
        Ok(row
            .filter(|row| row.origin == LocationsOrigin::Owner)
            .map(|row| row.locations))
    }

    pub(super) fn has_noted_locations(&self) -> Result<bool, KvError> {
        let prefix = single(KEY_PREFIX);
        Ok(!self.range(&prefix, &prefix_end(&prefix), 1)?.is_empty())
    }

    fn locations_row(&self, volume: VolumeId) -> Result<Option<LocationsRow>, KvError> {
        self.row(&key(volume))
    }

    fn first_locations(&self, volume: &Volume, sites: &SiteMap) -> Result<LocationsRow, KvError> {
        let locations = self.locations_with_shards(volume.id, sites, |_| true)?;
        Ok(match locations.is_anywhere() {
            false => LocationsRow {
                locations,
                origin: LocationsOrigin::Shards,
            },
            true => LocationsRow {
                locations: self.locations_without_data(volume, sites)?,
                origin: LocationsOrigin::Creation,
            },
        })
    }

    fn locations_without_data(
        &self,
        volume: &Volume,
        sites: &SiteMap,
    ) -> Result<VolumeLocations, KvError> {
        let main = self.main_location()?;
        Ok(VolumeLocations::of_new_volume(
            &volume.policy,
            main.as_ref(),
            &sites.in_service(),
        ))
    }

    /// Returns the locations of those backends that `count` and have a shard of the volume. This reads one row for
    /// each backend.
    fn locations_with_shards(
        &self,
        volume: VolumeId,
        sites: &SiteMap,
        counts: fn(&Backend) -> bool,
    ) -> Result<VolumeLocations, KvError> {
        let mut names = Vec::new();
        for backend in sites
            .backends()
            .filter(|one| one.intent != Intent::Retire && counts(one))
        {
            let first = self.shards_on(backend.id, Some((volume, DatafileId(0), 0)), 1)?;
            if first.first().is_some_and(|shard| shard.0 == volume) {
                names.push(&backend.location);
            }
        }
        Ok(VolumeLocations::of(names))
    }
}

fn is_serving(backend: &Backend) -> bool {
    backend.intent == Intent::Serve
}

fn takes_shards(backend: &Backend) -> bool {
    is_serving(backend) && backend.verdict < Verdict::Down
}

fn has_backends(locations: &VolumeLocations, sites: &SiteMap) -> bool {
    sites
        .backends()
        .any(|one| one.intent != Intent::Retire && locations.allows(&one.location))
}
