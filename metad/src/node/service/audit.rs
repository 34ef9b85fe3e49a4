//! Describes mutations for the audit log. The texts are made here and not in the state, so that nodes of different
//! versions store the same bytes.

use super::Service;
use crate::state::State;
use crate::state::command::Command;
use crate::state::kv::{Kv, KvError};
use qsfs_proto::api::{
    Absence, AuditAction, AuditEvent, ClusterSettings, Intent, Mutation, RepairChange, Volume,
};
use qsfs_proto::internal::are_related_holders;
use qsfs_proto::server::CallError;
use qsfs_proto::{clock, units};
use qsfs_zstor::id::VolumeId;

const CLUSTER: &str = "cluster";

fn duration(ms: u64) -> String {
    units::seconds(ms / 1_000)
}

/// Names a token as `qsfs token list` does.
fn token(hash: &[u8; 32]) -> String {
    format!("token {}", &blake3::Hash::from_bytes(*hash).to_hex()[..8])
}

/// Lists the fields in which two settings differ.
fn differences<T: serde::Serialize>(old: &T, new: &T) -> String {
    let (old, new) = (serde_json::json!(old), serde_json::json!(new));
    let fields = new.as_object().into_iter().flatten();
    let changed = fields.filter(|(name, value)| old[name] != **value);
    let changed = changed.map(|(name, value)| format!("{name} from {} to {value}", old[name]));
    changed.collect::<Vec<_>>().join(", ")
}

fn repair_change(change: &RepairChange) -> Option<String> {
    let verb = |pause: &bool| if *pause { "paused" } else { "resumed" };
    Some(match change {
        RepairChange::PauseHeal(pause) => format!("{} repairs", verb(pause)),
        RepairChange::PauseScrub(pause) => format!("{} scrubs", verb(pause)),
        RepairChange::SetLimit(new) => format!("limited repairs to {} {}", new.limit, new.location),
        RepairChange::RemoveLimit(location) => format!("removed a limit of repairs {location}"),
        RepairChange::SetAbsence {
            location,
            node,
            for_ms,
        } => {
            let place = Absence::place(location, node.as_ref());
            match for_ms {
                0 => format!("ended the absence of {place}"),
                _ => format!("announced that {place} is away for {}", duration(*for_ms)),
            }
        }
        RepairChange::Enable => return None,
    })
}

