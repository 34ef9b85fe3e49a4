//! Assesses a record: what it survives now, and what has to be done for it.

use super::names::{has_names_geometry, has_outdated_geometry};
use crate::placement::{self, SiteMap};
use qsfs_types::api::{Backend, Intent, Verdict};
use qsfs_types::status::LossBudget;
use qsfs_zstor::internal::VolumePolicy;
use qsfs_zstor::policy::Policy;
use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};

/// The condition of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardHealth {
    /// Stored on a backend that answers.
    Live,
    /// Readable, but its backend is being drained.
    Leaving,
    /// Its backend is down and may come back.
    Absent,
    /// Reported as missing or corrupt.
    Bad,
    /// Its backend is lost, retired or unknown.
    Gone,
}

impl ShardHealth {
    /// Whether the shard can be read now.
    pub fn readable(self) -> bool {
        matches!(self, Self::Live | Self::Leaving)
    }

    /// Whether the shard must be rebuilt: elsewhere or, if it is only bad, possibly in place.
    pub fn needs_rebuild(self) -> bool {
        matches!(self, Self::Leaving | Self::Bad | Self::Gone)
    }
}

/// The condition of a shard on this backend.
pub fn shard_health(shard: &Shard, backend: Option<&Backend>) -> ShardHealth {
    let Some(backend) = backend else {
        return ShardHealth::Gone;
    };
    if backend.intent == Intent::Retire || backend.verdict == Verdict::Lost {
        return ShardHealth::Gone;
    }
    if shard.state != ShardState::Stored {
        return ShardHealth::Bad;
    }
    match (backend.verdict, backend.intent) {
        (Verdict::Down, _) => ShardHealth::Absent,
        (_, Intent::Drain) => ShardHealth::Leaving,
        _ => ShardHealth::Live,
    }
}

/// What the planner needs to know of a record. Small, because the index holds one for every record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Assessment {
    /// The losses that the record still survives.
    pub budget: LossBudget,
    /// Readable shards beyond `k`, without the extra parity of journals. Negative if the record is unreadable.
    pub spare: i8,
    /// The readable shards do not satisfy the policy.
    pub below_policy: bool,
    /// Fewer than `k` shards are readable.
    pub unreadable: bool,
    /// Shards to rebuild.
    pub to_rebuild: u8,
    /// How many of the shards to rebuild were reported as missing or corrupt.
    pub bad: u8,
    /// The policy would not be satisfied even if all shards were readable where they are. Moves may help. The index
    /// also sets this for a record with shards outside of the locations of its volume.
    pub misplaced: bool,
    /// The record has the geometry of a former policy.
    pub to_reencode: bool,
}

impl Assessment {
    /// Whether re-silvering has something to do or to try.
    pub fn needs_work(&self) -> bool {
        self.to_rebuild > 0 || self.misplaced
    }

    /// Whether the record needs moves to meet its policy, and has shards to rebuild besides.
    pub(super) const fn lacks_shards_and_moves(&self) -> bool {
        self.misplaced && self.below_policy && self.to_rebuild > 0
    }
}

/// Assesses a record with the current backends.
pub fn assess(record: &EncodingRecord, policy: &Policy, sites: &SiteMap) -> Assessment {
    assess_with_disks(record, &policy.with_disks(1), sites)
}

/// Like [`assess`], with the number of disks that the owner has demanded.
pub(super) fn assess_with_disks(
    record: &EncodingRecord,
    policy: &VolumePolicy,
    sites: &SiteMap,
) -> Assessment {
    let health: Vec<_> = record
        .shards
        .iter()
        .map(|shard| shard_health(shard, sites.backend(shard.backend)))
        .collect();
    let count = |test: fn(ShardHealth) -> bool| health.iter().filter(|h| test(**h)).count();
    let small = |count: usize| i8::try_from(count).expect("at most 64 shards");
    let readable = count(ShardHealth::readable);
    let now = placement::survival(record, sites, |index| health[index].readable());
    let later = placement::survival(record, sites, |_| true);
    let mut budget = placement::budget(now);
    let mut spare = small(readable) - small(record.geometry.data());
    if has_names_geometry(record, policy) {
        // The extra parity must neither put a journal behind the contents in the queue, nor raise the status figures.
        let extra = small(record.geometry.parity() - policy.geometry.parity());
        spare -= spare.clamp(0, extra);
        let (_, parity): (u32, u32) = policy.geometry.into();
        for losses in [
            &mut budget.locations,
            &mut budget.nodes,
            &mut budget.backends,
        ] {
            *losses = parity.min(*losses);
        }
    }
    // Even a policy that names no location and no node must survive the loss of a disk.
    let is_alone = later.is_some_and(|later| later.backends == 0);
    let has_no_spare_disk = now.is_some_and(|now| now.backends == 0);
    Assessment {
        budget,
        spare,
        below_policy: has_no_spare_disk || !placement::meets(policy, now),
        unreadable: readable < record.geometry.data(),
        to_rebuild: small(count(ShardHealth::needs_rebuild)).unsigned_abs(),
        bad: small(count(|h| h == ShardHealth::Bad)).unsigned_abs(),
        misplaced: is_alone || !placement::meets(policy, later),
        to_reencode: has_outdated_geometry(record, policy),
    }
}
