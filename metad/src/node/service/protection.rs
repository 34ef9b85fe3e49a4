//! What the admin's cluster file may not do while a volume has retention.
//!
//! The state keeps retained records, but their shards depend on the nodes, the backends and the repairs. Whoever could
//! add a metadata node would get the key of the certificate authority, and whoever could add an agent could move all
//! shards to it. So these changes need an admin on a metadata node, who has that key anyway.

use super::Service;
use crate::state::State;
use crate::state::command::Command;
use crate::state::kv::{Kv, KvError};
use qsfs_proto::api::{ClusterSettings, Intent, MetadError, Mutation, RepairChange, Role};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::CallError;
use qsfs_zstor::record::EncodingRecord;

/// A longer retention needs an admin on a metadata node, because nobody can take it back before it has run out.
const REMOTE_RETAIN_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// Limit on each size in a record. It is above 64 shards of the largest datafile, and keeps the sums of the state from
/// overflowing.
const RECORD_BYTES_MAX: u64 = 1 << 39;

/// Limit on the pieces of a shard, which bounds the work of an agent for one record.
const SHARD_PIECES_MAX: u64 = 1 << 20;

/// Returns what a mutation does, if that could endanger retained states. The match has no wildcard, so that the author
/// of a new mutation has to decide.
fn danger<K: Kv>(state: &State<K>, mutation: &Mutation) -> Result<Option<&'static str>, KvError> {
    let is_retained = |volume| Ok::<_, KvError>(state.retain_ms(volume)? > 0);
    let (is_dangerous, what) = match mutation {
        Mutation::CreateToken { role, .. } => (*role != Role::Client, "create a token for a node"),
        Mutation::SetMemberAddress { .. } => (true, "change the address of a metadata node"),
        Mutation::SetMainLocation { .. } => (true, "change the main home"),
        Mutation::FallBack { .. } | Mutation::DiscardSetAside { .. } => {
            (true, "choose the state of a takeover")
        }
        Mutation::MergeChoices { .. } | Mutation::DismissLostChanges => {
            (true, "decide on the changes that a takeover has lost")
        }
        Mutation::RegisterAgent { .. }
        | Mutation::RegisterBackend { .. }
        | Mutation::ClaimBackend(_)
        | Mutation::ReportTails { .. }
        | Mutation::ClaimStorage(_)
        | Mutation::SwapShard { .. } => (true, "act as an agent"),
        Mutation::SetBackendIntent { intent, .. } => (*intent != Intent::Serve, "remove a backend"),
        Mutation::GiveUpBackend { .. } => (true, "give up a backend"),
        Mutation::SetCertificateLife { life_ms } => (
            *life_ms != state.certificate_life_ms()?,
            "change the lifetime of certificates",
        ),
        Mutation::SetSettings(new) => {
            // The state delays a shorter grace.
            let with_new_grace = ClusterSettings {
                tombstone_grace_ms: new.tombstone_grace_ms,
                ..state.settings()?
            };
            (*new != with_new_grace, "change the settings of the cluster")
        }
        Mutation::ControlRepairs(change) => (
            matches!(
                change,
                RepairChange::PauseHeal(true)
                    | RepairChange::PauseScrub(true)
                    | RepairChange::SetLimit(_)
                    | RepairChange::SetAbsence { for_ms: 1.., .. }
            ),
            "pause or limit repairs and scrubs",
        ),
        Mutation::SetPolicy { volume, .. }
        | Mutation::SetPolicyWithDisks { volume, .. }
        | Mutation::SetLocations { volume, .. } => {
            (is_retained(*volume)?, "change the policy of that volume")
        }
        Mutation::SetKitRecovery { volume, allowed } => (
            !allowed && is_retained(*volume)?,
            "keep the kit of that volume from recovering the cluster",
        ),
        Mutation::FenceClients { names } => (has_node(state, names)?, "fence a node"),
        Mutation::CreateVolume { .. }
        | Mutation::RecoverVolume { .. }
        | Mutation::AlterVolume { .. }
        | Mutation::DeleteVolume { .. }
        | Mutation::RemoveVolume { .. }
        | Mutation::UndeleteVolume { .. }
        | Mutation::PurgeVolume { .. }
        | Mutation::RenameVolume { .. }
        | Mutation::SetVolumeGrace { .. }
        | Mutation::SetRetention { .. }
        | Mutation::RollBack { .. }
        | Mutation::RevokeToken { .. }
        | Mutation::CreateVolumeToken { .. }
        | Mutation::RequireKeyProof { .. }
        | Mutation::SetAccessRule { .. }
        | Mutation::SetStorageLimit { .. }
        | Mutation::SetKeyVerifier { .. }
        | Mutation::AcquireLease { .. }
        | Mutation::AcquireLeaseWithProof { .. }
        | Mutation::RenewLease { .. }
        | Mutation::ReleaseLease { .. }
        | Mutation::CommitDatafiles { .. }
        | Mutation::AcceptLoss { .. }
        | Mutation::ReportUnrecorded { .. }
        | Mutation::ReleaseDatafiles { .. }
        | Mutation::AbandonStripes { .. }
        | Mutation::ReplaceRecord { .. }
        | Mutation::ReportShards { .. }
        | Mutation::ReportContents { .. }
        | Mutation::ReportRewrite { .. }
        | Mutation::RotateKey { .. }
        | Mutation::SetTailLog { .. }
        | Mutation::SetOffsiteWithin { .. }
        | Mutation::SetFsync { .. }
        | Mutation::SetHandover { .. }
        | Mutation::SetLabelSecret { .. }
        | Mutation::ScheduleDrills { .. }
        | Mutation::RecordDrill { .. }
        | Mutation::SettleFork { .. }
        | Mutation::RetainBranch { .. }
        | Mutation::RetireKeys { .. }
        | Mutation::RequestSnapshot { .. }
        | Mutation::ReportMirror { .. }
        | Mutation::SetStranded { .. } => (false, ""),
    };
    Ok(is_dangerous.then_some(what))
}

