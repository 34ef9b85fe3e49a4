//! The metad client: finds the leader, retries lost requests, and returns within a deadline.
//!
//! Every method has an overall deadline ([`Timing`]). Until then it tries one endpoint after another and follows leader
//! hints, with a deadline per attempt and randomized pauses. A mutation keeps its [`RequestId`] in all attempts, so
//! that metad applies it once. If no attempt succeeds, the error is `NoQuorum` or `Unreachable` when the mutation was
//! certainly not applied, and `Unknown` otherwise.
//!
//! All deadlines apply to a fast network. A slow link prolongs them by its [allowance](crate::round_trip), and an
//! attempt goes on while a large request or answer moves.

pub(crate) mod address_book;
mod agent_session;
mod connection;
mod copy;
mod cut_off;
pub(crate) mod other_cluster;
mod request_ids;
mod retention;
mod retry;
mod volume_rules;
mod watch;

pub use watch::WatchStream;

#[doc(hidden)]
pub use crate::compat::client::*;

use crate::addresses::{AddressFiles, LearnedAddresses};
use crate::api::{
    Agent, AgentOrder, AgentReport, Applied, Backend, BackendFacts, ClusterSettings, Freshness,
    KnownClient, Member, MetadError, Mutation, PlacementAnswer, ProcessReport, RemovedVolumes,
    RetainedState, Secret, TokenInfo, Volume, VolumeTail,
};
use crate::channel::endpoint_of;
use crate::check_in::{CheckIns, DatedReport};
use crate::dial::{Dial, TlsDial};
use crate::identity::LiveIdentity;
use crate::query::{Answer, Query};
use crate::server::{Consistency, RequestId};
use crate::status::Status;
use crate::watch::WatchRequest;
use crate::wire::{Wire, WireError, pb};
use bytes::Bytes;
use prost::Message as _;
use qsfs_zstor::id::{
    AgentId, BackendId, ClientId, ClusterId, DatafileId, MetadId, Stream, VolumeId, VolumeName,
};
use qsfs_zstor::record::EncodingRecord;
use request_ids::RequestIds;
use retry::{CallKind, KnownNodes};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

/// Maximum number of mutations that one client has in flight. Further ones wait, within their deadline.
pub const MUTATIONS_IN_FLIGHT_MAX: usize = 64;
/// Maximum number of entries in one page of a listing.
pub const PAGE_MAX: u32 = 1_024;
/// Maximum number of records in one commit, and of ids in one request for records.
pub const RECORDS_MAX: usize = 1_024;
/// [`MetadClient::monotonic`] does not accept the state of a node that is this old or older.
const MONOTONIC_AGE_MS: u64 = 10_000;

/// Deadlines of a client on a fast network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Deadline for one attempt with one node, from the request to the answer.
    pub attempt: Duration,
    /// Deadline for the TCP and TLS handshakes.
    pub connect: Duration,
    /// Deadline for a read with all its attempts.
    pub read: Duration,
    /// Deadline for a mutation with all its attempts.
    pub mutation: Duration,
    /// First pause between two rounds over the endpoints. It doubles up to `backoff_max`, with jitter.
    pub backoff: Duration,
    /// Longest pause between two rounds over the endpoints. After half a minute without a leader, pauses are ten times
    /// as long.
    pub backoff_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            attempt: Duration::from_secs(5),
            connect: Duration::from_secs(2),
            read: Duration::from_secs(15),
            mutation: Duration::from_secs(30),
            backoff: Duration::from_millis(20),
            // A new leader is elected within about half a second. Longer pauses would only delay the call.
            backoff_max: Duration::from_millis(100),
        }
    }
}

/// A client of one cluster. Clones share connections and the session.
#[derive(Clone)]
pub struct MetadClient {
    shared: Arc<SharedClient>,
    consistency: Consistency,
    observed: Option<ObservedFreshness>,
    /// The retained state that reads show instead of the present ([`Self::at_state`]).
    state: Option<Arc<RetainedState>>,
    /// `None` if the connections do not use TLS.
    identity: Option<LiveIdentity>,
    /// Set if reads may fall back to the copy at the second home ([`Self::reading_copies`]).
    copy: Option<Arc<copy::CopyInUse>>,
}

