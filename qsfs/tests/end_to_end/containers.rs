//! A container with a directory of the volume does not keep the host from mounting the volume again.

use crate::harness::patient_cluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::is_root_to;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use std::fs;
use std::process::Command;

/// The idle container kept the process of the mount alive. `qsfs umount` failed, and no mount could follow.
#[test]
fn a_volume_is_mounted_again_beside_an_idle_container_and_its_empty_directories() {
    let Some(cluster) = patient_cluster("").filter(|_| is_root_to("make a mount namespace")) else {
        return;
    };
    cluster.run("umount ~/mnt").ok();
    let mount = "mount dev ~/host --kit ~/dev/volume.kit --state-dir ~/state";
    shell(cluster.base(), "mkdir -p host/library inside");
    cluster.run(mount).ok();
    shell(
        cluster.base(),
        "mkdir host/library; echo one > host/library/file",
    );
    let script =
        "mount --bind host/library inside && umount -il host && touch started && exec sleep 600";
    let mut container = Command::new("unshare");
    container.args(["--mount", "--propagation", "private", "sh", "-c", script]);
    let mut container = container.current_dir(cluster.base()).spawn().unwrap();
    wait_for("the container", || {
        holds(cluster.base().join("started").exists(), "not started")
    });

    let unmounted = cluster.run("umount ~/host");
    let mounted = cluster.run(mount);
    container.kill().unwrap();
    container.wait().unwrap();
    assert!(unmounted.ok().stderr.contains("must be restarted"));
    mounted.ok();
    assert_eq!(
        fs::read_to_string(cluster.base().join("host/library/file")).unwrap(),
        "one\n"
    );
    cluster.run("umount ~/host").ok();
}
