//! Keeps a client waiting while its upload is pushed over a slow link.
//!
//! The gateway receives an upload at the speed of the local network, but may answer only minutes later, and the AWS CLI
//! gives up after 60 silent seconds. RFC 9110, section 15.2, allows any number of interim answers, so a client that has
//! asked for "100 Continue" gets it again and again. hyper cannot send it, so it is added to the stream here.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The time is long, because programs in older versions of Go accept only five interim answers.
const INTERIM_EVERY: Duration = Duration::from_secs(45);
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// Says whether an interim answer is due on a connection.
#[derive(Default)]
pub(crate) struct InterimTimer(AtomicBool);

impl InterimTimer {
    /// Awaits the final answer. It must run in the task of the connection, in which hyper flushes after every poll.
    pub(crate) async fn during<T>(&self, mut answer: impl Future<Output = T> + Unpin) -> T {
        loop {
            let outcome = tokio::time::timeout(INTERIM_EVERY, &mut answer).await;
            self.0.store(outcome.is_err(), Ordering::Relaxed);
            if let Ok(answer) = outcome {
                return answer;
            }
        }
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
        Pin::new(&mut self.stream).poll_read(context, buffer)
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
        if self.unsent.is_empty() && self.timer.0.swap(false, Ordering::Relaxed) {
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
    use hyper::server::conn::http1;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test(start_paused = true)]
    async fn interim_answers_come_whole_and_before_the_final_answer() -> Result<(), s3s::StdError> {
        let (mut client, server) = tokio::io::duplex(7);
        let timer = InterimTimer::default();
        let service = hyper::service::service_fn(|_| async {
            timer
                .during(Box::pin(tokio::time::sleep(INTERIM_EVERY * 5 / 2)))
                .await;
            io::Result::Ok(http::Response::new(String::new()))
        });
        let mut received = Vec::new();
        let asking = async {
            client
                .write_all(b"PUT / HTTP/1.1\r\nConnection: close\r\n\r\n")
                .await?;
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
