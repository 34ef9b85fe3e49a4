//! All gauges. The name of each is `qsfs_` and that of its constant in lower case.

use prometheus::{GaugeVec, Opts};
use std::sync::LazyLock;

/// A gauge with `LABELS` labels.
#[derive(Debug)]
pub struct Gauge<const LABELS: usize>(LazyLock<GaugeVec>);

impl<const LABELS: usize> Gauge<LABELS> {
    /// Sets the value for these labels.
    pub fn set(&self, labels: [&str; LABELS], value: u64) {
        self.set_ratio(labels, value as f64);
    }

    /// Sets a value that is not a whole number.
    pub fn set_ratio(&self, labels: [&str; LABELS], value: f64) {
        self.0.with_label_values(&labels).set(value);
    }

    /// Removes all values.
    pub fn clear(&self) {
        self.0.reset();
    }
}

macro_rules! gauges {
    ($($(#[$attribute:meta])* $name:ident [$($label:literal),*]: $help:literal)*) => { $(
        #[doc = $help]
        $(#[$attribute])*
        pub static $name: Gauge<{ <[&str]>::len(&[$($label),*]) }> = Gauge(LazyLock::new(|| {
            let name = format!("qsfs_{}", stringify!($name).to_lowercase());
            crate::register(GaugeVec::new(Opts::new(name, $help), &[$($label),*]))
        }));
    )* };
}

gauges! {
    BUILD_INFO ["role", "version"]: "Role and version of the process; always 1."
    RAFT_IS_LEADER []: "1 if this metadata node leads."
    RAFT_HAS_LEADER []: "1 if this metadata node knows a leader."
    RAFT_TERM []: "Raft term of this metadata node."
    RAFT_APPLIED_INDEX []: "Index of the newest applied log entry."
    RAFT_UNAPPLIED_ENTRIES []: "Log entries that wait for their commit or to be applied."
    METAD_DISK_FREE_BYTES []: "Free space on the disk of this metadata node."
    METAD_BACKUP_TIMESTAMP_SECONDS []: "Time of the newest backup of this metadata node."
    CLUSTER_VERDICT []: "Verdict of the status: 0 ok, 1 warning, 2 critical."
    CLUSTER_FINDING ["name", "subject", "severity"]: "A finding of the status; always 1."
    CLUSTER_SHARDS_TO_REBUILD []: "Shards that must be rebuilt or moved."
    VOLUME_STORED_BYTES ["volume"]: "Committed bytes before compression and parity."
    VOLUME_AT_RISK_BYTES ["volume"]: "Bytes that are not pushed yet, as the writer last reported."
    VOLUME_AT_RISK_AGE_SECONDS ["volume"]: "Age of the oldest byte that is not pushed, as the writer last reported."
    VOLUME_DATAFILES_BELOW_POLICY ["volume"]: "Datafiles that survive less than the policy promises."
    VOLUME_DATAFILES_TO_REENCODE ["volume"]: "Datafiles that still have the geometry of a former policy."
    #[doc(hidden)]
    VOLUME_MAY_STILL_FAIL ["volume", "kind"]: "Locations, nodes or disks that may fail before the volume is unusable."
    VOLUME_RETENTION_SECONDS ["volume"]: "Time for which earlier states are kept; 0 without retention."
    VOLUME_HELD_BYTES ["volume"]: "Bytes that only retained states need, before compression and parity."
    VOLUME_HELD_UNTIL_TIMESTAMP_SECONDS ["volume"]: "When all bytes that are held now are freed; 0 if none are held."
    AGENT_JOBS []: "Rebuilds and deletions that wait or run on this agent."
    BACKEND_HEALTHY ["backend"]: "1 if the disk of the backend works."
    BACKEND_USED_BYTES ["backend"]: "Bytes that the backend stores."
    BACKEND_FREE_BYTES ["backend"]: "Bytes that the backend can still store."
    BACKEND_SCRUB_PROGRESS_RATIO ["backend"]: "Progress of the running scrub; 1 if none is running."
    BACKEND_SCRUB_TIMESTAMP_SECONDS ["backend"]: "End of the last complete scrub."
    MOUNT_UP ["volume"]: "1 if the mount of a staged volume answers; only from the CSI driver."
    MOUNT_LOSS_WINDOW_SECONDS ["volume"]: "Age of the oldest change that exists only on this machine."
    MOUNT_TAIL_BYTES ["volume"]: "Bytes that the tail takes on the agents."
    MOUNT_AT_RISK_BYTES ["volume"]: "Bytes that are not pushed yet."
    MOUNT_AT_RISK_AGE_SECONDS ["volume"]: "Age of the oldest byte that is not pushed."
    MOUNT_PUSH_QUEUE_DATAFILES ["volume"]: "Sealed datafiles that wait for their commit."
    MOUNT_LOCAL_BYTES ["volume"]: "Bytes of all local datafiles."
}
