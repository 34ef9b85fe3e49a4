//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::addresses::{LearnedAddresses, METAD_VARIABLE, given_first};
pub use crate::authority::{AuthorityFacts, IN_MEMORY_LIFE};
pub use crate::boot_time::boot_time;
pub use crate::client::other_cluster::two_clusters;
pub use crate::clock_probe::{ClockFault, probe_clock};
pub use crate::http_client::trust::{ServerTrust, TrustError};
pub use crate::http_client::{HttpConnectError, HttpConnection, HttpServer};
pub use crate::join::preview::preview;
pub use crate::join::{JoinSettings, join_with};
pub use crate::signatures::{Signatures, UnknownSignatures};
pub use qsfs_types::internal::{
    AbsentTails, BackendClaim, BranchPage, BreakKind, CLIENT_PREFIX_BYTES, ClusterClock,
    DatafileSpan, DiskCheck, DiskCondition, DiskWitness, GATEWAY_CLUSTER_HEADER, Homes,
    JoinPreview, KEY_WAS_ROTATED, MIRROR_CHECK_EVERY_MS, MirrorReport, OFFSITE_WITHIN_MS,
    OffsiteStatus, POSITION_BYTES_MAX, PUT_OFF_MAX, PositionOrder, PreviewRequest, SafeState,
    SetAsideStatus, SnapshotRange, StorageClaim, StorageKind, SurvivingState, TimeGap,
    UnrecordedBreaks, VolumeBreak, VolumeBreaks, VolumeCapacity, VolumeFork, VolumeForks,
    VolumeLocations, VolumeSegment, VolumeStorage, WitnessedTime, are_related_holders,
    expected_shares, with_local_admin,
};
