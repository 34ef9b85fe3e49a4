//! Finds the journals and checkpoints that lack their margin beyond the policy, and chooses better stripes for them.
//!
//! They were pushed by an older version, or while space or backends were lacking, or the cluster has grown since. They
//! meet their policy, so they are no finding, and get their margin only from space that writes can spare.

use super::assess::{ShardHealth, shard_health};
use super::facts::RecordName;
use super::free_space::{SHORT_BELOW_BYTES, SHORT_BELOW_PERCENT};
use super::index::Index;
use super::limit_shortage::limit_reserve_bytes;
use crate::placement::{self, SiteMap};
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use crate::state::record_set::RecordSet;
use qsfs_types::api::Volume;
use qsfs_zstor::codec::Layout;
use qsfs_zstor::id::{BackendId, Stream, VolumeId};
use qsfs_zstor::internal::{NamesMargin, SizedBackend, names_geometry, names_margin, place_names};
use qsfs_zstor::placement::{Site, survival};
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};

/// Whether a record is a journal or a checkpoint in the geometry that the policy gives to those.
pub(super) fn has_names_geometry(record: &EncodingRecord, policy: &Policy) -> bool {
    record.stream == Stream::Meta && names_geometry(policy) == Some(record.geometry)
}

/// Whether a record has the geometry of a former policy, or a narrowed geometry.
pub fn has_outdated_geometry(record: &EncodingRecord, policy: &Policy) -> bool {
    record.geometry != policy.geometry && !has_names_geometry(record, policy)
}

fn in_service(sites: &SiteMap) -> Vec<Site> {
    sites.in_service().iter().map(SizedBackend::site).collect()
}

/// The margin of a record if all its shards are readable. Contents have none.
pub(super) fn margin_of(record: &EncodingRecord, policy: &Policy, sites: &SiteMap) -> NamesMargin {
    if !has_names_geometry(record, policy) {
        return NamesMargin::None;
    }
    let shards = Vec::from_iter(
        record
            .shards
            .iter()
            .map(|shard| sites.disk_of(shard.backend)),
    );
    names_margin(policy, record.geometry, &shards, &in_service(sites))
}

/// What the index knows of the margins.
#[derive(Debug, Default)]
pub(super) struct NameMargins {
    /// The records that lack the full margin, and have no shard that is absent or needs a rebuild.
    lacking: RecordSet,
    /// The records with two shards on one disk. Their margin depends on which other disks exist.
    pub(super) crowded: RecordSet,
    /// For each volume, the journals and checkpoints that lack their extra parity altogether.
    plain: BTreeMap<VolumeId, RecordSet>,
}

impl NameMargins {
    pub(super) fn add(&mut self, record: &EncodingRecord, policy: &Policy, sites: &SiteMap) {
        let name = (record.volume, record.datafile);
        if record.stream == Stream::Meta
            && names_geometry(policy).is_some_and(|geometry| geometry != record.geometry)
        {
            self.plain.entry(record.volume).or_default().insert(name);
        }
        let mut health = record
            .shards
            .iter()
            .map(|shard| shard_health(shard, sites.backend(shard.backend)));
        if record.stream != Stream::Meta || health.any(|health| health != ShardHealth::Live) {
            return;
        }
        if margin_of(record, policy, sites) < NamesMargin::Disk {
            self.lacking.insert(name);
        }
        let disks = BTreeSet::from_iter(
            record
                .shards
                .iter()
                .map(|shard| sites.disk_of(shard.backend)),
        );
        if disks.len() < record.shards.len() {
            self.crowded.insert(name);
        }
    }

    pub(super) fn remove(&mut self, name: RecordName) {
        self.lacking.remove(name);
        self.crowded.remove(name);
        if let Some(plain) = self.plain.get_mut(&name.0) {
            plain.remove(name);
        }
    }

    pub(super) fn without_extra_parity(&self, volume: VolumeId) -> u64 {
        self.plain.get(&volume).map_or(0, |all| all.len() as u64)
    }

    pub(super) fn remove_volume(&mut self, volume: VolumeId) {
        self.lacking.remove_volume(volume);
        self.crowded.remove_volume(volume);
        self.plain.remove(&volume);
    }
}

/// The journals and checkpoints that lack their full margin, also those that only retained states have.
pub fn names_without_margin(index: &Index) -> RecordSet {
    index.margins.lacking.clone()
}

/// Returns the geometry and the backends of a stripe that gives a record a greater margin, if there is room for one.
pub fn wider_stripe<K: Kv>(
    state: &State<K>,
    volume: &Volume,
    record: &EncodingRecord,
    mut candidates: Vec<SizedBackend>,
) -> Result<Option<(Geometry, Vec<BackendId>)>, KvError> {
    let policy = &volume.policy;
    let survive_disks = state.policy_of(volume)?.survive_disks;
    let layout = names_geometry(policy)
        .filter(|_| record.stream == Stream::Meta)
        .and_then(|geometry| Layout::new(geometry, record.object_bytes, record.piece_bytes).ok());
    let Some(layout) = layout else {
        return Ok(None);
    };
    let geometry = layout.geometry();
    let shard_bytes = layout.stored_shard_bytes();
    if let Some(storage) = state.volume_storage(volume.id)?
        && storage.free_bytes
            < limit_reserve_bytes(volume, storage) + shard_bytes * geometry.total() as u64
    {
        return Ok(None);
    }
    let sites = state.sites()?;
    for candidate in &mut candidates {
        let reserve_bytes =
            SHORT_BELOW_BYTES.min(candidate.capacity_bytes / 100 * SHORT_BELOW_PERCENT);
        candidate.free_bytes = candidate.free_bytes.saturating_sub(reserve_bytes);
    }
    let placed = place_names(policy, shard_bytes, &candidates, &[]).filter(|placed| {
        let disks = Vec::from_iter(placed.iter().map(|id| sites.disk_of(*id)));
        let before = placement::budget(placement::survival(record, &sites, |_| true));
        let after = placement::budget(survival(
            geometry,
            &Vec::from_iter(placed.iter().map(|id| sites.site(*id))),
        ));
        names_margin(policy, geometry, &disks, &in_service(&sites))
            > margin_of(record, policy, &sites)
            && (after.backends >= before.backends
                || (has_outdated_geometry(record, policy) && after.backends >= survive_disks))
    });
    Ok(placed.map(|placed| (geometry, placed)))
}
