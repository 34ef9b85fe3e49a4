//! Advises a better policy after disks or locations have come or gone.

use super::layout::any;
use crate::placement::{SiteMap, possible_survival};
use qsfs_proto::api::{Intent, Verdict, Volume};
use qsfs_proto::internal::VolumeLocations;
use qsfs_proto::units;
use qsfs_zstor::internal::{DiskShares, SizedBackend, VolumePolicy, advised_policy_for_disks};
use qsfs_zstor::placement::RequiredSurvival;
use qsfs_zstor::policy::Policy;

/// Another policy is worth re-encoding a volume if it holds this much more.
const WORTHWHILE_PERCENT: u64 = 10;

/// A better policy, and the words that say why it is better.
#[derive(Debug)]
pub(super) struct PolicyAdvice {
    pub(super) policy: Policy,
    /// The data that the disks hold with it.
    pub(super) room_bytes: u64,
    pub(super) gains_location: bool,
    /// Whether it is advised only because disks are lost.
    assumes_loss: bool,
    reason: String,
}

fn bytes_per_byte(policy: Policy) -> f64 {
    policy.geometry.total() as f64 / policy.geometry.data() as f64
}

impl PolicyAdvice {
    /// Returns the better policies, the safer one first. The stored data survives the loss of `disks` disks. Only a
    /// policy that names a location gets the disks beyond the `locations` of the volume.
    pub(super) fn find(
        old: VolumePolicy,
        disks: u32,
        sites: &SiteMap,
        locations: &VolumeLocations,
    ) -> Vec<Self> {
        let backends = sites.in_service();
        let own = locations.select(&backends);
        let has_lost = sites
            .backends()
            .filter(|one| locations.allows(&one.location))
            .any(|one| one.intent == Intent::Serve && one.verdict == Verdict::Lost);
        let with_location = Policy {
            survive_locations: old.survive_locations.max(1),
            ..*old
        };
        let safer = Some(possible_survival(&with_location, &backends))
            .filter(|safer| safer.locations > old.survive_locations);
        let safer = safer.map(|survive| (survive, &backends));
        safer
            .into_iter()
            .chain([(possible_survival(&old, &own), &own)])
            .filter_map(|(survive, backends)| {
                Self::surviving(survive, (old, disks), (&own, backends), has_lost)
            })
            .collect()
    }

    fn surviving(
        survive: RequiredSurvival,
        (old, disks): (VolumePolicy, u32),
        (own, backends): (&[SizedBackend], &[SizedBackend]),
        has_lost: bool,
    ) -> Option<Self> {
        let before = DiskShares::of(old, own);
        let disks_before = before.losable_disks().max(disks);
        let gains_location = survive.locations > old.survive_locations;
        // Where disks are the only loss that a policy survives, the advice gives up none of them.
        let disks_min = match (survive.locations, survive.nodes) {
            (0, 0) => disks_before,
            _ => 1,
        };
        let policy = advised_policy_for_disks((survive, old.survive_disks), disks_min, backends)?;
        let after = DiskShares::of(policy.with_disks(old.survive_disks), backends);
        let [old_bytes, new_bytes] = [&before, &after].map(DiskShares::total_bytes);
        let [old_size, new_size] = [old_bytes, new_bytes].map(units::bytes);
        let mut reason = if gains_location {
            format!(
                "needs another policy to survive the loss of a whole location, with room for {new_size}"
            )
        } else if old_bytes == 0 {
            format!("cannot meet its policy. Another policy has room for {new_size}")
        } else if new_bytes >= old_bytes.saturating_add(old_bytes / 100 * WORTHWHILE_PERCENT) {
            format!("can hold {new_size} instead of {old_size}")
        } else {
            return None;
        };
        reason += &format!(" at {:.2} bytes stored per byte", bytes_per_byte(policy));
        if survive.locations < old.survive_locations || survive.nodes < old.survive_nodes {
            reason += ", but survives fewer losses";
        } else if after.losable_disks() < disks_before {
            let disks = any(after.losable_disks(), "disk");
            reason += &format!(
                ", but then survives the loss of {disks} instead of {}",
                disks_before
            );
        }
        Some(Self {
            policy,
            room_bytes: new_bytes,
            gains_location,
            assumes_loss: has_lost && !gains_location,
            reason,
        })
    }

