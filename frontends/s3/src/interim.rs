//! Keeps a client waiting while its upload is pushed over a slow link.
//!
//! The gateway receives an upload at the speed of the local network, but may answer only minutes later, and the AWS CLI
//! gives up after 60 silent seconds. RFC 9110, section 15.2, allows any number of interim answers, so a client that has
//! asked for "100 Continue" gets it again while it waits. hyper cannot send it, so it is added to the stream here.

use crate::protocol::headers::joined;
use http::HeaderMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// An interim answer is due after this many looks without a byte from the client.
const QUIET_LOOKS: u32 = 9;
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// Returns how many interim answers a request may get, besides the one that asks for its body.
pub(crate) fn interims_max(request: &HeaderMap) -> usize {
    let client = joined(request, "user-agent").to_ascii_lowercase();
    match request.contains_key(http::header::EXPECT) {
        false => 0,
        true if client.contains("botocore") || client.contains("aws-cli") => usize::MAX,
        // Programs in older versions of Go close the connection at the sixth.
        true => 4,
    }
}

/// Says whether an interim answer is due on a connection.
#[derive(Default)]
pub(crate) struct InterimTimer {
    is_due: AtomicBool,
    has_received: AtomicBool,
}

impl InterimTimer {
    /// Awaits the final answer. It must run in the task of the connection, in which hyper flushes after every poll.
    pub(crate) async fn during<T>(
        &self,
        mut answer: impl Future<Output = T> + Unpin,
        interims: usize,
    ) -> T {
        for _ in 0..interims {
            let mut quiet_looks = 0;
            while quiet_looks < QUIET_LOOKS {
                self.has_received.store(false, Ordering::Relaxed);
                if let Ok(answer) = tokio::time::timeout(LOOK_EVERY, &mut answer).await {
                    self.is_due.store(false, Ordering::Relaxed);
                    return answer;
                }
                let is_sending = self.has_received.load(Ordering::Relaxed);
                quiet_looks = if is_sending { 0 } else { quiet_looks + 1 };
            }
            self.is_due.store(true, Ordering::Relaxed);
        }
        let answer = answer.await;
        self.is_due.store(false, Ordering::Relaxed);
        answer
    }

    pub(crate) fn wrap<S>(&self, stream: S) -> InterimStream<'_, S> {
        InterimStream {
            stream,
            timer: self,
            unsent: b"",
        }
    }
}

/// A connection that sends a due interim answer when it is flushed, because all earlier answers are written by then.
pub(crate) struct InterimStream<'a, S> {
    stream: S,
    timer: &'a InterimTimer,
    unsent: &'static [u8],
}

impl<S: AsyncWrite + Unpin> InterimStream<'_, S> {
    /// Returns the stream once no interim answer is half written.
    fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut S>>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.unsent = &self.unsent[bytes..],
            }
        }
        Poll::Ready(Ok(Pin::new(&mut self.stream)))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for InterimStream<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let outcome = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        self.timer.has_received.store(true, Ordering::Relaxed);
        Poll::Ready(outcome)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for InterimStream<'_, S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_stream(context))?.poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent.is_empty() && self.timer.is_due.swap(false, Ordering::Relaxed) {
            self.unsent = CONTINUE;
        }
        ready!(self.poll_stream(context))?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_stream(context))?.poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use hyper::body::Incoming;
    use hyper::server::conn::http1;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// The client sends a byte every ten seconds for an hour, and then waits for ten minutes.
    #[tokio::test(start_paused = true)]
    async fn only_a_waiting_client_gets_interim_answers_and_only_as_many_as_it_accepts()
    -> Result<(), s3s::StdError> {
        let (mut client, server) = tokio::io::duplex(7);
        let timer = &InterimTimer::default();
        let service = hyper::service::service_fn(|request: http::Request<Incoming>| async move {
            let answering = async {
                request.into_body().collect().await?;
                tokio::time::sleep(Duration::from_secs(600)).await;
                hyper::Result::Ok(http::Response::new(String::new()))
            };
            timer.during(Box::pin(answering), 2).await
        });
        let mut received = Vec::new();
        let asking = async {
            let head = b"PUT / HTTP/1.1\r\nConnection: close\r\nContent-Length: 360\r\n\r\n";
            client.write_all(head).await?;
            for _ in 0..360 {
                tokio::time::sleep(Duration::from_secs(10)).await;
                client.write_all(b"x").await?;
            }
            let sent = tokio::time::Instant::now();
            received.push(client.read_u8().await?);
            assert!(sent.elapsed() >= LOOK_EVERY * QUIET_LOOKS);
            client.read_to_end(&mut received).await
        };
        let serving =
            http1::Builder::new().serve_connection(TokioIo::new(timer.wrap(server)), service);
        let (served, asked) = tokio::join!(serving, asking);
        served?;
        asked?;
        assert!(received.starts_with(&[CONTINUE, CONTINUE, b"HTTP/1.1 200 OK"].concat()));
        Ok(())
    }
}
