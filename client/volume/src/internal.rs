//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::access_grants::confirm::{Confirmation, GrantError, SuspendedBucket};
pub use crate::access_grants::{
    Era, GENERATION_XATTR, Grant, HIDDEN_XATTR, OBJECTS_ERA_XATTR, public_mark, rule_of_policy,
    subject_of,
};
pub use crate::access_keys::stored::StoredAccessKey;
pub use crate::backlog::offsite::{OffsiteBudget, OffsiteObstacle};
pub use crate::compaction::limit::CompactionLimit;
pub use crate::control::snapshots::{
    DeletionDelays, FoundVersion, FoundVersions, RemovalEffect, VERSIONS_MAX,
};
pub use crate::control::watch::{WatchedChange, WatchedPath, WatchedPaths};
pub use crate::fetch::report::{ContentFaults, report_contents};
pub use crate::gather::saved_ranges::save_range;
pub use crate::gather::stripe::{PieceHolders, StripeSource};
pub use crate::gather::{Gatherer, ObjectSource, ObjectVersion, has_contents_of, is_object_of};
pub use crate::link_probe::{Direction, PINGS_DEADLINE, rate, round_trip, transfer_time};
pub use crate::push::at_home::HomeDisks;
pub use crate::push::import::VolumeImport;
pub use crate::push::lost_shards::{LostShards, StoreAgainError};
pub use crate::push::reproduce::ReproducedStripe;
pub use crate::recover::taken_back::undone_pushes;
pub use crate::session::damage::accept_loss::{
    AcceptLossError, AcceptedLoss, LossConsent, gone_backends,
};
pub use crate::session::requests::sync::ALLOW_DEGRADED_ADVICE;
pub use crate::session::role::main_home::{HomeMountKind, HomeRule};
pub use crate::store::ids::{COUNTED_ID_MAX, is_unique};
pub use crate::stranded::exports::{ExportNotes, unpushed_in};
pub use crate::stranded::queued::{queue_bytes, queue_dir, stranded_trees, unexported_trees};
pub use crate::tail::link::tail_link;
pub use crate::volume::prepare::finds_only_copy;
pub use crate::volume::unshared::{UnsharedCalls, UnsharedFile};
pub use qsfs_shared::internal::{
    ExportedQueue, INCOMPLETE_SUFFIX, export_queue, note_tree_exported,
};
