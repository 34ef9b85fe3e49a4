//! Chooses the local copies to evict. Pure: no I/O.
//!
//! The order is that of a segmented LRU. Copies that were not reused go first, so that a backup of the whole volume
//! does not push out what is used regularly. Copies in regular use have the first claim to the protected segment.
//! Pinned bytes go last.
//!
//! To evict the unpinned part of a copy, its pinned part must be copied. So copies that are almost fully pinned go
//! after the other copies, and the bytes that one eviction copies are limited.

#[doc(hidden)]
pub use crate::compat::eviction::*;
use crate::store::usage::Reuse;

/// Eviction begins above the high water mark and ends below the low water mark. Both marks are in percent of the limit.
const HIGH_WATER_PERCENT: u64 = 95;
const LOW_WATER_PERCENT: u64 = 85;
/// The share of the cache in which reused copies are protected. The rest lets new data stay until it is read again.
const PROTECTED_PERCENT: u64 = 80;
/// The share of the limit that pins may take.
const PINNED_PERCENT: u64 = 75;
/// A copy is almost fully pinned if more than this share of it is pinned.
const ALMOST_PINNED_PERCENT: u64 = 87;

/// A copy of committed data, which may be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Candidate<K> {
    pub(crate) key: K,
    /// Size of the copy on the local disk.
    pub(crate) bytes: u64,
    /// The part of `bytes` that is pinned.
    pub(crate) pinned_bytes: u64,
    /// Time of the last use. Lower values are older.
    pub(crate) last_used: u64,
    pub(crate) reuse: Reuse,
}

impl<K> Candidate<K> {
    fn is_almost_pinned(&self) -> bool {
        self.pinned_bytes > percent(self.bytes, ALMOST_PINNED_PERCENT)
    }

    pub(crate) fn map_key<L>(self, map: impl FnOnce(K) -> L) -> Candidate<L> {
        Candidate {
            key: map(self.key),
            bytes: self.bytes,
            pinned_bytes: self.pinned_bytes,
            last_used: self.last_used,
            reuse: self.reuse,
        }
    }
}

/// How much of a copy is evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// The pinned bytes stay.
    Unpinned,
    Whole,
}

/// The size above which eviction begins.
pub(crate) fn high_water(limit_bytes: u64) -> u64 {
    percent(limit_bytes, HIGH_WATER_PERCENT)
}

/// The size at which eviction ends.
pub(crate) fn low_water(limit_bytes: u64) -> u64 {
    percent(limit_bytes, LOW_WATER_PERCENT)
}

/// The size that pinned data may have.
pub(crate) fn pinned_bytes_max(limit_bytes: u64) -> u64 {
    percent(limit_bytes, PINNED_PERCENT)
}

fn percent(bytes: u64, percent: u64) -> u64 {
    bytes / 100 * percent + bytes % 100 * percent / 100
}

