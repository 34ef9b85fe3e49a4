//! Serves a [`MetadService`] over gRPC: TLS, limits, authorization, and conversion of messages.
//!
//! Invariants: without a client certificate, only the body of a join request is read; every request is checked by
//! `server/authorization.rs` before the service gets it; a slow or hostile connection takes at most one of the
//! [`ConnectionSlots`], and ends after a deadline.

mod accept;
mod answer;
mod authorization;
mod check_in;
mod connection_slots;
mod grpc;
mod limits;
mod retention;
mod watch;

use crate::internal::{Homes, JoinPreview, PreviewRequest, VolumeStorage};
use accept::{AcceptedConnection, ConnectedPeer, authenticated, incoming};
pub use authorization::may_access_volume;
use grpc::{GrpcService, call_span, check_member, check_metad, check_version};
use limits::MeterRequests;
pub use retention::{RecordPage, RetentionService};

pub use limits::{
    MUTATION_STREAMS_MAX, PENDING_BYTES_MAX, PENDING_BYTES_MAX_ALL, READS_MAX, REPORT_BYTES_MAX,
    SESSIONS_MAX,
};

use crate::api::{
    Agent, AgentOrder, AgentReport, Applied, Backend, BackendFacts, ClusterSettings, Freshness,
    JoinGrant, JoinRequest, KnownClient, Member, MetadError, Mutation, PlacementAnswer,
    ProcessReport, RemovedVolumes, Secret, TokenInfo, Volume, VolumeTail,
};
use crate::dial::ByteStream;
use crate::identity::{LiveIdentity, PeerIdentity};
use crate::raft::{RAFT_FRAME_BYTES_MAX, RaftRpc};
use crate::status::Status;
use crate::tls::{self, ClientAuth, TlsError};
use crate::watch::{WatchEvent, WatchRequest};
use crate::wire::pb::join_server::JoinServer;
use crate::wire::pb::metad_server::MetadServer;
use crate::wire::pb::raft_server::RaftServer;
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, MetadId, Stream, VolumeId, VolumeName};
use qsfs_zstor::record::EncodingRecord;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;

#[doc(hidden)]
pub use crate::compat::server::*;

/// Limits on the connections of a metad node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionSlots {
    /// Maximum number of connections, including TLS handshakes. Further connections wait to be accepted.
    pub connections: usize,
    /// Maximum number of connections of agents, clients and admins. The remaining connections are reserved for
    /// handshakes and for other metad nodes.
    pub members: usize,
    /// Maximum number of connections with the same identity. All clients that joined with a token have the same
    /// identity.
    pub each: usize,
    /// Maximum number of concurrent TLS handshakes. At the limit, a new handshake replaces the oldest.
    pub handshakes: usize,
    /// Maximum number of connections without a client certificate. At the limit, a new connection replaces the oldest.
    pub strangers: usize,
}

impl Default for ConnectionSlots {
    fn default() -> Self {
        Self {
            connections: 4_096,
            members: 3_584,
            each: 1_024,
            handshakes: 512,
            strangers: 64,
        }
    }
}

/// Maximum number of waiting orders, and of waiting reports, in an agent session.
pub const SESSION_QUEUE_MAX: usize = 64;
/// Maximum size in bytes of a request or answer, except Raft messages.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum size in bytes of a join request.
const JOIN_BYTES_MAX: usize = 128 << 10;
/// Maximum number of concurrent calls on one connection.
pub const STREAMS_MAX: u32 = 256;
/// Time that open calls have to finish after `shutdown`.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Silence after which either side sends an HTTP/2 ping. The ping also keeps the connection in the table of a NAT
/// router.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Time without an answer to a ping after which a connection is closed. On a slow link a ping may wait long behind a
/// large message. Calls and sessions notice a dead connection much sooner by their own deadlines.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(40);

pub use qsfs_types::api::RequestId;

/// Required freshness of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Consistency {
    /// The read sees every mutation that was answered before it started. Only the leader answers.
    #[default]
    Linearizable,
    /// The read sees what the node has applied. Any node answers.
    Stale,
}

/// Why a [`MetadService`] did not carry out a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// This node refused the request. The caller gets the error.
    #[error(transparent)]
    Refused(#[from] MetadError),
    /// The replicated state refused the request. A repeated request with the same id gets the same answer.
    #[error(transparent)]
    Decided(MetadError),
    /// The node is not the leader. The client tries another node, and its caller does not see this error.
    #[error("not the leader")]
    NotLeader {
        /// `host:port` of the leader, if it is known.
        leader: Option<String>,
    },
}

