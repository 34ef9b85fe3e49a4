//! Changes of a volume that would leave it, or another volume, in trouble.

use crate::filled_cluster::assert_has;
use crate::harness::patient_cluster;
use qsfs_jepsen_tests::DevCluster;
use qsfs_jepsen_tests::dev_cluster::shell;

fn start() -> Option<DevCluster> {
    patient_cluster("--backends 2 --policy 2+2 --capacity 16MiB --datafile-size 1MiB")
}

/// The policy was accepted, and re-encoding filled every backend.
#[test]
fn a_policy_that_cannot_fit_is_refused_and_a_long_push_interval_gets_a_warning() {
    let Some(cluster) = start() else { return };
    shell(cluster.mount(), "head -c 20M /dev/urandom > file");
    cluster.sync();
    let set = |options: &[&str]| cluster.qsfs(&[&["volume", "set", "dev"], options].concat());
    set(&["--policy", "1+3", "--apply"])
        .code_is(15)
        .fails_naming(&["does not fit", "Add backends"]);
    assert_eq!(cluster.volume().unwrap().policy, "2+2");
    set(&["--policy", "3+1"]).ok();
    assert_has(
        &set(&["--push-interval", "1000000d"]).ok().stderr,
        &["warning", "push interval"],
    );
    assert_eq!(set(&["--push-interval", "1h"]).ok().stderr, "");
}

/// The new volume found the default state directory of the renamed one, and did not mount.
#[test]
fn volumes_mount_after_they_have_swapped_names() {
    let Some(cluster) = start() else { return };
    let run = |line: &str| cluster.run(line).ok();
    shell(cluster.base(), "mkdir old new");
    run("volume create photos --policy 2+2 --kit ~/old.kit");
    run("mount photos ~/old");
    run("volume rename photos archive --apply");
    run("volume create photos --policy 2+2 --kit ~/new.kit");
    // The former state directory is in use, by a mount that still has the name.
    run("snapshot create photos first");
    run("mount photos ~/new");
    let snapshots = "for dir in old new; do ls $dir/.snapshots | grep -c first || true; done";
    assert_eq!(shell(cluster.base(), snapshots), "0\n1\n");
    shell(cluster.base(), "echo old > old/file; echo new > new/file");
    run("umount ~/old");
    run("umount ~/new");
    for (old, new) in [("archive", "photos"), ("photos", "archive")] {
        run(&format!("mount {new} ~/new"));
        run(&format!("mount {old} ~/old"));
        assert_eq!(shell(cluster.base(), "cat old/file new/file"), "old\nnew\n");
        run("umount ~/old");
        run("umount ~/new");
        for names in ["photos other", "archive photos", "other archive"] {
            run(&format!("volume rename {names} --apply"));
        }
    }
}
