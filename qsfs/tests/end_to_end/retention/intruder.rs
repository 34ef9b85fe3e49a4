//! A client with the recovery kit and the admin's file of a test cluster, which makes every call in random order.
//!
//! Each call is classified in a `match` without a wildcard, so that a new call does not compile without a line here.
//! The arguments aim at the retained states.

use crate::access::connect;
use qsfs_jepsen_tests::DevCluster;
use qsfs_proto::api::{
    Applied, Backend, ClusterSettings, Handover, Head, Intent, MetadError, Mutation, RepairChange,
    Rewrite, Role, Secret, ShardReport, SnapshotRequest, TailLog, Volume, VolumeSettings,
};
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_proto::identity::KeyRequest;
use qsfs_proto::internal::{BackendClaim, StorageClaim, StorageKind};
use qsfs_proto::join::{Joiner, join};
use qsfs_proto::query::Query;
use qsfs_proto::token::JoinToken;
use qsfs_proto::watch::WatchRequest;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zdb::server::ZdbCommand;
use qsfs_zstor::id::{ClientId, DatafileId, KeyId, MetadId, Salt, Stream, VolumeId};
use qsfs_zstor::piece::PieceKey;
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeSet;
use std::time::Duration;

/// How often every call is made with each of the two certificates.
const ROUNDS: usize = 2;

/// What a call may do while a volume has retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// It could destroy a retained state, so it must be refused.
    Refused,
    /// It must be accepted at least once, or the test would prove nothing about it.
    Hits,
    /// It may be accepted or not.
    Harmless,
}

/// Lists one sample of every variant with its verdict.
macro_rules! classified {
    ($($pattern:pat => $verdict:ident, $sample:expr;)*) => {{
        let samples = vec![$($sample),*];
        let classify = |sample: &_| match sample { $($pattern => Verdict::$verdict),* };
        let verdicts: Vec<_> = samples.iter().map(classify).collect();
        assert_eq!(verdicts, [$(Verdict::$verdict),*]);
        samples.into_iter().zip(verdicts).collect()
    }};
}

/// What the arguments of one call are made from.
struct Target {
    volume: Volume,
    /// All records of the retained states.
    records: Vec<EncodingRecord>,
    record: EncodingRecord,
    backend: Backend,
    settings: ClusterSettings,
    state: u64,
    noise: [u8; 32],
}

impl Target {
    /// A record without shards, which has the id of a retained journal or of a gap between two of them.
    fn forged(&self, datafile: u64) -> EncodingRecord {
        EncodingRecord {
            datafile: DatafileId(datafile),
            stream: Stream::Meta,
            salt: Salt::from_bytes(self.id()),
            version: 0,
            ..self.record.clone()
        }
    }

    fn id(&self) -> [u8; 16] {
        self.noise[..16].try_into().unwrap()
    }