/// The requests that a metad node answers. `caller` is the identity in the client's certificate. Its role and volume
/// were checked already; checks that need the state, such as whether an agent id belongs to the caller, are left to the
/// service.
///
/// The future of a method may be dropped at the caller's deadline. Work that must be completed needs a task of its own.
#[async_trait]
pub trait MetadService: Send + Sync + 'static {
    /// Lets a process without a certificate join. After a lost answer the request may be repeated with the same signing
    /// request, and must succeed again although the token is used.
    async fn join(&self, request: JoinRequest) -> Result<JoinGrant, CallError>;

    /// Applies a mutation exactly once per `id`.
    async fn mutate(
        &self,
        caller: &PeerIdentity,
        id: RequestId,
        mutation: Mutation,
    ) -> Result<Applied, CallError>;

    /// Works like [`Self::mutate`], for a caller whose certificate has this [name](fn@crate::identity::client_name).
    async fn mutate_named(
        &self,
        caller: &PeerIdentity,
        _name: &str,
        id: RequestId,
        mutation: Mutation,
    ) -> Result<Applied, CallError> {
        self.mutate(caller, id, mutation).await
    }

    /// Called before every read. Returns when the local state is fresh enough, and how fresh it is. A linearizable read
    /// on a node that is not the leader fails with `NotLeader`.
    async fn barrier(&self, consistency: Consistency) -> Result<Freshness, CallError>;

    /// Works like [`Self::barrier`], for the periodic report of a process. Only the leader answers. If a majority
    /// confirmed the leader a moment ago, no new confirmation is needed.
    async fn report_barrier(&self) -> Result<Freshness, CallError> {
        self.barrier(Consistency::Linearizable).await
    }

    /// Reads a volume by name.
    async fn volume(&self, caller: &PeerIdentity, name: &VolumeName) -> Result<Volume, CallError>;

    /// Reads a volume by id.
    async fn volume_by_id(&self, caller: &PeerIdentity, id: VolumeId) -> Result<Volume, CallError>;

    /// Reads all volumes. The server removes those that the caller may not access.
    async fn volumes(&self, caller: &PeerIdentity) -> Result<Vec<Volume>, CallError>;

    /// Reads the records of the given datafiles. Datafiles without a record are left out.
    async fn records(
        &self,
        caller: &PeerIdentity,
        volume: VolumeId,
        datafiles: &[DatafileId],
    ) -> Result<Vec<EncodingRecord>, CallError>;

    /// Reads a page of at most `limit` records after `after`, in ascending order (0 < limit <=
    /// [`crate::client::PAGE_MAX`]).
    async fn list_records(
        &self,
        caller: &PeerIdentity,
        volume: VolumeId,
        stream: Option<Stream>,
        after: DatafileId,
        limit: u32,
    ) -> Result<Vec<EncodingRecord>, CallError>;

    /// Reads all backends.
    async fn backends(&self, caller: &PeerIdentity) -> Result<Vec<Backend>, CallError>;

    /// Reads the facts from the newest heartbeats. Backends without a heartbeat are left out.
    async fn backend_facts(&self, caller: &PeerIdentity) -> Result<Vec<BackendFacts>, CallError>;

    /// Reads all agents.
    async fn agents(&self, caller: &PeerIdentity) -> Result<Vec<Agent>, CallError>;

    /// Reads a page of the shards that records place on a backend, after `after`, ascending by (volume, datafile). A
    /// record is never split between pages, so a page may have slightly more than `limit` shards.
    async fn backend_shards(
        &self,
        caller: &PeerIdentity,
        backend: BackendId,
        after: (VolumeId, DatafileId),
        limit: u32,
    ) -> Result<Vec<(EncodingRecord, u32)>, CallError>;

    /// Chooses backends for a new stripe.
    async fn placement(
        &self,
        caller: &PeerIdentity,
        volume: VolumeId,
        shard_bytes: u64,
    ) -> Result<PlacementAnswer, CallError>;

    /// Reads the status of the cluster.
    async fn status(&self, caller: &PeerIdentity) -> Result<Status, CallError>;

    /// Reads the metad nodes.
    async fn members(&self, caller: &PeerIdentity) -> Result<Vec<Member>, CallError>;

    /// Reads the settings of the cluster.
    async fn settings(&self, caller: &PeerIdentity) -> Result<ClusterSettings, CallError>;

    /// Lists the stored join tokens.
    async fn tokens(&self, caller: &PeerIdentity) -> Result<Vec<TokenInfo>, CallError>;

    /// Signs a client certificate for one volume, or for all (`None`). Returns PEM.
    async fn issue_client_certificate(
        &self,
        caller: &PeerIdentity,
        csr_pem: &str,
        volume: Option<VolumeId>,
    ) -> Result<String, CallError>;

    /// Signs a new certificate for the caller, with the role and subject of its present certificate. Refused when the
    /// agent or volume of the certificate was removed. Returns PEM.
    async fn renew_certificate(
        &self,
        caller: &PeerIdentity,
        csr_pem: &str,
    ) -> Result<String, CallError>;

    /// Lifetime of new certificates in ms.
    async fn certificate_life_ms(&self, caller: &PeerIdentity) -> Result<u64, CallError>;

    /// The tail of a volume, also of a removed one. It is empty if there is no such volume.
    async fn tail(&self, _volume: VolumeId) -> Result<VolumeTail, CallError> {
        Ok(VolumeTail::default())
    }

    /// The removed volumes that can be brought back.
    async fn removed_volumes(&self, _caller: &PeerIdentity) -> Result<RemovedVolumes, CallError> {
        Ok(RemovedVolumes {
            volumes: Vec::new(),
            grace_ms: 0,
        })
    }

    /// The last record of a released datafile, as long as its shards are kept.
    async fn released_record(
        &self,
        _caller: &PeerIdentity,
        _volume: VolumeId,
        _datafile: DatafileId,
    ) -> Result<Option<EncodingRecord>, CallError> {
        Ok(None)
    }

    /// The stripes of a datafile of which this shard waits for its deletion on this backend.
    #[doc(hidden)]
    fn tombstones(
        &self,
        _datafile: (VolumeId, DatafileId),
        _shard: (BackendId, u32),
    ) -> Result<Vec<EncodingRecord>, CallError> {
        Ok(Vec::new())
    }

    /// Returns the handler for requests that need the name of a client, or `None` if the service keeps no list of
    /// clients.
    fn directory(&self) -> Option<&dyn Directory> {
        None
    }

    /// Returns the handler for retained states and the audit log, or `None` if the service has neither.
    fn retention(&self) -> Option<&dyn RetentionService> {
        None
    }

    /// Called when a process connects, with the expiry of its certificate in ms since the epoch.
    fn heard_certificate(&self, caller: &PeerIdentity, expires_ms: u64);

    /// Returns when the cluster was last restored from a backup or recovered from a single node, in seconds since the
    /// epoch. The time is 0 if that never happened, and `None` if this node does not know it yet. Clients use the time
    /// to recognize and ignore nodes from before a restore that were started again.
    fn began_anew(&self) -> Option<u64>;

    /// The addresses of the metadata nodes, as this node knows them. Most reads call this, so it must be cheap.
    #[doc(hidden)]
    fn member_addresses(&self) -> Vec<String> {
        Vec::new()
    }

    /// Reads these access rules of a volume. A rule that was not set is empty.
    #[doc(hidden)]
    fn access_rules(
        &self,
        _volume: VolumeId,
        _names: &[[u8; 16]],
    ) -> Result<Vec<Secret>, CallError> {
        Err(MetadError::Invalid("this service has no access rules".into()).into())
    }

    /// Reads the storage limit of one volume, or of all volumes.
    #[doc(hidden)]
    fn storage_limits(&self, _volume: Option<VolumeId>) -> Result<Vec<VolumeStorage>, CallError> {
        Err(MetadError::Invalid("this service has no storage limits".into()).into())
    }

    /// Reads the main location.
    #[doc(hidden)]
    fn homes(&self) -> Result<Homes, CallError> {
        Ok(Homes::default())
    }

    /// Answers the holder of an unused token, without using the token.
    #[doc(hidden)]
    async fn preview(&self, _request: PreviewRequest) -> Result<JoinPreview, CallError> {
        Err(MetadError::Invalid("this service has no preview of a join".into()).into())
    }

    /// Returns the time of day on which a majority of the nodes agrees, in ms since the epoch, if this node knows it.
    fn agreed_time_ms(&self) -> Option<u64> {
        None
    }

    /// Returns leader time with its gaps, if this node is the only voter.
    #[doc(hidden)]
    fn sole_time(&self) -> Option<crate::internal::WitnessedTime> {
        None
    }

    /// Starts a scrub of one backend, or of all.
    async fn scrub(
        &self,
        caller: &PeerIdentity,
        backend: Option<BackendId>,
    ) -> Result<(), CallError>;

    /// Says what of a volume is only at home, and for how long it may be.
    #[doc(hidden)]
    fn offsite(&self, _volume: VolumeId) -> Result<crate::internal::OffsiteStatus, CallError> {
        Ok(crate::internal::OffsiteStatus::default())
    }

    /// Says at which locations a volume stays.
    #[doc(hidden)]
    fn locations(&self, _volume: VolumeId) -> Result<crate::internal::VolumeLocations, CallError> {
        Ok(crate::internal::VolumeLocations::default())
    }

    /// Says how many disks a volume must be able to lose.
    #[doc(hidden)]
    fn required_disks(&self, _volume: VolumeId) -> Result<u32, CallError> {
        Ok(1)
    }

    /// Reads a page of the records that cannot be read, and have a shard that is damaged or on a lost backend.
    #[doc(hidden)]
    fn lost_records(
        &self,
        _volume: VolumeId,
        _first: DatafileId,
    ) -> Result<Vec<EncodingRecord>, CallError> {
        Ok(Vec::new())
    }

    /// Has an agent verify and record a lost shard whose pieces a client has stored on this backend.
    #[doc(hidden)]
    fn offer_shard(
        &self,
        _volume: VolumeId,
        _datafile: DatafileId,
        _shard: u32,
        _backend: BackendId,
    ) -> Result<(), CallError> {
        Err(MetadError::Invalid("this service repairs no shards".into()).into())
    }

    /// Removes a metad node from the cluster.
    async fn remove_member(&self, caller: &PeerIdentity, member: MetadId) -> Result<(), CallError>;

    /// Makes another voter the leader.
    async fn transfer_leader(&self, caller: &PeerIdentity, to: MetadId) -> Result<(), CallError>;

    /// Streams changes as this node applies them. `request` is already restricted to what the caller may watch, and the
    /// server removes changes that it may not see. The service must end the watch of a reader that is too slow.
    async fn watch(&self, caller: &PeerIdentity, request: WatchRequest)
    -> Result<Watch, CallError>;

    /// Opens an agent's session with the leader. `reports` closes when the agent disconnects. The service ends the
    /// session by dropping the sender of the returned channel, for example when it is not the leader any more. It must
    /// check that `agent` belongs to the caller.
    async fn agent_session(
        &self,
        caller: &PeerIdentity,
        agent: AgentId,
        reports: mpsc::Receiver<AgentReport>,
    ) -> Result<mpsc::Receiver<AgentOrder>, CallError>;
}

