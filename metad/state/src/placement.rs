//! All calls from metad to `zstor::placement`: for commits, new volumes, rebuilds and moves.

use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_types::api::{Backend, Intent, MetadError, PlacementAnswer, Verdict, Volume};
use qsfs_types::internal::VolumeLocations;
use qsfs_types::status::LossBudget;
use qsfs_zstor::id::{BackendId, LocationName, VolumeName};
use qsfs_zstor::internal::{
    DiskShares, SizedBackend, VolumePolicy, advised_policy_for_disks, check_placeable,
    put_data_at_home,
};
use qsfs_zstor::piece::PIECE_HEADER_BYTES;
use qsfs_zstor::placement::{
    self, Candidate, RequiredSurvival, Site, Survival, UnmetPolicy, Unplaceable,
};
use qsfs_zstor::policy::{Geometry, Policy};
use qsfs_zstor::record::EncodingRecord;
use std::collections::{BTreeMap, BTreeSet};

#[doc(hidden)]
pub use crate::compat::placement::*;

/// The backends of the cluster, by id.
#[derive(Debug, Clone, Default)]
pub struct SiteMap {
    backends: BTreeMap<BackendId, Backend>,
    shared_disks: BTreeMap<BackendId, BackendId>,
}

impl SiteMap {
    /// Builds the map from the backends of the replicated state.
    pub fn new(backends: Vec<Backend>) -> Self {
        let backends = backends.into_iter().map(|b| (b.id, b)).collect();
        Self {
            backends,
            shared_disks: BTreeMap::new(),
        }
    }

    /// Sets for each backend the backend that stands for its disk.
    #[doc(hidden)]
    pub fn with_disks(self, mut shared_disks: BTreeMap<BackendId, BackendId>) -> Self {
        // A backend may have moved to another machine since.
        let agent = |id: &BackendId| self.backend(*id).map(|backend| backend.agent);
        shared_disks.retain(|id, disk| agent(id) == agent(disk));
        Self {
            shared_disks,
            ..self
        }
    }

    /// The backend that stands for the disk of this one.
    #[doc(hidden)]
    pub fn disk_of(&self, id: BackendId) -> BackendId {
        self.shared_disks.get(&id).copied().unwrap_or(id)
    }

    /// A backend with `free_bytes` of free space, as an input of placement.
    #[doc(hidden)]
    pub fn sized(&self, backend: &Backend, free_bytes: u64) -> SizedBackend {
        backend.sized(self.disk_of(backend.id), free_bytes)
    }

    /// The backends that take shards or may soon do so again, as if they were empty.
    #[doc(hidden)]
    pub fn in_service(&self) -> Vec<SizedBackend> {
        let serving = self
            .backends()
            .filter(|one| one.intent == Intent::Serve && one.verdict != Verdict::Lost);
        serving
            .map(|one| self.sized(one, one.capacity_bytes))
            .collect()
    }

    /// Returns the part of this map that a volume at these locations may use.
    #[doc(hidden)]
    pub fn within(&self, locations: &VolumeLocations) -> Self {
        let mut own = self.clone();
        own.backends
            .retain(|_, backend| locations.allows(&backend.location));
        own
    }

    /// Like [`Self::check_can_leave`], for one volume that must be able to lose so many disks, and stays at these
    /// locations.
    #[doc(hidden)]
    pub fn check_volume_can_spare(
        &self,
        leaving: BackendId,
        (volume, survive_disks): (&Volume, u32),
        locations: &VolumeLocations,
    ) -> Result<(), BackendNeeded> {
        let own = self.within(locations);
        if own.backend(leaving).is_none() {
            return Ok(());
        }
        let checked = own.check_policies_can_spare(
            leaving,
            &[(&volume.name, volume.policy.with_disks(survive_disks))],
        );
        checked.map_err(|mut needed| {
            if own.in_service().len() < self.in_service().len() {
                needed.or_else += &format!(
                    ". The volume stays at {locations}; `qsfs volume set {} --locations` lets it use other locations",
                    volume.name
                );
            }
            needed
        })
    }

    /// Like [`check_can_leave`], and knows which backends share a disk.
    #[doc(hidden)]
    pub fn check_can_leave(
        &self,
        leaving: BackendId,
        volumes: &[Volume],
    ) -> Result<(), BackendNeeded> {
        let policies = volumes
            .iter()
            .map(|one| (&one.name, one.policy.with_disks(1)));
        self.check_policies_can_spare(leaving, &Vec::from_iter(policies))
    }

