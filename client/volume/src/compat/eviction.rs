//! The eviction policy as it was released, which knows only whole datafiles.
#![expect(deprecated, reason = "this module defines the deprecated type")]

use crate::cache::eviction::{Candidate, choose, high_water, low_water};
use crate::store::usage::Reuse;
use qsfs_zstor::id::DatafileId;

/// What eviction needs to know of a local datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvictionCandidate {
    /// Id of the datafile.
    pub id: DatafileId,
    /// Size of the datafile on the local disk.
    pub bytes: u64,
    /// Whether the datafile may be evicted. That is true of committed datafiles of the data stream.
    pub evictable: bool,
    /// Logical time of the last use. The datafile with the lowest value is evicted first.
    pub last_used: u64,
}

/// The input of [`Eviction::step`]: all local datafiles, and the goal.
#[derive(Debug, Clone)]
pub enum EvictionRequest {
    /// Keep these local datafiles within the limit.
    Files(Vec<EvictionCandidate>),
    /// Evict every datafile of this list that may be evicted.
    EvictAll(Vec<EvictionCandidate>),
}

/// A decision of [`Eviction::step`], which the cache carries out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EvictionAction {
    /// Drop these local copies, in this order.
    Drop(Vec<DatafileId>),
    /// Writers must wait.
    HoldWriters {
        /// Bytes that cannot be evicted.
        bytes: u64,
    },
    /// Writers need not wait.
    ReleaseWriters,
}

/// The eviction policy: the least recently used datafiles go first, between a high and a low water mark.
#[derive(Debug, Clone)]
#[deprecated = "use `Cache`, which also knows the read cache"]
pub struct Eviction {
    limit_bytes: u64,
}

impl Eviction {
    /// Creates the policy for a cache of at most `limit_bytes`.
    pub const fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes }
    }

    /// The limit in bytes.
    pub const fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    /// Returns the datafiles to drop, if any, and then whether writers must wait.
    pub fn step(&self, request: EvictionRequest) -> Vec<EvictionAction> {
        let (files, limit_bytes) = match request {
            EvictionRequest::EvictAll(files) => (files, 0),
            EvictionRequest::Files(files) => (files, self.limit_bytes),
        };
        let kept: u64 = files
            .iter()
            .filter(|file| !file.evictable)
            .map(|file| file.bytes)
            .sum();
        let used: u64 = files.iter().map(|file| file.bytes).sum();
        let copies = files
            .iter()
            .filter(|file| file.evictable)
            .map(|file| Candidate {
                key: file.id,
                bytes: file.bytes,
                pinned_bytes: 0,
                last_used: file.last_used,
                reuse: Reuse::None,
            });
        let chosen = choose(
            copies.collect(),
            low_water(limit_bytes).saturating_sub(kept),
            0,
            0,
        );
        let mut actions = Vec::new();
        if used > high_water(limit_bytes) && !chosen.is_empty() {
            actions.push(EvictionAction::Drop(
                chosen.into_iter().map(|(id, _)| id).collect(),
            ));
        }
        actions.push(if kept >= self.limit_bytes {
            EvictionAction::HoldWriters { bytes: kept }
        } else {
            EvictionAction::ReleaseWriters
        });
        actions
    }
}

/// A local datafile as eviction sees it.
#[deprecated = "use `EvictionCandidate`"]
pub type LocalFile = EvictionCandidate;

/// The input of an eviction step.
#[deprecated = "use `EvictionRequest`"]
pub type Event = EvictionRequest;

/// The output of an eviction step.
#[deprecated = "use `EvictionAction`"]
pub type Action = EvictionAction;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn files() -> impl Strategy<Value = Vec<EvictionCandidate>> {
        proptest::collection::vec((0_u64..100, any::<bool>(), 0_u64..20), 0..40).prop_map(|raw| {
            raw.into_iter()
                .zip(1..)
                .map(|((bytes, evictable, last_used), id)| EvictionCandidate {
                    id: DatafileId(id),
                    bytes,
                    evictable,
                    last_used,
                })
                .collect()
        })
    }

    proptest! {
        #[test]
        fn never_drops_what_is_not_committed_and_reaches_low_water_if_it_can(
            files in files(), limit in 1_u64..2_000,
        ) {
            let used: u64 = files.iter().map(|file| file.bytes).sum();
            let kept: u64 = files.iter().filter(|file| !file.evictable).map(|file| file.bytes).sum();
            let actions = Eviction::new(limit).step(EvictionRequest::Files(files.clone()));
            let dropped: Vec<DatafileId> = actions.iter().flat_map(|action| match action {
                EvictionAction::Drop(ids) => ids.clone(),
                _ => Vec::new(),
            }).collect();
            let find = |id: DatafileId| files.iter().find(|file| file.id == id);
            let mut left = used;
            for id in &dropped {
                let file = find(*id).expect("a file that exists");
                prop_assert!(file.evictable);
                // Every datafile that was unused for longer was dropped too.
                for other in &files {
                    if other.evictable && other.bytes > 0 && other.last_used < file.last_used {
                        prop_assert!(dropped.contains(&other.id));
                    }
                }
                left -= file.bytes;
            }
            if used > high_water(limit) {
                let mut spared = files.iter().filter(|file| file.evictable && !dropped.contains(&file.id));
                let only_empty_spared = spared.all(|file| file.bytes == 0);
                prop_assert!(left <= low_water(limit) || left == kept || only_empty_spared);
            } else {
                prop_assert!(dropped.is_empty());
            }
            prop_assert_eq!(actions.contains(&EvictionAction::HoldWriters { bytes: kept }), kept >= limit);
        }

        #[test]
        fn evict_all_leaves_only_what_must_stay(files in files()) {
            let actions = Eviction::new(1 << 40).step(EvictionRequest::EvictAll(files.clone()));
            let dropped = actions.iter().find_map(|action| match action {
                EvictionAction::Drop(ids) => Some(ids.clone()),
                _ => None,
            }).unwrap_or_default();
            for file in &files {
                prop_assert!(dropped.contains(&file.id) || !file.evictable || file.bytes == 0);
                prop_assert!(file.evictable || !dropped.contains(&file.id));
            }
        }
    }
}
