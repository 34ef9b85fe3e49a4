//! Says what a policy gives on the present disks, and what the change to it costs.

use super::locations::locations_line;
use super::space::{StoredData, stored_data};
use crate::connection::ClusterConnection;
use qsfs_proto::api::Volume;
use qsfs_proto::internal::VolumeLocations;
use qsfs_proto::status::{BackendState, Status};
use qsfs_proto::units::{bytes, counted};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::internal::{DiskShares, SizedBackend, VolumePolicy};
use qsfs_zstor::policy::Policy;
use std::collections::BTreeSet;

/// Estimates read so many pages of records, which cover half a terabyte.
const SAMPLE_PAGES: usize = 8;

/// Says in one line what a policy survives on these backends, and what it stores.
pub fn policy_summary(policy: &VolumePolicy, backends: &[SizedBackend]) -> String {
    let locations = policy.survive_locations;
    let nodes = policy.survive_nodes;
    let disks = DiskShares::of(policy, backends).losable_disks();
    if disks == 0 {
        return format!("policy {policy}, which the present disks cannot meet");
    }
    // The loss of a location includes that of a node, and the loss of a node that of a disk.
    let kinds = [
        (locations, 0, "location"),
        (nodes, locations, "node"),
        (disks, locations.max(nodes), "disk"),
    ];
    let named = kinds
        .into_iter()
        .filter(|(count, implied, _)| count > implied);
    format!(
        "policy {policy}, survives the loss of {}; {:.2} bytes stored per byte",
        Vec::from_iter(named.map(|(count, _, kind)| counted(count.into(), kind))).join(" or "),
        policy.geometry.total() as f64 / policy.geometry.data() as f64
    )
}

/// Returns the plan for giving a volume another policy, with which it stays at `new_locations`.
pub async fn policy_plan(
    connection: &ClusterConnection,
    volume: &Volume,
    new: &VolumePolicy,
    new_locations: &VolumeLocations,
) -> anyhow::Result<String> {
    let all = super::sized_backends(connection).await?;
    let old_locations = connection.client().locations(volume.id).await?;
    let old_backends = &old_locations.select(&all);
    let backends = &new_locations.select(&all);
    let status = connection.client().status().await?;
    let old = &connection.client().policy_of(volume).await?;
    let before = DiskShares::of(old, old_backends);
    let after = DiskShares::of(new, backends);
    let stored = status
        .volumes
        .iter()
        .find(|one| one.name == volume.name.as_str());
    let (plain_bytes, datafiles) = stored.map_or((0, 0), |stored| {
        (
            stored.bytes
                + stored
                    .retention
                    .as_ref()
                    .map_or(0, |retention| retention.held_bytes),
            stored.datafiles,
        )
    });
    let mut lines = vec![
        format!("change volume {}", volume.name),
        format!("from {}", policy_summary(old, old_backends)),
        format!("to   {}", policy_summary(new, backends)),
    ];
    lines.extend(locations_line(new, new_locations, &all));
    if new.survive_locations < old.survive_locations
        || new.survive_disks < old.survive_disks
        || new.survive_nodes.max(new.survive_locations) < old.survive_nodes
        || after.losable_disks()
            < stored
                .map_or(0, |stored| stored.loss_budget.backends)
                .max(before.losable_disks())
    {
        lines.push("warning: the volume will survive fewer losses than now".to_owned());
    }
    lines.push(match before.total_bytes() {
        0 => format!("the disks will hold {} of data", bytes(after.total_bytes())),
        now => format!(
            "the disks will hold {} of data, and hold {} now",
            bytes(after.total_bytes()),
            bytes(now)
        ),
    });
    let present_bytes = room_beside_other_files(new, backends, &status);
    if present_bytes < after.total_bytes() {
        lines.push(format!(
            "only {} will fit while the other files stay on these disks",
            bytes(present_bytes)
        ));
    }
    let locations = status
        .backends
        .iter()
        .filter(|one| {
            one.shards > 0
                && one
                    .location
                    .parse()
                    .is_ok_and(|name| old_locations.allows(&name))
        })
        .map(|one| one.location.as_str());
    let locations =
        BTreeSet::from_iter(locations.chain(backends.iter().map(|one| one.location.as_str())));
    if locations.len() > 1 {
        let sample = stored_data(connection, volume, SAMPLE_PAGES).await?;
        let leaves_location = old_backends
            .iter()
            .any(|one| !new_locations.allows(&one.location));
        let crossing = crossing_bytes(
            plain_bytes,
            (old, new, leaves_location),
            (&after, backends),
            &sample,
        );
        lines.push(format!(
            "about {} will cross the internet for this change",
            bytes(crossing)
        ));
        lines.extend(uploads_line(new, &after, &all));
        lines.push(local_reads(new, &after));
    } else {
        lines.push(
            "all disks of the volume are at one location, so neither this change nor \
                    a read there crosses the internet"
                .to_owned(),
        );
    }
    if new.geometry != old.geometry {
        lines.push(reencoding_lines(plain_bytes, datafiles));
    }
    Ok(lines.join("\n"))
}