/// Returns the copies to evict, so that the remaining copies take at most `target_bytes`. Pinned bytes are evicted only
/// as far as they exceed `pinned_room_bytes`. Once `copied_bytes_max` must be copied, further copies with pinned bytes
/// are left to the next eviction.
pub(crate) fn choose<K: Copy>(
    mut copies: Vec<Candidate<K>>,
    target_bytes: u64,
    pinned_room_bytes: u64,
    copied_bytes_max: u64,
) -> Vec<(K, Extent)> {
    copies.sort_by_key(|copy| copy.last_used);
    let mut used: u64 = copies.iter().map(|copy| copy.bytes).sum();
    let mut pinned: u64 = copies.iter().map(|copy| copy.pinned_bytes).sum();
    let mut chosen = Vec::new();
    for copy in copies.extract_if(.., |copy| {
        let must_go = pinned > pinned_room_bytes && copy.pinned_bytes > 0;
        pinned -= if must_go { copy.pinned_bytes } else { 0 };
        must_go
    }) {
        used -= copy.bytes;
        chosen.push((copy.key, Extent::Whole));
    }
    let unpinned = |copy: &Candidate<K>| copy.bytes - copy.pinned_bytes;
    let protected_room = percent(target_bytes.saturating_sub(pinned), PROTECTED_PERCENT);
    let mut in_order = copies;
    in_order.sort_by_key(|copy| copy.reuse);
    let mut protected_bytes = 0;
    let protected = in_order.iter().rev().take_while(|copy| {
        protected_bytes += unpinned(copy);
        copy.reuse > Reuse::None && protected_bytes <= protected_room
    });
    let unprotected = in_order.len() - protected.count();
    in_order[..unprotected].sort_by_key(|copy| copy.last_used);
    in_order.sort_by_key(Candidate::is_almost_pinned);
    let mut copied_bytes = 0;
    for copy in &in_order {
        if used > target_bytes && unpinned(copy) > 0 {
            used -= unpinned(copy);
            if copy.pinned_bytes == 0 || copied_bytes < copied_bytes_max {
                copied_bytes += copy.pinned_bytes;
                chosen.push((copy.key, Extent::Unpinned));
            }
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn copies() -> impl Strategy<Value = Vec<Candidate<usize>>> {
        let copy = (
            1_u64..100,
            prop_oneof![3 => Just(0), 1 => 0_u64..150],
            0_u64..20,
            proptest::sample::select(&[Reuse::None, Reuse::InARow, Reuse::Regular]),
        );
        proptest::collection::vec(copy, 0..40).prop_map(|raw| {
            let candidate = |(key, (bytes, pinned_bytes, last_used, reuse))| Candidate {
                key,
                bytes,
                pinned_bytes: u64::min(pinned_bytes, bytes),
                last_used,
                reuse,
            };
            raw.into_iter().enumerate().map(candidate).collect()
        })
    }

    proptest! {
        #[test]
        fn reaches_the_target_in_order_and_keeps_pins_that_fit(
            copies in copies(), target in 0_u64..2_000, pinned_room in 0_u64..600,
        ) {
            let chosen = choose(copies.clone(), target, pinned_room, u64::MAX);
            let extent = |copy: &Candidate<usize>| chosen.iter().find(|(key, _)| *key == copy.key).map(|one| one.1);
            let left = |copy: &Candidate<usize>| match extent(copy) {
                None => (copy.bytes, copy.pinned_bytes),
                Some(Extent::Unpinned) => (copy.pinned_bytes, copy.pinned_bytes),
                Some(Extent::Whole) => (0, 0),
            };
            let used: u64 = copies.iter().map(|copy| left(copy).0).sum();
            let pinned: u64 = copies.iter().map(|copy| left(copy).1).sum();
            prop_assert!(pinned <= pinned_room && used <= target.max(pinned));
            let all_pinned: u64 = copies.iter().map(|copy| copy.pinned_bytes).sum();
            if all_pinned <= pinned_room {
                prop_assert_eq!(pinned, all_pinned);
                let all: u64 = copies.iter().map(|copy| copy.bytes).sum();
                prop_assert!(chosen.is_empty() || (all > target && used + 100 > target), "too much was evicted");
            }
            for gone in copies.iter().filter(|copy| extent(copy) == Some(Extent::Unpinned)) {
                for kept in copies.iter().filter(|copy| extent(copy).is_none() && copy.pinned_bytes < copy.bytes) {
                    let is_kept_for_reuse = kept.reuse > gone.reuse;
                    let is_kept_for_pins = kept.is_almost_pinned() && !gone.is_almost_pinned();
                    prop_assert!(kept.last_used >= gone.last_used || is_kept_for_reuse || is_kept_for_pins);
                }
            }
        }
    }

    #[test]
    fn a_scan_spares_reused_copies_but_new_data_keeps_a_share() {
        let evicted = |reused_copies, of_scan| {
            let copies = (0..100).map(|key| Candidate {
                key,
                bytes: 1,
                pinned_bytes: 0,
                last_used: key,
                reuse: if key < reused_copies {
                    Reuse::Regular
                } else {
                    of_scan
                },
            });
            let chosen = choose(copies.collect(), 50, 0, 0);
            chosen.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
        };
        for of_scan in [Reuse::None, Reuse::InARow] {
            assert_eq!(evicted(40, of_scan), Vec::from_iter(40..90));
            assert_eq!(evicted(90, of_scan), Vec::from_iter(0..50));
        }
    }

    #[test]
    fn almost_fully_pinned_copies_go_last_and_few_are_copied_at_once() {
        let evicted = |target_bytes| {
            let copies = (0..).zip([99, 99, 99, 10, 0]);
            let copies = copies.map(|(key, pinned_bytes)| Candidate {
                key,
                bytes: 100,
                pinned_bytes,
                last_used: key,
                reuse: Reuse::None,
            });
            let chosen = choose(copies.collect(), target_bytes, u64::MAX, 100);
            chosen.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
        };
        assert_eq!(evicted(400), [3, 4]);
        assert_eq!(evicted(0), [3, 4, 0]);
    }
}
