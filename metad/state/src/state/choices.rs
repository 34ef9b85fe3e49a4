//! The *choices* of a cluster: all that its owner has decided, as opposed to the work of writers and agents.
//!
//! The two sides of a takeover compare their choices ([`super::lost_changes`]). Their number does not depend on the
//! files. Digests of choices are stored, so append new variants, and never change old ones.

use super::State;
use super::graces::Grace;
use super::kv::{Kv, KvError, prefix_end};
use super::members::ID_GAP;
use super::row::{array_at, decode, encode};
use qsfs_types::api::{Intent, Role, Secret, Volume};
use qsfs_zstor::id::{BackendId, KeyId, LocationName, MetadId, NodeName, VolumeId, VolumeName};
use qsfs_zstor::policy::Policy;
use serde::{Deserialize, Serialize};

/// Identifies a choice with its value, and reveals no secret of it.
pub type ChoiceDigest = [u8; 16];

/// One decision, with its present value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Choice {
    /// A certificate that is fenced, or the valid one of a client.
    Certificate {
        name: String,
        role: Role,
        subject: String,
        fenced: bool,
    },
    /// A token that is neither used nor revoked.
    OpenToken {
        prefix: String,
    },
    /// A metadata node that was removed since the last start of the cluster.
    RemovedNode {
        id: MetadId,
        name: NodeName,
    },
    /// A grace, as it will be after any delay.
    Grace(Grace, u64),
    /// An option of `qsfs metad settings`, with its value.
    ClusterOption(String),
    RepairLimit {
        location: LocationName,
        limit: String,
    },
    Backend {
        id: BackendId,
        node: NodeName,
        intent: Intent,
    },
    Volume(VolumeId, VolumeChoice),
}

/// One decision about a volume that is not removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeChoice {
    Exists,
    /// `wanted_ms` is the shorter one while a reduction waits.
    Retention {
        retain_ms: u64,
        wanted_ms: u64,
    },
    RequiresKeyProof(bool),
    AccessRule {
        name: [u8; 16],
        value: Secret,
    },
    Key(KeyId),
    Policy(Policy),
    /// An option of `qsfs volume set`, with its value.
    Option(String),
    Drills {
        every_ms: u64,
    },
    Name(VolumeName),
}

impl Choice {
    pub fn digest(&self) -> ChoiceDigest {
        let mut digest = [0; 16];
        blake3::Hasher::new()
            .update(&encode(self))
            .finalize_xof()
            .fill(&mut digest);
        digest
    }
}

/// Writes an amount with the first of these units that divides it.
fn exactly(amount: u64, units: &[(u64, &str)], smallest: &str) -> String {
    match units
        .iter()
        .find(|(size, _)| amount > 0 && amount.is_multiple_of(*size))
    {
        Some((size, unit)) => format!("{}{unit}", amount / size),
        None => format!("{amount}{smallest}"),
    }
}

/// Writes a duration as commands accept it.
pub fn duration_argument(ms: u64) -> String {
    exactly(
        ms,
        &[
            (86_400_000, "d"),
            (3_600_000, "h"),
            (60_000, "m"),
            (1_000, "s"),
        ],
        "ms",
    )
}