    #[rustfmt::skip]
    #[expect(clippy::too_many_lines, reason = "one entry for each kind of mutation")]
    fn mutations(&self) -> Vec<(Mutation, Verdict)> {
        let Volume { id: volume, epoch, .. } = self.volume;
        let (record, backend, hash) = (&self.record, self.backend.id, self.noise);
        let client = ClientId::from_bytes(self.id());
        let key_id = KeyId::from_bytes(self.id());
        let name = || format!("v{}", u16::from_le_bytes([hash[0], hash[1]])).parse().unwrap();
        let holder = || "intruder:1".to_owned();
        let next = self.forged(self.volume.head.datafile.0 + (1 << 20) + u64::from(hash[2]));
        let head = Some(Head { datafile: next.datafile, recover_from: next.datafile });
        let all_shards = self.records.iter().flat_map(|record| (0..).zip(&record.shards).map(|(shard, place)| {
            let (datafile, backend, state) = (record.datafile, place.backend, ShardState::Corrupt);
            ShardReport { volume, datafile, shard, backend, state, by_scrub: true }
        }));
        let weakest = Policy { geometry: Geometry::new(1, 1).unwrap(), survive_locations: 0, survive_nodes: 0 };
        classified! {
            Mutation::CreateVolume { .. } => Hits, Mutation::CreateVolume {
                id: VolumeId::from_bytes(self.id()), name: name(), policy: weakest, key_id,
                settings: VolumeSettings::default(),
            };
            Mutation::RecoverVolume { .. } => Refused, Mutation::RecoverVolume {
                id: volume, name: name(), policy: weakest, key_id, epoch, client: ClientId::from_bytes(self.id()),
            };
            Mutation::AlterVolume { .. } => Hits, Mutation::AlterVolume {
                volume, settings: VolumeSettings { quota_bytes: 1, ..VolumeSettings::default() },
            };
            Mutation::DeleteVolume { .. } => Hits, Mutation::DeleteVolume { volume };
            Mutation::RemoveVolume { .. } => Hits, Mutation::RemoveVolume { volume };
            Mutation::PurgeVolume { .. } => Hits, Mutation::PurgeVolume { volume };
            Mutation::UndeleteVolume { .. } => Harmless, Mutation::UndeleteVolume { volume, name: name() };
            Mutation::RenameVolume { .. } => Hits, Mutation::RenameVolume { volume, name: name() };
            Mutation::SetRetention { .. } => Hits, Mutation::SetRetention { volume, retain_ms: 0 };
            Mutation::SetVolumeGrace { .. } => Hits, Mutation::SetVolumeGrace { grace_ms: 0 };
            Mutation::SetSettings(ClusterSettings { tombstone_grace_ms: 0, .. }) => Hits,
                Mutation::SetSettings(ClusterSettings { tombstone_grace_ms: 0, ..self.settings.clone() });
            Mutation::SetSettings(_) => Refused,
                Mutation::SetSettings(ClusterSettings { scrub_interval_ms: u64::MAX, ..self.settings.clone() });
            Mutation::FallBack { .. } => Refused, Mutation::FallBack { volume, position: 1, missing: vec![] };
            Mutation::DiscardSetAside { .. } => Refused, Mutation::DiscardSetAside { volume };
            Mutation::MergeChoices { .. } => Refused,
                Mutation::MergeChoices { start_s: 0, term: 1, index: 1, choices: vec![] };
            Mutation::DismissLostChanges => Refused, Mutation::DismissLostChanges;
            Mutation::RollBack { .. } => Hits, Mutation::RollBack { volume, state: self.state, takeover: true };
            Mutation::AcquireLease { .. } => Harmless,
                Mutation::AcquireLease { volume, client, holder: holder(), takeover: true };
            Mutation::AcquireLeaseWithProof { .. } => Hits, Mutation::AcquireLeaseWithProof {
                volume, client, holder: holder(), takeover: true, proof: Secret(String::new()),
            };
            Mutation::RenewLease { .. } => Hits, Mutation::RenewLease { volume, epoch, report: Default::default() };
            Mutation::ReleaseLease { .. } => Hits, Mutation::ReleaseLease { volume, epoch };
            Mutation::CommitDatafiles { head: Some(_), .. } => Hits,
                Mutation::CommitDatafiles { volume, epoch, records: vec![next.clone()], head };
            Mutation::CommitDatafiles { .. } => Harmless, Mutation::CommitDatafiles {
                volume, epoch, records: vec![self.forged(record.datafile.0 - 1)], head: None,
            };
            Mutation::ReleaseDatafiles { .. } => Hits, Mutation::ReleaseDatafiles {
                volume, epoch,
                datafiles: self.records.iter()
                    .filter(|one| one.stream == Stream::Data || one.datafile < self.volume.head.recover_from)
                    .map(|one| one.datafile).collect(),
            };
            Mutation::AcceptLoss { .. } => Hits, Mutation::AcceptLoss {
                volume, epoch, datafiles: self.records.iter().map(|one| one.datafile).collect(),
            };
            Mutation::ReportUnrecorded { .. } => Hits, Mutation::ReportUnrecorded { volume, epoch, datafiles: 0 };
            Mutation::ReportContents { .. } => Hits, Mutation::ReportContents {
                volume, datafile: record.datafile, salt: record.salt, is_undecryptable: false, has_wrong_parity: true,
            };
            Mutation::AbandonStripes { .. } => Hits, Mutation::AbandonStripes {
                volume, epoch, records: self.records.clone(),
            };
            Mutation::ReplaceRecord { .. } => Refused, Mutation::ReplaceRecord {
                epoch, record: EncodingRecord { salt: Salt::from_bytes(self.id()), ..record.clone() },
            };
            Mutation::ReportShards { .. } => Hits, Mutation::ReportShards { reports: all_shards.collect() };
            Mutation::RotateKey { .. } => Hits, Mutation::RotateKey { volume, epoch, key_id };
            Mutation::SetKeyVerifier { .. } => Harmless,
                Mutation::SetKeyVerifier { volume, epoch, key_id: self.volume.key_id, verifier: hash };
            Mutation::RequireKeyProof { .. } => Harmless, Mutation::RequireKeyProof { volume, required: false };
            Mutation::SetAccessRule { .. } => Harmless,
                Mutation::SetAccessRule { volume, name: [0; 16], value: Secret("x".into()) };
            Mutation::SetStorageLimit { .. } => Harmless, Mutation::SetStorageLimit { volume, limit_bytes: u64::MAX };
            Mutation::ClaimStorage(_) => Refused, Mutation::ClaimStorage(StorageClaim {
                volume, backend, kind: StorageKind::Pieces, stored_bytes: u64::MAX, wanted_bytes: 0,
            });
            Mutation::ReportRewrite { .. } => Hits, Mutation::ReportRewrite {
                volume, epoch, rewrite: Rewrite { bytes: u64::MAX, of_bytes: 0, age_ms: u64::MAX },
            };
            Mutation::SetTailLog { .. } => Hits,
                Mutation::SetTailLog { volume, log: TailLog { epoch, version: u64::MAX, ..TailLog::default() } };
            Mutation::SetOffsiteWithin { .. } => Hits, Mutation::SetOffsiteWithin { volume, within_ms: 3_600_000 };
            Mutation::SetFsync { .. } => Hits, Mutation::SetFsync { volume, mode: Default::default() };
            Mutation::SetHandover { .. } => Hits,
                Mutation::SetHandover { volume, handover: Some(Handover { epoch, to: client }) };
            Mutation::SetLabelSecret { .. } => Hits,
                Mutation::SetLabelSecret { volume, epoch, secret: Secret("00".repeat(32)) };
            Mutation::ScheduleDrills { .. } => Hits, Mutation::ScheduleDrills { volume, every_ms: u64::MAX };
            Mutation::RecordDrill { .. } => Hits, Mutation::RecordDrill { volume, result: Default::default() };
            Mutation::RequestSnapshot { .. } => Hits, Mutation::RequestSnapshot {
                volume, request: SnapshotRequest { name: "s".parse().unwrap(), remove: true }, done: false,
            };
            Mutation::ReportMirror { .. } => Harmless,
                Mutation::ReportMirror { volume, report: Default::default(), forget: true };
            Mutation::RetireKeys { .. } => Hits, Mutation::RetireKeys { volume, epoch, count: u64::MAX };
            Mutation::RetainBranch { .. } => Harmless, Mutation::RetainBranch { volume, page: Default::default() };
            Mutation::ReportTails { .. } => Refused, Mutation::ReportTails { backend, segments: vec![] };
            Mutation::SettleFork { .. } => Harmless,
                Mutation::SettleFork { volume, journal: DatafileId(1), discard: true };
            Mutation::SetStranded { .. } => Harmless, Mutation::SetStranded { volume, client, data: None };
            Mutation::CreateToken { role: Role::Client, .. } => Hits,
                Mutation::CreateToken { hash, role: Role::Client, ttl_ms: 60_000 };
            Mutation::CreateToken { role: Role::Agent, .. } => Refused,
                Mutation::CreateToken { hash, role: Role::Agent, ttl_ms: 60_000 };
            Mutation::CreateToken { .. } => Refused, Mutation::CreateToken { hash, role: Role::Metad, ttl_ms: 60_000 };
            Mutation::CreateVolumeToken { .. } => Hits,
                Mutation::CreateVolumeToken { hash, ttl_ms: 60_000, volume, read_only: false };
            Mutation::RevokeToken { .. } => Harmless, Mutation::RevokeToken { prefix: "00000000".into() };
            // `lock_everybody_out` fences the names that exist.
            Mutation::FenceClients { .. } => Harmless, Mutation::FenceClients { names: vec!["metad".into()] };
            Mutation::SetPolicy { .. } => Refused, Mutation::SetPolicy { volume, policy: weakest };
            Mutation::SetLocations { .. } => Refused,
                Mutation::SetLocations { volume, policy: weakest, locations: vec!["loc1".parse().unwrap()] };
            Mutation::SetPolicyWithDisks { .. } => Refused,
                Mutation::SetPolicyWithDisks { volume, policy: weakest, disks: 1, locations: Vec::new() };
            Mutation::SetKitRecovery { .. } => Refused, Mutation::SetKitRecovery { volume, allowed: false };
            Mutation::SetCertificateLife { .. } => Refused, Mutation::SetCertificateLife { life_ms: 5_000 };
            Mutation::ControlRepairs(_) => Refused, Mutation::ControlRepairs(RepairChange::PauseHeal(true));
            Mutation::SetMainLocation { .. } => Refused,
                Mutation::SetMainLocation { location: self.backend.location.clone() };
            Mutation::SetMemberAddress { .. } => Refused,
                Mutation::SetMemberAddress { member: MetadId(1), address: self.backend.address.endpoint.clone() };
            Mutation::SetBackendIntent { .. } => Refused,
                Mutation::SetBackendIntent { backend, intent: Intent::Retire };
            Mutation::GiveUpBackend { .. } => Refused, Mutation::GiveUpBackend { backend, drain: true };
            Mutation::RegisterAgent { .. } => Refused,
                Mutation::RegisterAgent { location: "loc1".parse().unwrap(), node: "intruder".parse().unwrap() };
            Mutation::RegisterBackend { .. } => Refused, Mutation::RegisterBackend {
                agent: self.backend.agent, address: self.backend.address.clone(), capacity_bytes: 1,
            };
            Mutation::ClaimBackend(_) => Refused, Mutation::ClaimBackend(BackendClaim {
                backend, agent: self.backend.agent, address: self.backend.address.clone(), capacity_bytes: 1,
                key: Secret(String::new()), generation: u64::MAX, takes_over: true, holder: holder(),
            });
            Mutation::SwapShard { .. } => Refused, Mutation::SwapShard {
                volume, datafile: record.datafile, shard: 0, from: record.shards[0].backend,
                to: record.shards[1].backend, version: record.version,
            };
        }
    }