/// Collects how fresh the answers to a client of [`MetadClient::observed`] were.
#[derive(Debug, Clone, Default)]
pub struct ObservedFreshness(Arc<Mutex<Option<Freshness>>>);

impl ObservedFreshness {
    /// The lowest index and the highest age of all answers so far; `None` before the first. After a listing of several
    /// pages, a watch from this index misses no change; it may repeat changes that the listing contains already.
    pub fn freshness(&self) -> Option<Freshness> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, answer: Freshness) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let so_far = all.unwrap_or(answer);
        *all = Some(Freshness {
            applied: so_far.applied.min(answer.applied),
            age_ms: so_far.age_ms.zip(answer.age_ms).map(|(a, b)| a.max(b)),
        });
    }
}

struct SharedClient {
    nodes: KnownNodes,
    ids: RequestIds,
    applied: AtomicU64,
    check_ins: Arc<CheckIns>,
    in_flight: Semaphore,
}

impl SharedClient {
    async fn send(
        &self,
        id: RequestId,
        mutation: &Mutation,
        deadline: Instant,
    ) -> Result<Applied, MetadError> {
        let message = pb::MutateRequest {
            id: id.to_wire(),
            mutation: mutation.to_wire(),
        };
        // Encoded once for all attempts.
        let message = Bytes::from(message.encode_to_vec());
        let applied = self.nodes.run(CallKind::Mutation, deadline, |at| {
            at.open.stub.mutate(message.clone(), &self.check_ins)
        });
        let applied = applied.await;
        self.nodes.book.save().await;
        Applied::from_wire(applied?).map_err(invalid_answer)
    }
}

impl fmt::Debug for MetadClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetadClient")
            .field("client", &self.shared.ids.client())
            .field("consistency", &self.consistency)
            .finish_non_exhaustive()
    }
}

/// The agent's side of a session: sends reports, receives orders.
pub type AgentSession = (
    mpsc::Sender<AgentReport>,
    mpsc::Receiver<Result<AgentOrder, MetadError>>,
);

impl MetadClient {
    /// Creates a client, which connects at its first call. `endpoints` are addresses `host:port` of metad nodes; the
    /// client learns those of other nodes from leader hints and [`Self::members`].
    pub fn new(
        endpoints: Vec<String>,
        identity: impl Into<LiveIdentity>,
        client: ClientId,
    ) -> Result<Self, MetadError> {
        Self::with_timing(endpoints, identity, client, Timing::default())
    }

    /// [`Self::new`] with other deadlines.
    pub fn with_timing(
        endpoints: Vec<String>,
        identity: impl Into<LiveIdentity>,
        client: ClientId,
        timing: Timing,
    ) -> Result<Self, MetadError> {
        let identity = identity.into();
        let cluster = identity.peer().cluster;
        let dial = TlsDial::of(identity.clone())
            .map_err(|error| MetadError::Unreachable(error.to_string()))?;
        Ok(Self {
            identity: Some(identity),
            ..Self::over(endpoints, dial, cluster, client, timing)?
        })
    }

    /// The certificate authority that this client trusts now.
    #[doc(hidden)]
    pub fn authority(&self) -> Option<crate::internal::AuthorityFacts> {
        Some(self.identity.as_ref()?.current().authority())
    }

    /// Whether the certificate of this client only allows it to read.
    #[doc(hidden)]
    pub fn is_read_only(&self) -> bool {
        let identity = self.identity.as_ref();
        identity.is_some_and(|identity| identity.peer().is_read_only())
    }

    /// The time of this client's cluster, which every answer tells.
    #[doc(hidden)]
    pub fn clock(&self) -> crate::internal::ClusterClock {
        crate::internal::ClusterClock::of(self.shared.nodes.cluster)
    }

