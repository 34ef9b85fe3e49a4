//! Existing data is spread over a disk that is attached later.

use crate::harness::dev_cluster;
use crate::names::journals;
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::wait_for;
use qsfs_proto::status::{BackendStatus, Status};

/// The disk that the test attaches.
const NEW: u64 = 3;

fn percent_full(backend: &BackendStatus) -> u64 {
    100 * backend.used_bytes / backend.capacity_bytes
}

fn new_disk(status: &Status) -> Option<&BackendStatus> {
    status.backends.iter().find(|backend| backend.id == NEW)
}

#[test]
fn a_new_disk_takes_its_share_unless_repairs_are_paused() {
    // Each location has one backend, and holds one of the two shards of every datafile.
    let Some(cluster) = dev_cluster(
        "--backends 1 --policy 1+1 --capacity 64MiB --datafile-size 1MiB --tombstone-grace 1s --down-after 30s \
         --lost-after 1h",
    ) else {
        return;
    };
    cluster.stop_snapshot_schedule();
    shell(
        cluster.base(),
        "head -c 20M /dev/urandom > file && cp file mnt/",
    );
    cluster.sync_in_full();
    // A short scrub interval shortens the delay before the first move.
    cluster.run("scrub pause").ok();
    cluster.run("metad settings --scrub-interval 1s").ok();

    eprintln!("-- the pause holds the moves");
    cluster.run("heal pause").ok();
    cluster
        .run("backend attach ~/new=64MiB --data ~/dev/agent-loc1-1/data --apply")
        .ok();
    cluster
        .binary()
        .wait_status("rebalancing to wait for the end of the pause", |status| {
            let rebalancing = status.resilver.rebalancing.as_ref();
            new_disk(status).is_some()
                && rebalancing.is_some_and(|rebalancing| {
                    let cause = rebalancing.waiting_for.as_deref();
                    rebalancing.spread_points > 25 && cause == Some("`qsfs heal resume`")
                })
        });
    wait_for("`heal status` to show the rebalancing", || {
        let shown = cluster.run("heal status").stdout;
        holds(shown.contains("rebalancing: disks differ by"), shown)
    });
    let status = cluster
        .binary()
        .wait_status("the new disk", |status| new_disk(status).is_some());
    // A journal may have been pushed there.
    assert!(
        new_disk(&status).unwrap().used_bytes < 1 << 20,
        "{status:?}"
    );

    eprintln!("-- the two disks of the first location become equally full");
    cluster.run("heal resume").ok();
    let status = cluster
        .binary()
        .wait_status("the new disk to have its share", |status| {
            let resilver = &status.resilver;
            assert_eq!((resilver.pending_shards, resilver.running), (0, 0));
            assert!(status.volumes.iter().all(|volume| volume.below_policy == 0));
            let first = status.backends.iter().filter(|b| b.location == "loc1");
            let percents: Vec<_> = first.map(percent_full).collect();
            resilver.rebalancing.is_none()
                && matches!(percents[..], [old, new] if old.abs_diff(new) <= 10)
        });
    // The backend of the second location stays fuller, because the policy needs it for every datafile.
    let second = status.backends.iter().find(|b| b.location == "loc2");
    let second_copies = journals(&cluster).unwrap().len() as u64;
    assert_eq!(
        second.unwrap().shards,
        status.volumes[0].datafiles + second_copies
    );

    eprintln!("-- the first location alone has the file");
    cluster.evict();
    cluster.kill(&["agent-loc2-1"]);
    shell(cluster.base(), "cmp file mnt/file");
}