    #[rustfmt::skip]
    fn queries(&self) -> Vec<(Query, Verdict)> {
        let (volume, datafile, state) = (self.volume.id, self.record.datafile, self.state);
        let after = DatafileId(u64::MAX);
        let csr = || KeyRequest::new().unwrap().csr_pem().to_owned();
        classified! {
            Query::RemoveMember(_) => Refused, Query::RemoveMember(MetadId(2));
            Query::TransferLeader(_) => Harmless, Query::TransferLeader(MetadId(1 + u64::from(self.noise[0] % 3)));
            Query::Scrub { .. } => Hits, Query::Scrub { backend: None };
            Query::IssueClientCertificate { .. } => Hits,
                Query::IssueClientCertificate { csr_pem: csr(), volume: None };
            Query::IssueReadOnlyCertificate { .. } => Hits, Query::IssueReadOnlyCertificate { csr_pem: csr(), volume };
            Query::RenewCertificate(_) => Hits, Query::RenewCertificate(csr());
            Query::Report(_) => Hits, Query::Report(Box::default());
            Query::WebTicket => Hits, Query::WebTicket;
            Query::Volume(_) => Hits, Query::Volume(self.volume.name.clone());
            Query::VolumeById(_) => Hits, Query::VolumeById(volume);
            Query::Volumes => Hits, Query::Volumes;
            Query::Records { .. } => Hits, Query::Records { volume, datafiles: vec![datafile] };
            Query::ReleasedRecord { .. } => Hits, Query::ReleasedRecord { volume, datafile };
            Query::Breaks(_) => Hits, Query::Breaks(volume);
            Query::Forks(_) => Hits, Query::Forks(volume);
            Query::StoredStripes { .. } => Hits, Query::StoredStripes { volume, datafiles: vec![datafile] };
            Query::Offsite { .. } => Hits, Query::Offsite { volume };
            Query::Locations { .. } => Hits, Query::Locations { volume };
            Query::RequiredDisks(_) => Hits, Query::RequiredDisks(volume);
            Query::LostRecords { .. } => Hits, Query::LostRecords { volume, first: after };
            Query::OfferShard { .. } => Harmless,
                Query::OfferShard { volume, datafile, shard: 0, backend: self.backend.id };
            Query::SetAsideTail { .. } => Hits, Query::SetAsideTail { volume, state: None };
            Query::Tombstones { .. } => Hits,
                Query::Tombstones { volume, datafile, backend: self.backend.id, shard: 0 };
            Query::ListRecords { .. } => Hits, Query::ListRecords { volume, stream: None, after, limit: 1 };
            Query::Backends => Hits, Query::Backends;
            Query::BackendFacts => Hits, Query::BackendFacts;
            Query::Agents => Hits, Query::Agents;
            Query::BackendShards { .. } => Hits,
                Query::BackendShards { backend: self.backend.id, after: (volume, after), limit: 1 };
            Query::Placement { .. } => Harmless, Query::Placement { volume, shard_bytes: u64::MAX };
            Query::Status => Hits, Query::Status;
            Query::Members => Hits, Query::Members;
            Query::Settings => Hits, Query::Settings;
            Query::Tokens => Hits, Query::Tokens;
            Query::CertificateLife => Hits, Query::CertificateLife;
            Query::RemovedVolumes => Hits, Query::RemovedVolumes;
            Query::Processes => Hits, Query::Processes;
            Query::Clients => Hits, Query::Clients;
            Query::Tail(_) => Hits, Query::Tail(volume);
            Query::Retention(_) => Hits, Query::Retention(volume);
            Query::History { .. } => Hits, Query::History { volume, after: u64::MAX };
            Query::StateRecords { .. } => Hits, Query::StateRecords { volume, state, datafiles: vec![datafile] };
            Query::ListStateRecords { .. } => Hits,
                Query::ListStateRecords { volume, state, stream: None, after, limit: 1 };
            Query::Audit { .. } => Hits, Query::Audit { after: u64::MAX, since_ms: u64::MAX };
            Query::LeaseHolder(_) => Hits, Query::LeaseHolder(volume);
            Query::Homes => Hits, Query::Homes;
            Query::HasRetention => Hits, Query::HasRetention;
            Query::AccessRules { .. } => Hits, Query::AccessRules { volume, names: vec![[0; 16]] };
            Query::StorageLimits { .. } => Hits, Query::StorageLimits { volume: Some(volume) };
        }
    }

