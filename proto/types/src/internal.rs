//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::api::backend::{DiskCondition, PUT_OFF_MAX};
pub use crate::api::breaks::{BreakKind, UnrecordedBreaks, VolumeBreak, VolumeBreaks};
pub use crate::api::custody::BackendClaim;
pub use crate::api::forks::{BranchPage, VolumeFork, VolumeForks};
pub use crate::api::homes::Homes;
pub use crate::api::join_preview::{JoinPreview, PreviewRequest};
pub use crate::api::mirror::{GATEWAY_CLUSTER_HEADER, MIRROR_CHECK_EVERY_MS, MirrorReport};
pub use crate::api::storage_limit::{StorageClaim, StorageKind, VolumeStorage};
pub use crate::api::tail::{AbsentTails, KEY_WAS_ROTATED, VolumeSegment};
pub use crate::api::volume::{CLIENT_PREFIX_BYTES, are_related_holders};
pub use crate::api::witness::{
    DatafileSpan, DiskCheck, DiskWitness, POSITION_BYTES_MAX, PositionOrder,
};
pub use crate::capacity::{VolumeCapacity, expected_shares};
pub use crate::cluster_clock::ClusterClock;
pub use crate::locations::VolumeLocations;
pub use crate::status::local_admin::with_local_admin;
pub use crate::status::offsite::{OFFSITE_WITHIN_MS, OffsiteStatus};
pub use crate::status::safe_state::{SafeState, SetAsideStatus, SurvivingState};
pub use crate::status::snapshot_range::SnapshotRange;
pub use crate::witnessed_time::{TimeGap, WitnessedTime};
