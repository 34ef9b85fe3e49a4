//! Makes every request with every role over TLS. A new kind of request does not compile without an entry here, and a
//! new RPC fails the test.

use super::scripted_node::{TestCluster, TestNode, volume};
use crate::api::{
    BackendAddress, ClientReport, ClusterSettings, Intent, MetadError, Mutation, Role, ShardReport,
    VolumeSettings,
};
use crate::channel::{VersionedChannel, connect, versioned};
use crate::identity::{KeyRequest, volume_subject};
use crate::internal::{BackendClaim, StorageClaim, StorageKind};
use crate::query::Query;
use crate::server::{CallError, RequestId};
use crate::tls::{grpc_client_config, grpc_join_config};
use crate::watch::WatchRequest;
use crate::wire::pb::join_client::JoinClient;
use crate::wire::pb::metad_client::MetadClient as Stub;
use crate::wire::pb::raft_client::RaftClient;
use crate::wire::{Wire, error_of, pb};
use prost::Message as _;
use qsfs_zstor::id::{
    AgentId, BackendId, ClientId, DatafileId, Epoch, KeyId, MetadId, Salt, ShardHash, Stream,
    VolumeId,
};
use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::Status;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Caller {
    /// A client without a certificate.
    Anonymous,
    Agent,
    /// A client of the volume in the requests.
    Own,
    /// A client that joined for that volume.
    Joined,
    /// A client that may only read that volume.
    Reader,
    /// A client of another volume.
    Other,
    /// A client of all volumes.
    All,
    Admin,
    Metad,
}

use Caller::{Admin, Agent, All, Anonymous, Joined, Metad, Other, Own, Reader};

const CALLERS: [Caller; 9] = [
    Anonymous, Agent, Own, Joined, Reader, Other, All, Admin, Metad,
];

fn own_record() -> EncodingRecord {
    let shard = Shard {
        backend: BackendId(1),
        hash: ShardHash::from_bytes([0; 32]),
        state: ShardState::Stored,
    };
    EncodingRecord {
        volume: own(),
        datafile: DatafileId(1),
        stream: Stream::Data,
        epoch: Epoch(1),
        salt: Salt::from_bytes([2; 16]),
        geometry: "1+1".parse().unwrap(),
        chunk_bytes: 1 << 20,
        plain_bytes: 5,
        object_bytes: 9,
        shard_bytes: 64,
        piece_bytes: 1 << 19,
        shards: vec![shard; 2],
        version: 0,
    }
}

/// Callers that may make a request.
type Row = &'static [Caller];
const ANYONE: Row = &CALLERS;
const CERTIFIED: Row = &[Agent, Own, Joined, Reader, Other, All, Admin, Metad];
const MEMBERS: Row = &[Agent, Own, Joined, Reader, Other, All, Admin];
const CHANGERS: Row = &[Agent, Own, Joined, Other, All, Admin];
const DATA: Row = &[Agent, Own, Joined, Reader, All, Admin];
const REPORTERS: Row = &[Agent, Own, Joined, All, Admin];
const READERS: Row = &[Own, Joined, Reader, All, Admin];
const VOLUME: Row = &[Own, Joined, All, Admin];
const AGENTS: Row = &[Agent, Admin];
const SESSION: Row = &[Agent];
const ADMIN: Row = &[Admin];
const METADS: Row = &[Metad];

/// Lists a sample of every variant with its callers. The match is exhaustive, so that no variant can be left out.
macro_rules! table {
    ($name:ident: $type:ident; $($pattern:pat => $row:ident, $sample:expr;)*) => {
        fn $name() -> Vec<($type, Row)> {
            fn covered(verb: &$type) {
                match verb { $($pattern => ()),* }
            }
            let rows: Vec<($type, Row)> = vec![$(($sample, $row)),*];
            rows.iter().for_each(|(verb, _)| covered(verb));
            rows
        }
    };
}

fn own() -> VolumeId {
    volume(1).id
}