    /// `has_retention` decides who may change the policy.
    pub(super) fn text(&self, volume: &Volume, has_retention: bool) -> String {
        let start = match self.assumes_loss {
            true => "If the lost disks neither return nor are replaced, volume",
            false => "Volume",
        };
        let command = set_command(
            volume.name.as_str(),
            &self.policy.as_options(),
            has_retention,
        );
        format!("{start} {} {}: {command}", volume.name, self.reason)
    }
}

/// Returns the command that changes the policy or the locations of a volume with these options.
pub(super) fn set_command(name: &str, options: &str, has_retention: bool) -> String {
    let admin = if has_retention { "--local-admin " } else { "" };
    format!("`qsfs {admin}volume set {name} {options} --apply`")
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use qsfs_metad_state::testing::MemoryCluster;
    use qsfs_proto::api::Backend;
    use qsfs_zstor::id::BackendId;

    /// The advice for disks with these sizes. A slash separates homes, and `x` marks a lost disk.
    fn advised(geometry: &str, locations: u32, layout: &str) -> Vec<String> {
        let sample = MemoryCluster::new().state().backends().unwrap().remove(0);
        let mut backends = Vec::new();
        for (home, sizes) in layout.split('/').enumerate() {
            for size in sizes.split_whitespace() {
                backends.push(Backend {
                    id: BackendId(backends.len() as u64),
                    location: format!("home{home}").parse().unwrap(),
                    capacity_bytes: size.trim_end_matches('x').parse::<u64>().unwrap() << 40,
                    verdict: if size.ends_with('x') {
                        Verdict::Lost
                    } else {
                        Verdict::Up
                    },
                    ..sample.clone()
                });
            }
        }
        let old = RequiredSurvival {
            locations,
            nodes: 0,
        }
        .with(geometry.parse().unwrap());
        let brief = |one: &PolicyAdvice| {
            format!(
                "{} for {}",
                one.policy.geometry, one.policy.survive_locations
            )
        };
        let own = VolumeLocations::of((locations == 0).then_some(&backends[0].location));
        PolicyAdvice::find(old.with_disks(1), 0, &SiteMap::new(backends), &own)
            .iter()
            .map(brief)
            .collect()
    }

    #[test]
    fn a_policy_is_advised_if_it_gains_a_tenth_or_a_location() {
        assert_eq!(advised("1+1", 0, "4 4 4 4"), ["3+1 for 0"]);
        assert_eq!(advised("1+1", 1, "8 / 8 / 4"), ["3+2 for 1"]);
        assert_eq!(advised("1+1", 0, "4 4 4 4 / 1"), ["1+2 for 1", "3+1 for 0"]);
        assert!(advised("1+1", 1, "8 / 8 / 1").is_empty());
        assert!(advised("4+2", 0, "4 4 4 4 4 4").is_empty());
    }

    /// The status advised a wider policy over two homes, with which the loss of either would have cost all files.
    #[test]
    fn no_policy_is_advised_that_only_spreads_a_volume() {
        assert_eq!(advised("1+1", 0, "4 4 / 4 4"), ["2+2 for 1"]);
    }

    /// The advice waited for the retirement of a dead disk, which waited for rebuilds that the policy did not allow.
    #[test]
    fn a_policy_that_needs_a_lost_disk_gets_a_successor() {
        assert_eq!(advised("3+2", 0, "8 8 4x"), ["1+1 for 0"]);
        assert_eq!(advised("4+2", 1, "4 4 / 4 4 / 4x 4x"), ["2+2 for 1"]);
    }
}
