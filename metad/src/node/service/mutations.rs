//! Mutations: what is checked outside the state before a proposal, and the tracing span around it.

use super::{Service, leases};
use crate::node::membership::copies;
use crate::node::planning::leader_memory::{LeaderTerm, WriterReport};
use crate::node::witnesses::disks;
use crate::placement;
use crate::state::command::{Command, Reply};
use qsfs_metad_state::internal::volume_that_needs;
use qsfs_proto::api::{Applied, Intent, MetadError, Mutation, RepairChange, Role, Verdict};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::server::{CallError, RequestId};
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, Epoch, VolumeId};
use qsfs_zstor::internal::check_placeable;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{Span, field};

/// A leader of a lower level would remove or roll back a volume as soon as the logged end of its lease has passed.
/// The claims of the agents prove this level, so it also holds while a metadata node is off.
const UNLOGGED_RENEWALS_LEVEL: u32 = 12;

/// Maximum number of datafile ids that a span shows: as many as a client commits at once.
const SPAN_DATAFILES_MAX: usize = 64;

/// The ids in a mutation. They are copied or borrowed: nothing is formatted unless the span is enabled.
#[derive(Default)]
struct Ids<'a> {
    volume: Option<VolumeId>,
    epoch: Option<Epoch>,
    datafiles: Option<Datafiles<'a>>,
    agent: Option<AgentId>,
    backend: Option<BackendId>,
}

/// Datafile ids, separated by commas.
enum Datafiles<'a> {
    One(DatafileId),
    Committed(&'a [qsfs_zstor::record::EncodingRecord]),
    Released(&'a [DatafileId]),
}

impl fmt::Display for Datafiles<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |f: &mut fmt::Formatter<'_>,
                    ids: &mut dyn ExactSizeIterator<Item = DatafileId>| {
            let count = ids.len();
            for (position, id) in ids.take(SPAN_DATAFILES_MAX).enumerate() {
                let separator = if position == 0 { "" } else { "," };
                write!(f, "{separator}{id}")?;
            }
            match count.checked_sub(SPAN_DATAFILES_MAX) {
                Some(more @ 1..) => write!(f, " and {more} more"),
                _ => Ok(()),
            }
        };
        match self {
            Self::One(id) => write!(f, "{id}"),
            Self::Committed(records) => list(f, &mut records.iter().map(|record| record.datafile)),
            Self::Released(ids) => list(f, &mut ids.iter().copied()),
        }
    }
}

fn of_volume(volume: &VolumeId) -> Ids<'static> {
    Ids {
        volume: Some(*volume),
        ..Ids::default()
    }
}

fn of_backend(backend: &BackendId) -> Ids<'static> {
    Ids {
        backend: Some(*backend),
        ..Ids::default()
    }
}

fn of_writer(volume: &VolumeId, epoch: &Epoch) -> Ids<'static> {
    Ids {
        epoch: Some(*epoch),
        ..of_volume(volume)
    }
}

