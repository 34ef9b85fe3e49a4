//! Unix socket for 0-db programs on this machine, which support neither TLS nor the cluster's certificates. It serves
//! the hosted backends.
//!
//! The socket is in the agent's data directory. Whoever can open it can also read the backends' passwords there.

use crate::AgentError;
use qsfs_zdb::engine::Engine;
use qsfs_zdb::server::{self, Admin, ServerConfig};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

/// Name of the socket in the data directory.
const SOCKET_FILE: &str = "zdb.sock";
/// Maximum number of connections. The socket is for inspection, not for transferring shards.
const CONNECTIONS_MAX: usize = 16;
/// Maximum bytes of requests and answers in memory.
const INFLIGHT_BYTES: usize = 24 << 20;

/// Serves until `stop`. The caller must have locked the data directory. If the socket cannot be created, for example
/// because its path is longer than about 100 bytes, this logs a warning, and the agent works without it.
pub(crate) async fn serve(dir: &Path, engine: Arc<Engine>, stop: CancellationToken) {
    let path = dir.join(SOCKET_FILE);
    let listener = match bind(&path) {
        Ok(listener) => listener,
        Err(error) => {
            let error = AgentError::io("listen at", &path)(error);
            tracing::warn!(%error, "no local socket: 0-db programs on this machine cannot reach the backends");
            return;
        }
    };
    let config = ServerConfig {
        admin: Admin::Nobody,
        connections_max: CONNECTIONS_MAX,
        inflight_bytes: INFLIGHT_BYTES,
        ..ServerConfig::default()
    };
    if let Err(error) = server::serve(listener, engine, config, stop).await {
        tracing::warn!(%error, path = %path.display(), "the local socket for 0-db programs failed");
    }
    // Best effort: the next start replaces a remaining socket.
    drop(fs::remove_file(&path));
}

/// Binds a socket in the locked data directory.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        // The socket was left by an agent that was killed, or there was none.
        _ => {}
    }
    UnixListener::bind(path)
}
