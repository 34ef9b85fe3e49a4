//! Decides which role may make which request. Every match is exhaustive, so that a new kind of request does not compile
//! without a rule here.
//!
//! A client certificate for one volume gives access to that volume only. A read-only certificate permits no mutation
//! but the report on a mirror. metad nodes may not make any of these requests; they use Raft calls.

use crate::api::{Backend, Intent, MetadError, Mutation, Role};
use crate::identity::provisioner;
use crate::identity::{PeerIdentity, VolumeScope};
use crate::query::Query;
use crate::watch::{Change, WatchRequest};
use qsfs_zstor::id::VolumeId;

/// Who may make a request. Admins always may.
enum Allowed<'a> {
    Admin,
    Agent,
    /// Agents, and clients with access to all these volumes.
    Data(&'a [VolumeId]),
    /// Clients that may write this volume.
    Volume(VolumeId),
    /// Clients that may read this volume.
    Reader(VolumeId),
    /// The provisioner of this volume.
    Provisioner(VolumeId),
    /// Agents and clients.
    Members,
}

fn refused(caller: &PeerIdentity, why: &str) -> MetadError {
    MetadError::Denied(format!(
        "a certificate of role {} ({}) {why}",
        caller.role, caller.subject
    ))
}

/// Whether the caller may access a volume and see that it exists.
pub fn may_access_volume(caller: &PeerIdentity, volume: VolumeId) -> bool {
    match caller.role {
        Role::Admin | Role::Agent => true,
        Role::Client => match caller.volume_scope() {
            Some(VolumeScope::All) => true,
            Some(VolumeScope::One(own)) => own == volume,
            None => caller.is_provisioner() && provisioner::owns(volume),
        },
        Role::Metad => false,
    }
}

/// Whether the caller may have the password of a backend. An attached 0-db knows no certificates, so its password
/// permits changing and deleting the pieces of all volumes.
pub(super) fn may_see_password(caller: &PeerIdentity, backend: &Backend) -> bool {
    backend.address.tls || !caller.is_read_only()
}

fn permit(caller: &PeerIdentity, allowed: &Allowed<'_>) -> Result<(), MetadError> {
    let (role_fits, volumes): (bool, &[VolumeId]) = match (allowed, caller.role) {
        (_, Role::Metad) => (false, &[]),
        (_, Role::Admin) => (true, &[]),
        (Allowed::Agent | Allowed::Members, Role::Agent) => (true, &[]),
        (Allowed::Members, Role::Client) => (true, &[]),
        (Allowed::Data(volumes), Role::Agent | Role::Client) => (true, volumes),
        (Allowed::Volume(volume), Role::Client) => {
            (!caller.is_read_only(), std::slice::from_ref(volume))
        }
        (Allowed::Reader(volume), Role::Client) => (true, std::slice::from_ref(volume)),
        (Allowed::Provisioner(volume), _) => {
            (caller.is_provisioner(), std::slice::from_ref(volume))
        }
        (Allowed::Admin | Allowed::Volume(_) | Allowed::Reader(_), Role::Agent) => (false, &[]),
        (Allowed::Admin | Allowed::Agent, Role::Client) => (false, &[]),
    };
    if !role_fits {
        return Err(refused(caller, "may not do this"));
    }
    match volumes
        .iter()
        .find(|volume| !may_access_volume(caller, **volume))
    {
        Some(volume) => Err(refused(caller, &format!("does not open volume {volume}"))),
        None => Ok(()),
    }
}