    /// Sets the sentence that tells the user how to give a new address when no node answers.
    #[doc(hidden)]
    #[must_use]
    pub fn with_address_advice(self, advice: String) -> Self {
        self.shared.nodes.book.advice.get_or_init(|| advice);
        self
    }

    /// Makes the client learn the addresses of the nodes with its reads. The caller saves them.
    #[doc(hidden)]
    #[must_use]
    pub fn following_members(self) -> Self {
        self.shared
            .nodes
            .book
            .follows_members
            .store(true, Ordering::Relaxed);
        self
    }

    /// Makes the client learn the addresses of the nodes with its reads, and save them in these files.
    pub(crate) fn with_address_files(self, files: &AddressFiles) -> Self {
        if !files.is_empty() {
            let book = &self.shared.nodes.book;
            book.files.get_or_init(|| files.clone());
        }
        self
    }

    /// What this client has found out about the addresses of the cluster.
    #[doc(hidden)]
    pub fn learned_addresses(&self) -> LearnedAddresses {
        self.shared.nodes.book.learned()
    }

    /// [`Self::with_timing`] over connections that `dial` opens.
    pub fn over(
        endpoints: Vec<String>,
        dial: Arc<dyn Dial>,
        cluster: ClusterId,
        client: ClientId,
        timing: Timing,
    ) -> Result<Self, MetadError> {
        if endpoints.is_empty() {
            return Err(MetadError::Invalid("no metad endpoints are given".into()));
        }
        for endpoint in &endpoints {
            endpoint_of(endpoint).map_err(|error| MetadError::Invalid(error.to_string()))?;
        }
        let shared = SharedClient {
            nodes: KnownNodes::new(endpoints, dial, cluster, timing),
            ids: RequestIds::new(client),
            applied: AtomicU64::new(0),
            check_ins: Arc::default(),
            in_flight: Semaphore::new(MUTATIONS_IN_FLIGHT_MAX),
        };
        Ok(Self {
            shared: Arc::new(shared),
            consistency: Consistency::Linearizable,
            observed: None,
            state: None,
            identity: None,
            copy: None,
        })
    }

    /// The same client with stale reads: any node answers them from its own state, also without a quorum.
    #[must_use]
    pub fn stale(&self) -> Self {
        Self {
            consistency: Consistency::Stale,
            ..self.clone()
        }
    }

    /// The same client, with a handle that shows how fresh the answers to its reads were.
    #[must_use]
    pub fn observed(&self) -> (Self, ObservedFreshness) {
        let observed = ObservedFreshness::default();
        let client = Self {
            observed: Some(observed.clone()),
            ..self.clone()
        };
        (client, observed)
    }

    /// Makes a read that need not be linearizable, but must not be older than any earlier read of this client. That
    /// usually spares the leader a round of heartbeats: the node that answered last is asked for its own state, and the
    /// read is repeated linearizably only if that state is older.
    pub async fn monotonic<T, F>(&self, read: impl Fn(Self) -> F) -> Result<T, MetadError>
    where
        F: Future<Output = Result<T, MetadError>>,
    {
        let seen = (self.applied(), self.began_anew());
        let (stale, observed) = self.stale().observed();
        let answer = read(stale).await;
        let is_recent = observed.freshness().is_some_and(|fresh| {
            fresh.applied >= seen.0 && fresh.age_ms.is_some_and(|age_ms| age_ms < MONOTONIC_AGE_MS)
        });
        let is_unreachable = matches!(answer, Err(MetadError::Unreachable(_)));
        if is_unreachable || (is_recent && self.began_anew() == seen.1) {
            return answer;
        }
        read(self.clone()).await
    }

    /// Watches changes until the returned stream is dropped. When a node fails, is silent or cannot keep up, the watch
    /// continues at another one. It ends with an error when it is denied or its start is too old. See [`crate::watch`].
    pub fn watch(&self, request: WatchRequest) -> WatchStream {
        WatchStream::start(self.shared.clone(), request)
    }