table!(mutations: Mutation;
    Mutation::CreateVolume { .. } => ADMIN, Mutation::CreateVolume {
        id: own(), name: "v1".parse().unwrap(), policy: volume(1).policy,
        key_id: KeyId::from_bytes([1; 16]), settings: VolumeSettings::default(),
    };
    Mutation::RecoverVolume { .. } => ADMIN, Mutation::RecoverVolume {
        id: own(), name: "v1".parse().unwrap(), policy: volume(1).policy, key_id: KeyId::from_bytes([1; 16]),
        epoch: Epoch(1), client: ClientId::from_bytes([1; 16]),
    };
    Mutation::AlterVolume { .. } => ADMIN,
        Mutation::AlterVolume { volume: own(), settings: VolumeSettings::default() };
    Mutation::DeleteVolume { .. } => ADMIN, Mutation::DeleteVolume { volume: own() };
    Mutation::AcquireLease { .. } => VOLUME, Mutation::AcquireLease {
        volume: own(), client: ClientId::from_bytes([1; 16]), holder: "h:1".into(), takeover: false,
    };
    Mutation::RenewLease { .. } => VOLUME, Mutation::RenewLease {
        volume: own(), epoch: Epoch(1), report: ClientReport::default(),
    };
    Mutation::ReleaseLease { .. } => VOLUME,
        Mutation::ReleaseLease { volume: own(), epoch: Epoch(1) };
    Mutation::CommitDatafiles { .. } => VOLUME, Mutation::CommitDatafiles {
        volume: own(), epoch: Epoch(1), records: vec![], head: None,
    };
    Mutation::AcceptLoss { .. } => VOLUME, Mutation::AcceptLoss { volume: own(), epoch: Epoch(1), datafiles: vec![] };
    Mutation::ReportUnrecorded { .. } => VOLUME, Mutation::ReportUnrecorded {
        volume: own(), epoch: Epoch(1), datafiles: 1,
    };
    Mutation::ReportContents { .. } => REPORTERS, Mutation::ReportContents {
        volume: own(), datafile: DatafileId(1), salt: own_record().salt, is_undecryptable: true, has_wrong_parity: true,
    };
    Mutation::ReleaseDatafiles { .. } => VOLUME, Mutation::ReleaseDatafiles {
        volume: own(), epoch: Epoch(1), datafiles: vec![DatafileId(1)],
    };
    Mutation::AbandonStripes { .. } => VOLUME,
        Mutation::AbandonStripes { volume: own(), epoch: Epoch(1), records: vec![] };
    Mutation::ReplaceRecord { .. } => VOLUME, Mutation::ReplaceRecord { epoch: Epoch(1), record: own_record() };
    Mutation::SwapShard { .. } => AGENTS, Mutation::SwapShard {
        volume: own(), datafile: DatafileId(1), shard: 0, from: BackendId(1), to: BackendId(2), version: 0,
    };
    Mutation::ReportShards { .. } => REPORTERS, Mutation::ReportShards {
        reports: vec![ShardReport {
            volume: own(), datafile: DatafileId(1), shard: 0, backend: BackendId(1),
            state: ShardState::Missing, by_scrub: false,
        }],
    };
    Mutation::RegisterAgent { .. } => AGENTS, Mutation::RegisterAgent {
        location: "loc1".parse().unwrap(), node: "n1".parse().unwrap(),
    };
    Mutation::RegisterBackend { .. } => AGENTS, Mutation::RegisterBackend {
        agent: AgentId(1),
        address: BackendAddress {
            endpoint: "h:1".into(), namespace: "n".into(), password: None, tls: true,
        },
        capacity_bytes: 1,
    };
    Mutation::SetBackendIntent { intent: Intent::Retire, .. } => AGENTS,
        Mutation::SetBackendIntent { backend: BackendId(1), intent: Intent::Retire };
    Mutation::SetBackendIntent { .. } => ADMIN,
        Mutation::SetBackendIntent { backend: BackendId(1), intent: Intent::Drain };
    Mutation::SetSettings(_) => ADMIN, Mutation::SetSettings(ClusterSettings::default());
    Mutation::CreateToken { .. } => ADMIN,
        Mutation::CreateToken { hash: [1; 32], role: Role::Agent, ttl_ms: 1 };
    Mutation::RevokeToken { .. } => ADMIN, Mutation::RevokeToken { prefix: "a".into() };
    Mutation::SetCertificateLife { .. } => ADMIN, Mutation::SetCertificateLife { life_ms: 1 };
    Mutation::RemoveVolume { .. } => ADMIN, Mutation::RemoveVolume { volume: own() };
    Mutation::UndeleteVolume { .. } => ADMIN,
        Mutation::UndeleteVolume { volume: own(), name: "v1".parse().unwrap() };
    Mutation::PurgeVolume { .. } => ADMIN, Mutation::PurgeVolume { volume: own() };
    Mutation::SetMainLocation { .. } => ADMIN, Mutation::SetMainLocation { location: "ams".parse().unwrap() };
    Mutation::SetVolumeGrace { .. } => ADMIN, Mutation::SetVolumeGrace { grace_ms: 1 };
    Mutation::RenameVolume { .. } => ADMIN,
        Mutation::RenameVolume { volume: own(), name: "v2".parse().unwrap() };
    Mutation::SetPolicy { .. } => ADMIN, Mutation::SetPolicy { volume: own(), policy: volume(1).policy };
    Mutation::SetTailLog { .. } => VOLUME, Mutation::SetTailLog { volume: own(), log: Default::default() };
    Mutation::SetOffsiteWithin { .. } => ADMIN, Mutation::SetOffsiteWithin { volume: own(), within_ms: 0 };
    Mutation::SetLocations { .. } => ADMIN,
        Mutation::SetLocations { volume: own(), policy: volume(1).policy, locations: vec![] };
    Mutation::SetPolicyWithDisks { .. } => ADMIN,
        Mutation::SetPolicyWithDisks { volume: own(), policy: volume(1).policy, disks: 2, locations: vec![] };
    Mutation::SetFsync { .. } => ADMIN, Mutation::SetFsync { volume: own(), mode: Default::default() };
    Mutation::ReportMirror { forget: false, .. } => READERS,
        Mutation::ReportMirror { volume: own(), report: Default::default(), forget: false };
    Mutation::ReportMirror { forget: true, .. } => VOLUME,
        Mutation::ReportMirror { volume: own(), report: Default::default(), forget: true };
    Mutation::SetStranded { .. } => VOLUME,
        Mutation::SetStranded { volume: own(), client: qsfs_zstor::id::ClientId::from_bytes([1; 16]), data: None };
    Mutation::RetireKeys { .. } => VOLUME, Mutation::RetireKeys { volume: own(), epoch: Epoch(1), count: 1 };
    Mutation::RetainBranch { .. } => VOLUME, Mutation::RetainBranch { volume: own(), page: Default::default() };
    Mutation::ReportTails { .. } => AGENTS, Mutation::ReportTails { backend: BackendId(1), segments: vec![] };
    Mutation::SettleFork { .. } => VOLUME,
        Mutation::SettleFork { volume: own(), journal: DatafileId(1), discard: true };
    Mutation::SetHandover { .. } => VOLUME, Mutation::SetHandover { volume: own(), handover: None };
    Mutation::SetLabelSecret { .. } => VOLUME,
        Mutation::SetLabelSecret { volume: own(), epoch: Epoch(1), secret: crate::api::Secret(String::new()) };
    Mutation::SetKitRecovery { .. } => ADMIN, Mutation::SetKitRecovery { volume: own(), allowed: true };
    Mutation::ScheduleDrills { .. } => VOLUME, Mutation::ScheduleDrills { volume: own(), every_ms: 0 };
    Mutation::RequestSnapshot { .. } => VOLUME, Mutation::RequestSnapshot {
        volume: own(), request: crate::api::SnapshotRequest { name: "s".parse().unwrap(), remove: false },
            done: false };
    Mutation::RecordDrill { .. } => VOLUME, Mutation::RecordDrill { volume: own(), result: Default::default() };
    Mutation::RotateKey { .. } => VOLUME,
        Mutation::RotateKey { volume: own(), epoch: Epoch(1), key_id: KeyId::from_bytes([2; 16]) };
    Mutation::GiveUpBackend { .. } => AGENTS, Mutation::GiveUpBackend { backend: BackendId(1), drain: true };
    Mutation::SetMemberAddress { .. } => ADMIN,
        Mutation::SetMemberAddress { member: MetadId(1), address: "h:1".into() };
    Mutation::FenceClients { .. } => ADMIN, Mutation::FenceClients { names: vec![] };
    Mutation::ControlRepairs(_) => ADMIN, Mutation::ControlRepairs(crate::api::RepairChange::PauseHeal(true));
    Mutation::SetRetention { .. } => ADMIN, Mutation::SetRetention { volume: own(), retain_ms: 1 };
    Mutation::FallBack { .. } => ADMIN, Mutation::FallBack { volume: own(), position: 1, missing: vec![] };
    Mutation::DiscardSetAside { .. } => ADMIN, Mutation::DiscardSetAside { volume: own() };
    Mutation::MergeChoices { .. } => ADMIN, Mutation::MergeChoices { start_s: 0, term: 1, index: 1, choices: vec![] };
    Mutation::DismissLostChanges => ADMIN, Mutation::DismissLostChanges;
    Mutation::RollBack { .. } => ADMIN, Mutation::RollBack { volume: own(), state: 1, takeover: false };
    Mutation::ReportRewrite { .. } => VOLUME, Mutation::ReportRewrite {
        volume: own(), epoch: Epoch(1), rewrite: crate::api::Rewrite { bytes: 1, of_bytes: 2, age_ms: 3 },
    };
    Mutation::CreateVolumeToken { .. } => ADMIN,
        Mutation::CreateVolumeToken { hash: [1; 32], ttl_ms: 1, volume: own(), read_only: true };
    Mutation::SetKeyVerifier { .. } => VOLUME, Mutation::SetKeyVerifier {
        volume: own(), epoch: Epoch(1), key_id: KeyId::from_bytes([1; 16]), verifier: [1; 32],
    };
    Mutation::AcquireLeaseWithProof { .. } => VOLUME, Mutation::AcquireLeaseWithProof {
        volume: own(), client: ClientId::from_bytes([1; 16]), holder: "h:1".into(), takeover: false,
        proof: crate::api::Secret(String::new()),
    };
    Mutation::RequireKeyProof { .. } => ADMIN, Mutation::RequireKeyProof { volume: own(), required: true };
    Mutation::SetAccessRule { .. } => VOLUME,
        Mutation::SetAccessRule { volume: own(), name: [0; 16], value: crate::api::Secret(String::new()) };
    Mutation::SetStorageLimit { .. } => ADMIN, Mutation::SetStorageLimit { volume: own(), limit_bytes: 0 };
    Mutation::ClaimBackend(_) => AGENTS, Mutation::ClaimBackend(BackendClaim {
        backend: BackendId(1), agent: AgentId(1), capacity_bytes: 1, generation: 0, takes_over: true,
        address: BackendAddress { endpoint: "h:1".into(), namespace: "n".into(), password: None, tls: true },
        key: crate::api::Secret(String::new()), holder: String::new(),
    });
    Mutation::ClaimStorage(_) => AGENTS, Mutation::ClaimStorage(StorageClaim {
        volume: own(), backend: BackendId(1), kind: StorageKind::Pieces, stored_bytes: 0, wanted_bytes: 0,
    });
);