/// Checks that the caller's certificate permits the mutation.
pub(super) fn permit_mutation(
    caller: &PeerIdentity,
    mutation: &Mutation,
) -> Result<(), MetadError> {
    if caller.is_read_only() && !matches!(mutation, Mutation::ReportMirror { forget: false, .. }) {
        return Err(refused(caller, "is read-only"));
    }
    let reported: Vec<VolumeId>;
    let allowed = match mutation {
        Mutation::CreateVolume { id: volume, .. }
        | Mutation::AlterVolume { volume, .. }
        | Mutation::DeleteVolume { volume }
        | Mutation::RemoveVolume { volume, .. }
        | Mutation::SetOffsiteWithin { volume, .. }
        | Mutation::SetLocations { volume, .. }
        | Mutation::SetFsync { volume, .. }
        | Mutation::SetRetention { volume, .. }
        | Mutation::SetKitRecovery { volume, .. } => Allowed::Provisioner(*volume),
        // metad allows an agent this only for an empty backend of its own that is being drained.
        Mutation::SetBackendIntent {
            intent: Intent::Retire,
            ..
        } => Allowed::Agent,
        Mutation::SetBackendIntent { .. }
        | Mutation::RecoverVolume { .. }
        | Mutation::SetSettings(_)
        | Mutation::CreateToken { .. }
        | Mutation::RevokeToken { .. }
        | Mutation::SetCertificateLife { .. }
        | Mutation::UndeleteVolume { .. }
        | Mutation::PurgeVolume { .. }
        | Mutation::RenameVolume { .. }
        | Mutation::SetPolicy { .. }
        | Mutation::SetPolicyWithDisks { .. }
        | Mutation::SetMemberAddress { .. }
        | Mutation::SetMainLocation { .. }
        | Mutation::FenceClients { .. }
        | Mutation::ControlRepairs(_)
        | Mutation::RollBack { .. }
        | Mutation::FallBack { .. }
        | Mutation::DiscardSetAside { .. }
        | Mutation::MergeChoices { .. }
        | Mutation::DismissLostChanges
        | Mutation::CreateVolumeToken { .. }
        | Mutation::RequireKeyProof { .. }
        | Mutation::SetStorageLimit { .. }
        | Mutation::SetVolumeGrace { .. } => Allowed::Admin,
        Mutation::AcquireLease { volume, .. }
        | Mutation::AcquireLeaseWithProof { volume, .. }
        | Mutation::SetKeyVerifier { volume, .. }
        | Mutation::ReportRewrite { volume, .. }
        | Mutation::RenewLease { volume, .. }
        | Mutation::ReleaseLease { volume, .. }
        | Mutation::CommitDatafiles { volume, .. }
        | Mutation::RotateKey { volume, .. }
        | Mutation::SetTailLog { volume, .. }
        | Mutation::SetHandover { volume, .. }
        | Mutation::SetStranded { volume, .. }
        | Mutation::SettleFork { volume, .. }
        | Mutation::RetainBranch { volume, .. }
        | Mutation::RetireKeys { volume, .. }
        | Mutation::SetLabelSecret { volume, .. }
        | Mutation::SetAccessRule { volume, .. }
        | Mutation::ScheduleDrills { volume, .. }
        | Mutation::RecordDrill { volume, .. }
        | Mutation::RequestSnapshot { volume, .. }
        | Mutation::AbandonStripes { volume, .. }
        | Mutation::AcceptLoss { volume, .. }
        | Mutation::ReportUnrecorded { volume, .. }
        | Mutation::ReportContents {
            volume,
            is_undecryptable: false,
            ..
        }
        | Mutation::ReleaseDatafiles { volume, .. } => Allowed::Volume(*volume),
        Mutation::ReportMirror { volume, .. } => Allowed::Reader(*volume),
        Mutation::ReplaceRecord { record, .. } => Allowed::Volume(record.volume),
        Mutation::SwapShard { .. }
        | Mutation::GiveUpBackend { .. }
        | Mutation::ClaimStorage(_)
        | Mutation::ClaimBackend(_)
        | Mutation::ReportTails { .. }
        | Mutation::RegisterAgent { .. }
        | Mutation::RegisterBackend { .. } => Allowed::Agent,
        // An agent can only suspect damage, and never end that suspicion.
        Mutation::ReportContents { volume, .. } => Allowed::Data(std::slice::from_ref(volume)),
        Mutation::ReportShards { reports } => {
            reported = reports.iter().map(|report| report.volume).collect();
            Allowed::Data(&reported)
        }
    };
    permit(caller, &allowed)?;
    match mutation {
        Mutation::CommitDatafiles {
            volume, records, ..
        } if records.iter().any(|record| record.volume != *volume) => Err(MetadError::Invalid(
            "the commit contains a record of another volume".into(),
        )),
        Mutation::RegisterAgent { location, node } => check_agent_place(caller, location, node),
        _ => Ok(()),
    }
}