    fn check_policies_can_spare(
        &self,
        leaving: BackendId,
        volumes: &[(&VolumeName, VolumePolicy)],
    ) -> Result<(), BackendNeeded> {
        let all = self.in_service();
        let mut left = Vec::from_iter(all.iter().filter(|one| one.backend != leaving).cloned());
        // The backends of a single disk count as separate again.
        if left.iter().all(|one| one.disk == left[0].disk) {
            left.iter_mut().for_each(|one| one.disk = one.backend);
        }
        let others = Vec::from_iter(self.backends().filter(|one| one.id != leaving).cloned());
        for (name, policy) in volumes
            .iter()
            .filter(|(_, policy)| check_placeable(policy, &all).is_ok())
        {
            // A volume that has a disk for each shard must not silently survive fewer lost disks afterwards.
            let is_spread = DiskShares::of(policy, &all).highest_limit() == 1;
            let spread = if is_spread {
                check_policy(policy, &others)
            } else {
                Ok(())
            };
            if let Err(missing) = spread.and_then(|()| check_placeable(policy, &left)) {
                let survive = (possible_survival(policy, &left), policy.survive_disks);
                let other = advised_policy_for_disks(survive, 1, &left);
                let or_else = other.map(|other| {
                    format!(
                        ", or see the plan of `qsfs volume set {name} {}`",
                        other.as_options()
                    )
                });
                return Err(BackendNeeded {
                    backend: leaving,
                    volume: (*name).clone(),
                    missing,
                    or_else: or_else.unwrap_or_default(),
                });
            }
        }
        Ok(())
    }

    /// Orders the backends of a stripe that replaces `old`, so that its data shards are at the home that wrote `old`.
    /// If `old` does not show that home, they go to the `main` home.
    #[doc(hidden)]
    pub fn keep_data_at_home(
        &self,
        old: &EncodingRecord,
        main: Option<&LocationName>,
        geometry: Geometry,
        backends: &mut [BackendId],
    ) {
        let location = |id| self.backend(id).map(|backend| &backend.location);
        // Whole copies are in no particular order.
        let telling = match old.geometry.data() {
            1 => old.shards.len(),
            data => data,
        };
        let shards = old.shards.iter().take(telling);
        let mut locations = shards.map(|shard| location(shard.backend));
        let first = locations.next().flatten();
        let home = first.filter(|_| locations.all(|other| other == first));
        if let Some(home) = home.or(main) {
            put_data_at_home(geometry, backends, &[], |id| location(id) == Some(home));
        }
    }

    /// The backend with this id.
    pub fn backend(&self, id: BackendId) -> Option<&Backend> {
        self.backends.get(&id)
    }

    /// All backends, by id.
    pub fn backends(&self) -> impl Iterator<Item = &Backend> {
        self.backends.values()
    }

    pub(crate) fn site(&self, id: BackendId) -> Option<Site> {
        Some(Site {
            backend: self.disk_of(id),
            ..site(self.backend(id)?)
        })
    }
}

pub(crate) fn site(backend: &Backend) -> Site {
    Site {
        backend: backend.id,
        location: backend.location.clone(),
        node: backend.node.clone(),
    }
}

/// A backend with `free_bytes` of free space, as a candidate for placement.
pub fn candidate(backend: &Backend, free_bytes: u64) -> Candidate {
    Candidate {
        backend: backend.id,
        location: backend.location.clone(),
        node: backend.node.clone(),
        free_bytes,
    }
}

/// The losses that a record survives if only the shards for which `counts` is true are available. `None`: the record is
/// unreadable.
pub fn survival(
    record: &EncodingRecord,
    sites: &SiteMap,
    counts: impl Fn(usize) -> bool,
) -> Option<Survival> {
    let places: Vec<_> = (0..)
        .zip(&record.shards)
        .map(|(index, shard)| counts(index).then(|| sites.site(shard.backend)).flatten())
        .collect();
    placement::survival(record.geometry, &places)
}

/// Converts what a record survives to the form in which the status reports it.
pub fn budget(survival: Option<Survival>) -> LossBudget {
    survival.map_or(LossBudget::default(), |survival| LossBudget {
        locations: survival.locations,
        nodes: survival.nodes,
        backends: survival.backends,
    })
}

/// Whether a record with this `survival` meets the policy.
pub fn holds(policy: &Policy, survival: Option<Survival>) -> bool {
    survival.is_some_and(|survival| placement::meets_policy(policy, &survival))
}

/// Like [`holds`], with the number of disks that the owner has demanded.
pub(crate) fn meets(policy: &VolumePolicy, survival: Option<Survival>) -> bool {
    survival.is_some_and(|survival| policy.is_met_by(&survival))
}

