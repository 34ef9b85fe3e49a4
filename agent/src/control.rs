//! The control socket, through which commands change a running agent.
//!
//! It is in the data directory, and only root and the agent's own user may use it. A connection carries one request and one answer in JSON.

pub(crate) mod change;

use crate::AgentError;
use crate::backends::local_socket;
use qsfs_zstor::id::BackendId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Time in which a command sends its request or takes the answer.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(5);
/// Time in which the agent answers. It may wait for metad several times.
const ANSWER_DEADLINE: Duration = Duration::from_secs(120);

/// A change of a running agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum AgentChange {
    /// Add a backend.
    Attach {
        /// Its absolute directory.
        dir: PathBuf,
        /// Its size.
        capacity_bytes: u64,
        /// The backend whose place it takes.
        replaces: Option<BackendId>,
    },
    /// Change the size of a backend.
    Resize {
        /// The backend.
        backend: BackendId,
        /// Its new size.
        capacity_bytes: u64,
    },
    /// Change the addresses of the agent.
    SetAddress {
        /// `host:port` at which others reach it.
        advertise: String,
        /// Address to listen on, if that changes too.
        listen: Option<SocketAddr>,
    },
}

/// The socket's path through a descriptor of its directory, which always fits the 108 bytes of `sun_path`.
fn short_path(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}/control.sock", dir.as_raw_fd()).into()
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    timeout(
        TRANSFER_DEADLINE,
        stream.write_all(&serde_json::to_vec(message)?),
    )
    .await??;
    stream.shutdown().await
}

async fn receive<T: DeserializeOwned>(
    stream: &mut UnixStream,
    deadline: Duration,
) -> io::Result<T> {
    let mut bytes = Vec::new();
    timeout(
        deadline,
        stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes),
    )
    .await??;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Asks the agent of a data directory for a change. Returns the plan as text; with `apply` it was carried out.
pub async fn ask(data: &Path, change: AgentChange, apply: bool) -> Result<String, AgentError> {
    let asking = async {
        let dir = File::open(data)?;
        let mut stream = UnixStream::connect(short_path(&dir)).await?;
        send(&mut stream, &(change, apply)).await?;
        receive::<Result<String, String>>(&mut stream, ANSWER_DEADLINE).await
    };
    let answer = asking.await.unwrap_or_else(|error| Err(format!(
"no answer from an agent with the data directory {}: {error}; run this as root on the machine of a running agent, with --data DIR if it has another directory", data.display())));
    answer.map_err(AgentError::Change)
}

/// The agent's end of the socket. If it cannot be created, for example on a full disk, the agent works without it.
pub(crate) struct ControlSocket(Option<UnixListener>);

/// A request that waits for its answer.
pub(crate) struct ChangeRequest {
    pub(crate) change: AgentChange,
    pub(crate) apply: bool,
    stream: UnixStream,
}

impl ControlSocket {
    pub(crate) fn bind(data: &Path) -> Self {
        let bound = File::open(data).and_then(|dir| local_socket::bind(&short_path(&dir)));
        if let Err(error) = &bound {
            tracing::warn!(%error, "no control socket: commands cannot change this agent while it runs");
        }
        Self(bound.ok())
    }

    /// Waits for the next valid request.
    pub(crate) async fn next(&self) -> ChangeRequest {
        let Some(listener) = &self.0 else {
            return std::future::pending().await;
        };
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                tokio::time::sleep(TRANSFER_DEADLINE).await;
                continue;
            };
            let users = [0, nix::unistd::geteuid().as_raw()];
            if stream
                .peer_cred()
                .is_ok_and(|peer| users.contains(&peer.uid()))
                && let Ok((change, apply)) = receive(&mut stream, TRANSFER_DEADLINE).await
            {
                return ChangeRequest {
                    change,
                    apply,
                    stream,
                };
            }
        }
    }
}

impl ChangeRequest {
    pub(crate) async fn answer(mut self, outcome: Result<String, AgentError>) {
        // The command may have been interrupted.
        let _ = send(
            &mut self.stream,
            &outcome.map_err(|error| error.to_string()),
        )
        .await;
    }
}
