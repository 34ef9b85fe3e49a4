//! Finds out from the capacity model which moves make room for more data, and which would take room away.
//!
//! Backends can be equally full while space is out of reach: a new stripe needs room in enough failure domains. Such
//! space is *blocked*. Moves from the bottlenecks to other disks free it. They cross links and may put a further shard
//! on a disk, so they are made only after a change of the disks or the policy, or when the space will soon be needed.

use super::fullness::BackendSpace;
use crate::plan::index::Index;
use qsfs_types::api::{Intent, Volume};
use qsfs_types::status::LossBudget;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::internal::{DiskShares, VolumePolicy};

/// Less than `1 / BLOCKED_PART` of the volume is not worth any moves.
const BLOCKED_PART: u64 = 100;
/// Blocked space will soon be needed once less than `1 / LOW_PART` of the volume is free.
const LOW_PART: u64 = 4;
/// Mounts keep a datafile below this part of the volume.
const DATAFILE_PART: u64 = 64;

/// What the capacity model says about moves from and to a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum SpaceRole {
    /// Its free space does not decide what fits.
    #[default]
    Ample,
    /// Its free space decides what fits.
    Bottleneck,
    /// It is a bottleneck, and blocked space is being freed.
    Gives,
    /// It has blocked space that is being freed.
    Takes(StripeLimits),
}

/// How far a move that frees blocked space may go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StripeLimits {
    pub(super) policy: VolumePolicy,
    /// The most shards of a stripe on the disk that takes the shard.
    pub(super) shards_max: usize,
    /// What the largest volume survives. A change of it may allow moves that the last pass had to leave out.
    budget: Option<LossBudget>,
}

/// Follows the largest volume and the disks during the term of a leader.
#[derive(Debug, Default)]
pub(super) struct BottleneckWatch {
    volume: Option<Volume>,
    first_seen: Option<(VolumePolicy, Vec<(BackendId, u64)>)>,
    has_layout_changed: bool,
}

fn may_use(index: &Index, volume: &Volume, backend: BackendId) -> bool {
    index
        .confined
        .get(volume.id)
        .is_none_or(|volume| volume.has(backend))
}

impl BottleneckWatch {
    pub(super) fn observe(&mut self, largest: Option<Volume>, index: &Index) {
        if let Some(volume) = &largest {
            let serving = index.backends().filter(|backend| {
                backend.intent == Intent::Serve && may_use(index, volume, backend.id)
            });
            let seen = (
                index.policy_of(volume),
                Vec::from_iter(serving.map(|one| (one.id, one.capacity_bytes))),
            );
            self.has_layout_changed |= *self.first_seen.get_or_insert_with(|| seen.clone()) != seen;
        }
        self.volume = largest;
    }

    pub(super) fn assign_roles(&self, index: &Index, spaces: &mut [BackendSpace]) {
        let Some(volume) = &self.volume else { return };
        let policy = index.policy_of(volume);
        let sites = index.sites();
        let mut spaces = Vec::from_iter(spaces);
        spaces.retain(|space| may_use(index, volume, space.backend));
        let model = |used: fn(&BackendSpace) -> u64| {
            let sized = spaces.iter().filter_map(|space| {
                Some(sites.sized(
                    sites.backend(space.backend)?,
                    space.usable_bytes.saturating_sub(used(space)),
                ))
            });
            DiskShares::of(policy, &Vec::from_iter(sized))
        };
        let total_bytes = model(|space| space.other_bytes).free_bytes_within_limits();
        if total_bytes == 0 {
            return;
        }
        let shares = model(BackendSpace::kept_bytes);
        let free_bytes = shares.free_bytes_within_limits();
        let shard_bytes: u64 = spaces.iter().map(|space| space.shard_bytes).sum();
        let stored_bytes =
            shard_bytes / policy.geometry.total() as u64 * policy.geometry.data() as u64;
        let blocked_bytes = total_bytes.saturating_sub(stored_bytes.saturating_add(free_bytes));
        let frees_space = blocked_bytes > total_bytes / BLOCKED_PART
            && (self.has_layout_changed || free_bytes < total_bytes / LOW_PART);
        // Between those that give and those that take lies more than one move can bridge, so no shard travels back.
        let datafile_bytes = volume
            .settings
            .datafile_bytes
            .min(total_bytes / DATAFILE_PART);
        let gap_bytes = datafile_bytes.max(total_bytes / BLOCKED_PART / 4);
        let bottlenecks = shares.bottlenecks(gap_bytes);
        let nearly = shares.bottlenecks(3 * gap_bytes);
        let limits = shares.limits();
        let budget = index.health(volume.id).budget();
        for space in spaces {
            let disk = sites.disk_of(space.backend);
            space.role = match (bottlenecks.contains(&disk), frees_space) {
                (true, true) => SpaceRole::Gives,
                (true, false) => SpaceRole::Bottleneck,
                (false, true) if !nearly.contains(&disk) => SpaceRole::Takes(StripeLimits {
                    policy,
                    shards_max: limits[&disk],
                    budget,
                }),
                (false, _) => SpaceRole::Ample,
            };
        }
    }
}