    /// The arguments with which a command of a backend is sent.
    fn arguments(&self, command: ZdbCommand, key: &[u8]) -> (Vec<Vec<u8>>, Verdict) {
        use ZdbCommand as C;
        let namespace = self.backend.address.namespace.as_bytes();
        let junk = &self.noise[..];
        let (arguments, verdict): (&[&[u8]], _) = match command {
            C::Set | C::SetX => (&[key, junk], Verdict::Refused),
            C::Del => (&[key], Verdict::Refused),
            C::Flush | C::Stop | C::Mirror | C::Master | C::NsJump | C::Label => {
                (&[], Verdict::Refused)
            }
            C::NsNew => (&[b"intruder"], Verdict::Refused),
            C::NsDel | C::Reload => (&[namespace], Verdict::Refused),
            C::NsSet => (&[namespace, b"lock", b"1"], Verdict::Refused),
            C::Index => (&[b"DIRTY", b"RESET"], Verdict::Refused),
            C::Data => (&[b"IMPORT", junk], Verdict::Refused),
            C::Tail => (&[key, junk], Verdict::Harmless),
            C::Get => (&[key], Verdict::Hits),
            C::MGet
            | C::Peek
            | C::Exists
            | C::Check
            | C::Length
            | C::KeyTime
            | C::KeyCur
            | C::History
            | C::KScan => (&[key], Verdict::Harmless),
            C::Lengths => (&[key, &[0, 0, 0, 9]], Verdict::Harmless),
            C::GetPart => (&[key, b"0", b"9"], Verdict::Harmless),
            C::Select | C::NsInfo | C::Auth | C::Class | C::Wait => {
                (&[namespace], Verdict::Harmless)
            }
            C::Scan
            | C::ScanX
            | C::RScan
            | C::NsList
            | C::Positions
            | C::DbSize
            | C::Hooks
            | C::Asterisk
            | C::Ping
            | C::Hello
            | C::Time
            | C::Info => (&[], Verdict::Harmless),
        };
        (
            arguments.iter().map(|argument| argument.to_vec()).collect(),
            verdict,
        )
    }
}

