//! mount(8) and umount(8) with the helpers of the package.

use crate::filled_cluster::assert_has;
use crate::harness::{PROGRAM, dev_cluster};
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::metad::sandbox;

/// Starts a cluster with the unmounted volume `data`, in a sandbox that has the helpers, and an `fstab` in its base.
fn start(test: &str) -> Option<DevCluster> {
    if !sandbox::is_inside(&format!("mount_helpers::{test}")) {
        return None;
    }
    let cluster = dev_cluster("--backends 2 --policy 2+2")?;
    let install = format!(
        r#"mkdir data sbin; ln -s {PROGRAM} sbin/mount.qsfs; ln -s {PROGRAM} sbin/umount.fuse.qsfs
        sbin=$(realpath /sbin); mount -t overlay helpers -o "lowerdir=$PWD/sbin:$sbin" "$sbin"; mount -t tmpfs run /run
        mkdir -p /run/systemd/system
        HOME=$PWD {PROGRAM} --cluster dev/cluster.toml volume create data --policy 2+2
        echo "data $PWD/data qsfs _netdev,x-systemd.automount,kit=$PWD/data.kit,state_dir=$PWD/state 0 0" > fstab"#
    );
    shell(cluster.base(), &install);
    Some(cluster)
}

/// umount(8) returned at once, and systemd then stopped the network under the push.
#[test]
fn umount_returns_when_everything_is_pushed() {
    let Some(cluster) = start("umount_returns_when_everything_is_pushed") else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), &format!("export HOME=$PWD; {line}"));
    let is_pushed = r#"[ -z "$(find state/datafiles -name '*.open' -o -name '*.sealed')" ]"#;
    // The working directory has an entry with the name of the volume, as / has at boot.
    run("mount -T fstab $PWD/data -o upload_limit=2MB; head -c 8M /dev/urandom > data/file");
    // Without this option in the table, systemd counts the mount as local, and does not keep the network up for it.
    assert_has(&run("findmnt --mtab -n -o OPTIONS $PWD/data"), &["_netdev"]);
    run(&format!("umount data; {is_pushed}; ! mountpoint -q data"));
    run("! grep data /run/mount/utab");

    // A mount that is busy stays, but a shutdown would not wait for it, so it is pushed too.
    run("mount -T fstab $PWD/data; echo more > data/more");
    run(&format!(
        "exec 3<data/more; umount data 3<&- && exit 1; {is_pushed}; cat data/more"
    ));
    run("mkdir copy; mount --bind data copy; umount copy; cat data/more");

    run("echo late > data/late");
    cluster.kill(&["loc1", "loc2"]);
    let said = run("echo later > data/late; umount data 2>&1 || echo exit $?");
    assert_has(
        &said,
        &["pushing", "left", "are not pushed", "/state", "exit 32"],
    );
}

/// `nosymfollow` was accepted and ignored, and `strictatime` and `lazytime` were refused.
#[test]
fn options_of_mount_have_their_effect() {
    let Some(cluster) = start("options_of_mount_have_their_effect") else {
        return;
    };
    let run = |line: &str| shell(cluster.base(), &format!("export HOME=$PWD; {line}"));
    run(
        "mount -T fstab $PWD/data -o nosymfollow,strictatime,nodiratime,lazytime,nosuid,max_read=65536",
    );
    let shown = || run("findmnt -n -o OPTIONS $PWD/data");
    assert_has(
        &shown(),
        &[
            "nosymfollow",
            "nodiratime",
            "lazytime",
            "nosuid",
            "max_read=65536",
            "allow_other",
        ],
    );
    run(
        "cd data; echo text > file; ln -s file link; cat link && exit 1; [ $(readlink link) = file ]",
    );
    let read = || run("cat data/file > /dev/null; ls data > /dev/null; stat -c %x data/file data");
    let first = read();
    let second = read();
    let same: Vec<_> = first
        .lines()
        .zip(second.lines())
        .map(|(one, other)| one == other)
        .collect();
    assert_eq!(same, [false, true], "{first}{second}");

    let data = cluster.base().join("data");
    cluster
        .qsfs(&["mount", "data", data.to_str().unwrap(), "-o", "remount,ro"])
        .ok();
    run("! cat data/link");
    assert!(
        shown().starts_with("ro,") && !shown().contains("relatime"),
        "{}",
        shown()
    );
    let said = run("umount data; mount -T fstab $PWD/data -o iversion 2>&1 || true");
    assert_has(&said, &["not a mount option"]);

    // mount(8) keeps the option `shared` to itself.
    run("mount -T fstab $PWD/data -o shared_mount,write_behind");
    assert_has(
        &cluster.run("cache status ~/data").ok().stdout,
        &["shared mount: leads"],
    );
}
