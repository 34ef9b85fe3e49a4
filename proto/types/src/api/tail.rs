//! The tail of a volume: what was written after the head, and which backends have copies of it.

use crate::non_empty;
use qsfs_zstor::id::{BackendId, ClientId, Epoch, VolumeId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum number of segments in one tail. Each failure of a member adds a segment, which stays until the next push.
pub const SEGMENTS_MAX: usize = 64;

/// When an `fsync` returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum FsyncMode {
    /// When the data is on the local disk.
    #[default]
    Local,
    /// When it is also on the disks of two locations.
    Remote,
    /// Works like `Remote`. Once an `fsync` has waited for this many ms, the mode works like `Local` until the tail has
    /// caught up.
    Degrade(u64),
}

impl fmt::Display for FsyncMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local => f.write_str("local"),
            Self::Remote => f.write_str("remote"),
            Self::Degrade(ms) if ms % 1_000 == 0 => write!(f, "remote,degrade={}s", ms / 1_000),
            Self::Degrade(ms) => write!(f, "remote,degrade={ms}ms"),
        }
    }
}

/// Identifies a segment within its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct SegmentId {
    /// Epoch of its writer.
    pub epoch: Epoch,
    /// Counts the segments of that epoch.
    pub number: u32,
}

/// A part of the tail that is stored on one set of backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TailSegment {
    /// Id of the segment.
    pub id: SegmentId,
    /// Each of these backends has every acknowledged entry.
    pub members: Vec<BackendId>,
    /// Whether a remote `fsync` may rely on the segment.
    pub required: bool,
    /// Number of acknowledged entries. It is set when the writer has moved on to another segment.
    pub acknowledged: Option<u64>,
    /// Set by a takeover: operations with a higher sequence number are not part of the volume.
    pub last_sequence: Option<u64>,
}

impl TailSegment {
    /// Whether a segment cannot be read, which makes the later ones useless. A later segment with more members is the
    /// exception, because the writer sends everything to it again.
    #[doc(hidden)]
    pub fn have_gap(segments: &[Self], is_readable: impl Fn(&Self) -> bool) -> bool {
        let mut members_max = 0;
        segments.iter().rev().any(|segment| {
            members_max = members_max.max(segment.members.len());
            segment.members.len() == members_max && !is_readable(segment)
        })
    }
}

/// Where the tail is. Only the writer changes it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TailLog {
    /// Epoch of the last change.
    pub epoch: Epoch,
    /// Rises with each change within an epoch, so that a late request cannot undo a newer one.
    pub version: u64,
    /// The client that made the change. Its state directory has everything that the segments have.
    pub writer: Option<ClientId>,
    /// The segments, the oldest first.
    pub segments: Vec<TailSegment>,
}

/// Says that a backend cannot read one of its directories with tails, which is usually on an SSD.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AbsentTails {
    /// The directory on the agent's machine.
    pub dir: String,
    /// The segments that the backend has in its other directories.
    pub readable: Vec<VolumeSegment>,
}

/// Identifies a segment within the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSegment {
    /// The volume whose tail has the segment.
    pub volume: VolumeId,
    /// The segment within that tail.
    pub id: SegmentId,
}

/// A request to the writer to leave the volume to a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// Epoch of the writer that is asked. The request expires when this epoch ends.
    pub epoch: Epoch,
    /// The standby that shall become the writer.
    pub to: ClientId,
}

/// What metad stores about the tail and the failover of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeTail {
    /// The mode for mounts that have no `fsync` option of their own.
    pub fsync: FsyncMode,
    /// The newest request for a handover.
    pub handover: Option<Handover>,
    /// Where the tail is.
    pub log: TailLog,
    /// The snapshot that another machine asks the writer to make or remove. The request is stored here because mounts
    /// read this row anyway.
    pub snapshot_request: Option<SnapshotRequest>,
}

/// What a writer reports about its tail.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TailReport {
    /// Age of the oldest change that exists only on the client.
    pub window_ms: u64,
    /// Bytes that the tail takes on the agents, all copies together.
    pub stored_bytes: u64,
    /// The backends that get the tail now.
    pub backends: Vec<BackendId>,
    /// The [`FsyncMode`] of the mount, as text.
    pub fsync: String,
    /// Whether `fsync` has fallen back to the local disk.
    pub degraded: bool,
    /// Why the tail makes no progress or has too few copies; empty if all is well.
    pub problem: String,
}

impl TailReport {
    /// The problem of a tail that has a gap.
    #[doc(hidden)]
    pub const UNREADABLE: &str = "no disk that holds the tail answers";

    /// Returns why the tail makes no progress or has too few copies, or `None` if all is well.
    pub fn problem(&self) -> Option<&str> {
        non_empty(&self.problem)
    }
}

/// What a read-only mount reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FollowerReport {
    /// The [`VolumeId`] in hexadecimal.
    pub volume_id: String,
    /// The [`ClientId`] in hexadecimal.
    pub client: String,
    /// `host:pid` of the mount.
    pub holder: String,
    /// Whether the mount takes over when the lease of the writer ends.
    pub standby: bool,
    /// Time since the mount last had everything that the cluster had.
    pub age_ms: u64,
    /// Why the mount cannot follow or take over; empty if it can.
    pub problem: String,
    /// Whether the mount has seen the request for a handover and can take over. Older versions do not report this.
    #[serde(default)]
    pub accepts_handover: Option<bool>,
}

/// The problem of a follower that lacks the newest key. Released versions send this text, so it must not change.
#[doc(hidden)]
pub const KEY_WAS_ROTATED: &str = "the key was rotated; give this mount the new recovery kit";

impl FollowerReport {
    /// Returns why the mount cannot follow or take over, or `None` if it can.
    pub fn problem(&self) -> Option<&str> {
        non_empty(&self.problem)
    }

    /// Returns whether the mount follows this volume.
    pub fn follows(&self, volume: VolumeId) -> bool {
        self.volume_id == volume.to_string()
    }
}

/// A snapshot that the writer is asked to make or to remove.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRequest {
    /// Name of the snapshot. It has the same limits as the name of a volume.
    pub name: qsfs_zstor::id::VolumeName,
    /// True to remove the snapshot, false to make it.
    pub remove: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_segment_is_a_gap_unless_a_larger_one_repeats_it() {
        let segment = |members: &&[u64]| TailSegment {
            id: SegmentId::default(),
            members: members.iter().copied().map(BackendId).collect(),
            required: false,
            acknowledged: None,
            last_sequence: None,
        };
        let is_readable = |segment: &TailSegment| segment.members.iter().any(|id| id.0 != 1);
        let cases: [(&[&[u64]], bool); 5] = [
            (&[], false),
            (&[&[1]], true),
            (&[&[1, 2]], false),
            (&[&[1], &[2]], true),
            (&[&[1], &[2, 3]], false),
        ];
        for (members, expected) in cases {
            let segments: Vec<_> = members.iter().map(segment).collect();
            assert_eq!(
                TailSegment::have_gap(&segments, is_readable),
                expected,
                "{members:?}"
            );
        }
    }
}