/// The clients and running processes of a cluster. `name` is the [name](fn@crate::identity::client_name) of the
/// caller's certificate.
#[async_trait]
pub trait Directory: Send + Sync {
    /// Refuses a fenced client or agent. Called before each of its requests.
    fn check(&self, name: &str) -> Result<(), CallError>;

    /// Records that a client exists. Returns without waiting for the commit.
    fn seen(&self, caller: &PeerIdentity, name: &str);

    /// Notes that a client has got this certificate for a recovery kit.
    async fn issued(&self, caller: &PeerIdentity, name: &str, volume: Option<VolumeId>, pem: &str);

    /// Signs the certificate of a read-only kit, and notes that the caller has got it. Returns PEM.
    async fn issue_read_only(
        &self,
        _caller: &PeerIdentity,
        _name: &str,
        _volume: VolumeId,
        _csr_pem: &str,
    ) -> Result<String, CallError> {
        Err(MetadError::Invalid("this service issues no read-only certificates".into()).into())
    }

    /// Called before these names are fenced. It may refuse that, and does what else the fence of a node needs.
    async fn prepare_fence(
        &self,
        _caller: &PeerIdentity,
        _names: &[String],
    ) -> Result<(), CallError> {
        Ok(())
    }

    /// Works like [`MetadService::renew_certificate`] for a client or an agent.
    /// The new certificate has the same name.
    fn renew(&self, caller: &PeerIdentity, name: &str, csr_pem: &str) -> Result<String, CallError>;