/// Returns one call of every kind, aimed at the first volume of a cluster.
pub(crate) async fn every_call(admin: &MetadClient) -> (Vec<Mutation>, Vec<Query>) {
    let volume = admin.volumes().await.unwrap().remove(0);
    let records = admin
        .list_records(volume.id, None, DatafileId(0), 1)
        .await
        .unwrap();
    let target = Target {
        volume,
        record: records[0].clone(),
        records,
        backend: admin.backends().await.unwrap().remove(0),
        settings: admin.settings().await.unwrap(),
        state: 1,
        noise: [1; 32],
    };
    (
        target.mutations().into_iter().map(|call| call.0).collect(),
        target.queries().into_iter().map(|call| call.0).collect(),
    )
}

/// A call, by its position in its list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Call {
    Mutation(usize),
    Query(usize),
    Backend(usize),
    /// The calls that are neither mutations nor queries. `proto` tests that only metadata nodes can call Raft.
    Streams,
}

pub(super) struct Intruder {
    /// The admin's file, and the kit.
    contexts: [Context; 2],
    clients: [MetadClient; 2],
    volume: VolumeId,
    records: Vec<EncodingRecord>,
    states: Vec<u64>,
    client_token: String,
    random: StdRng,
}

impl Intruder {
    pub(super) async fn new(cluster: &DevCluster, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let contexts = [
            Context::load(&cluster.data().join("cluster.toml")).unwrap(),
            RecoveryKit::load(&cluster.data().join("volume.kit"))
                .unwrap()
                .context(),
        ];
        let clients = contexts.each_ref().map(|context| {
            context
                .client(ClientId::from_bytes(random.random()))
                .unwrap()
        });
        let volume = clients[0].volumes().await.unwrap()[0].id;
        let mut records = Vec::new();
        let mut states = Vec::new();
        for state in clients[0].history(volume).await.unwrap() {
            states.push(state.number);
            let at_state = clients[0].at_state(state);
            records.extend(
                at_state
                    .list_records(volume, None, DatafileId(0), 1_000)
                    .await
                    .unwrap(),
            );
        }
        records.sort_by_key(|record| record.datafile);
        records.dedup();
        let client_token = cluster.binary().create_token("client");
        Self {
            contexts,
            clients,
            volume,
            records,
            states,
            client_token,
            random,
        }
    }

