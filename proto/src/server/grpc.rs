//! The gRPC services: they parse requests, check authorization, call the [`MetadService`], and encode the answers.

use super::accept::ConnectedPeer;
use super::authorization::{permit_mutation, permit_query, permit_session, permit_watch};
use super::limits::{CallAccount, ConnectionLimits, REPORT_BYTES_MAX};
use super::{
    CallError, Consistency, MetadService, RaftTransport, SESSION_QUEUE_MAX, check_in, watch,
};
use crate::api::{AgentReport, MetadError, Mutation, Role};
use crate::client::{MUTATIONS_IN_FLIGHT_MAX, PAGE_MAX, RECORDS_MAX};
use crate::identity::PeerIdentity;
use crate::query::Query;
use crate::raft::{RAFT_CALLS_IN_FLIGHT_MAX, RaftRpc};
use crate::repeats::LastReport;
use crate::wire::{PROTOCOL_KEY, Wire, WireError, check_protocol, failure_of, pb, status_of};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use prost::Message as _;
use qsfs_zstor::id::{AgentId, MetadId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::{Instrument, Span, debug, debug_span, warn};

/// Time in which an agent has to send its id after it opened a session.
const SESSION_OPEN_DEADLINE: Duration = Duration::from_secs(10);

pub(super) struct GrpcService {
    pub(super) own: PeerIdentity,
    pub(super) service: Arc<dyn MetadService>,
    pub(super) raft: Arc<dyn RaftTransport>,
    /// Ends streams, which could otherwise stay open after shutdown.
    pub(super) shutdown: CancellationToken,
}

fn refuse(error: MetadError) -> Status {
    status_of(&error.into())
}

fn invalid(error: impl std::fmt::Display) -> Status {
    refuse(MetadError::Invalid(error.to_string()))
}

/// The span in which a call is handled. The messages of its streams and its tasks are handled in it too.
pub(super) fn call_span(request: &http::Request<()>) -> Span {
    debug_span!(
        "call",
        method = request.uri().path(),
        peer = request
            .extensions()
            .get::<ConnectedPeer>()
            .and_then(|connected| connected.peer.as_ref())
            .map(tracing::field::display),
    )
}

/// Refuses clients with an incompatible protocol version, before the body of the request is read.
pub(super) fn check_version(request: Request<()>) -> Result<Request<()>, Status> {
    let version = request.metadata().get(PROTOCOL_KEY);
    check_protocol(version.and_then(|version| version.to_str().ok())).map_err(invalid)?;
    Ok(request)
}

/// Refuses clients without a certificate.
pub(super) fn check_member(request: Request<()>) -> Result<Request<()>, Status> {
    let request = check_version(request)?;
    caller(request.extensions())?;
    Ok(request)
}

/// Refuses clients that are no metad nodes.
pub(super) fn check_metad(request: Request<()>) -> Result<Request<()>, Status> {
    let request = check_version(request)?;
    let peer = caller(request.extensions())?;
    if peer.role == Role::Metad {
        Ok(request)
    } else {
        let text = format!(
            "a certificate of role {} is not that of a metad node",
            peer.role
        );
        Err(refuse(MetadError::Denied(text)))
    }
}

fn caller(extensions: &tonic::Extensions) -> Result<PeerIdentity, Status> {
    match extensions.get::<ConnectedPeer>() {
        Some(ConnectedPeer {
            excess: Some(excess),
            ..
        }) => Err(refuse(MetadError::Busy(excess.to_string()))),
        Some(ConnectedPeer {
            peer: Some(peer), ..
        }) => Ok(peer.clone()),
        Some(ConnectedPeer { peer: None, .. }) | None => Err(refuse(MetadError::Denied(
            "no client certificate; join the cluster first".into(),
        ))),
    }
}

fn connection_of(extensions: &tonic::Extensions) -> Result<ConnectedPeer, Status> {
    let connection = extensions.get::<ConnectedPeer>().cloned();
    connection.ok_or_else(|| Status::internal("the request has no connection"))
}

fn client_name(extensions: &tonic::Extensions) -> Option<Arc<str>> {
    extensions.get::<ConnectedPeer>()?.name.clone()
}

/// Refuses a fenced client or agent. This is checked for every message: a connection may be older than the fence.
fn check_fence(service: &dyn MetadService, name: Option<&str>) -> Result<(), CallError> {
    let named = service.directory().zip(name);
    named.map_or(Ok(()), |(directory, name)| directory.check(name))
}

/// Returns [`check_fence`] for the caller, for the messages of a stream.
fn fence_check(
    service: &Arc<dyn MetadService>,
    extensions: &tonic::Extensions,
) -> impl Fn() -> Result<(), Status> + Clone + use<> {
    let service = Arc::clone(service);
    let name = client_name(extensions);
    move || check_fence(&*service, name.as_deref()).map_err(|error| status_of(&error))
}

fn limits_of(extensions: &tonic::Extensions) -> Option<Arc<ConnectionLimits>> {
    extensions.get::<ConnectedPeer>()?.limits.clone()
}

/// Memory accounted for one message of a stream. Dropping it releases the memory.
struct StreamMessage {
    account: Option<Arc<CallAccount>>,
    bytes: usize,
}

impl StreamMessage {
    fn of(account: Option<Arc<CallAccount>>, message: &impl prost::Message) -> Self {
        Self {
            account,
            bytes: message.encoded_len(),
        }
    }
}

impl Drop for StreamMessage {
    fn drop(&mut self) {
        if let Some(account) = &self.account {
            account.release_message(self.bytes);
        }
    }
}

#[tonic::async_trait]
impl pb::join_server::Join for GrpcService {
    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinGrant>, Status> {
        let request = Wire::from_wire(request.into_inner()).map_err(invalid)?;
        let grant = self
            .service
            .join(request)
            .await
            .map_err(|error| status_of(&error))?;
        Ok(Response::new(grant.to_wire()))
    }

    async fn preview(
        &self,
        request: Request<pb::PreviewRequest>,
    ) -> Result<Response<pb::JoinPreview>, Status> {
        let request = Wire::from_wire(request.into_inner()).map_err(invalid)?;
        let preview = self.service.preview(request).await;
        let preview = preview.map_err(|error| status_of(&error))?;
        Ok(Response::new(preview.to_wire()))
    }
}

fn peer_id(extensions: &tonic::Extensions) -> Result<MetadId, Status> {
    let peer = caller(extensions)?;
    peer.metad_id()
        .ok_or_else(|| invalid("the certificate has no metad id"))
}

/// Handles a call of another metad node.
async fn handle_raft_message(
    own: &PeerIdentity,
    raft: &dyn RaftTransport,
    from: MetadId,
    message: pb::RaftMessage,
) -> Result<pb::RaftReply, MetadError> {
    if own.metad_id() != Some(MetadId(message.target)) {
        let text = format!("this is {own}, not metad {}", message.target);
        return Err(MetadError::Invalid(text));
    }
    let rpc = Wire::from_wire(message.rpc)
        .map_err(|error: WireError| MetadError::Invalid(error.to_string()))?;
    let kind = match raft.handle(from, rpc, message.payload).await {
        Ok(payload) => pb::raft_reply::Kind::Payload(payload),
        Err(error) => pb::raft_reply::Kind::Error(error),
    };
    Ok(pb::RaftReply { kind: Some(kind) })
}

#[tonic::async_trait]
impl pb::raft_server::Raft for GrpcService {
    type CallsStream = BoxStream<'static, Result<pb::RaftAnswer, Status>>;

    async fn call(
        &self,
        request: Request<pb::RaftMessage>,
    ) -> Result<Response<pb::RaftReply>, Status> {
        let from = peer_id(request.extensions())?;
        let reply = handle_raft_message(&self.own, &*self.raft, from, request.into_inner()).await;
        Ok(Response::new(reply.map_err(refuse)?))
    }

    async fn calls(
        &self,
        request: Request<Streaming<pb::RaftCall>>,
    ) -> Result<Response<Self::CallsStream>, Status> {
        let from = peer_id(request.extensions())?;
        let own = Arc::new(self.own.clone());
        let raft = self.raft.clone();
        let span = Span::current();
        let calls = request
            .into_inner()
            .take_until(self.shutdown.clone().cancelled_owned());
        let answers = calls.map(move |call| {
            let own = own.clone();
            let raft = raft.clone();
            async move {
                let pb::RaftCall { call, message } = call?;
                let Some(message) = message else {
                    // A beat gets no answer.
                    drop(raft.handle(from, RaftRpc::Append, Bytes::new()).await);
                    return Ok(None);
                };
                let reply = handle_raft_message(&own, &*raft, from, message).await;
                let reply = reply.unwrap_or_else(|error| pb::RaftReply {
                    kind: Some(pb::raft_reply::Kind::Error(error.to_string())),
                });
                Ok::<_, Status>(Some(pb::RaftAnswer {
                    call,
                    reply: Some(reply),
                }))
            }
            .instrument(span.clone())
        });
        let answers = answers.buffer_unordered(RAFT_CALLS_IN_FLIGHT_MAX);
        let answers = answers.try_filter_map(|answer| std::future::ready(Ok(answer)));
        Ok(Response::new(answers.boxed()))
    }
}

#[tonic::async_trait]
impl pb::metad_server::Metad for GrpcService {
    type AgentSessionStream = BoxStream<'static, Result<pb::AgentOrder, Status>>;
    type MutationsStream = BoxStream<'static, Result<pb::MutateReply, Status>>;
    type WatchStream = BoxStream<'static, Result<pb::WatchEvent, Status>>;

    async fn hello(
        &self,
        request: Request<pb::HelloRequest>,
    ) -> Result<Response<pb::HelloReply>, Status> {
        if let Some(ConnectedPeer {
            peer: Some(peer),
            expires_ms: Some(expires_ms),
            ..
        }) = request.extensions().get()
        {
            self.service.heard_certificate(peer, *expires_ms);
        }
        Ok(Response::new(pb::HelloReply {
            cluster: self.own.cluster.to_wire(),
            metad: self.own.metad_id().map_or(0, |id| id.0),
            began_anew: self.service.began_anew(),
            knows_repeats: true,
        }))
    }

    async fn mutate(
        &self,
        request: Request<pb::MutateRequest>,
    ) -> Result<Response<pb::Applied>, Status> {
        let peer = caller(request.extensions())?;
        let name = client_name(request.extensions());
        let applied = mutate(&*self.service, &peer, name.as_deref(), request.into_inner())
            .await
            .map_err(|error| status_of(&error))?;
        Ok(Response::new(applied))
    }

    async fn mutations(
        &self,
        request: Request<Streaming<pb::MutateCall>>,
    ) -> Result<Response<Self::MutationsStream>, Status> {
        let peer = Arc::new(caller(request.extensions())?);
        let connection = Arc::new(connection_of(request.extensions())?);
        let limits = limits_of(request.extensions());
        let slot = limits.map(|limits| limits.mutation_stream()).transpose()?;
        let slot = Arc::new(slot);
        let account = request.extensions().get::<Arc<CallAccount>>().cloned();
        let service = self.service.clone();
        let span = Span::current();
        let calls = request
            .into_inner()
            .take_until(self.shutdown.clone().cancelled_owned());
        let replies = calls.map(move |call| {
            let peer = peer.clone();
            let connection = connection.clone();
            let service = service.clone();
            let account = account.clone();
            let slot = slot.clone();
            async move {
                let _slot = slot;
                let call = call?;
                let _bytes = StreamMessage::of(account, &call);
                let pb::MutateCall { call, request } = call;
                let request = pb::MutateRequest::decode(request);
                let is_renewal = request.as_ref().is_ok_and(is_renewal);
                let name = connection.name.as_deref();
                let ended = match request {
                    Ok(request) => mutate(&*service, &peer, name, request).await,
                    Err(error) => Err(MetadError::Invalid(error.to_string()).into()),
                };
                let log_index = (is_renewal && ended.is_ok())
                    .then(|| check_in::answer(&*service, &connection))
                    .flatten();
                let kind = match ended {
                    Ok(applied) => pb::mutate_reply::Kind::Applied(applied),
                    Err(error) => pb::mutate_reply::Kind::Failure(failure_of(&error)),
                };
                Ok(pb::MutateReply {
                    call,
                    kind: Some(kind),
                    log_index,
                })
            }
            .instrument(span.clone())
        });
        let replies = replies.buffer_unordered(MUTATIONS_IN_FLIGHT_MAX);
        Ok(Response::new(replies.boxed()))
    }

    async fn ask(
        &self,
        request: Request<pb::AskRequest>,
    ) -> Result<Response<pb::AskReply>, Status> {
        let peer = caller(request.extensions())?;
        if let Some(account) = request.extensions().get::<Arc<CallAccount>>() {
            account.acquire_read_slot().await;
        }
        let ConnectedPeer { name, report, .. } = connection_of(request.extensions())?;
        let message = request.into_inner();
        let query: Query = Wire::from_wire(message.query).map_err(invalid)?;
        check_query_size(&query).map_err(invalid)?;
        permit_query(&peer, &query).map_err(refuse)?;
        // A node that lags behind may not know yet that the caller was removed.
        let consistency = if message.stale && !matches!(query, Query::RenewCertificate(_)) {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        let _timer = qsfs_metrics::requests("metad", query.operation()).start_timer();
        let reported = match &query {
            Query::Report(reported) => Some(reported.clone()),
            _ => None,
        };
        let answering = async {
            let fresh = match (&query, consistency) {
                (Query::Report(_), Consistency::Linearizable) => {
                    self.service.report_barrier().await?
                }
                _ => self.service.barrier(consistency).await?,
            };
            check_fence(&*self.service, name.as_deref())?;
            if let Some((directory, name)) = self.service.directory().zip(name.as_deref()) {
                directory.seen(&peer, name);
            }
            Ok((
                fresh,
                self.answer(&peer, name.as_deref(), query, message.resumes)
                    .await?,
            ))
        };
        let answered = match reported {
            Some(reported) => report.keep(*reported, Box::pin(answering)).await,
            None => answering.await,
        };
        let (fresh, answer) = answered.map_err(|error| status_of(&error))?;
        let members = message.members_digest.and_then(|known| {
            let members = self.service.member_addresses();
            (crate::addresses::digest(&members) != known).then_some(members)
        });
        Ok(Response::new(pb::AskReply {
            members: members.unwrap_or_default(),
            applied: fresh.applied,
            answer: answer.to_wire(),
            age_ms: fresh.age_ms,
            time_ms: self.service.agreed_time_ms(),
            sole_time: self.service.sole_time().to_wire(),
        }))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let peer = caller(request.extensions())?;
        let check = fence_check(&self.service, request.extensions());
        check()?;
        let request = Wire::from_wire(request.into_inner()).map_err(invalid)?;
        let request = permit_watch(&peer, request).map_err(refuse)?;
        let watch = self
            .service
            .watch(&peer, request)
            .await
            .map_err(|error| status_of(&error))?;
        let events = watch::stream(peer, watch).map(move |event| check().and(event));
        Ok(Response::new(events.boxed()))
    }

    async fn agent_session(
        &self,
        request: Request<Streaming<pb::SessionFrame>>,
    ) -> Result<Response<Self::AgentSessionStream>, Status> {
        let peer = caller(request.extensions())?;
        permit_session(&peer).map_err(refuse)?;
        let check = fence_check(&self.service, request.extensions());
        check()?;
        let limits = limits_of(request.extensions());
        let slot = limits.map(|limits| limits.session()).transpose()?;
        let account = request.extensions().get::<Arc<CallAccount>>().cloned();
        let connection = connection_of(request.extensions())?;
        let mut frames = request.into_inner();
        let first = timeout(SESSION_OPEN_DEADLINE, frames.message())
            .await
            .map_err(|_| invalid("the first frame of the session is missing"))??;
        let Some(pb::session_frame::Kind::Open(agent)) = first.and_then(|frame| frame.kind) else {
            return Err(invalid(
                "the first frame of a session must contain the id of the agent",
            ));
        };
        let (reports, receiver) = mpsc::channel(SESSION_QUEUE_MAX);
        // Stops reading reports when the stream of orders ends, or was never opened.
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let (checked_in, check_ins) = mpsc::channel(1);
        let forwarding = forward_reports(frames, reports, checked_in, account, check.clone());
        tokio::spawn(ended.run_until_cancelled_owned(forwarding.in_current_span()));
        let orders = self
            .service
            .agent_session(&peer, AgentId(agent), receiver)
            .await
            .map_err(|error| status_of(&error))?;
        let orders = ReceiverStream::new(orders).map(|order| order.to_wire());
        let orders = check_in::with_answers(orders, check_ins, self.service.clone(), connection);
        let orders = orders.map(move |order| {
            let _held = (&guard, &slot);
            check().map(|()| order)
        });
        Ok(Response::new(orders.boxed()))
    }
}

/// Forwards reports to the service. Ends when the agent disconnects, sends an invalid report or is fenced, or when the
/// service closes the session.
async fn forward_reports(
    mut frames: Streaming<pb::SessionFrame>,
    reports: mpsc::Sender<AgentReport>,
    checked_in: mpsc::Sender<()>,
    account: Option<Arc<CallAccount>>,
    check_fence: impl Fn() -> Result<(), Status>,
) {
    let mut last = LastReport::default();
    loop {
        let frame = tokio::select! {
            frame = frames.message() => frame,
            () = reports.closed() => return,
        };
        let report = match frame {
            Ok(Some(frame)) => frame,
            Ok(None) => return,
            Err(error) => {
                debug!(%error, "the connection of an agent session broke");
                return;
            }
        };
        if check_fence().is_err() {
            debug!("agent session ended: the agent is fenced");
            return;
        }
        let counted = StreamMessage::of(account.clone(), &report);
        if counted.bytes > REPORT_BYTES_MAX {
            warn!(
                bytes = counted.bytes,
                bytes_max = REPORT_BYTES_MAX,
                "agent session ended: a report is too long"
            );
            return;
        }
        if report.checks_in {
            // If a check-in is waiting already, its answer serves both.
            let _ = checked_in.try_send(());
        }
        let parsed = match last.expand(report) {
            Some(report) => AgentReport::from_wire(report),
            None => Err(WireError::new("the frame contains no report")),
        };
        match parsed {
            Ok(report) => {
                if reports.send(report).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                debug!(%error, "agent session ended: a report is invalid");
                return;
            }
        }
    }
}

fn is_renewal(request: &pb::MutateRequest) -> bool {
    let kind = request.mutation.as_ref().and_then(|it| it.kind.as_ref());
    matches!(kind, Some(pb::mutation::Kind::RenewLease(_)))
}

async fn mutate(
    service: &dyn MetadService,
    peer: &PeerIdentity,
    name: Option<&str>,
    message: pb::MutateRequest,
) -> Result<pb::Applied, CallError> {
    let invalid = |error: WireError| CallError::from(MetadError::Invalid(error.to_string()));
    let id = Wire::from_wire(message.id).map_err(invalid)?;
    let mutation: Mutation = Wire::from_wire(message.mutation).map_err(invalid)?;
    check_mutation_size(&mutation).map_err(invalid)?;
    permit_mutation(peer, &mutation)?;
    check_fence(service, name)?;
    if let (Mutation::FenceClients { names }, Some(directory)) = (&mutation, service.directory()) {
        directory.prepare_fence(peer, names).await?;
    }
    let name = name.unwrap_or(&peer.subject);
    let applied = service.mutate_named(peer, name, id, mutation).await?;
    Ok(applied.to_wire())
}

fn check_count(what: &str, count: usize) -> Result<(), WireError> {
    if count > RECORDS_MAX {
        let text = format!("{count} {what} in one request; the limit is {RECORDS_MAX}");
        return Err(WireError::new(text));
    }
    Ok(())
}

fn check_mutation_size(mutation: &Mutation) -> Result<(), WireError> {
    match mutation {
        Mutation::CommitDatafiles { records, .. } | Mutation::AbandonStripes { records, .. } => {
            check_count("records", records.len())
        }
        Mutation::ReleaseDatafiles { datafiles, .. } | Mutation::AcceptLoss { datafiles, .. } => {
            check_count("datafiles", datafiles.len())
        }
        Mutation::ReportShards { reports } => check_count("reports", reports.len()),
        _ => Ok(()),
    }
}

fn check_query_size(query: &Query) -> Result<(), WireError> {
    match query {
        Query::Records { datafiles, .. }
        | Query::StateRecords { datafiles, .. }
        | Query::StoredStripes { datafiles, .. } => check_count("datafiles", datafiles.len()),
        Query::ListRecords { limit, .. }
        | Query::ListStateRecords { limit, .. }
        | Query::BackendShards { limit, .. }
            if *limit == 0 || *limit > PAGE_MAX =>
        {
            Err(WireError::new(format_args!(
                "limit must be 1 to {PAGE_MAX}"
            )))
        }
        _ => Ok(()),
    }
}
