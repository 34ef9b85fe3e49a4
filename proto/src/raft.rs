//! Calls between metad nodes. Payloads are opaque messages of the Raft library.

use crate::call_stream::{CallStream, NumberedReply};
use crate::channel::{ConnectError, VersionedChannel, error_chain, versioned};
use crate::connector::{Connection, Connector};
use crate::dial::{Dial, TlsDial};
use crate::identity::LiveIdentity;
use crate::round_trip::RoundTrip;
use crate::tls::TlsError;
use crate::wire::pb::raft_client::RaftClient;
use crate::wire::pb::raft_reply::Kind;
use crate::wire::pb::{RaftAnswer, RaftCall, RaftMessage, RaftReply};
use crate::wire::{Wire, error_of};
use bytes::Bytes;
use futures::FutureExt as _;
use qsfs_zstor::id::MetadId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::transport::Channel;

/// Maximum size in bytes of the payload of a call or reply.
pub const RAFT_MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of calls that are handled at the same time from one peer's stream. Further ones are not read yet.
pub(crate) const RAFT_CALLS_IN_FLIGHT_MAX: usize = 64;
/// Maximum size of an encoded message: the payload and its envelope.
pub(crate) const RAFT_FRAME_BYTES_MAX: usize = RAFT_MESSAGE_BYTES_MAX + 4_096;
/// A call whose payload is at most this large is used to measure the round trip.
const SMALL_PAYLOAD_BYTES: usize = 1 << 10;
/// How long the reply to a small call is still awaited after its deadline, to learn whether the link has become slow.
const LATE_REPLY_MAX: Duration = Duration::from_secs(5);

/// Kind of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RaftRpc {
    /// Append log entries.
    Append,
    /// Request a vote.
    Vote,
    /// Transfer a part of a snapshot.
    Snapshot,
    /// Ask the leader for its commit index, confirmed by a majority.
    ReadIndex,
    /// Start an election now, because the leader transfers its role.
    Elect,
    /// Ask whether the peer would grant a vote.
    PreVote,
    /// Ask how far the log and the state of the peer reach.
    Position,
}

/// Why a call to a peer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RaftCallError {
    /// There is no connection, or it broke. The request may have arrived.
    #[error("metad {target} at {address} is unreachable: {reason}")]
    Unreachable {
        /// Raft id of the peer that was called.
        target: MetadId,
        /// Address of the peer, as `host:port`.
        address: String,
        /// Why the connection failed.
        reason: String,
    },
    /// There was no reply in time. The request may have arrived.
    #[error("metad {target} at {address} did not reply within {deadline:?}")]
    Timeout {
        /// Raft id of the peer that was called.
        target: MetadId,
        /// Address of the peer, as `host:port`.
        address: String,
        /// Deadline of the call.
        deadline: Duration,
    },
    /// The peer replied with an error.
    #[error("metad {target} at {address} refused: {reason}")]
    Refused {
        /// Raft id of the peer that was called.
        target: MetadId,
        /// Address of the peer, as `host:port`.
        address: String,
        /// Error text of the peer.
        reason: String,
    },
}

/// Client for one peer. Clones are cheap. It connects at the first call, and again after the connection breaks.
#[derive(Clone)]
pub struct RaftPeer {
    target: MetadId,
    address: String,
    connector: Arc<Connector<RaftStub, ConnectError>>,
}

/// The calls of one connection. Clones share its stream.
#[derive(Clone)]
struct RaftStub {
    client: RaftClient<VersionedChannel>,
    /// `None` when the peer is of an older version without this stream.
    calls: Arc<OnceCell<Option<CallStream<RaftCall, RaftAnswer>>>>,
}

impl NumberedReply for RaftAnswer {
    type Reply = RaftReply;

    fn open(self) -> (u64, Option<RaftReply>) {
        (self.call, self.reply)
    }
}

impl RaftStub {
    async fn greet(channel: Channel) -> Result<Self, ConnectError> {
        let stub = Self {
            client: RaftClient::new(versioned(channel))
                .max_decoding_message_size(RAFT_FRAME_BYTES_MAX)
                .max_encoding_message_size(RAFT_FRAME_BYTES_MAX),
            calls: Arc::default(),
        };
        // The first call meets the same error and reports it.
        drop(stub.stream().await);
        Ok(stub)
    }

    async fn stream(&self) -> Result<Option<&CallStream<RaftCall, RaftAnswer>>, Status> {
        let mut client = self.client.clone();
        let calls = self.calls.get_or_try_init(|| {
            CallStream::open(RAFT_CALLS_IN_FLIGHT_MAX, async move |calls| {
                client.calls(calls).await
            })
        });
        Ok(calls.await?.as_ref())
    }

