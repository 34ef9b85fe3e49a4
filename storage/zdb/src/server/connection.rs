//! One connection: the TLS handshake, and the task that runs its reader and writer.
//!
//! [`super::request_reader`] reads and executes requests, and [`super::writer`]
//! sends the answers in order. A connection that asks for the relay goes to [`super::relay`] instead.

use super::Server;
use super::authorization::Rights;
use super::pending_handshakes::PendingHandshake;
use super::relay;
use super::request_reader::{ReadEnd, RequestReader};
use super::session::ClientSession;
use super::writer::{AnswerQueue, AnswerWriter, UnfinishedWrites};
use crate::relay::wire::ALPN;
use qsfs_link::{Class, PacedStream, SharedClass};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

pub(super) enum ClientStream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// Reject a connection because there are too many.
pub(super) async fn refuse(server: Arc<Server>, stream: ClientStream) {
    // With TLS, plain text would look like a broken handshake.
    if server.config.tls.is_some() {
        return;
    }
    let text = b"-Too many connections\r\n";
    // Best effort: without the message, the client only sees the closed connection.
    let _ = match stream {
        ClientStream::Tcp(stream) => stream.try_write(text),
        ClientStream::Unix(stream) => stream.try_write(text),
    };
}

/// The TLS configuration, and the registration that allows the connection to be evicted during the
/// handshake.
type Handshake = (Arc<rustls::ServerConfig>, PendingHandshake);

/// Serve a connection until it ends.
pub(super) async fn run(
    server: Arc<Server>,
    stream: ClientStream,
    client: u64,
    with_tls: Option<Handshake>,
) {
    let class = SharedClass::new(Class::Read);
    let ended = match stream {
        ClientStream::Tcp(stream) => match PacedStream::new(stream, class.clone()) {
            Ok(stream) => serve_stream(server, with_tls, stream, (client, class)).await,
            Err(error) => Err(error),
        },
        ClientStream::Unix(stream) => serve_stream(server, with_tls, stream, (client, class)).await,
    };
    if let Err(error) = ended {
        tracing::debug!(client, %error, "a connection ended");
    }
}

async fn serve_stream<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    server: Arc<Server>,
    with_tls: Option<Handshake>,
    stream: S,
    (client, class): (u64, SharedClass),
) -> io::Result<()> {
    match with_tls {
        // Boxed, because the TLS futures are large and many connections do not use TLS.
        Some(tls) => Box::pin(serve_tls(server, tls, stream, (client, class))).await,
        None => {
            let session = ClientSession::new(server, client, Rights::Passwords, None, class);
            serve(stream, session).await
        }
    }
}

/// Does the TLS handshake. The relay's protocol is offered only to a client that asks for it, because a server with a
/// list of protocols refuses clients that name only others.
async fn accept_tls<S: AsyncRead + AsyncWrite + Unpin>(
    mut tls: Arc<rustls::ServerConfig>,
    stream: S,
    is_relay: bool,
) -> io::Result<TlsStream<S>> {
    let started = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
    let asks_for_relay = (started.client_hello().alpn())
        .is_some_and(|mut protocols| protocols.any(|protocol| protocol == ALPN));
    if is_relay && asks_for_relay {
        Arc::make_mut(&mut tls).alpn_protocols = vec![ALPN.to_vec()];
    }
    started.into_stream(tls).await
}

async fn serve_tls<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    server: Arc<Server>,
    (tls, pending): Handshake,
    stream: S,
    (client, class): (u64, SharedClass),
) -> io::Result<()> {
    let stream = BufReader::with_capacity(crate::TLS_READ_BYTES, stream);
    let accepting = accept_tls(tls, stream, server.config.gatekeeper.is_some());
    let deadline = server.config.handshake_timeout;
    let stream = tokio::select! {
        accepted = timeout(deadline, accepting) => accepted??,
        () = pending.evicted() => return Err(io::ErrorKind::TimedOut.into()),
    };
    drop(pending);
    let shown = stream.get_ref().1.peer_certificates();
    let shown = shown.and_then(<[_]>::first).cloned();
    let rights = match server.config.rights {
        Some(rights_of) => shown
            .as_ref()
            .and_then(rights_of)
            .ok_or(io::ErrorKind::PermissionDenied)?,
        None => Rights::Passwords,
    };
    let guard = server.config.gatekeeper.clone().map(|gatekeeper| {
        let guard = shown.as_ref().and_then(|shown| gatekeeper.admit(shown));
        guard.ok_or(io::ErrorKind::PermissionDenied)
    });
    let guard = guard.transpose()?;
    let revocation = server.config.revocation.clone();
    let revoked = async { revocation?.until_revoked(&shown?).await };
    let serving = async {
        match guard {
            Some(guard) if stream.get_ref().1.alpn_protocol() == Some(ALPN) => {
                let relaying = relay::serve(&server, Box::new(stream), &*guard, class);
                let relayed = server.shutdown.run_until_cancelled(relaying).await;
                relayed.unwrap_or(Ok(()))
            }
            guard => {
                let session = ClientSession::new(server, client, rights, guard, class);
                serve(stream, session).await
            }
        }
    };
    tokio::select! {
        biased;
        Some(()) = revoked => Err(io::ErrorKind::PermissionDenied.into()),
        ended = serving => ended,
    }
}

async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    session: ClientSession,
) -> io::Result<()> {
    let (read, write) = tokio::io::split(stream);
    let answers = Arc::new(AnswerQueue::default());
    let unfinished_writes = Arc::new(UnfinishedWrites::default());
    let writer = AnswerWriter::new(
        write,
        Arc::clone(&answers),
        Arc::clone(&unfinished_writes),
        Arc::clone(&session.server),
    );
    let mut reader = RequestReader::new(read, session, Arc::clone(&answers), unfinished_writes);
    let mut writing = pin!(writer.run());
    let ended = {
        let mut reading = pin!(reader.run());
        poll_fn(|context| {
            // Always poll the writer after the reader, see `AnswerQueue`.
            if let Poll::Ready(ended) = reading.as_mut().poll(context) {
                return Poll::Ready(Ok(ended));
            }
            // If answers cannot be sent, there is no point in reading.
            writing.as_mut().poll(context).map(Err)
        })
        .await
    };
    let ended = match ended {
        Ok(ended) => ended,
        Err(written) => return written,
    };
    // The writer ends after the last answer.
    answers.end();
    writing.await?;
    if matches!(ended, Ok(ReadEnd::Malformed)) {
        reader.drain().await;
    }
    ended.map(|_| ())
}