/// The kind of a mutation and its ids.
#[expect(clippy::too_many_lines, reason = "one arm for each kind of mutation")]
fn describe(mutation: &Mutation) -> (&'static str, Ids<'_>) {
    match mutation {
        Mutation::CreateVolume { id, .. } => ("create_volume", of_volume(id)),
        Mutation::RecoverVolume { id, .. } => ("recover_volume", of_volume(id)),
        Mutation::AlterVolume { volume, .. } => ("alter_volume", of_volume(volume)),
        Mutation::DeleteVolume { volume } => ("delete_volume", of_volume(volume)),
        Mutation::AcquireLease { volume, .. } | Mutation::AcquireLeaseWithProof { volume, .. } => {
            ("acquire_lease", of_volume(volume))
        }
        Mutation::RenewLease { volume, epoch, .. } => ("renew_lease", of_writer(volume, epoch)),
        Mutation::ReleaseLease { volume, epoch } => ("release_lease", of_writer(volume, epoch)),
        Mutation::CommitDatafiles {
            volume,
            epoch,
            records,
            ..
        } => {
            let ids = Ids {
                datafiles: Some(Datafiles::Committed(records)),
                ..of_writer(volume, epoch)
            };
            ("commit_datafiles", ids)
        }
        Mutation::ReleaseDatafiles {
            volume,
            epoch,
            datafiles,
        } => {
            let ids = Ids {
                datafiles: Some(Datafiles::Released(datafiles)),
                ..of_writer(volume, epoch)
            };
            ("release_datafiles", ids)
        }
        Mutation::AcceptLoss { volume, epoch, .. } => ("accept_loss", of_writer(volume, epoch)),
        Mutation::ReportUnrecorded { volume, epoch, .. } => {
            ("report_unrecorded", of_writer(volume, epoch))
        }
        Mutation::AbandonStripes { volume, epoch, .. } => {
            ("abandon_stripes", of_writer(volume, epoch))
        }
        Mutation::SwapShard {
            volume,
            datafile,
            to,
            ..
        } => {
            let ids = Ids {
                datafiles: Some(Datafiles::One(*datafile)),
                backend: Some(*to),
                ..of_volume(volume)
            };
            ("swap_shard", ids)
        }
        Mutation::ReportContents {
            volume, datafile, ..
        } => {
            let ids = Ids {
                datafiles: Some(Datafiles::One(*datafile)),
                ..of_volume(volume)
            };
            ("report_contents", ids)
        }
        Mutation::ReportShards { reports } => {
            let ids = reports.first().map(|first| Ids {
                datafiles: Some(Datafiles::One(first.datafile)),
                backend: Some(first.backend),
                ..of_volume(&first.volume)
            });
            ("report_shards", ids.unwrap_or_default())
        }
        Mutation::RegisterAgent { .. } => ("register_agent", Ids::default()),
        Mutation::RegisterBackend { agent, .. } => {
            let ids = Ids {
                agent: Some(*agent),
                ..Ids::default()
            };
            ("register_backend", ids)
        }
        Mutation::SetBackendIntent { backend, .. } => ("set_backend_intent", of_backend(backend)),
        Mutation::SetSettings(_) => ("set_settings", Ids::default()),
        Mutation::CreateToken { .. } => ("create_token", Ids::default()),
        Mutation::RevokeToken { .. } => ("revoke_token", Ids::default()),
        Mutation::SetCertificateLife { .. } => ("set_certificate_life", Ids::default()),
        Mutation::RemoveVolume { volume } => ("remove_volume", of_volume(volume)),
        Mutation::UndeleteVolume { volume, .. } => ("undelete_volume", of_volume(volume)),
        Mutation::PurgeVolume { volume } => ("purge_volume", of_volume(volume)),
        Mutation::SetVolumeGrace { .. } => ("set_volume_grace", Ids::default()),
        Mutation::RenameVolume { volume, .. } => ("rename_volume", of_volume(volume)),
        Mutation::SetPolicy { volume, .. } => ("set_policy", of_volume(volume)),
        Mutation::SetPolicyWithDisks { volume, .. } => ("set_policy_with_disks", of_volume(volume)),
        Mutation::SetLocations { volume, .. } => ("set_locations", of_volume(volume)),
        Mutation::SetTailLog { volume, log } => ("set_tail_log", of_writer(volume, &log.epoch)),
        Mutation::SetOffsiteWithin { volume, .. } => ("set_offsite_within", of_volume(volume)),
        Mutation::SetFsync { volume, .. } => ("set_fsync", of_volume(volume)),
        Mutation::SetHandover { volume, .. } => ("set_handover", of_volume(volume)),
        Mutation::ReportMirror { volume, .. } => ("report_mirror", of_volume(volume)),
        Mutation::SetStranded { volume, .. } => ("set_stranded", of_volume(volume)),
        Mutation::SetLabelSecret { volume, .. } => ("set_label_secret", of_volume(volume)),
        Mutation::SetKitRecovery { volume, .. } => ("set_kit_recovery", of_volume(volume)),
        Mutation::ScheduleDrills { volume, .. } => ("schedule_drills", of_volume(volume)),
        Mutation::RequestSnapshot { volume, .. } => ("request_snapshot", of_volume(volume)),
        Mutation::RecordDrill { volume, .. } => ("record_drill", of_volume(volume)),
        Mutation::RotateKey { volume, epoch, .. } => ("rotate_key", of_writer(volume, epoch)),
        Mutation::GiveUpBackend { backend, .. } => ("give_up_backend", of_backend(backend)),
        Mutation::SetMemberAddress { .. } => ("set_member_address", Ids::default()),
        Mutation::SetMainLocation { .. } => ("set_main_location", Ids::default()),
        Mutation::FenceClients { .. } => ("fence_clients", Ids::default()),
        Mutation::ControlRepairs(_) => ("control_repairs", Ids::default()),
        Mutation::SetRetention { volume, .. } => ("set_retention", of_volume(volume)),
        Mutation::RetireKeys { volume, epoch, .. } => ("retire_keys", of_writer(volume, epoch)),
        Mutation::RetainBranch { volume, .. } => ("retain_branch", of_volume(volume)),
        Mutation::ReportTails { backend, .. } => ("report_tails", of_backend(backend)),
        Mutation::SettleFork { volume, .. } => ("settle_fork", of_volume(volume)),
        Mutation::FallBack { volume, .. } => ("fall_back", of_volume(volume)),
        Mutation::DiscardSetAside { volume } => ("discard_set_aside", of_volume(volume)),
        Mutation::MergeChoices { .. } => ("merge_choices", Ids::default()),
        Mutation::DismissLostChanges => ("dismiss_lost_changes", Ids::default()),
        Mutation::RollBack { volume, .. } => ("roll_back", of_volume(volume)),
        Mutation::ReportRewrite { volume, epoch, .. } => {
            ("report_rewrite", of_writer(volume, epoch))
        }
        Mutation::CreateVolumeToken { volume, .. } => ("create_volume_token", of_volume(volume)),
        Mutation::SetKeyVerifier { volume, .. } => ("set_key_verifier", of_volume(volume)),
        Mutation::RequireKeyProof { volume, .. } => ("require_key_proof", of_volume(volume)),
        Mutation::SetAccessRule { volume, .. } => ("set_access_rule", of_volume(volume)),
        Mutation::SetStorageLimit { volume, .. } => ("set_storage_limit", of_volume(volume)),
        Mutation::ClaimBackend(claim) => ("claim_backend", of_backend(&claim.backend)),
        Mutation::ClaimStorage(claim) => ("claim_storage", of_volume(&claim.volume)),
        Mutation::ReplaceRecord { epoch, record } => {
            let ids = Ids {
                datafiles: Some(Datafiles::One(record.datafile)),
                ..of_writer(&record.volume, epoch)
            };
            ("replace_record", ids)
        }
    }
}

