//! A policy together with the number of disks whose loss it must survive.
//!
//! That number is not a part of [`Policy`], whose stored format is fixed. A stripe survives the loss of `D` disks if no
//! disk has more than `m / D` of its shards, and placement and the capacity model keep to that rule.

use super::{Survival, meets_policy};
use crate::policy::{Geometry, Policy};
use std::fmt;
use std::ops::Deref;

/// All that the stripes of a volume must survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumePolicy {
    /// The geometry, and the locations and nodes that may be lost.
    pub policy: Policy,
    /// Number of disks, whichever they are, that may be lost at once. It is 1 unless the owner has demanded more.
    pub survive_disks: u32,
}

impl Policy {
    /// This policy, for a volume that must survive the loss of so many disks.
    #[doc(hidden)]
    pub const fn with_disks(self, survive_disks: u32) -> VolumePolicy {
        VolumePolicy {
            policy: self,
            survive_disks,
        }
    }
}

impl VolumePolicy {
    /// Whether the number of disks demands something that does not follow from the rest of the policy.
    pub fn demands_disks(&self) -> bool {
        self.survive_disks > self.survive_locations.max(self.survive_nodes).max(1)
    }

    /// Whether a stripe that survives these losses has all that the owner has demanded.
    pub fn is_met_by(&self, survival: &Survival) -> bool {
        meets_policy(self, survival)
            && (!self.demands_disks() || survival.backends >= self.survive_disks)
    }

    /// The most shards that a disk may have of a stripe with this geometry.
    pub(super) fn shards_per_disk_max(&self, geometry: Geometry) -> usize {
        match self.demands_disks() {
            true => geometry.parity() / self.survive_disks as usize,
            false => geometry.parity(),
        }
    }
}

impl Deref for VolumePolicy {
    type Target = Policy;

    fn deref(&self) -> &Policy {
        &self.policy
    }
}

impl From<&Policy> for VolumePolicy {
    fn from(policy: &Policy) -> Self {
        policy.with_disks(1)
    }
}

impl From<&Self> for VolumePolicy {
    fn from(policy: &Self) -> Self {
        *policy
    }
}

impl fmt::Display for VolumePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.survive_disks {
            0 | 1 => write!(f, "{}", self.policy),
            disks => write!(f, "{} with disk={disks}", self.policy),
        }
    }
}