/// The bytes that a policy can store in the space that these backends have left it.
fn room_beside_other_files(
    policy: &VolumePolicy,
    backends: &[SizedBackend],
    status: &Status,
) -> u64 {
    let offered = |one: &SizedBackend| {
        let reported = status
            .backends
            .iter()
            .find(|other| other.id == one.backend.0 && other.is(BackendState::Up));
        one.clone().within(reported.map_or(u64::MAX, |other| {
            other.used_bytes.saturating_add(other.free_bytes)
        }))
    };
    DiskShares::of(policy, &Vec::from_iter(backends.iter().map(offered))).total_bytes()
}

fn reencoding_lines(plain_bytes: u64, datafiles: u64) -> String {
    format!(
        "the agents re-encode {} in {datafiles} datafiles in the background; `qsfs status` shows the progress\n\
         if you keep your own copies of metadata backups, make a new one when re-encoding has finished",
        bytes(plain_bytes)
    )
}

/// Says which volume would no longer fit if each of these backends had this size.
pub async fn shortage_after_resize(
    connection: &ClusterConnection,
    resized: &[(BackendId, u64)],
) -> anyhow::Result<Option<String>> {
    let all = super::in_service(connection).await?.into_iter();
    let backends = Vec::from_iter(all.map(|(_, backend)| backend));
    let mut changed = backends.clone();
    for one in &mut changed {
        if let Some(&(_, bytes)) = resized.iter().find(|(id, _)| *id == one.backend) {
            (one.capacity_bytes, one.free_bytes) = (bytes, bytes);
        }
    }
    let status = connection.client().status().await?;
    for volume in connection.client().volumes().await? {
        let locations = connection.client().locations(volume.id).await?;
        let policy = connection.client().policy_of(&volume).await?;
        let [before, after] = [&backends, &changed]
            .map(|all| DiskShares::of(policy, &locations.select(all)).total_bytes());
        if after < before && stores_more(connection, &status, &volume, after).await? {
            return Ok(Some(format!(
                "the disks would hold {} of volume {} instead of {}, and it stores more than that",
                bytes(after),
                volume.name,
                bytes(before)
            )));
        }
    }
    Ok(None)
}

/// Whether the compressed datafiles of a volume exceed this room.
async fn stores_more(
    connection: &ClusterConnection,
    status: &Status,
    volume: &Volume,
    room_bytes: u64,
) -> anyhow::Result<bool> {
    let stored = status
        .volumes
        .iter()
        .find(|one| one.name == volume.name.as_str());
    let Some(stored) = stored.filter(|stored| stored.bytes > room_bytes) else {
        return Ok(false);
    };
    let sample = stored_data(connection, volume, SAMPLE_PAGES).await?;
    Ok(sample.object_bytes_of(stored.bytes) > room_bytes)
}