/// Name of the operation in metrics.
pub(super) fn operation(mutation: &Mutation) -> &'static str {
    describe(mutation).0
}

/// The span around a mutation, from its checks to the answer. If there are several shard reports, the span shows the
/// first.
pub(super) fn span(mutation: &Mutation) -> Span {
    let (kind, ids) = describe(mutation);
    tracing::info_span!(
        "commit",
        mutation = kind,
        volume = ids.volume.map(field::display),
        epoch = ids.epoch.map(field::display),
        datafile = ids.datafiles.map(field::display),
        agent = ids.agent.map(field::display),
        backend = ids.backend.map(field::display),
    )
}

impl Service {
    pub(super) async fn commit(
        &self,
        (caller, name): (&PeerIdentity, &str),
        id: RequestId,
        mut mutation: Mutation,
    ) -> Result<Applied, CallError> {
        if !self.consensus.leads() {
            // On a follower, the barrier fails with an error that says which node leads.
            self.consensus.barrier().await?;
        }
        self.check_mutation((caller, name), &mutation)?;
        self.check_custody((caller, name), &mut mutation).await?;
        self.check_retirement(caller, &mutation).await?;
        self.check_drain(&mutation)?;
        self.allow_several_shards_on_a_disk(&mutation).await?;
        self.allow_last_backend(&mutation).await?;
        if let Mutation::SetMemberAddress { address, .. } = &mutation {
            super::join::check_address(address)?;
        }
        if let Mutation::ControlRepairs(RepairChange::SetLimit(new)) = &mutation {
            let parsed = new.limit.parse::<qsfs_link::Limit>();
            parsed.map_err(|error| MetadError::Invalid(error.to_string()))?;
        }
        let report = self.take_report(&mut mutation);
        let keep_report = || {
            if let Some((volume, writer)) = report {
                self.keep_report(volume, writer);
            }
        };
        if self.renew_in_memory(name, &mutation).await? {
            keep_report();
            return Ok(Applied::Done);
        }
        self.check_lease(&mutation, &id).await?;
        let asked = Instant::now();
        let extended = leases::lease_extended_by(&mutation);
        let must_be_copied = matches!(
            mutation,
            Mutation::CommitDatafiles { .. } | Mutation::SetTailLog { .. }
        );
        let moves_head = matches!(mutation, Mutation::CommitDatafiles { head: Some(_), .. });
        let command = self.protect(caller, mutation).await?;
        self.consensus.wait_for_level(&command).await;
        let command = self.audited(name, command).await?;
        let proposed = self.consensus.propose(command, Some(id)).await;
        // If the outcome is unknown, the lease may have been extended.
        if let Some(volume) = extended
            && !matches!(proposed, Err(CallError::Decided(_)))
        {
            self.memory
                .with_term(|term| term.holders.record_contact(volume, asked));
        }
        match proposed? {
            Reply::Applied(applied) => {
                keep_report();
                if let Applied::Epoch(epoch) = &applied {
                    tracing::info!(%epoch, "lease granted");
                }
                let copied = copies::wait_until_copied(&self.consensus, &self.network);
                if moves_head {
                    tokio::join!(copied, disks::wait_until_witnessed(&self.memory));
                } else if must_be_copied {
                    copied.await;
                }
                Ok(applied)
            }
            other => Err(MetadError::Unknown(format!("answered {other:?}")).into()),
        }
    }

