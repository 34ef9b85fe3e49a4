//! Backends with their sizes, and the physical disks that they form.

use super::{Candidate, Site};
use crate::id::{BackendId, LocationName, NodeName};
use std::cmp::Reverse;

/// A [`Candidate`] whose capacity and physical disk are known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SizedBackend {
    /// The backend.
    pub backend: BackendId,
    /// Its location.
    pub location: LocationName,
    /// Its node.
    pub node: NodeName,
    /// The backend that stands for its disk. Backends with the same value fail together.
    pub disk: BackendId,
    /// What it may store in all.
    pub capacity_bytes: u64,
    /// What it can still store.
    pub free_bytes: u64,
}

impl SizedBackend {
    /// Lowers the capacity to what the filesystem offers. A twentieth is ignored, because deleted shards take that much
    /// for a while.
    #[must_use]
    pub fn within(mut self, offered_bytes: u64) -> Self {
        if offered_bytes < self.capacity_bytes - self.capacity_bytes / 20 {
            self.capacity_bytes = offered_bytes;
        }
        self
    }

    /// The failure domains, with the disk in place of the backend.
    pub fn site(&self) -> Site {
        Site {
            backend: self.disk,
            location: self.location.clone(),
            node: self.node.clone(),
        }
    }
}

impl From<&Candidate> for SizedBackend {
    /// Takes the candidate for an empty disk of its own.
    fn from(candidate: &Candidate) -> Self {
        Self {
            backend: candidate.backend,
            location: candidate.location.clone(),
            node: candidate.node.clone(),
            disk: candidate.backend,
            capacity_bytes: candidate.free_bytes,
            free_bytes: candidate.free_bytes,
        }
    }
}

impl From<SizedBackend> for Candidate {
    fn from(sized: SizedBackend) -> Self {
        Self {
            backend: sized.backend,
            location: sized.location,
            node: sized.node,
            free_bytes: sized.free_bytes,
        }
    }
}

/// Takes the candidates for separate disks of one size, so that placement spreads shards as far as it can.
pub(super) fn of_equal_size(candidates: &[Candidate]) -> Vec<SizedBackend> {
    let largest = candidates.iter().map(|one| one.free_bytes).max();
    let sized = |candidate: &Candidate| SizedBackend {
        capacity_bytes: largest.unwrap_or(0),
        ..candidate.into()
    };
    candidates.iter().map(sized).collect()
}

/// Returns one entry for each disk, sorted by location, node and disk. A shard cannot span two backends, so the free
/// space of a shared disk counts whole shards of `shard_bytes`.
pub(super) fn merge(backends: &[SizedBackend], shard_bytes: u64) -> Vec<SizedBackend> {
    let whole = |bytes: u64| bytes - bytes.checked_rem(shard_bytes).unwrap_or(0);
    let mut disks = backends.to_vec();
    disks.sort_by(|a, b| (&a.location, &a.node, a.disk).cmp(&(&b.location, &b.node, b.disk)));
    disks.dedup_by(|next, disk| {
        let is_same = next.disk == disk.disk;
        if is_same {
            disk.capacity_bytes = disk.capacity_bytes.saturating_add(next.capacity_bytes);
            disk.free_bytes = whole(disk.free_bytes).saturating_add(whole(next.free_bytes));
        }
        is_same
    });
    disks
}

/// Takes every backend for a disk of its own. Returns `None` if that changes nothing.
pub(super) fn separate(backends: &[SizedBackend]) -> Option<Vec<SizedBackend>> {
    let separate = |one: &SizedBackend| SizedBackend {
        disk: one.backend,
        ..one.clone()
    };
    (merge(backends, 0).len() < backends.len()).then(|| backends.iter().map(separate).collect())
}

/// Chooses a backend on each of these disks for one new shard.
pub(super) fn split(
    disks: &[BackendId],
    backends: &[SizedBackend],
    shard_bytes: u64,
) -> Vec<BackendId> {
    let mut left = Vec::from_iter(backends.iter().map(|one| (one, one.free_bytes)));
    let choose = |disk: &BackendId| {
        let on_disk = left.iter_mut().filter(|(one, _)| one.disk == *disk);
        let (one, free_bytes) = on_disk
            .max_by_key(|(one, free_bytes)| (*free_bytes, Reverse(one.backend)))
            .expect("every disk has a backend");
        *free_bytes = free_bytes.saturating_sub(shard_bytes);
        one.backend
    };
    disks.iter().map(choose).collect()
}