table!(queries: Query;
    Query::Volume(_) => DATA, Query::Volume("v1".parse().unwrap());
    Query::VolumeById(_) => DATA, Query::VolumeById(own());
    Query::Volumes => MEMBERS, Query::Volumes;
    Query::Records { .. } => DATA,
        Query::Records { volume: own(), datafiles: vec![DatafileId(1)] };
    Query::ListRecords { .. } => DATA, Query::ListRecords {
        volume: own(), stream: None, after: DatafileId(0), limit: 1,
    };
    Query::Backends => MEMBERS, Query::Backends;
    Query::BackendFacts => MEMBERS, Query::BackendFacts;
    Query::Agents => MEMBERS, Query::Agents;
    Query::BackendShards { .. } => AGENTS, Query::BackendShards {
        backend: BackendId(1), after: (own(), DatafileId(0)), limit: 1,
    };
    Query::Placement { .. } => VOLUME, Query::Placement { volume: own(), shard_bytes: 1 };
    Query::Status => MEMBERS, Query::Status;
    Query::Members => MEMBERS, Query::Members;
    Query::Settings => MEMBERS, Query::Settings;
    Query::Tokens => ADMIN, Query::Tokens;
    Query::IssueClientCertificate { .. } => ADMIN, Query::IssueClientCertificate {
        csr_pem: KeyRequest::new().unwrap().csr_pem().to_owned(), volume: Some(own()),
    };
    Query::IssueReadOnlyCertificate { .. } => ADMIN, Query::IssueReadOnlyCertificate {
        csr_pem: KeyRequest::new().unwrap().csr_pem().to_owned(), volume: own(),
    };
    Query::Scrub { .. } => ADMIN, Query::Scrub { backend: None };
    Query::RemoveMember(_) => ADMIN, Query::RemoveMember(MetadId(9));
    Query::TransferLeader(_) => ADMIN, Query::TransferLeader(MetadId(9));
    Query::RenewCertificate(_) => MEMBERS,
        Query::RenewCertificate(KeyRequest::new().unwrap().csr_pem().to_owned());
    Query::CertificateLife => MEMBERS, Query::CertificateLife;
    Query::Tail(_) => DATA, Query::Tail(own());
    Query::Breaks(_) => DATA, Query::Breaks(own());
    Query::Forks(_) => DATA, Query::Forks(own());
    Query::StoredStripes { .. } => DATA, Query::StoredStripes { volume: own(), datafiles: vec![] };
    Query::Offsite { .. } => DATA, Query::Offsite { volume: own() };
    Query::Locations { .. } => DATA, Query::Locations { volume: own() };
    Query::RequiredDisks(_) => DATA, Query::RequiredDisks(own());
    Query::LostRecords { .. } => DATA, Query::LostRecords { volume: own(), first: DatafileId(0) };
    Query::OfferShard { .. } => VOLUME,
        Query::OfferShard { volume: own(), datafile: DatafileId(1), shard: 0, backend: BackendId(1) };
    Query::SetAsideTail { .. } => DATA, Query::SetAsideTail { volume: own(), state: None };
    Query::RemovedVolumes => MEMBERS, Query::RemovedVolumes;
    Query::Report(_) => MEMBERS, Query::Report(Box::default());
    Query::Processes => MEMBERS, Query::Processes;
    Query::Clients => ADMIN, Query::Clients;
    Query::WebTicket => MEMBERS, Query::WebTicket;
    Query::ReleasedRecord { .. } => DATA,
        Query::ReleasedRecord { volume: own(), datafile: DatafileId(1) };
    Query::Retention(_) => DATA, Query::Retention(own());
    Query::History { .. } => DATA, Query::History { volume: own(), after: 0 };
    Query::StateRecords { .. } => DATA,
        Query::StateRecords { volume: own(), state: 1, datafiles: vec![DatafileId(1)] };
    Query::ListStateRecords { .. } => DATA, Query::ListStateRecords {
        volume: own(), state: 1, stream: None, after: DatafileId(0), limit: 1,
    };
    Query::Audit { .. } => ADMIN, Query::Audit { after: 0, since_ms: 0 };
    Query::Tombstones { .. } => AGENTS,
        Query::Tombstones { volume: own(), datafile: DatafileId(1), backend: BackendId(1), shard: 0 };
    Query::LeaseHolder(_) => AGENTS, Query::LeaseHolder(own());
    Query::Homes => MEMBERS, Query::Homes;
    Query::HasRetention => MEMBERS, Query::HasRetention;
    Query::AccessRules { .. } => VOLUME, Query::AccessRules { volume: own(), names: Vec::new() };
    Query::StorageLimits { .. } => DATA, Query::StorageLimits { volume: Some(own()) };
);

