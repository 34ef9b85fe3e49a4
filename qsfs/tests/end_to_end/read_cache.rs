//! What a mount has fetched stays on its disk.

use crate::harness::patient_cluster;
use nix::sys::signal::Signal;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::failover::ClientMachine;
use qsfs_jepsen_tests::tree::files_below;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{DevCluster, wait_for};
use std::fs;
use std::os::unix::fs::FileExt;

const FILE_BYTES: u64 = 6 << 20;

fn count(cluster: &DevCluster, follower: &ClientMachine, field: &str) -> u64 {
    let status = follower.status(cluster);
    status["read_cache"][field]
        .as_u64()
        .unwrap_or_else(|| panic!("no {field} in {status}"))
}

/// Kills the mount, and leaves its state directory for the next one.
fn kill(cluster: &DevCluster, mut follower: ClientMachine) {
    let state = follower.state.clone();
    let kept = cluster.base().join("kept-state");
    follower.signal(Signal::SIGKILL);
    wait_for("the mount to end", || {
        holds(follower.has_ended(), "it runs")
    });
    // Dropping the machine unmounts it, and removes what is at the path of its state directory.
    fs::rename(&state, &kept).unwrap();
    drop(follower);
    fs::remove_file(kept.join("control.sock")).unwrap();
    fs::rename(&kept, &state).unwrap();
}

#[test]
fn fetched_data_survives_a_kill_is_verified_and_goes_by_age() {
    let Some(cluster) = patient_cluster("--backends 2 --policy 2+2") else {
        return;
    };
    shell(
        cluster.mount(),
        &format!("head -c {FILE_BYTES} /dev/urandom > file"),
    );
    let expected = fs::read(cluster.mount().join("file")).unwrap();
    cluster.sync_in_full();
    let mount_and_read = |options: &[&str]| {
        let follower = ClientMachine::mount(&cluster, 1, &[&["-o", "ro"], options].concat());
        assert!(fs::read(follower.dir.join("file")).unwrap() == expected);
        follower
    };

    let cold = mount_and_read(&[]);
    assert!(count(&cluster, &cold, "bytes") >= FILE_BYTES);
    assert!(count(&cluster, &cold, "miss_bytes") > 0);
    kill(&cluster, cold);

    let warm = mount_and_read(&[]);
    assert_eq!(count(&cluster, &warm, "miss_bytes"), 0);
    let status = cluster
        .qsfs(&["cache", "status", warm.dir.to_str().unwrap()])
        .ok();
    assert!(
        status.stdout.contains("hit rate: 100 %"),
        "{}",
        status.stdout
    );
    let file = warm.dir.join("file");
    let info = cluster.qsfs(&["info", file.to_str().unwrap()]).ok();
    assert!(info.stdout.contains("hit rate: 100 %"), "{}", info.stdout);
    let segments = files_below(&warm.state.join("read-cache")).unwrap();
    kill(&cluster, warm);

    for path in &segments {
        let file = fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[0; 100], 5_000).unwrap();
    }
    let damaged = mount_and_read(&[]);
    assert!(count(&cluster, &damaged, "damaged") > 0);
    kill(&cluster, damaged);

    let ageing = mount_and_read(&["--cache-max-age", "2s"]);
    wait_for("unused copies to be evicted", || {
        let bytes = count(&cluster, &ageing, "bytes");
        holds(bytes == 0, bytes)
    });
}
