//! The output of `qsfs status --json` as types. Scripts rely on it: fields and values must not change.
//!
//! The name of a finding and the state of a backend are stored as text, so that an older client can show values that
//! only a newer metad knows. Code creates and compares them through [`FindingKind`] and [`BackendState`].

mod backend_state;
mod finding_kind;
pub(crate) mod local_admin;
pub(crate) mod offsite;
pub(crate) mod safe_state;
pub(crate) mod snapshot_range;

pub use backend_state::BackendState;
pub use finding_kind::{FindingKind, UnknownFinding};

use crate::api::{
    Drills, FollowerReport, RepairControls, Retention, SharedReport, TailReport, UploadReport,
};
use crate::non_empty;
use serde::{Deserialize, Serialize};

/// Version of the JSON format.
pub const SCHEMA_VERSION: u32 = 1;

/// Severity of a finding, and of the whole status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StatusVerdict {
    /// No problem.
    Ok,
    /// Something needs attention, but all data is available.
    Warning,
    /// Data is unavailable, or one more failure could make it so.
    Critical,
}

impl StatusVerdict {
    /// Returns the word that stands for this severity in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// A problem. `qsfs explain NAME` describes it and what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The name of a [`FindingKind`], such as `LOCATION_DOWN`.
    pub name: String,
    /// The affected location, node, backend, volume or process.
    pub subject: String,
    /// Description in one sentence.
    pub text: String,
    /// How urgent the problem is.
    pub severity: StatusVerdict,
}

impl Finding {
    /// Creates a finding about `subject`.
    pub fn new(
        kind: FindingKind,
        subject: impl ToString,
        severity: StatusVerdict,
        text: impl Into<String>,
    ) -> Self {
        Self {
            name: kind.name().to_owned(),
            subject: subject.to_string(),
            text: text.into(),
            severity,
        }
    }

    /// Returns the kind of the finding, or `None` if only a newer version knows it.
    pub fn kind(&self) -> Option<FindingKind> {
        self.name.parse().ok()
    }

    /// Returns whether the finding is of this kind.
    pub fn is(&self, kind: FindingKind) -> bool {
        self.name == kind.name()
    }
}

/// State of the metad nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QuorumStatus {
    /// Name of the leader; empty if none is known.
    pub leader: String,
    /// Number of voters.
    pub voters: u32,
    /// Number of voters that answered recently.
    pub healthy: u32,
    /// Raft term.
    pub term: u64,
    /// Index of the last applied log entry.
    pub applied: u64,
}

impl QuorumStatus {
    /// Returns the name of the leader, or `None` if the answering node knows no leader.
    pub fn leader(&self) -> Option<&str> {
        non_empty(&self.leader)
    }
}

/// Further failures that all data survives. The three numbers are alternatives and do not add up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct LossBudget {
    /// Number of locations that may fail, whichever they are.
    pub locations: u32,
    /// Number of nodes that may fail, whichever they are.
    pub nodes: u32,
    /// Number of backends that may fail, whichever they are.
    pub backends: u32,
}

