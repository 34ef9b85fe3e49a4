//! A connection to a metad node, with one stream for the mutations of all callers.
//!
//! A connection is dead when this machine has lost its address. When a NAT router has forgotten a connection, only
//! silence shows it. So a call that hears nothing first greets the node again, and then tries a new connection. If the
//! new connection is greeted while the old one is still silent, the old one is dead.

use super::retry::{AttemptError, classify};
use crate::call_stream::{CallStream, NumberedReply};
use crate::channel::{VersionedChannel, versioned};
use crate::check_in::CheckIns;
use crate::client::MUTATIONS_IN_FLIGHT_MAX;
use crate::connector::{Connection, Connector};
use crate::process::AGENT_REPORT_INTERVAL;
use crate::round_trip::sleep_until_moving;
use crate::server::MESSAGE_BYTES_MAX;
use crate::ticks::next_tick;
use crate::wire::pb::metad_client::MetadClient as Stub;
use crate::wire::pb::mutate_reply::Kind;
use crate::wire::{pb, status_with};
use bytes::Bytes;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Time for the answer to a repeated greeting on a fast network. After it, a new connection is tried.
const GREETING_PATIENCE: Duration = Duration::from_secs(1);

/// Keeps the connection to one node.
pub(super) type NodeConnector = Connector<NodeConnection, AttemptError>;

/// A connection to a node that has answered the greeting. Clones share it, with its stream of mutations.
#[derive(Clone)]
pub(super) struct NodeConnection {
    pub(super) stub: Stub<VersionedChannel>,
    /// The node's answer to the greeting, which says to which cluster the node belongs.
    pub(super) hello: pb::HelloReply,
    /// The stream of mutations. It is `None` if the node is of an older version without this stream.
    mutations: Arc<OnceCell<Option<CallStream<pb::MutateCall, pb::MutateReply>>>>,
}

impl NumberedReply for pb::MutateReply {
    /// The outcome, and the index of the log if the call was a check-in.
    type Reply = (Kind, Option<u64>);

    fn open(self) -> (u64, Option<Self::Reply>) {
        (self.call, self.kind.map(|kind| (kind, self.log_index)))
    }
}

impl NodeConnection {
    /// Greets the node. An error means that no request was sent.
    pub(super) async fn greet(channel: Channel) -> Result<Self, AttemptError> {
        let mut stub = Stub::new(versioned(channel))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let hello = stub.hello(pb::HelloRequest {}).await;
        let hello = hello.map_err(|status| match classify(&status) {
            refused @ AttemptError::Final { .. } => refused,
            AttemptError::Lost { reason, .. } => AttemptError::unsent(reason),
            _ => AttemptError::unsent("it did not answer the greeting".to_owned()),
        })?;
        Ok(Self {
            stub,
            hello: hello.into_inner(),
            mutations: Arc::default(),
        })
    }

    /// Sends an encoded `MutateRequest` and waits for its reply. The caller sets the deadline.
    pub(super) async fn mutate(
        mut self,
        request: Bytes,
        check_ins: &CheckIns,
    ) -> Result<pb::Applied, Status> {
        let mut stub = self.stub.clone();
        let mutations = self.mutations.get_or_try_init(|| {
            CallStream::open(MUTATIONS_IN_FLIGHT_MAX, async move |calls| {
                stub.mutations(calls).await
            })
        });
        let Some(mutations) = mutations.await? else {
            let request = pb::MutateRequest::decode(request)
                .map_err(|error| Status::internal(error.to_string()))?;
            return Ok(self.stub.mutate(request).await?.into_inner());
        };
        let (outcome, log_index) = mutations
            .call(|call| pb::MutateCall { call, request })
            .await?;
        if let Some(index) = log_index {
            check_ins.confirm(index);
        }
        match outcome {
            Kind::Applied(applied) => Ok(applied),
            Kind::Failure(failure) => Err(status_with(Code::Unknown, &failure)),
        }
    }
}

/// Returns when the connection `open` has proven dead; the next call then gets another connection. A connection is
/// suspected after a silence of `quiet`.
pub(super) async fn until_replaced(
    node: &NodeConnector,
    open: &Connection<NodeConnection>,
    quiet: Duration,
) {
    let address_lost = async {
        loop {
            // The checks of an agent's session share the wake-ups of its reports.
            next_tick(quiet.min(AGENT_REPORT_INTERVAL)).await;
            if open.has_lost_address() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = address_lost => node.forget(open),
        () = until_overtaken(node, open, quiet) => {}
    }
}

/// Returns when a new connection was greeted while `open` was silent. The node is greeted again whenever it has been
/// silent for `quiet` and two round trips.
async fn until_overtaken(node: &NodeConnector, open: &Connection<NodeConnection>, quiet: Duration) {
    let silent_since = |start: Instant| open.activity.silent_since().max(start);
    let mut start = Instant::now();
    loop {
        sleep_until_moving(|| silent_since(start) + quiet + open.round_trip.longest() * 2).await;
        let asked = Instant::now();
        let mut stub = open.stub.stub.clone();
        let replacing = async {
            let due = || silent_since(asked) + GREETING_PATIENCE + open.round_trip.allowance();
            loop {
                sleep_until_moving(due).await;
                let silent_before = silent_since(asked);
                match node.connect(Some(open), GREETING_PATIENCE).await {
                    Some(Ok(_)) if silent_since(asked) == silent_before => return,
                    Some(Err(_)) => sleep(GREETING_PATIENCE).await,
                    Some(Ok(_)) | None => {}
                }
            }
        };
        tokio::select! {
            biased;
            greeted = stub.hello(pb::HelloRequest {}) => if greeted.is_ok() {
                open.round_trip.record(asked.elapsed());
            },
            () = replacing => return,
        }
        start = Instant::now();
    }
}
