//! Decides which refused changes wait for space, and for how long, on every kind of mount.

use qsfs_fs::filesystem::FsError;
use qsfs_fs::store_api::StoreError;
use std::time::Duration;

/// How long an unshared volume waits for space on its local disk.
pub const DISK_PATIENCE: Duration = Duration::from_secs(10);
/// The backends delete data after ten seconds, and then report the free space. This is also longer than a leader with
/// a full disk takes to give way to another shared mount.
const CLUSTER_PATIENCE: Duration = Duration::from_secs(60);

/// Returns for how long a change that has failed with this error is repeated while the push makes no room, or `None`
/// if no space is expected.
pub const fn space_patience(error: &FsError, is_shared: bool) -> Option<Duration> {
    match error {
        FsError::Store(StoreError::NoSpace(_)) if !is_shared => Some(DISK_PATIENCE),
        FsError::Store(StoreError::NoSpace(_) | StoreError::SpaceReturns(_)) => {
            Some(CLUSTER_PATIENCE)
        }
        _ => None,
    }
}
