//! Warns before a disk is added or resized so that some disk takes several shards of a stripe.

use super::AgentChange;
use crate::config::AgentConfig;
use qsfs_proto::api::{Backend, Intent};
use qsfs_proto::internal::VolumeLocations;
use qsfs_proto::units;
use qsfs_zstor::id::{BackendId, VolumeName};
use qsfs_zstor::internal::{DiskShares, SizedBackend, VolumePolicy};

/// Returns a line, after a line break, if new data of the volume would survive the loss of fewer disks.
pub(super) fn warning(
    change: &AgentChange,
    config: &AgentConfig,
    known: &[Backend],
    (name, policy, locations): (&VolumeName, VolumePolicy, &VolumeLocations),
) -> Option<String> {
    let (replaced, capacity_bytes) = match *change {
        AgentChange::Attach {
            replaces,
            capacity_bytes,
            ..
        } => (replaces, capacity_bytes),
        AgentChange::Resize {
            backend,
            capacity_bytes,
        } => (Some(backend), capacity_bytes),
        _ => return None,
    };
    let serving = known.iter().filter(|one| one.intent == Intent::Serve);
    let before = Vec::from_iter(serving.map(|one| one.sized(one.id, 0)));
    let with_size = |capacity_bytes| {
        let id = BackendId(u64::MAX);
        let new = SizedBackend {
            backend: id,
            location: config.location.clone(),
            node: config.node.clone(),
            disk: id,
            capacity_bytes,
            free_bytes: 0,
        };
        Vec::from_iter(
            before
                .iter()
                .filter(|one| Some(one.backend) != replaced)
                .cloned()
                .chain([new]),
        )
    };
    let now = DiskShares::of(policy, &locations.select(&before)).losable_disks();
    let losable =
        |bytes| DiskShares::of(policy, &locations.select(&with_size(bytes))).losable_disks();
    let then = Some(losable(capacity_bytes)).filter(|then| *then < now)?;
    let smaller = (1..100)
        .rev()
        .map(|percent| capacity_bytes / 100 * percent)
        .find(|bytes| losable(*bytes) >= now);
    let way_out = smaller.map(|bytes| format!(". A size of {} avoids that", units::bytes(bytes)));
    Some(format!(
        "\nwarning: to use all space, a disk then takes several shards, so new data of volume {name} may survive \
         the loss of only {} instead of {now}{}",
        units::counted(then.into(), "disk"),
        way_out.unwrap_or_default()
    ))
}