    async fn call(mut self, message: RaftMessage, on_stream: bool) -> Result<RaftReply, Status> {
        if on_stream && let Some(calls) = self.stream().await? {
            let message = Some(message);
            return calls.call(|call| RaftCall { call, message }).await;
        }
        Ok(self.client.call(message).await?.into_inner())
    }
}

impl RaftPeer {
    /// Creates a client. The peer checks `target`, so that another node at the same address is not mistaken for it.
    pub fn new(
        target: MetadId,
        address: &str,
        identity: impl Into<LiveIdentity>,
    ) -> Result<Self, TlsError> {
        Ok(Self::over(target, address, TlsDial::of(identity.into())?))
    }

    /// [`Self::new`] over connections that `dial` opens.
    pub fn over(target: MetadId, address: &str, dial: Arc<dyn Dial>) -> Self {
        Self {
            target,
            address: address.to_owned(),
            connector: Arc::new(Connector::new(address, dial, |channel| {
                RaftStub::greet(channel).boxed()
            })),
        }
    }

    /// The measured round trip to the peer.
    pub fn round_trip(&self) -> &RoundTrip {
        &self.connector.round_trip
    }

    /// Sends a beat: an empty frame that says that this node runs, and that gets no reply. Only a peer that has
    /// announced that it knows beats may get one. Returns false if there is no open connection for it.
    pub fn beat(&self) -> bool {
        self.connector.current().is_some_and(|open| {
            let calls = open.stub.calls.get().and_then(Option::as_ref);
            calls.is_some_and(|calls| calls.send(RaftCall::default()))
        })
    }

    /// Sends a request and waits for the reply. `deadline` applies to a fast network: it is prolonged by the
    /// [allowance](crate::round_trip) of the link, and while a large message moves. The frequent calls are sent in
    /// order over one stream, everything else as separate calls.
    pub async fn call(
        &self,
        rpc: RaftRpc,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RaftCallError> {
        let until = Instant::now() + deadline;
        let connected = self.connector.connect(None, deadline).await;
        let open = connected
            .ok_or_else(|| self.late(deadline))?
            .map_err(|error| self.unreachable(error.to_string()))?;
        let is_sample = payload.len() <= SMALL_PAYLOAD_BYTES && rpc != RaftRpc::Snapshot;
        let message = RaftMessage {
            target: self.target.to_wire(),
            rpc: rpc.to_wire(),
            payload,
        };
        let on_stream = matches!(rpc, RaftRpc::Append | RaftRpc::ReadIndex);
        let sent = Instant::now();
        let round_trip = open.round_trip.clone();
        let calling = open.stub.clone().call(message, on_stream);
        let mut calling = Box::pin(calling.inspect(move |reply| {
            let kind = reply.as_ref().ok().and_then(|reply| reply.kind.as_ref());
            if is_sample && matches!(kind, Some(Kind::Payload(_))) {
                round_trip.record(sent.elapsed());
            }
        }));
        let Some(reply) = open.wait(until, &mut calling).await else {
            // The connection may be dead, or the link slower than was known.
            self.connector.replace(&open, deadline);
            if is_sample {
                tokio::spawn(timeout(LATE_REPLY_MAX, calling));
            }
            return Err(self.late(deadline));
        };
        self.payload_of(reply, &open)
    }

    fn payload_of(
        &self,
        reply: Result<RaftReply, Status>,
        open: &Connection<RaftStub>,
    ) -> Result<Bytes, RaftCallError> {
        match reply.map(|reply| reply.kind) {
            Ok(Some(Kind::Payload(reply))) => Ok(reply),
            Ok(Some(Kind::Error(reason))) => Err(self.refused(reason)),
            Ok(None) => Err(self.refused("an empty reply".into())),
            Err(status) => match error_of(&status) {
                Some(error) => Err(self.refused(error.to_string())),
                None => {
                    self.connector.forget(open);
                    Err(self.unreachable(error_chain(&status)))
                }
            },
        }
    }

    fn unreachable(&self, reason: String) -> RaftCallError {
        RaftCallError::Unreachable {
            target: self.target,
            address: self.address.clone(),
            reason,
        }
    }

    fn late(&self, deadline: Duration) -> RaftCallError {
        RaftCallError::Timeout {
            target: self.target,
            address: self.address.clone(),
            deadline,
        }
    }

    fn refused(&self, reason: String) -> RaftCallError {
        RaftCallError::Refused {
            target: self.target,
            address: self.address.clone(),
            reason,
        }
    }
}