fn size_argument(bytes: u64) -> String {
    exactly(
        bytes,
        &[(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB")],
        "",
    )
}

impl<K: Kv> State<K> {
    /// Reads all choices.
    #[doc(hidden)]
    pub fn choices(&self) -> Result<Vec<Choice>, KvError> {
        let mut clients = self.clients()?;
        clients.retain(|known| known.fenced || known.role == Role::Client);
        let mut all = Vec::from_iter(clients.into_iter().map(|known| Choice::Certificate {
            name: known.name,
            role: known.role,
            subject: known.subject,
            fenced: known.fenced,
        }));
        let now_ms = self.log_time_ms()?;
        let open = self
            .tokens()?
            .into_iter()
            .filter(|token| !token.used && token.expires_ms > now_ms);
        all.extend(open.map(|token| Choice::OpenToken {
            prefix: token.prefix,
        }));
        let next_id = self.counters()?.metad;
        let removed = self
            .removed_members()?
            .into_iter()
            .filter(|node| node.id.0.abs_diff(next_id) < ID_GAP);
        all.extend(removed.map(|node| Choice::RemovedNode {
            id: node.id,
            name: node.name,
        }));
        for grace in [Grace::Tombstone, Grace::Volume] {
            all.push(Choice::Grace(grace, self.wanted_grace_ms(grace)?));
        }
        all.extend(
            self.cluster_options()?
                .into_iter()
                .map(Choice::ClusterOption),
        );
        let limits = self.repair_controls()?.limits.into_iter();
        all.extend(limits.map(|one| Choice::RepairLimit {
            location: one.location,
            limit: one.limit,
        }));
        let backends = self.backends()?.into_iter();
        all.extend(backends.map(|one| Choice::Backend {
            id: one.id,
            node: one.node,
            intent: one.intent,
        }));
        for volume in self.volumes()? {
            let choices = self.volume_choices(&volume)?.into_iter();
            all.extend(choices.map(|choice| Choice::Volume(volume.id, choice)));
        }
        Ok(all)
    }

    /// The grace that applies once a reduction that waits is due.
    #[doc(hidden)]
    pub fn wanted_grace_ms(&self, grace: Grace) -> Result<u64, KvError> {
        match (self.delayed_graces()?.get(&grace), grace) {
            (Some(change), _) => Ok(change.value_ms),
            (None, Grace::Tombstone) => Ok(self.settings()?.tombstone_grace_ms),
            (None, Grace::Volume) => self.volume_grace_ms(),
        }
    }

    fn cluster_options(&self) -> Result<Vec<String>, KvError> {
        let settings = self.settings()?;
        let durations = [
            ("heartbeat", settings.heartbeat_ms),
            ("suspect-after", settings.suspect_after_ms),
            ("down-after", settings.down_after_ms),
            ("lost-after", settings.lost_after_ms),
            ("scrub-interval", settings.scrub_interval_ms),
            ("lease-ttl", settings.lease_ttl_ms),
            ("certificate-life", self.certificate_life_ms()?),
        ];
        let mut options = durations
            .map(|(name, ms)| format!("--{name} {}", duration_argument(ms)))
            .to_vec();
        options.push(format!(
            "--scrub-rate {}",
            size_argument(settings.scrub_bytes_per_s)
        ));
        options.push(format!("--rebuilds {}", settings.rebuilds_max));
        Ok(options)
    }

    fn volume_choices(&self, volume: &Volume) -> Result<Vec<VolumeChoice>, KvError> {
        let id = volume.id;
        let retention = self.retention(id)?;
        let recovery = self.volume_recovery(id)?;
        let mut all = vec![
            VolumeChoice::Exists,
            VolumeChoice::Retention {
                retain_ms: retention.retain_ms,
                wanted_ms: retention
                    .shortening
                    .map_or(retention.retain_ms, |change| change.value_ms),
            },
            VolumeChoice::RequiresKeyProof(self.requires_key_proof(id)?),
            VolumeChoice::Key(volume.key_id),
            VolumeChoice::Policy(volume.policy),
            VolumeChoice::Drills {
                every_ms: recovery.drills.every_ms,
            },
        ];
        let options = [
            (
                "push-interval",
                duration_argument(volume.settings.push_interval_ms),
            ),
            (
                "datafile-size",
                size_argument(volume.settings.datafile_bytes),
            ),
            ("quota", size_argument(volume.settings.quota_bytes)),
            (
                "storage-limit",
                size_argument(self.storage_limit_bytes(id)?),
            ),
            (
                "offsite-within",
                duration_argument(self.offsite_within_ms(id)?),
            ),
            ("fsync", self.tail(id)?.fsync.to_string()),
            (
                "kit-recovers-cluster",
                if recovery.is_kit_refused() {
                    "no"
                } else {
                    "yes"
                }
                .to_owned(),
            ),
        ];
        all.extend(options.map(|(name, value)| VolumeChoice::Option(format!("--{name} {value}"))));
        if let Some(locations) = self.chosen_locations(id)? {
            all.push(VolumeChoice::Option(format!(
                "--locations {} --apply",
                locations.as_option()
            )));
        }
        if let Some(disks) = self.named_disks(id)? {
            all.push(VolumeChoice::Option(format!(
                "--survive disk={disks} --apply"
            )));
        }
        let rules = super::access_rules::prefix(id).done();
        for (key, value) in self.range(&rules, &prefix_end(&rules), usize::MAX)? {
            all.push(VolumeChoice::AccessRule {
                name: array_at(&key, rules.len())?,
                value: decode(&key, &value)?,
            });
        }
        // The name comes last, because the commands that repeat the other choices use the former name.
        all.push(VolumeChoice::Name(volume.name.clone()));
        Ok(all)
    }
}
