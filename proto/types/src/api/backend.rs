//! Backends and the agents that host them.

use super::Secret;
use crate::non_empty;
use qsfs_zstor::id::{AgentId, BackendId, LocationName, NodeName};
use serde::{Deserialize, Serialize};

/// The longest time for which a routine job waits while a disk rests. It always includes a time for maintenance, unless
/// the machine is off then.
pub const PUT_OFF_MAX: std::time::Duration = std::time::Duration::from_secs(25 * 3_600);

/// State of a backend as decided by metad.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The agent reports the backend as healthy.
    Up,
    /// No heartbeat came for a short time.
    Suspect,
    /// No heartbeat came for longer, or the agent reports that the backend failed.
    Down,
    /// The backend was down for too long; its shards are rebuilt elsewhere.
    Lost,
}

impl Verdict {
    /// Returns the word that stands for this verdict in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Lost => "lost",
        }
    }
}

/// What an operator wants a backend to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Intent {
    /// Store shards.
    Serve,
    /// Take no new shards; move the present shards to other backends.
    Drain,
    /// The backend was removed for good.
    Retire,
}

/// How to reach a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendAddress {
    /// `host:port` of the 0-db server.
    pub endpoint: String,
    /// 0-db namespace.
    pub namespace: String,
    /// Password of the namespace.
    pub password: Option<Secret>,
    /// Whether to use TLS with the cluster's CA. True for backends that an agent hosts, false for an attached 0-db.
    pub tls: bool,
}

/// A backend as metad stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// Id of the backend.
    pub id: BackendId,
    /// Agent that hosts or attached the backend.
    pub agent: AgentId,
    /// Location of the agent.
    pub location: LocationName,
    /// Node of the agent.
    pub node: NodeName,
    /// How to reach the backend.
    pub address: BackendAddress,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// State as decided by metad.
    pub verdict: Verdict,
    /// Time of the newest state change, by the leader's clock, in ms since the epoch.
    pub verdict_since_ms: u64,
    /// What the operator wants the backend to do.
    pub intent: Intent,
}

/// What an agent reports of a backend with every heartbeat, and what metad adds when it is asked. This is not
/// replicated.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BackendFacts {
    /// The backend that these facts describe.
    pub backend: BackendId,
    /// False when the directory is missing or the disk fails; `problem` has the reason.
    pub healthy: bool,
    /// Why the backend is not healthy, as text; empty when it is.
    pub problem: String,
    /// Used bytes.
    pub used_bytes: u64,
    /// Bytes that can still be stored: the smaller of quota and free disk space.
    pub free_bytes: u64,
    /// Number of stored pieces.
    pub pieces: u64,
    /// End of the last complete scrub in ms since the epoch; 0 is never.
    pub last_scrub_ms: u64,
    /// Progress of the running scrub in percent; `None` when none is running.
    pub scrub_percent: Option<u8>,
    /// Damaged shards that scrubs have found since the agent started.
    pub scrub_found: u64,
    /// Age of these facts when they were sent; older agents do not report it.
    pub age_ms: Option<u64>,
    /// The 0-db may acknowledge a piece before it is durable, so that a power cut can lose it.
    pub unsynced: bool,
    /// Bytes of released shards that are still to be deleted. metad adds this number, because the agent does not know
    /// it. It is 0 from older versions, and while a new leader is still counting.
    pub deleting_bytes: u64,
    /// Bytes of shards that belong to no record, as the last complete scrub found. Older agents do not report them.
    pub orphaned_bytes: u64,
    /// How long the agent keeps what it is told to delete. Such pieces count as orphaned, and not as used. It is 0 from
    /// older agents.
    pub delete_delay_ms: u64,
    /// The agent has just started, and still reads the index of this backend. The backend is not healthy yet, but is
    /// not given up either.
    #[serde(default)]
    pub is_starting: bool,
    /// The disks below a hosted backend. Backends with the same entry fail together, also those of different agents.
    /// Older agents report none. metad passes on only the id of another backend that stands for the same disk.
    #[serde(default)]
    pub disks: Vec<String>,
    /// The type of the backend's filesystem if it may not keep what was synced, such as `fuse.rclone`; otherwise empty.
    #[serde(default)]
    pub unsafe_filesystem: String,
    /// The directory of a hosted backend. Most heartbeats leave it out, and metad does not pass it on.
    #[serde(default)]
    pub path: String,
    /// The agent has a time of day for maintenance, and this is another time. Routine jobs leave the disk alone.
    #[serde(default)]
    pub is_resting: bool,
    /// Set while a directory with tails cannot be read. Older agents do not report it, and metad does not pass it on.
    #[serde(default)]
    pub absent_tails: Option<crate::internal::AbsentTails>,
    /// Set once the disk of a hosted backend has failed or was timed. Older agents do not report it, and metad does not
    /// pass it on.
    #[serde(default)]
    pub disk_condition: Option<DiskCondition>,
    /// Set while the disk of a hosted backend is there. Older agents do not report it, and metad does not pass it on.
    #[serde(default)]
    pub witness: Option<crate::internal::DiskWitness>,
    /// The bytes that contents leave free for journals and checkpoints. metad adds this number. It is 0 from older
    /// versions.
    #[serde(default)]
    pub names_reserve_bytes: u64,
    /// The bytes that deletions must free before the backend has room again, because other files have taken the reserve
    /// of its store. It is 0 from attached 0-dbs and older agents.
    #[serde(default)]
    pub overdrawn_bytes: u64,
    /// The model of the disk below a hosted backend, as last seen while it worked; empty if it is not known. It is sent
    /// together with `path`, and metad does not pass it on.
    #[serde(default)]
    pub model: String,
    /// The serial number of that disk, in the same way.
    #[serde(default)]
    pub serial: String,
    /// Names the directory of a healthy hosted backend in a way that holds in all containers of its machine. It is sent
    /// in the same way.
    #[serde(default)]
    pub place: String,
}

/// What an agent has seen of a disk since it started, in the last 30 days at most.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DiskCondition {
    /// How often the disk has failed. A burst of errors counts once, and so does an outage.
    pub failures: u32,
    /// The error with which the last failure began.
    pub last_error: String,
    /// The usual time for a request of up to 1 MiB, in the better minutes of the disk. It is 0 if it is unknown.
    pub request_ms: u64,
    /// Whether `request_ms` covers enough work to outlast the pauses of a healthy disk.
    pub is_sustained: bool,
}

impl DiskCondition {
    /// Whether the disk has failed more often than a hiccup or a single bad sector explains.
    pub const fn fails_repeatedly(&self) -> bool {
        self.failures >= 3
    }
}

impl BackendFacts {
    /// Returns why the backend is not healthy, if the agent has given a reason.
    pub fn problem(&self) -> Option<&str> {
        non_empty(&self.problem)
    }
}

/// Result of an agent's attempt to connect to another agent's address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressCheck {
    /// Agent that should answer there.
    pub agent: AgentId,
    /// `host:port` that was checked.
    pub endpoint: String,
    /// Why the address has been unreachable for at least [`ClusterSettings::down_after_ms`](super::ClusterSettings);
    /// empty when it is reachable.
    pub problem: String,
}

impl AddressCheck {
    /// Returns why the address is unreachable, or `None` if it is reachable.
    pub fn problem(&self) -> Option<&str> {
        non_empty(&self.problem)
    }
}

/// An agent as metad stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agent {
    /// Id of the agent.
    pub id: AgentId,
    /// Location of the machine on which the agent runs.
    pub location: LocationName,
    /// Name of that machine.
    pub node: NodeName,
}
