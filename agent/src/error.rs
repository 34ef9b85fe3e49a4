//! Errors of joining and serving, with what the operator can do about them.

use qsfs_disk::atomic_file::ReplaceError;
use qsfs_proto::api::MetadError;
use std::path::PathBuf;

/// Failure of [`join`](fn@crate::join) or [`serve`](fn@crate::serve).
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A file could not be read or written.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// What failed, as a verb phrase such as `read`.
        action: &'static str,
        /// File or directory.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// Another process has locked the data directory.
    #[error("data directory {0} is in use by another agent process; stop it first")]
    Busy(PathBuf),
    /// The data directory does not exist or belongs to no agent.
    #[error(
        "{0} is not the data directory of a joined agent; give this machine its disks with `qsfs join TOKEN --disk \
         DIR`, or set up only the agent with `qsfs agent join TOKEN --data {0}`"
    )]
    NotJoined(PathBuf),
    /// The data directory has an interrupted join.
    #[error(
        "the join with {0} was interrupted; run the same `qsfs init`, `qsfs join` or `qsfs agent join` again"
    )]
    Unfinished(PathBuf),
    /// The data directory belongs to an agent that has joined already.
    #[error(
        "{path} has already joined (agent {agent} of cluster {cluster}); start it with `systemctl start qsfs-agent`, \
         or by hand with `qsfs agent serve --data {path}`"
    )]
    AlreadyJoined {
        /// Data directory.
        path: PathBuf,
        /// Id of its agent.
        agent: String,
        /// Cluster of the agent.
        cluster: String,
    },
    /// The directory belongs to another cluster.
    #[error(
        "{path} belongs to cluster {found}, not to cluster {wanted}, and was not changed; use a token of its own \
         cluster, or another directory. If its cluster has no metadata node left, `qsfs recover` rebuilds that cluster \
         from its disks and a recovery kit"
    )]
    OtherCluster {
        /// Data or backend directory.
        path: PathBuf,
        /// Cluster it belongs to.
        found: String,
        /// Cluster of the token.
        wanted: String,
    },
    /// The interrupted join in the data directory had other options.
    #[error(
        "the interrupted join in {path} had another {what}; use the same options again, or remove {path}"
    )]
    OtherOptions {
        /// Data directory.
        path: PathBuf,
        /// Option that differs.
        what: &'static str,
    },
    /// The data directory contains other files.
    #[error("data directory {0} is not empty and belongs to no agent; use an empty one")]
    DataNotEmpty(PathBuf),
    /// The backend directory contains other files.
    #[error("backend directory {0} is not empty and is no backend of this agent; use an empty one")]
    BackendNotEmpty(PathBuf),
    /// Another agent is using the backend directory.
    #[error(
        "backend directory {path} is in use by {owner}; stop that agent, or use another directory"
    )]
    BackendTaken {
        /// Backend directory.
        path: PathBuf,
        /// Location, node and namespace of its owner.
        owner: String,
    },
    /// A directory or namespace was given for two backends.
    #[error("{0} is given twice; every backend needs its own directory or namespace")]
    Twice(String),
    /// No backend was given.
    #[error(
        "an agent needs at least one backend: --backend DIRECTORY=CAPACITY or --attach zdb://…"
    )]
    NoBackends,
    /// The listening address is a wildcard such as `0.0.0.0`, which others cannot connect to.
    #[error(
        "others cannot connect to {0}; give the address that they use with --advertise HOST:PORT"
    )]
    Advertise(String),
    /// The configuration file is damaged or of another version.
    #[error(
        "{path} cannot be read: {reason}; restore it, or join again with an empty data directory"
    )]
    Config {
        /// Configuration file.
        path: PathBuf,
        /// Why the file cannot be read.
        reason: String,
    },
    /// The listening address cannot be used.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// Listening address.
        address: String,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// The storage of a backend could not be created or opened.
    #[error("cannot set up backend {path}: {reason}")]
    Backend {
        /// Directory of the backend.
        path: PathBuf,
        /// Why the storage cannot be used.
        reason: String,
    },
    /// A 0-db namespace cannot be attached.
    #[error("cannot attach namespace {namespace} of 0-db {endpoint}: {reason}")]
    Attach {
        /// `host:port` of the server.
        endpoint: String,
        /// Name of the namespace on that server.
        namespace: String,
        /// Why the namespace cannot be attached.
        reason: String,
    },
    /// The join token is invalid or for another role.
    #[error("join token: {0}")]
    Token(String),
    /// The certificate or key of the agent cannot be used.
    #[error("identity: {0}")]
    Identity(#[from] qsfs_proto::identity::IdentityError),
    /// The certificate was not renewed.
    #[error(transparent)]
    Renewal(#[from] qsfs_proto::renewal::RenewalError),
    /// TLS could not be configured.
    #[error(transparent)]
    Tls(#[from] qsfs_proto::tls::TlsError),
    /// The server of the backends failed.
    #[error("serving backends on {address} failed: {reason}")]
    Server {
        /// Listening address.
        address: String,
        /// Why the server failed.
        reason: String,
    },
    /// metad gave an answer of the wrong kind.
    #[error(
        "unexpected answer from metad instead of an id: {0}; check that metad and this agent have compatible versions"
    )]
    Answer(String),
    /// A change of a running agent was not made.
    #[error("{0}")]
    Change(String),
    /// metad refused a request or did not answer.
    #[error("metad: {0}")]
    Metad(#[from] MetadError),
}

impl AgentError {
    /// Makes an [`AgentError::Io`] from the error of an operation on `path`.
    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}

impl From<ReplaceError> for AgentError {
    fn from(error: ReplaceError) -> Self {
        Self::io(error.step, error.path)(error.source)
    }
}