/// An agent may only register the location and node in its certificate.
fn check_agent_place(
    caller: &PeerIdentity,
    location: &qsfs_zstor::id::LocationName,
    node: &qsfs_zstor::id::NodeName,
) -> Result<(), MetadError> {
    match caller.agent_place() {
        Some((own_location, own_node)) if own_location != *location || own_node != *node => {
            Err(refused(caller, &format!("is not for {location}/{node}")))
        }
        _ => Ok(()),
    }
}

/// Checks a read. For a read by volume name, the caller must also check [`may_access_volume`] when the id is known.
pub(super) fn permit_query(caller: &PeerIdentity, query: &Query) -> Result<(), MetadError> {
    let one: [VolumeId; 1];
    let allowed = match query {
        Query::Volume(_)
        | Query::Volumes
        | Query::Backends
        | Query::BackendFacts
        | Query::Agents
        | Query::Status
        | Query::Members
        | Query::Settings
        | Query::CertificateLife
        | Query::RemovedVolumes
        | Query::Report(_)
        | Query::Processes
        | Query::WebTicket
        | Query::HasRetention
        | Query::Homes
        // The certificate is for the caller itself. metad nodes have the CA key and do not need this.
        | Query::RenewCertificate(_) => Allowed::Members,
        Query::VolumeById(volume)
        | Query::Tail(volume)
        | Query::Forks(volume)
        | Query::Breaks(volume)
        | Query::StoredStripes { volume, .. }
        | Query::Offsite { volume }
        | Query::Locations { volume }
        | Query::RequiredDisks(volume)
        | Query::LostRecords { volume, .. }
        | Query::SetAsideTail { volume, .. }
        | Query::Retention(volume)
        | Query::StorageLimits { volume: Some(volume) }
        | Query::History { volume, .. }
        | Query::StateRecords { volume, .. }
        | Query::ListStateRecords { volume, .. }
        | Query::Records { volume, .. }
        | Query::ReleasedRecord { volume, .. }
        | Query::ListRecords { volume, .. } => {
            one = [*volume];
            Allowed::Data(&one)
        }
        Query::Placement { volume, .. }
        | Query::OfferShard { volume, .. }
        | Query::AccessRules { volume, .. } => Allowed::Volume(*volume),
        Query::IssueClientCertificate { volume: Some(volume), .. } => Allowed::Provisioner(*volume),
        Query::BackendShards { .. }
        | Query::Tombstones { .. }
        | Query::LeaseHolder(_)
        | Query::StorageLimits { volume: None } => Allowed::Agent,
        Query::Tokens
        | Query::Clients
        | Query::Audit { .. }
        | Query::IssueClientCertificate { .. }
        | Query::IssueReadOnlyCertificate { .. }
        | Query::Scrub { .. }
        | Query::RemoveMember(_)
        | Query::TransferLeader(_) => Allowed::Admin,
    };
    permit(caller, &allowed)
}

/// Checks the request for a watch, and restricts it to what the caller may watch.
pub(super) fn permit_watch(
    caller: &PeerIdentity,
    request: WatchRequest,
) -> Result<WatchRequest, MetadError> {
    permit(caller, &Allowed::Members)?;
    let Some(VolumeScope::One(own)) = caller.volume_scope() else {
        return Ok(request);
    };
    match request.volume {
        Some(volume) if volume != own => {
            Err(refused(caller, &format!("does not open volume {volume}")))
        }
        _ => Ok(WatchRequest {
            volume: Some(own),
            ..request
        }),
    }
}

/// Whether the caller may see a change. Called for every change, even though the request was restricted already.
pub(super) fn may_see_change(caller: &PeerIdentity, change: &Change) -> bool {
    match change {
        Change::Volume(volume) => may_access_volume(caller, volume.id),
        Change::VolumeRemoved(volume) | Change::RecordRemoved { volume, .. } => {
            may_access_volume(caller, *volume)
        }
        Change::Record(record) => may_access_volume(caller, record.volume),
        Change::Backend(backend) => may_see_password(caller, backend),
        Change::Settings(_) => true,
    }
}

/// Checks the request for an agent session.
pub(super) fn permit_session(caller: &PeerIdentity) -> Result<(), MetadError> {
    match caller.role {
        Role::Agent => Ok(()),
        Role::Metad | Role::Client | Role::Admin => {
            Err(refused(caller, "may not open an agent session"))
        }
    }
}