/// State of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// Name of the volume.
    pub name: String,
    /// Numbers of data and parity shards, such as `4+4`.
    pub policy: String,
    /// Epoch of the newest writer.
    pub epoch: u64,
    /// `host:pid` of the writer; null when there is none.
    pub writer: Option<String>,
    /// Newest committed journal datafile.
    pub head: u64,
    /// Number of committed datafiles.
    pub datafiles: u64,
    /// Number of datafiles that do not survive the losses that the policy requires.
    pub below_policy: u64,
    /// Number of datafiles with fewer than `k` reachable shards.
    pub unreadable: u64,
    /// Committed bytes before compression and encryption.
    pub bytes: u64,
    /// Written bytes that are not pushed yet, as reported by the writer. Without a tail, they exist only on the client.
    pub at_risk_bytes: u64,
    /// Age of the oldest of these bytes in seconds.
    pub at_risk_age_s: u64,
    /// The amount and the age may be higher, because the answering metad node has no report of the writer yet, or
    /// because of `tail_absent`.
    #[serde(default)]
    pub at_risk_unknown: bool,
    /// Further failures that the data of the volume survives.
    pub loss_budget: LossBudget,
    /// Further failures after which the volume can still be mounted and read. Unlike `loss_budget`, it also counts the
    /// metadata nodes, and its `backends` are disks, each with all backends on it. It is null from an older metad.
    #[serde(default)]
    pub may_still_fail: Option<LossBudget>,
    /// A sentence for each reason why less may fail than `loss_budget` says.
    #[serde(default)]
    pub limited_by: Vec<String>,
    /// Sentences that say which loss the files survive, and what keeps working then. It is empty from an older metad.
    #[serde(default)]
    pub survives: String,
    /// A sentence with the command for a safer or cheaper policy; empty if the backends allow none.
    #[serde(default)]
    pub advice: String,
    /// Bytes that only snapshots refer to, as last reported by the writer.
    #[serde(default)]
    pub snapshot_bytes: u64,
    /// Number of datafiles that still have the geometry of a former policy.
    #[serde(default)]
    pub to_reencode: u64,
    /// The tail as reported by the writer; null if it has none.
    #[serde(default)]
    pub tail: Option<TailReport>,
    /// The read-only mounts and standbys. metad also lists the shared mounts that do not lead, because a handover
    /// needs their reports; `qsfs status` leaves them out.
    #[serde(default)]
    pub followers: Vec<FollowerReport>,
    /// Schedule and last result of recovery drills.
    #[serde(default)]
    pub drills: Option<Drills>,
    /// Whether the recovery kit of the volume opens the label of the cluster that the backends have now.
    #[serde(default)]
    pub kit_recovers_cluster: bool,
    /// Progress of the push as reported by the writer; null unless a push is moving bytes.
    #[serde(default)]
    pub upload: Option<UploadReport>,
    /// The retained states and what they hold; null if the volume has no retention. `datafiles` and `bytes` do not
    /// include what is held.
    #[serde(default)]
    pub retention: Option<Retention>,
    /// The shared mounts, beginning with the leading mount.
    #[serde(default)]
    pub shared_mounts: Vec<SharedMountStatus>,
    /// The copies outside of the cluster, as `qsfs mirror` has last reported them.
    #[serde(default)]
    pub mirrors: Vec<crate::internal::MirrorReport>,
    /// What survives the loss that the policy names; null while no datafile is below the policy.
    #[serde(default)]
    pub safe_state: Option<crate::internal::SafeState>,
    /// What takeovers have set aside, until it is discarded.
    #[serde(default)]
    pub set_aside: Option<crate::internal::SetAsideStatus>,
    /// A part of the tail may be only on an absent disk. Its size is not known, so `at_risk_unknown` is set too.
    #[serde(default)]
    pub tail_absent: bool,
    /// Datafiles that files use, and of which a recovery has found nothing. `unreadable` does not count them.
    #[serde(default)]
    pub unrecorded: u64,
    /// The part of `unreadable` that has enough shards, but was damaged before these got their hashes.
    #[serde(default)]
    pub undecryptable: u64,
    /// What the disks hold at the policy. `None` if they cannot meet it, and from older versions.
    #[serde(default)]
    pub capacity: Option<crate::internal::VolumeCapacity>,
    /// What is only at home. `None` unless `--offsite-within` is longer than its default and a leader answers.
    #[serde(default)]
    pub offsite: Option<crate::internal::OffsiteStatus>,
    /// Why the writer delays writes, and what would help; empty if it does not.
    #[serde(default)]
    pub slowdown: String,
    /// The locations at which the volume stays. Empty if its policy names a location, or the cluster has only one.
    #[serde(default)]
    pub locations: Vec<String>,
    /// The locations without which some of its datafiles cannot be read. Empty if `locations` is empty.
    #[serde(default)]
    pub depends_on: Vec<String>,
    /// The snapshots, as last reported by the writer; null if that is not known.
    #[serde(default)]
    pub snapshots: Option<crate::internal::SnapshotRange>,
    /// The locations whose loss would cost files now.
    #[serde(default)]
    pub needs_locations: Vec<String>,
    /// Journals and checkpoints that still lack their extra parity, also those of retained states.
    #[serde(default)]
    pub journals_without_extra_parity: u64,
    /// The part of `bytes` that no file or snapshot uses if that is well over half, as while compaction is paused, and
    /// otherwise 0. It is as last reported by the writer, and null if that is not known.
    #[serde(default)]
    pub excess_dead_bytes: Option<u64>,
}

impl VolumeStatus {
    /// Returns whether the mount with this `host:pid` is one of the shared mounts.
    pub fn has_shared_mount(&self, holder: &str) -> bool {
        self.shared_mounts
            .iter()
            .any(|mount| mount.holder == holder)
    }
}

/// State of a shared mount.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SharedMountStatus {
    /// `host:pid` of the mount.
    pub holder: String,
    /// What the mount has reported. Whether it leads is taken from the lease, which is more current.
    #[serde(flatten)]
    pub report: SharedReport,
}

impl SharedMountStatus {
    /// Creates the status of the mount with this `host:pid`.
    pub const fn new(holder: String, report: SharedReport) -> Self {
        Self { holder, report }
    }
}

