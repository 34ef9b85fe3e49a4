//! The history of a volume forks. Files then returned the bytes of other files, without an error.

use super::{check, small_cluster, write};
use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::dev_cluster::{shell, skip_reason};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use std::fs;
use std::path::Path;

fn assert_shows(mount: &Path, names: &[&str]) {
    assert_eq!(fs::read_dir(mount).unwrap().count(), names.len());
    check(mount, names);
}

/// Checks the volume from a new machine.
fn assert_volume_has(cluster: &ManualCluster, names: &[&str]) {
    let fresh = cluster.mount("fresh", &[]);
    assert_shows(&fresh, names);
    cluster.on(&["umount"], &fresh, &[]);
    let kit = cluster.daemons.path("v.kit");
    let fsck = ["fsck", "v", "--kit", &kit, "--read-data"];
    cluster.qsfs.run(fsck).ok();
}

#[test]
fn a_machine_that_is_put_back_to_an_image_continues_from_the_volume() {
    if skip_reason().is_some() {
        return;
    }
    let cluster = small_cluster();
    let base = cluster.daemons.base();
    let mount = cluster.mount("mnt", &[]);
    write(&mount, &["base"]);
    cluster.on(&["sync"], &mount, &[]);
    write(&mount, &["early"]);
    shell(base, "sync mnt/early && cp -a mnt-state image");
    write(&mount, &["contract"]);
    cluster.on(&["umount"], &mount, &[]);
    shell(base, "rm -r mnt-state && mv image mnt-state");

    cluster.mount("mnt", &[]);
    assert_shows(&mount, &["base", "early", "contract"]);
    write(&mount, &["log"]);
    cluster.on(&["umount"], &mount, &[]);
    let state = cluster.daemons.path("mnt-state");
    let kept = cluster.qsfs.run(["cache", "export", "--state-dir", &state]);
    assert!(kept.ok().stdout.contains("early"));
    assert_volume_has(&cluster, &["base", "early", "contract", "log"]);
}

#[test]
fn a_standby_comes_first_after_a_restore_while_a_follower_stays_mounted() {
    if skip_reason().is_some() {
        return;
    }
    let mut cluster = small_cluster();
    let writer = cluster.mount("writer", &[]);
    write(&writer, &["old"]);
    cluster.on(&["umount"], &writer, &[]);
    let backup = cluster.back_up();
    // The standby must not take over while the writer stalls.
    let long_lease = ["metad", "settings", "--lease-ttl", "30s"];
    cluster.qsfs.run(long_lease).ok();
    cluster.mount("writer", &[]);
    write(&writer, &["newer"]);
    cluster.on(&["sync"], &writer, &[]);
    let standby = cluster.mount("standby", &["--standby"]);
    let follower = cluster.mount("follower", &["-o", "ro"]);
    for mount in [&standby, &writer] {
        cluster.on(&["umount"], mount, &[]);
    }
    cluster.restore(&backup);
    cluster.wait_for_backends("a1");

    cluster.mount("standby", &["--standby"]);
    assert_shows(&standby, &["old"]);
    write(&standby, &["unrelated"]);
    cluster.on(&["umount"], &standby, &[]);
    wait_for("the follower to say why it has stopped", || {
        let status = ["cache", "status", follower.to_str().unwrap()];
        let said = cluster.qsfs.run(status).stdout;
        holds(said.contains("restored from a backup"), said)
    });
    assert!(!follower.join("unrelated").exists());
    fs::read(follower.join("newer")).unwrap_err();
    check(&follower, &["old"]);
    cluster.on(&["umount"], &follower, &[]);
    for (name, options) in [("follower", &["-o", "ro"][..]), ("writer", &[])] {
        let mount = cluster.mount(name, options);
        assert_shows(&mount, &["old", "unrelated"]);
        cluster.on(&["umount"], &mount, &[]);
    }
    assert_volume_has(&cluster, &["old", "unrelated"]);
}