/// The kind, the subject and the text of the event for a mutation. The daily work of writers and agents has none. The
/// match has no wildcard, so that the author of a new mutation has to decide.
#[expect(clippy::too_many_lines, reason = "one arm for each kind of mutation")]
fn describe<K: Kv>(
    state: &State<K>,
    actor: &str,
    mutation: &Mutation,
) -> Result<Option<(AuditAction, String, String)>, KvError> {
    use AuditAction::{
        Creation, Credential, Fence, Lease, Removal, Retention, Rollback, Rotation, Setting,
        Takeover,
    };
    let of_volume = |action, id: &VolumeId, text: String| {
        let volume = state.kept_volume(*id)?;
        Ok(volume.map(|volume| (action, volume.name.to_string(), text)))
    };
    let of = |action, subject: &str, text: String| Ok(Some((action, subject.to_owned(), text)));
    match mutation {
        Mutation::CreateVolume { name, policy, .. } => of(
            Creation,
            name.as_str(),
            format!("created with the policy {policy}"),
        ),
        Mutation::RecoverVolume { name, .. } => of(
            Creation,
            name.as_str(),
            "is being recovered from a mirror".into(),
        ),
        Mutation::UndeleteVolume { volume, name } => {
            of_volume(Creation, volume, format!("brought back as {name}"))
        }
        Mutation::RemoveVolume { volume } => of_volume(Removal, volume, "removed".into()),
        Mutation::DeleteVolume { volume } | Mutation::PurgeVolume { volume } => {
            of_volume(Removal, volume, "removed without a grace".into())
        }
        Mutation::AcquireLease {
            volume,
            client,
            holder,
            takeover,
        } => match state.volume(*volume)?.as_ref() {
            Some(
                found @ Volume {
                    lease: Some(former),
                    ..
                },
            ) if former.client != *client => {
                let text = format!("{holder} took the lease from {}", former.holder);
                // A new start of the cluster has ended that lease, and was audited as the takeover.
                let has_ended = found.epoch.0 == state.restarted_at_s()?;
                // After a power cut, a mount waits for the end of its own lease.
                let has_rebooted = !takeover
                    && are_related_holders(former.client, *client)
                    && state.lease_holder(found)?.as_deref() == Some(actor);
                of_volume(
                    if has_ended || has_rebooted {
                        Lease
                    } else {
                        Takeover
                    },
                    volume,
                    text,
                )
            }
            _ => of_volume(Lease, volume, format!("{holder} got the lease")),
        },
        // A running mount can get a certificate of another name. Agents take its writes only when that is recorded.
        Mutation::RenewLease { volume, .. } => {
            let holder = state
                .volume(*volume)?
                .map(|volume| state.lease_holder(&volume));
            match holder.transpose()?.flatten() {
                Some(former) if former != actor => of_volume(
                    Takeover,
                    volume,
                    format!("continues the lease of the certificate {former}"),
                ),
                _ => Ok(None),
            }
        }
        Mutation::RotateKey { volume, key_id, .. } => {
            of_volume(Rotation, volume, format!("rotated to the key {key_id}"))
        }
        Mutation::SetRetention { volume, retain_ms } => {
            let text = match retain_ms {
                0 => "asked for no retention".to_owned(),
                _ => format!("asked for a retention of {}", duration(*retain_ms)),
            };
            of_volume(Retention, volume, text)
        }
        Mutation::FallBack { volume, .. } => {
            of_volume(Rollback, volume, "continued from the safe state".to_owned())
        }
        Mutation::SettleFork {
            volume,
            journal,
            discard,
        } => {
            let what = if *discard {
                "discarded"
            } else {
                "found nothing lost in"
            };
            of_volume(
                Retention,
                volume,
                format!("{what} the stranded state journal-{journal}"),
            )
        }
        Mutation::AcceptLoss {
            volume, datafiles, ..
        } => of_volume(
            Retention,
            volume,
            format!(
                "accepted the loss of {} retained datafiles",
                datafiles.len()
            ),
        ),
        Mutation::DiscardSetAside { volume } => of_volume(
            Retention,
            volume,
            "discarded what a takeover had set aside".to_owned(),
        ),
        Mutation::RollBack {
            volume,
            state: number,
            ..
        } => {
            let target = state.retained_state(*volume, *number)?;
            let time = clock::format_utc(target.map_or(0, |target| target.time_ms));
            of_volume(Rollback, volume, format!("rolled back to {time}"))
        }
        Mutation::AlterVolume { volume, settings } => {
            let old = state.volume(*volume)?.map(|volume| volume.settings);
            let changes = differences(&old.unwrap_or_default(), settings);
            of_volume(Setting, volume, format!("changed {changes}"))
                .map(|event| event.filter(|_| !changes.is_empty()))
        }
        Mutation::RenameVolume { volume, name } => {
            of_volume(Setting, volume, format!("renamed to {name}"))
        }
        Mutation::SetPolicy { volume, policy } => {
            of_volume(Setting, volume, format!("set the policy to {policy}"))
        }
        Mutation::SetLocations {
            volume,
            policy,
            locations,
        } => {
            let locations = qsfs_proto::internal::VolumeLocations::of(locations);
            of_volume(
                Setting,
                volume,
                format!("set the policy to {policy} at {locations}"),
            )
        }
        Mutation::SetPolicyWithDisks {
            volume,
            policy,
            disks,
            locations,
        } => {
            let mut text = format!("set the policy to {policy} with disk={disks}");
            if !locations.is_empty() {
                let locations = qsfs_proto::internal::VolumeLocations::of(locations);
                text += &format!(" at {locations}");
            }
            of_volume(Setting, volume, text)
        }
        Mutation::SetOffsiteWithin { volume, within_ms } => {
            let time = qsfs_proto::units::seconds(within_ms / 1_000);
            of_volume(
                Setting,
                volume,
                format!("let new data be only at home for {time}"),
            )
        }
        Mutation::SetFsync { volume, mode } => {
            of_volume(Setting, volume, format!("set fsync to {mode}"))
        }
        Mutation::SetKitRecovery { volume, allowed } => {
            let may = if *allowed { "may" } else { "may not" };
            of_volume(
                Setting,
                volume,
                format!("set that the kit {may} recover the cluster"),
            )
        }
        Mutation::RequireKeyProof { volume, required } => {
            let need = if *required { "must" } else { "need not" };
            of_volume(
                Setting,
                volume,
                format!("set that all writers {need} prove the key"),
            )
        }
        Mutation::SetStorageLimit {
            volume,
            limit_bytes,
        } => of_volume(
            Setting,
            volume,
            format!("set the storage limit to {}", units::bytes(*limit_bytes)),
        ),
        Mutation::ScheduleDrills { volume, every_ms } => of_volume(
            Setting,
            volume,
            format!("set the time between drills to {}", duration(*every_ms)),
        ),
        Mutation::SetSettings(settings) => {
            let changes = differences::<ClusterSettings>(&state.settings()?, settings);
            of(Setting, CLUSTER, format!("changed {changes}"))
                .map(|event| event.filter(|_| !changes.is_empty()))
        }
        Mutation::SetCertificateLife { life_ms } => of(
            Setting,
            CLUSTER,
            format!("set the lifetime of certificates to {}", duration(*life_ms)),
        ),
        Mutation::SetVolumeGrace { grace_ms } => of(
            Setting,
            CLUSTER,
            format!("asked for a volume grace of {}", duration(*grace_ms)),
        ),
        Mutation::ControlRepairs(change) => repair_change(change).map_or(Ok(None), |text| {
            of(Setting, CLUSTER, text.trim_end().into())
        }),
        Mutation::SetMainLocation { location } => match state.main_location()? {
            Some(former) if former != *location => of(
                Takeover,
                CLUSTER,
                format!("made {location} the main home instead of {former}"),
            ),
            _ => of(Setting, CLUSTER, format!("made {location} the main home")),
        },
        Mutation::SetMemberAddress { member, address } => of(
            Setting,
            &format!("metad {member}"),
            format!("set the address to {address}"),
        ),
        Mutation::SetBackendIntent { backend, intent } => {
            let (action, text) = match intent {
                Intent::Serve => (Setting, "put back into service"),
                Intent::Drain => (Removal, "began to drain"),
                Intent::Retire => (Removal, "removed"),
            };
            of(action, &format!("backend {backend}"), text.into())
        }
        Mutation::GiveUpBackend { backend, .. } => {
            of(Removal, &format!("backend {backend}"), "given up".into())
        }
        Mutation::ClaimBackend(claim) => match state.backend(claim.backend)? {
            Some(former) if claim.takes_over || former.agent != claim.agent => of(
                Takeover,
                &format!("backend {}", former.id),
                format!("taken over from {}/{}", former.location, former.node),
            ),
            _ => Ok(None),
        },
        Mutation::CreateToken { hash, role, .. } => of(
            Credential,
            &token(hash),
            format!("created for the role {role}"),
        ),
        Mutation::CreateVolumeToken {
            hash,
            volume,
            read_only,
            ..
        } => {
            let client = if *read_only { "reader" } else { "writer" };
            of_volume(
                Credential,
                volume,
                format!("created {} for a {client}", token(hash)),
            )
        }
        Mutation::RevokeToken { prefix } => {
            of(Credential, &format!("token {prefix}"), "revoked".into())
        }
        Mutation::FenceClients { names } => of(Fence, &names.join(", "), "fenced".into()),
        Mutation::DismissLostChanges => of(
            Setting,
            CLUSTER,
            "dismissed the changes that a takeover had lost".into(),
        ),
        Mutation::AcquireLeaseWithProof { .. }
        | Mutation::MergeChoices { .. }
        | Mutation::ReleaseLease { .. }
        | Mutation::CommitDatafiles { .. }
        | Mutation::ReleaseDatafiles { .. }
        | Mutation::AbandonStripes { .. }
        | Mutation::ReplaceRecord { .. }
        | Mutation::SwapShard { .. }
        | Mutation::ReportShards { .. }
        | Mutation::ReportContents { .. }
        | Mutation::ReportRewrite { .. }
        | Mutation::ReportUnrecorded { .. }
        | Mutation::RegisterAgent { .. }
        | Mutation::RegisterBackend { .. }
        | Mutation::SetTailLog { .. }
        | Mutation::SetHandover { .. }
        | Mutation::SetLabelSecret { .. }
        | Mutation::RetireKeys { .. }
        | Mutation::RetainBranch { .. }
        | Mutation::ReportTails { .. }
        | Mutation::SetAccessRule { .. }
        | Mutation::ClaimStorage(_)
        | Mutation::SetKeyVerifier { .. }
        | Mutation::RecordDrill { .. }
        | Mutation::RequestSnapshot { .. }
        | Mutation::ReportMirror { .. }
        | Mutation::SetStranded { .. } => Ok(None),
    }
}

impl Service {
    /// Adds the event for the audit log to the command of a mutation, if there is one and all nodes can store it.
    pub(super) async fn audited(
        &self,
        actor: &str,
        command: Command,
    ) -> Result<Command, CallError> {
        let Command::Mutation(mutation) = &command else {
            return Ok(command);
        };
        let Some((action, subject, text)) = self.read(|state| describe(state, actor, mutation))?
        else {
            return Ok(command);
        };
        let event = Box::new(AuditEvent::new(actor, action, subject, text));
        let audited = Command::Audited(event, Box::new(command.clone()));
        Ok(if self.consensus.can_propose(&audited).await {
            audited
        } else {
            command
        })
    }
}