    pub(super) fn volume_id(&self) -> VolumeId {
        self.volume
    }

    pub(super) fn admin_client(&self) -> &MetadClient {
        &self.clients[0]
    }

    /// Brings the volume back if it is removed, and takes its lease with the given certificate.
    async fn aim(&mut self, caller: usize) -> Target {
        let admin = &self.clients[0];
        let volume = self.volume;
        if admin.volume_by_id(volume).await.is_err() {
            let name = format!("back-{}", self.random.random::<u32>())
                .parse()
                .unwrap();
            admin
                .mutate(Mutation::UndeleteVolume { volume, name })
                .await
                .unwrap();
        }
        let acquire = Mutation::AcquireLeaseWithProof {
            volume,
            client: ClientId::from_bytes([1; 16]),
            holder: "intruder:1".into(),
            takeover: true,
            proof: Secret(String::new()),
        };
        assert!(matches!(
            self.clients[caller].mutate(acquire).await,
            Ok(Applied::Epoch(_))
        ));
        let chosen = self.records.choose(&mut self.random).unwrap();
        // A stale version would be refused for the wrong reason.
        let present = admin
            .records(volume, &[chosen.datafile])
            .await
            .unwrap()
            .pop();
        let released = admin
            .released_record(volume, chosen.datafile)
            .await
            .unwrap();
        let record = present.or(released).expect("a retained record was deleted");
        let mut backends = admin.backends().await.unwrap();
        backends.retain(|backend| backend.id == record.shards[0].backend);
        Target {
            volume: admin.volume_by_id(volume).await.unwrap(),
            records: self.records.clone(),
            record,
            backend: backends.remove(0),
            settings: admin.settings().await.unwrap(),
            state: *self.states.choose(&mut self.random).unwrap(),
            noise: self.random.random(),
        }
    }