/// The number of shards of a record on each of its backends, by backend id.
pub fn per_backend(record: &EncodingRecord) -> Vec<(BackendId, u64)> {
    let mut counts: Vec<_> = record.shards.iter().map(|s| (s.backend, 1)).collect();
    counts.sort_unstable();
    counts.dedup_by(|next, first| {
        let same = next.0 == first.0;
        first.1 += u64::from(same);
        same
    });
    counts
}

/// Whether at least `k` shards remain after the loss of any one backend. Every commit and every swap must keep this
/// true.
pub fn survives_one_backend(record: &EncodingRecord) -> bool {
    let most = per_backend(record).iter().map(|(_, shards)| *shards).max();
    most.unwrap_or(0) <= record.geometry.parity() as u64
}

/// Whether a record is a 1+1 stripe on one backend, as a push makes it while no other backend is up.
pub(crate) fn is_on_last_backend(record: &EncodingRecord) -> bool {
    matches!(&record.shards[..], [first, second] if first.backend == second.backend)
}

/// Checks that a volume with this policy can be created on the backends that have joined, with one for each shard.
pub fn check_policy(policy: &Policy, backends: &[Backend]) -> Result<(), UnmetPolicy> {
    let candidates: Vec<_> = backends
        .iter()
        .filter(|b| b.intent == Intent::Serve && b.verdict != Verdict::Lost)
        .map(|backend| candidate(backend, u64::MAX))
        .collect();
    let survive = RequiredSurvival {
        locations: policy.survive_locations,
        nodes: policy.survive_nodes,
    };
    placement::exact_policy(policy.geometry, survive, &candidates).map(drop)
}

/// A backend cannot be drained or retired, because the policy of a volume needs it.
#[derive(Debug, thiserror::Error)]
#[error(
    "without backend {backend} the policy of volume {volume} cannot be met: {missing}; add another backend \
     first{or_else}"
)]
#[non_exhaustive]
pub struct BackendNeeded {
    backend: BackendId,
    volume: VolumeName,
    missing: UnmetPolicy,
    or_else: String,
}

impl From<BackendNeeded> for MetadError {
    fn from(error: BackendNeeded) -> Self {
        Self::PolicyUnmet(error.to_string())
    }
}

/// Checks that every policy that `all` backends can meet can also be met without the backend `leaving`.
pub fn check_can_leave(
    leaving: BackendId,
    volumes: &[Volume],
    all: &[Backend],
) -> Result<(), BackendNeeded> {
    SiteMap::new(all.to_vec()).check_can_leave(leaving, volumes)
}

/// The losses that a policy names, without those that would leave none of these backends.
#[doc(hidden)]
pub fn possible_survival(policy: &Policy, backends: &[SizedBackend]) -> RequiredSurvival {
    let but_one = |count: usize| u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
    let locations = BTreeSet::from_iter(backends.iter().map(|one| &one.location));
    let nodes = BTreeSet::from_iter(backends.iter().map(|one| (&one.location, &one.node)));
    RequiredSurvival {
        locations: policy.survive_locations.min(but_one(locations.len())),
        nodes: policy.survive_nodes.min(but_one(nodes.len())),
    }
}

/// The volume that stores most. Figures about the space of the whole cluster assume its policy.
#[doc(hidden)]
pub fn largest_volume<K: Kv>(state: &State<K>) -> Result<Option<Volume>, KvError> {
    let mut sized = Vec::new();
    for volume in state.volumes()? {
        sized.push((state.volume_totals(volume.id)?.bytes, volume));
    }
    Ok(sized
        .into_iter()
        .max_by_key(|(bytes, _)| *bytes)
        .map(|(_, volume)| volume))
}

/// Chooses the backends for the shards of a new stripe. The `candidates` are up or may soon be up again.
pub fn place_stripe(
    policy: &Policy,
    shard_bytes: u64,
    candidates: &[Candidate],
) -> Result<PlacementAnswer, Unplaceable> {
    let placement = placement::choose(policy, policy.geometry, shard_bytes, candidates, &[])?;
    Ok(PlacementAnswer {
        backends: placement.backends,
        full_policy: placement.full_policy,
        missing: placement.missing,
    })
}

/// The bytes that a shard takes on its backend: its pieces with their headers.
pub fn stored_shard_bytes(record: &EncodingRecord) -> u64 {
    let pieces = record
        .shard_bytes
        .div_ceil(u64::from(record.piece_bytes.max(1)));
    record.shard_bytes + pieces * PIECE_HEADER_BYTES as u64
}