/// Progress of re-silvering, which restores the policy of all datafiles.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ResilverStatus {
    /// Number of shards to rebuild or move.
    pub pending_shards: u64,
    /// Number of running rebuilds.
    pub running: u64,
    /// Recent rate in bytes per second.
    pub bytes_per_s: u64,
    /// Estimated time to completion in seconds at that rate.
    pub eta_s: Option<u64>,
    /// What repairs wait for; null if nothing holds them up.
    pub waiting_for: Option<String>,
    /// Pauses and limits; null if there are none.
    #[serde(default)]
    pub controls: Option<RepairControls>,
    /// The location of each agent that rebuilds, moves or re-encodes now. These agents share the limits.
    #[serde(default)]
    pub working_at: Vec<String>,
    /// The moves that make backends equally full; null if none are needed or possible. They are not repairs, and do
    /// not count in `pending_shards` and `running`.
    #[serde(default)]
    pub rebalancing: Option<RebalanceStatus>,
    /// The announced absences that have not ended.
    #[serde(default)]
    pub absences: Vec<crate::api::Absence>,
}

/// Progress of rebalancing, which moves shards from fuller backends to emptier ones.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RebalanceStatus {
    /// Percentage points by which the fullest backend is fuller than the emptiest.
    pub spread_points: u64,
    /// Number of running moves.
    pub running: u64,
    /// Recent rate in bytes per second.
    pub bytes_per_s: u64,
    /// What further moves wait for; null if nothing holds them up.
    pub waiting_for: Option<String>,
}

/// Numbers of damaged shards since the cluster was created. The counters are replicated.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RotStatus {
    /// Corrupt and missing shards found by reads.
    pub found_by_read: u64,
    /// Corrupt and missing shards found by scrubs.
    pub found_by_scrub: u64,
    /// Reported shards that were rebuilt.
    pub repaired: u64,
}

/// State of a backend.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BackendStatus {
    /// Id of the backend.
    pub id: u64,
    /// Location of the backend.
    pub location: String,
    /// Node of the backend.
    pub node: String,
    /// The word for a [`BackendState`], such as `up`.
    pub state: String,
    /// Used bytes.
    pub used_bytes: u64,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Number of shards that records place on the backend.
    pub shards: u64,
    /// End of the last complete scrub in RFC 3339 format; null is never.
    pub last_scrub: Option<String>,
    /// Bytes that the backend can still store; 0 if it takes no shards now.
    #[serde(default)]
    pub free_bytes: u64,
    /// Names of the volumes that have a part of their tail on the backend.
    #[serde(default)]
    pub tails: Vec<String>,
    /// The directory of the backend on its machine; empty if its agent has not reported it to this leader.
    #[serde(default)]
    pub path: String,
    /// The model of the disk below the backend; empty if it is not known.
    #[serde(default)]
    pub model: String,
    /// The serial number of that disk; empty if it is not known.
    #[serde(default)]
    pub serial: String,
    /// The directory as `KERNEL/DEVICE/PATH IN THE FILESYSTEM`, which is the same in all containers of its machine;
    /// empty if it is not known.
    #[serde(default)]
    pub place: String,
}

impl BackendStatus {
    /// Creates a status with this state and default values in all other fields.
    pub fn in_state(state: BackendState) -> Self {
        Self {
            state: state.as_str().to_owned(),
            ..Self::default()
        }
    }

    /// Returns the state of the backend, or `None` if only a newer version knows it.
    pub fn state(&self) -> Option<BackendState> {
        BackendState::from_word(&self.state)
    }

    /// Returns whether the backend is in this state.
    pub fn is(&self, state: BackendState) -> bool {
        self.state == state.as_str()
    }
}

/// Returns a message which says that a backend holds the tails of these volumes, and how to remove the tails.
pub fn holds_tails(backend: u64, volumes: &[String]) -> String {
    let volumes = volumes.join(" and of ");
    format!(
        "disk {backend} holds the tail of {volumes}, with changes that are not pushed yet. While the disk is drained, \
         the writer of a volume pushes them. If the writer is gone, mount the volume again, or on another machine with \
         --takeover. A tail that a takeover has set aside stays until `qsfs takeover --discard-newer`"
    )
}

/// Status of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The [`SCHEMA_VERSION`] of the program that made the status.
    pub schema_version: u32,
    /// Highest severity of the findings.
    pub verdict: StatusVerdict,
    /// All findings, the most severe first.
    pub findings: Vec<Finding>,
    /// State of the metad nodes.
    pub quorum: QuorumStatus,
    /// All volumes.
    pub volumes: Vec<VolumeStatus>,
    /// Progress of re-silvering.
    pub resilver: ResilverStatus,
    /// Damage found and repaired.
    pub rot: RotStatus,
    /// All backends.
    pub backends: Vec<BackendStatus>,
    /// Time of the newest backup of the metadata in ms since the epoch; 0 if none is known.
    #[serde(default)]
    pub last_backup_ms: u64,
    /// Time of the newest backup on the backends in ms since the epoch; 0 if none is known.
    #[serde(default)]
    pub last_stored_backup_ms: u64,
    /// Seconds until the backends are full if the stored data grows as it did in the last 30 days; null if it does not
    /// grow, or was watched for less than a day.
    #[serde(default)]
    pub full_in_s: Option<u64>,
}
