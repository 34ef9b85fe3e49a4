//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::addresses::{
    LearnedAddresses, METAD_VARIABLE, give_addresses, with_given_addresses,
};
pub use crate::authority::{AuthorityFacts, IN_MEMORY_LIFE};
pub use crate::client::other_cluster::two_clusters;
pub use crate::clock_probe::{ClockFault, probe_clock};
pub use crate::join::keys::with_saved_keys;
pub use crate::join::preview::preview;
pub use crate::signatures::{Signatures, UnknownSignatures};
pub use qsfs_types::internal::{
    AbsentTails, BackendClaim, ClusterClock, DiskCondition, Homes, JoinPreview,
    MIRROR_CHECK_EVERY_MS, MirrorReport, OFFSITE_WITHIN_MS, OffsiteStatus, PUT_OFF_MAX,
    PreviewRequest, SafeState, SetAsideStatus, StorageClaim, StorageKind, SurvivingState, TimeGap,
    VolumeCapacity, VolumeFork, VolumeForks, VolumeSegment, VolumeStorage, WitnessedTime,
    expected_shares, with_local_admin,
};
