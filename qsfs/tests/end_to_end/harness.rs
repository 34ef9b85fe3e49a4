//! Starts the clusters of `qsfs_jepsen_tests` with the program that cargo has built for these tests.

use qsfs_jepsen_tests::dev_cluster::skip_reason;
use qsfs_jepsen_tests::losses::ThreeLocations;
use qsfs_jepsen_tests::{Daemons, DevCluster, DevOptions};
use std::path::{Path, PathBuf};

/// Path of the program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_qsfs");

/// Returns the program for the soak tests. `tools/release` names the one that is shipped.
pub(crate) fn soaked_program() -> PathBuf {
    std::env::var_os("QSFS_TEST_PROGRAM").map_or(PROGRAM.into(), PathBuf::from)
}

/// Creates a directory in which a test starts daemons one by one.
pub(crate) fn daemons() -> Daemons {
    Daemons::new(&soaked_program())
}

/// Starts `qsfs dev` with these options. Returns `None` if this machine cannot mount.
pub(crate) fn dev_cluster(options: &str) -> Option<DevCluster> {
    let options = DevOptions::with(&options.split_whitespace().collect::<Vec<_>>());
    skip_reason()
        .is_none()
        .then(|| DevCluster::start(Path::new(PROGRAM), options))
}

/// Like [`dev_cluster`], for a test that never waits for a backend to be down.
///
/// By default, a backend gets no shards after 1.5 seconds without a heartbeat, and is down after three. A busy machine
/// stalls for that long. Datafiles are then stored below policy, and `qsfs sync` fails.
pub(crate) fn patient_cluster(options: &str) -> Option<DevCluster> {
    dev_cluster(&format!("--down-after 30s --lost-after 1h {options}"))
}

/// Starts a cluster whose machines can be destroyed. Returns `None` if this machine cannot mount.
pub(crate) fn three_locations() -> Option<ThreeLocations> {
    skip_reason()
        .is_none()
        .then(|| ThreeLocations::start(Path::new(PROGRAM)))
}

/// Like [`three_locations`], for a test that never waits for a backend to be down. See [`patient_cluster`].
pub(crate) fn patient_three_locations() -> Option<ThreeLocations> {
    let mut cluster = three_locations()?;
    cluster.run("metad settings --down-after 30s").ok();
    Some(cluster)
}

/// Whether the kernel is older than this version of Linux. An older kernel may have a later feature all the same.
pub(crate) fn kernel_is_before(version: [u32; 2]) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let numbers = release.split(|letter: char| !letter.is_ascii_digit());
    let numbers = numbers.take(2).map(|number| number.parse::<u32>().unwrap());
    numbers.lt(version)
}
