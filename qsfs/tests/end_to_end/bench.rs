//! `qsfs bench`.

use crate::harness::patient_cluster;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use qsfs_volume::control::find;
use serde_json::Value;
use std::path::Path;

const CLUSTER: &str = "--backends 2 --policy 2+2 --lease-ttl 1m";

fn json(cluster: &DevCluster, line: &str) -> Value {
    serde_json::from_str(&cluster.run(line).ok().stdout).unwrap()
}

/// The size ends the run, because a busy machine could exceed the usual time limit.
fn bench(dir: &Path) -> String {
    format!("bench {} --size 256KiB --seconds 3600", dir.display())
}

fn assert_measures_everything(cluster: &DevCluster, dir: &Path) {
    let results = &json(cluster, &format!("{} --json", bench(dir)))["bench"];
    for field in [
        "/mount/write_bytes_per_s",
        "/mount/read_bytes_per_s",
        "/mount/creates_per_s",
        "/mount/fsync_ms",
        "/disk/write_bytes_per_s",
        "/push_bytes_per_s",
        "/fetch_bytes_per_s",
        "/locations/1/round_trip_ms",
    ] {
        assert!(
            results.pointer(field).unwrap().as_f64() > Some(0.0),
            "{field}: {results}"
        );
    }
    assert_eq!(results["file_bytes"], 256 << 10);
    assert_nothing_is_left(dir);
}

fn assert_nothing_is_left(dir: &Path) {
    let socket = find(dir).unwrap().socket;
    for dir in [dir, socket.parent().unwrap()] {
        let names = shell(dir, "ls -A");
        assert!(!names.contains("qsfs-bench"), "{names}");
    }
}

#[test]
fn bench_evicts_nothing_and_leaves_nothing() {
    let Some(cluster) = patient_cluster(CLUSTER) else {
        return;
    };
    let mount = cluster.mount();
    shell(mount, "head -c 1M /dev/urandom > own; mkdir full few");
    assert_measures_everything(&cluster, mount);
    assert_eq!(
        json(&cluster, "info ~/mnt/own --json")["file"]["local_bytes"],
        1 << 20
    );

    cluster
        .run(&bench(cluster.data()))
        .fails_naming(&["not inside a mounted"]);
    cluster
        .run(&bench(&mount.join("own")))
        .fails_naming(&["not a directory"]);
    cluster.run("quota set ~/mnt/full 64KiB").ok();
    cluster
        .run(&bench(&mount.join("full")))
        .fails_naming(&["quota"]);
    cluster.run("quota set ~/mnt/few 1GiB --files 4").ok();
    cluster
        .run(&bench(&mount.join("few")))
        .fails_naming(&["quota"]);
    assert_nothing_is_left(&mount.join("few"));
    interrupt(&cluster);
}

/// With the upload limit, the run would take minutes, so the signal always finds it at work.
fn interrupt(cluster: &DevCluster) {
    cluster.run("limit ~/mnt --upload-limit 200KB").ok();
    let words = cluster.words("bench ~/mnt --seconds 3600");
    let mut child = cluster.binary().command().args(words).spawn().unwrap();
    wait_for("the first file", || {
        let found = shell(cluster.mount(), "find . -name 'large-*'");
        holds(found.contains("large"), &found)
    });
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    assert_nothing_is_left(cluster.mount());
    cluster.run("limit ~/mnt --upload-limit off").ok();
}

#[test]
fn bench_measures_a_shared_mount_but_no_follower() {
    let Some(cluster) = patient_cluster(CLUSTER) else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    let leader = ClientMachine::mount(&cluster, 1, &["--shared"]);
    wait_for("the first mount to lead", || {
        holds(leader.is_writable(), "not writable")
    });
    let other = ClientMachine::mount(&cluster, 2, &["--shared"]);
    wait_for("the second mount to join", || {
        holds(other.is_writable(), "not writable")
    });
    assert_measures_everything(&cluster, &other.dir);
    let follower = ClientMachine::mount(&cluster, 3, &["-o", "ro"]);
    cluster
        .run(&bench(&follower.dir))
        .fails_naming(&["read-only"]);
}
