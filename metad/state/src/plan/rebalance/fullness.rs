//! How full a backend is, and which moves make backends more even.
//!
//! The *fullness* of a backend is the share of its capacity that it keeps: the shards that records place there, and
//! other things such as tails and orphans. The shards are counted in the replicated state, so a move shows at once,
//! although reports are late and the old copy stays for the tombstone grace.
//!
//! After a move, the target is no fuller than the source. So every move lowers the sum of `kept² / capacity` over all
//! backends, and no series of moves leads back to an earlier placement. The reported free space can forbid a move but
//! never causes one, because it also depends on other files and backends on the same disk.
//!
//! The capacity model comes before fullness: see `bottlenecks`.

use super::bottlenecks::{SpaceRole, StripeLimits};
use crate::placement;
use crate::plan::free_space::SHORT_BELOW_PERCENT;
use crate::plan::index::Index;
use crate::plan::names::margin_of;
use crate::plan::rebuild::ROOM_BYTES;
use qsfs_zstor::id::{AgentId, BackendId};
use qsfs_zstor::record::EncodingRecord;

/// One percentage point. Shares are counted in millionths.
pub(super) const POINT: u64 = 10_000;

/// The space of one backend, as if the running moves had ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BackendSpace {
    pub(super) backend: BackendId,
    pub(super) agent: AgentId,
    pub(super) role: SpaceRole,
    /// Shards move only between backends of one group. Each location is a group if no volume may cross a link.
    pub(super) group: usize,
    pub(super) capacity_bytes: u64,
    /// Reported used and free bytes together: less than the capacity if the disk is smaller, or holds other files.
    pub(super) usable_bytes: u64,
    /// Bytes of the shards that records place here.
    pub(super) shard_bytes: u64,
    /// Bytes of shards that wait for their deletion.
    pub(super) deleting_bytes: u64,
    /// Used bytes that belong to neither kind of shard, such as tails and orphans.
    pub(super) other_bytes: u64,
}

pub(super) fn share(bytes: u64, of_bytes: u64) -> u64 {
    let share = u128::from(bytes) * u128::from(100 * POINT) / u128::from(of_bytes.max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

impl BackendSpace {
    pub(super) fn kept_bytes(&self) -> u64 {
        self.shard_bytes.saturating_add(self.other_bytes)
    }

    fn occupied_bytes(&self) -> u64 {
        self.kept_bytes().saturating_add(self.deleting_bytes)
    }

    pub(super) fn fullness(&self) -> u64 {
        share(self.kept_bytes(), self.capacity_bytes)
    }

    /// Whether this backend may give a shard of `bytes` to `target`. It must be fuller than `target` by more than
    /// `gap`, and `target` must have room and must not become the fuller backend.
    pub(super) fn may_give(&self, target: &Self, bytes: u64, gap: u64) -> bool {
        if self.group != target.group {
            return false;
        }
        match (self.role, target.role) {
            (SpaceRole::Gives, SpaceRole::Takes(_)) => return target.has_room_for(bytes),
            // Such a move would block space.
            (SpaceRole::Ample | SpaceRole::Takes(_), SpaceRole::Bottleneck | SpaceRole::Gives) => {
                return false;
            }
            _ => {}
        }
        if self.fullness() <= target.fullness().saturating_add(gap) {
            return false;
        }
        let source_bytes = self.kept_bytes().saturating_sub(bytes);
        let target_bytes = target.kept_bytes().saturating_add(bytes);
        share(target_bytes, target.capacity_bytes) <= share(source_bytes, self.capacity_bytes)
            // A target whose disk offers less than its capacity takes its share of what the disk offers.
            && share(target_bytes, target.usable_bytes) <= share(self.kept_bytes(), self.usable_bytes)
            && target.has_room_for(bytes)
    }

    /// The limits of a move to `target`, if that move frees blocked space.
    pub(super) fn frees_space_on(&self, target: &Self) -> Option<StripeLimits> {
        match (self.role, target.role) {
            (SpaceRole::Gives, SpaceRole::Takes(limits)) => Some(limits),
            _ => None,
        }
    }

    /// Whether a moved shard of `bytes` fits. Moves must leave a reserve for pushes and repairs.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        let reserve_bytes = (self.usable_bytes / 100 * SHORT_BELOW_PERCENT).max(ROOM_BYTES);
        self.free_bytes() >= bytes.saturating_add(reserve_bytes)
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.usable_bytes.saturating_sub(self.occupied_bytes())
    }

    /// Whether both are the same backend with the same capacity.
    pub(super) fn is_same_backend(&self, earlier: &Self) -> bool {
        (self.backend, self.capacity_bytes) == (earlier.backend, earlier.capacity_bytes)
    }

    /// Whether the fullness, or the occupied share of the usable space, has changed by more than `tolerance`, or
    /// whether the backend may take shards that it could not take before.
    pub(super) fn has_changed(&self, earlier: &Self, tolerance: u64) -> bool {
        let occupied = |space: &Self| share(space.occupied_bytes(), space.usable_bytes);
        (matches!(self.role, SpaceRole::Takes(_)) && self.role != earlier.role)
            || self.fullness().abs_diff(earlier.fullness()) > tolerance
            || occupied(self).abs_diff(occupied(earlier)) > tolerance
    }
}

/// Whether the record survives as many lost locations, nodes and backends after the move as before. Then it also
/// still meets its policy. A journal must keep its margin too, and no shard leaves the locations of its volume.
///
/// With `limits`, the record may come down to what its volume survives anyway, which the weakest record decides.
pub(super) fn keeps_tolerance(
    record: &EncodingRecord,
    shard: u32,
    to: BackendId,
    index: &Index,
    limits: Option<StripeLimits>,
) -> bool {
    let sites = index.sites();
    let policy = index
        .volume(record.volume)
        .map(|volume| index.policy_of(volume));
    let limits = limits.filter(|limits| {
        Some(limits.policy) == policy && limits.policy.geometry == record.geometry
    });
    let from = record.shards[shard as usize].backend;
    if !index.confined.may_move(record.volume, from, to) {
        return false;
    }
    let shards_on = |id| {
        record
            .shards
            .iter()
            .filter(|s| sites.disk_of(s.backend) == sites.disk_of(id))
            .count()
    };
    let stays_on_disk = sites.disk_of(to) == sites.disk_of(from);
    if !stays_on_disk
        && shards_on(to) >= shards_on(from).max(limits.map_or(0, |limits| limits.shards_max))
    {
        return false;
    }
    let mut moved = record.clone();
    moved.shards[shard as usize].backend = to;
    let before = match limits {
        Some(_) => index.health(record.volume).budget(),
        None => Some(placement::budget(placement::survival(
            record,
            sites,
            |_| true,
        ))),
    };
    let after = placement::survival(&moved, sites, |_| true);
    let margin = |record: &EncodingRecord| policy.map(|policy| margin_of(record, &policy, sites));
    placement::survives_one_backend(&moved)
        && policy.is_some_and(|policy| placement::meets(&policy, after))
        && margin(&moved) >= margin(record)
        && before.zip(after).is_some_and(|(before, after)| {
            after.locations >= before.locations
                && after.nodes >= before.nodes
                && after.backends >= before.backends.max(1)
        })
}
