//! A mount that starts while no metadata node answers.

use crate::harness::dev_cluster;
use nix::errno::Errno;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::wait::{holds, wait_for_success};
use qsfs_jepsen_tests::wait_for;
use std::fs;

const METADS: [&str; 3] = ["metad-1", "metad-2", "metad-3"];

fn errno<T>(outcome: std::io::Result<T>) -> Option<Errno> {
    outcome.err()?.raw_os_error().map(Errno::from_raw)
}

#[test]
fn a_volume_mounts_without_the_cluster_and_becomes_writable_when_it_returns() {
    let Some(cluster) = dev_cluster("--backends 2 --policy 2+2 --push-interval 1h --lost-after 1h")
    else {
        return;
    };
    cluster.scratch("mistyped");
    let mistyped = "mount deb ~/mistyped --state-dir ~/mistyped-state -o allow_offline";
    // The mount waits for the cluster's answer only briefly, so it is repeated.
    wait_for("the error for an unknown volume", || {
        let output = cluster.run(mistyped);
        holds(output.stderr.contains("no such volume"), output.stderr)
    });

    shell(cluster.mount(), "echo evicted > evicted");
    cluster.sync_degraded();
    cluster.evict();
    shell(cluster.mount(), "echo local > local");
    cluster.sync_degraded();
    cluster.kill(&METADS);
    shell(cluster.mount(), "echo unpushed > unpushed; sync unpushed");
    cluster.kill(&["mount"]);

    let dir = cluster.scratch("laptop");
    let mount =
        "mount dev ~/laptop --state-dir ~/dev/mount/data --kit ~/dev/volume.kit -o allow_offline";
    cluster.run(&format!("{mount} --takeover")).code_is(2);
    // The state directory is locked until the former process has ended.
    let mount_offline = || {
        let output = wait_for_success("the mount", || cluster.run(mount));
        assert!(output.stderr.contains("read-only"), "{output:?}");
        assert_eq!(
            shell(&dir, "ls; cat local unpushed"),
            "evicted\nlocal\nunpushed\nlocal\nunpushed\n"
        );
    };
    mount_offline();
    assert_eq!(
        errno(fs::read(dir.join("evicted"))),
        Some(Errno::ENETUNREACH)
    );
    assert_eq!(errno(fs::write(dir.join("new"), "new")), Some(Errno::EROFS));
    assert_eq!(
        errno(fs::write(dir.join("local"), "new")),
        Some(Errno::EROFS)
    );
    let is_offline = || {
        let status = cluster.run("cache status --json ~/laptop").ok().stdout;
        serde_json::from_str::<serde_json::Value>(&status).unwrap()["cache"]["offline"].is_string()
    };
    assert!(is_offline());
    cluster
        .run("umount ~/laptop")
        .fails_naming(&["not pushed", "mount/data"]);

    mount_offline();
    let open = fs::File::open(dir.join("evicted")).unwrap();
    cluster.start_again(&METADS);
    wait_for("a write", || fs::write(dir.join("new"), "new\n"));
    wait_for("the status", || holds(!is_offline(), "offline"));
    assert_eq!(std::io::read_to_string(open).unwrap(), "evicted\n");
    cluster.run("umount ~/laptop").ok();

    let other = cluster.scratch("other");
    cluster
        .run("mount dev ~/other --state-dir ~/other-state --kit ~/dev/volume.kit -o ro")
        .ok();
    assert_eq!(
        shell(&other, "cat evicted local unpushed new"),
        "evicted\nlocal\nunpushed\nnew\n"
    );
}