/// All RPCs, with their names in the schema.
const RPCS: [(&str, Row); 10] = [
    ("Join", ANYONE),
    ("Preview", ANYONE),
    ("Hello", CERTIFIED),
    // `mutations` and `queries` list the callers of each request.
    ("Mutate", CHANGERS),
    // Authorization is checked for each mutation in the stream.
    ("Mutations", CERTIFIED),
    ("Ask", MEMBERS),
    ("AgentSession", SESSION),
    ("Watch", MEMBERS),
    // The Raft service.
    ("Call", METADS),
    ("Calls", METADS),
];

struct Stubs {
    stub: Stub<VersionedChannel>,
    raft: RaftClient<VersionedChannel>,
    join: JoinClient<VersionedChannel>,
}

async fn connect_as(cluster: &TestCluster, node: &TestNode, caller: Caller) -> Stubs {
    let subject = |role, subject: &str| cluster.ca.issue(role, subject).unwrap();
    let identity = match caller {
        Anonymous => None,
        Agent => Some(subject(Role::Agent, "loc1/n1")),
        Own => Some(subject(Role::Client, &own().to_string())),
        Joined => Some(subject(Role::Client, &volume_subject(own(), false))),
        Reader => Some(subject(Role::Client, &volume_subject(own(), true))),
        Other => Some(subject(Role::Client, &volume(2).id.to_string())),
        All => Some(subject(Role::Client, "*")),
        Admin => Some(subject(Role::Admin, "root")),
        Metad => Some(subject(Role::Metad, "7")),
    };
    let config = match &identity {
        Some(identity) => grpc_client_config(identity).unwrap(),
        None => grpc_join_config(cluster.ca.fingerprint()).unwrap().0,
    };
    let channel = connect(&node.address, config, Duration::from_secs(10));
    let channel = channel.await.unwrap();
    Stubs {
        stub: Stub::new(versioned(channel.clone())),
        raft: RaftClient::new(versioned(channel.clone())),
        join: JoinClient::new(versioned(channel)),
    }
}