    /// Renews a lease without an entry in the log ([`leases`]). Returns false if the mutation needs an entry.
    async fn renew_in_memory(&self, name: &str, mutation: &Mutation) -> Result<bool, CallError> {
        let Some((id, epoch)) = leases::lease_renewed_by(mutation) else {
            return Ok(false);
        };
        let is_holder = || {
            self.read(|state| match state.volume(id)? {
                Some(volume) if volume.epoch == epoch && volume.lease.is_some() => {
                    // Only a change of the holder needs an entry. A lease from before holders were recorded has none.
                    let holder = state.lease_holder(&volume)?;
                    Ok(holder.is_none_or(|holder| holder == name))
                }
                _ => Ok(false),
            })
        };
        let renew = |term: &mut LeaderTerm| term.holders.renew_unless_contested(id, Instant::now());
        if self.consensus.cluster_level() < UNLOGGED_RENEWALS_LEVEL
            || !is_holder()?
            || self.memory.with_term(renew) != Some(true)
        {
            return Ok(false);
        }
        self.consensus.barrier().await?;
        is_holder()
    }

    /// Prepares the log for a policy that older versions would refuse. Fails while a node has such a version.
    async fn allow_several_shards_on_a_disk(&self, mutation: &Mutation) -> Result<(), CallError> {
        let (Mutation::CreateVolume { policy, .. }
        | Mutation::RecoverVolume { policy, .. }
        | Mutation::SetLocations { policy, .. }
        | Mutation::SetPolicyWithDisks { policy, .. }
        | Mutation::SetPolicy { policy, .. }) = mutation
        else {
            return Ok(());
        };
        let is_needed = self.read(|state| {
            Ok(state.shared_disks()?.is_none()
                && placement::check_policy(policy, &state.backends()?).is_err()
                && check_placeable(policy, &state.sites()?.in_service()).is_ok())
        })?;
        if is_needed {
            let command = Command::SetSharedDisks(BTreeMap::new());
            self.consensus.wait_for_level(&command).await;
            self.consensus.propose_internal(command).await?;
        }
        Ok(())
    }

