//! Settings of the cluster and of volumes.

use serde::{Deserialize, Serialize};

/// Time in ms after a restore or recovery of the cluster in which shards without a record are kept: a client that was
/// offline, or a newer backup, may still have their records.
pub const RESTORED_GRACE_MS: u64 = 30 * 24 * 3_600_000;

/// Settings of the whole cluster, replicated by metad. Durations are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// Time between two heartbeats of an agent.
    pub heartbeat_ms: u64,
    /// Time without heartbeats after which a backend is suspect.
    pub suspect_after_ms: u64,
    /// Time without heartbeats after which a backend is down.
    pub down_after_ms: u64,
    /// Time a backend may be down before it is lost and its shards are rebuilt elsewhere.
    pub lost_after_ms: u64,
    /// Time from the end of one scrub of a backend to the start of the next; 0 disables periodic scrubs.
    pub scrub_interval_ms: u64,
    /// Maximum rate in bytes per second at which a scrub reads from one backend; 0 is unlimited.
    pub scrub_bytes_per_s: u64,
    /// Time for which the pieces of a released datafile are kept.
    pub tombstone_grace_ms: u64,
    /// Time after which a lease that is not renewed expires.
    pub lease_ttl_ms: u64,
    /// Maximum number of concurrent rebuilds in the cluster.
    pub rebuilds_max: u32,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            heartbeat_ms: 1_000,
            suspect_after_ms: 5_000,
            down_after_ms: 15_000,
            lost_after_ms: 600_000,
            // Weekly scrubs of 4 TB would read more than the 180 TB a year for which NAS disks are rated.
            scrub_interval_ms: 30 * 24 * 3_600_000,
            scrub_bytes_per_s: 64 << 20,
            tombstone_grace_ms: 3_600_000,
            lease_ttl_ms: 10_000,
            rebuilds_max: 16,
        }
    }
}

/// Settings of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSettings {
    /// Maximum time from the first byte of a datafile until it is sealed.
    pub push_interval_ms: u64,
    /// Size at which a datafile is sealed.
    pub datafile_bytes: u64,
    /// Maximum bytes of user data; 0 is unlimited.
    pub quota_bytes: u64,
}

impl Default for VolumeSettings {
    fn default() -> Self {
        Self {
            push_interval_ms: 15 * 60_000,
            datafile_bytes: 64 << 20,
            quota_bytes: 0,
        }
    }
}