    /// Highest applied log index of all answers to reads so far.
    pub fn applied(&self) -> u64 {
        self.shared.applied.load(Ordering::Relaxed)
    }

    /// The index of the leader's log, if a check-in has confirmed it a moment ago.
    #[doc(hidden)]
    pub fn confirmed_index(&self) -> Option<u64> {
        self.shared.check_ins.index()
    }

    /// Returns when [`Self::confirmed_index`] is no longer `index`.
    #[doc(hidden)]
    pub async fn until_unconfirmed(&self, index: u64) {
        self.shared.check_ins.until_unconfirmed(index).await;
    }

    /// When the cluster was last restored from a backup or recovered from a single node, in seconds since the epoch; 0
    /// is never, or not known yet. It is updated before the first answer from the restored cluster, so that a caller
    /// can tell from which state an answer came.
    pub fn began_anew(&self) -> u64 {
        self.shared.nodes.began_anew()
    }

    /// Applies a mutation exactly once, within [`Timing::mutation`].
    pub async fn mutate(&self, mutation: Mutation) -> Result<Applied, MetadError> {
        let deadline = self.shared.nodes.timing.mutation;
        self.mutate_within(mutation, deadline).await
    }

    /// Applies a mutation exactly once, within `deadline`. After the error `Unknown` it may have been applied or not;
    /// this call does not try again.
    pub async fn mutate_within(
        &self,
        mutation: Mutation,
        deadline: Duration,
    ) -> Result<Applied, MetadError> {
        let shared = &*self.shared;
        let deadline = Instant::now() + deadline;
        let turn = timeout_at(deadline, shared.in_flight.acquire()).await;
        let _turn = turn.map_err(|_| {
            MetadError::NoQuorum(format!(
                "not sent: {MUTATIONS_IN_FLIGHT_MAX} earlier mutations still wait for their answers"
            ))
        })?;
        let pending = shared.ids.next();
        shared.send(pending.id, &mutation, deadline).await
    }

    /// Applies a mutation under an id chosen by the caller. A repeated call with the same id gets the first answer
    /// again, until a later id of the session has a higher `oldest_pending`. The session must not be this client's own.
    ///
    /// The renewal of a lease is an exception: a repeated one fails if the lease has ended since the first.
    pub async fn mutate_as(
        &self,
        id: RequestId,
        mutation: &Mutation,
    ) -> Result<Applied, MetadError> {
        let deadline = Instant::now() + self.shared.nodes.timing.mutation;
        self.shared.send(id, mutation, deadline).await
    }