    /// Stores the report of a process. If the process is an agent, returns the names of the fenced clients.
    async fn report(
        &self,
        caller: &PeerIdentity,
        name: &str,
        report: ProcessReport,
    ) -> Result<Vec<String>, CallError>;

    /// Reads the recent reports of all processes.
    fn processes(&self, caller: &PeerIdentity) -> Result<Vec<ProcessReport>, CallError>;

    /// Reads all known clients.
    fn clients(&self) -> Result<Vec<KnownClient>, CallError>;

    /// Signs the ticket for a login link.
    fn web_ticket(&self, caller: &PeerIdentity, name: &str) -> Secret;
}

/// A running watch, from which the server reads the events for one client.
#[derive(Debug)]
pub struct Watch {
    /// Events in ascending order.
    pub events: mpsc::Receiver<WatchEvent>,
    /// Why the watch ended, sent after the last event. The sender is dropped without an error when the node shuts down.
    pub ended: oneshot::Receiver<CallError>,
}

/// Handles calls of other metad nodes. Payloads are opaque here.
#[async_trait]
pub trait RaftTransport: Send + Sync + 'static {
    /// Handles a call. `from` is the id in the peer's certificate. The error text is sent to the peer. A
    /// [beat](crate::raft::RaftPeer::beat) arrives as [`RaftRpc::Append`] with an empty payload, and its result is
    /// dropped.
    async fn handle(&self, from: MetadId, rpc: RaftRpc, payload: Bytes) -> Result<Bytes, String>;
}

