//! Volumes, their leases, and the placement of their stripes.

use super::VolumeSettings;
use crate::non_empty;
use crate::units;
use qsfs_zstor::id::{BackendId, ClientId, DatafileId, Epoch, KeyId, VolumeId, VolumeName};
use qsfs_zstor::policy::Policy;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The point to which a volume can be recovered when its client is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Head {
    /// Newest committed journal datafile; `DatafileId(0)` before the first push. It only rises.
    pub datafile: DatafileId,
    /// First datafile of the meta stream that recovery has to read: the start of the newest complete checkpoint, or the
    /// volume's first journal datafile.
    pub recover_from: DatafileId,
}

/// The exclusive right to write a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Client that holds the lease.
    pub client: ClientId,
    /// `host:pid` of the client, for display.
    pub holder: String,
    /// Expiry without renewal, by the leader's clock, in ms since the epoch.
    pub expires_ms: u64,
}

/// Length of the prefix that the holder id of a mount shares with the client id of its state directory.
pub const CLIENT_PREFIX_BYTES: usize = 8;

/// Whether both ids belong to one state directory or to copies of it, as before and after a reboot. Older versions use
/// the client id itself as holder id.
pub fn are_related_holders(one: ClientId, other: ClientId) -> bool {
    one.as_bytes()[..CLIENT_PREFIX_BYTES] == other.as_bytes()[..CLIENT_PREFIX_BYTES]
}

/// A volume as metad stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Id of the volume.
    pub id: VolumeId,
    /// Unique name.
    pub name: VolumeName,
    /// Geometry of new stripes, and the losses that every stripe must survive.
    pub policy: Policy,
    /// Random name of the volume key.
    pub key_id: KeyId,
    /// Epoch of the newest writer.
    pub epoch: Epoch,
    /// Lease of the current writer, if there is one.
    pub lease: Option<Lease>,
    /// The range of journals from which the volume can be recovered.
    pub head: Head,
    /// Settings of the volume.
    pub settings: VolumeSettings,
    /// Creation time in ms since the epoch.
    pub created_ms: u64,
}

/// A removed volume that can be brought back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedVolume {
    /// The volume as it was, without a lease.
    pub volume: Volume,
    /// Plaintext bytes of its datafiles.
    pub bytes: u64,
    /// When the volume was removed, by the leader's clock, in ms since the epoch.
    pub removed_ms: u64,
    /// When the volume is deleted for good.
    pub delete_ms: u64,
}

/// The removed volumes, and the grace of volumes that are removed now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovedVolumes {
    /// The removed volumes, ordered by id.
    pub volumes: Vec<RemovedVolume>,
    /// Time in ms for which a volume that is removed now can be brought back.
    pub grace_ms: u64,
}

/// What a writer reports with every lease renewal. The status shows it, and it tells the leader when a write
/// needs room.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClientReport {
    /// Written bytes that are not pushed yet.
    pub at_risk_bytes: u64,
    /// Age of the oldest of these bytes in seconds.
    pub at_risk_age_s: u64,
    /// Bytes of local datafiles.
    pub local_bytes: u64,
    /// Why pushing is blocked, as text; empty when it is not.
    pub push_blocked: String,
    /// Why writes fail for lack of local disk space, with the path; empty when they do not. Not part of logged
    /// mutations, whose format is fixed.
    #[serde(skip)]
    pub disk_full: String,
    /// The state of the tail, or `None` if the mount has no tail. The field is not stored in the Raft log.
    #[serde(skip)]
    pub tail: Option<super::TailReport>,
    /// The progress of the push, or `None` unless a push is moving bytes. The field is not stored in the Raft log.
    #[serde(skip)]
    pub upload: Option<UploadReport>,
    /// The scheduled snapshot that should have been made by now, if any. The field is not stored in the Raft log.
    #[serde(skip)]
    pub overdue_snapshot: Option<OverdueSnapshot>,
    /// Bytes that only snapshots refer to. The field is not stored in the Raft log.
    #[serde(skip)]
    pub snapshot_bytes: u64,
    /// Whether the volume has hardly any space left. The field is not stored in the Raft log.
    #[serde(skip)]
    pub is_nearly_full: bool,
    /// Why writes are delayed, with `VOLUME` for the name of the volume; empty if they are not. The field is not stored
    /// in the Raft log.
    #[serde(skip)]
    pub slowdown: String,
    /// The plaintext bytes for which the backends must have room before a waiting write or a blocked push can go on, or
    /// 0 if none waits. Older writers do not report it. The field is not stored in the Raft log.
    #[serde(skip)]
    pub wanted_bytes: Option<u64>,
    /// How far back the snapshots reach. Older writers do not report it. The field is not stored in the Raft log.
    #[serde(skip)]
    pub snapshots: Option<crate::internal::SnapshotRange>,
    /// The committed bytes that no file or snapshot uses, if they are well over half of all; otherwise 0. Older writers
    /// do not report it. The field is not stored in the Raft log.
    #[serde(skip)]
    pub excess_dead_bytes: Option<u64>,
}

impl ClientReport {
    /// Returns why the writer cannot push, or `None` if it can.
    pub fn push_blocked(&self) -> Option<&str> {
        non_empty(&self.push_blocked)
    }

    /// Returns why writes fail for lack of local disk space, or `None` if they do not.
    pub fn disk_full(&self) -> Option<&str> {
        non_empty(&self.disk_full)
    }
}

/// A scheduled snapshot that was not made in time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OverdueSnapshot {
    /// Seconds since the snapshot was due. This is not a time of day, because the clock of the writer may be wrong.
    pub late_s: u64,
    /// Why the snapshot was not made; empty if that is not known.
    pub problem: String,
}

impl OverdueSnapshot {
    /// Returns why the snapshot was not made, if the writer knows the reason.
    pub fn problem(&self) -> Option<&str> {
        non_empty(&self.problem)
    }
}

/// Progress of the push of a mount. All sizes count written bytes, before compression and parity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UploadReport {
    /// Bytes that are not stored on the backends yet.
    pub left_bytes: u64,
    /// Recent rate; 0 if it is not measured yet.
    pub bytes_per_s: u64,
    /// Time left at that rate; null without a rate.
    pub eta_s: Option<u64>,
}

impl fmt::Display for UploadReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} left", units::bytes(self.left_bytes))?;
        if self.bytes_per_s > 0 {
            write!(f, " at {}/s", units::bytes(self.bytes_per_s))?;
        }
        match self.eta_s {
            Some(eta_s) => write!(f, ", about {}", units::seconds(eta_s)),
            None => Ok(()),
        }
    }
}

/// Backends for the `k + m` shards of one new stripe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementAnswer {
    /// The backend of each shard, in shard order.
    pub backends: Vec<BackendId>,
    /// Whether the stripe satisfies its policy. If not, it is re-silvered later.
    pub full_policy: bool,
    /// What is missing when the stripe is below policy, as text.
    pub missing: String,
}
