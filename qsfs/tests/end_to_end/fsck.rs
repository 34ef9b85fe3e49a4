//! `qsfs fsck`.

use crate::filled_cluster::assert_has;
use crate::harness::patient_three_locations;
use qsfs_jepsen_tests::losses::{Backends, ThreeLocations};
use qsfs_jepsen_tests::wait::{holds, wait_for};
use serde_json::Value;
use std::fs;

pub(crate) fn unreadable(cluster: &mut ThreeLocations) -> Vec<String> {
    let mut report: Value =
        serde_json::from_str(&cluster.run("fsck files --json").code_is(14).stdout).unwrap();
    serde_json::from_value(report["fsck"]["unreadable_files"].take()).unwrap()
}

#[test]
fn bad_shards_are_found_and_repaired() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.run("fsck files").ok();
    cluster.run("fsck nothing").code_is(10);
    cluster.change_files();
    let backends = Backends::of(&cluster);
    let (record, stripe) = backends.newest_data();
    backends.delete(&record, stripe.piece_key(0, 0));
    // Only the contents of this parity piece are wrong.
    let backend = record.shards[5].backend;
    let key = stripe.piece_key(5, 0);
    let mut value = backends
        .runtime
        .block_on(async { backends.clients.client(backend)?.get(&key.to_bytes()).await })
        .unwrap()
        .unwrap()
        .to_vec();
    value[1_000] ^= 1;
    backends.set(backend, key, value);
    assert_has(
        &cluster.run("fsck files").code_is(3).stdout,
        &["shard 0", "missing"],
    );
    assert_has(
        &cluster.run("fsck files --read-data").code_is(3).stdout,
        &["shard 5", "corrupt"],
    );
    assert_has(
        &cluster.run("fsck files --read-data --repair").ok().stdout,
        &["repaired 1"],
    );
    assert_has(
        &cluster.run("fsck files --read-data=100%").ok().stdout,
        &["problems 0"],
    );
}

#[test]
fn exactly_the_files_that_cannot_be_read_are_named() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    cluster.shell(
        "mkdir mnt/d && for n in $(seq 10 49); do head -c 300000 /dev/urandom > mnt/d/$n; done",
    );
    cluster.run("sync ~/mnt").ok();
    let backends = Backends::of(&cluster);
    // The mount closes a datafile early if its tail falls behind, so the newest one may be too small for two pieces.
    let (record, stripe) = backends.largest_data();
    for shard in [1, 4, 5] {
        backends.delete(&record, stripe.piece_key(shard, 1));
    }
    let named = unreadable(&mut cluster);
    cluster.run("cache evict --all ~/mnt").ok();
    let failing: Vec<_> = (10..50)
        .map(|number| format!("d/{number}"))
        .filter(|name| fs::read(cluster.path("mnt").join(name)).is_err())
        .collect();
    assert_eq!(named, failing);
    assert!((1..40).contains(&named.len()));
}

/// The number of times that the agents have read from a file, which is a seek on a cold disk.
pub(crate) fn disk_reads(cluster: &ThreeLocations) -> u64 {
    let reads = |agent: &String| {
        let counters = fs::read_to_string(format!("/proc/{}/io", cluster.pid(agent))).unwrap();
        let line = counters
            .lines()
            .find_map(|line| line.strip_prefix("syscr: "));
        line.unwrap().parse::<u64>().unwrap()
    };
    cluster.agents.iter().map(reads).sum()
}

#[test]
fn a_check_reads_few_pieces_and_continues_after_an_interruption() {
    let Some(mut cluster) = patient_three_locations() else {
        return;
    };
    // The volume has at least 576 pieces.
    cluster.shell("head -c 192M /dev/urandom > mnt/large");
    cluster.run("sync ~/mnt").ok();
    let before = disk_reads(&cluster);
    cluster.run("fsck files").ok();
    let reads = disk_reads(&cluster) - before;
    assert!(reads < 576 / 3, "{reads} reads");

    let mut check = cluster
        .admin
        .command()
        .args(["fsck", "files", "--read-data"])
        .spawn()
        .unwrap();
    wait_for("some progress", || {
        let saved = cluster.shell("find admin -name fsck-files -size +200c");
        holds(!saved.is_empty(), "none")
    });
    check.kill().unwrap();
    check.wait().unwrap();
    let continued = cluster.run("fsck files --read-data").ok();
    assert_has(&continued.stderr, &["continuing an interrupted check"]);
    assert_eq!(cluster.run("fsck files").ok().stderr, "");
}

#[test]
fn a_busy_writer_causes_no_false_alarm_in_fsck_or_drill() {
    let Some(cluster) = patient_three_locations() else {
        return;
    };
    let run = |line| cluster.admin.run(cluster.words(line)).ok();
    std::thread::scope(|scope| {
        let checks = scope.spawn(|| {
            for _ in 0..4 {
                run("fsck files --read-data=50");
                run("drill files");
            }
        });
        while !checks.is_finished() {
            cluster.shell(
                "cd mnt && mkdir new && for n in 1 2 3; do head -c 300000 /dev/urandom > new/$n; \
                done && rm -rf old && mv new old && date >> log",
            );
            run("sync ~/mnt");
        }
    });
}
