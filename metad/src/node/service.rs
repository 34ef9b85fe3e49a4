//! Handlers for all calls of clients, agents and admins. proto does TLS, limits and the role table; the state and the
//! planner decide.

mod audit;
mod authorization;
pub(crate) mod certificates;
mod custody;
mod directory;
mod key_proof;
pub mod leases;
mod mutations;
mod protection;
mod records;
mod retention;
mod returning_nodes;
pub mod watch;

use super::consensus::Consensus;
use super::membership::{join, members, preview};
use super::peers::network::Network;
use super::peers::staleness::Staleness;
use super::planning::agents;
use super::planning::leader_memory::LeaderMemory;
use super::status;
use super::status::certificates::Certificates;
use crate::log::storage::LogStore;
use crate::state::State;
use crate::state::kv::KvError;
use crate::state_machine::rows::Rows;
use async_trait::async_trait;
use certificates::CertificateExpiries;
use qsfs_metad_state::internal::{lost_records, offsite_status, rebuild_for_offer};
use qsfs_proto::api::{
    Agent, AgentOrder, AgentReport, Applied, Backend, BackendFacts, ClusterSettings, Freshness,
    Intent, JoinGrant, JoinRequest, Member, MetadError, Mutation, PlacementAnswer, RemovedVolumes,
    Role, Secret, TokenInfo, Verdict, Volume, VolumeTail,
};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::client::PAGE_MAX;
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::internal::{
    Homes, JoinPreview, OffsiteStatus, PreviewRequest, VolumeLocations, VolumeStorage,
};
use qsfs_proto::server::{
    CallError, Consistency, Directory, MetadService, RecordPage, RequestId, RetentionService, Watch,
};
use qsfs_proto::status::Status;
use qsfs_proto::watch::WatchRequest;
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, MetadId, Stream, VolumeId, VolumeName};
use qsfs_zstor::internal::SizedBackend;
use qsfs_zstor::record::EncodingRecord;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::Instrument as _;
use watch::Watchers;

/// Implements the calls of metad.
pub(crate) struct Service {
    consensus: Consensus,
    memory: Arc<LeaderMemory>,
    network: Network,
    log: LogStore,
    authority: CertificateAuthority,
    staleness: Staleness,
    watchers: Arc<Watchers>,
    record_scans: status::RecordScans,
    pub(super) usage: status::UsageHistory,
    expiries: CertificateExpiries,
    /// This lock is held while a newly seen client is recorded in the background, so that only one such proposal runs
    /// at a time.
    recording: Arc<tokio::sync::Mutex<()>>,
    /// Held from the plan of a merge to its commit, because each merge changes what the next one compares with.
    merging: tokio::sync::Mutex<()>,
}

fn unreadable_state(error: &KvError) -> CallError {
    tracing::error!(%error, "the state cannot be read");
    MetadError::Unreachable(error.to_string()).into()
}