/// Returns a line for each volume that has less room without this backend.
pub async fn room_without(
    connection: &ClusterConnection,
    leaving: BackendId,
) -> anyhow::Result<String> {
    let backends = super::sized_backends(connection).await?;
    let left = Vec::from_iter(
        backends
            .iter()
            .filter(|one| one.backend != leaving)
            .cloned(),
    );
    let status = connection.client().status().await?;
    let mut text = String::new();
    for volume in connection.client().volumes().await? {
        let name = &volume.name;
        let locations = connection.client().locations(volume.id).await?;
        let policy = connection.client().policy_of(&volume).await?;
        let [before, after] = [&backends, &left]
            .map(|all| DiskShares::of(policy, &locations.select(all)).total_bytes());
        if after >= before {
            continue;
        }
        if after == 0 {
            let disks = match policy.survive_disks {
                1 => "a disk".to_owned(),
                disks => format!("{disks} disks"),
            };
            text += &format!(
                "warning: without it, volume {name} does not survive the loss of {disks}\n"
            );
            continue;
        }
        text += &format!(
            "without it, the disks hold {} of volume {name} instead of {}\n",
            bytes(after),
            bytes(before)
        );
        if stores_more(connection, &status, &volume, after).await? {
            text += "warning: it stores more than that, so the drain fills the other disks, and cannot \
                     end at full policy before you add one\n";
        }
    }
    Ok(text)
}

/// Estimates the traffic between locations. It assumes that all data is compressed and spread like the sample.
#[expect(
    clippy::cast_possible_truncation,
    reason = "it is an estimate, and the cast saturates"
)]
fn crossing_bytes(
    plain_bytes: u64,
    (old, new, leaves_location): (&VolumePolicy, &VolumePolicy, bool),
    (after, backends): (&DiskShares, &[SizedBackend]),
    sample: &StoredData,
) -> u64 {
    let data = old.geometry.data() as f64;
    let sampled_shard_bytes = (sample.object_bytes as f64 / data).max(1.0);
    let shard_bytes = sample.object_bytes_of(plain_bytes) as f64 / data;
    let shards = after.of_locations().into_iter().map(|(location, share)| {
        let there = backends.iter().filter(|one| one.location == *location);
        let held_bytes: u64 = there
            .clone()
            .filter_map(|one| sample.shard_bytes.get(&one.backend))
            .sum();
        let held = held_bytes as f64 / sampled_shard_bytes;
        if old.geometry != new.geometry {
            // Each agent that gets a new shard reads the whole datafile, from its own location as far as it can.
            let nodes = BTreeSet::from_iter(there.map(|one| &one.node));
            share.min(nodes.len() as f64) * (data - held).max(0.0)
        } else if old != new || leaves_location {
            (share - held).max(0.0)
        } else {
            0.0
        }
    });
    (shards.sum::<f64>() * shard_bytes) as u64
}

/// Says what a push uploads from the location of the cluster's oldest disk, even if the volume has no disk there.
fn uploads_line(policy: &Policy, shares: &DiskShares, all: &[SizedBackend]) -> Option<String> {
    let from = &all.iter().min_by_key(|one| one.disk)?.location;
    let kept = shares.of_locations().get(from).copied().unwrap_or(0.0);
    let factor = (policy.geometry.total() as f64 - kept) / policy.geometry.data() as f64;
    Some(format!(
        "a push from {from} will upload about {factor:.1} bytes per byte"
    ))
}

/// Says which locations will have enough shards to read by themselves.
fn local_reads(policy: &Policy, shares: &DiskShares) -> String {
    let data = policy.geometry.data() as f64;
    let all = shares.of_locations();
    let enough = all.iter().filter(|(_, share)| **share > data - 0.01);
    let enough = Vec::from_iter(enough.map(|(location, _)| location.as_str()));
    let who = match enough.len() {
        1 if all.len() == 1 => format!("only {} will have the data", enough[0]),
        // The shares are averages, and one stripe may lie at one location.
        _ if policy.survive_locations == 0 => {
            return "the policy names no location, so reads may cross the internet".to_owned();
        }
        0 => return "no location will be able to read the files without the internet".to_owned(),
        // Only here does the policy itself guarantee it.
        _ if all.len() == policy.survive_locations as usize + 1 => {
            "each location will have all data".to_owned()
        }
        _ => format!("{} will have most or all data", enough.join(" and ")),
    };
    format!("{who}, and can read that without the internet")
}
