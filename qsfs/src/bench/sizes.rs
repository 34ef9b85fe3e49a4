//! Decides how much `qsfs bench` may write. Pure: no I/O.

use super::workloads::{PAGE_BYTES, TimedWork};
use nix::sys::statvfs::Statvfs;
use qsfs_fs::reserve::reserve_bytes;
use qsfs_volume::cache::CacheStatus;
use std::time::Duration;

/// Size of the first file. The slowest supported link pushes it within seconds.
pub(super) const FIRST_BYTES: u64 = 128 << 10;
/// A file is at most this many times as large as the previous one, because a link may allow a short burst.
const GROWTH_MAX: u64 = 16;
const ROOM_BYTES_MIN: u64 = 8 * FIRST_BYTES;
/// A mount evicts above this share of its cache limit.
const EVICTION_PERCENT: u64 = 95;
/// A mount also evicts to keep this many reserves free on its disk.
const FREE_RESERVES: u64 = 3;
const SMALL_WRITES_MIN: usize = 8;
const SMALL_WRITES_MAX: usize = 1_000;

/// What has too little room for a run.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoRoom {
    #[error("the volume or its quota is nearly full; see `df` and `qsfs quota get`")]
    Volume,
    #[error("the disk of the state directory is nearly full; make room there")]
    Disk,
    #[error(
        "the cache is so full that test data would evict your data; raise --cache-limit, or run `qsfs cache evict`"
    )]
    Cache,
}

/// Returns what a run may write without filling anything, and without causing an eviction.
pub(super) fn room_bytes(
    volume: &Statvfs,
    disk: &Statvfs,
    cache: &CacheStatus,
) -> Result<u64, NoRoom> {
    let free = |space: &Statvfs| {
        space
            .blocks_available()
            .saturating_mul(space.fragment_size())
    };
    let enough = |bytes: u64, full| {
        if bytes >= ROOM_BYTES_MIN {
            Ok(bytes)
        } else {
            Err(full)
        }
    };
    let margin_bytes = FREE_RESERVES * reserve_bytes(disk.blocks() * disk.fragment_size());
    let cached_bytes = cache.local_bytes + cache.read_cache.bytes;
    let in_volume = enough(free(volume) / 2, NoRoom::Volume)?;
    // The disk gets the files of the mount, their encoded form, and the files for comparison.
    let on_disk = enough(free(disk).saturating_sub(margin_bytes) / 4, NoRoom::Disk)?;
    let in_cache = enough(
        (cache.limit_bytes / 100 * EVICTION_PERCENT).saturating_sub(cached_bytes),
        NoRoom::Cache,
    )?;
    Ok(in_volume.min(on_disk).min(in_cache))
}

/// Returns what is pushed in `time` at the rate of `push`. That rate includes the fixed costs of a push, so a larger
/// file takes less time than this predicts.
fn bytes_within(push: TimedWork, time: Duration) -> u64 {
    let bytes = u128::from(push.amount) * time.as_micros() / push.time.as_micros().max(1);
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Returns the size of the next file, or `None` if it would not be large enough to tell more than the last one.
pub(super) fn next_bytes(push: TimedWork, time: Duration, bytes_max: u64) -> Option<u64> {
    let bytes = bytes_within(push, time)
        .min(push.amount * GROWTH_MAX)
        .min(bytes_max);
    (bytes >= push.amount * 3 / 2).then_some(bytes)
}

/// Returns how many writes of 4 KiB are pushed in `time`. They take at most a quarter of the large file's size.
pub(super) fn small_writes(push: TimedWork, time: Duration) -> usize {
    let bytes = bytes_within(push, time).min(push.amount / 4);
    (usize::try_from(bytes).unwrap_or(usize::MAX) / PAGE_BYTES)
        .clamp(SMALL_WRITES_MIN, SMALL_WRITES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_grow_only_as_far_as_time_and_room_allow() {
        let next = |ms, bytes_max| {
            let push = TimedWork {
                amount: 1_000,
                time: Duration::from_millis(ms),
            };
            next_bytes(push, Duration::from_secs(10), bytes_max)
        };
        assert_eq!(next(0, u64::MAX), Some(16_000));
        assert_eq!(next(2_000, u64::MAX), Some(5_000));
        assert_eq!(next(2_000, 3_000), Some(3_000));
        assert_eq!(next(2_000, 1_000), None);
        assert_eq!(next(9_000, u64::MAX), None);
    }
}
