//! Sends many concurrent calls to a node over one stream. Each call costs one frame in each direction; replies are
//! matched by number.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Code, Response, Status, Streaming};

/// A received frame with the reply to a numbered call.
pub(crate) trait NumberedReply: Send + 'static {
    /// Content of the frame.
    type Reply: Send + 'static;

    /// The number of the call and its reply; `None` when the reply is of an unknown kind.
    fn open(self) -> (u64, Option<Self::Reply>);
}

/// A stream that sends frames `C` and receives frames `R`. Dropping it ends the stream.
pub(crate) struct CallStream<C, R: NumberedReply> {
    calls: mpsc::Sender<C>,
    waiting: Arc<Mutex<PendingReplies<R::Reply>>>,
    _ended: DropGuard,
}

/// Calls that wait for a reply.
struct PendingReplies<T> {
    /// Number of the newest call.
    newest: u64,
    /// Receivers by call number; `None` when the stream has ended.
    replies: Option<HashMap<u64, oneshot::Sender<T>>>,
}

/// Entry of a call in [`PendingReplies`]. Dropping it removes the entry, however the call ends.
struct PendingCall<'a, T> {
    waiting: &'a Mutex<PendingReplies<T>>,
    call: u64,
}

impl<T> Drop for PendingCall<'_, T> {
    fn drop(&mut self) {
        if let Some(replies) = &mut lock(self.waiting).replies {
            replies.remove(&self.call);
        }
    }
}

fn lock<T>(waiting: &Mutex<PendingReplies<T>>) -> MutexGuard<'_, PendingReplies<T>> {
    // A panic under the lock cannot leave the state inconsistent.
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

fn connection_lost() -> Status {
    Status::unavailable("the connection broke before the reply")
}

impl<C: Send + 'static, R: NumberedReply> CallStream<C, R> {
    /// Opens the stream: `begin` passes the frames to the RPC. At most `calls_max` frames wait to be sent. Returns
    /// `None` when the node does not support the RPC.
    pub(crate) async fn open<F>(
        calls_max: usize,
        begin: impl FnOnce(ReceiverStream<C>) -> F,
    ) -> Result<Option<Self>, Status>
    where
        F: Future<Output = Result<Response<Streaming<R>>, Status>>,
    {
        let (calls, receiver) = mpsc::channel(calls_max);
        let replies = match begin(ReceiverStream::new(receiver)).await {
            Ok(replies) => replies.into_inner(),
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            Err(status) => return Err(status),
        };
        let waiting = Arc::new(Mutex::new(PendingReplies {
            newest: 0,
            replies: Some(HashMap::new()),
        }));
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let delivering = Arc::clone(&waiting);
        tokio::spawn(async move {
            ended
                .run_until_cancelled(deliver(replies, &delivering))
                .await;
            // Drops the senders, so that the waiting calls fail.
            lock(&delivering).replies = None;
        });
        Ok(Some(Self {
            calls,
            waiting,
            _ended: guard,
        }))
    }

    /// Sends a frame that gets no reply. Returns false if the stream has ended or is congested.
    pub(crate) fn send(&self, frame: C) -> bool {
        lock(&self.waiting).replies.is_some() && self.calls.try_send(frame).is_ok()
    }

    /// Sends the frame that `frame` makes for the call number, and waits for the reply. The caller sets the deadline.
    pub(crate) async fn call(&self, frame: impl FnOnce(u64) -> C) -> Result<R::Reply, Status> {
        let (reply, wait) = oneshot::channel();
        let pending = {
            let mut waiting = lock(&self.waiting);
            waiting.newest += 1;
            let call = waiting.newest;
            let replies = waiting.replies.as_mut().ok_or_else(connection_lost)?;
            replies.insert(call, reply);
            PendingCall {
                waiting: &self.waiting,
                call,
            }
        };
        let frame = frame(pending.call);
        self.calls
            .send(frame)
            .await
            .map_err(|_| connection_lost())?;
        wait.await.map_err(|_| connection_lost())
    }
}

/// Passes replies to the waiting calls until the stream ends.
async fn deliver<R: NumberedReply>(
    mut replies: Streaming<R>,
    waiting: &Mutex<PendingReplies<R::Reply>>,
) {
    while let Ok(Some(frame)) = replies.message().await {
        let (call, reply) = frame.open();
        let found = match &mut lock(waiting).replies {
            Some(replies) => replies.remove(&call),
            None => return,
        };
        if let (Some(found), Some(reply)) = (found, reply) {
            // Fails when the caller has reached its deadline.
            drop(found.send(reply));
        }
    }
}