/// Why a server stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// TLS could not be configured with the identity.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// HTTP/2 or the listener failed.
    #[error("the server failed: {0}")]
    Transport(#[from] tonic::transport::Error),
}

/// Serves until `shutdown`. Open calls then have a short time to finish. New connections use the newest certificate of
/// `identity`. A connection is closed when the client's certificate expires.
pub async fn serve(
    listener: TcpListener,
    identity: impl Into<LiveIdentity>,
    service: Arc<dyn MetadService>,
    raft: Arc<dyn RaftTransport>,
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    serve_all(vec![listener], identity.into(), (service, raft), shutdown).await
}

/// [`serve`] for several listeners, which share the limits.
#[doc(hidden)]
pub async fn serve_all(
    listeners: Vec<TcpListener>,
    identity: LiveIdentity,
    handlers: (Arc<dyn MetadService>, Arc<dyn RaftTransport>),
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    serve_within(
        ConnectionSlots::default(),
        listeners,
        identity,
        handlers,
        shutdown,
    )
    .await
}

/// [`serve_all`] with other limits.
pub(crate) async fn serve_within(
    slots: ConnectionSlots,
    listeners: Vec<TcpListener>,
    identity: LiveIdentity,
    (service, raft): (Arc<dyn MetadService>, Arc<dyn RaftTransport>),
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    let config = tls::grpc_server_config(&identity, ClientAuth::Optional)?;
    let kill = CancellationToken::new();
    // Closes all connections when this future ends or is dropped.
    let _kill_at_end = kill.clone().drop_guard();
    let grpc = Arc::new(GrpcService {
        own: identity.peer().clone(),
        service,
        raft,
        shutdown: shutdown.clone(),
    });
    serve_connections(incoming(listeners, config, slots, kill), grpc, shutdown).await
}

/// Works like [`serve`] on connections that are authenticated already. Simulations use it, because they have no TLS.
pub async fn serve_known(
    connections: impl futures::Stream<Item = (Box<dyn ByteStream>, Option<PeerIdentity>)> + Send + Unpin,
    own: PeerIdentity,
    service: Arc<dyn MetadService>,
    raft: Arc<dyn RaftTransport>,
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    let kill = CancellationToken::new();
    let _kill_at_end = kill.clone().drop_guard();
    let grpc = Arc::new(GrpcService {
        own,
        service,
        raft,
        shutdown: shutdown.clone(),
    });
    let incoming = connections.map(move |(stream, peer)| Ok(authenticated(stream, peer, &kill)));
    serve_connections(incoming, grpc, shutdown).await
}

async fn serve_connections(
    incoming: impl futures::Stream<Item = io::Result<AcceptedConnection>> + Send,
    grpc: Arc<GrpcService>,
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    let join = JoinServer::from_arc(grpc.clone()).max_decoding_message_size(JOIN_BYTES_MAX);
    let metad = MetadServer::from_arc(grpc.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let raft = RaftServer::from_arc(grpc)
        .max_decoding_message_size(RAFT_FRAME_BYTES_MAX)
        .max_encoding_message_size(RAFT_FRAME_BYTES_MAX);
    let serving = Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .trace_fn(call_span)
        .layer(MeterRequests)
        .add_service(InterceptedService::new(join, check_version))
        .add_service(InterceptedService::new(metad, check_member))
        .add_service(InterceptedService::new(raft, check_metad))
        .serve_with_incoming_shutdown(incoming, shutdown.clone().cancelled_owned());
    tokio::select! {
        ended = serving => Ok(ended?),
        () = async {
            shutdown.cancelled().await;
            sleep(SHUTDOWN_GRACE).await;
        } => Ok(()),
    }
}