    /// Lets a stripe lie on the last backend with room, as soon as all nodes would accept that.
    async fn allow_last_backend(&self, mutation: &Mutation) -> Result<(), CallError> {
        if self.read(|state| state.needs_last_backend(mutation))? {
            self.consensus
                .wait_for_level(&Command::AllowLastBackend)
                .await;
            self.consensus
                .propose_internal(Command::AllowLastBackend)
                .await?;
        }
        Ok(())
    }

    /// Refuses to drain or retire a backend if the others could not meet the policy of a volume, unless the policy
    /// cannot be met with the backend either.
    fn check_drain(&self, mutation: &Mutation) -> Result<(), CallError> {
        let Mutation::SetBackendIntent {
            backend: leaving,
            intent: Intent::Drain | Intent::Retire,
        } = mutation
        else {
            return Ok(());
        };
        let (volumes, all) = self.read(|state| Ok((state.kept_volumes()?, state.sites()?)))?;
        for volume in volumes {
            let locations = self.read(|state| state.locations_of(&volume, &all))?;
            let disks = self.read(|state| state.policy_of(&volume))?.survive_disks;
            all.check_volume_can_spare(*leaving, (&volume, disks), &locations)
                .map_err(MetadError::from)?;
        }
        Ok(())
    }

    /// Refuses to retire a backend that holds a needed copy or a part of a tail. The state does not check this, because
    /// nodes of an older version must apply the command in the same way.
    async fn check_retirement(
        &self,
        caller: &PeerIdentity,
        mutation: &Mutation,
    ) -> Result<(), CallError> {
        let Mutation::SetBackendIntent {
            backend,
            intent: Intent::Retire,
        } = mutation
        else {
            return Ok(());
        };
        // A new leader may not have applied the newest segments yet.
        self.consensus.barrier().await?;
        if caller.role == Role::Agent {
            self.check_retirement_by_agent(*backend)?;
        }
        let now_ms = self.consensus.now_ms();
        if self
            .read(|state| state.backend(*backend))?
            .is_some_and(|found| found.verdict < Verdict::Down)
        {
            self.check_nothing_stranded(*backend)?;
        }
        let needing = self.memory.with_term(|term| {
            if !term.index.is_complete() {
                return Err(MetadError::Busy(
                    "the leader is still finding out which copies are needed".into(),
                )
                .into());
            }
            self.read(|state| volume_that_needs(state, &mut term.index, *backend, now_ms))
        });
        if let Some(name) = needing.transpose()?.flatten() {
            let text = format!(
                "backend {backend} has older copies that {name} still needs. Repeat this command when `qsfs status` \
                 reports neither POLICY_BELOW nor STATE_SET_ASIDE. To give those copies up, disconnect the disk first"
            );
            return Err(MetadError::Invalid(text).into());
        }
        let mut tails = self.read(|state| state.tails_by_backend())?;
        let Some(volumes) = tails.remove(backend) else {
            return Ok(());
        };
        let names: Vec<_> = volumes
            .iter()
            .map(|volume| volume.name.to_string())
            .collect();
        Err(MetadError::Invalid(qsfs_proto::status::holds_tails(backend.0, &names)).into())
    }

    /// An agent retires a replaced backend while nobody watches, so nothing may be given up by it. An admin may give up
    /// what a silent disk has, and an agent may not.
    fn check_retirement_by_agent(&self, id: BackendId) -> Result<(), CallError> {
        let refuse = |why: &str| Err(MetadError::Invalid(format!("backend {id} {why}")).into());
        let (backend, load) =
            self.read(|state| Ok((state.backend(id)?, state.backend_load(id)?)))?;
        let Some(backend) = backend.filter(|backend| backend.intent == Intent::Drain) else {
            return refuse("is not being drained");
        };
        if load.shards > 0 {
            return refuse("still holds shards");
        }
        self.check_nothing_stranded(id)?;
        let is_any_below_policy = self.memory.with_term(|term| {
            let mut volumes = term.index.volumes();
            volumes.any(|volume| term.index.health(volume.id).below_policy > 0)
        });
        let Some(mut may_be_needed) = is_any_below_policy else {
            return refuse("stays until this leader knows which copies are needed");
        };
        for volume in self.read(|state| state.kept_volumes())? {
            may_be_needed |= self
                .read(|state| state.set_aside_status(volume.id))?
                .is_some();
        }
        match may_be_needed && backend.verdict >= Verdict::Down {
            true => refuse("may have older copies that a volume still needs"),
            false => Ok(()),
        }
    }

