//! The status promises no more than is true: about what may still fail, about the kits, and about silent nodes.

use crate::filled_cluster::assert_has;
use crate::harness::dev_cluster;
use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::clock::{FakeClock, HOUR_SECONDS, find_library};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::requirements::{has_programs, is_root_to};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{wait_for, wait_for_success};
use qsfs_proto::clock::now_ms;
use qsfs_proto::status::Status;

fn has(status: &Status, name: &str, words: &str) -> bool {
    let mut findings = status.findings.iter();
    findings.any(|finding| finding.name == name && finding.text.contains(words))
}

/// A filesystem in memory, which is unmounted when the test ends.
struct MemoryDisk(String);

impl Drop for MemoryDisk {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(self.0.as_str(), nix::mount::MntFlags::MNT_DETACH);
    }
}

/// With one voter and only attached 0-dbs, the status was ok and said that a location may fail. After the loss of that
/// voter, nothing could be mounted, and the kit recovered nothing.
#[test]
fn the_status_counts_voters_labels_disks_and_filesystems() {
    let mut cluster = ManualCluster::bootstrap("--heartbeat 200ms");
    for (name, location) in [("n1", "ams"), ("n2", "par")] {
        let zdb = format!("zdb-{name}");
        let address = cluster.daemons.serve_zdb(&zdb, &zdb, &[]);
        let url = format!("zdb://{address}/default?capacity=1GiB");
        cluster.join_agent(name, location, 0, &["--attach", &url]);
    }
    cluster.wait_for(1, 2);
    let run = |line: String| cluster.qsfs.run(line.split(' '));
    let attach = |agent: &str, dir: &str| {
        let place = format!("{}=1GiB --data {}", cluster.path(dir), cluster.path(agent));
        wait_for_success("the agent", || {
            run(format!("backend attach {place} --apply"))
        });
    };
    let kit = cluster.path("photos.kit");
    run(format!(
        "volume create photos --survive location=1 --kit {kit}"
    ))
    .ok();
    let wait_finding = |name, words| {
        let condition = |status: &Status| has(status, name, words);
        cluster.qsfs.wait_status(words, condition)
    };
    let status = wait_finding("KIT_CANNOT_RECOVER", "no backend holds the label");
    let volume = &status.volumes[0];
    assert_eq!(volume.loss_budget.locations, 1);
    assert_eq!(volume.may_still_fail.unwrap().locations, 0);
    assert_has(
        &run("status".into()).ok().stdout,
        &[
            "1 disk ",
            "limit: the only voting metadata node, m1 at ams, must not fail",
            "`qsfs backend attach DIR=1GiB --apply`",
        ],
    );

    // The advice works as printed.
    attach("n1", "disk1");
    wait_finding("KIT_CANNOT_RECOVER", "on only 1 node, at ams");
    attach("n2", "disk2");
    cluster
        .qsfs
        .wait_status("two backends on one disk", |status| {
            let volume = &status.volumes[0];
            let mut limits = volume.limited_by.iter();
            !has(status, "KIT_CANNOT_RECOVER", "")
                && limits.any(|limit| limit.contains("share one disk"))
                && volume.may_still_fail == Some(Default::default())
        });

    if !is_root_to("mount a tmpfs") {
        return;
    }
    let _memory = MemoryDisk(cluster.path("memory"));
    shell(
        cluster.daemons.base(),
        "mkdir memory && mount -t tmpfs memory memory",
    );
    attach("n2", "memory/disk");
    wait_finding("BACKEND_FILESYSTEM", "par/n2 is on tmpfs");
    wait_for("doctor to name the filesystem", || {
        let said = run("doctor".into()).stdout;
        holds(said.contains("memory/disk is on tmpfs"), said)
    });
}

/// With one machine in 1970, `status` and `doctor` advised starting or upgrading its nodes, and named no clock.
/// Afterwards, its last backup was said to be 499,608 hours old.
#[test]
fn a_node_that_its_clock_cuts_off_is_named() {
    let options = "--locations 3 --backends 1 --policy 2+1 --down-after 4s";
    let Some(cluster) = has_programs(&["faketime"])
        .then(|| dev_cluster(options))
        .flatten()
    else {
        return;
    };
    let clock = FakeClock::new(find_library(), cluster.base().join("clock"));
    clock.set_wrong_by(1_000 - (now_ms() / 1_000).cast_signed());
    for node in ["metad-3", "agent-loc3-1"] {
        clock.apply_to_daemon(&cluster, node);
    }
    let qsfs = cluster.binary();
    qsfs.wait_status("both clocks to be named", |status| {
        has(status, "METAD_CLOCK", "metad-3 is at least")
            && has(status, "AGENT_CLOCK", "loc3/agent-loc3-1 is so wrong")
            && has(status, "METAD_DOWN", "until its clock is corrected")
    });
    let said = cluster.run("doctor").code_is(3).stdout;
    assert_has(
        &said,
        &[
            "PROBLEM  clocks",
            "ok       versions",
            "its clock is at least",
        ],
    );

    // A clock that is wrong by less lets its nodes return.
    clock.set_wrong_by(5 * HOUR_SECONDS / 2);
    let status = qsfs.wait_status("the nodes to report their clocks", |status| {
        has(status, "METAD_CLOCK", " ahead of") && has(status, "AGENT_CLOCK", " ahead of")
    });
    assert!(!has(&status, "BACKUP_OLD", ""), "{:?}", status.findings);
    let mut command = qsfs.command();
    clock.apply_to(command.arg("status"));
    let said = String::from_utf8(command.output().unwrap().stdout).unwrap();
    assert_has(&said, &["the clock of this machine is 2 h"]);

    clock.set_wrong_by(0);
    qsfs.wait_status("no finding about clocks or backups", |status| {
        let names = ["METAD_CLOCK", "AGENT_CLOCK", "BACKUP_OLD"];
        !names.iter().any(|name| has(status, name, ""))
    });
}