    /// Reads a volume by name.
    pub async fn volume(&self, name: &VolumeName) -> Result<Volume, MetadError> {
        match self.ask(Query::Volume(name.clone())).await? {
            Answer::Volume(volume) => Ok(self.as_of_state(*volume)),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads a volume by id.
    pub async fn volume_by_id(&self, id: VolumeId) -> Result<Volume, MetadError> {
        match self.ask(Query::VolumeById(id)).await? {
            Answer::Volume(volume) => Ok(self.as_of_state(*volume)),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads all volumes that the certificate gives access to.
    pub async fn volumes(&self) -> Result<Vec<Volume>, MetadError> {
        match self.ask(Query::Volumes).await? {
            Answer::Volumes(volumes) => Ok(volumes),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads the records of the given datafiles, in any number. Datafiles without a record are left out.
    pub async fn records(
        &self,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        let mut found = Vec::new();
        for page in datafiles.chunks(RECORDS_MAX) {
            let datafiles = page.to_vec();
            let query = match &self.state {
                None => Query::Records { volume, datafiles },
                Some(state) => Query::StateRecords {
                    volume,
                    state: state.number,
                    datafiles,
                },
            };
            match self.ask(query).await? {
                Answer::Records(records) => found.extend(records),
                _ => return Err(wrong_answer()),
            }
        }
        Ok(found)
    }

    /// Reads the last record of a released datafile, as long as its shards are kept.
    pub async fn released_record(
        &self,
        volume: VolumeId,
        datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, MetadError> {
        match self.ask(Query::ReleasedRecord { volume, datafile }).await? {
            Answer::Records(mut records) => Ok(records.pop()),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads the stripes of a datafile of which this shard waits for its deletion on this backend. Older metadata nodes
    /// do not tell, and keep no shard beyond its grace.
    #[doc(hidden)]
    pub async fn tombstones(
        &self,
        (volume, datafile): (VolumeId, DatafileId),
        (backend, shard): (BackendId, u32),
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        match self
            .ask(Query::Tombstones {
                volume,
                datafile,
                backend,
                shard,
            })
            .await
        {
            Ok(Answer::Records(records)) => Ok(records),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Reads a page of records after `after`, in ascending order, of one stream or both. A page has at most
    /// [`PAGE_MAX`] records; an empty page is the end.
    pub async fn list_records(
        &self,
        volume: VolumeId,
        stream: Option<Stream>,
        mut after: DatafileId,
        limit: u32,
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        let limit = limit.clamp(1, PAGE_MAX);
        loop {
            let query = match &self.state {
                None => Query::ListRecords {
                    volume,
                    stream,
                    after,
                    limit,
                },
                Some(state) => Query::ListStateRecords {
                    volume,
                    state: state.number,
                    stream,
                    after,
                    limit,
                },
            };
            match self.ask(query).await? {
                Answer::Records(records) => return Ok(records),
                Answer::Skipped(last) if last > after => after = last,
                _ => return Err(wrong_answer()),
            }
        }
    }

    /// Reads all backends.
    pub async fn backends(&self) -> Result<Vec<Backend>, MetadError> {
        match self.ask(Query::Backends).await? {
            Answer::Backends(backends) => Ok(backends),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads the facts of the backends from the newest heartbeats.
    pub async fn backend_facts(&self) -> Result<Vec<BackendFacts>, MetadError> {
        match self.ask(Query::BackendFacts).await? {
            Answer::BackendFacts(facts) => Ok(facts),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads all agents.
    pub async fn agents(&self) -> Result<Vec<Agent>, MetadError> {
        match self.ask(Query::Agents).await? {
            Answer::Agents(agents) => Ok(agents),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads a page of the shards that records place on a backend. A page has about [`PAGE_MAX`] shards at most; an
    /// empty page is the end.
    pub async fn backend_shards(
        &self,
        backend: BackendId,
        after: (VolumeId, DatafileId),
        limit: u32,
    ) -> Result<Vec<(EncodingRecord, u32)>, MetadError> {
        let query = Query::BackendShards {
            backend,
            after,
            limit: limit.clamp(1, PAGE_MAX),
        };
        match self.ask(query).await? {
            Answer::BackendShards(shards) => Ok(shards),
            _ => Err(wrong_answer()),
        }
    }

    /// Chooses backends for a new stripe of the volume.
    pub async fn placement(
        &self,
        volume: VolumeId,
        shard_bytes: u64,
    ) -> Result<PlacementAnswer, MetadError> {
        let query = Query::Placement {
            volume,
            shard_bytes,
        };
        match self.ask(query).await? {
            Answer::Placement(placement) => Ok(placement),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads the status of the cluster.
    pub async fn status(&self) -> Result<Status, MetadError> {
        match self.ask(Query::Status).await? {
            Answer::Status(status) => Ok(*status),
            _ => Err(wrong_answer()),
        }
    }

    /// Reads the metad nodes. The client also remembers their addresses. Call this periodically, so that the client
    /// finds the cluster when the initial nodes are gone.
    pub async fn members(&self) -> Result<Vec<Member>, MetadError> {
        match self.ask(Query::Members).await? {
            Answer::Members(members) => {
                let addresses = members.iter().map(|member| member.address.as_str());
                self.shared.nodes.learn_members(addresses);
                Ok(members)
            }
            _ => Err(wrong_answer()),
        }
    }

    /// Reads the settings of the cluster.
    pub async fn settings(&self) -> Result<ClusterSettings, MetadError> {
        match self.ask(Query::Settings).await? {
            Answer::Settings(settings) => Ok(settings),
            _ => Err(wrong_answer()),
        }
    }

    /// Lists the join tokens. Admins only.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, MetadError> {
        match self.ask(Query::Tokens).await? {
            Answer::Tokens(tokens) => Ok(tokens),
            _ => Err(wrong_answer()),
        }
    }

    /// Gets a client certificate (PEM) for one volume, or for all (`None`). Admins only.
    pub async fn issue_client_certificate(
        &self,
        csr_pem: &str,
        volume: Option<VolumeId>,
    ) -> Result<String, MetadError> {
        let csr_pem = csr_pem.to_owned();
        match self
            .ask(Query::IssueClientCertificate { csr_pem, volume })
            .await?
        {
            Answer::Certificate(pem) => Ok(pem),
            _ => Err(wrong_answer()),
        }
    }

    /// Gets a client certificate (PEM) that may only read one volume. Admins only.
    pub async fn issue_read_only_certificate(
        &self,
        csr_pem: &str,
        volume: VolumeId,
    ) -> Result<String, MetadError> {
        let csr_pem = csr_pem.to_owned();
        match self
            .ask(Query::IssueReadOnlyCertificate { csr_pem, volume })
            .await?
        {
            Answer::Certificate(pem) => Ok(pem),
            _ => Err(wrong_answer()),
        }
    }

    /// Gets a new certificate (PEM) for this process, with the key of the signing request. The identity is that of the
    /// connection's certificate.
    pub async fn renew_certificate(&self, csr_pem: &str) -> Result<String, MetadError> {
        match self
            .ask(Query::RenewCertificate(csr_pem.to_owned()))
            .await?
        {
            Answer::Certificate(pem) => Ok(pem),
            _ => Err(wrong_answer()),
        }
    }

    /// Lifetime of new certificates in ms.
    pub async fn certificate_life_ms(&self) -> Result<u64, MetadError> {
        match self.ask(Query::CertificateLife).await? {
            Answer::CertificateLife(life_ms) => Ok(life_ms),
            _ => Err(wrong_answer()),
        }
    }

    /// The tail of a volume; `None` if the metadata nodes are of a version without tails.
    pub async fn tail(&self, volume: VolumeId) -> Result<Option<VolumeTail>, MetadError> {
        if self.state.is_some() {
            return Ok(Some(VolumeTail::default()));
        }
        match self.ask(Query::Tail(volume)).await {
            Ok(Answer::Tail(tail)) => Ok(Some(tail)),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads the tail that a takeover has set aside with this state, or the segments of all such tails. Older metadata
    /// nodes set nothing aside.
    #[doc(hidden)]
    pub async fn set_aside_tail(
        &self,
        volume: VolumeId,
        state: Option<u64>,
    ) -> Result<VolumeTail, MetadError> {
        match self.ask(Query::SetAsideTail { volume, state }).await {
            Ok(Answer::Tail(tail)) => Ok(tail),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(VolumeTail::default()),
            Err(error) => Err(error),
        }
    }

    /// The forks that takeovers have made in a volume. An older metad knows none.
    #[doc(hidden)]
    pub async fn forks(
        &self,
        volume: VolumeId,
    ) -> Result<crate::internal::VolumeForks, MetadError> {
        match self.ask(Query::Forks(volume)).await {
            Ok(Answer::Forks(forks)) => Ok(forks),
            Ok(_) => Err(wrong_answer()),
            Err(MetadError::Invalid(_)) => Ok(crate::internal::VolumeForks::default()),
            Err(error) => Err(error),
        }
    }

    /// All stripes of these datafiles: those with a record, the released ones and the stranded ones.
    #[doc(hidden)]
    pub async fn stored_stripes(
        &self,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        let datafiles = datafiles.to_vec();
        match self.ask(Query::StoredStripes { volume, datafiles }).await? {
            Answer::Records(records) => Ok(records),
            _ => Err(wrong_answer()),
        }
    }

    /// The next records from `first` on that cannot be read, and have a shard that is damaged or on a lost backend.
    #[doc(hidden)]
    pub async fn lost_records(
        &self,
        volume: VolumeId,
        first: DatafileId,
    ) -> Result<Vec<EncodingRecord>, MetadError> {
        match self.ask(Query::LostRecords { volume, first }).await? {
            Answer::Records(records) => Ok(records),
            _ => Err(wrong_answer()),
        }
    }

    /// Says that a backend now has the pieces of a lost shard. Its agent verifies them, and then changes the record.
    #[doc(hidden)]
    pub async fn offer_shard(
        &self,
        record: &EncodingRecord,
        shard: u32,
        backend: BackendId,
    ) -> Result<(), MetadError> {
        self.request(Query::OfferShard {
            volume: record.volume,
            datafile: record.datafile,
            shard,
            backend,
        })
        .await
    }

    /// The removed volumes that can be brought back, and the grace of volumes that are removed now.
    pub async fn removed_volumes(&self) -> Result<RemovedVolumes, MetadError> {
        match self.ask(Query::RemovedVolumes).await? {
            Answer::RemovedVolumes(removed) => Ok(removed),
            _ => Err(wrong_answer()),
        }
    }

    /// Reports on this process. An agent gets the names of the fenced clients.
    pub async fn report(&self, mut report: ProcessReport) -> Result<Vec<String>, MetadError> {
        // metad would refuse the whole report if it were too large.
        if let Some(shared) = &mut report.shared {
            shared.truncate();
        }
        report.other_cluster = self.watch_other_cluster();
        let sent = DatedReport::new(report.clone());
        let (client, observed) = self.observed();
        let answer = client.ask(Query::Report(Box::new(report))).await;
        let fresh = observed.freshness();
        if let Some((outer, fresh)) = self.observed.as_ref().zip(fresh) {
            outer.add(fresh);
        }
        let index = fresh.filter(|_| answer.is_ok()).map(|fresh| fresh.applied);
        self.shared.check_ins.note_report(sent, index);
        match answer? {
            Answer::FencedClients(found) => Ok(found),
            _ => Err(wrong_answer()),
        }
    }

    /// Whether [`Self::report`] can be left out, because check-ins repeat this report and its answer would be the same.
    #[doc(hidden)]
    pub fn has_report(&self, report: &ProcessReport) -> bool {
        self.shared.check_ins.covers(&ProcessReport {
            other_cluster: self.watch_other_cluster(),
            ..report.clone()
        })
    }

    /// Reads the recent reports of all processes.
    pub async fn processes(&self) -> Result<Vec<ProcessReport>, MetadError> {
        match self.ask(Query::Processes).await? {
            Answer::Processes(found) => Ok(found),
            _ => Err(wrong_answer()),
        }
    }

    /// Lists the certificates of clients, admins, kits and nodes. Admins only.
    pub async fn clients(&self) -> Result<Vec<KnownClient>, MetadError> {
        match self.ask(Query::Clients).await? {
            Answer::Clients(found) => Ok(found),
            _ => Err(wrong_answer()),
        }
    }

    /// Gets the ticket for a login link to the web page.
    pub async fn web_ticket(&self) -> Result<Secret, MetadError> {
        match self.ask(Query::WebTicket).await? {
            Answer::WebTicket(found) => Ok(found),
            _ => Err(wrong_answer()),
        }
    }

    /// Starts a scrub of one backend, or of all. Admins only.
    pub async fn scrub(&self, backend: Option<BackendId>) -> Result<(), MetadError> {
        self.request(Query::Scrub { backend }).await
    }

    /// Removes a metad node from the cluster. Admins only.
    pub async fn remove_member(&self, member: MetadId) -> Result<(), MetadError> {
        self.request(Query::RemoveMember(member)).await
    }

    /// Makes another voter the leader. Admins only.
    pub async fn transfer_leader(&self, to: MetadId) -> Result<(), MetadError> {
        self.request(Query::TransferLeader(to)).await
    }

    /// Opens an agent's session with the leader. It ends when the leader changes or the connection breaks: the receiver
    /// then returns `None`, maybe after an error. The caller opens a new session after a pause.
    pub async fn agent_session(&self, agent: AgentId) -> Result<AgentSession, MetadError> {
        let nodes = &self.shared.nodes;
        let deadline = Instant::now() + nodes.timing.read;
        nodes
            .run(CallKind::Read, deadline, |at| {
                agent_session::open(at, agent, Arc::clone(&self.shared.check_ins))
            })
            .await
    }

    /// Sends a request whose answer has no value.
    async fn request(&self, query: Query) -> Result<(), MetadError> {
        match self.ask(query).await? {
            Answer::Done => Ok(()),
            _ => Err(wrong_answer()),
        }
    }

    /// Sends any query. This is public only for the test that classifies every call.
    #[doc(hidden)]
    pub async fn ask(&self, query: Query) -> Result<Answer, MetadError> {
        match &self.copy {
            Some(copy) if copy::may_answer(&query) => {
                Box::pin(self.ask_nodes_or_copy(copy, query)).await
            }
            _ => self.ask_nodes(query).await,
        }
    }

    async fn ask_nodes(&self, query: Query) -> Result<Answer, MetadError> {
        let shared = &*self.shared;
        let deadline = Instant::now() + shared.nodes.timing.read;
        let message = pb::AskRequest {
            resumes: true,
            members_digest: shared.nodes.book.wanted_digest(),
            stale: self.consistency == Consistency::Stale,
            query: query.to_wire(),
        };
        let kind = match &query {
            // These two queries change state, so their outcome is unknown if the answer is lost.
            Query::RemoveMember(_) | Query::TransferLeader(_) => CallKind::Mutation,
            _ if message.stale => CallKind::StaleRead,
            _ => CallKind::Read,
        };
        let reply = shared.nodes.run(kind, deadline, |at| {
            let mut stub = at.open.stub.stub;
            let request = message.clone();
            async move { Ok(stub.ask(request).await?.into_inner()) }
        });
        let answer = reply.await.and_then(|reply| self.open_reply(reply));
        shared.nodes.book.save().await;
        answer
    }

    /// Returns the answer in a reply, and notes what else the reply tells.
    fn open_reply(&self, reply: pb::AskReply) -> Result<Answer, MetadError> {
        let shared = &*self.shared;
        shared.applied.fetch_max(reply.applied, Ordering::Relaxed);
        if let Some(time_ms) = reply.time_ms {
            let sole = Wire::from_wire(reply.sole_time).map_err(invalid_answer)?;
            self.clock().note_with(time_ms, sole);
        }
        if let Some(observed) = &self.observed {
            observed.add(Freshness {
                applied: reply.applied,
                age_ms: reply.age_ms,
            });
        }
        let answer = Answer::from_wire(reply.answer).map_err(invalid_answer)?;
        let members = match &answer {
            Answer::Members(all) => all.iter().map(|member| member.address.clone()).collect(),
            _ => reply.members,
        };
        // A node that is cut off from the others may know only their former addresses.
        let is_recent = self.consistency == Consistency::Linearizable
            || reply.age_ms.is_some_and(|age_ms| age_ms < MONOTONIC_AGE_MS);
        let told_at = (self.began_anew(), reply.applied);
        let nodes = &shared.nodes;
        if is_recent && !members.is_empty() && nodes.book.note_members(members.clone(), told_at) {
            nodes.learn_members(members.iter().map(String::as_str));
        }
        Ok(answer)
    }
}

fn invalid_answer(error: WireError) -> MetadError {
    MetadError::Unreachable(format!("metad sent an invalid answer: {error}"))
}

fn wrong_answer() -> MetadError {
    MetadError::Unreachable("metad sent an answer of the wrong kind".into())
}