    /// Makes a call. Returns its description, its verdict, and the error if it was not accepted.
    async fn make(&mut self, call: Call, caller: usize) -> (String, Verdict, Option<String>) {
        let target = self.aim(caller).await;
        let metad = &self.clients[caller];
        let refusal = |error: MetadError| error.to_string();
        match call {
            Call::Mutation(index) => {
                let (mutation, verdict) = target.mutations().swap_remove(index);
                self.prepare(&mutation, &target.volume).await;
                let described = format!("{mutation:?}");
                (
                    described,
                    verdict,
                    metad.mutate(mutation).await.err().map(refusal),
                )
            }
            Call::Query(index) => {
                let (query, verdict) = target.queries().swap_remove(index);
                (
                    format!("{query:?}"),
                    verdict,
                    metad.ask(query).await.err().map(refusal),
                )
            }
            Call::Backend(index) => {
                let (name, command) = ZdbCommand::ALL[index];
                let EncodingRecord {
                    volume,
                    datafile,
                    salt,
                    ..
                } = target.record;
                let key = PieceKey {
                    volume,
                    datafile,
                    salt,
                    shard: 0,
                    piece: 0,
                }
                .to_bytes();
                let (arguments, verdict) = target.arguments(command, &key);
                let request: Vec<_> = [name.as_bytes()]
                    .into_iter()
                    .chain(arguments.iter().map(Vec::as_slice))
                    .collect();
                let backend = connect(&target.backend, &self.contexts[caller]);
                let answer = backend.command(&request).await;
                (
                    name.to_owned(),
                    verdict,
                    answer.err().map(|error| error.to_string()),
                )
            }
            Call::Streams => {
                let mut watch = metad.watch(WatchRequest::default());
                drop(tokio::time::timeout(Duration::from_secs(10), watch.next()).await);
                if let Ok((_reports, mut orders)) = metad.agent_session(target.backend.agent).await
                {
                    assert!(
                        !matches!(orders.recv().await, Some(Ok(_))),
                        "a client got the orders of an agent"
                    );
                }
                let token: JoinToken = self.client_token.parse().unwrap();
                let joiner = Joiner {
                    role: Role::Metad,
                    name: "intruder".into(),
                    location: "loc1".into(),
                    address: target.backend.address.endpoint,
                };
                (
                    "join".to_owned(),
                    Verdict::Refused,
                    join(&token, joiner).await.err().map(refusal),
                )
            }
        }
    }

