//! Lets a push leave out the other locations, as if they were off. [`crate::backlog::offsite`] says when it may.

use super::transfer::TransferContext;
use crate::backends::Backends;
use crate::backlog::offsite::OffsiteObstacle;
use crate::store::catalog::LocalFile;
use qsfs_proto::internal::OffsiteStatus;
use qsfs_zstor::id::BackendId;
use qsfs_zstor::internal::{SizedBackend, place};
use qsfs_zstor::placement::{Placement, capacity_per_shard, narrowed_geometry};
use qsfs_zstor::policy::{Geometry, Policy};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Waiting data leaves `1 / RESERVE_PART` of each disk to pushes at full policy.
const RESERVE_PART: u64 = 16;
/// An answer of metad is used for this long, and awaited for as long.
pub(crate) const ANSWER_AGE_MAX: Duration = Duration::from_secs(2);
/// An older answer does not show that data is being sent.
const PROGRESS_AGE_MAX: Duration = Duration::from_secs(30);
/// The reason that is given for a stripe that stays at home.
pub(super) const WAITS_FOR_LINK: &str = "they are only at home so far, as --offsite-within allows";

/// The backends of the writer's home that take shards.
#[derive(Debug)]
pub struct HomeDisks(pub Vec<SizedBackend>);

impl HomeDisks {
    pub(super) fn of(backends: &Backends, unfit: &BTreeSet<BackendId>) -> Self {
        Self(backends.sized_candidates(&(&(&backends.remote() | &backends.unfit()) | unfit)))
    }

    /// Returns the geometry with which these disks survive the loss of one of them, and how much plaintext may wait.
    pub fn room(&self, policy: &Policy) -> Result<(Geometry, u64), OffsiteObstacle> {
        let mut free = BTreeMap::<BackendId, u64>::new();
        for one in &self.0 {
            *free.entry(one.disk).or_default() += one
                .free_bytes
                .saturating_sub(one.capacity_bytes / RESERVE_PART);
        }
        if free.len() < 2 {
            return Err(OffsiteObstacle::OneDisk);
        }
        let geometry = narrowed_geometry(policy.geometry, free.len());
        match capacity_per_shard(&Vec::from_iter(free.into_values()), geometry) {
            0 => Err(OffsiteObstacle::NoRoom),
            bytes => Ok((geometry, bytes * geometry.data() as u64)),
        }
    }

    /// Places a stripe, unless it would depend on a single disk.
    pub fn place(
        &self,
        policy: &Policy,
        geometry: Geometry,
        shard_bytes: u64,
        kept: &[Option<BackendId>],
    ) -> Option<Placement> {
        let placed = place(policy, geometry, shard_bytes, &self.0, kept).ok()?;
        let disk_of = |id: &BackendId| {
            self.0
                .iter()
                .find(|one| one.backend == *id)
                .map(|one| one.disk)
        };
        let disks = Vec::from_iter(placed.backends.iter().map(disk_of));
        let is_spread = disks
            .iter()
            .all(|disk| disks.iter().filter(|other| *other == disk).count() <= geometry.parity());
        is_spread.then(|| Placement {
            missing: WAITS_FOR_LINK.to_owned(),
            ..placed
        })
    }
}

impl TransferContext {
    fn room_at_home(&self) -> Result<(Geometry, u64), OffsiteObstacle> {
        let policy = self.policy();
        if policy.survive_locations == 0 || self.backends.remote().is_empty() {
            return Err(OffsiteObstacle::NoHome);
        }
        if self.backends.is_any_location_absent() {
            return Err(OffsiteObstacle::HeldUp);
        }
        HomeDisks::of(&self.backends, &BTreeSet::new()).room(&policy)
    }

    /// Asks metad what waits at home, unless the last answer is younger than `age_max`. Returns whether it is now.
    pub(crate) async fn refresh_offsite(&self, age_max: Duration) -> bool {
        let backlog = self.store.backlog();
        let (before, asked) = backlog.with_offsite(|budget, now| (*budget, now));
        if before.updated_at.is_some_and(|at| asked - at < age_max) {
            return true;
        }
        let answer = tokio::time::timeout(ANSWER_AGE_MAX, self.cluster.offsite(self.volume)).await;
        let Ok(Ok(status)) = answer else {
            return false;
        };
        let room_bytes = self.room_at_home().map(|(_, bytes)| bytes);
        backlog.with_offsite(|budget, now| {
            if status.is_counting {
                budget.status.within_ms = status.within_ms;
                // An earlier mount may have left data at home.
                budget.status.is_by_choice |= status.is_by_choice && budget.updated_at.is_none();
            } else if budget.updated_at == before.updated_at {
                budget.update(now, status, room_bytes);
                budget.uncounted_bytes -= before.uncounted_bytes;
            }
        });
        !status.is_counting
    }

    /// Returns the latest figures if data waits at home by choice, and is being sent.
    pub(crate) fn offsite_progress(&self) -> Option<OffsiteStatus> {
        self.store.backlog().with_offsite(|budget, now| {
            let is_recent = budget
                .updated_at
                .is_some_and(|at| now < at + PROGRESS_AGE_MAX);
            let is_moving = budget.status.bytes_per_s > Some(0) && !budget.status.is_held_up;
            (is_recent && is_moving && budget.is_behind_by_choice()).then_some(budget.status)
        })
    }

    /// Returns the geometry of a datafile if its push is to stay at home.
    pub(super) async fn geometry_at_home(&self, file: &LocalFile) -> Option<Geometry> {
        // Such a datafile replaces others that are safe already.
        if file.has_nothing_new() {
            return None;
        }
        let backlog = self.store.backlog();
        let room = self
            .room_at_home()
            .ok()
            .filter(|(_, bytes)| *bytes >= file.bytes);
        if room.is_some() && backlog.prefers_home() && backlog.offsite().limit().is_err() {
            // The owner may have allowed it a moment ago.
            self.refresh_offsite(Duration::ZERO).await;
        }
        backlog.choose_home(room.is_some()).then_some(room?.0)
    }
}
