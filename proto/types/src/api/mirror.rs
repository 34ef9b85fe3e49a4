//! What the copier of a mirror tells the cluster. It is shown to the owner, and never affects a decision of metad.

use serde::{Deserialize, Serialize};

/// How often a copier lists a mirror and downloads a sample of it.
pub const MIRROR_CHECK_EVERY_MS: u64 = 7 * 24 * 3_600_000;
/// The header in which an S3 gateway names its cluster, so that a copier can refuse it as a target.
pub const GATEWAY_CLUSTER_HEADER: &str = "x-qsfs-cluster";

/// The condition of one mirror of a volume. Times are in ms since the epoch by the cluster's clock, and 0 is never.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MirrorReport {
    /// Where the mirror is: `HOST:/PATH`, or `s3://BUCKET/PREFIX at SERVER`. It identifies the mirror.
    pub target: String,
    /// When metad got this report.
    pub reported_ms: u64,
    /// The time of the newest complete state.
    pub state_ms: u64,
    /// The newest journal of that state. The mirror is current while this is the head of the volume.
    pub head: u64,
    /// When the mirror was last known to be current.
    pub current_ms: u64,
    /// How long the mirror may be behind the volume without a finding.
    pub warn_after_ms: u64,
    /// The number of states in the mirror.
    pub states: u64,
    /// The number of states that stay beyond their time, because the volume has shrunk to less than half.
    pub held_states: u64,
    /// The bytes of all objects in the mirror.
    pub stored_bytes: u64,
    /// The bytes of the state that is being copied, or else of the newest state.
    pub state_bytes: u64,
    /// The part of `state_bytes` that is still to be copied.
    pub left_bytes: u64,
    /// The recent rate of the copy.
    pub bytes_per_s: u64,
    /// When the last check ended.
    pub checked_ms: u64,
    /// The number of objects that states need, and that are missing or damaged.
    pub lost_objects: u64,
    /// The number of such objects that were copied again after the last check.
    pub repaired_objects: u64,
    /// Whether the disk with the mirror is not mounted.
    pub is_unplugged: bool,
    /// Why the last attempt to copy has failed; empty if it has not.
    pub problem: String,
    /// When the copier has found that states were gone which no copier had deleted.
    pub emptied_ms: u64,
}
