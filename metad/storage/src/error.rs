//! Errors of creating, joining and running a node.

use crate::log::LogError;
use crate::state_machine::StateMachineError;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_proto::ca::CaError;
use qsfs_proto::identity::IdentityError;
use qsfs_proto::server::ServeError;
use qsfs_proto::token::TokenError;
use qsfs_zstor::id::{ClusterId, NodeName};
use std::path::PathBuf;

/// Error of creating, joining or running a metad.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// An I/O operation failed.
    #[error("cannot {step} {path}: {source}", path = path.display())]
    Io {
        /// What failed, as a verb phrase.
        step: &'static str,
        /// File or directory.
        path: PathBuf,
        /// Error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// Another process has locked the data directory.
    #[error("data directory {path} is used by another process ({source}): stop it first", path = path.display())]
    InUse {
        /// Data directory.
        path: PathBuf,
        /// Error of the lock.
        #[source]
        source: std::io::Error,
    },
    /// The data directory already holds a node.
    #[error(
        "data directory {path} already holds the metad {name} of cluster {cluster}: start it (`systemctl start \
         qsfs-metad`, or `qsfs metad serve`), or choose another directory", path = path.display()
    )]
    Initialised {
        /// Data directory.
        path: PathBuf,
        /// Name of the node in it.
        name: NodeName,
        /// Cluster of that node.
        cluster: ClusterId,
    },
    /// The data directory holds files that are not a node's.
    #[error("data directory {path} is not empty (it holds {name}): choose another", path = path.display())]
    NotEmpty {
        /// Data directory.
        path: PathBuf,
        /// Name of the first such file.
        name: String,
    },
    /// The data directory holds no node.
    #[error(
        "{path} holds no metad: run this on a machine with a metadata node, or create one here with `qsfs init` or \
         `qsfs join` (by hand: `qsfs metad bootstrap` or `qsfs metad join`)",
        path = path.display()
    )]
    Empty {
        /// Data directory.
        path: PathBuf,
    },
    /// A file of the data directory, such as `node.toml`, is invalid.
    #[error("{path}: {reason}", path = path.display())]
    Malformed {
        /// The invalid file.
        path: PathBuf,
        /// What is wrong with the file.
        reason: String,
    },
    /// The state on disk belongs to another cluster than the certificate.
    #[error(
        "the state in {path} belongs to cluster {found}, this node to {expected}: it will not run",
        path = path.display()
    )]
    OtherCluster {
        /// Data directory.
        path: PathBuf,
        /// Cluster of the state.
        found: ClusterId,
        /// Cluster of the certificate.
        expected: ClusterId,
    },
    /// The node was removed from the cluster.
    #[error(
        "metad {name} was removed from the cluster. Delete its data directory: it is no longer needed, and it contains \
         the private key of the cluster's certificate authority. To add this machine again, set it up anew with `qsfs \
         join`. After a set-up by hand, create a token with `qsfs token create --role metad`, join with an empty \
         directory (`qsfs metad join`), and run `systemctl start qsfs-metad`"
    )]
    Removed {
        /// Name of the node.
        name: NodeName,
    },
    /// An option is invalid; the text says which and what to do.
    #[error("{0}")]
    Option(String),
    /// The certificate or its key is unusable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The certificate authority is unusable.
    #[error(transparent)]
    Ca(#[from] CaError),
    /// The join token is invalid.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The cluster refused a request.
    #[error(transparent)]
    Metad(#[from] MetadError),
    /// The Raft log is damaged or cannot be accessed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state is damaged or cannot be accessed.
    #[error(transparent)]
    Machine(#[from] StateMachineError),
    /// The server failed.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// The log or state is damaged, and no peer is known from which it could be restored.
    #[error(
        "the log or state in {path} is damaged or missing, and this node knows no peer to restore it from. If it is \
         the only metad of its cluster, run `qsfs recover machine --data {path} --apply`, which reads the newest \
         state from the data disks of this machine. If it has none, `qsfs metad recover --data {path} --apply` \
         continues with an earlier state, and loses the states that were retained since. If other metads run, remove \
         this one (`qsfs metad remove NAME --apply`) and join with an empty directory",
        path = path.display()
    )]
    Alone {
        /// Data directory.
        path: PathBuf,
    },
    /// The node was stopped while it waited to rejoin the cluster.
    #[error("stopped before the cluster accepted this node again; start it again to continue")]
    Stopped,
    /// Raft stopped; the text is its reason.
    #[error("raft stopped: {0}")]
    Raft(String),
    /// A read found corrupt state while the node ran.
    #[error(
        "the state in {path} is corrupt ({reason}): this metad restarts by itself and rebuilds it from its snapshot \
         and log, or from its peers", path = path.display()
    )]
    Rotten {
        /// Data directory.
        path: PathBuf,
        /// What the read found.
        reason: String,
    },
    /// There is no space for data that must be durable.
    #[error(
        "the disk of {path} is full ({reason}): make room on it; this metad then restarts by itself and catches up. \
         Acknowledged changes are not lost", path = path.display()
    )]
    Full {
        /// Data directory.
        path: PathBuf,
        /// What could not be written, or how little is free.
        reason: String,
    },
    /// The node has left the cluster, and another start would not change that. The text says why and what to do.
    #[error("{0}")]
    StaysOut(String),
}

impl NodeError {
    /// Returns the kind of this error.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Metad(error) => error.kind(),
            Self::InUse { .. } => ErrorKind::Busy,
            Self::StaysOut(_) | Self::Removed { .. } => ErrorKind::Held,
            Self::Initialised { .. } => ErrorKind::Exists,
            Self::NotEmpty { .. } => ErrorKind::NotEmpty,
            Self::Empty { .. } => ErrorKind::NotFound,
            // An invalid option is not `Usage`, because scripts know exit code 1 for it.
            Self::Option(_) | Self::Token(_) => ErrorKind::InvalidInput,
            Self::Full { .. } => ErrorKind::NoSpace,
            Self::Io { .. }
            | Self::Malformed { .. }
            | Self::OtherCluster { .. }
            | Self::Identity(_)
            | Self::Ca(_)
            | Self::Log(_)
            | Self::Machine(_)
            | Self::Serve(_)
            | Self::Alone { .. }
            | Self::Stopped
            | Self::Raft(_)
            | Self::Rotten { .. } => ErrorKind::Other,
        }
    }
}
