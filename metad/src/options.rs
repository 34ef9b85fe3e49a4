//! Options and results of `qsfs metad bootstrap`, `join`, `serve`, `restore` and `recover`.

use crate::backup::BackupFacts;
use qsfs_proto::api::ClusterSettings;
use qsfs_proto::context::Context;
use qsfs_proto::token::JoinToken;
use qsfs_zstor::id::{LocationName, MetadId, NodeName};
use std::path::PathBuf;
use std::time::Duration;

/// Lifetime of the tokens that a bootstrap prints.
pub const BOOTSTRAP_TOKEN_TTL_MS: u64 = 24 * 3_600_000;

/// Options of [`bootstrap`](fn@crate::bootstrap).
#[derive(Debug, Clone)]
pub struct BootstrapOptions {
    /// Name of the first metad.
    pub name: NodeName,
    /// Location of the first metad.
    pub location: LocationName,
    /// `host:port` to listen on.
    pub listen: String,
    /// `host:port` that others connect to, if it is not `listen`.
    pub advertise: Option<String>,
    /// Data directory; created if missing, otherwise it must be empty.
    pub data: PathBuf,
    /// Settings of the cluster.
    pub settings: ClusterSettings,
    /// Lifetime of certificates; `None` is [`qsfs_proto::ca::LEAF_VALIDITY`].
    pub certificate_life: Option<Duration>,
    /// How long removed volumes can be brought back; `None` is
    /// [`VOLUME_GRACE_MS`](crate::state::removed_volumes::VOLUME_GRACE_MS).
    pub volume_grace: Option<Duration>,
    /// Number of join tokens to create for agents, in addition to two for metads.
    pub agent_tokens: usize,
}

/// Result of a bootstrap.
#[derive(Debug)]
pub struct Bootstrapped {
    /// Admin certificate and address of the new cluster.
    pub context: Context,
    /// Single-use join tokens: two for metads, then those for agents.
    pub tokens: Vec<JoinToken>,
    /// Warnings to show to the admin.
    pub warnings: Vec<String>,
}

/// Options of [`join`](fn@crate::join).
#[derive(Debug, Clone)]
pub struct JoinOptions {
    /// Join token as printed.
    pub token: String,
    /// Name of the new metad, unique in the cluster.
    pub name: NodeName,
    /// Location of the new metad.
    pub location: LocationName,
    /// `host:port` to listen on.
    pub listen: String,
    /// `host:port` that others connect to, if it is not `listen`.
    pub advertise: Option<String>,
    /// Data directory; created if missing, otherwise it must be empty.
    pub data: PathBuf,
}

/// Result of a join; the metad can be served now.
#[derive(Debug, Clone)]
pub struct Joined {
    /// Raft id of the new metad.
    pub id: MetadId,
}

/// Options of [`restore`](fn@crate::restore).
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// File of the backup. The key of the certificate authority is expected next to it ([`crate::backup::key_path`]).
    pub backup: PathBuf,
    /// Name of the first metad.
    pub name: NodeName,
    /// Location of the first metad.
    pub location: LocationName,
    /// `host:port` to listen on.
    pub listen: String,
    /// `host:port` that others connect to, if it is not `listen`.
    pub advertise: Option<String>,
    /// Data directory; created if missing, otherwise it must be empty.
    pub data: PathBuf,
}

/// Result of a restore or recovery: a cluster with one metad.
#[derive(Debug)]
pub struct Restored {
    /// Admin certificate and address of the cluster.
    pub context: Context,
    /// Single-use join tokens for the other metads.
    pub tokens: Vec<JoinToken>,
    /// What the restored state contains.
    pub facts: BackupFacts,
}

/// Options of [`recover`](fn@crate::recover).
#[derive(Debug, Clone)]
pub struct RecoverOptions {
    /// Data directory of the surviving node, which must be stopped.
    pub data: PathBuf,
    /// Recover; otherwise only report what would happen.
    pub apply: bool,
}

/// Result of [`recover`](fn@crate::recover).
#[derive(Debug)]
pub enum Recovery {
    /// What would happen; nothing was changed.
    Plan {
        /// Name of the surviving node.
        name: NodeName,
        /// Index of the newest log entry that it holds.
        applied: u64,
        /// Term of that entry.
        term: u64,
        /// Log time of that entry, ms since the epoch.
        time_ms: u64,
        /// An earlier recovery was interrupted and will be continued.
        interrupted: bool,
        /// Error of a log that lost its end: the node once held more entries.
        short: Option<String>,
    },
    /// The surviving node is now the only one of its cluster.
    Done(Box<Restored>),
}

/// Options of [`serve`](fn@crate::serve).
#[derive(Debug, Clone)]
pub struct ServeOptions {
    /// Data directory from a bootstrap or join.
    pub data: PathBuf,
}
