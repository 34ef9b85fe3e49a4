//! All reads and idempotent operations as one enum, so that authorization and encoding can each handle them in one
//! exhaustive `match`. The module is public only for the test that classifies every call, and is no part of the API.

use crate::api::{
    Agent, AuditEvent, Backend, BackendFacts, ClusterSettings, KnownClient, Member,
    PlacementAnswer, ProcessReport, RemovedVolumes, RetainedState, Retention, Secret, TokenInfo,
    Volume, VolumeTail,
};
use crate::internal::{Homes, VolumeForks, VolumeStorage};
use crate::status::Status;
use qsfs_zstor::id::{BackendId, DatafileId, MetadId, Stream, VolumeId, VolumeName};
use qsfs_zstor::record::EncodingRecord;

/// A request that is not a `Mutation`. It has no request id, because repeating it is safe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Query {
    Volume(VolumeName),
    VolumeById(VolumeId),
    Volumes,
    Records {
        volume: VolumeId,
        datafiles: Vec<DatafileId>,
    },
    ReleasedRecord {
        volume: VolumeId,
        datafile: DatafileId,
    },
    ListRecords {
        volume: VolumeId,
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    },
    Backends,
    BackendFacts,
    Agents,
    BackendShards {
        backend: BackendId,
        after: (VolumeId, DatafileId),
        limit: u32,
    },
    Placement {
        volume: VolumeId,
        shard_bytes: u64,
    },
    Status,
    Members,
    Settings,
    Tokens,
    IssueClientCertificate {
        csr_pem: String,
        volume: Option<VolumeId>,
    },
    Scrub {
        backend: Option<BackendId>,
    },
    RemoveMember(MetadId),
    TransferLeader(MetadId),
    /// Asks for a new certificate for the caller's own identity. The value is a signing request as PEM.
    RenewCertificate(String),
    CertificateLife,
    RemovedVolumes,
    Report(Box<ProcessReport>),
    Processes,
    Clients,
    WebTicket,
    Tail(VolumeId),
    Retention(VolumeId),
    History {
        volume: VolumeId,
        after: u64,
    },
    StateRecords {
        volume: VolumeId,
        state: u64,
        datafiles: Vec<DatafileId>,
    },
    ListStateRecords {
        volume: VolumeId,
        state: u64,
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    },
    Audit {
        after: u64,
        since_ms: u64,
    },
    LeaseHolder(VolumeId),
    HasRetention,
    IssueReadOnlyCertificate {
        csr_pem: String,
        volume: VolumeId,
    },
    AccessRules {
        volume: VolumeId,
        names: Vec<[u8; 16]>,
    },
    /// Without a volume, asks for the limits of all volumes.
    StorageLimits {
        volume: Option<VolumeId>,
    },
    Homes,
    Tombstones {
        volume: VolumeId,
        datafile: DatafileId,
        backend: BackendId,
        shard: u32,
    },
    SetAsideTail {
        volume: VolumeId,
        state: Option<u64>,
    },
    Forks(VolumeId),
    StoredStripes {
        volume: VolumeId,
        datafiles: Vec<DatafileId>,
    },
    LostRecords {
        volume: VolumeId,
        first: DatafileId,
    },
    OfferShard {
        volume: VolumeId,
        datafile: DatafileId,
        shard: u32,
        backend: BackendId,
    },
    Offsite {
        volume: VolumeId,
    },
    Locations {
        volume: VolumeId,
    },
    Breaks(VolumeId),
    RequiredDisks(VolumeId),
}

impl Query {
    /// Returns the name under which metrics count this kind of query.
    pub(crate) const fn operation(&self) -> &'static str {
        match self {
            Self::Volume(_) => "volume",
            Self::VolumeById(_) => "volume_by_id",
            Self::Volumes => "volumes",
            Self::Records { .. } => "records",
            Self::Tombstones { .. } => "tombstones",
            Self::Forks(_) => "forks",
            Self::Breaks(_) => "breaks",
            Self::RequiredDisks(_) => "required_disks",
            Self::StoredStripes { .. } => "stored_stripes",
            Self::Offsite { .. } => "offsite",
            Self::Locations { .. } => "locations",
            Self::LostRecords { .. } => "lost_records",
            Self::OfferShard { .. } => "offer_shard",
            Self::SetAsideTail { .. } => "set_aside_tail",
            Self::ReleasedRecord { .. } => "released_record",
            Self::ListRecords { .. } => "list_records",
            Self::Backends => "backends",
            Self::BackendFacts => "backend_facts",
            Self::Agents => "agents",
            Self::BackendShards { .. } => "backend_shards",
            Self::Placement { .. } => "placement",
            Self::Status => "status",
            Self::Members => "members",
            Self::Settings => "settings",
            Self::Tokens => "tokens",
            Self::IssueClientCertificate { .. } => "issue_client_certificate",
            Self::Scrub { .. } => "scrub",
            Self::RemoveMember(_) => "remove_member",
            Self::TransferLeader(_) => "transfer_leader",
            Self::RenewCertificate(_) => "renew_certificate",
            Self::CertificateLife => "certificate_life",
            Self::RemovedVolumes => "removed_volumes",
            Self::Report(_) => "report",
            Self::Processes => "processes",
            Self::Clients => "clients",
            Self::WebTicket => "web_ticket",
            Self::Tail(_) => "tail",
            Self::Retention(_) => "retention",
            Self::History { .. } => "history",
            Self::StateRecords { .. } => "state_records",
            Self::ListStateRecords { .. } => "list_state_records",
            Self::Audit { .. } => "audit",
            Self::LeaseHolder(_) => "lease_holder",
            Self::HasRetention => "has_retention",
            Self::IssueReadOnlyCertificate { .. } => "issue_read_only_certificate",
            Self::AccessRules { .. } => "access_rules",
            Self::StorageLimits { .. } => "storage_limits",
            Self::Homes => "homes",
        }
    }
}

/// The answer to a [`Query`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Volume(Box<Volume>),
    Volumes(Vec<Volume>),
    Records(Vec<EncodingRecord>),
    Backends(Vec<Backend>),
    BackendFacts(Vec<BackendFacts>),
    Agents(Vec<Agent>),
    BackendShards(Vec<(EncodingRecord, u32)>),
    Placement(PlacementAnswer),
    Status(Box<Status>),
    Members(Vec<Member>),
    Settings(ClusterSettings),
    Tokens(Vec<TokenInfo>),
    Certificate(String),
    /// The lifetime of new certificates, in ms.
    CertificateLife(u64),
    RemovedVolumes(RemovedVolumes),
    FencedClients(Vec<String>),
    Processes(Vec<ProcessReport>),
    Clients(Vec<KnownClient>),
    WebTicket(Secret),
    Tail(VolumeTail),
    Retention(Retention),
    History(Vec<RetainedState>),
    Audit(Vec<AuditEvent>),
    LeaseHolder(Option<String>),
    HasRetention(bool),
    /// A listing has found no record up to this datafile, and the caller must continue after it.
    Skipped(DatafileId),
    Done,
    AccessRules(Vec<Secret>),
    StorageLimits(Vec<VolumeStorage>),
    Homes(Homes),
    Forks(VolumeForks),
    Offsite(crate::internal::OffsiteStatus),
    Locations(crate::internal::VolumeLocations),
    Breaks(crate::internal::VolumeBreaks),
    RequiredDisks(u32),
}
