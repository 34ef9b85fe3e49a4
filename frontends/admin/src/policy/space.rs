//! Refuses a new policy with which the data of a volume would not fit on the backends.

use super::sized_backends;
use crate::CommandError;
use crate::connection::ClusterConnection;
use crate::units;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::Volume;
use qsfs_proto::internal::VolumeLocations;
use qsfs_volume::space_check::reserve_bytes;
use qsfs_zstor::id::{BackendId, DatafileId};
use qsfs_zstor::internal::{DiskShares, SizedBackend, VolumePolicy};
use qsfs_zstor::policy::{Geometry, Policy};
use std::collections::BTreeMap;

/// The number of records that are listed in one request.
const PAGE: u32 = 1_024;

/// What a volume has on the backends.
#[derive(Debug, Default)]
pub(super) struct StoredData {
    plain_bytes: u64,
    /// The size of the data after compression and encryption, without parity.
    pub(super) object_bytes: u64,
    pub(super) shard_bytes: BTreeMap<BackendId, u64>,
}

impl StoredData {
    /// The size of so much plain data if it compresses like this data.
    pub(super) fn object_bytes_of(&self, plain_bytes: u64) -> u64 {
        let bytes = u128::from(plain_bytes) * u128::from(self.object_bytes)
            / u128::from(self.plain_bytes.max(1));
        bytes.try_into().unwrap_or(u64::MAX)
    }
}

fn room(backends: &[SizedBackend], policy: VolumePolicy) -> u64 {
    DiskShares::of(policy, backends).free_bytes()
}

/// Fails if the backends cannot store the volume with this policy, even after the volume's present shards are deleted.
pub async fn check_space(
    connection: &ClusterConnection,
    volume: &Volume,
    policy: Policy,
) -> anyhow::Result<()> {
    let locations = match policy.survive_locations {
        0 => connection.client().locations(volume.id).await?,
        _ => VolumeLocations::default(),
    };
    let disks = connection.client().required_disks(volume.id).await?;
    check_space_at(connection, volume, policy.with_disks(disks), &locations).await
}

/// Like [`check_space`], for a volume that is to stay at these locations.
pub async fn check_space_at(
    connection: &ClusterConnection,
    volume: &Volume,
    policy: VolumePolicy,
    locations: &VolumeLocations,
) -> anyhow::Result<()> {
    let client = connection.client();
    let present = client.locations(volume.id).await?;
    let old = client.policy_of(volume).await?;
    let mut backends = sized_backends(connection).await?;
    let volumes = client.status().await?.volumes;
    let status = volumes
        .iter()
        .find(|status| status.name == volume.name.as_str());
    let (plain_bytes, unpushed_bytes) =
        status.map_or((0, 0), |status| (status.bytes, status.at_risk_bytes));
    // What retention holds is re-encoded too. Its records are not listed, so it counts as if it did not compress.
    let retention = status.and_then(|status| status.retention.as_ref());
    let held_bytes = retention.map_or(0, |retention| retention.held_bytes);
    // Usually there is so much space that the records need not be read.
    if plain_bytes + held_bytes + unpushed_bytes <= room(&locations.select(&backends), policy) / 2 {
        return Ok(());
    }
    let stored = stored_data(connection, volume, usize::MAX).await?;
    let facts = client.backend_facts().await?;
    for backend in &mut backends {
        let facts = facts.iter().find(|facts| facts.backend == backend.backend);
        backend.free_bytes += facts.map_or(0, |facts| facts.deleting_bytes);
        backend.free_bytes += stored.shard_bytes.get(&backend.backend).unwrap_or(&0);
        // The free space may have been measured before the newest shards were stored.
        backend.free_bytes = backend.free_bytes.min(backend.capacity_bytes);
    }
    let needed = stored.object_bytes + held_bytes + unpushed_bytes;
    let new_room = room(&locations.select(&backends), policy);
    let usable = new_room.saturating_sub(reserve_bytes(new_room));
    // Even a full volume may change to a policy that leaves it at least as much room as its present policy.
    if needed <= usable || new_room >= room(&present.select(&backends), old).max(needed) {
        return Ok(());
    }
    let text = format!(
        "policy {policy} does not fit: volume {} stores {}, and the backends have space for {} with this policy. Add \
         backends, remove files or snapshots, or choose a policy with less parity",
        volume.name,
        units::bytes(needed),
        units::bytes(usable),
    );
    Err(CommandError::new(ErrorKind::PolicyUnmet, text).into())
}

/// Fails if the shards of the volume would not fit into its storage limit with this policy. `new_limit_bytes` is a
/// limit that is set together with the policy, or 0 if the limit is removed.
#[doc(hidden)]
pub async fn check_storage_limit(
    connection: &ClusterConnection,
    volume: &Volume,
    policy: Policy,
    new_limit_bytes: Option<u64>,
) -> anyhow::Result<()> {
    let storage = connection
        .client()
        .storage_limits(Some(volume.id))
        .await?
        .pop();
    let (old, new) = (volume.policy.geometry, policy.geometry);
    let with_parity = |bytes: u64, geometry: Geometry| {
        bytes.saturating_mul(geometry.total() as u64) / geometry.data() as u64
    };
    let limit_bytes = new_limit_bytes
        .or(storage.map(|storage| storage.limit_bytes))
        .unwrap_or(0);
    // Even a full volume may change to a policy with less parity.
    if limit_bytes == 0 || new.total() * old.data() <= old.total() * new.data() {
        return Ok(());
    }
    let volumes = connection.client().status().await?.volumes;
    let status = volumes
        .iter()
        .find(|status| status.name == volume.name.as_str());
    let more_bytes = status.map_or(0, |status| {
        status.at_risk_bytes
            + status
                .retention
                .as_ref()
                .map_or(0, |retention| retention.held_bytes)
    });
    let needed = with_parity(
        stored_data(connection, volume, usize::MAX)
            .await?
            .object_bytes
            + more_bytes,
        new,
    );
    // Tails get at most a sixteenth, and the mount keeps a reserve for the pushes that delete files.
    let for_shards = match storage.filter(|_| new_limit_bytes.is_none()) {
        Some(storage) => storage.piece_bytes_max,
        None => limit_bytes - limit_bytes / 16,
    };
    let usable = for_shards.saturating_sub(with_parity(reserve_bytes(for_shards), new));
    if needed <= usable {
        return Ok(());
    }
    let text = format!(
        "policy {policy} does not fit: volume {} would store {} with it, and its storage limit of {} leaves {} for \
         that. Raise the limit with --storage-limit, remove files or snapshots, or choose a policy with less parity",
        volume.name,
        units::bytes(needed),
        units::bytes(limit_bytes),
        units::bytes(usable),
    );
    Err(CommandError::new(ErrorKind::PolicyUnmet, text).into())
}

/// Sums up the records of a volume, or only so many pages of the oldest ones.
pub(super) async fn stored_data(
    connection: &ClusterConnection,
    volume: &Volume,
    pages_max: usize,
) -> anyhow::Result<StoredData> {
    let mut stored = StoredData::default();
    let mut after = DatafileId(0);
    for _ in 0..pages_max {
        let page = connection
            .client()
            .list_records(volume.id, None, after, PAGE)
            .await?;
        let Some(last) = page.last() else {
            break;
        };
        after = last.datafile;
        for record in &page {
            stored.plain_bytes += record.plain_bytes;
            stored.object_bytes += record.object_bytes;
            for shard in &record.shards {
                *stored.shard_bytes.entry(shard.backend).or_default() += record.shard_bytes;
            }
        }
    }
    Ok(stored)
}
