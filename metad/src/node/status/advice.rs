//! Advises a better policy after disks or locations have come or gone.

use super::layout::any;
use crate::placement::{SiteMap, possible_survival};
use qsfs_proto::api::{Intent, Verdict, Volume};
use qsfs_proto::units;
use qsfs_zstor::internal::{DiskShares, advised_policy};
use qsfs_zstor::policy::Policy;

/// Another policy is worth re-encoding a volume if it holds this much more.
const WORTHWHILE_PERCENT: u64 = 10;

/// A better policy, and the words that say why it is better.
#[derive(Debug)]
pub(super) struct PolicyAdvice {
    policy: Policy,
    reason: String,
}

fn bytes_per_byte(policy: Policy) -> f64 {
    policy.geometry.total() as f64 / policy.geometry.data() as f64
}

impl PolicyAdvice {
    pub(super) fn find(old: Policy, sites: &SiteMap) -> Option<Self> {
        let backends = sites.in_service();
        let before = DiskShares::of(&old, &backends);
        let with_location = Policy {
            survive_locations: old.survive_locations.max(1),
            ..old
        };
        let survive = possible_survival(&with_location, &backends);
        let gains_location = survive.locations > old.survive_locations;
        // A lost disk usually returns or is replaced. It is gone once it is retired.
        if !gains_location
            && sites
                .backends()
                .any(|one| one.intent == Intent::Serve && one.verdict == Verdict::Lost)
        {
            return None;
        }
        // Where disks are the only loss that a policy survives, the advice gives up none of them.
        let disks_min = match (survive.locations, survive.nodes) {
            (0, 0) => before.losable_disks(),
            _ => 1,
        };
        let policy = advised_policy(survive, disks_min, &backends)?;
        let after = DiskShares::of(&policy, &backends);
        let [old_bytes, new_bytes] = [&before, &after].map(DiskShares::total_bytes);
        let [old_size, new_size] = [old_bytes, new_bytes].map(units::bytes);
        let mut reason = if gains_location {
            format!("can survive the loss of a whole location, with room for {new_size}")
        } else if old_bytes == 0 {
            format!("cannot meet its policy on these disks. Another policy has room for {new_size}")
        } else if new_bytes >= old_bytes.saturating_add(old_bytes / 100 * WORTHWHILE_PERCENT) {
            format!("can hold {new_size} instead of {old_size}")
        } else {
            return None;
        };
        reason += &format!(" at {:.2} bytes stored per byte", bytes_per_byte(policy));
        if survive.locations < old.survive_locations || survive.nodes < old.survive_nodes {
            reason += ", but survives fewer losses";
        } else if after.losable_disks() < before.losable_disks() {
            let disks = any(after.losable_disks(), "disk");
            reason += &format!(
                ", but then survives the loss of {disks} instead of {}",
                before.losable_disks()
            );
        }
        Some(Self { policy, reason })
    }

    /// `has_retention` decides who may change the policy.
    pub(super) fn text(&self, volume: &Volume, has_retention: bool) -> String {
        let admin = if has_retention { "--local-admin " } else { "" };
        let name = &volume.name;
        format!(
            "Volume {name} {}: `qsfs {admin}volume set {name} {} --apply`",
            self.reason,
            self.policy.as_options()
        )
    }
}
