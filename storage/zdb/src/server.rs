//! A server for the 0-db protocol over TCP, TLS or a unix socket. Start it with [`serve`] or
//! [`serve_all`].
//!
//! ```text
//! bytes ─> parser (checks limits) ─> session: execute ─> answer queue ─> writer: one write for all that is ready
//!          └──────────────────────────────── one task per connection ─────────────────────────────────┘
//! ```
//!
//! Invariants:
//! - Memory is reserved before a payload is accepted: per request, per connection and for the whole
//!   server. A connection that holds memory while others wait for it must make progress (see
//!   `transfer_rate`).
//! - Pipelined SETs and DELs run concurrently and can share a group commit. Every other command
//!   waits for them, so that a client reads its own writes.
//! - Malformed input is answered with one clear error, and the connection is closed. No input makes
//!   the server panic.
//!
//! The protocol follows the original 0-db 2.0.8, whose behaviour was determined by testing.

mod agent_commands;
mod authorization;
mod command;
mod command_watchers;
mod connection;
mod counters;
mod cursor;
mod datafile_commands;
mod guard;
mod memory_budget;
mod namespace_commands;
mod parser;
mod pending_handshakes;
mod relay;
mod request_reader;
mod resp;
mod scan_commands;
mod server_commands;
mod session;
mod transfer_rate;
mod value_buffers;
mod value_commands;
mod writer;

use crate::client::Password;
use crate::engine::{Engine, EngineError, Mode, Namespace};
use crate::keepalive::enable_keepalive;
use futures::FutureExt as _;
use rustls::pki_types::CertificateDer;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Semaphore;
use tokio::task::unconstrained;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use agent_commands::{AgentHandler, FORMER_LABEL_PREFIX, PEEK_BYTES};
pub(crate) use agent_commands::{LENGTHS_MAX, NO_LENGTH};
pub use authorization::{Revocation, Rights};
#[doc(hidden)]
pub use command::ZdbCommand;
pub use guard::{Access, Gatekeeper, Guard, Ruling};

/// Memory budgets are counted in units of this many bytes.
const BUDGET_UNIT: usize = 256;
/// Pause after a failed accept.
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a new connection waits for the slot of an evicted one.
const SLOT_TIMEOUT: Duration = Duration::from_secs(1);
/// At shutdown, connections have this long to receive their remaining answers.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Who may create, change and remove namespaces.
#[derive(Debug, Clone)]
pub enum Admin {
    /// Every connection is an admin.
    Everyone,
    /// Connections that authenticate with this password (AUTH) are admins.
    Password(Password),
    /// No connection is an admin. Only the program that runs the engine manages namespaces.
    Nobody,
}

impl Admin {
    fn password(&self) -> Option<&Password> {
        match self {
            Self::Password(password) => Some(password),
            Self::Everyone | Self::Nobody => None,
        }
    }
}

/// The mode of new namespaces, and whether clients can change it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunningMode {
    /// User mode by default; NSSET can change it.
    Mixed,
    /// All namespaces have this mode.
    Only(Mode),
}

/// Configuration of a server.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// TLS configuration; `None` for plain text.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Maps a client certificate to its rights. Connections for which it returns `None` are closed.
    /// If this field is `None`, rights depend on passwords only.
    pub rights: Option<fn(&CertificateDer<'_>) -> Option<Rights>>,
    /// Decides each request of a TLS connection, in addition to its rights, and makes its SETs write-once. Only a
    /// server with a gatekeeper is a [relay](crate::relay).
    pub gatekeeper: Option<Arc<dyn Gatekeeper>>,
    /// Certificates that are no longer accepted.
    pub revocation: Option<Revocation>,
    /// Enables the commands that only agents know.
    pub agent: Option<Arc<dyn AgentHandler>>,
    /// Who may manage namespaces.
    pub admin: Admin,
    /// Without the admin password, the default namespace is read-only.
    pub protect: bool,
    /// The mode of namespaces, and whether NSSET can change it.
    pub mode: RunningMode,
    /// Number of older versions that new namespaces keep for HISTORY. Use [`apply_history`] for
    /// existing ones.
    pub history_versions: u32,
    /// Allow admins to stop the server with STOP.
    pub allow_stop: bool,
    /// Maximum number of connections.
    pub connections_max: usize,
    /// Memory limit for requests and answers of all connections.
    pub inflight_bytes: usize,
    /// Memory limit for requests and answers of one connection.
    pub connection_inflight_bytes: usize,
    /// Memory limit for large requests that are being received, for all connections.
    pub arriving_bytes: usize,
    /// Deadline for the TLS handshake, and for selecting a namespace if there is no default one.
    pub handshake_timeout: Duration,
    /// Deadline for the next bytes of a started request, and for a client to accept its answers.
    pub stall_timeout: Duration,
}

