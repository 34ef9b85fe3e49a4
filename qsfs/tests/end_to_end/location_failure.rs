//! Each location fails and returns, a backend is lost for good, and the dev cluster is stopped, started again
//! and cleaned up.

use crate::harness::dev_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::tree::{TreeOptions, build, compare};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, process, wait_for};
use qsfs_proto::status::Status;
use std::fs;
use std::path::Path;
use std::time::Duration;

const TREE: TreeOptions = TreeOptions {
    files: 120,
    file_bytes_max: 30_000,
    large_bytes: 9 << 20,
};

#[test]
fn data_survives_the_failure_of_a_location() {
    let options = "--datafile-size 4MiB --push-interval 60s --down-after 8s --lost-after 20s --tombstone-grace 1s \
                   --capacity 2GiB";
    let Some(mut cluster) = dev_cluster(options) else {
        return;
    };
    let tree = cluster.scratch("tree");
    build(&tree, 2, TREE).unwrap();
    shell(cluster.base(), "cp -a tree mnt/");
    cluster.sync();
    for location in ["loc1", "loc2"] {
        eprintln!("-- {location} dies");
        location_dies(&cluster, &tree, location);
    }
    eprintln!("-- loc1 returns after it was given up");
    location_returns_late(&cluster, &tree);
    eprintln!("-- a backend is gone for good");
    backend_gone(&cluster, &tree);
    eprintln!("-- stop and start again");
    stop_and_start(&mut cluster, &tree);
    eprintln!("-- the foreground is killed");
    foreground_killed(&mut cluster);
}

fn assert_same_tree(cluster: &DevCluster, tree: &Path) {
    if let Err(differences) = compare(tree, &cluster.mount().join("tree")) {
        panic!("{differences}");
    }
}

/// Starts a location again, and waits until the cluster has healed.
fn bring_back(cluster: &DevCluster, location: &str) -> Status {
    cluster.start_again(&[location]);
    // A cluster can also heal while a backend still counts as lost.
    cluster
        .binary()
        .wait_status("all backends to be up", |status| {
            status.backends.iter().all(|backend| backend.state == "up")
        });
    cluster.wait_healed(Duration::from_secs(120))
}

fn location_dies(cluster: &DevCluster, tree: &Path, location: &str) {
    cluster.evict();
    cluster.kill(&[location]);
    // Read evicted data immediately, before the cluster has noticed that the backends are down.
    assert_same_tree(cluster, tree);
    // A new leader may also suspect the other location until its agents have connected.
    wait_for("that location and no other to be down", || {
        let down = cluster.wait_finding("LOCATION_DOWN");
        holds(down == [location], format!("{down:?}"))
    });
    // The verdict may change between the two commands.
    wait_for("the exit code of `health` to match the verdict", || {
        let found = cluster.qsfs(&["health"]).code;
        let expected = health_code(cluster);
        holds(found == expected, format!("{found} instead of {expected}"))
    });
    // Nothing is left to push, but existing data is now below policy.
    cluster
        .on_mount(&["sync"], &["--timeout", "5"])
        .fails_naming(&["policy"]);
    cluster.sync_degraded();
    let written = cluster.mount().join(format!("while-{location}"));
    fs::write(&written, vec![7; 5_000_000]).unwrap();
    shell(
        cluster.mount(),
        "ls -lR . > /dev/null; stat tree > /dev/null; df . > /dev/null",
    );
    // The timeout must leave time for the push. The command fails as soon as the file is committed below policy.
    cluster
        .on_mount(&["sync"], &["--timeout", "60"])
        .fails_naming(&["policy"]);
    cluster.sync_degraded();
    let volume = cluster.volume().unwrap();
    assert!(
        volume.below_policy > 0 && volume.unreadable == 0,
        "{volume:?}"
    );
    assert_eq!(volume.loss_budget.locations, 0, "{volume:?}");
    let status = bring_back(cluster, location);
    assert_eq!(
        status.volumes[0].loss_budget.locations, 1,
        "{:?}",
        status.volumes
    );
    cluster.sync();
    cluster.evict();
    assert_same_tree(cluster, tree);
    assert!(fs::read(&written).unwrap().iter().all(|byte| *byte == 7));
}

/// When a location returned late, its old shards were deleted while the same shards were rebuilt there. These
/// rebuilds were cancelled without a reply, and nothing was repaired for ten minutes.
fn location_returns_late(cluster: &DevCluster, tree: &Path) {
    cluster.kill(&["loc1"]);
    wait_for("all shards to be made again at the other location", || {
        let status = cluster.status()?;
        let mut gone = status.backends.iter().filter(|b| b.location == "loc1");
        let done = gone.all(|backend| backend.state == "lost" && backend.shards == 0);
        holds(done, format!("{:?} {:?}", status.backends, status.resilver))
    });
    let status = bring_back(cluster, "loc1");
    assert_eq!(status.volumes[0].loss_budget.locations, 1);
    cluster.evict();
    assert_same_tree(cluster, tree);
}

fn health_code(cluster: &DevCluster) -> i32 {
    use qsfs_proto::status::StatusVerdict;
    match cluster.status().unwrap().verdict {
        StatusVerdict::Ok => 0,
        StatusVerdict::Warning => 1,
        StatusVerdict::Critical => 2,
    }
}

fn backend_gone(cluster: &DevCluster, tree: &Path) {
    cluster.sync();
    let before = cluster.status().unwrap();
    let (agent, dir) = cluster.backend_dirs().into_iter().next().unwrap();
    eprintln!("   {} of {agent}", dir.display());
    // Deleting it file by file would fail if the agent created its probe file meanwhile.
    fs::rename(&dir, cluster.base().join("gone")).unwrap();
    wait_for("a backend to be lost", || {
        let status = cluster.status()?;
        let lost = status
            .backends
            .iter()
            .any(|backend| backend.state == "lost");
        holds(lost, format!("{:?}", status.backends))
    });
    let status = cluster.wait_healed(Duration::from_secs(90));
    // Its shards are rebuilt, but nobody has dealt with the disk yet.
    let [dead] = &status.findings[..] else {
        panic!("{:?}", status.findings);
    };
    assert!(
        dead.text.contains(&agent) && dead.text.contains("qsfs backend retire"),
        "{dead:?}"
    );
    let shards = |of: &Status| of.backends.iter().map(|b| b.shards).sum::<u64>();
    assert!(shards(&status) >= shards(&before), "{:?}", status.backends);
    cluster.evict();
    assert_same_tree(cluster, tree);
}

fn stop_and_start(cluster: &mut DevCluster, tree: &Path) {
    let at_risk = cluster.mount().join("at-the-end");
    fs::write(&at_risk, b"pushed by Ctrl-C").unwrap();
    cluster.interrupt();
    assert!(!process::is_mounted(cluster.mount()));
    let left = process::all_naming(cluster.base());
    assert!(left.is_empty(), "still running: {left:?}");
    cluster.up();
    cluster.evict();
    assert_same_tree(cluster, tree);
    assert_eq!(fs::read(&at_risk).unwrap(), b"pushed by Ctrl-C");
    cluster.sync();
}

fn foreground_killed(cluster: &mut DevCluster) {
    cluster.kill_foreground();
    assert!(
        cluster.pid("metad-1").is_some(),
        "children outlive the foreground"
    );
    cluster.dev(&["down"]);
    let left = process::all_naming(cluster.base());
    assert!(left.is_empty(), "still running: {left:?}");
    assert!(!process::is_mounted(cluster.mount()));
}
