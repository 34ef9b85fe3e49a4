//! Sends requests over one stream without waiting for earlier answers, which come in the same order.
//!
//! The connections of the redis crate do the same, but copy every value three times before they send it.

use super::answer::{LINE_END, invalid, read_answer};
use bytes::Bytes;
use parking_lot::Mutex;
use redis::Value;
use std::collections::VecDeque;
use std::io;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::sync::{mpsc, oneshot};

/// Requests that wait to be written. Further callers wait for a place.
const QUEUED_MAX: usize = 64;
/// Size of the buffer for each direction: one TLS record. Larger values bypass it.
const BUFFER_BYTES: usize = 16 << 10;

/// An answer, or why the connection ended without it.
type Outcome = Result<Value, String>;
/// The callers whose requests were written, oldest first.
type Waiting = Mutex<VecDeque<oneshot::Sender<Outcome>>>;

/// An encoded request. Clones share its bytes.
#[derive(Clone)]
pub(super) struct Request {
    /// Everything before the bytes of the last argument.
    head: Bytes,
    last: Bytes,
}

impl Request {
    /// The last argument is not copied.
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
            // The server refuses it as an unknown command.
            [] => Self::with_last(&[], Bytes::new()),
        }
    }
}

/// Clones send over the same stream.
#[derive(Debug, Clone)]
pub(super) struct Pipeline(mpsc::Sender<(Request, oneshot::Sender<Outcome>)>);

impl Pipeline {
    /// Also returns the future that reads and writes the stream. It ends with the connection.
    pub(super) fn new(
        stream: impl AsyncRead + AsyncWrite + Send,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (sender, queue) = mpsc::channel(QUEUED_MAX);
        let driver = async move {
            let ((read, write), waiting) = (tokio::io::split(stream), Waiting::default());
            let ended = tokio::select! {
                // The server may have said why it closes the connection.
                biased;
                ended = deliver_answers(read, &waiting) => ended,
                ended = write_requests(write, queue, &waiting) => ended,
            };
            if let Err(error) = ended {
                for caller in waiting.into_inner() {
                    let _ = caller.send(Err(error.to_string()));
                }
            }
        };
        (Self(sender), driver)
    }

    /// If the caller gives up, a request that was begun is still written completely, and its answer is dropped.
    pub(super) async fn send(&self, request: Request) -> Outcome {
        let (caller, outcome) = oneshot::channel();
        // A failure drops `caller`, which is noticed below.
        let _ = self.0.send((request, caller)).await;
        let closed = |_| Err("the connection is closed".to_owned());
        outcome.await.unwrap_or_else(closed)
    }
}

async fn write_requests(
    stream: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<(Request, oneshot::Sender<Outcome>)>,
    waiting: &Waiting,
) -> io::Result<()> {
    let mut stream = BufWriter::with_capacity(BUFFER_BYTES, stream);
    while let Some((request, caller)) = queue.recv().await {
        if !caller.is_closed() {
            waiting.lock().push_back(caller);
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

async fn deliver_answers(stream: impl AsyncRead + Unpin, waiting: &Waiting) -> io::Result<()> {
    let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
    loop {
        let answer = read_answer(&mut stream).await?;
        let caller = waiting.lock().pop_front();
        let caller = caller.ok_or_else(|| invalid("the server answered without a request"))?;
        let _ = caller.send(Ok(answer));
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::{Pipeline, Request, Value};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn a_caller_that_gives_up_does_not_disturb_the_next_one() {
        let (client, mut server) = duplex(8);
        let (pipeline, driver) = Pipeline::new(client);
        tokio::spawn(driver);
        tokio::select! {
            answer = pipeline.send(Request::new(&[b"SET", b"", b"a value"])) => panic!("{answer:?}"),
            first = server.read_u8() => assert_eq!(first.unwrap(), b'*'),
        }
        let serve = async {
            let expected = b"3\r\n$3\r\nSET\r\n$0\r\n\r\n$7\r\na value\r\n*1\r\n$4\r\nPING\r\n";
            let mut rest = vec![0; expected.len()];
            server.read_exact(&mut rest).await.unwrap();
            assert_eq!(rest, expected);
            server.write_all(b":1\r\n:2\r\n").await.unwrap();
        };
        let (answer, ()) = tokio::join!(pipeline.send(Request::new(&[b"PING"])), serve);
        assert_eq!(answer, Ok(Value::Int(2)));
    }

    #[tokio::test]
    async fn an_answer_without_a_request_ends_the_connection() {
        let (client, mut server) = duplex(8);
        let (pipeline, driver) = Pipeline::new(client);
        server.write_all(b"+OK\r\n").await.unwrap();
        driver.await;
        assert!(pipeline.send(Request::new(&[b"PING"])).await.is_err());
    }
}