impl Default for ServerConfig {
    /// Like 0-db without options: everyone is admin, mixed mode. Limits: 1024 connections; 96 MiB
    /// in total, 24 MiB per connection, 16 MiB being received; timeouts of 10 s and 60 s.
    fn default() -> Self {
        Self {
            tls: None,
            rights: None,
            gatekeeper: None,
            revocation: None,
            agent: None,
            admin: Admin::Everyone,
            protect: false,
            mode: RunningMode::Mixed,
            history_versions: 0,
            allow_stop: false,
            connections_max: 1024,
            inflight_bytes: 96 << 20,
            connection_inflight_bytes: 24 << 20,
            arriving_bytes: 16 << 20,
            handshake_timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(60),
        }
    }
}

/// Why [`apply_mode`] failed.
#[derive(Debug, thiserror::Error)]
pub enum ModeError {
    /// A namespace has entries and is in the other mode.
    #[error(
        "namespace {name} is in {found} mode, but the server is configured for {wanted} mode only: start it in mixed \
         mode or with another data directory"
    )]
    Used {
        /// Name of the namespace in the wrong mode.
        name: String,
        /// The mode of the namespace.
        found: &'static str,
        /// The configured mode.
        wanted: &'static str,
    },
    /// The mode of a namespace could not be changed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Change all namespaces to the configured mode. Fails if a namespace with entries has another mode.
pub fn apply_mode(engine: &Engine, mode: RunningMode) -> Result<(), ModeError> {
    let RunningMode::Only(wanted) = mode else {
        return Ok(());
    };
    let word = |mode| match mode {
        Mode::User => "user",
        Mode::Sequential => "sequential",
    };
    let mut others = namespaces(engine);
    others.retain(|namespace| namespace.settings().mode != wanted);
    // Check all namespaces first, so that an error leaves everything unchanged.
    if let Some(used) = others.iter().find(|namespace| !namespace.is_unused()) {
        return Err(ModeError::Used {
            name: used.name().to_owned(),
            found: word(used.settings().mode),
            wanted: word(wanted),
        });
    }
    for namespace in others {
        namespace.change_settings(|settings| settings.mode = wanted)?;
    }
    Ok(())
}

/// Set the number of history versions of all namespaces, except those where NSSET has set it.
pub fn apply_history(engine: &Engine, versions: u32) -> Result<(), EngineError> {
    for namespace in namespaces(engine) {
        let settings = namespace.settings();
        if !settings.history_chosen && settings.history_versions != versions {
            namespace.change_settings(|settings| settings.history_versions = versions)?;
        }
    }
    Ok(())
}

fn namespaces(engine: &Engine) -> Vec<Arc<Namespace>> {
    let names = engine.namespace_names();
    let found = names.iter().map(|name| engine.namespace(name));
    found.flatten().collect()
}

/// A socket that accepts connections.
#[derive(Debug)]
pub enum Listener {
    /// A TCP socket, whose connections use TLS if the server is configured for it.
    Tcp(TcpListener),
    /// A unix socket.
    Unix(UnixListener),
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl From<UnixListener> for Listener {
    fn from(listener: UnixListener) -> Self {
        Self::Unix(listener)
    }
}

/// The state shared by all connections.
struct Server {
    engine: Arc<Engine>,
    config: ServerConfig,
    budget: Arc<Semaphore>,
    arriving: Arc<Semaphore>,
    /// Number of connections waiting for memory of either budget.
    waiting: AtomicUsize,
    next_client: AtomicU64,
    pending_handshakes: pending_handshakes::PendingHandshakes,
    relay: relay::RelaySwitchboard,
    watch: command_watchers::CommandWatchers,
    counters: counters::ServerCounters,
    started: std::time::Instant,
    /// When cancelled, no further requests are accepted.
    shutdown: CancellationToken,
}

impl Server {
    /// True if slow transfers must give their memory to connections that wait for it. Clients with a certificate are
    /// known, and may be on slow links: only `stall_timeout` applies to them.
    fn evicts_slow_transfers(&self) -> bool {
        !self.knows_clients() && self.waiting.load(Ordering::Relaxed) > 0
    }

