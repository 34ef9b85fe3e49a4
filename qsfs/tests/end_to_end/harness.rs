//! Starts the clusters of `qsfs_jepsen_tests` with the program that cargo has built for these tests.

use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::losses::ThreeLocations;
use qsfs_jepsen_tests::{Daemons, DevCluster, DevOptions};
use std::path::Path;

/// Path of the program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_qsfs");

/// Creates a directory in which a test starts daemons one by one.
pub(crate) fn daemons() -> Daemons {
    Daemons::new(Path::new(PROGRAM))
}

/// Starts `qsfs dev` with these options. Returns `None` if this machine cannot mount.
pub(crate) fn dev_cluster(options: &str) -> Option<DevCluster> {
    let options = DevOptions::with(&options.split_whitespace().collect::<Vec<_>>());
    skip_reason()
        .is_none()
        .then(|| DevCluster::start(Path::new(PROGRAM), options))
}

/// Starts a cluster whose machines can be destroyed. Returns `None` if this machine cannot mount.
pub(crate) fn three_locations() -> Option<ThreeLocations> {
    skip_reason()
        .is_none()
        .then(|| ThreeLocations::start(Path::new(PROGRAM)))
}