/// Whether the call was permitted. A permitted call may fail for other reasons.
fn permitted<T>(ended: Result<T, Status>) -> bool {
    match ended {
        Ok(_) => true,
        Err(status) => match error_of(&status) {
            Some(error) => !matches!(error, CallError::Refused(MetadError::Denied(_))),
            None => panic!("not an answer: {status:?}"),
        },
    }
}

#[tokio::test]
async fn every_request_is_allowed_for_its_roles_only() {
    let cluster = TestCluster::new();
    let node = TestNode::start(&cluster, 1).await;
    cluster.lead(Some(&node));
    let mut sequence = 0;
    for caller in CALLERS {
        let mut stubs = connect_as(&cluster, &node, caller).await;
        for (mutation, row) in mutations() {
            sequence += 1;
            let id = RequestId {
                client: ClientId::from_bytes([1; 16]),
                session: 1,
                sequence,
                oldest_pending: 1,
            };
            let before = cluster.applied();
            let ended = stubs.stub.mutate(pb::MutateRequest {
                id: id.to_wire(),
                mutation: mutation.to_wire(),
            });
            let may = permitted(ended.await);
            assert_eq!(may, row.contains(&caller), "{caller:?}: {mutation:?}");
            assert_eq!(cluster.applied() > before, may, "{caller:?}: {mutation:?}");
            // The same mutation in a stream.
            sequence += 1;
            let request = pb::MutateRequest {
                id: RequestId { sequence, ..id }.to_wire(),
                mutation: mutation.to_wire(),
            };
            let before = cluster.applied();
            let calls = futures::stream::iter([pb::MutateCall {
                call: 1,
                request: request.encode_to_vec().into(),
            }]);
            if let Ok(replies) = stubs.stub.mutations(calls).await {
                let reply = replies.into_inner().message().await;
                assert!(reply.is_ok_and(|reply| reply.is_some()));
            }
            assert_eq!(cluster.applied() > before, may, "{caller:?}: {mutation:?}");
        }
        for (query, row) in queries() {
            for stale in [false, true] {
                let ended = stubs.stub.ask(pb::AskRequest {
                    resumes: false,
                    members_digest: None,
                    stale,
                    query: query.to_wire(),
                });
                let may = permitted(ended.await);
                assert_eq!(may, row.contains(&caller), "{caller:?}: {query:?}");
            }
        }
    }
    node.stop().await;
}