/// Whether one of these certificates is that of an agent or a metadata node.
fn has_node<K: Kv>(state: &State<K>, names: &[String]) -> Result<bool, KvError> {
    for name in names {
        let role = state.client(name)?.map(|known| known.role);
        if matches!(role, Some(Role::Agent | Role::Metad)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn needs_local_admin(why: &str, what: &str) -> CallError {
    MetadError::Denied(format!(
        "{why}, so only an admin on a metadata node may {what}; run the command there as root, with --local-admin"
    ))
    .into()
}

/// Refuses a record that no writer makes, and that would stop metad or an agent. The state does not check this, because
/// nodes of an older version must apply a commit in the same way.
fn check_sizes(record: &EncodingRecord) -> Result<(), MetadError> {
    let stripe_bytes = record
        .shard_bytes
        .saturating_mul(record.shards.len() as u64);
    let sizes = [record.plain_bytes, record.object_bytes, stripe_bytes];
    let pieces = record.shard_bytes / u64::from(record.piece_bytes.max(1));
    if sizes.iter().any(|size| *size > RECORD_BYTES_MAX)
        || pieces > SHARD_PIECES_MAX
        || record.datafile.0 == u64::MAX
    {
        let text = format!("datafile {} has an impossible id or size", record.datafile);
        return Err(MetadError::Invalid(text));
    }
    Ok(())
}

impl Service {
    /// Refuses an admin who is not on a metadata node, if any volume has retention.
    pub(super) fn require_local_admin(
        &self,
        caller: &PeerIdentity,
        what: &str,
    ) -> Result<(), CallError> {
        if caller.is_local_admin() || self.read(|state| state.longest_retention_ms())? == 0 {
            return Ok(());
        }
        Err(needs_local_admin("a volume has retention", what))
    }

    /// Refuses a mutation that could endanger retained states. Returns the command for any other mutation.
    pub(super) async fn protect(
        &self,
        caller: &PeerIdentity,
        mutation: Mutation,
    ) -> Result<Command, CallError> {
        match &mutation {
            Mutation::CommitDatafiles { records, .. }
            | Mutation::AbandonStripes { records, .. } => {
                records.iter().try_for_each(check_sizes)?;
            }
            Mutation::ReplaceRecord { record, .. } => check_sizes(record)?,
            // The pieces of stored backups have the id of the cluster as their volume.
            Mutation::CreateVolume { id, .. } | Mutation::RecoverVolume { id, .. }
                if id.as_bytes() == caller.cluster.as_bytes() =>
            {
                return Err(MetadError::Exists(format!("volume id {id}")).into());
            }
            _ => {}
        }
        if caller.role == Role::Agent || caller.is_local_admin() {
            return Ok(Command::Mutation(mutation));
        }
        // A new leader may not have applied the newest retention before its term has begun.
        if self.memory.with_term(|_| ()).is_none() {
            self.consensus.barrier().await?;
        }
        match mutation {
            Mutation::SetRetention { volume, retain_ms }
                if retain_ms
                    > REMOTE_RETAIN_MS_MAX.max(self.read(|state| state.retain_ms(volume))?) =>
            {
                let why = "a retention cannot be ended early";
                Err(needs_local_admin(why, "set one of more than 366 days"))
            }
            Mutation::ReportShards { reports } => {
                Ok(match self.read(|state| state.longest_retention_ms())? {
                    0 => Command::Mutation(Mutation::ReportShards { reports }),
                    _ => Command::ReportSpareShards(reports),
                })
            }
            mutation => {
                if let Some(what) = self.read(|state| danger(state, &mutation))? {
                    self.require_local_admin(caller, what)?;
                }
                Ok(Command::Mutation(mutation))
            }
        }
    }
}