    /// No drain moves stranded data, because no record has it.
    fn check_nothing_stranded(&self, backend: BackendId) -> Result<(), CallError> {
        if self
            .read(|state| state.unsearched_backends())?
            .iter()
            .any(|one| one.id == backend)
        {
            return Err(MetadError::Busy(format!(
                "backend {backend} is being searched for stranded data"
            ))
            .into());
        }
        if self.read(|state| state.has_unretained_branch(backend))? {
            let text = format!(
                "backend {backend} has stranded data; export and discard it first, as `qsfs status` says"
            );
            return Err(MetadError::Invalid(text).into());
        }
        Ok(())
    }

    /// Refuses to take a lease from its holder before this leader has waited long enough, which the state cannot know
    /// ([`leases`]).
    async fn check_lease(&self, mutation: &Mutation, request: &RequestId) -> Result<(), CallError> {
        let Some(id) = leases::lease_taken_by(mutation) else {
            return Ok(());
        };
        // A new leader may not have applied yet what the previous leader granted.
        self.consensus.barrier().await?;
        let found = self.read(|state| {
            // A repeated request gets its first answer, whoever holds the lease now.
            if state.has_answered(request)? {
                return Ok(None);
            }
            Ok(state.volume(id)?.zip(Some(state.settings()?)))
        })?;
        let Some((volume, settings)) = found else {
            return Ok(());
        };
        let refused = self.memory.with_term(|term| term.refused.get(request));
        if let Some(refused) = refused.flatten() {
            return Err(refused.into());
        }
        let ttl = Duration::from_millis(settings.lease_ttl_ms);
        let now = Instant::now();
        let may_take = || {
            let waited = |term: &mut LeaderTerm| term.holders.may_take(id, ttl, now);
            self.memory.with_term(waited).unwrap_or(false)
        };
        leases::check(mutation, &volume, may_take).map_err(|refused| {
            self.memory
                .with_term(|term| term.refused.note(request, refused.clone()));
            refused.into()
        })
    }

    fn keep_report(&self, volume: VolumeId, writer: WriterReport) {
        let wants_room = self.memory.with_term(|term| {
            let wants_room = qsfs_metad_state::internal::note_writer_report(
                &mut term.index,
                volume,
                &writer.report,
                writer.at_ms,
            );
            term.writers.insert(volume, writer);
            wants_room
        });
        if wants_room == Some(true) {
            self.memory.replan();
        }
    }

    /// Takes the writer's report out of a lease renewal. It stays in the leader's memory and out of the log.
    fn take_report(&self, mutation: &mut Mutation) -> Option<(VolumeId, WriterReport)> {
        match mutation {
            Mutation::RenewLease {
                volume,
                epoch,
                report,
            } => {
                let writer = WriterReport {
                    report: std::mem::take(report),
                    epoch: *epoch,
                    at_ms: self.consensus.now_ms(),
                };
                Some((*volume, writer))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_lists_the_datafiles_of_a_mutation_up_to_a_limit() {
        let ids: Vec<DatafileId> = (1..=SPAN_DATAFILES_MAX as u64 + 2)
            .map(DatafileId)
            .collect();
        let released = |count: usize| Mutation::ReleaseDatafiles {
            volume: VolumeId::from_bytes([7; 16]),
            epoch: Epoch(3),
            datafiles: ids[..count].to_vec(),
        };
        let listed = |mutation: &Mutation| {
            let (kind, ids) = describe(mutation);
            (kind, ids.datafiles.map(|ids| ids.to_string()))
        };
        let few = listed(&released(3));
        assert_eq!(few, ("release_datafiles", Some("1,2,3".to_owned())));
        let (_, many) = listed(&released(ids.len()));
        assert!(many.is_some_and(|many| many.ends_with("63,64 and 2 more")));
    }
}