impl Service {
    pub(crate) fn new(
        consensus: Consensus,
        memory: Arc<LeaderMemory>,
        (network, log): (Network, LogStore),
        authority: CertificateAuthority,
        (staleness, watchers): (Staleness, Arc<Watchers>),
    ) -> Self {
        Self {
            consensus,
            memory,
            network,
            log,
            authority,
            staleness,
            watchers,
            record_scans: status::RecordScans::default(),
            usage: status::UsageHistory::default(),
            expiries: CertificateExpiries::default(),
            recording: Arc::default(),
            merging: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn authority(&self) -> &CertificateAuthority {
        &self.authority
    }

    pub(super) fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    pub(super) fn memory(&self) -> &LeaderMemory {
        &self.memory
    }

    pub(super) fn read<T>(
        &self,
        read: impl FnOnce(&State<&Rows>) -> Result<T, KvError>,
    ) -> Result<T, CallError> {
        self.consensus
            .machine()
            .read(read)
            .map_err(|e| unreadable_state(&e))
    }

    /// Whether an agent is connected to this leader.
    pub(super) fn has_session(&self, agent: AgentId) -> bool {
        let has_session = self
            .memory
            .with_term(|term| term.sessions.contains_key(&agent));
        has_session.unwrap_or(false)
    }

    /// Lifetime of new certificates.
    pub(super) fn certificate_life(&self) -> Result<Duration, CallError> {
        let life_ms = self.read(|state| state.certificate_life_ms())?;
        Ok(Duration::from_millis(life_ms))
    }

    fn certificates(&self) -> Result<Certificates, CallError> {
        let (agents, life_ms) =
            self.read(|state| Ok((state.agents()?, state.certificate_life_ms()?)))?;
        let places = agents.iter().map(|a| format!("{}/{}", a.location, a.node));
        let shown = places.filter_map(|place| Some((self.expiries.expiry_of(&place)?, place)));
        Ok(Certificates {
            authority_expires_ms: self.authority.expires_ms(),
            life_ms,
            agents: shown.map(|(ends_ms, place)| (place, ends_ms)).collect(),
        })
    }

    fn require_volume(&self, id: VolumeId) -> Result<Volume, CallError> {
        self.read(|state| state.volume(id))?
            .ok_or_else(|| MetadError::NoSuchVolume(id.to_string()).into())
    }

    fn with_lease_expiry(&self, mut volume: Volume) -> Result<Volume, CallError> {
        let ttl_ms = self.read(|state| state.settings())?.lease_ttl_ms;
        let now_ms = self.consensus.now_ms();
        self.memory
            .with_term(|term| term.holders.update_expiry(&mut volume, ttl_ms, now_ms));
        Ok(volume)
    }
}

/// Backends that may take a new shard of contents, with the room that they have besides the reserve for names.
pub(super) fn candidates(
    consensus: &Consensus,
    memory: &LeaderMemory,
) -> Result<Vec<SizedBackend>, KvError> {
    let mut all = candidates_with_reserve(consensus, memory)?;
    memory.with_term(|term| {
        for one in &mut all {
            if let Some(backend) = term.index.sites().backend(one.backend) {
                one.free_bytes = one
                    .free_bytes
                    .saturating_sub(term.index.names_reserve_bytes(backend));
            }
        }
    });
    Ok(all)
}

/// Backends that may take a new shard, with all their free space.
fn candidates_with_reserve(
    consensus: &Consensus,
    memory: &LeaderMemory,
) -> Result<Vec<SizedBackend>, KvError> {
    let mut all = consensus.machine().read(|state| {
        let sites = state.sites()?;
        let serving = sites
            .backends()
            .filter(|one| one.intent == Intent::Serve && one.verdict < Verdict::Down);
        // The load counts a push at once, and a report only some seconds later.
        let sized = |one: &Backend| {
            Ok(sites.sized(
                one,
                one.capacity_bytes
                    .saturating_sub(state.backend_load(one.id)?.bytes),
            ))
        };
        serving.map(sized).collect::<Result<Vec<_>, KvError>>()
    })?;
    memory.with_term(|term| {
        for one in &mut all {
            if let Some(reported) = term.facts.backends.get(&one.backend) {
                one.free_bytes = one.free_bytes.min(reported.free_bytes);
            }
        }
    });
    Ok(all)
}

#[async_trait]
impl MetadService for Service {
    async fn join(&self, request: JoinRequest) -> Result<JoinGrant, CallError> {
        self.consensus.barrier().await?;
        join::join(self, request).await
    }

    async fn preview(&self, request: PreviewRequest) -> Result<JoinPreview, CallError> {
        self.consensus.barrier().await?;
        preview::answer(self, request).await
    }

    async fn mutate(
        &self,
        caller: &PeerIdentity,
        id: RequestId,
        mutation: Mutation,
    ) -> Result<Applied, CallError> {
        self.mutate_named(caller, &caller.subject, id, mutation)
            .await
    }

    async fn mutate_named(
        &self,
        caller: &PeerIdentity,
        name: &str,
        id: RequestId,
        mutation: Mutation,
    ) -> Result<Applied, CallError> {
        match &mutation {
            Mutation::CreateToken { hash, .. } => {
                Box::pin(self.limit_own_token(caller, *hash)).await?
            }
            Mutation::MergeChoices {
                start_s,
                term,
                index,
                choices,
            } => {
                return Box::pin(self.merge_choices(
                    (caller, name),
                    *start_s,
                    (*term, *index),
                    choices,
                ))
                .await;
            }
            _ => {}
        }
        let mutation = self.check_key_proof((caller, name), mutation).await?;
        let span = mutations::span(&mutation);
        let _timer = qsfs_metrics::requests("metad", mutations::operation(&mutation)).start_timer();
        let contest = leases::lease_taken_by(&mutation).and_then(|volume| {
            let allowance = self.network.allowance_max();
            self.memory.with_term(|term| {
                term.holders.set_cluster_allowance(allowance);
                term.holders.begin_contest(volume)
            })
        });
        let arrived = Instant::now();
        let renewed = leases::lease_renewed_by(&mutation);
        let committed = async {
            let committed = self.commit((caller, name), id, mutation).await;
            if let Some(contest) = contest
                && !committed
                    .as_ref()
                    .is_err_and(leases::may_still_be_committed)
            {
                contest.decide();
            }
            if let (Ok(_), Some(lease)) = (&committed, renewed) {
                let ttl_ms = self.read(|state| state.settings())?.lease_ttl_ms;
                let expires_ms = self.consensus.now_ms().saturating_add(ttl_ms);
                self.memory
                    .with_term(|term| term.holders.record_renewal(lease, arrived, expires_ms));
            }
            committed.inspect_err(|error| tracing::debug!(?error, "not committed"))
        };
        committed.instrument(span).await
    }

    async fn barrier(&self, consistency: Consistency) -> Result<Freshness, CallError> {
        match consistency {
            Consistency::Linearizable => Ok(Freshness {
                applied: self.consensus.barrier().await?,
                age_ms: Some(0),
            }),
            Consistency::Stale => {
                // Read the age first: entries applied in between only make the answer newer.
                let age = self.staleness.age();
                let applied = self.consensus.machine().raft_row().applied;
                Ok(Freshness {
                    applied: applied.map_or(0, |id| id.index),
                    // The age is an upper bound, so it is rounded up.
                    age_ms: age.map(|age| {
                        u64::try_from(age.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
                    }),
                })
            }
        }
    }

    async fn report_barrier(&self) -> Result<Freshness, CallError> {
        let (confirmed, applied) = self.consensus.recent_barrier().await?;
        Ok(Freshness {
            applied,
            age_ms: u64::try_from(confirmed.elapsed().as_micros().div_ceil(1_000)).ok(),
        })
    }

    async fn volume(&self, _: &PeerIdentity, name: &VolumeName) -> Result<Volume, CallError> {
        let found = self.read(|state| match state.volume_id(name)? {
            Some(id) => state.volume(id),
            None => Ok(None),
        })?;
        let found = found.ok_or_else(|| MetadError::NoSuchVolume(name.to_string()))?;
        self.with_lease_expiry(found)
    }

    async fn volume_by_id(&self, _: &PeerIdentity, id: VolumeId) -> Result<Volume, CallError> {
        self.with_lease_expiry(self.require_volume(id)?)
    }

    async fn volumes(&self, _: &PeerIdentity) -> Result<Vec<Volume>, CallError> {
        let volumes = self.read(|state| state.volumes())?.into_iter();
        volumes.map(|one| self.with_lease_expiry(one)).collect()
    }

    async fn records(
        &self,
        caller: &PeerIdentity,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, CallError> {
        self.find_records(volume, self.view_of(caller, volume)?, datafiles)
    }

    async fn released_record(
        &self,
        caller: &PeerIdentity,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, CallError> {
        self.view_of(caller, volume)?;
        self.read(|state| match state.record(volume, datafile)? {
            Some(held) if !state.is_present(&held)? => Ok(Some(held)),
            _ => state.released_record(volume, datafile),
        })
    }

    fn tombstones(
        &self,
        (volume, datafile): (VolumeId, DatafileId),
        shard: (BackendId, u32),
    ) -> Result<Vec<EncodingRecord>, CallError> {
        // The agent deletes what this answer lacks.
        if self
            .read(|state| state.unsearched_backends())?
            .iter()
            .any(|backend| backend.id == shard.0)
        {
            return Err(MetadError::Busy(format!(
                "backend {} is being searched for stranded data",
                shard.0
            ))
            .into());
        }
        let mut found = self.read(|state| state.tombstones_of_datafile(volume, datafile))?;
        found.retain(|tombstone| tombstone.places.contains_key(&shard));
        Ok(found
            .into_iter()
            .map(|tombstone| tombstone.record)
            .chain(self.read(|state| state.kept_stranded_stripes(volume, datafile))?)
            .collect())
    }

    async fn list_records(
        &self,
        caller: &PeerIdentity,
        volume: VolumeId,
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    ) -> Result<Vec<EncodingRecord>, CallError> {
        let view = self.view_of(caller, volume)?;
        let mut after = after;
        loop {
            match self
                .scan_records((volume, view), stream, after, limit)
                .await?
            {
                RecordPage::Records(records) => return Ok(records),
                RecordPage::Skipped(last) => after = last,
            }
        }
    }

    async fn backends(&self, _: &PeerIdentity) -> Result<Vec<Backend>, CallError> {
        self.read(|state| state.backends())
    }

    async fn backend_facts(&self, _: &PeerIdentity) -> Result<Vec<BackendFacts>, CallError> {
        let now_ms = self.consensus.now_ms();
        let facts = self
            .memory
            .with_term(|term| agents::backend_facts(term, now_ms));
        Ok(facts.unwrap_or_default())
    }

    async fn agents(&self, _: &PeerIdentity) -> Result<Vec<Agent>, CallError> {
        self.read(|state| state.agents())
    }

    async fn backend_shards(
        &self,
        _: &PeerIdentity,
        backend: BackendId,
        (volume, datafile): (VolumeId, DatafileId),
        limit: u32,
    ) -> Result<Vec<(EncodingRecord, u32)>, CallError> {
        let after = Some((volume, datafile, u32::from(u8::MAX)));
        self.read(|state| {
            let mut page = state.shards_on(backend, after, limit as usize)?;
            // A page contains all shards of its last record.
            while let Some(last) = page.last().copied() {
                let next = state.shards_on(backend, Some(last), 1)?;
                match next.first() {
                    Some(more) if (more.0, more.1) == (last.0, last.1) => page.push(*more),
                    _ => break,
                }
            }
            let mut found = Vec::with_capacity(page.len());
            for (volume, datafile, shard) in page {
                if let Some(record) = state.record(volume, datafile)? {
                    found.push((record, shard));
                }
            }
            Ok(found)
        })
    }

    async fn placement(
        &self,
        _: &PeerIdentity,
        volume: VolumeId,
        shard_bytes: u64,
    ) -> Result<PlacementAnswer, CallError> {
        let volume = self.require_volume(volume)?;
        let locations = self.locations(volume.id)?;
        let policy = self.read(|state| state.policy_of(&volume))?;
        let place_on = |candidates: Result<Vec<SizedBackend>, KvError>| {
            let candidates = candidates.map_err(|error| unreadable_state(&error))?;
            Ok::<_, CallError>(locations.place_with_parity_elsewhere(
                policy,
                shard_bytes,
                &candidates,
            ))
        };
        let placed = match place_on(candidates(&self.consensus, &self.memory))? {
            Ok(placed) => placed,
            // This may be a journal, or data that was acknowledged, and that all later journals wait for.
            Err(_) => place_on(candidates_with_reserve(&self.consensus, &self.memory))?
                .map_err(|unplaceable| MetadError::PolicyUnmet(unplaceable.missing))?,
        };
        Ok(PlacementAnswer {
            backends: placed.backends,
            full_policy: placed.full_policy,
            missing: placed.missing,
        })
    }

    async fn status(&self, caller: &PeerIdentity) -> Result<Status, CallError> {
        let certificates = self.certificates()?;
        let asked = (&self.record_scans, &self.usage, &certificates);
        status::gather(caller, &self.consensus, &self.memory, &self.network, asked)
            .await
            .map_err(|error| unreadable_state(&error))
    }

    async fn members(&self, _: &PeerIdentity) -> Result<Vec<Member>, CallError> {
        let rows = self.read(|state| state.members())?;
        Ok(members::list(self.consensus.raft(), &self.network, &rows))
    }

    async fn settings(&self, _: &PeerIdentity) -> Result<ClusterSettings, CallError> {
        self.read(|state| state.settings())
    }

    async fn tokens(&self, _: &PeerIdentity) -> Result<Vec<TokenInfo>, CallError> {
        self.read(|state| state.tokens())
    }

    async fn issue_client_certificate(
        &self,
        _: &PeerIdentity,
        csr_pem: &str,
        volume: Option<VolumeId>,
    ) -> Result<String, CallError> {
        let subject = match volume {
            Some(id) => self.require_volume(id)?.id.to_string(),
            None => "*".to_owned(),
        };
        self.authority
            .sign(csr_pem, Role::Client, &subject, self.certificate_life()?)
            .map_err(|error| MetadError::Invalid(error.to_string()).into())
    }

    async fn renew_certificate(
        &self,
        caller: &PeerIdentity,
        csr_pem: &str,
    ) -> Result<String, CallError> {
        certificates::renew(self, caller, None, csr_pem)
    }

    async fn certificate_life_ms(&self, _: &PeerIdentity) -> Result<u64, CallError> {
        self.read(|state| state.certificate_life_ms())
    }

    async fn tail(&self, volume: VolumeId) -> Result<VolumeTail, CallError> {
        self.read(|state| state.tail(volume))
    }

    async fn removed_volumes(&self, _: &PeerIdentity) -> Result<RemovedVolumes, CallError> {
        self.read(|state| {
            Ok(RemovedVolumes {
                volumes: state.removed_volumes()?,
                grace_ms: state.volume_grace_ms()?,
            })
        })
    }

    fn directory(&self) -> Option<&dyn Directory> {
        Some(self)
    }

    fn retention(&self) -> Option<&dyn RetentionService> {
        Some(self)
    }

    fn member_addresses(&self) -> Vec<String> {
        let rows = self.read(|state| state.members()).unwrap_or_default();
        rows.into_iter().map(|member| member.address).collect()
    }

    fn began_anew(&self) -> Option<u64> {
        // A node that has just joined has no state yet. A read error stops the node elsewhere.
        let known = self.read(|state| Ok(state.cluster()?.zip(Some(state.restarted_at_s()?))));
        known.ok().flatten().map(|(_, began_s)| began_s)
    }

    fn access_rules(&self, volume: VolumeId, names: &[[u8; 16]]) -> Result<Vec<Secret>, CallError> {
        let names = names.iter().take(PAGE_MAX as usize);
        self.read(|state| names.map(|name| state.access_rule(volume, name)).collect())
    }

    fn storage_limits(&self, volume: Option<VolumeId>) -> Result<Vec<VolumeStorage>, CallError> {
        self.read(|state| {
            let ids = match volume {
                Some(id) => vec![id],
                None => state
                    .kept_volumes()?
                    .iter()
                    .map(|volume| volume.id)
                    .collect(),
            };
            ids.into_iter()
                .filter_map(|id| state.volume_storage(id).transpose())
                .collect()
        })
    }

    fn homes(&self) -> Result<Homes, CallError> {
        let own = MetadId(self.consensus.raft().metrics().borrow().id);
        self.read(|state| {
            Ok(Homes {
                main: state.main_location()?,
                is_copy: state.copies()?.iter().any(|copy| copy.id == own),
                changed_ms: state.log_time_ms()?,
            })
        })
    }

    fn agreed_time_ms(&self) -> Option<u64> {
        let certain_ms = self
            .consensus
            .certain_ms()
            .filter(|_| self.consensus.leads())?;
        Some(certain_ms.min(self.consensus.now_ms()))
    }

    fn sole_time(&self) -> Option<qsfs_proto::internal::WitnessedTime> {
        self.consensus.sole_time()
    }

    fn heard_certificate(&self, caller: &PeerIdentity, expires_ms: u64) {
        self.expiries.record(caller, expires_ms);
    }

    async fn scrub(&self, _: &PeerIdentity, backend: Option<BackendId>) -> Result<(), CallError> {
        agents::start_scrub(&self.memory, backend)
    }

    fn offsite(&self, volume: VolumeId) -> Result<OffsiteStatus, CallError> {
        let now_ms = self.consensus.now_ms();
        let counted = self.memory.with_term(|term| {
            let (rate, _) = term.rate(now_ms);
            self.read(|state| offsite_status(state, &mut term.index, volume, rate, now_ms))
        });
        counted.unwrap_or_else(|| {
            let within_ms = self.read(|state| state.offsite_within_ms(volume))?;
            Ok(OffsiteStatus {
                within_ms,
                is_by_choice: self.read(|state| state.offsite_extended_until_ms(volume))? > 0,
                is_counting: true,
                ..OffsiteStatus::default()
            })
        })
    }

    fn locations(&self, volume: VolumeId) -> Result<VolumeLocations, CallError> {
        self.read(|state| match state.kept_volume(volume)? {
            Some(volume) => state.locations_of(&volume, &state.sites()?),
            None => Ok(VolumeLocations::default()),
        })
    }

    fn required_disks(&self, volume: VolumeId) -> Result<u32, CallError> {
        Ok(self.read(|state| state.named_disks(volume))?.unwrap_or(1))
    }

    fn lost_records(
        &self,
        volume: VolumeId,
        first: DatafileId,
    ) -> Result<Vec<EncodingRecord>, CallError> {
        let records = self
            .memory
            .with_term(|term| self.read(|state| lost_records(state, &term.index, volume, first)));
        records.unwrap_or(Err(CallError::NotLeader { leader: None }))
    }

    fn offer_shard(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
        shard: u32,
        backend: BackendId,
    ) -> Result<(), CallError> {
        let now_ms = self.consensus.now_ms();
        let ordered = self.memory.with_term(|term| {
            let name = (volume, datafile);
            let rebuild = self.read(|state| {
                rebuild_for_offer(state, &term.index, &term.facts, name, (shard, backend))
            })??;
            super::planning::leader::execute(term, rebuild, now_ms);
            Ok(())
        });
        ordered.unwrap_or(Err(CallError::NotLeader { leader: None }))
    }

    async fn remove_member(&self, caller: &PeerIdentity, member: MetadId) -> Result<(), CallError> {
        self.require_local_admin(caller, "remove a metadata node")?;
        self.check_readmission(caller)?;
        members::remove(&self.consensus, &self.network, member).await
    }

    async fn transfer_leader(&self, _: &PeerIdentity, to: MetadId) -> Result<(), CallError> {
        members::transfer(&self.consensus, (&self.network, &self.log), to).await
    }

    async fn watch(
        &self,
        caller: &PeerIdentity,
        request: WatchRequest,
    ) -> Result<Watch, CallError> {
        let whose = format!("{} {}", caller.role, caller.subject);
        self.watchers.wait_for_index(&request).await?;
        self.watchers.open(&whose, request)
    }

    async fn agent_session(
        &self,
        caller: &PeerIdentity,
        agent: AgentId,
        reports: mpsc::Receiver<AgentReport>,
    ) -> Result<mpsc::Receiver<AgentOrder>, CallError> {
        self.consensus.barrier().await?;
        if self.read(|state| state.is_later_agent(agent))? {
            let called = (caller.subject.clone(), self.consensus.now_ms());
            self.memory
                .with_term(|term| term.later_agent = Some(called));
        }
        self.check_agent(caller, agent)?;
        agents::open_session(&self.consensus, &self.memory, agent, reports)
    }
}
