//! Says what fits into each volume, which space its policy cannot use, and where a disk is needed.

use super::advice::PolicyAdvice;
use crate::placement::SiteMap;
use crate::state::backends::BackendLoad;
use qsfs_metad_state::internal::RequiredDisks;
use qsfs_proto::api::{Backend, BackendFacts, Volume};
use qsfs_proto::internal::{VolumeCapacity, VolumeLocations, expected_shares};
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict, VolumeStatus};
use qsfs_proto::units;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::internal::{DiskShares, VolumePolicy, WantedDisk, check_placeable};
use qsfs_zstor::placement::capacity_per_shard;
use qsfs_zstor::policy::Policy;
use std::collections::{BTreeMap, BTreeSet};

/// A disk is advised if it gains more than `1 / WORTHWHILE_PART` of the volume.
const WORTHWHILE_PART: u64 = 32;

/// The room below which a volume of this size needs a disk. It is above the reserve of a mount, so the finding appears
/// before `df` shows zero.
fn least_room_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 12).min(512 << 20).max(total_bytes / 100)
}

/// The backends of the cluster with their free space.
pub(super) struct ClusterCapacity<'a> {
    required_disks: &'a RequiredDisks,
    sites: &'a SiteMap,
    free: BTreeMap<BackendId, u64>,
    facts: &'a BTreeMap<BackendId, BackendFacts>,
    /// The bytes of all shards.
    pub(super) stored_bytes: u64,
    /// Many volumes may have the same policy, and the search for a better one tries every geometry.
    advice: BTreeMap<(String, [u32; 2], VolumeLocations), Vec<PolicyAdvice>>,
}

impl<'a> ClusterCapacity<'a> {
    pub(super) fn new(
        (sites, required_disks): (&'a SiteMap, &'a RequiredDisks),
        backends: &[(Backend, BackendLoad)],
        facts: &'a BTreeMap<BackendId, BackendFacts>,
    ) -> Self {
        let free = |(backend, load): &(Backend, BackendLoad)| {
            let reported = facts.get(&backend.id).filter(|facts| facts.healthy);
            let unused = backend.capacity_bytes.saturating_sub(load.bytes);
            (
                backend.id,
                reported.map_or(unused, |facts| {
                    facts
                        .free_bytes
                        .min(unused)
                        .saturating_sub(facts.names_reserve_bytes)
                }),
            )
        };
        Self {
            required_disks,
            sites,
            facts,
            free: backends.iter().map(free).collect(),
            stored_bytes: backends.iter().map(|(_, load)| load.bytes).sum(),
            advice: BTreeMap::new(),
        }
    }

