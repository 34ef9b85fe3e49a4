//! Sends requests over one stream without waiting for earlier answers, which come in the same order.
//!
//! The connections of the redis crate do the same, but copy every value three times before they send it.

use super::answer::{LINE_END, invalid, read_answer};
use bytes::Bytes;
use parking_lot::Mutex;
use redis::Value;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::sync::{Notify, mpsc, oneshot};

/// Requests that wait to be written. Further callers wait for a place.
const QUEUED_MAX: usize = 64;
/// Size of the buffer for each direction: one TLS record. Larger values bypass it.
const BUFFER_BYTES: usize = 16 << 10;
const KEY_BYTES_MAX: u64 = 255;

/// Why a connection ended before the answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Interruption {
    /// The connection is gone, but a new one may work.
    #[error("{0}")]
    Broken(String),
    /// The server was silent for too long.
    #[error("no byte moved for {0:?}")]
    Stalled(Duration),
}

type Outcome = Result<Value, Interruption>;

/// What the watchdog needs to know about a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expectation {
    /// The size of the request.
    pub(super) bytes: usize,
    /// How long the connection may be silent.
    pub(super) patience: Duration,
}

#[derive(Debug)]
struct Caller {
    expectation: Expectation,
    outcome: oneshot::Sender<Outcome>,
}

/// The callers whose requests were at least partly written and are not answered yet, oldest first.
#[derive(Debug, Default)]
pub(super) struct Unanswered {
    callers: Mutex<VecDeque<Caller>>,
    added: Notify,
}

impl Unanswered {
    pub(super) fn oldest(&self) -> Option<Expectation> {
        self.callers.lock().front().map(|caller| caller.expectation)
    }

    pub(super) async fn until_some(&self) {
        while self.oldest().is_none() {
            self.added.notified().await;
        }
    }
}

/// An encoded request. Clones share its bytes.
#[derive(Clone)]
pub(super) struct Request {
    /// Everything before the bytes of the last argument.
    head: Bytes,
    last: Bytes,
}

impl Request {
    /// Encodes a request whose last argument is `last`, without copying that argument.
    pub(super) fn with_last(arguments: &[&[u8]], last: Bytes) -> Self {
        let mut head = format!("*{}\r\n", arguments.len() + 1).into_bytes();
        for argument in arguments {
            head.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
            head.extend_from_slice(argument);
            head.extend_from_slice(LINE_END);
        }
        head.extend_from_slice(format!("${}\r\n", last.len()).as_bytes());
        let head = head.into();
        Self { head, last }
    }

    pub(super) fn new(arguments: &[&[u8]]) -> Self {
        match arguments {
            [before @ .., last] => Self::with_last(before, Bytes::copy_from_slice(last)),
            // An empty request is sent with an empty command name, which the server refuses as unknown.
            [] => Self::with_last(&[], Bytes::new()),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.head.len() + self.last.len()
    }

    /// The size of the last argument, unless it is as small as a key. Only values count for a rate limit.
    pub(super) fn value_bytes(&self) -> u64 {
        let bytes = self.last.len() as u64;
        if bytes > KEY_BYTES_MAX { bytes } else { 0 }
    }
}

/// The handle through which callers send requests. Clones send over the same stream.
#[derive(Debug, Clone)]
pub(super) struct Pipeline(mpsc::Sender<(Request, Caller)>);

/// The other end of a [`Pipeline`], which reads and writes the stream.
pub(super) struct Driver(mpsc::Receiver<(Request, Caller)>);

impl Pipeline {
    pub(super) fn new() -> (Self, Driver) {
        let (sender, queue) = mpsc::channel(QUEUED_MAX);
        (Self(sender), Driver(queue))
    }

