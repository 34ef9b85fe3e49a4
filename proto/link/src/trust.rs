//! Ends the connections that a process has opened under a certificate authority which it no longer trusts.
//!
//! TLS checks a peer only in the handshake. So every outgoing connection is a [`TrustedStream`], which remembers the
//! authority of that time. [`announce_new_authority`] wakes all of them, and those whose authority has changed fail.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

static ANNOUNCEMENTS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Tells all streams that an identity of this process has got another authority.
pub fn announce_new_authority() {
    ANNOUNCEMENTS.send_replace(());
}

/// Waits for the end of the trust. It is `None` afterwards.
type TrustEnd = Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>;

/// A stream whose reads and writes fail once its authority was replaced, even those that are waiting.
pub struct TrustedStream<S> {
    stream: S,
    /// Each direction has its own future, because two tasks may use the stream.
    read_end: TrustEnd,
    write_end: TrustEnd,
}

impl<S> TrustedStream<S> {
    /// Wraps a stream before its TLS handshake. `authority` returns what identifies the present authority.
    pub fn new<A>(stream: S, authority: impl Fn() -> A + Clone + Send + Sync + 'static) -> Self
    where
        A: PartialEq + Send + Sync + 'static,
    {
        let end = || -> TrustEnd {
            // Subscribe first, so that no change is missed.
            let mut announcements = ANNOUNCEMENTS.subscribe();
            let authority = authority.clone();
            let trusted = authority();
            Some(Box::pin(async move {
                while announcements.changed().await.is_ok() && authority() == trusted {}
            }))
        };
        Self {
            stream,
            read_end: end(),
            write_end: end(),
        }
    }

    /// The wrapped stream.
    pub const fn get_ref(&self) -> &S {
        &self.stream
    }
}

impl<S: std::fmt::Debug> std::fmt::Debug for TrustedStream<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.stream.fmt(f)
    }
}

fn check(end: &mut TrustEnd, context: &mut Context<'_>) -> io::Result<()> {
    end.take_if(|end| end.as_mut().poll(context).is_ready());
    match end {
        Some(_) => Ok(()),
        None => Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "the certificate authority was replaced",
        )),
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrustedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        check(&mut self.read_end, context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrustedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        check(&mut self.write_end, context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        check(&mut self.write_end, context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