    fn backends_at(&self, locations: &VolumeLocations) -> Vec<&'a Backend> {
        let all = self.sites.backends();
        all.filter(|backend| locations.allows(&backend.location))
            .collect()
    }

    fn shares(&self, policy: &VolumePolicy, locations: &VolumeLocations) -> DiskShares {
        expected_shares(policy, &self.backends_at(locations), |backend| {
            self.sites.sized(backend, self.free[&backend.id])
        })
    }

    /// The model without the space that other files take from the backends.
    fn beside_other_files(&self, policy: &VolumePolicy, locations: &VolumeLocations) -> DiskShares {
        expected_shares(policy, &self.backends_at(locations), |backend| {
            let sized = self.sites.sized(backend, 0);
            match self.facts.get(&backend.id).filter(|facts| facts.healthy) {
                Some(facts) => sized.within(facts.used_bytes.saturating_add(facts.free_bytes)),
                None => sized,
            }
        })
    }

    /// The bytes of shards that still fit at the policy of a volume. `None` if the disks cannot meet it.
    pub(super) fn room_for_shards(
        &self,
        volume: &Volume,
        locations: &VolumeLocations,
    ) -> Option<u64> {
        let policy = &self.required_disks.policy_of(volume);
        let shares = self.shares(policy, locations);
        let per_shard = shares.free_bytes() / policy.geometry.data() as u64;
        (shares.total_bytes() > 0).then(|| per_shard.saturating_mul(policy.geometry.total() as u64))
    }

    /// Estimates what a volume stores without parity. Only the records know the compressed size, and this is at least
    /// as much.
    fn stored_bytes_of(&self, policy: &Policy, status: &VolumeStatus) -> u64 {
        let per_shard = self.stored_bytes / policy.geometry.total() as u64;
        status.bytes.min(per_shard * policy.geometry.data() as u64)
    }

    pub(super) fn has_disks_outside(&self, locations: &VolumeLocations) -> bool {
        let all = self.sites.in_service();
        all.iter().any(|one| !locations.allows(&one.location))
    }

    /// Returns the advised policy that gives a volume a copy outside of its `locations`, if the disks there have room
    /// for the copy, and the storage limit of the volume allows it.
    pub(super) fn copy_elsewhere(
        &mut self,
        volume: &Volume,
        locations: &VolumeLocations,
        status: &VolumeStatus,
        limit_bytes: Option<u64>,
    ) -> Option<Policy> {
        let stored_bytes = self.stored_bytes_of(&volume.policy, status);
        let others = self.sites.in_service().into_iter();
        let others = others.filter(|one| !locations.allows(&one.location));
        let free_bytes: u64 = others.map(|one| self.free[&one.backend]).sum();
        let present = self.required_disks.policy_of(volume);
        let policy = self
            .advice_for(present, locations, status)
            .iter()
            .find(|advice| advice.gains_location && advice.room_bytes >= stored_bytes)?
            .policy;
        let per_shard = stored_bytes / policy.geometry.data() as u64;
        let then_bytes = per_shard.saturating_mul(policy.geometry.total() as u64);
        (free_bytes > stored_bytes && limit_bytes.is_none_or(|limit| then_bytes <= limit))
            .then_some(policy)
    }

    fn advice_for(
        &mut self,
        policy: VolumePolicy,
        locations: &VolumeLocations,
        status: &VolumeStatus,
    ) -> &[PolicyAdvice] {
        let disks = status.loss_budget.backends;
        self.advice
            .entry((
                policy.as_options(),
                [policy.survive_disks, disks],
                locations.clone(),
            ))
            .or_insert_with(|| PolicyAdvice::find(policy, disks, self.sites, locations))
    }

    /// Fills in the capacity of a volume and the advice for it. Returns a finding if it needs a disk. A volume that is
    /// `meant_to_stay` at one location is not advised to leave it.
    pub(super) fn describe(
        &mut self,
        volume: &Volume,
        (locations, meant_to_stay): (&VolumeLocations, bool),
        status: &mut VolumeStatus,
    ) -> Option<Finding> {
        let policy = self.required_disks.policy_of(volume);
        let data = policy.geometry.data() as u64;
        let stored_bytes = self.stored_bytes_of(&policy, status);
        let mut advice = Vec::from_iter(self.advice_for(policy, locations, status));
        advice.retain(|advice| !(meant_to_stay && advice.gains_location));
        if let Some(advice) = advice
            .iter()
            .find(|advice| advice.room_bytes >= stored_bytes)
        {
            status.advice = advice.text(volume, status.retention.is_some());
        }
        let too_small = advice
            .iter()
            .find(|advice| advice.gains_location && advice.room_bytes < stored_bytes);
        let too_small = too_small.map(|advice| {
            format!(
                "To survive the loss of a location, volume {} needs at least {} more outside of the largest one.",
                volume.name,
                units::bytes(stored_bytes - advice.room_bytes)
            )
        });
        let shares = self.shares(&policy, locations);
        let present = self.beside_other_files(&policy, locations);
        let total_bytes = Some(present.total_bytes()).filter(|bytes| *bytes > 0)?;
        let mut free_bytes = shares.free_bytes();
        if status.below_policy > 0 && status.to_reencode == 0 {
            // Data below policy will need its share of the free space.
            free_bytes = free_bytes.min(total_bytes.saturating_sub(stored_bytes));
        }
        let to_add =
            disks_to_add(&policy, &present).map(|text| match total_bytes < shares.total_bytes() {
                true => format!("{text} Removing other files from the disks helps too."),
                false => text,
            });
        status.capacity = Some(VolumeCapacity {
            total_bytes,
            free_bytes,
            unusable_bytes: present.unusable_bytes(),
            advice: too_small.or(to_add).unwrap_or_default(),
        });
        // If the policy needs a lost disk, other findings ask for that one.
        let in_service = locations.select(&self.sites.in_service());
        check_placeable(policy, &in_service).ok()?;
        let least_bytes = least_room_bytes(total_bytes);
        let free = Vec::from_iter(in_service.iter().map(|one| self.free[&one.backend]));
        let accepted_bytes = capacity_per_shard(&free, policy.geometry).saturating_mul(data);
        let goes_below =
            accepted_bytes > free_bytes.saturating_add(least_bytes / 2) || status.below_policy > 0;
        (free_bytes < least_bytes && goes_below)
            .then(|| self.disk_needed(volume, &shares, free_bytes))
    }

    fn disk_needed(&self, volume: &Volume, shares: &DiskShares, free_bytes: u64) -> Finding {
        let full = shares.bottlenecks(least_room_bytes(shares.total_bytes()));
        let full = full.iter().filter_map(|id| self.sites.backend(*id));
        let places = BTreeSet::from_iter(
            full.map(|one| place(&volume.policy, one.location.as_str(), one.node.as_str())),
        );
        let text = format!(
            "volume {} has room for only {} more at its policy, and what is written beyond that survives less. Add a \
             disk {}, or delete data",
            volume.name,
            units::bytes(free_bytes),
            Vec::from_iter(places).join(" and ")
        );
        Finding::new(
            FindingKind::DiskNeeded,
            &volume.name,
            StatusVerdict::Warning,
            text,
        )
    }
}

fn place(policy: &Policy, location: &str, node: &str) -> String {
    match (policy.survive_locations, policy.survive_nodes) {
        (0, 1..) => format!("on {node} at {location}"),
        _ => format!("at {location}"),
    }
}

fn disks_to_add(policy: &Policy, shares: &DiskShares) -> Option<String> {
    let (wanted, then_bytes) = shares.wanted_disks();
    let total_bytes = shares.total_bytes();
    let describe = |disk: &WantedDisk| {
        format!(
            "{} {}",
            units::bytes(disk.bytes),
            place(policy, disk.location.as_str(), disk.node.as_str())
        )
    };
    (then_bytes.saturating_sub(total_bytes) > total_bytes / WORTHWHILE_PART).then(|| {
        format!(
            "The policy {} cannot use {} of the disks. With another {}, it would hold {} instead of {}.",
            policy.geometry,
            units::bytes(shares.unusable_bytes()),
            Vec::from_iter(wanted.iter().map(describe)).join(" and "),
            units::bytes(then_bytes),
            units::bytes(total_bytes)
        )
    })
}
