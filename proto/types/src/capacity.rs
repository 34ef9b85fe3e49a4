//! Hands the backends of a cluster to the capacity model, in the same way on clients and on metad.

use crate::api::{Backend, BackendFacts, Intent, Verdict};
use qsfs_zstor::id::BackendId;
use qsfs_zstor::internal::{DiskShares, SizedBackend, VolumePolicy};
use serde::{Deserialize, Serialize};

/// What the disks give a volume at its policy. Sizes of data are after compression and without parity.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeCapacity {
    /// The data that the empty disks would hold.
    pub total_bytes: u64,
    /// The data that still fits.
    pub free_bytes: u64,
    /// The capacity of the disks that the policy cannot use, because their sizes are uneven.
    pub unusable_bytes: u64,
    /// A sentence that says where a disk would free that capacity. It is empty if there is next to none.
    pub advice: String,
}

impl Backend {
    /// This backend as an input of placement. `disk` is the backend that stands for its disk.
    #[doc(hidden)]
    pub fn sized(&self, disk: BackendId, free_bytes: u64) -> SizedBackend {
        SizedBackend {
            backend: self.id,
            location: self.location.clone(),
            node: self.node.clone(),
            disk,
            capacity_bytes: self.capacity_bytes,
            free_bytes,
        }
    }
}

impl BackendFacts {
    /// The backend that stands for the disk of this one, in facts that metad has passed on.
    #[doc(hidden)]
    pub fn disk(&self) -> BackendId {
        let named = self.disks.first().and_then(|id| id.parse().ok());
        named.map_or(self.backend, BackendId)
    }
}

/// Returns the model that `df` and the status show. Lost backends count if their whole location is absent, or if the
/// policy needs them, because they will return or be replaced.
pub fn expected_shares(
    policy: impl Into<VolumePolicy>,
    backends: &[&Backend],
    sized: impl Fn(&Backend) -> SizedBackend,
) -> DiskShares {
    let policy: VolumePolicy = policy.into();
    let serving = || {
        backends
            .iter()
            .copied()
            .filter(|backend| backend.intent == Intent::Serve)
    };
    let is_expected = |backend: &&Backend| {
        backend.verdict != Verdict::Lost
            || serving()
                .all(|other| other.location != backend.location || other.verdict >= Verdict::Down)
    };
    let shares = DiskShares::of(
        policy,
        &Vec::from_iter(serving().filter(is_expected).map(&sized)),
    );
    match shares.total_bytes() {
        0 => DiskShares::of(policy, &Vec::from_iter(serving().map(sized))),
        _ => shares,
    }
}
