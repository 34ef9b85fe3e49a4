//! `qsfs drill`.

use crate::filled_cluster::assert_has;
use crate::harness::patient_three_locations;
use qsfs_jepsen_tests::losses::Backends;
use serde_json::Value;

fn has(status: &Value, finding: &str) -> bool {
    status["findings"].to_string().contains(finding)
}

#[test]
fn a_drill_finds_what_only_the_live_mount_still_has() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.change_files();
    assert_has(
        &cluster.run("drill files --kit ~/files.kit").ok().stdout,
        &["passed", "first byte", "3 files and directories match"],
    );
    assert_has(
        &cluster.run("status --all").ok().stdout,
        &["drill", "passed"],
    );
    // A writer would heal the loss from its cache while the drill runs.
    cluster.run("umount ~/mnt").ok();
    cluster
        .run("mount files ~/mnt --kit ~/files.kit -o ro")
        .ok();
    cluster.check_files();
    let backends = Backends::of(&cluster);
    let (record, stripe) = backends.newest_data();
    (0..3).for_each(|shard| backends.delete(&record, stripe.piece_key(shard, 0)));
    assert_has(
        &cluster.run("drill files").code_is(3).stdout,
        &["cannot be read in the recovered volume"],
    );
    cluster.wait_status("the finding", |status| has(status, "DRILL_FAILED"));
    assert_eq!(
        cluster.shell("find admin -path '*/scratch/*'; grep $PWD/admin /proc/mounts || true"),
        ""
    );
    cluster.shell("diff -r expected mnt");
    cluster.run("umount ~/mnt").ok();
}

#[test]
fn the_writer_runs_scheduled_drills_and_a_late_one_is_a_finding() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.change_files();
    cluster.destroy("client");
    assert_has(
        &cluster.run("drill files --schedule 3s").ok().stdout,
        &["were read"],
    );
    cluster.wait_status("the finding", |status| has(status, "DRILL_OVERDUE"));
    cluster.mount();
    cluster.wait_status("a drill of the writer", |status| {
        status["volumes"][0]["drills"]["last"]["compared"] == true
    });
    cluster.run("drill files --schedule Weekly").ok();
    cluster.wait_status("no finding", |status| !has(status, "DRILL"));
}