    /// True if certificates decide what clients may do, as on the backends of an agent.
    fn knows_clients(&self) -> bool {
        self.config.rights.is_some() || self.config.gatekeeper.is_some()
    }
}

/// Like [`serve_all`], for one listener.
pub async fn serve(
    listener: impl Into<Listener>,
    engine: Arc<Engine>,
    config: ServerConfig,
    shutdown: CancellationToken,
) -> io::Result<()> {
    serve_all(vec![listener.into()], engine, config, shutdown).await
}

/// Serve connections from all listeners until `shutdown` is cancelled. Requests received by then
/// are answered before the connections are closed.
pub async fn serve_all(
    listeners: Vec<Listener>,
    engine: Arc<Engine>,
    config: ServerConfig,
    shutdown: CancellationToken,
) -> io::Result<()> {
    qsfs_metrics::disk_errors("read", 0);
    qsfs_metrics::disk_errors("write", 0);
    let slots = Arc::new(Semaphore::new(config.connections_max));
    let server = Arc::new(Server {
        engine,
        budget: Arc::new(Semaphore::new(config.inflight_bytes / BUDGET_UNIT)),
        arriving: Arc::new(Semaphore::new(config.arriving_bytes / BUDGET_UNIT)),
        waiting: AtomicUsize::new(0),
        next_client: AtomicU64::new(1),
        pending_handshakes: pending_handshakes::PendingHandshakes::default(),
        relay: relay::RelaySwitchboard::default(),
        watch: command_watchers::CommandWatchers::default(),
        counters: counters::ServerCounters::default(),
        config,
        started: std::time::Instant::now(),
        shutdown,
    });
    let tasks = TaskTracker::new();
    let abort = CancellationToken::new();
    let accepting = listeners
        .iter()
        .map(|listener| accept_all(listener, &server, &slots, &tasks, &abort));
    futures::future::join_all(accepting).await;
    drop(listeners);
    tasks.close();
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, tasks.wait())
        .await
        .is_err()
    {
        abort.cancel();
        tasks.wait().await;
    }
    Ok(())
}

/// Accept connections until shutdown.
async fn accept_all(
    listener: &Listener,
    server: &Arc<Server>,
    slots: &Arc<Semaphore>,
    tasks: &TaskTracker,
    abort: &CancellationToken,
) {
    loop {
        let accepted = tokio::select! {
            () = server.shutdown.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) => {
                // The process is out of file descriptors, or the client is already gone. Keep serving the other
                // clients.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_PAUSE).await;
                continue;
            }
        };
        let client = server.next_client.fetch_add(1, Ordering::Relaxed);
        server.counters.clients.add(1);
        // Request the slot here, in the order of arrival, so that the slot of an evicted connection
        // goes to the connection that caused the eviction.
        let mut slot = Box::pin(unconstrained(Arc::clone(slots).acquire_owned()));
        let taken = (&mut slot).now_or_never();
        if taken.is_none() && !server.pending_handshakes.evict_oldest() {
            tasks.spawn(connection::refuse(Arc::clone(server), stream));
            continue;
        }
        let with_tls = server.config.tls.clone();
        let with_tls = with_tls.map(|tls| (tls, server.pending_handshakes.enter(client)));
        let server = Arc::clone(server);
        let abort = abort.clone();
        tasks.spawn(async move {
            let slot = match taken {
                Some(slot) => slot.ok(),
                // The evicted connection releases its slot at once.
                None => {
                    let given = timeout(SLOT_TIMEOUT, slot).await;
                    given.ok().and_then(Result::ok)
                }
            };
            let Some(_slot) = slot else {
                return connection::refuse(server, stream).await;
            };
            tokio::select! {
                () = abort.cancelled() => {}
                () = connection::run(server, stream, client, with_tls) => {}
            }
        });
    }
}

impl Listener {
    async fn accept(&self) -> io::Result<connection::ClientStream> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                // Answers are already combined into single writes, so delaying packets gains
                // nothing.
                stream.set_nodelay(true)?;
                enable_keepalive(&stream)?;
                Ok(connection::ClientStream::Tcp(stream))
            }
            Self::Unix(listener) => Ok(connection::ClientStream::Unix(listener.accept().await?.0)),
        }
    }
}