async fn call(stubs: &mut Stubs, rpc: &str) -> bool {
    match rpc {
        "Join" => {
            let request = pb::JoinRequest {
                role: 2,
                csr_pem: KeyRequest::new().unwrap().csr_pem().to_owned(),
                name: "n1".into(),
                location: "loc1".into(),
                ..Default::default()
            };
            permitted(stubs.join.join(request).await)
        }
        "Preview" => permitted(stubs.join.preview(pb::PreviewRequest::default()).await),
        "Hello" => permitted(stubs.stub.hello(pb::HelloRequest {}).await),
        "Mutate" => {
            let report = Mutation::ReportShards { reports: vec![] };
            let id = RequestId {
                client: ClientId::from_bytes([2; 16]),
                session: 1,
                sequence: 1,
                oldest_pending: 1,
            };
            let request = pb::MutateRequest {
                id: id.to_wire(),
                mutation: report.to_wire(),
            };
            permitted(stubs.stub.mutate(request).await)
        }
        "Mutations" => {
            let calls = futures::stream::iter([pb::MutateCall::default()]);
            permitted(stubs.stub.mutations(calls).await)
        }
        "Ask" => {
            let request = pb::AskRequest {
                resumes: false,
                members_digest: None,
                stale: false,
                query: Query::Volumes.to_wire(),
            };
            permitted(stubs.stub.ask(request).await)
        }
        "AgentSession" => {
            let kind = Some(pb::session_frame::Kind::Open(1));
            let frames = futures::stream::iter([pb::SessionFrame {
                kind,
                checks_in: false,
            }]);
            permitted(stubs.stub.agent_session(frames).await)
        }
        "Watch" => {
            let request: pb::WatchRequest = WatchRequest::everything(None).to_wire();
            permitted(stubs.stub.watch(request).await)
        }
        "Call" => {
            let request = pb::RaftMessage {
                target: 1,
                rpc: 1,
                payload: Default::default(),
            };
            permitted(stubs.raft.call(request).await)
        }
        "Calls" => {
            let calls = futures::stream::iter([pb::RaftCall::default()]);
            permitted(stubs.raft.calls(calls).await)
        }
        other => panic!("no way to call {other}"),
    }
}

#[tokio::test]
async fn every_rpc_is_allowed_for_its_roles_only() {
    let schema = include_str!("../../proto/qsfs.proto");
    let names = schema.lines().filter_map(|line| {
        let rest = line.trim().strip_prefix("rpc ")?;
        Some(rest.split_once('(')?.0)
    });
    let rows = RPCS.iter().map(|(name, _)| *name);
    assert_eq!(names.collect::<BTreeSet<_>>(), rows.collect());
    let cluster = TestCluster::new();
    let node = TestNode::start(&cluster, 1).await;
    cluster.lead(Some(&node));
    for caller in CALLERS {
        let mut stubs = connect_as(&cluster, &node, caller).await;
        for (rpc, row) in RPCS {
            let may = call(&mut stubs, rpc).await;
            assert_eq!(may, row.contains(&caller), "{caller:?}: {rpc}");
        }
    }
    node.stop().await;
}
