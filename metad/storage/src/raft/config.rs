//! The settings of openraft.

use openraft::{Config, SnapshotPolicy};
use qsfs_proto::clock::millis;
use std::sync::Arc;
use std::time::Duration;

/// openraft offers a heartbeat after one and a half times this interval, so every 100 ms. The service replaces this
/// timer with its own.
const HEARTBEAT_MS: u64 = 67;
/// Range of openraft's election timeout. The upper value is also its leader lease. Its own elections, after the lease
/// and a random part of the range, happen only in tests: the service decides itself when to ask for votes.
pub const ELECTION_MS: (u64, u64) = (300, 450);
/// Size of a snapshot chunk, far below the size limit of a message.
pub const SNAPSHOT_CHUNK_BYTES: u64 = 2 << 20;
/// Longest time for the receiver to read a whole snapshot and build a state from it.
pub const SNAPSHOT_READ: Duration = Duration::from_secs(1_800);

/// The settings of openraft for every node.
///
/// # Panics
/// Never: the constants agree.
pub fn config() -> Arc<Config> {
    let config = Config {
        cluster_name: "qsfs".into(),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: ELECTION_MS.0,
        election_timeout_max: ELECTION_MS.1,
        install_snapshot_timeout: millis(SNAPSHOT_READ),
        max_payload_entries: 256,
        // The service decides when to take snapshots and what to purge.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
        ..Config::default()
    };
    Arc::new(config.validate().expect("the constants above agree"))
}