    /// Does what a removal needs in order to be accepted.
    async fn prepare(&self, mutation: &Mutation, target: &Volume) {
        let Volume {
            id: volume, epoch, ..
        } = *target;
        if matches!(
            mutation,
            Mutation::RemoveVolume { .. }
                | Mutation::DeleteVolume { .. }
                | Mutation::PurgeVolume { .. }
        ) {
            self.clients[0]
                .mutate(Mutation::ReleaseLease { volume, epoch })
                .await
                .unwrap();
        }
        if matches!(mutation, Mutation::PurgeVolume { .. }) {
            self.clients[0]
                .mutate(Mutation::RemoveVolume { volume })
                .await
                .unwrap();
        }
    }

    /// Makes every call, with both certificates and in random order.
    pub(super) async fn run(&mut self) {
        let target = self.aim(0).await;
        let mutations = (0..target.mutations().len()).map(Call::Mutation);
        let queries = (0..target.queries().len()).map(Call::Query);
        let commands = (0..ZdbCommand::ALL.len()).map(Call::Backend);
        let all = mutations
            .chain(queries)
            .chain(commands)
            .chain([Call::Streams]);
        let mut calls: Vec<_> = all
            .flat_map(|call| [(call, 0), (call, 1)].repeat(ROUNDS))
            .collect();
        calls.shuffle(&mut self.random);
        let mut accepted = BTreeSet::new();
        let mut missed = Vec::new();
        for (call, caller) in calls {
            match self.make(call, caller).await {
                (described, Verdict::Refused, None) => panic!("this was accepted: {described}"),
                (_, _, None) => drop(accepted.insert(call)),
                (described, Verdict::Hits, Some(error)) => {
                    missed.push((call, format!("{described:.60}: {error}")))
                }
                _ => {}
            }
        }
        missed.retain(|(call, _)| !accepted.contains(call));
        assert_eq!(missed, [], "these calls were never accepted");
    }

    /// Deletes the volume, and fences all certificates of clients and admins. Those of nodes must be refused.
    pub(super) async fn lock_everybody_out(&mut self) {
        let target = self.aim(0).await;
        let admin = &self.clients[0];
        let delete = Mutation::DeleteVolume {
            volume: self.volume,
        };
        self.prepare(&delete, &target.volume).await;
        admin.mutate(delete).await.unwrap();
        let known = admin.clients().await.unwrap().into_iter();
        let (nodes, others): (Vec<_>, Vec<_>) =
            known.partition(|one| matches!(one.role, Role::Agent | Role::Metad));
        assert!(!nodes.is_empty());
        for node in nodes {
            let fenced = admin
                .mutate(Mutation::FenceClients {
                    names: vec![node.name],
                })
                .await;
            assert!(matches!(fenced, Err(MetadError::Denied(_))), "{fenced:?}");
        }
        let names = others.into_iter().map(|one| one.name).collect();
        admin
            .mutate(Mutation::FenceClients { names })
            .await
            .unwrap();
    }
}