    /// Sends a request and waits for its answer. If the caller gives up, a request that was begun is still written
    /// completely, and its answer is dropped.
    pub(super) async fn send(&self, request: Request, patience: Duration) -> Outcome {
        let (outcome, answer) = oneshot::channel();
        let bytes = request.bytes();
        let caller = Caller {
            expectation: Expectation { bytes, patience },
            outcome,
        };
        // A failure drops `caller`, which is noticed below.
        let _ = self.0.send((request, caller)).await;
        let closed = |_| Err(Interruption::Broken("the connection is closed".to_owned()));
        answer.await.unwrap_or_else(closed)
    }
}

impl Driver {
    /// Runs until the connection ends or `watchdog` returns. The callers that still wait then get the reason.
    pub(super) async fn run(
        mut self,
        stream: impl AsyncRead + AsyncWrite,
        unanswered: &Unanswered,
        watchdog: impl Future<Output = Interruption>,
    ) {
        let (read, write) = tokio::io::split(stream);
        let broken = |ended: io::Result<()>| Some(Interruption::Broken(ended.err()?.to_string()));
        let interruption = tokio::select! {
            // Poll the reader first, because the server may have said why it closes the connection.
            biased;
            ended = deliver_answers(read, unanswered) => broken(ended),
            ended = write_requests(write, &mut self.0, unanswered) => broken(ended),
            interruption = watchdog => Some(interruption),
        };
        let Some(interruption) = interruption else {
            return;
        };
        self.0.close();
        let begun = std::mem::take(&mut *unanswered.callers.lock());
        let queued = std::iter::from_fn(|| Some(self.0.try_recv().ok()?.1));
        for caller in begun.into_iter().chain(queued) {
            let _ = caller.outcome.send(Err(interruption.clone()));
        }
    }
}

async fn write_requests(
    stream: impl AsyncWrite + Unpin,
    queue: &mut mpsc::Receiver<(Request, Caller)>,
    unanswered: &Unanswered,
) -> io::Result<()> {
    let mut stream = BufWriter::with_capacity(BUFFER_BYTES, stream);
    while let Some((request, caller)) = queue.recv().await {
        if !caller.outcome.is_closed() {
            unanswered.callers.lock().push_back(caller);
            unanswered.added.notify_one();
            for part in [&request.head, &request.last, LINE_END] {
                stream.write_all(part).await?;
            }
        }
        if queue.is_empty() {
            stream.flush().await?;
        }
    }
    Ok(())
}

async fn deliver_answers(
    stream: impl AsyncRead + Unpin,
    unanswered: &Unanswered,
) -> io::Result<()> {
    let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
    loop {
        let answer = read_answer(&mut stream).await?;
        let caller = unanswered.callers.lock().pop_front();
        let caller = caller.ok_or_else(|| invalid("the server answered without a request"))?;
        let _ = caller.outcome.send(Ok(answer));
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::{Driver, Duration, Pipeline, Request, Unanswered, Value};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    async fn drive(driver: Driver, stream: DuplexStream) {
        let unanswered = Unanswered::default();
        driver
            .run(stream, &unanswered, std::future::pending())
            .await;
    }

    #[tokio::test]
    async fn a_caller_that_gives_up_does_not_disturb_the_next_one() {
        let (client, mut server) = duplex(8);
        let (pipeline, driver) = Pipeline::new();
        tokio::spawn(drive(driver, client));
        tokio::select! {
            answer = pipeline.send(Request::new(&[b"SET", b"", b"a value"]), Duration::MAX) => panic!("{answer:?}"),
            first = server.read_u8() => assert_eq!(first.unwrap(), b'*'),
        }
        let serve = async {
            let expected = b"3\r\n$3\r\nSET\r\n$0\r\n\r\n$7\r\na value\r\n*1\r\n$4\r\nPING\r\n";
            let mut rest = vec![0; expected.len()];
            server.read_exact(&mut rest).await.unwrap();
            assert_eq!(rest, expected);
            server.write_all(b":1\r\n:2\r\n").await.unwrap();
        };
        let (answer, ()) = tokio::join!(
            pipeline.send(Request::new(&[b"PING"]), Duration::MAX),
            serve
        );
        assert_eq!(answer, Ok(Value::Int(2)));
    }

    #[tokio::test]
    async fn an_answer_without_a_request_ends_the_connection() {
        let (client, mut server) = duplex(8);
        let (pipeline, driver) = Pipeline::new();
        server.write_all(b"+OK\r\n").await.unwrap();
        drive(driver, client).await;
        assert!(
            pipeline
                .send(Request::new(&[b"PING"]), Duration::MAX)
                .await
                .is_err()
        );
    }
}
