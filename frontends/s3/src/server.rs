//! Accepts the connections of S3 clients.

use crate::connections::{Connection, IdleConnections};
use crate::interim::{InterimTimer, interims_max};
use crate::request_body::SILENCE_MAX;
use crate::service::HttpService;
use crate::store::ObjectStore;
use crate::tls::CertificateFiles;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use qsfs_shared::{ByteStream, SharedMount};
use qsfs_zstor::id::ClusterId;
use s3s::StdError;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The limit on open connections. A further one replaces the connection that has been idle for longest.
pub const CONNECTIONS_MAX: usize = 1024;
/// The limit on the buffer of a connection in each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// Limit on the bytes that the kernel takes before it can send them. It would take several MiB, which look like a
/// sequential reader and start the read-ahead, although the client has stopped after the first MiB.
const UNSENT_BYTES_MAX: u32 = 256 << 10;
/// The time for a TLS handshake, and for the head of the next request.
const HEAD_WAIT_MAX: Duration = Duration::from_secs(60);
/// For how long the rest of a refused upload is read, so that its client gets the error instead of a reset.
const LINGER_MAX: Duration = Duration::from_secs(5);
/// For how long a gateway that stops waits for the requests in progress. It accepts no connections meanwhile, so one
/// slow download must not hold up a restart.
const STOP_WAIT_MAX: Duration = Duration::from_secs(20);
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How a gateway serves its volume.
#[derive(Debug)]
#[non_exhaustive]
pub struct GatewayOptions {
    /// The certificate for HTTPS. Without one, the gateway speaks HTTP.
    pub certificate: Option<CertificateFiles>,
    /// The domains, in lower case, below which a host name stands for a bucket.
    pub domains: Vec<String>,
    /// A multipart upload is removed when it has got no part for this long.
    pub abort_uploads_after: Duration,
    /// The cluster of the volume. Answers to signed requests name it, so that its own mirrors can refuse the gateway.
    pub cluster: Option<ClusterId>,
}

impl Default for GatewayOptions {
    fn default() -> Self {
        Self {
            certificate: None,
            domains: Vec::new(),
            abort_uploads_after: Duration::from_secs(7 * 24 * 3600),
            cluster: None,
        }
    }
}

/// A running gateway. It must not be dropped before its volume is closed, because its threads send the last writes.
#[derive(Debug)]
pub struct Gateway {
    /// Requests hash and read from the disk on threads of their own, so that they cannot hold up the volume's lease.
    runtime: Option<Runtime>,
    stopping: CancellationToken,
    connections: TaskTracker,
}

impl qsfs_volume::Frontend for Gateway {}

impl Gateway {
    /// Begins to serve the volume of a shared mount.
    pub fn start(
        mount: Arc<SharedMount>,
        listener: std::net::TcpListener,
        options: GatewayOptions,
    ) -> io::Result<Self> {
        let mut gateway = Self {
            runtime: None,
            stopping: CancellationToken::new(),
            connections: TaskTracker::new(),
        };
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .thread_name("s3")
            .enable_all()
            .build()?;
        let runtime = gateway.runtime.insert(runtime).handle().clone();
        let _entered = runtime.enter();
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let store = ObjectStore::new(Arc::clone(&mount), Arc::new(move || mount.access_rules()));
        let server = Arc::new(HttpServer {
            service: HttpService::new(
                store.clone(),
                &options.domains,
                options.certificate.is_some(),
                options.cluster,
            ),
            idle: Arc::default(),
            certificate: options.certificate,
            stopping: gateway.stopping.clone(),
            connections: gateway.connections.clone(),
        });
        let serving = async move {
            tokio::join!(
                server.accept(listener),
                store.sweep_uploads(options.abort_uploads_after),
                store.expire_objects(),
                store.warn_of_suspensions()
            )
        };
        runtime.spawn(gateway.stopping.clone().run_until_cancelled_owned(serving));
        Ok(gateway)
    }

    /// Takes no more requests, and waits a limited time for those in progress.
    pub async fn stop(&self) {
        self.stopping.cancel();
        self.connections.close();
        if timeout(STOP_WAIT_MAX, self.connections.wait())
            .await
            .is_err()
        {
            tracing::warn!(
                "the gateway stops although requests are in progress; their clients must repeat them"
            );
        }
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

struct HttpServer {
    service: HttpService,
    idle: Arc<IdleConnections>,
    certificate: Option<CertificateFiles>,
    stopping: CancellationToken,
    connections: TaskTracker,
}

impl HttpServer {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    if self.connections.len() >= CONNECTIONS_MAX && !self.idle.close_oldest() {
                        continue;
                    }
                    let (server, connection) = (Arc::clone(&self), self.idle.add());
                    self.connections.spawn(async move {
                        let serving = server.serve(stream, &connection);
                        if let Some(Err(error)) =
                            connection.closing.run_until_cancelled(serving).await
                        {
                            tracing::debug!(%error, "the connection of an S3 client has failed");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept the connection of an S3 client");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve(&self, stream: TcpStream, connection: &Arc<Connection>) -> Result<(), StdError> {
        stream.set_nodelay(true)?;
        let socket = socket2::SockRef::from(&stream);
        socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        let mut stream: Box<dyn ByteStream> = match &self.certificate {
            Some(certificate) => {
                Box::new(timeout(HEAD_WAIT_MAX, certificate.acceptor().accept(stream)).await??)
            }
            None => Box::new(stream),
        };
        self.answer_requests(&mut stream, connection).await?;
        let lingering = async {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        self.stopping
            .run_until_cancelled(timeout(LINGER_MAX, lingering))
            .await;
        Ok(())
    }

    async fn answer_requests(
        &self,
        stream: &mut Box<dyn ByteStream>,
        connection: &Arc<Connection>,
    ) -> hyper::Result<()> {
        let interim = &InterimTimer::default();
        let service = service_fn(|request: http::Request<_>| async move {
            let interims = interims_max(request.headers());
            let answer = Box::pin(self.service.answer(request, connection));
            Ok::<_, Infallible>(interim.during(answer, interims).await)
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_WAIT_MAX)
            .max_buf_size(BUFFER_BYTES)
            .serve_connection(TokioIo::new(interim.wrap(stream)), service);
        let mut connection = std::pin::pin!(connection);
        if let Some(outcome) = self.stopping.run_until_cancelled(&mut connection).await {
            return outcome;
        }
        connection.as_mut().graceful_shutdown();
        connection.await
    }
}
